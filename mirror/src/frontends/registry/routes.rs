//! The routes of the registry front end, and the order of their layers.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::IntoResponse as _;
use axum::routing::any;
use axum::{Extension, Router};
use http::Response;
use http::request::Parts;
use tower::util::MapResponseLayer;

use super::call::{identify, refuse_busy};
use super::refusal::{OciErrorCode, RegistryRefusal, json_response};
use super::{RegistryFront, challenge, holders, logins, request, serve};
use crate::frontends::accounting::access_log::RequestedName;
use crate::frontends::accounting::admission::{AdmissionRule, admit};
use crate::frontends::accounting::metrics::{RequestFailure, RequestKind};

/// A request extension. Such a client reaches the registry's token service through the proxy too.
#[derive(Debug, Clone, Copy)]
pub(super) struct Proxied;

impl RegistryFront {
    /// The routes at the mirror's own address.
    pub(crate) fn routes(self: &Arc<Self>) -> Router {
        let routes = self
            .distribution_api()
            .route("/token", any(logins::serve_token))
            .route("/token/{*registry}", any(logins::serve_token))
            .route("/holders/{*digest}", any(holders::serve));
        self.with_common_layers(routes)
    }

    /// The routes for clients of the forward proxy.
    pub(crate) fn proxied_routes(self: &Arc<Self>) -> Router {
        self.with_common_layers(self.distribution_api().layer(Extension(Proxied)))
    }

    pub(super) fn distribution_api(self: &Arc<Self>) -> Router<Arc<Self>> {
        let admission = AdmissionRule {
            accounting: self.accounting.clone(),
            refuse: refuse_busy,
        };
        // A request passes these from the first to the last.
        let layers = (
            from_fn_with_state(self.clone(), identify),
            from_fn_with_state(admission, admit),
        );
        Router::new()
            .route("/v2", any(ping))
            .route("/v2/", any(ping))
            // A repository's name has slashes, so one route stands for these four:
            //   /v2/{name}/manifests/{reference}    /v2/{name}/tags/list
            //   /v2/{name}/blobs/{digest}           /v2/{name}/referrers/{digest}
            .route(
                "/v2/{*name_and_object}",
                any(serve::serve).with_state(()).layer(layers),
            )
            .fallback(unknown_path)
    }

    pub(super) fn with_common_layers(self: &Arc<Self>, routes: Router<Arc<Self>>) -> Router {
        let routes = routes
            .with_state(self.clone())
            .layer(MapResponseLayer::new(mark_response));
        self.accounting.observe(routes)
    }

    /// Responds to a request that the parser has refused.
    pub(super) fn refuse_unparsed(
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

/// A client checks whether this is a registry, and whether it needs a login.
async fn ping(State(front): State<Arc<RegistryFront>>, parts: Parts) -> Response<Body> {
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

pub(super) async fn unknown_path(
    State(front): State<Arc<RegistryFront>>,
    parts: Parts,
) -> Response<Body> {
    let refusal = request::check_head(&parts)
        .err()
        .unwrap_or_else(request::outside_api);
    front.refuse_unparsed(&parts, refusal)
}

/// Every response has the API's version, and is counted.
fn mark_response(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(
        "docker-distribution-api-version",
        HeaderValue::from_static("registry/2.0"),
    );
    response.extensions_mut().get_or_insert(RequestKind::Other);
    response
}
