//! What is counted about upstream registries. Label values come from the configuration and from
//! enumerations, never from the network.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use darner_proto::pattern::RegistryPattern;
use darner_service::metrics::MetricsRegistry;
use http::{Method, StatusCode};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use super::allowance::RateLimitQuota;
use super::error::UpstreamErrorKind;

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
}

/// The counters as one registry sees them.
#[derive(Debug, Clone)]
pub(super) struct PerRegistryMetrics {
    metrics: UpstreamMetrics,
    registry: Arc<str>,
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
        new
    }

    /// All file hosts share one label, because their number is unbounded.
    pub(super) fn of_files(&self) -> PerRegistryMetrics {
        PerRegistryMetrics {
            metrics: self.clone(),
            registry: "files".into(),
        }
    }

    /// All registries of a pattern share one label, because their number is unbounded.
    pub(super) fn of(&self, registry: &RegistryPattern) -> PerRegistryMetrics {
        PerRegistryMetrics {
            metrics: self.clone(),
            registry: registry.as_str().into(),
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

    pub(super) fn rate_limited(&self) {
        let label = self.label();
        self.metrics.rate_limited.get_or_create(&label).inc();
    }

    /// Records the quota from the registry's rate limit headers.
    pub(super) fn allowance(&self, allowance: &RateLimitQuota) {
        for (gauge, value) in [
            (&self.metrics.allowed, allowance.limit),
            (&self.metrics.remaining, allowance.remaining),
        ] {
            if let Some(value) = value {
                let value = i64::try_from(value).unwrap_or(i64::MAX);
                gauge.get_or_create(&self.label()).set(value);
            }
        }
    }

    /// Records a rate limit that lasts for `left`.
    pub(super) fn quiet(&self, left: Duration) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let until = (now.unwrap_or_default() + left).as_secs();
        let until = i64::try_from(until).unwrap_or(i64::MAX);
        let gauge = &self.metrics.quiet_until;
        gauge.get_or_create(&self.label()).set(until);
    }

    pub(super) fn in_use(&self) -> InUse {
        let gauge = self.metrics.connections.get_or_create_owned(&self.label());
        gauge.inc();
        InUse(gauge)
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
