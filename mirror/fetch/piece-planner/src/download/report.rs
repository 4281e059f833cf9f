//! Collects a download's progress between two reports to the scheduler.

use std::time::Duration;

use darner_proto::amounts::WaitCause;
use darner_proto::piece_set::PieceSet;
use darner_proto::position::DownloadPosition;
use darner_proto::scheduler::Progress;
use darner_proto::timeouts;

use super::{DownloadCore, SessionInput};

/// What a report says of the present moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReportedStatus {
    /// Whether upstream honours ranges, if that is known.
    pub(super) ranged: Option<bool>,
    /// What the node waits for; `None` without a lease, or to avoid a trial.
    pub(super) wait: Option<WaitCause>,
    pub(super) is_complaint: bool,
    pub(super) stuck_at: Option<u32>,
}

#[derive(Debug)]
pub(super) struct ProgressReporter {
    sent_at: Duration,
    has_reported_piece: bool,
    gained: PieceSet,
    upstream_bytes: u64,
    /// The scheduler waits for these bytes to judge a trial.
    has_finished_trial: bool,
    /// The scheduler knows whether upstream honours ranges.
    ranged_sent: bool,
    /// What the last report has said.
    window: Option<DownloadPosition>,
    pub(super) was_stuck: bool,
}

impl ProgressReporter {
    pub(super) fn new(core: &DownloadCore) -> Self {
        Self {
            sent_at: Duration::ZERO,
            has_reported_piece: false,
            gained: PieceSet::empty(core.geometry.pieces()),
            upstream_bytes: 0,
            has_finished_trial: false,
            ranged_sent: false,
            window: core.window_position(),
            was_stuck: false,
        }
    }

    pub(super) fn gained(&mut self, index: u32) {
        self.gained.insert(index);
    }

    pub(super) fn read(&mut self, bytes: u64) {
        self.upstream_bytes += bytes;
    }

    pub(super) fn has_bytes(&self) -> bool {
        self.upstream_bytes > 0
    }

    pub(super) fn finished_trial(&mut self) {
        self.has_finished_trial = true;
    }

    pub(super) fn is_due(&self, now: Duration) -> bool {
        now >= self.sent_at + timeouts::PROGRESS_REPORT
    }

    /// The first piece is reported at once. So is support for ranges, which the scheduler needs for
    /// a trial.
    pub(super) fn is_urgent(&self, ranged: Option<bool>) -> bool {
        (!self.has_reported_piece && !self.gained.is_empty())
            || (ranged.is_some() && !self.ranged_sent)
            || self.has_finished_trial
    }

    /// Sends a report, unless there is nothing new.
    pub(super) fn send(&mut self, core: &mut DownloadCore, status: ReportedStatus) {
        let ReportedStatus {
            ranged,
            wait,
            is_complaint,
            stuck_at,
        } = status;
        let window = core.window_position();
        let upstream_ranges = ranged.filter(|_| !self.ranged_sent);
        let has_progressed =
            !self.gained.is_empty() || self.upstream_bytes > 0 || window != self.window;
        let has_trouble = wait.is_some() || is_complaint || stuck_at.is_some();
        if !has_progressed && !has_trouble && upstream_ranges.is_none() {
            return;
        }
        let progress = Progress {
            task: core.id,
            gained: self.gained.runs(),
            upstream_bytes: self.upstream_bytes,
            upstream_ranges,
            queued: wait.is_some(),
            wait,
            is_complaint,
            window,
            stuck_at,
        };
        *self = Self {
            sent_at: core.now,
            has_reported_piece: self.has_reported_piece || !self.gained.is_empty(),
            ranged_sent: ranged.is_some(),
            was_stuck: stuck_at.is_some(),
            ..Self::new(core)
        };
        core.report(SessionInput::Gained(progress));
    }
}
