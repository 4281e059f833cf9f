//! While the mirror stops, a listener serves the remaining parts of [layers that clients have
//! begun](PartedFetches). It refuses other requests for images, so that clients fall back to the
//! registry as they do at a closed port.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{Method, Request, Response, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::IntoResponse as _;
use darner_mirror_content::{PartRequest, PartedFetches};
use darner_mirror_listeners::HttpServer;
use darner_mirror_upstream::content_length;
use darner_proto::digest::Digest;
use darner_service::shutdown::ProcessShutdown;
use tokio::time::Instant;

use super::body::keep_with_body;

struct OrderlyStop {
    parted: PartedFetches,
    shutdown: ProcessShutdown,
    grace: Duration,
    stopping_since: OnceLock<Instant>,
}

/// Adds the layer, and keeps the listener open until those parts are served.
pub fn finish_parts(
    server: HttpServer,
    parted: &PartedFetches,
    grace: Duration,
    shutdown: &ProcessShutdown,
) -> HttpServer {
    let stop = Arc::new(OrderlyStop {
        parted: parted.clone(),
        shutdown: shutdown.clone(),
        grace,
        stopping_since: OnceLock::new(),
    });
    HttpServer {
        routes: server
            .routes
            .layer(from_fn_with_state(stop.clone(), serve_part)),
        finished: Box::new(move || {
            stop.stopping_since.get_or_init(Instant::now);
            let parted = stop.parted.clone();
            Box::pin(async move { parted.finished().await })
        }),
        ..server
    }
}

async fn serve_part(
    State(stop): State<Arc<OrderlyStop>>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    let is_stopping = stop.shutdown.is_draining();
    let part = requested_part(&request)
        .filter(|(_, offset)| *offset > 0 || !is_stopping)
        .and_then(|(digest, offset)| stop.parted.begin(digest, offset));
    let Some(part) = part else {
        if is_stopping && request.uri().path().starts_with("/v2/") {
            let close = [(header::CONNECTION, "close")];
            return (
                StatusCode::SERVICE_UNAVAILABLE,
                close,
                "the mirror is stopping",
            )
                .into_response();
        }
        return next.run(request).await;
    };
    // The other half is for the parts that are being sent.
    if stop
        .stopping_since
        .get()
        .is_some_and(|since| since.elapsed() > stop.grace / 2)
    {
        return cut_response(part);
    }
    let response = next.run(request).await;
    if response.status().is_success()
        && let Some(length) = content_length(response.headers())
    {
        part.answered(length);
    }
    keep_with_body(response, part)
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
fn requested_part(request: &Request<Body>) -> Option<(Digest, u64)> {
    let range = request.headers().get(header::RANGE)?.to_str().ok()?;
    let offset = range.strip_prefix("bytes=")?.strip_suffix('-')?;
    let (_, digest) = request.uri().path().rsplit_once("/blobs/")?;
    (request.method() == Method::GET).then_some((digest.parse().ok()?, offset.parse().ok()?))
}
