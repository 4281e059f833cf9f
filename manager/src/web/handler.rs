//! One type for the handlers of all routes.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use futures_util::future::BoxFuture;

use crate::operations::Api;

type ResponseFuture = BoxFuture<'static, Response>;

/// axum compiles its services and boxes again for each type of handler.
#[derive(Clone)]
pub struct BoxedHandler(Arc<dyn Fn(Request, Api) -> ResponseFuture + Send + Sync>);

impl BoxedHandler {
    pub fn new<T>(handler: impl Handler<T, Api, Future = ResponseFuture>) -> Self {
        Self(Arc::new(move |request, api| {
            handler.clone().call(request, api)
        }))
    }
}

impl Handler<(), Api> for BoxedHandler {
    type Future = ResponseFuture;

    fn call(self, request: Request, api: Api) -> ResponseFuture {
        self.0(request, api)
    }
}
