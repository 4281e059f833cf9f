//! A response on its way to the client: counts the bytes sent, and limits the memory of pending
//! responses.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes};
use axum::http::Response;
use darner_mirror_http::{BodyOutlet, UntilSent};
use http_body::{Body as _, Frame, SizeHint};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::OwnedSemaphorePermit;

use super::access_log::AccessLogEntry;
use super::metrics::{RequestFailure, RequestMetrics};

/// Smaller responses need no permit: even one for each connection takes little memory.
const SMALL: u64 = 16 << 10;

#[derive(Debug)]
pub(super) struct OutgoingBody {
    body: Body,
    sent: Option<Counter>,
    metrics: RequestMetrics,
    line: Option<Box<AccessLogEntry>>,
}

impl OutgoingBody {
    /// `sent` counts the bytes if they are content.
    pub(super) fn new(body: Body, sent: Option<Counter>, metrics: RequestMetrics) -> Self {
        Self {
            body,
            sent,
            metrics,
            line: None,
        }
    }

    /// Sets the access log entry, which is written when the body is dropped.
    pub(super) fn with_access_log(self, line: Option<Box<AccessLogEntry>>) -> Self {
        Self { line, ..self }
    }
}

impl http_body::Body for OutgoingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        match &frame {
            Poll::Ready(Some(Ok(frame))) => {
                let bytes = frame.data_ref().map_or(0, |data| data.len() as u64);
                if let Some(sent) = &self.sent {
                    sent.inc_by(bytes);
                }
                if let Some(line) = &mut self.line {
                    line.bytes += bytes;
                }
            }
            // The server closes the connection, so that the client notices the missing end.
            Poll::Ready(Some(Err(error))) => {
                tracing::warn!(%error, "a response was cut off, because its source failed");
                self.metrics.failed(RequestFailure::Cut);
            }
            Poll::Ready(None) | Poll::Pending => {}
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Holds the permit of a request while its response is in memory. Responses that are sent from
/// files release it (with TLS, only a few buffers of them are in memory): slow clients must not
/// block others, and clients that request the same content get it at about the same time.
pub(super) fn hold(
    response: &mut Response<Body>,
    outlet: &BodyOutlet,
    permit: Option<OwnedSemaphorePermit>,
) {
    let size = response.body().size_hint().exact();
    let is_small = size.is_some_and(|size| size <= SMALL);
    if let Some(permit) = permit.filter(|_| !is_small && !outlet.is_used()) {
        let until_sent = UntilSent::new(Arc::new(permit));
        response.extensions_mut().insert(until_sent);
    }
}
