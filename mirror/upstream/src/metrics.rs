//! What is counted about upstream registries. Label values come from the configuration and from
//! enumerations, never from the network.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use darner_proto::figures::{FailedRead, Figures, UpstreamFigures};
use darner_proto::name::RegistryName;
use darner_proto::pattern::RegistryPattern;
use darner_service::clock::unix_time;
use darner_service::metrics::MetricsRegistry;
use darner_service::telemetry::with_causes;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use super::error::{UpstreamError, UpstreamErrorKind, UpstreamFault};
use super::quota::RateLimitQuota;

/// What a request is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum UpstreamRequestKind {
    Manifest,
    Blob,
    /// Tag lists and referrers.
    List,
    Token,
    /// A file from a host that is not a registry.
    File,
}

/// Counters of all registries. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct UpstreamMetrics {
    requests: Family<RequestLabel, Counter>,
    bytes: Family<BytesLabel, Counter>,
    errors: Family<ErrorLabel, Counter>,
    connections: Family<RegistryLabel, Gauge>,
    rate_limited: Family<RegistryLabel, Counter>,
    allowed: Family<RegistryLabel, Gauge>,
    remaining: Family<RegistryLabel, Gauge>,
    quiet_until: Family<RegistryLabel, Gauge>,
    /// The registries that were contacted, by label.
    reports: Arc<Mutex<BTreeMap<Arc<str>, RegistryReport>>>,
}

/// What the manager is sent about one registry.
#[derive(Debug)]
struct RegistryReport {
    /// Without the bytes, which response bodies add to their counters.
    figures: UpstreamFigures,
    /// The Unix time from which the remaining quota is stale: the limit has reset, or its window has passed.
    quota_expires: Option<Duration>,
}

/// The counters as one registry sees them.
#[derive(Debug, Clone)]
pub(super) struct PerRegistryMetrics {
    metrics: UpstreamMetrics,
    registry: Arc<str>,
    /// Whether the settings name the registry, or it has answered as one. Any other host may be a user's typing error.
    is_known: Arc<AtomicBool>,
}

/// One of `max_connections` in use, for as long as it lives.
#[derive(Debug)]
pub(super) struct InUse(Gauge);

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabel {
    registry: Arc<str>,
    method: &'static str,
    kind: &'static str,
    status: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BytesLabel {
    registry: Arc<str>,
    kind: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ErrorLabel {
    registry: Arc<str>,
    kind: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RegistryLabel {
    registry: Arc<str>,
}

impl UpstreamMetrics {
    pub(super) fn new(metrics: &MetricsRegistry) -> Self {
        let new = Self::default();
        metrics.register(|registry| {
            registry.register(
                "upstream_requests",
                "HTTP requests to registries and the hosts they redirect to, by status class",
                new.requests.clone(),
            );
            registry.register(
                "upstream_bytes",
                "Bytes of response bodies received from registries",
                new.bytes.clone(),
            );
            registry.register(
                "upstream_errors",
                "Failed reads from registries, by kind of failure",
                new.errors.clone(),
            );
            registry.register(
                "upstream_connections",
                "Requests to registries in progress",
                new.connections.clone(),
            );
            registry.register(
                "upstream_rate_limited",
                "Responses with status 429 from registries",
                new.rate_limited.clone(),
            );
            registry.register(
                "upstream_rate_limit",
                "Requests that the registry allows in its window, by its last RateLimit headers",
                new.allowed.clone(),
            );
            registry.register(
                "upstream_rate_limit_remaining",
                "Requests left in that window, by its last RateLimit headers",
                new.remaining.clone(),
            );
            registry.register(
                "upstream_quiet_until_timestamp_seconds",
                "Unix time until which the registry is not asked because of its rate limit",
                new.quiet_until.clone(),
            );
        });
        metrics.add_figures(&new, Self::read);
        new
    }

    fn read(&self, figures: &mut Figures) {
        let now = unix_time();
        for (registry, report) in self.reports.lock().iter() {
            let bytes = UpstreamRequestKind::ALL.iter().filter_map(|kind| {
                let (registry, kind) = (registry.clone(), kind.label());
                Some(self.bytes.get(&BytesLabel { registry, kind })?.get())
            });
            let mut upstream = report.figures.clone();
            upstream.bytes = bytes.sum();
            if report.quota_expires.is_some_and(|expires| expires <= now) {
                (upstream.remaining, upstream.resets_at) = (None, None);
            }
            figures.upstreams.push(upstream);
        }
    }

    /// All file hosts share one label, because their number is unbounded.
    pub(super) fn of_files(&self) -> PerRegistryMetrics {
        PerRegistryMetrics {
            metrics: self.clone(),
            registry: "files".into(),
            is_known: Arc::default(),
        }
    }

    /// All registries of a pattern share one label, because their number is unbounded.
    pub(super) fn of(&self, registry: &RegistryPattern) -> PerRegistryMetrics {
        PerRegistryMetrics {
            metrics: self.clone(),
            registry: registry.as_str().into(),
            is_known: Arc::new(registry.single_registry().is_some().into()),
        }
    }
}

impl PerRegistryMetrics {
    /// Counts a request; `status` is `None` if there was no response.
    pub(super) fn request(
        &self,
        method: &Method,
        kind: UpstreamRequestKind,
        status: Option<StatusCode>,
    ) {
        let label = RequestLabel {
            registry: self.registry.clone(),
            method: if method == Method::HEAD {
                "HEAD"
            } else {
                "GET"
            },
            kind: kind.label(),
            status: class(status),
        };
        self.metrics.requests.get_or_create(&label).inc();
        if kind != UpstreamRequestKind::File && status.is_some_and(|status| status.is_success()) {
            self.is_known.store(true, Ordering::Relaxed);
        }
        let failed = status.is_none_or(|status| {
            status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
        });
        self.report(|report| {
            report.figures.requests += 1;
            report.figures.failed_requests += u64::from(failed);
        });
    }

    pub(super) fn bytes(&self, kind: UpstreamRequestKind) -> Counter {
        let label = BytesLabel {
            registry: self.registry.clone(),
            kind: kind.label(),
        };
        self.metrics.bytes.get_or_create_owned(&label)
    }

    pub(super) fn error(&self, kind: UpstreamErrorKind) {
        let kind = match kind {
            UpstreamErrorKind::Denied => "denied",
            UpstreamErrorKind::NotFound => "not_found",
            UpstreamErrorKind::Unavailable => "unavailable",
            UpstreamErrorKind::Invalid => "invalid",
        };
        let registry = self.registry.clone();
        let label = ErrorLabel { registry, kind };
        self.metrics.errors.get_or_create(&label).inc();
    }

    /// Counts a failed read from `registry`, and reports it to the manager unless a user's mistake explains it. The
    /// manager calls the cluster degraded by these reports.
    pub(super) fn failed_read(
        &self,
        registry: &RegistryName,
        fault: UpstreamFault,
    ) -> UpstreamError {
        self.error(fault.kind());
        // Clients ask for missing and for private images all day.
        let is_routine = match fault.kind() {
            UpstreamErrorKind::NotFound => true,
            UpstreamErrorKind::Denied => !matches!(fault, UpstreamFault::Refused),
            UpstreamErrorKind::Unavailable => matches!(fault, UpstreamFault::Stopping),
            UpstreamErrorKind::Invalid => false,
        };
        let error = UpstreamError::new(registry, fault);
        if !is_routine {
            let failed = FailedRead {
                message: with_causes(&error),
                at_ms: u64::try_from(unix_time().as_millis()).unwrap_or(u64::MAX),
            };
            let is_known = self.is_known.load(Ordering::Relaxed);
            self.report(|report| {
                report.figures.errors += u64::from(is_known);
                report.figures.last_error = Some(failed);
            });
        }
        error
    }

    pub(super) fn rate_limited(&self) {
        let label = self.label();
        self.metrics.rate_limited.get_or_create(&label).inc();
    }

    /// Records the quota from the registry's rate limit headers.
    pub(super) fn quota(&self, quota: &RateLimitQuota) {
        for (gauge, value) in [
            (&self.metrics.allowed, quota.limit),
            (&self.metrics.remaining, quota.remaining),
        ] {
            if let Some(value) = value {
                let value = i64::try_from(value).unwrap_or(i64::MAX);
                gauge.get_or_create(&self.label()).set(value);
            }
        }
        let now = unix_time();
        let resets_at = quota.resets_at(now);
        let window_ends = quota.window.map(|window| now.saturating_add(window));
        self.report(|report| {
            let figures = &mut report.figures;
            figures.limit = quota.limit.or(figures.limit);
            figures.remaining = quota.remaining.or(figures.remaining);
            figures.resets_at = resets_at.map(|at| at.as_secs());
            figures.window_seconds = quota.window.map(|window| window.as_secs());
            report.quota_expires = resets_at.or(window_ends);
        });
    }

    /// The requests that are left of the quota, if the registry has said so.
    pub(super) fn remaining(&self) -> Option<u64> {
        self.metrics
            .reports
            .lock()
            .get(&self.registry)?
            .figures
            .remaining
    }

    /// Records a rate limit that lasts for `left`.
    pub(super) fn rate_limited_for(&self, left: Duration) {
        let until = (unix_time() + left).as_secs();
        self.report(|report| report.figures.quiet_until = until);
        let until = i64::try_from(until).unwrap_or(i64::MAX);
        let gauge = &self.metrics.quiet_until;
        gauge.get_or_create(&self.label()).set(until);
    }

    pub(super) fn in_use(&self) -> InUse {
        let gauge = self.metrics.connections.get_or_create_owned(&self.label());
        gauge.inc();
        InUse(gauge)
    }

    fn report(&self, change: impl FnOnce(&mut RegistryReport)) {
        let mut reports = self.metrics.reports.lock();
        if let Some(report) = reports.get_mut(&self.registry) {
            change(report);
        } else if let Ok(registry) = self.registry.parse() {
            let mut report = RegistryReport {
                figures: UpstreamFigures::new(registry),
                quota_expires: None,
            };
            change(&mut report);
            reports.insert(self.registry.clone(), report);
        }
    }

    fn label(&self) -> RegistryLabel {
        RegistryLabel {
            registry: self.registry.clone(),
        }
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl UpstreamRequestKind {
    const ALL: [Self; 5] = [
        Self::Manifest,
        Self::Blob,
        Self::List,
        Self::Token,
        Self::File,
    ];

    fn label(self) -> &'static str {
        match self {
            Self::Manifest => "manifest",
            Self::Blob => "blob",
            Self::List => "list",
            Self::Token => "token",
            Self::File => "file",
        }
    }
}

fn class(status: Option<StatusCode>) -> &'static str {
    match status.map(|status| status.as_u16() / 100) {
        Some(1) => "1xx",
        Some(2) => "2xx",
        Some(3) => "3xx",
        Some(4) => "4xx",
        Some(5) => "5xx",
        Some(_) => "other",
        None => "none",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registry() -> (PerRegistryMetrics, impl Fn() -> UpstreamFigures) {
        let metrics = MetricsRegistry::default();
        let all = UpstreamMetrics::new(&metrics);
        let _never_contacted = all.of(&"a.test".parse().unwrap());
        let counts = all.of(&"r.test".parse().unwrap());
        (counts, move || metrics.figures().upstreams.remove(0))
    }

    #[test]
    fn figures_sum_up_the_series_of_a_registry() {
        let (counts, figures) = registry();
        for status in [None, Some(StatusCode::BAD_GATEWAY), Some(StatusCode::OK)] {
            counts.request(&Method::GET, UpstreamRequestKind::Blob, status);
        }
        counts.bytes(UpstreamRequestKind::Blob).inc_by(7);
        counts.bytes(UpstreamRequestKind::Token).inc_by(2);
        let expected = UpstreamFigures {
            requests: 3,
            failed_requests: 2,
            bytes: 9,
            ..UpstreamFigures::new("r.test".parse().unwrap())
        };
        assert_eq!(figures(), expected);
    }

    #[test]
    fn missing_and_private_images_do_not_replace_the_last_error() {
        let (counts, figures) = registry();
        let name = "r.test".parse().unwrap();
        for status in [503, 404, 401] {
            let status = StatusCode::from_u16(status).unwrap();
            counts.failed_read(&name, UpstreamFault::Status(status));
        }
        let message = || figures().last_error.unwrap().message;
        assert_eq!(
            message(),
            "registry r.test answered 503 Service Unavailable"
        );
        assert_eq!(figures().errors, 1);
        counts.failed_read(&name, UpstreamFault::Refused);
        assert!(message().contains("refuses the credentials"));
    }

    #[test]
    fn a_registry_of_a_pattern_can_fail_only_after_it_has_answered() {
        let metrics = MetricsRegistry::default();
        let counts = UpstreamMetrics::new(&metrics).of(&RegistryPattern::all());
        for errors in [0, 1] {
            let fault = UpstreamFault::Status(StatusCode::BAD_GATEWAY);
            counts.failed_read(&"r.test".parse().unwrap(), fault);
            assert_eq!(metrics.figures().upstreams[0].errors, errors);
            counts.request(
                &Method::GET,
                UpstreamRequestKind::Blob,
                Some(StatusCode::OK),
            );
        }
    }

    #[test]
    fn a_quota_is_not_reported_after_its_reset_or_its_window() {
        let (counts, figures) = registry();
        let (hour, past) = (Some(Duration::from_secs(3600)), Some(Duration::ZERO));
        for (reset, window, is_reported) in [
            (hour, None, true),
            (None, hour, true),
            (past, hour, false),
            (None, past, false),
        ] {
            counts.quota(&RateLimitQuota {
                limit: Some(100),
                remaining: Some(0),
                reset,
                window,
            });
            let figures = figures();
            assert_eq!(figures.remaining.is_some(), is_reported);
            assert_eq!(figures.resets_at.is_some(), reset == hour);
            assert_eq!(figures.limit, Some(100));
        }
    }
}
