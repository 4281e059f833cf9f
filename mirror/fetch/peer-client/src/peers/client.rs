//! Sends all requests to other nodes except those for pieces.
//!
//! Availability streams and lists of awaited pieces share one HTTP/2 connection to each node. With
//! HTTP/1.1 each needs a connection of its own, and cancelling a stream closes it: an image of 60
//! small layers would cost each node 200 TLS handshakes. HTTP/1.1 remains for other requests and
//! for clusters in plain text.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_limits::cache::LazyCache;
use darner_proto::timeouts;
use darner_service_identity::{ConnectError, Connector};
use http::{Request, Response};
use http_body_util::Full;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use hyper_util::client::legacy::{Client, Error};
use hyper_util::rt::{TokioExecutor, TokioTimer};

use super::{IDLE_PER_PEER, POOL_IDLE_TIMEOUT, is_multiplexed};

/// A connection with open requests is pinged after this much silence, so that a dead one leaves the
/// pool.
const PING_AFTER: Duration = Duration::from_secs(2);
/// Cancelled streams whose late frames are ignored. For any others, the connection would count
/// errors.
const MAX_CANCELLED_STREAMS: usize = 1024;
/// How many addresses without HTTP/2 are remembered, and for how long: their nodes may be upgraded.
const HTTP1_ONLY: (u64, Duration) = (10_000, Duration::from_secs(60));

/// Clones share the connections.
#[derive(Debug, Clone)]
pub(super) struct PeerHttpClient {
    /// `None` in plain text, where the version cannot be negotiated.
    http2: Option<Client<Connector, Full<Bytes>>>,
    http1: Client<Connector, Full<Bytes>>,
    /// For requests whose bodies are streams.
    pub(super) streaming: Client<Connector, UnsyncBoxBody<Bytes, std::io::Error>>,
    http1_only: Arc<LazyCache<String, ()>>,
}

impl PeerHttpClient {
    pub(super) fn new(connector: Connector) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_max_idle_per_host(IDLE_PER_PEER)
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .http2_keep_alive_interval(PING_AFTER)
            .http2_keep_alive_timeout(timeouts::AVAILABILITY_STREAM)
            .http2_max_concurrent_reset_streams(MAX_CANCELLED_STREAMS);
        let multiplexed = connector.multiplexed();
        Self {
            streaming: builder.build(connector.clone()),
            http1: builder.build(connector),
            http2: multiplexed.map(|connector| builder.http2_only(true).build(connector)),
            http1_only: Arc::new(LazyCache::expiring(HTTP1_ONLY.0, HTTP1_ONLY.1)),
        }
    }

    pub(super) async fn send(
        &self,
        address: &String,
        request: Request<Bytes>,
    ) -> Result<Response<Incoming>, Error> {
        let mut may_retry = true;
        while let Some(http2) = &self.http2
            && is_multiplexed(request.uri().path())
            && !self.http1_only.contains_key(address)
        {
            let error = match http2.request(request.clone().map(Full::new)).await {
                Err(error) if error.is_connect() => error,
                // The peer may have closed the connection, or restarted, just as it was used.
                Err(_) if std::mem::take(&mut may_retry) => continue,
                response => return response,
            };
            match error.source().and_then(|cause| cause.downcast_ref()) {
                Some(ConnectError::NoHttp2) => self.http1_only.insert(address.clone(), ()).await,
                Some(_) => return Err(error),
                // It has waited for the connection of another request, which failed or was
                // cancelled.
                None => {}
            }
        }
        self.http1.request(request.map(Full::new)).await
    }
}

#[cfg(test)]
mod tests;
