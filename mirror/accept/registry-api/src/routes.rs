//! The routes of the registry front end, and the order of their layers.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue};
use axum::routing::any;
use axum::{Extension, Router};
use darner_mirror_middleware::layers::metrics::RequestKind;
use http::Response;
use tower::util::MapResponseLayer;

use crate::entries::{MayHideLogin, MirrorEntry};
use crate::identify::Proxied;
use crate::no_content::{ping, unknown_path};
use crate::{RegistryFront, failing, holders, logins, serve};

const API_VERSION: HeaderName = HeaderName::from_static("docker-distribution-api-version");

impl RegistryFront {
    /// The routes at the mirror's own address.
    pub fn routes(self: &Arc<Self>) -> Router {
        let with_entry = |routes: Router<_>, (path, entry)| {
            routes.nest(path, Self::distribution_api().layer(Extension(entry)))
        };
        let entries = || {
            MirrorEntry::PATHS
                .into_iter()
                .fold(Self::distribution_api(), with_entry)
        };
        let routes = entries()
            .nest(MayHideLogin::PATH, entries().layer(Extension(MayHideLogin)))
            .route("/token", any(logins::serve_token))
            .route("/token/{*registry}", any(logins::serve_token))
            .route("/failing-registries", any(failing::serve))
            .route("/holders/{*digest}", any(holders::serve));
        self.with_common_layers(routes)
    }

    /// The routes for clients of the forward proxy.
    pub fn proxied_routes(self: &Arc<Self>) -> Router {
        self.with_common_layers(Self::distribution_api().layer(Extension(Proxied)))
    }

    pub(crate) fn distribution_api() -> Router<Arc<Self>> {
        Router::new()
            .route("/v2", any(ping))
            .route("/v2/", any(ping))
            // A repository's name has slashes, so one route stands for these four:
            //   /v2/{name}/manifests/{reference}    /v2/{name}/tags/list
            //   /v2/{name}/blobs/{digest}           /v2/{name}/referrers/{digest}
            .route("/v2/{*name_and_object}", any(serve::serve))
            .fallback(unknown_path)
    }

    pub(crate) fn with_common_layers(self: &Arc<Self>, routes: Router<Arc<Self>>) -> Router {
        let routes = routes
            .with_state(self.clone())
            .layer(MapResponseLayer::new(mark_response));
        self.accounting.observe(routes)
    }
}

/// Every response has the API's version, and is counted.
fn mark_response(mut response: Response<Body>) -> Response<Body> {
    response
        .headers_mut()
        .insert(API_VERSION, HeaderValue::from_static("registry/2.0"));
    response.extensions_mut().get_or_insert(RequestKind::Other);
    response
}
