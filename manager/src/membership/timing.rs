//! The intervals and timeouts of keep-alives.

use std::time::Duration;

use darner_proto::id::Role;

/// Keep-alive interval of a cluster of normal size. With [`MISSED_KEEP_ALIVES`], a dead host is out
/// of the lists after six seconds.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// A host is dropped after this many missed keep-alives: two can be lost to a pause or a reconnect.
const MISSED_KEEP_ALIVES: u32 = 3;
/// How long members need to reconnect to a restarted manager: they back off for up to five seconds,
/// and connecting may take three more.
const REPORT_TIME: Duration = Duration::from_secs(10);
/// Rate at which mirrors' keep-alives are spread out, per second. One costs some 200 us (measured
/// with e2e/bench manager), and most of a core should be left for people.
const KEEP_ALIVES_PER_SECOND: u32 = 1250;
/// The longest interval, as a multiple of [`Timing::keep_alive`]: after a longer silence, jobs
/// assume that the node was with another manager ([`crate::jobs::board::SILENT_MS`]).
const MAX_INTERVAL_FACTOR: u32 = 2;

#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// The keep-alive interval of a cluster of normal size.
    pub keep_alive: Duration,
    /// Missed keep-alives after which a member is dropped.
    pub missed: u32,
    /// The time that members get to reconnect after a start.
    pub report: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            keep_alive: KEEP_ALIVE,
            missed: MISSED_KEEP_ALIVES,
            report: REPORT_TIME,
        }
    }
}

impl Timing {
    /// The keep-alive interval for one of `count` members of `role`. Schedulers and seeds are few
    /// and part of the configuration, so theirs does not grow.
    pub(super) fn keep_alive_interval(&self, role: Role, count: usize) -> Duration {
        if role != Role::Mirror {
            return self.keep_alive;
        }
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let scaled = Duration::from_secs(1) * count / KEEP_ALIVES_PER_SECOND;
        scaled.clamp(self.keep_alive, self.keep_alive * MAX_INTERVAL_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::board::SILENT_MS;

    #[test]
    fn the_keep_alive_interval_grows_with_mirrors_but_stays_below_the_silence_limit() {
        let timing = Timing::default();
        let of = |count| timing.keep_alive_interval(Role::Mirror, count);
        assert_eq!(of(0), KEEP_ALIVE);
        assert_eq!(of(2500), KEEP_ALIVE);
        assert_eq!(of(3750), Duration::from_secs(3));
        assert_eq!(of(5000), Duration::from_secs(4));
        assert_eq!(of(usize::MAX), Duration::from_secs(4));
        assert!(of(usize::MAX) < Duration::from_millis(SILENT_MS));
        assert_eq!(timing.keep_alive_interval(Role::Seed, 5000), KEEP_ALIVE);
    }
}
