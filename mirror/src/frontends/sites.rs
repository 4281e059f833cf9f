//! A relay's listener for its sites. Only nodes with the relay's key can connect.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, to_bytes};
use axum::http::{Request, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use darner_mirror_http::{BodyOutlet, Front, FrontOptions, PendingResponse};
use darner_mirror_limits::relay::MAX_CONNECTIONS;
use darner_service::identity::{ProcessIdentity, TlsSessionId};
use darner_service::metrics::MetricsRegistry;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use hyper::body::Incoming;
use prometheus_client::metrics::counter::Counter;
use tokio::time::timeout;

use crate::content::service::ContentBody;
use crate::content::service::relay::{RelayAnswer, RelayService};
use crate::frontends::respond;
use crate::relay::{MAX_MESSAGE, PATH, RelayRequest};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct SitesFront {
    relay: RelayService,
    identity: ProcessIdentity,
    blob_bytes: Counter,
    patch_bytes: Counter,
}

impl SitesFront {
    pub(crate) fn new(
        relay: RelayService,
        identity: ProcessIdentity,
        metrics: &MetricsRegistry,
    ) -> Self {
        let (blob_bytes, patch_bytes) = (Counter::default(), Counter::default());
        metrics.register(|registry| {
            registry.register(
                "relay_sent_blob_bytes",
                "Bytes of layers that this relay sent to sites as they are",
                blob_bytes.clone(),
            );
            registry.register(
                "relay_sent_patch_bytes",
                "Bytes of patches that this relay sent to sites",
                patch_bytes.clone(),
            );
        });
        Self {
            relay,
            identity,
            blob_bytes,
            patch_bytes,
        }
    }

    async fn serve(
        &self,
        request: Request<Incoming>,
        outlet: &BodyOutlet,
    ) -> Result<Response<Body>, StatusCode> {
        let (head, body) = request.into_parts();
        let session = head.extensions.get::<Option<TlsSessionId>>();
        let session = session
            .copied()
            .flatten()
            .filter(|_| head.uri.path() == PATH);
        let session = session.ok_or(StatusCode::NOT_FOUND)?;
        let json = timeout(REQUEST_TIMEOUT, to_bytes(Body::new(body), MAX_MESSAGE)).await;
        let request = json.ok().and_then(|json| RelayRequest::parse(&json.ok()?));
        let request = request.ok_or(StatusCode::BAD_REQUEST)?;
        let answer = self.relay.answer(&request, &session).await;
        let (length, body) = match answer.ok_or(StatusCode::NOT_FOUND)? {
            RelayAnswer::Offer(offer) => return Ok(Json(offer).into_response()),
            RelayAnswer::Blob(length, body) => (length, counted(body, self.blob_bytes.clone())),
            RelayAnswer::Patch(length, body) => (length, counted(body, self.patch_bytes.clone())),
        };
        let mut response = Response::new(respond::body(body, outlet));
        response
            .headers_mut()
            .insert(header::CONTENT_LENGTH, length.into());
        Ok(response)
    }
}

fn counted(body: ContentBody, bytes: Counter) -> ContentBody {
    match body {
        ContentBody::Spans(spans) => ContentBody::Spans(
            spans
                .inspect_ok(move |it| _ = bytes.inc_by(it.len()))
                .boxed(),
        ),
        ContentBody::Chunks(chunks) => {
            let count = move |chunk: &bytes::Bytes| _ = bytes.inc_by(chunk.len() as u64);
            ContentBody::Chunks(chunks.inspect_ok(count).boxed())
        }
        ContentBody::Manifest(_) => body,
    }
}

impl Front for SitesFront {
    fn options(&self) -> FrontOptions {
        FrontOptions {
            name: "relay",
            max_connections: MAX_CONNECTIONS,
            stall_timeout: Duration::from_secs(60),
            // Thousands of slow sites would otherwise each fill megabytes of the kernel's memory.
            max_unsent_bytes: Some(64 << 10),
        }
    }

    fn members(&self) -> Option<&ProcessIdentity> {
        Some(&self.identity)
    }

    fn answer(self: Arc<Self>, request: Request<Incoming>, outlet: BodyOutlet) -> PendingResponse {
        async move {
            let served = self.serve(request, &outlet).await;
            served.unwrap_or_else(|status| status.into_response())
        }
        .boxed()
    }
}
