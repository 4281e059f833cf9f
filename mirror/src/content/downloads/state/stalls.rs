//! Fallbacks for a stalled download: it accepts untrusted hashes, reads upstream without a lease from a scheduler, and
//! finally fails. The event handlers decide what counts as progress.

use std::time::Duration;

use darner_proto::id::Host;

use super::lease::LeaseExtent;
use super::links::ParentLink;
use super::{DownloadAction, DownloadState, REPORT_EVERY, SourceFailure};

/// How long a task waits for a scheduler before it falls back.
pub(super) const ALONE_GRACE: Duration = Duration::from_secs(1);
/// How long an owner that is asked without a scheduler may go without progress.
const OWNER_GRACE: Duration = Duration::from_secs(3);
/// Without any progress this long, an untrusted piece map is better than none.
const UNVOUCHED_AFTER: Duration = Duration::from_millis(1500);
/// The same for small content once every parent has announced pieces: its readers lose little by waiting for the whole
/// digest.
const SMALL_UNVOUCHED_AFTER: Duration = Duration::from_millis(100);
/// Content up to this size downloads almost instantly.
const SMALL: u64 = 4 << 20;
/// Without progress for this long, and with clients waiting, the task reads upstream without a scheduler's lease: a
/// redundant read is better than a pull that hangs.
const STUCK_AFTER: Duration = Duration::from_secs(5);
/// While a parent's read waits at the registry, or its upload queue is full, clients here wait with it this long.
const WAITING_ELSEWHERE: Duration = Duration::from_secs(30);
/// Without any progress this long the task fails.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);

impl DownloadState {
    /// A read is waiting for the registry, or a parent is busy. That counts as progress. But local clients wait only a
    /// limited time for another node, because the registry may admit this node sooner.
    pub(super) fn waiting(&mut self, now: Duration) {
        self.waits = self.lease.is_some();
        let since = *self.waiting_since.get_or_insert(now);
        let too_long = now.saturating_sub(since) >= WAITING_ELSEWHERE;
        if self.waits || !self.has_readers() || !too_long {
            self.last_progress = now;
        }
    }

    pub(super) fn tick(&mut self, now: Duration, out: &mut Vec<DownloadAction>) {
        let idle = now.saturating_sub(self.last_progress);
        self.fall_back_without_scheduler(now, out);
        self.retry_links(now, out);
        self.return_unsupplied(now, out);
        // Never for files: they have no digest that would catch wrong hashes.
        let timeout = if self.geometry.size() <= SMALL && self.all_parents_announced() {
            SMALL_UNVOUCHED_AFTER
        } else {
            UNVOUCHED_AFTER
        };
        if idle >= timeout
            && self.id.is_of_content()
            && !self.unvouched
            && self.lease.is_none()
            && self.requests.is_empty()
        {
            self.accept_untrusted_hashes(out);
        }
        let tried = self
            .last_fallback_at
            .max(self.new_parent_at.min(self.last_progress + STUCK_AFTER));
        let stuck = idle.min(now.saturating_sub(tried)) >= STUCK_AFTER;
        if stuck && self.lease.is_none() && !self.cursors.is_empty() {
            tracing::warn!(task = %self.id, "download stalled: reading upstream without a lease from a scheduler");
            self.take_own_lease(LeaseExtent::UntilParentDelivers);
            self.last_fallback_at = now;
        }
        if idle >= GIVE_UP_AFTER {
            self.fail(SourceFailure::Stalled, out);
        }
        if now.saturating_sub(self.last_report) >= REPORT_EVERY {
            self.report(now, out);
        }
    }

    /// Whether every connected parent has announced pieces, so that none is still likely to send trusted hashes.
    /// Otherwise a malicious peer would be believed before the seed has its first byte from upstream.
    fn all_parents_announced(&self) -> bool {
        let mut connected = self.links.values().filter(|link| link.is_connected());
        connected.all(|link| !link.has.is_empty())
    }

    /// Without a scheduler: the seed that would own the task, then the next, then upstream.
    pub(super) fn fall_back_without_scheduler(
        &mut self,
        now: Duration,
        out: &mut Vec<DownloadAction>,
    ) {
        let Some(alone) = &mut self.alone else { return };
        let idle = now.saturating_sub(self.last_progress);
        let moves = idle < OWNER_GRACE && self.links.values().any(ParentLink::is_connected);
        if now < alone.next_step || self.lease.is_some() || moves {
            return;
        }
        alone.next_step = now + OWNER_GRACE;
        // Skip owners that have already failed as parents.
        let may_help = |owner: &Host| {
            self.links
                .get(&owner.id)
                .is_none_or(ParentLink::is_connected)
        };
        alone.owners.retain(may_help);
        if alone.owners.is_empty() {
            self.take_own_lease(LeaseExtent::All);
        } else {
            let owner = alone.owners.remove(0);
            self.add_parent(owner, out);
        }
    }
}
