//! Writes a log line for each response if the log filter has `access=debug`: the client, the
//! request, the source of the content and the bytes sent. It contains no credentials.

use std::fmt::Display;
use std::net::IpAddr;

use axum::body::Body;
use axum::http::header::USER_AGENT;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use darner_mirror_content::ServedFrom;
use darner_mirror_listeners::ClientAddress;
use http::{Request, Response};
use tokio::time::Instant;

use super::body::{BodyEvent, watch};

/// The name in the log filter.
const TARGET: &str = "access";

/// Written when it is dropped, which is when the whole response was sent or the connection ended.
#[derive(Debug)]
struct AccessLogEntry {
    client: Option<IpAddr>,
    agent: Option<String>,
    method: Method,
    requested: String,
    status: StatusCode,
    from: Option<ServedFrom>,
    started_at: Instant,
    bytes: u64,
}

/// A response extension: the requested object, or the path if that is invalid.
#[derive(Debug, Clone)]
pub struct RequestedName(String);

impl RequestedName {
    pub fn set(response: &mut Response<Body>, name: &dyn Display) {
        if is_on() {
            response.extensions_mut().insert(Self(name.to_string()));
        }
    }
}

pub(super) fn is_on() -> bool {
    tracing::enabled!(target: TARGET, tracing::Level::DEBUG)
}

pub(super) async fn log(request: Request<Body>, next: Next) -> Response<Body> {
    let started_at = Instant::now();
    let method = request.method().clone();
    let agent = request.headers().get(USER_AGENT).cloned();
    let client = request
        .extensions()
        .get::<ClientAddress>()
        .and_then(|address| address.0);
    let mut response = next.run(request).await;
    let Some(RequestedName(requested)) = response.extensions_mut().remove() else {
        return response;
    };
    let mut entry = AccessLogEntry {
        client,
        agent: agent.map(|agent| String::from_utf8_lossy(agent.as_bytes()).into_owned()),
        method,
        requested,
        status: response.status(),
        from: response.extensions().get().copied(),
        started_at,
        bytes: 0,
    };
    watch(response, move |event| entry.count(event))
}

impl AccessLogEntry {
    fn count(&mut self, event: BodyEvent<'_>) {
        if let BodyEvent::Sent(bytes) = event {
            self.bytes += bytes;
        }
    }
}

impl Drop for AccessLogEntry {
    fn drop(&mut self) {
        tracing::debug!(
            target: TARGET,
            client = self.client.map(tracing::field::display),
            method = %self.method,
            asked = self.requested,
            status = self.status.as_u16(),
            from = self.from.as_ref().map(ServedFrom::as_str),
            bytes = self.bytes,
            seconds = self.started_at.elapsed().as_secs_f64(),
            agent = self.agent,
            "answered"
        );
    }
}
