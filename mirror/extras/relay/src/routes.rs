//! A relay's listener for its sites. Only nodes with one of the relay's keys can connect.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::{Response, StatusCode, header};
use axum::response::IntoResponse as _;
use axum::routing::any;
use axum::{Extension, Json, Router};
use darner_mirror_content::ContentBody;
use darner_mirror_limits::relay::MAX_CONNECTIONS;
use darner_mirror_listeners::{BodyOutlet, HttpServer, ListenerSecurity};
use darner_mirror_middleware::respond;
use darner_proto::id::HostId;
use darner_service::metrics::MetricsRegistry;
use darner_service_identity::relay::RelayKeys;
use darner_service_identity::{PeerCaller, TlsSessionId};
use http::request::Parts;
use prometheus_client::metrics::counter::Counter;
use tokio::time::timeout;

use crate::request::{BASES, MAX_MESSAGE, PATH, PING_PATH, RelayRequest};
use crate::service::{RelayAnswer, RelayService};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct SitesFront {
    relay: RelayService,
    keys: RelayKeys,
    blob_bytes: Counter,
    patch_bytes: Counter,
}

impl SitesFront {
    pub fn new(relay: RelayService, keys: RelayKeys, metrics: &MetricsRegistry) -> Self {
        let blob_bytes: Counter = metrics.add(
            "relay_sent_blob_bytes",
            "Bytes of layers that this relay sent to sites as they are",
        );
        let patch_bytes: Counter = metrics.add(
            "relay_sent_patch_bytes",
            "Bytes of patches that this relay sent to sites",
        );
        Self {
            relay,
            keys,
            blob_bytes,
            patch_bytes,
        }
    }

    pub fn server(self) -> HttpServer {
        let security = ListenerSecurity::Sites(self.keys.clone());
        let routes = Router::new()
            .route(PATH, any(serve))
            .route(PING_PATH, any(ping))
            .with_state(Arc::new(self));
        HttpServer {
            security,
            // Thousands of slow sites would otherwise each fill megabytes of the kernel's memory.
            max_unsent_bytes: Some(64 << 10),
            ..HttpServer::new("relay", MAX_CONNECTIONS, routes)
        }
    }

    /// Notes that a site has called.
    fn contact<'a>(&self, head: &'a Parts) -> Result<(&'a HostId, &'a TlsSessionId), StatusCode> {
        let (Some(PeerCaller::Known(site)), Some(Some(session))) = (
            head.extensions.get(),
            head.extensions.get::<Option<TlsSessionId>>(),
        ) else {
            return Err(StatusCode::NOT_FOUND);
        };
        self.relay.sites.contact(&site.id);
        Ok((&site.id, session))
    }
}

async fn ping(State(front): State<Arc<SitesFront>>, head: Parts) -> Result<StatusCode, StatusCode> {
    front.contact(&head).map(|_| StatusCode::NO_CONTENT)
}

async fn serve(
    State(front): State<Arc<SitesFront>>,
    Extension(outlet): Extension<BodyOutlet>,
    head: Parts,
    body: Body,
) -> Result<Response<Body>, StatusCode> {
    let (site, session) = front.contact(&head)?;
    let json = timeout(REQUEST_TIMEOUT, to_bytes(body, MAX_MESSAGE)).await;
    let json = json.map_err(|_| StatusCode::REQUEST_TIMEOUT)?;
    let request = json.ok().and_then(|json| RelayRequest::parse(&json));
    let request = request.ok_or(StatusCode::BAD_REQUEST)?;
    let counted = |body: ContentBody, counter: &Counter| {
        let counter = counter.clone();
        respond::body(
            body.counted(move |bytes| _ = counter.inc_by(bytes)),
            &outlet,
        )
    };
    let answer = front.relay.answer(site, &request, session).await;
    Ok(match answer.ok_or(StatusCode::NOT_FOUND)? {
        RelayAnswer::Offer(offer) => Json(offer).into_response(),
        RelayAnswer::Blob(length, body) => (
            [(header::CONTENT_LENGTH, length)],
            counted(body, &front.blob_bytes),
        )
            .into_response(),
        RelayAnswer::Patch(bases, body) => {
            let bases = serde_json::Value::from(bases).to_string();
            ([(BASES, bases)], counted(body, &front.patch_bytes)).into_response()
        }
    })
}
