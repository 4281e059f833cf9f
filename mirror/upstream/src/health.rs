//! Failover between a registry's mirrors and the registry. A mirror that fails is skipped with exponential backoff. The
//! registry comes last and its response is final. It is never skipped here; callers with an alternative can check
//! whether it failed recently.
//!
//! The backoff begins at five seconds and doubles up to a minute. It also applies to a mirror that breaks off in a blob
//! or sends other content. The registry's own backoff keeps look-ups of known content away from it, and ends when it
//! answers any request.

use std::collections::VecDeque;
use std::time::Duration;

use darner_proto::name::RepositoryName;
use darner_service::backoff::{Backoff, Pauses};
use darner_service::telemetry::with_causes;
use http::StatusCode;
use tokio::time::Instant;

use super::endpoint::Endpoint;
use super::error::{UpstreamErrorKind, UpstreamFault};
use super::timeouts::UpstreamRetryPolicy;
use super::{RegistryClient, SlotKind, Upstream};

const BACKOFF_RANGE: Pauses = Pauses::new(Duration::from_secs(5), Duration::from_secs(60));
/// An abandoned request counts as a failure if the registry was silent for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);

/// The backoff state of one endpoint. Pure.
#[derive(Debug, Default)]
pub(super) struct EndpointHealth {
    backoff: Backoff,
    answered: Option<Instant>,
    /// The last failure; `None` after a success.
    failed_at: Option<Instant>,
}

impl EndpointHealth {
    pub(super) fn is_up(&self, now: Instant) -> bool {
        self.backoff.is_over(now)
    }

    pub(super) fn record_health(&mut self, now: Instant, failed: bool) {
        if !failed {
            *self = Self {
                answered: Some(now),
                ..Self::default()
            };
            return;
        }
        self.failed_at = Some(now);
        self.backoff.failed(now, BACKOFF_RANGE);
    }

    pub(super) fn has_failed_before(&self, when: Instant) -> bool {
        self.failed_at.is_some_and(|failed_at| failed_at < when)
    }

    pub(super) fn has_answered_since(&self, when: Instant) -> bool {
        self.answered.is_some_and(|answered| answered >= when)
    }
}

/// The order in which one request tries the endpoints.
pub(super) struct EndpointFailover<'a> {
    inner: &'a RegistryClient,
    /// Healthy mirrors. They get a short timeout, because another endpoint comes next.
    mirrors: VecDeque<&'a Endpoint>,
    /// Mirrors that timed out or are in backoff. They get the long timeout if the registry is unreachable.
    last: VecDeque<&'a Endpoint>,
    /// The registry's error, if it was unreachable.
    registry_fault: Option<UpstreamFault>,
}

impl<'a> EndpointFailover<'a> {
    pub(super) fn new(inner: &'a RegistryClient) -> Self {
        let (mirrors, last) = inner.mirrors.iter().partition(|mirror| mirror.is_up());
        Self {
            inner,
            mirrors,
            last,
            registry_fault: None,
        }
    }

    /// The next endpoint to try, with its retry policy.
    pub(super) fn next(&mut self) -> (&'a Endpoint, UpstreamRetryPolicy) {
        if let Some(mirror) = self.mirrors.pop_front() {
            return (mirror, UpstreamRetryPolicy::FIRST);
        }
        let last = self
            .registry_fault
            .as_ref()
            .and_then(|_| self.last.pop_front());
        (
            last.unwrap_or(&self.inner.registry),
            UpstreamRetryPolicy::LAST,
        )
    }

    /// Records an endpoint's result. Returns the final result, or `None` to try the next endpoint.
    pub(super) fn settle<T>(
        &mut self,
        endpoint: &'a Endpoint,
        result: Result<T, UpstreamFault>,
    ) -> Option<Result<T, UpstreamFault>> {
        if std::ptr::eq(endpoint, &self.inner.registry) {
            endpoint.record_result(&result);
            return match result {
                Err(fault) if fault.is_unreachable() && !self.last.is_empty() => {
                    self.registry_fault = Some(fault);
                    None
                }
                result => Some(result),
            };
        }
        let fault = match result {
            Ok(found) => {
                endpoint.record_health(false);
                return Some(Ok(found));
            }
            Err(UpstreamFault::Stopping) => return Some(Err(UpstreamFault::Stopping)),
            Err(fault) => fault,
        };
        self.record_health(endpoint, &fault);
        if fault.is_timed_out() && self.registry_fault.is_none() {
            self.last.push_back(endpoint);
        }
        // No endpoint is left.
        let is_over = self.registry_fault.is_some() && self.last.is_empty();
        is_over
            .then(|| self.registry_fault.take().map(Err))
            .flatten()
    }

    fn record_health(&self, endpoint: &Endpoint, fault: &UpstreamFault) {
        // A mirror may lack content, deny access or have an old tag: that does not count as a failure.
        let failed = matches!(
            fault.kind(),
            UpstreamErrorKind::Unavailable | UpstreamErrorKind::Invalid
        ) && !matches!(fault, UpstreamFault::StaleCache);
        let (registry, mirror) = (
            &self.inner.name,
            endpoint.requester.transport.origin.host_and_port(),
        );
        let fault = with_causes(fault);
        if failed {
            endpoint.record_health(true);
            tracing::warn!(%registry, mirror, fault, "a mirror of the registry does not answer; trying the next endpoint");
        } else {
            tracing::debug!(%registry, mirror, fault, "a mirror of the registry does not have it; trying the next endpoint");
        }
    }
}

impl Upstream {
    /// Whether the registry failed recently and has not responded since. Callers with an alternative need not wait for
    /// it.
    pub fn is_unreachable(&self) -> bool {
        !self.inner.registry.is_up()
    }

    /// Whether the registry and all its mirrors are down.
    pub fn all_endpoints_down(&self) -> bool {
        let mut mirrors = self.inner.mirrors.iter();
        self.is_unreachable() && mirrors.all(|mirror| !mirror.is_up())
    }

    /// Whether the registry itself, not a mirror, allows anonymous reads of a repository.
    pub async fn allows_anonymous_reads(&self, repository: &RepositoryName) -> bool {
        let registry = &self.inner.registry;
        let repository = registry.requester.transport.origin.repository(repository);
        let probed = registry.requester.probe(&repository).await;
        registry.record_result(&probed);
        match probed.map_err(|fault| self.inner.to_error(fault)) {
            Ok(status) => !matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN),
            // A 429 means that access was granted.
            Err(error) => error.status() == Some(StatusCode::TOO_MANY_REQUESTS.as_u16()),
        }
    }

    /// Whether the first endpoint has a free slot for a download.
    pub(super) fn has_room(&self, kind: SlotKind) -> bool {
        EndpointFailover::new(&self.inner)
            .next()
            .0
            .requester
            .transport
            .slots
            .has_room(kind)
    }

    /// Records that the request sent at `then` was abandoned.
    pub fn record_abandoned(&self, then: Instant) {
        let hub = self.inner.registry.requester.transport.hub.as_ref();
        if then.elapsed() >= ABANDONED_AFTER && !hub.is_some_and(|hub| hub.has_listed_since(then)) {
            self.inner.registry.given_up(then);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_and_a_success_resets_it() {
        let mut now = Instant::now();
        let mut health = EndpointHealth::default();
        assert!(health.is_up(now));
        for seconds in [5, 10, 20, 40, 60, 60].map(Duration::from_secs) {
            for _ in 0..3 {
                health.record_health(now, true);
            }
            assert!(!health.is_up(now + seconds - Duration::from_secs(1)));
            now += seconds;
            assert!(health.is_up(now));
        }
        assert!(!health.has_answered_since(now));
        health.record_health(now, true);
        health.record_health(now, false);
        assert!(health.is_up(now) && health.has_answered_since(now));
        assert!(!health.has_answered_since(now + Duration::from_secs(1)));
    }
}
