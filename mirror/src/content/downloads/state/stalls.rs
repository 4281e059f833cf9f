//! When a stalled download falls back: it accepts untrusted hashes, then reads upstream without a lease from a
//! scheduler, and finally fails.
//!
//! A reader that waits for the registry's first byte may have a slow registry, or no way to it. A *probe* for one byte
//! tells these apart: a slow registry answers it later than the reader, and is read only once.

use std::time::Duration;

use darner_proto::file::ContentOrigin;
use darner_proto::id::{Host, HostId};
use darner_proto::timeouts;

use super::{DownloadAction, DownloadCore};
use crate::sources::swarm::{COSTLY_WAIT, ClusterCondition};

/// The same for small content once every parent has announced pieces: its readers lose little by waiting for the whole
/// digest.
const SMALL_ACCEPT_UNTRUSTED_AFTER: Duration = Duration::from_millis(100);
/// Content up to this size downloads almost instantly.
const SMALL: u64 = 4 << 20;
/// While a parent's read waits at the registry, or its upload queue is full, clients here wait with it this long.
const MAX_WAIT_FOR_PARENT: Duration = Duration::from_secs(30);
/// Without any progress this long the download fails.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);
/// New parents and leases delay the fallback by this much at most, so that the client gets a byte before its deadline.
const MAX_NEW_SOURCE_DELAY: Duration = Duration::from_secs(2);
/// A waiting reader reports every second, and its children hear of it within another.
const UNANSWERED_REPORT_LIFETIME: Duration = Duration::from_millis(2500);

/// What a download has found out about the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterFinding {
    Delivers,
    /// Upstream delivered what the download had waited for in vain.
    Fails,
}

#[derive(Debug, Default)]
pub(super) struct StallTimers {
    pub(super) condition: ClusterCondition,
    pub(super) finding: Option<ClusterFinding>,
    started_at: Duration,
    last_progress: Duration,
    last_piece_at: Option<Duration>,
    has_piece_from_parent: bool,
    /// A parent has trusted pieces or is receiving some, so the cluster may only be slow.
    pub(super) has_live_parent: bool,
    /// When waiting for the registry or a busy parent began; reset by every new piece.
    waiting_since: Option<Duration>,
    /// When the download last fell back to upstream.
    fell_back_at: Duration,
    /// The fallback in progress shows that the cluster fails, if it delivers.
    is_fallback_telling: bool,
    /// A new parent or lease gets time to make progress, because it may have just taken over the read from a dead node.
    source_added_at: Duration,
    /// When the reader was last known to wait for the registry's first response.
    unanswered_at: Option<Duration>,
    probe: UpstreamProbe,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum UpstreamProbe {
    #[default]
    Unsent,
    Sent(u64),
    /// Upstream answered this node, and not the reader.
    Overtook,
    Ended,
}

/// What the other parts of a download are doing.
#[derive(Debug, Clone, Copy)]
pub(super) struct SourceActivity {
    pub(super) has_requests: bool,
    /// A read of this node has failed.
    pub(super) has_read_failed: bool,
}

impl StallTimers {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            started_at: now,
            last_progress: now,
            fell_back_at: now,
            source_added_at: now,
            ..Self::default()
        }
    }

    pub(super) fn progressed(&mut self, now: Duration) {
        self.last_progress = now;
    }

    pub(super) fn piece_gained(&mut self, core: &mut DownloadCore) {
        self.last_progress = core.now;
        self.last_piece_at = Some(core.now);
        self.waiting_since = None;
        if let UpstreamProbe::Sent(read) = std::mem::replace(&mut self.probe, UpstreamProbe::Ended)
        {
            core.out.push(DownloadAction::CancelRead(read));
        }
    }

    /// With untrusted hashes, the piece may be from another node's fallback, and says nothing about the cluster.
    pub(super) fn parent_delivered(&mut self, is_trusted: bool) {
        self.has_piece_from_parent = true;
        self.is_fallback_telling = false;
        if is_trusted {
            self.finding = Some(ClusterFinding::Delivers);
        }
    }

    pub(super) fn upstream_delivered(&mut self) {
        if std::mem::take(&mut self.is_fallback_telling) {
            self.finding = Some(ClusterFinding::Fails);
        }
    }

    /// Upstream fails for this node too, so the cluster is not at fault.
    pub(super) fn read_failed(&mut self) {
        self.is_fallback_telling = false;
        self.probe = UpstreamProbe::Ended;
    }

    pub(super) fn source_added(&mut self, now: Duration) {
        self.source_added_at = now;
    }

    pub(super) fn reader_unanswered(&mut self, at: Duration) {
        self.unanswered_at = self.unanswered_at.max(Some(at));
    }

    fn is_reader_unanswered(&self, now: Duration) -> bool {
        let at = self.unanswered_at;
        at.is_some_and(|at| now < at + UNANSWERED_REPORT_LIFETIME)
    }

    /// Sends the probe if it is due. There is one at most, before the first piece.
    pub(super) fn probe_if_due(&mut self, core: &mut DownloadCore, origins: &[ContentOrigin]) {
        let is_due = self.condition != ClusterCondition::Working
            || core.now >= self.started_at + timeouts::FALL_BACK_TO_UPSTREAM.get();
        if is_due && self.probe == UpstreamProbe::Unsent && self.is_reader_unanswered(core.now) {
            let (read, origins) = (core.number(), origins.to_vec());
            self.probe = UpstreamProbe::Sent(read);
            core.out.push(DownloadAction::Probe { read, origins });
        }
    }

    pub(super) fn probe_answered(&mut self, now: Duration) {
        self.probe = match self.probe {
            UpstreamProbe::Sent(_) if self.is_reader_unanswered(now) => UpstreamProbe::Overtook,
            _ => UpstreamProbe::Ended,
        };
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

    /// When the download reads upstream without a scheduler's lease.
    pub(super) fn fallback_at(&self, activity: SourceActivity) -> Duration {
        if self.probe == UpstreamProbe::Overtook && !activity.has_requests {
            return self.started_at;
        }
        let new_source = self
            .source_added_at
            .min(self.last_progress + MAX_NEW_SOURCE_DELAY);
        let stalled_since = self.last_progress.max(self.fell_back_at).max(new_source);
        let is_untried = !self.has_piece_from_parent && !activity.has_read_failed;
        let may_be_slow = self.has_live_parent || activity.has_requests;
        match (self.condition, is_untried, may_be_slow) {
            (ClusterCondition::Failing, true, false) => {
                self.started_at + timeouts::FAILING_CLUSTER.get()
            }
            (ClusterCondition::Failing, true, true) => {
                self.last_progress + timeouts::PIECE_PROGRESS.get()
            }
            _ => stalled_since + timeouts::FALL_BACK_TO_UPSTREAM.get(),
        }
    }

    /// The download begins to read upstream without a scheduler's lease.
    pub(super) fn fell_back(&mut self, now: Duration, activity: SourceActivity) {
        let waited = now.saturating_sub(self.last_piece_at.unwrap_or(self.started_at));
        self.is_fallback_telling =
            waited >= COSTLY_WAIT && !activity.has_read_failed && !self.has_piece_from_parent;
        self.fell_back_at = now;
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
