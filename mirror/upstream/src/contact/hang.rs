//! Decides whether a registry hangs as a whole. Pure.
//!
//! One slow request shows little, since a registry may be busy with one repository. So a request that is still without a
//! response starts a probe of `/v2/`, which costs a registry nothing. The registry *hangs* once that request has had its whole
//! time, and the probe has no response either. Any response ends that.

use std::time::Duration;

use darner_proto::timeouts::SLOW_REGISTRY;
use tokio::time::Instant;

/// A request starts a probe after this time.
pub(crate) const PROBE_AFTER: Duration = Duration::from_secs(2);
/// A probe is repeated after this time, since its connection may be dead when the registry is back.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Probes end when no request has needed the registry for this long.
const PROBED_FOR: Duration = Duration::from_secs(10 * 60);

/// The time in which a registry has not responded to anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Silence {
    since: Instant,
    needed_at: Instant,
}

impl Silence {
    /// `sent_at` is the time of the request without a response.
    pub(super) fn since(sent_at: Instant) -> Self {
        Self {
            since: sent_at,
            needed_at: sent_at,
        }
    }

    pub(super) fn began_at(self) -> Instant {
        self.since
    }

    pub(super) fn needed(&mut self, now: Instant) {
        self.needed_at = now;
    }

    pub(super) fn hangs_at(self) -> Instant {
        self.since + SLOW_REGISTRY
    }

    pub(super) fn needs_probes(self, now: Instant) -> bool {
        now < self.needed_at + PROBED_FOR
    }
}
