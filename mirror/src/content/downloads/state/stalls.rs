//! When a stalled download falls back: it accepts untrusted hashes, then reads upstream without a lease from a
//! scheduler, and finally fails.

use std::time::Duration;

use darner_proto::id::{Host, HostId};
use darner_proto::timeouts;

use super::DownloadCore;

/// The same for small content once every parent has announced pieces: its readers lose little by waiting for the whole
/// digest.
const SMALL_ACCEPT_UNTRUSTED_AFTER: Duration = Duration::from_millis(100);
/// Content up to this size downloads almost instantly.
const SMALL: u64 = 4 << 20;
/// While a parent's read waits at the registry, or its upload queue is full, clients here wait with it this long.
const MAX_WAIT_FOR_PARENT: Duration = Duration::from_secs(30);
/// Without any progress this long the download fails.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct StallTimers {
    last_progress: Duration,
    /// When waiting for the registry or a busy parent began; reset by every new piece.
    waiting_since: Option<Duration>,
    /// When the download last fell back to upstream.
    fell_back_at: Duration,
    /// A new parent gets time to make progress, because it may have just taken over the read from a dead node.
    parent_added_at: Duration,
}

impl StallTimers {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            last_progress: now,
            waiting_since: None,
            fell_back_at: now,
            parent_added_at: now,
        }
    }

    pub(super) fn progressed(&mut self, now: Duration) {
        self.last_progress = now;
    }

    pub(super) fn piece_gained(&mut self, now: Duration) {
        self.last_progress = now;
        self.waiting_since = None;
    }

    pub(super) fn parent_added(&mut self, now: Duration) {
        self.parent_added_at = now;
    }

    /// Waiting counts as progress; if `limited`, only for [`MAX_WAIT_FOR_PARENT`].
    pub(super) fn waiting(&mut self, now: Duration, limited: bool) {
        let since = *self.waiting_since.get_or_insert(now);
        if !limited || now < since + MAX_WAIT_FOR_PARENT {
            self.last_progress = now;
        }
    }

    pub(super) fn has_recent_progress(&self, now: Duration) -> bool {
        now < self.last_progress + timeouts::OWNER_PROGRESS.get()
    }

    /// `all_announced` says that no parent is still likely to send trusted hashes. Without that condition a malicious
    /// peer would be believed before the seed has its first byte from upstream.
    pub(super) fn untrusted_hashes_are_due(
        &self,
        core: &DownloadCore,
        all_announced: bool,
    ) -> bool {
        let timeout = match core.geometry.size() <= SMALL && all_announced {
            true => SMALL_ACCEPT_UNTRUSTED_AFTER,
            false => timeouts::TRUSTED_HASHES.get(),
        };
        core.now >= self.last_progress + timeout
    }

    /// Whether it is time to read upstream without a scheduler's lease. If so, the wait for the next time begins.
    pub(super) fn take_fallback(&mut self, now: Duration) -> bool {
        // A stream of new parents that deliver nothing delays the fallback only once.
        let new_parent = self
            .parent_added_at
            .min(self.last_progress + timeouts::FALL_BACK_TO_UPSTREAM.get());
        let is_due = now
            >= self.last_progress.max(self.fell_back_at).max(new_parent)
                + timeouts::FALL_BACK_TO_UPSTREAM.get();
        if is_due {
            self.fell_back_at = now;
        }
        is_due
    }

    pub(super) fn has_failed(&self, now: Duration) -> bool {
        now >= self.last_progress + GIVE_UP_AFTER
    }
}

/// A download without a scheduler asks the seed that would own the task, then the next, then upstream.
#[derive(Debug)]
pub(super) struct NoSchedulerFallback {
    owners: Vec<Host>,
    /// The download waits until this time for a scheduler to return.
    grace: Duration,
    next_step_at: Duration,
}

#[derive(Debug)]
pub(super) enum FallbackStep {
    Wait,
    AskOwner(Host),
    ReadUpstream,
}

impl NoSchedulerFallback {
    /// `expected` says that a scheduler may return soon.
    pub(super) fn new(core: &DownloadCore, owners: Vec<Host>, expected: bool) -> Self {
        let grace = match expected {
            true => core.now + timeouts::NO_SCHEDULER.get(),
            false => core.now,
        };
        let owners = owners.into_iter().take_while(|owner| owner.id != core.me);
        Self {
            owners: owners.take(2).collect(),
            grace,
            next_step_at: grace,
        }
    }

    /// Makes the next step due as soon as the wait for a scheduler is over.
    pub(super) fn hurry(&mut self, now: Duration) {
        self.next_step_at = self.grace.max(now);
    }

    /// Skips the owners that have already failed as parents.
    pub(super) fn next_step(
        &mut self,
        now: Duration,
        has_failed: impl Fn(&HostId) -> bool,
    ) -> FallbackStep {
        if now < self.next_step_at {
            return FallbackStep::Wait;
        }
        self.next_step_at = now + timeouts::OWNER_PROGRESS.get();
        self.owners.retain(|owner| !has_failed(&owner.id));
        match self.owners.is_empty() {
            true => FallbackStep::ReadUpstream,
            false => FallbackStep::AskOwner(self.owners.remove(0)),
        }
    }
}
