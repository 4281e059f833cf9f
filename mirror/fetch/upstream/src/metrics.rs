//! What is counted about upstream registries, and which of them fail.
//!
//! Clients choose the hosts below a pattern. Such a host gets a label of its own once it has
//! answered as a registry, so typing errors get none. Until then, and beyond [`MAX_NAMED_HOSTS`],
//! it counts under the pattern.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use darner_mirror_limits::upstream::MAX_NAMED_HOSTS;
use darner_proto::name::RegistryName;
use darner_proto::pattern::RegistryPattern;
use darner_proto_reports::figures::failed_reads::{FailedReads, MIN_FAILED_READS};
use darner_proto_reports::figures::{FailedRead, Figures, MAX_REGISTRY, UpstreamFigures};
use darner_service::clock::{now_ms, unix_time};
use darner_service::metrics::MetricsRegistry;
use darner_service::telemetry::with_causes;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use super::Upstreams;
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

darner_service::metrics! {
    /// Counters of all registries. Clones share them.
    #[derive(Debug, Clone)]
    pub(super) struct UpstreamMetrics {
        requests: Family<RequestLabel, Counter> = (
            "upstream_requests",
            "HTTP requests to registries and the hosts they redirect to, by status class"
        ),
        bytes: Family<BytesLabel, Counter> = ("upstream_bytes", "Bytes of response bodies received from registries"),
        errors: Family<ErrorLabel, Counter> = ("upstream_errors", "Failed reads from registries, by kind of failure"),
        successes: Family<RegistryLabel, Counter> = (
            "upstream_successes",
            "Responses that show that a registry works: content, or that it has none for the client"
        ),
        failing: Family<RegistryLabel, Gauge> = (
            "upstream_failing",
            "1 if this node's last reads from the registry have failed, the latest within ten minutes"
        ),
        connections: Family<RegistryLabel, Gauge> = ("upstream_connections", "Requests to registries in progress"),
        rate_limited: Family<RegistryLabel, Counter> = ("upstream_rate_limited", "Responses with status 429 from registries"),
        allowed: Family<RegistryLabel, Gauge> = (
            "upstream_rate_limit",
            "Requests that the registry allows in its window, by its last RateLimit headers"
        ),
        remaining: Family<RegistryLabel, Gauge> = (
            "upstream_rate_limit_remaining",
            "Requests left in that window, by its last RateLimit headers"
        ),
        quiet_until: Family<RegistryLabel, Gauge> = (
            "upstream_quiet_until_timestamp_seconds",
            "Unix time until which the registry's rate limit is known to hold"
        ),
        /// The registries that were contacted, by label.
        reports: Arc<Mutex<BTreeMap<Arc<str>, RegistryReport>>>,
        /// The hosts below patterns that have their own labels, the oldest first.
        named_hosts: Arc<Mutex<Vec<Arc<str>>>>,
    }
}

/// What the manager is sent about one registry.
#[derive(Debug)]
struct RegistryReport {
    /// Without the bytes, which response bodies add to their counters.
    figures: UpstreamFigures,
    /// The Unix time from which the remaining quota is stale: the limit has reset, or its window
    /// has passed.
    quota_expires: Option<Duration>,
    failed: FailedReads,
    /// Whether the last failed read got no connection.
    lacks_connection: bool,
    /// The reads of blobs alone, with the last error. Manifests may work while the storage fails.
    failed_downloads: (FailedReads, String),
}

/// The counters as one registry sees them.
#[derive(Debug, Clone)]
pub(super) struct PerRegistryMetrics {
    metrics: UpstreamMetrics,
    /// The name in the settings, which may be a pattern.
    entry: Arc<str>,
    host: Option<Arc<str>>,
    /// Set if the settings name the registry, or it has answered as one. Any other host may be a
    /// user's typing error.
    known_as: Arc<OnceLock<Arc<str>>>,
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
        let new = Self::registered(metrics);
        metrics.add_figures(&new, Self::read);
        let scraped = new.clone();
        metrics.before_each_scrape(move || scraped.update_failing());
        new
    }

    fn update_failing(&self) {
        for (registry, report) in self.reports.lock().iter() {
            let (registry, failed) = (registry.clone(), report.failed.at(now_ms()));
            let gauge = self.failing.get_or_create(&RegistryLabel { registry });
            gauge.set(failed.is_failing().into());
        }
    }

    /// The registries that fail. Failed connections have [their own
    /// check](Upstreams::watch_connections).
    fn problem(&self) -> Option<String> {
        let reports = self.reports.lock();
        let texts = Vec::from_iter(reports.iter().filter_map(|(registry, report)| {
            let (failed, error) = (
                report.failed.at(now_ms()),
                report.figures.last_error.as_ref()?,
            );
            let is_problem = failed.is_failing() && !report.lacks_connection;
            is_problem.then(|| format!("{registry}: {failed}: {}", error.message))
        }));
        (!texts.is_empty()).then(|| texts.join(". "))
    }

    /// The registries that answer for manifests, and do not deliver blobs.
    fn storage_problem(&self) -> Option<String> {
        let reports = self.reports.lock();
        let texts = Vec::from_iter(reports.iter().filter_map(|(registry, report)| {
            let (downloads, error) = &report.failed_downloads;
            let is_problem =
                downloads.at(now_ms()).is_failing() && !report.failed.at(now_ms()).is_failing();
            is_problem.then(|| {
                format!("downloads of layers fail: {registry} {error}. Check its blob storage")
            })
        }));
        (!texts.is_empty()).then(|| texts.join(". "))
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
            let successes = self.successes.get(&RegistryLabel {
                registry: registry.clone(),
            });
            upstream.successes = successes.map_or(0, |counter| counter.get());
            upstream.errors_in_a_row = report.failed.at(now_ms()).count;
            if report.quota_expires.is_some_and(|expires| expires <= now) {
                (upstream.remaining, upstream.resets_at) = (None, None);
            }
            figures.upstreams.push(upstream);
        }
        // A host that a client has named must not displace a registry of the settings from the
        // keep-alive.
        let hosts = self.named_hosts.lock();
        let place = |name: &str| hosts.iter().position(|host| **host == *name);
        figures
            .upstreams
            .sort_by_key(|it| place(it.registry.as_str()));
    }

    /// All file hosts share one label, because their number is unbounded.
    pub(super) fn of_files(&self) -> PerRegistryMetrics {
        PerRegistryMetrics {
            metrics: self.clone(),
            entry: "files".into(),
            host: None,
            known_as: Arc::default(),
        }
    }

    /// Counts under the name of an entry in the settings.
    pub(super) fn of(&self, registry: &RegistryPattern) -> PerRegistryMetrics {
        let counts = PerRegistryMetrics {
            metrics: self.clone(),
            entry: registry.as_str().into(),
            host: None,
            known_as: Arc::default(),
        };
        if registry.single_registry().is_some() {
            counts.mark_known();
        }
        // `rate()` misses what a series has at its first scrape.
        for kind in [UpstreamRequestKind::Manifest, UpstreamRequestKind::Blob] {
            let (registry, kind) = (counts.entry.clone(), kind.label());
            self.bytes
                .get_or_create_owned(&BytesLabel { registry, kind });
        }
        counts
    }

    /// Counts for a host that `pattern` covers.
    pub(super) fn of_host(
        &self,
        pattern: &RegistryPattern,
        host: &RegistryName,
    ) -> PerRegistryMetrics {
        let host: Arc<str> = host.as_str().into();
        let has_answered = self.named_hosts.lock().contains(&host);
        let counts = PerRegistryMetrics {
            host: Some(host),
            ..self.of(pattern)
        };
        if has_answered {
            counts.mark_known();
        }
        counts
    }

    /// Gives `host` its own label, if there is room. Returns whether it has one.
    fn admit(&self, host: &Arc<str>) -> bool {
        let mut hosts = self.named_hosts.lock();
        if !hosts.contains(host) && hosts.len() < MAX_NAMED_HOSTS && host.len() <= MAX_REGISTRY {
            hosts.push(host.clone());
        }
        hosts.contains(host)
    }
}

impl Upstreams {
    /// The check for the health of a node without a manager. A manager judges the reads of all its
    /// nodes together.
    pub fn watch_reads(&self) -> impl Fn() -> Option<String> + Send + Sync + 'static {
        let metrics = self.factory.metrics.clone();
        move || metrics.problem()
    }

    /// The check for the health of a node that reads blobs.
    pub fn watch_downloads(&self) -> impl Fn() -> Option<String> + Send + Sync + 'static {
        let metrics = self.factory.metrics.clone();
        move || metrics.storage_problem()
    }
}

impl PerRegistryMetrics {
    fn name(&self) -> &Arc<str> {
        self.known_as.get().unwrap_or(&self.entry)
    }

    fn mark_known(&self) {
        self.known_as.get_or_init(|| {
            let host = self.host.as_ref().filter(|host| self.metrics.admit(host));
            host.unwrap_or(&self.entry).clone()
        });
    }

    /// Notes a response that shows that the registry works. Challenges, tokens and `/v2/` often
    /// come from servers in front of it.
    pub(super) fn responded(&self, kind: UpstreamRequestKind, path: &str, status: StatusCode) {
        let is_of_content = kind != UpstreamRequestKind::Token && !path.ends_with("/v2/");
        if is_of_content && (status.is_success() || status == StatusCode::NOT_FOUND) {
            self.succeeded();
        }
    }

    fn succeeded(&self) {
        if self.known_as.get().is_some() {
            self.report(|report| {
                self.metrics.successes.get_or_create(&self.label()).inc();
                report.failed = FailedReads::default();
            });
        }
    }

    /// Counts a request; `status` is `None` if there was no response.
    pub(super) fn request(
        &self,
        method: &Method,
        kind: UpstreamRequestKind,
        status: Option<StatusCode>,
    ) {
        let code = status.map(|status| status.as_u16());
        // Any web server has redirects and missing pages. A registry may be down from this node's
        // start.
        if kind != UpstreamRequestKind::File
            && matches!(code, Some(200..300 | 401 | 429 | 500..600))
        {
            self.mark_known();
        }
        let label = RequestLabel {
            registry: self.name().clone(),
            method: if method == Method::HEAD {
                "HEAD"
            } else {
                "GET"
            },
            kind: kind.label(),
            status: class(status),
        };
        self.metrics.requests.get_or_create(&label).inc();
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
            registry: self.name().clone(),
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
        let registry = self.name().clone();
        let label = ErrorLabel { registry, kind };
        self.metrics.errors.get_or_create(&label).inc();
    }

    /// Counts a failed read from `registry`, and reports it to the manager unless a user's mistake
    /// explains it. The manager calls the cluster degraded by these reports.
    pub(super) fn failed_read(
        &self,
        registry: &RegistryName,
        fault: UpstreamFault,
    ) -> UpstreamError {
        // The request that has failed was counted.
        if matches!(fault, UpstreamFault::NotRepeated(_)) {
            return UpstreamError::new(registry, fault);
        }
        self.error(fault.kind());
        // Clients ask for missing and for private images all day.
        let is_routine = match fault.kind() {
            UpstreamErrorKind::NotFound => true,
            UpstreamErrorKind::Denied => !matches!(fault, UpstreamFault::Refused),
            UpstreamErrorKind::Unavailable => matches!(fault, UpstreamFault::Stopping),
            UpstreamErrorKind::Invalid => false,
        };
        if is_routine && fault.kind() == UpstreamErrorKind::Denied && fault.is_verdict() {
            self.succeeded();
        }
        let is_of_one_image = matches!(
            fault,
            UpstreamFault::NoCredentials | UpstreamFault::Large | UpstreamFault::Request(_)
        );
        let lacks_connection = matches!(fault, UpstreamFault::Connect(_));
        let error = UpstreamError::new(registry, fault);
        if !is_routine {
            self.report(|report| {
                self.add_failure(report, &error, !is_of_one_image);
                report.lacks_connection = lacks_connection;
            });
        }
        error
    }

    /// Reports a request that has had its time. It may go on for minutes, which operators should
    /// not have to wait for.
    pub(super) fn unanswered(&self, registry: &RegistryPattern, waited: Duration) {
        let error = UpstreamError::new(registry, UpstreamFault::TimedOut(waited));
        self.report(|report| self.add_failure(report, &error, true));
    }

    fn add_failure(
        &self,
        report: &mut RegistryReport,
        error: &UpstreamError,
        is_of_registry: bool,
    ) {
        let (is_known, at_ms) = (self.known_as.get().is_some(), now_ms());
        report.figures.errors += u64::from(is_known);
        report
            .failed
            .add(u64::from(is_known && is_of_registry), at_ms);
        report.figures.last_error = Some(FailedRead {
            message: with_causes(error),
            at_ms,
        });
    }

    pub(super) fn failed_reads(&self) -> FailedReads {
        let reports = self.metrics.reports.lock();
        let failed = reports.get(self.name()).map(|it| it.failed.at(now_ms()));
        failed.unwrap_or_default()
    }

    /// A probe has found the registry healthy again. The downloads have failed for the same cause
    /// as the other reads.
    pub(super) fn recovered(&self) {
        self.succeeded();
        self.downloaded();
    }

    pub(super) fn downloaded(&self) {
        self.report(|report| report.failed_downloads.0 = FailedReads::default());
    }

    /// Rate limits and failed connections have their own reports.
    pub(super) fn failed_download(&self, fault: &UpstreamFault) {
        if (fault.is_transient() || fault.is_timed_out()) && fault.unconnected().is_none() {
            self.add_failed_downloads(1, fault);
        }
    }

    /// One download that waits this long is no chance.
    pub(super) fn silent_download(&self, waited: Duration) {
        self.add_failed_downloads(MIN_FAILED_READS, &UpstreamFault::TimedOut(waited));
    }

    fn add_failed_downloads(&self, count: u64, fault: &UpstreamFault) {
        self.report(|report| {
            let (downloads, error) = &mut report.failed_downloads;
            downloads.add(count, now_ms());
            *error = with_causes(fault);
        });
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
            .get(self.name())?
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
        let (name, mut reports) = (self.name(), self.metrics.reports.lock());
        if let Some(report) = reports.get_mut(name) {
            change(report);
        } else if let Ok(registry) = name.parse() {
            let mut report = RegistryReport {
                figures: UpstreamFigures::new(registry),
                quota_expires: None,
                failed: FailedReads::default(),
                lacks_connection: false,
                failed_downloads: Default::default(),
            };
            change(&mut report);
            reports.insert(name.clone(), report);
        }
    }

    fn label(&self) -> RegistryLabel {
        RegistryLabel {
            registry: self.name().clone(),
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
mod tests;
