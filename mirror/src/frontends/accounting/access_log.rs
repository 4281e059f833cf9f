//! Writes a log line for each response if the log filter has `access=debug`: the client, the
//! request, the source of the content and the bytes sent. It contains no credentials.

use std::fmt::Display;
use std::net::IpAddr;

use axum::http::header::USER_AGENT;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use darner_mirror_http::ClientAddress;
use tokio::time::Instant;

use crate::content::downloads::ServedFrom;

/// The name in the log filter.
const TARGET: &str = "access";

/// Written when it is dropped, which is when the whole response was sent or the connection ended.
#[derive(Debug)]
pub(super) struct AccessLogEntry {
    client: Option<IpAddr>,
    agent: Option<String>,
    method: Method,
    /// The object, or the path if it is invalid.
    requested: String,
    status: StatusCode,
    from: Option<ServedFrom>,
    started_at: Instant,
    pub(super) bytes: u64,
}

impl AccessLogEntry {
    /// `None` if the log filter does not include it.
    pub(super) fn new(
        parts: &Parts,
        requested: &dyn Display,
        started_at: Instant,
        status: StatusCode,
        from: Option<ServedFrom>,
    ) -> Option<Box<Self>> {
        if !tracing::enabled!(target: TARGET, tracing::Level::DEBUG) {
            return None;
        }
        let agent = parts.headers.get(USER_AGENT);
        let address = parts.extensions.get::<ClientAddress>();
        Some(Box::new(Self {
            client: address.and_then(|ClientAddress(client)| *client),
            agent: agent.map(|agent| String::from_utf8_lossy(agent.as_bytes()).into_owned()),
            method: parts.method.clone(),
            requested: requested.to_string(),
            status,
            from,
            started_at,
            bytes: 0,
        }))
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
