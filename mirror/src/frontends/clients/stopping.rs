//! While the mirror stops, a listener serves the remaining parts of [layers that clients have begun](PartedFetches). It
//! refuses other requests for images, so that clients fall back to the registry as they do at a closed port.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use darner_mirror_http::{BodyOutlet, Front, FrontOptions, PendingResponse};
use darner_mirror_upstream::content_length;
use darner_proto::digest::Digest;
use darner_service::identity::local::LocalTlsServer;
use darner_service::shutdown::ProcessShutdown;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::time::Instant;

use crate::content::downloads::{PartRequest, PartedFetches};

pub(super) struct OrderlyStop {
    pub(super) routes: Arc<dyn Front>,
    pub(super) parted: PartedFetches,
    pub(super) shutdown: ProcessShutdown,
    pub(super) grace: Duration,
    pub(super) stopping_since: OnceLock<Instant>,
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
        self.stopping_since.get_or_init(Instant::now);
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
        let Some(part) = part else {
            return self.routes.clone().answer(request, outlet);
        };
        // The other half is for the parts that are being sent.
        if self
            .stopping_since
            .get()
            .is_some_and(|since| since.elapsed() > self.grace / 2)
        {
            return Box::pin(std::future::ready(cut_response(part)));
        }
        let response = self.routes.clone().answer(request, outlet);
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

/// Announces one byte, and breaks off when that makes the client resume at the registry.
fn cut_response(part: PartRequest) -> Response<Body> {
    let headers = [
        (
            header::CONTENT_RANGE,
            format!("bytes {0}-{0}/*", part.offset),
        ),
        (header::CONTENT_LENGTH, "1".to_owned()),
    ];
    let cut = futures_util::stream::once(async move {
        part.hand_over().await;
        Err::<Vec<u8>, _>(io::Error::other("the mirror is stopping"))
    });
    (StatusCode::PARTIAL_CONTENT, headers, Body::from_stream(cut)).into_response()
}

/// The blob and the offset of a `GET` with `Range: bytes=offset-`.
fn requested_part(request: &Request<Incoming>) -> Option<(Digest, u64)> {
    let range = request.headers().get(header::RANGE)?.to_str().ok()?;
    let offset = range.strip_prefix("bytes=")?.strip_suffix('-')?;
    let (_, digest) = request.uri().path().rsplit_once("/blobs/")?;
    (request.method() == Method::GET).then_some((digest.parse().ok()?, offset.parse().ok()?))
}
