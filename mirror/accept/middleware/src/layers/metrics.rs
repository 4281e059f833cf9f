//! Counts the requests of clients, and the bytes of their responses.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::middleware::Next;
use darner_mirror_content::ServedFrom;
use darner_mirror_content::observer::ObservedRequest;
use darner_proto_reports::figures::{BytesBySource, Figures};
use darner_service::metrics::MetricsRegistry;
use darner_service::traces::TraceParent;
use http::{Request, Response, header};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use tokio::time::Instant;

use super::RequestAccounting;
use super::body::{BodyEvent, watch, without_implied_length};
use crate::respond::{SOURCE, insert};

const SERVER_TIMING: HeaderName = HeaderName::from_static("server-timing");
/// The buckets range from a response served from memory to the first-byte timeout.
const FIRST_BYTE_BUCKETS: [f64; 12] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 3.0, 10.0,
];

/// A response extension. Responses with files have none, since their front end has its own metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    Ping,
    Manifest,
    Blob,
    Tags,
    Referrers,
    /// Refused before the kind was known.
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestFailure {
    Malformed,
    /// The registry is not configured.
    NotMirrored,
    /// Too many requests were waiting.
    Queue,
    /// The name could not be resolved.
    Resolve,
    /// No source delivered the content in time.
    Source,
    /// The response broke off after the first byte.
    Cut,
    /// Upstream could not be reached on the client's behalf.
    Forwarding,
    Blocked,
}

impl RequestKind {
    fn as_str(self) -> &'static str {
        match self {
            Self::Ping => "ping",
            Self::Manifest => "manifest",
            Self::Blob => "blob",
            Self::Tags => "tags",
            Self::Referrers => "referrers",
            Self::Other => "other",
        }
    }
}

impl RequestFailure {
    fn as_str(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::NotMirrored => "not_mirrored",
            Self::Queue => "queue",
            Self::Resolve => "resolve",
            Self::Source => "source",
            Self::Cut => "cut",
            // Dashboards use this label value.
            Self::Forwarding => "relay",
            Self::Blocked => "blocked",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    kind: &'static str,
    status: &'static str,
    source: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SourceLabel {
    source: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestFailureLabel {
    kind: &'static str,
}

darner_service::metrics! {
    /// Clones share the counters.
    #[derive(Debug, Clone)]
    pub struct RequestMetrics {
        served_bytes: Family<SourceLabel, Counter> = (
            "served_bytes",
            "Bytes of content sent to clients, by source of the first byte of each response"
        ),
        served_requests: Family<RequestLabels, Counter> = (
            "served_requests",
            "Requests of clients, by what they asked for, status class and source of the content"
        ),
        errors: Family<RequestFailureLabel, Counter> = ("request_errors", "Failed requests of clients, by kind of failure"),
        first_byte: Family<SourceLabel, Histogram> = (
            "first_byte_seconds",
            "Time from a client's request to its first byte of content, by source of that byte",
            Family::new_with_constructor(|| Histogram::new(FIRST_BYTE_BUCKETS))
        ),
        /// The sums of `served_requests` and `errors`: a family's series cannot be listed.
        all_requests: Counter,
        all_errors: Counter,
    }
}

pub(super) async fn count(
    State(accounting): State<Arc<RequestAccounting>>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    let started_at = Instant::now();
    let method = request.method().clone();
    let is_open_range = request
        .headers()
        .get(header::RANGE)
        .is_some_and(|range| range.as_bytes().ends_with(b"-"));
    let mut response = without_implied_length(&method, next.run(request).await);
    let mut sent = accounting
        .metrics
        .count_head(&mut response, started_at.elapsed());
    if let Some(pull) = response
        .extensions_mut()
        .remove::<Arc<dyn ObservedRequest>>()
    {
        if is_open_range {
            sent = sent.and_then(|sent| pull.count_without_overlap(sent));
        }
        response = super::pulls::follow(response, pull);
    }
    watch(response, move |event| match (event, &sent) {
        (BodyEvent::Sent(bytes), Some(sent)) => _ = sent.inc_by(bytes),
        (BodyEvent::Failed(error), _) => {
            tracing::warn!(%error, "a response was cut off, because its source failed");
            accounting.metrics.failed(RequestFailure::Cut);
        }
        _ => {}
    })
}

impl RequestMetrics {
    pub(crate) fn new(metrics: &MetricsRegistry) -> Self {
        let new = Self::registered(metrics);
        metrics.add_figures(&new, Self::read);
        // `rate()` misses what a series has at its first scrape.
        for source in ServedFrom::ALL {
            new.bytes(source);
        }
        new
    }

    fn read(&self, figures: &mut Figures) {
        let bytes = |source: ServedFrom| {
            let source = source.as_str();
            let counter = self.served_bytes.get(&SourceLabel { source });
            counter.map_or(0, |counter| counter.get())
        };
        figures.served = BytesBySource {
            store: bytes(ServedFrom::Store),
            peer: bytes(ServedFrom::Peer),
            seed: bytes(ServedFrom::Seed),
            upstream: bytes(ServedFrom::Upstream),
        };
        figures.requests = self.all_requests.get();
        figures.errors = self.all_errors.get();
    }

    /// Also names the source and the delay in headers. Returns the counter for the body, if that is
    /// content.
    fn count_head(&self, response: &mut Response<Body>, elapsed: Duration) -> Option<Counter> {
        let source = response.extensions().get::<ServedFrom>().copied();
        self.answered(*response.extensions().get()?, response.status(), source);
        let source = source?;
        let headers = response.headers_mut();
        headers.insert(SOURCE, HeaderValue::from_static(source.as_str()));
        let tenths_of_ms = (elapsed.as_micros() + 50) / 100;
        insert(
            headers,
            SERVER_TIMING,
            format!("first;dur={}.{}", tenths_of_ms / 10, tenths_of_ms % 10),
        );
        self.first_byte(source, elapsed);
        TraceParent::current().text("darner.source", source.as_str());
        Some(self.bytes(source))
    }

    fn answered(&self, kind: RequestKind, status: StatusCode, source: Option<ServedFrom>) {
        let status = match status.as_u16() / 100 {
            1 => "1xx",
            2 => "2xx",
            3 => "3xx",
            4 => "4xx",
            _ => "5xx",
        };
        let source = source.map_or("none", |source| source.as_str());
        let labels = RequestLabels {
            kind: kind.as_str(),
            status,
            source,
        };
        self.served_requests.get_or_create(&labels).inc();
        self.all_requests.inc();
    }

    fn first_byte(&self, source: ServedFrom, after: Duration) {
        let source = source.as_str();
        self.first_byte
            .get_or_create(&SourceLabel { source })
            .observe(after.as_secs_f64());
    }

    /// The byte counter of one source, which the response increments while it is sent.
    fn bytes(&self, source: ServedFrom) -> Counter {
        let source = source.as_str();
        self.served_bytes
            .get_or_create(&SourceLabel { source })
            .clone()
    }

    pub fn failed(&self, failed: RequestFailure) {
        let kind = failed.as_str();
        self.errors
            .get_or_create(&RequestFailureLabel { kind })
            .inc();
        self.all_errors.inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_served_requests() {
        let metrics = MetricsRegistry::default();
        let counted = RequestMetrics::new(&metrics);
        counted.answered(
            RequestKind::Blob,
            StatusCode::PARTIAL_CONTENT,
            Some(ServedFrom::Peer),
        );
        counted.bytes(ServedFrom::Peer).inc_by(5);
        counted.first_byte(ServedFrom::Peer, Duration::from_millis(2));
        counted.failed(RequestFailure::Cut);
        let figures = metrics.figures();
        assert_eq!((figures.served.peer, figures.served.total()), (5, 5));
        assert_eq!((figures.requests, figures.errors), (1, 1));
        let text = || {
            let mut text = String::new();
            metrics
                .register(|registry| prometheus_client::encoding::text::encode(&mut text, registry))
                .unwrap();
            text
        };
        let now = text();
        for line in [
            r#"darner_served_requests_total{kind="blob",status="2xx",source="peer"} 1"#,
            r#"darner_served_bytes_total{source="peer"} 5"#,
            r#"darner_first_byte_seconds_bucket{le="0.0025",source="peer"} 1"#,
            r#"darner_request_errors_total{kind="cut"} 1"#,
        ] {
            assert!(now.contains(line), "{line} is not in\n{now}");
        }
    }
}
