//! Lists the nodes that hold a blob, for programs on this machine (`darner verify`):
//!
//! ```text
//! GET /holders/<digest>    {"here": true, "nodes": ["node-1", "node-2"]}
//! ```
//!
//! `nodes` are other nodes that the scheduler names, a limited number with the nearest first.
//! Schedulers know public content only, so private content is never reported. A blocked digest
//! gets 403.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{Method, Response, StatusCode};
use darner_proto::digest::Digest;
use http::Uri;
use serde_json::json;

use crate::RegistryFront;
use crate::refusal::{OciErrorCode, RegistryRefusal, json_response};

pub(crate) async fn serve(
    State(front): State<Arc<RegistryFront>>,
    method: Method,
    uri: Uri,
) -> Response<Body> {
    if let Err(refusal) = front.admit_local_get(&method) {
        return refusal.into_response();
    }
    let digest: Digest = match uri
        .path()
        .trim_start_matches("/holders/")
        .replace("%3A", ":")
        .parse()
    {
        Ok(digest) => digest,
        Err(invalid) => {
            let message = format!("{invalid}");
            let status = StatusCode::BAD_REQUEST;
            return RegistryRefusal::new(status, OciErrorCode::DigestInvalid, message)
                .into_response();
        }
    };
    let holders = match front
        .content
        .holders(&digest, front.accounting.deadline())
        .await
    {
        Ok(holders) => holders,
        Err(blocked) => {
            let status = StatusCode::FORBIDDEN;
            return RegistryRefusal::new(status, OciErrorCode::Denied, blocked.to_string())
                .into_response();
        }
    };
    let nodes: Vec<_> = holders.nodes.iter().map(|host| host.id.as_str()).collect();
    let body = json!({"here": holders.is_here, "nodes": nodes}).to_string();
    json_response(StatusCode::OK, body.into())
}
