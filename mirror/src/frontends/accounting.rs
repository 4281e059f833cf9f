//! What the front ends for clients share around a request: the limit on concurrent requests, metrics, the access log
//! and the records of pulls.

mod access_log;
pub(crate) mod admission;
pub(crate) mod metrics;
mod outgoing;
pub(crate) mod pulls;
pub(crate) mod runtime_requests;

use std::fmt::Display;
use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Response, header};
use darner_mirror_http::BodyOutlet;
use darner_service::metrics::MetricsRegistry;
use darner_service::settings::RegistrySettings;
use darner_service::traces::TraceParent;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::content::pulls::{Bottleneck, PullRequest};
use crate::frontends::respond::{Reply, SOURCE, insert};
use access_log::AccessLogEntry;
use admission::Admission;
use metrics::{RequestFailure, RequestKind, RequestMetrics};
use outgoing::{OutgoingBody, hold};

const SERVER_TIMING: HeaderName = HeaderName::from_static("server-timing");
/// The refusal of a request that got no permit.
pub(crate) const BUSY: &str =
    "too many requests are being served: the limit is [registry] max_requests";

#[derive(Debug)]
pub(crate) struct RequestAccounting {
    admission: Admission,
    pub(crate) metrics: RequestMetrics,
    first_byte_timeout: Duration,
}

/// One request, from its arrival to the headers of its response.
#[derive(Debug)]
pub(crate) struct AccountedRequest<'a> {
    accounting: &'a RequestAccounting,
    outlet: &'a BodyOutlet,
    pull: Option<&'a PullRequest>,
    started: Instant,
    permit: Option<OwnedSemaphorePermit>,
}

impl RequestAccounting {
    pub(crate) fn new(settings: &RegistrySettings, metrics: &MetricsRegistry) -> Self {
        Self {
            admission: Admission::new(settings.max_requests),
            metrics: RequestMetrics::new(metrics),
            first_byte_timeout: settings.first_byte_timeout,
        }
    }

    /// The same metrics, for a listener whose clients must not take this one's permits.
    pub(crate) fn with_own_limit(&self, max_requests: usize) -> Self {
        Self {
            admission: Admission::new(max_requests),
            metrics: self.metrics.clone(),
            first_byte_timeout: self.first_byte_timeout,
        }
    }

    pub(crate) fn begin<'a>(
        &'a self,
        outlet: &'a BodyOutlet,
        pull: Option<&'a PullRequest>,
    ) -> AccountedRequest<'a> {
        AccountedRequest {
            accounting: self,
            outlet,
            pull,
            started: Instant::now(),
            permit: None,
        }
    }

    /// The time by which a client that asks now gets a response.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.first_byte_timeout
    }
}

impl AccountedRequest<'_> {
    pub(crate) fn deadline(&self) -> Instant {
        self.started + self.accounting.first_byte_timeout
    }

    /// Waits for a permit; `false` if none is available in time.
    pub(crate) async fn admit(&mut self) -> bool {
        self.pull
            .inspect(|pull| pull.wait_for(Bottleneck::REQUEST_LIMIT));
        self.permit = self.accounting.admission.enter(self.deadline()).await;
        self.pull
            .inspect(|pull| pull.wait_for(Bottleneck::Registry));
        if self.permit.is_none() {
            self.accounting.metrics.failed(RequestFailure::Queue);
        }
        self.permit.is_some()
    }

    /// Counts and logs the reply to the request for `object`.
    pub(crate) fn finish(
        self,
        request: &Parts,
        kind: RequestKind,
        object: &dyn Display,
        reply: Reply,
    ) -> Response<Body> {
        let Reply {
            mut response,
            source,
        } = reply;
        let (metrics, elapsed) = (&self.accounting.metrics, self.started.elapsed());
        metrics.answered(kind, response.status(), source);
        if let Some(source) = source {
            let headers = response.headers_mut();
            headers.insert(SOURCE, HeaderValue::from_static(source.as_str()));
            let milliseconds = elapsed.as_secs_f64() * 1000.0;
            insert(
                headers,
                SERVER_TIMING,
                format!("first;dur={milliseconds:.1}"),
            );
            metrics.first_byte(source, elapsed);
            TraceParent::current().text("darner.source", source.as_str());
        }
        hold(&mut response, self.outlet, self.permit);
        let line = AccessLogEntry::new(request, object, self.started, response.status(), source);
        let mut sent = source.map(|source| metrics.bytes(source));
        let range = request.headers.get(header::RANGE);
        if let Some(pull) = self.pull
            && range.is_some_and(|range| range.as_bytes().ends_with(b"-"))
        {
            sent = sent.and_then(|sent| pull.count_without_overlap(sent));
        }
        response.map(|body| {
            Body::new(OutgoingBody::new(body, sent, metrics.clone()).with_access_log(line))
        })
    }

    /// Ends a request for a file, which its front end counts itself.
    pub(crate) fn finish_file(self, mut response: Response<Body>) -> Response<Body> {
        hold(&mut response, self.outlet, self.permit);
        let metrics = self.accounting.metrics.clone();
        response.map(|body| Body::new(OutgoingBody::new(body, None, metrics)))
    }
}
