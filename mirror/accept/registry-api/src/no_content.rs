//! Requests that name no content: pings, and what the parser refuses.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{Method, StatusCode, header};
use axum::response::IntoResponse as _;
use darner_mirror_middleware::layers::access_log::RequestedName;
use darner_mirror_middleware::layers::metrics::{RequestFailure, RequestKind};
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
    /// The check for the paths that serve Darner's own commands.
    pub(crate) fn admit_local_get(&self, method: &Method) -> Result<(), RegistryRefusal> {
        if !self.is_loopback_listener {
            let message = "this path is only for programs on the mirror's own machine";
            return Err(RegistryRefusal::new(
                StatusCode::FORBIDDEN,
                OciErrorCode::Denied,
                message,
            ));
        }
        if method != Method::GET {
            let (status, message) = (StatusCode::METHOD_NOT_ALLOWED, "this path accepts only GET");
            return Err(RegistryRefusal::new(
                status,
                OciErrorCode::Unsupported,
                message,
            ));
        }
        Ok(())
    }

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
        let stepped_aside = if refusal.code == OciErrorCode::NameUnknown {
            self.failed(RequestFailure::NotMirrored);
            self.record_not_mirrored(parts)
                .and_then(|it| self.step_aside(parts, &it.repository, &refusal))
        } else {
            self.failed(RequestFailure::Malformed);
            None
        };
        self.without_repository(
            parts,
            stepped_aside.unwrap_or_else(|| refusal.into_response()),
        )
    }

    fn without_repository(&self, parts: &Parts, mut response: Response<Body>) -> Response<Body> {
        self.runtime_requests.record(parts, None);
        RequestedName::set(&mut response, &parts.uri.path());
        response
    }
}
