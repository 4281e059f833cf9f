//! While the mirror stops, a listener serves the remaining parts of [layers that clients have begun](PartedFetches). It
//! refuses other requests for images, so that clients fall back to the registry as they do at a closed port.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode, header};
use axum::response::IntoResponse as _;
use darner_mirror_http::{BodyOutlet, Front, FrontOptions, PendingResponse};
use darner_mirror_upstream::content_length;
use darner_proto::digest::Digest;
use darner_service::identity::local::LocalTlsServer;
use darner_service::shutdown::ProcessShutdown;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;

use crate::content::downloads::PartedFetches;

pub(super) struct OrderlyStop {
    pub(super) routes: Arc<dyn Front>,
    pub(super) parted: PartedFetches,
    pub(super) shutdown: ProcessShutdown,
}

impl Front for OrderlyStop {
    fn options(&self) -> FrontOptions {
        self.routes.options()
    }

    fn tls(&self) -> Option<&LocalTlsServer> {
        self.routes.tls()
    }

    fn accepts_plain_http(&self) -> bool {
        self.routes.accepts_plain_http()
    }

    fn operation(&self, request: &Request<Incoming>) -> Option<&'static str> {
        self.routes.operation(request)
    }

    fn finished(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.parted.finished())
    }

    fn answer(self: Arc<Self>, request: Request<Incoming>, outlet: BodyOutlet) -> PendingResponse {
        let is_stopping = self.shutdown.is_draining();
        let part = requested_part(&request)
            .filter(|(_, offset)| *offset > 0 || !is_stopping)
            .and_then(|(digest, offset)| self.parted.begin(digest, offset));
        if is_stopping && part.is_none() && request.uri().path().starts_with("/v2/") {
            let refusal = (
                StatusCode::SERVICE_UNAVAILABLE,
                [(header::CONNECTION, "close")],
                "the mirror is stopping",
            );
            return Box::pin(std::future::ready(refusal.into_response()));
        }
        let response = self.routes.clone().answer(request, outlet);
        let Some(part) = part else {
            return response;
        };
        Box::pin(async move {
            let response = response.await;
            if response.status().is_success()
                && let Some(length) = content_length(response.headers())
            {
                part.answered(length);
            }
            response.map(|body| {
                Body::new(body.map_err(move |error| {
                    let _open_with_body = &part;
                    error
                }))
            })
        })
    }
}

/// The blob and the offset of a `GET` with `Range: bytes=offset-`.
fn requested_part(request: &Request<Incoming>) -> Option<(Digest, u64)> {
    let range = request.headers().get(header::RANGE)?.to_str().ok()?;
    let offset = range.strip_prefix("bytes=")?.strip_suffix('-')?;
    let (_, digest) = request.uri().path().rsplit_once("/blobs/")?;
    (request.method() == Method::GET).then_some((digest.parse().ok()?, offset.parse().ok()?))
}
