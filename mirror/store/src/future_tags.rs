//! A clock that was ahead leaves tag records that would outrank later pulls on other nodes, even
//! after their time has come. So a record that is found in the future gets a time before all
//! others.

use darner_service::clock::now_ms;

use super::{ContentStore, TagRecord};

/// One day after the epoch. Other nodes take the time from an age, and 0 stands for a name that
/// only the runtime has.
const DEMOTED_MS: u64 = 24 * 3_600_000;
/// NTP may step a clock back by seconds, which must not demote the last pull.
const TOLERANCE_MS: u64 = 60_000;

pub(super) fn is_future(at_ms: u64, now_ms: u64) -> bool {
    at_ms > now_ms.max(DEMOTED_MS).saturating_add(TOLERANCE_MS)
}

impl TagRecord {
    /// Whether its real time is unknown.
    pub fn is_demoted(&self) -> bool {
        self.checked_ms == DEMOTED_MS
    }
}

impl ContentStore {
    /// Reading a tag does that too, but its time may have come before any client asks.
    pub fn demote_future_tags(&self) {
        let (mut records, mut changes, now) = (self.inner.records.lock(), Vec::new(), now_ms());
        for (repository, entry) in &mut records.repositories {
            for (tag, aged) in &mut entry.tags {
                let times = [&mut aged.record.checked_ms, &mut aged.renewed_ms];
                let demoted = times
                    .into_iter()
                    .filter(|it| is_future(**it, now))
                    .map(|it| *it = DEMOTED_MS);
                if demoted.fold(false, |_, ()| true) {
                    changes.push(aged.change(repository, tag));
                }
            }
        }
        if !changes.is_empty() {
            self.inner.submit_best_effort(changes);
            self.inner.name_changes.send_replace(());
        }
    }
}
