//! Names the registries that fail while the cluster holds images of them, for the chart's sidecar:
//!
//! ```text
//! GET /failing-registries    {"registries": ["harbor.example"]}
//! ```
//!
//! While there is none, the response waits for one. So the sidecar learns of a failure at once, and
//! an idle node rarely wakes up.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{Method, Response, StatusCode};
use serde_json::json;
use tokio::time::timeout;

use crate::RegistryFront;
use crate::refusal::json_response;

const LONGEST_WAIT: Duration = Duration::from_secs(50);

pub(crate) async fn serve(
    State(front): State<Arc<RegistryFront>>,
    method: Method,
) -> Response<Body> {
    if let Err(refusal) = front.admit_local_get(&method) {
        return refusal.into_response();
    }
    front.runtime_requests.record_sidecar();
    let registries = timeout(LONGEST_WAIT, front.content.failing_registries()).await;
    let registries = registries.unwrap_or_default();
    let names = Vec::from_iter(registries.iter().map(|it| it.as_str()));
    json_response(
        StatusCode::OK,
        json!({"registries": names}).to_string().into(),
    )
}
