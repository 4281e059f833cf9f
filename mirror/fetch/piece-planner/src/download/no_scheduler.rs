//! A download without a scheduler asks the seed that would own the task, then the next, and then
//! reads upstream in its turn.
//!
//! One that starts within three seconds after the last scheduler was lost first waits a second for
//! a scheduler.

use std::time::Duration;

use darner_mirror_peer_client::Turn;
use darner_proto::id::{Host, HostId};
use darner_proto::timeouts;

use super::DownloadCore;

#[derive(Debug)]
pub(super) struct NoSchedulerFallback {
    owners: Vec<Host>,
    /// Other nodes ask an owner, so it waits for none of them.
    is_owner: bool,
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
        let grace = if expected {
            core.now + timeouts::NO_SCHEDULER
        } else {
            core.now
        };
        let is_owner = owners.iter().any(|owner| owner.id == core.me);
        let owners = owners.into_iter().take_while(|owner| owner.id != core.me);
        Self {
            owners: owners.take(2).collect(),
            is_owner,
            grace,
            next_step_at: grace,
        }
    }

    /// Makes the next step due as soon as the wait for a scheduler is over.
    pub(super) fn hurry(&mut self, now: Duration) {
        self.next_step_at = self.next_step_at.min(self.grace.max(now));
    }

    /// A parent is alive, so no step is due yet.
    pub(super) fn postpone(&mut self, now: Duration) {
        self.next_step_at = self.next_step_at.max(now);
    }

    /// Skips the owners that have already failed as parents.
    pub(super) fn next_step(
        &mut self,
        now: Duration,
        turn: Turn,
        has_failed: impl Fn(&HostId) -> bool,
    ) -> FallbackStep {
        self.owners.retain(|owner| !has_failed(&owner.id));
        let delay = if self.owners.is_empty() && !self.is_owner {
            turn.delay()
        } else {
            Duration::ZERO
        };
        if now < self.next_step_at + delay {
            return FallbackStep::Wait;
        }
        self.next_step_at = now + timeouts::OWNER_PROGRESS;
        if self.owners.is_empty() {
            FallbackStep::ReadUpstream
        } else {
            FallbackStep::AskOwner(self.owners.remove(0))
        }
    }
}
