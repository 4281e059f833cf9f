//! Decides whether a request tries to connect to a host, and for how long a failure is probed and
//! reported. Pure.

use std::sync::Arc;
use std::time::Duration;

use darner_proto::timeouts::SLOW_REGISTRY;
use tokio::time::Instant;

use super::failure::ConnectCause;

/// A connection that fails sooner costs a client no wait, so each request tries for itself.
const QUICK_FAILURE: Duration = Duration::from_secs(1);
/// A host that has answered before may be restarting, so requests are retried this long after its
/// first failure.
const RETRIED_FOR: Duration = Duration::from_secs(1);
/// A failure is a problem of the node for this long after it has cost a client a pull.
const REPORTED_FOR: Duration = Duration::from_secs(3600);
/// A host that no request has needed for this long is no longer probed, and its failure is
/// forgotten.
const PROBED_FOR: Duration = Duration::from_secs(24 * 3600);

/// The shortest waits for a host that is probably down. A pull resolves one tag, and may need
/// dozens of digests.
const MIN_TAG_WAIT: Duration = Duration::from_secs(1);
const MIN_DIGEST_WAIT: Duration = Duration::from_millis(200);
/// A new connection takes this many round trips until its response: DNS, TCP, TLS and HTTP.
const ROUND_TRIPS: u32 = 4;

/// One attempt that has got no connection.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{detail}")]
pub(crate) struct FailedAttempt {
    pub cause: ConnectCause,
    pub(crate) is_timeout: bool,
    /// The library's error, without the URL.
    pub(super) detail: Arc<str>,
}

#[derive(Debug, Default)]
pub(super) struct ContactState {
    answered_at: Option<Instant>,
    /// The longest time of the recent responses.
    usual: Duration,
    outage: Option<ContactOutage>,
}

#[derive(Debug)]
struct ContactOutage {
    last: FailedAttempt,
    last_at: Instant,
    is_slow: bool,
    since: Instant,
    needed_at: Instant,
    reported_at: Option<Instant>,
}

impl ContactState {
    pub(super) fn answered(&mut self, now: Instant) {
        (self.answered_at, self.outage) = (Some(now), None);
    }

    /// One late response, as at the end of an outage, changes the usual time little.
    pub(super) fn took(&mut self, time: Duration) {
        let longest = if self.usual.is_zero() {
            SLOW_REGISTRY
        } else {
            self.usual.max(MIN_DIGEST_WAIT) * 2
        };
        if time < SLOW_REGISTRY {
            self.usual = time.min(longest).max(self.usual * 3 / 4);
        }
    }

    pub(super) fn short_wait(&self, is_tag: bool) -> Duration {
        let (factor, shortest) = if is_tag {
            (ROUND_TRIPS, MIN_TAG_WAIT)
        } else {
            (2, MIN_DIGEST_WAIT)
        };
        (factor * self.usual).clamp(shortest, SLOW_REGISTRY)
    }

    /// The failure no longer holds, although the host has not answered.
    pub(super) fn forget_failure(&mut self) {
        self.outage = None;
    }

    /// One lost connection beside others that work is no outage.
    pub(super) fn failed(&mut self, began_at: Instant, now: Instant, last: FailedAttempt) {
        if self.answered_at.is_some_and(|at| at > began_at) {
            return;
        }
        let is_slow = last.is_timeout || now - began_at >= QUICK_FAILURE;
        match &mut self.outage {
            Some(outage) => (outage.last, outage.last_at, outage.is_slow) = (last, now, is_slow),
            None => {
                self.outage = Some(ContactOutage {
                    last,
                    last_at: now,
                    is_slow,
                    since: now,
                    needed_at: now,
                    reported_at: None,
                });
            }
        }
    }

    /// The failure of a host that is cut off. Notes that a request needs the host.
    pub(super) fn refuse(&mut self, now: Instant) -> Option<FailedAttempt> {
        let outage = self.outage.as_mut()?;
        outage.needed_at = now;
        outage.is_slow.then(|| outage.last.clone())
    }

    /// The last failed attempt, if it has ended after `since`.
    pub(super) fn failure_since(&self, since: Instant) -> Option<FailedAttempt> {
        let outage = self.outage.as_ref().filter(|it| it.last_at >= since)?;
        Some(outage.last.clone())
    }

    pub(super) fn report(&mut self, now: Instant) {
        if let Some(outage) = &mut self.outage {
            outage.reported_at = Some(now);
        }
    }

    pub(super) fn answered_at(&self) -> Option<Instant> {
        self.answered_at
    }

    pub(super) fn cause(&self) -> Option<ConnectCause> {
        Some(self.outage.as_ref()?.last.cause)
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.outage.as_ref().is_some_and(|outage| outage.is_slow)
    }

    /// Whether connections have worked until a moment ago, or were not tried.
    pub(super) fn is_new_failure(&self, now: Instant) -> bool {
        let outage = self.outage.as_ref();
        outage.is_none_or(|outage| !outage.is_slow && now < outage.since + RETRIED_FOR)
    }

    pub(super) fn is_reported(&self, now: Instant) -> bool {
        let reported_at = self.outage.as_ref().and_then(|outage| outage.reported_at);
        reported_at.is_some_and(|at| now < at + REPORTED_FOR)
    }

    /// Whether refusals or a report would outlast the failure without probes.
    pub(super) fn needs_probes(&self, now: Instant) -> bool {
        let outage = self.outage.as_ref();
        self.is_reported(now)
            || outage.is_some_and(|outage| outage.is_slow && now < outage.needed_at + PROBED_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt() -> FailedAttempt {
        FailedAttempt {
            cause: ConnectCause::Silence,
            is_timeout: false,
            detail: "no route".into(),
        }
    }

    #[test]
    fn only_a_failure_that_costs_a_wait_stops_requests() {
        let (start, mut state) = (Instant::now(), ContactState::default());
        let later = start + QUICK_FAILURE;
        state.failed(start, start, attempt());
        assert!(state.refuse(start).is_none() && !state.needs_probes(start));
        assert!(state.is_new_failure(start) && !state.is_new_failure(start + RETRIED_FOR));
        state.failed(start, later, attempt());
        assert!(state.refuse(later).is_some() && state.needs_probes(later));
        assert!(!state.needs_probes(later + PROBED_FOR));
        state.answered(later);
        assert!(state.refuse(later).is_none());
        // The host has answered another request meanwhile.
        state.failed(start, later, attempt());
        assert_eq!(state.cause(), None);
    }

    #[test]
    fn a_report_ends_with_an_answer_or_when_no_client_misses_the_host() {
        let (now, mut state) = (Instant::now(), ContactState::default());
        state.failed(now, now, attempt());
        assert!(!state.is_reported(now));
        state.report(now);
        assert!(state.is_reported(now) && state.needs_probes(now));
        assert!(!state.is_reported(now + REPORTED_FOR));
        state.answered(now);
        assert!(!state.is_reported(now));
    }
}
