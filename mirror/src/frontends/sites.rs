//! A relay's listener for its sites. Only nodes with one of the relay's keys can connect.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, to_bytes};
use axum::http::{Request, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use darner_mirror_http::{BodyOutlet, Front, FrontOptions, PendingResponse};
use darner_mirror_limits::relay::MAX_CONNECTIONS;
use darner_service::identity::relay::RelayKeys;
use darner_service::identity::{PeerCaller, TlsSessionId};
use darner_service::metrics::MetricsRegistry;
use futures_util::FutureExt as _;
use hyper::body::Incoming;
use prometheus_client::metrics::counter::Counter;
use tokio::time::timeout;

use crate::content::service::ContentBody;
use crate::content::service::relay::{RelayAnswer, RelayService};
use crate::frontends::respond;
use crate::relay::{BASES, MAX_MESSAGE, PATH, PING_PATH, RelayRequest};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct SitesFront {
    relay: RelayService,
    keys: RelayKeys,
    blob_bytes: Counter,
    patch_bytes: Counter,
}

impl SitesFront {
    pub(crate) fn new(relay: RelayService, keys: RelayKeys, metrics: &MetricsRegistry) -> Self {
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
            keys,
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
        let (Some(PeerCaller::Known(site)), Some(Some(session))) = (
            head.extensions.get(),
            head.extensions.get::<Option<TlsSessionId>>(),
        ) else {
            return Err(StatusCode::NOT_FOUND);
        };
        self.relay.sites.contact(&site.id);
        match head.uri.path() {
            PATH => {}
            PING_PATH => return Ok(StatusCode::NO_CONTENT.into_response()),
            _ => return Err(StatusCode::NOT_FOUND),
        }
        let json = timeout(REQUEST_TIMEOUT, to_bytes(Body::new(body), MAX_MESSAGE)).await;
        let json = json.map_err(|_| StatusCode::REQUEST_TIMEOUT)?;
        let request = json.ok().and_then(|json| RelayRequest::parse(&json));
        let request = request.ok_or(StatusCode::BAD_REQUEST)?;
        let counted = |body: ContentBody, counter: &Counter| {
            let counter = counter.clone();
            respond::body(body.counted(move |bytes| _ = counter.inc_by(bytes)), outlet)
        };
        let answer = self.relay.answer(&site.id, &request, session).await;
        Ok(match answer.ok_or(StatusCode::NOT_FOUND)? {
            RelayAnswer::Offer(offer) => Json(offer).into_response(),
            RelayAnswer::Blob(length, body) => (
                [(header::CONTENT_LENGTH, length)],
                counted(body, &self.blob_bytes),
            )
                .into_response(),
            RelayAnswer::Patch(bases, body) => {
                let bases = serde_json::Value::from(bases).to_string();
                ([(BASES, bases)], counted(body, &self.patch_bytes)).into_response()
            }
        })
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

    fn accepts_plain_http(&self) -> bool {
        false
    }

    fn sites(&self) -> Option<&RelayKeys> {
        Some(&self.keys)
    }

    fn answer(self: Arc<Self>, request: Request<Incoming>, outlet: BodyOutlet) -> PendingResponse {
        async move {
            let served = self.serve(request, &outlet).await;
            served.unwrap_or_else(|status| status.into_response())
        }
        .boxed()
    }
}
