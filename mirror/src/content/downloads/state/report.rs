//! Collects a download's progress between two reports to the scheduler.

use std::time::Duration;

use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::Progress;

use super::{DownloadCore, SessionInput};

const REPORT_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct ProgressReporter {
    sent_at: Option<Duration>,
    gained: PieceSet,
    upstream_bytes: u64,
    /// A read is waiting for the registry.
    queued: bool,
    /// The scheduler knows whether upstream honours ranges.
    ranged_sent: bool,
}

impl ProgressReporter {
    pub(super) fn new(core: &DownloadCore) -> Self {
        Self {
            sent_at: None,
            gained: PieceSet::empty(core.geometry.pieces()),
            upstream_bytes: 0,
            queued: false,
            ranged_sent: false,
        }
    }

    pub(super) fn gained(&mut self, index: u32) {
        self.gained.insert(index);
    }

    pub(super) fn read(&mut self, bytes: u64) {
        self.upstream_bytes += bytes;
    }

    pub(super) fn set_queued(&mut self, queued: bool) {
        self.queued = queued;
    }

    pub(super) fn is_due(&self, now: Duration) -> bool {
        now >= self.sent_at.unwrap_or_default() + REPORT_EVERY
    }

    /// The first piece is reported at once. So is support for ranges, which lets the scheduler split the lease.
    pub(super) fn is_urgent(&self, ranged: Option<bool>) -> bool {
        (self.sent_at.is_none() && !self.gained.is_empty())
            || (ranged.is_some() && !self.ranged_sent)
    }

    /// Sends a report, unless there is nothing new.
    pub(super) fn send(&mut self, core: &mut DownloadCore, ranged: Option<bool>) {
        let upstream_ranges = ranged.filter(|_| !self.ranged_sent);
        if self.gained.is_empty()
            && self.upstream_bytes == 0
            && upstream_ranges.is_none()
            && !self.queued
        {
            return;
        }
        let progress = Progress {
            task: core.id,
            gained: self.gained.runs(),
            upstream_bytes: self.upstream_bytes,
            upstream_ranges,
            rates: Vec::new(),
            queued: self.queued,
        };
        *self = Self {
            sent_at: Some(core.now),
            ranged_sent: ranged.is_some(),
            ..Self::new(core)
        };
        core.report(SessionInput::Gained(progress));
    }
}
