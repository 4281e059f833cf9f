//! A route for a path and all that lies below it.

use axum::Router;
use axum::routing::MethodRouter;

/// Unlike [`Router::nest`], this leaves the request's path as the client has sent it.
pub fn subtree(path: &str, handler: MethodRouter) -> Router {
    Router::new()
        .route(path, handler.clone())
        .route(&format!("{path}/"), handler.clone())
        .route(&format!("{path}/{{*rest}}"), handler)
}
