//! Requests that name no content: pings, and what the parser refuses.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse as _;
use darner_mirror_frontend::layers::access_log::RequestedName;
use darner_mirror_frontend::layers::metrics::{RequestFailure, RequestKind};
use http::Response;
use http::request::Parts;

use crate::refusal::{OciErrorCode, RegistryRefusal, json_response};
use crate::{RegistryFront, challenge, request};

/// A client checks whether this is a registry, and whether it needs a login.
pub(crate) async fn ping(State(front): State<Arc<RegistryFront>>, parts: Parts) -> Response<Body> {
    let takes_login = front.logins.takes_stored() && !front.is_public_only;
    if takes_login && !parts.headers.contains_key(header::AUTHORIZATION) {
        return challenge::for_stored_login(&parts);
    }
    if let Err(refusal) = request::check_head(&parts) {
        return front.refuse_unparsed(&parts, refusal);
    }
    let pong = (
        Extension(RequestKind::Ping),
        json_response(StatusCode::OK, "{}".into()),
    );
    front.without_repository(&parts, pong.into_response())
}

pub(crate) async fn unknown_path(
    State(front): State<Arc<RegistryFront>>,
    parts: Parts,
) -> Response<Body> {
    front.refuse_path(&parts)
}

impl RegistryFront {
    pub(crate) fn refuse_path(&self, parts: &Parts) -> Response<Body> {
        let refusal = request::check_head(parts)
            .err()
            .unwrap_or_else(request::outside_api);
        self.refuse_unparsed(parts, refusal)
    }

    /// Responds to a request that the parser has refused.
    pub(crate) fn refuse_unparsed(
        &self,
        parts: &Parts,
        refusal: RegistryRefusal,
    ) -> Response<Body> {
        if refusal.code == OciErrorCode::NameUnknown {
            self.record_not_mirrored(parts);
            self.failed(RequestFailure::NotMirrored);
        } else {
            self.failed(RequestFailure::Malformed);
        }
        self.without_repository(parts, refusal.into_response())
    }

    fn without_repository(&self, parts: &Parts, mut response: Response<Body>) -> Response<Body> {
        self.runtime_requests.record(parts, None);
        RequestedName::set(&mut response, &parts.uri.path());
        response
    }
}
