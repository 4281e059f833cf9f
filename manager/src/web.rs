//! Serves the API and the console on one port.

use std::time::Duration;

use axum::extract::DefaultBodyLimit;
use axum::http::{HeaderName, HeaderValue, Method, Uri, header};
use axum::response::Response;
use axum::{Extension, Router, middleware};

use crate::api;
use crate::api::client_address::ApiClientAddress;
use crate::api::listener::ApiListener;
use crate::operations::Api;
use crate::operations::live::MAX_STREAMS;
use crate::operations::problem::Problem;
use crate::users::credentials::ApiCredential;

pub mod handler;

/// Maximum number of connections, of which event streams may take half. The port is for operators
/// and their tools, not for members.
pub const MAX_CONNECTIONS: usize = 2 * MAX_STREAMS;
/// Timeout for open connections when the process drains.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The routes of the console, which is a crate of its own.
pub type PageRoutes = Router<Api>;

/// Serves until the process drains and running requests are done.
pub async fn serve(listener: ApiListener, api: Api, pages: PageRoutes) {
    let shutdown = api.shutdown.clone();
    let draining = shutdown.clone();
    let mut routes = router(api, pages);
    if let ApiListener::Local(_) = listener {
        routes = routes.layer(Extension(ApiCredential::LocalSocket));
    }
    let routes = routes.into_make_service_with_connect_info::<ApiClientAddress>();
    let serving = axum::serve(listener, routes)
        .with_graceful_shutdown(async move { draining.draining().await });
    let drain_deadline = async {
        shutdown.draining().await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        ended = serving.into_future() => {
            if let Err(error) = ended {
                tracing::error!(%error, "the API's listener ended");
            }
        }
        () = drain_deadline => tracing::debug!("idle connections to the API closed"),
    }
}

pub(crate) fn router(api: Api, pages: PageRoutes) -> Router {
    api::router(&api)
        .merge(pages)
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(middleware::map_response(add_security_headers))
        .layer(DefaultBodyLimit::max(api::MAX_BODY))
        .with_state(api)
}

/// Adds headers that forbid caching and embedding: API responses are not pages.
async fn add_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'none'; frame-ancestors 'none'",
        ),
        (HeaderName::from_static("referrer-policy"), "no-referrer"),
    ] {
        headers
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
    response
}

async fn not_found(uri: Uri) -> Problem {
    Problem::not_found(uri.path())
}

async fn method_not_allowed(method: Method) -> Problem {
    Problem::method_not_allowed(&method)
}
