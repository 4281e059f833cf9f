//! Limits the share of the uplink that background uploads take from uploads that clients wait for.
//!
//! The order of the queue is not enough: with free slots no queue forms, and all uploads share the
//! uplink evenly. So while clients are served, one background upload runs at a time, with pauses in
//! between.

use std::time::Duration;

use super::UploadRank;

/// Bridges the gap between two requests of a child.
const AWAITED_FOR: Duration = Duration::from_millis(250);
/// The pause after a background upload, in multiples of its duration.
const PAUSE_FACTOR: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct BackgroundShare {
    /// Uploads in progress that clients wait for, and those in the background.
    awaited: u32,
    background: u32,
    awaited_until: Option<Duration>,
    paused_until: Option<Duration>,
}

impl BackgroundShare {
    pub(super) fn may_start(&self, now: Duration) -> bool {
        let is_before = |until: Option<Duration>| until.is_some_and(|until| now < until);
        let serves_clients = self.awaited > 0 || is_before(self.awaited_until);
        !serves_clients || (self.background == 0 && !is_before(self.paused_until))
    }

    /// When the answer of [`BackgroundShare::may_start`] may change by itself.
    pub(super) fn next(&self) -> Option<Duration> {
        self.awaited_until
            .into_iter()
            .chain(self.paused_until)
            .min()
    }

    /// Forgets the times that have passed.
    pub(super) fn passed(&mut self, now: Duration) {
        self.awaited_until.take_if(|until| now >= *until);
        self.paused_until.take_if(|until| now >= *until);
    }

    pub(super) fn started(&mut self, rank: UploadRank) {
        self.awaited += u32::from(rank.priority.is_awaited());
        self.background += u32::from(rank.is_bulk);
    }

    pub(super) fn ended(&mut self, now: Duration, rank: UploadRank, took: Duration) {
        if rank.priority.is_awaited() {
            self.awaited -= 1;
            self.awaited_until = Some(now + AWAITED_FOR);
        } else if rank.is_bulk {
            self.background -= 1;
            self.paused_until = Some(now + (took * PAUSE_FACTOR).min(MAX_PAUSE));
        }
    }
}
