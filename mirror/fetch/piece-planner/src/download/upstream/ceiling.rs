//! The connections that a download keeps to for a while, after one more has got no connection slot
//! or was refused. A paused read counts, since its connection stays open.

use std::time::Duration;

/// An additional read would only queue with the first reads of other downloads.
const AFTER_NO_SLOT: Duration = Duration::from_millis(500);
/// The first failure may be chance. A second one shows that the registry or a proxy limits
/// connections.
const AFTER_FAILURE: Duration = Duration::from_secs(2);
const AFTER_REPEATED_FAILURE: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct ReadCeiling {
    of_slots: Option<TimedCeiling>,
    of_failures: Option<TimedCeiling>,
}

#[derive(Debug, Clone, Copy)]
struct TimedCeiling {
    reads: usize,
    until: Duration,
}

impl ReadCeiling {
    pub(super) fn at(&self, now: Duration) -> usize {
        let ceilings = self.of_slots.iter().chain(&self.of_failures);
        let current = ceilings.filter(|one| now < one.until);
        current
            .map(|one| one.reads.max(1))
            .min()
            .unwrap_or(usize::MAX)
    }

    /// `reads` are those that go on.
    pub(super) fn found_no_slot(&mut self, now: Duration, reads: usize) {
        let until = now + AFTER_NO_SLOT;
        self.of_slots = Some(TimedCeiling { reads, until });
    }

    /// `reads` are those that go on.
    pub(super) fn failed(&mut self, now: Duration, reads: usize) {
        let until = match self.of_failures {
            Some(earlier) if now < earlier.until => earlier.until,
            Some(_) => now + AFTER_REPEATED_FAILURE,
            None => now + AFTER_FAILURE,
        };
        self.of_failures = Some(TimedCeiling { reads, until });
    }
}
