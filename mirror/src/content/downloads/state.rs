//! The state machine of one download. Pure: [`DownloadState::apply`] takes an event and returns actions, which the
//! driver carries out.
//!
//! ```text
//! missing --(lease)--> being read from upstream --+
//!    |  ^------------(read ended, revoked)--------|
//!    |                                            v
//!    +--(a parent has it)--> requested ------> held
//!       ^--(busy, failed, parent chose another)--+
//! ```
//!
//! Each part owns its state and does not know the others; this file passes events between them.
//!
//! - [`exchange`]: parents, and which pieces are requested from which.
//! - [`upstream`]: the lease, and the range requests that it is cut into.
//! - [`stalls`]: when to fall back, and when to give up.
//! - [`report`]: progress for the scheduler.
//! - [`demand`]: the pieces that clients wait for.

mod demand;
mod events;
mod exchange;
mod report;
mod stalls;
mod upstream;

use std::time::Duration;

use darner_proto::file::ContentOrigin;
use darner_proto::geometry::Geometry;
use darner_proto::id::{HostId, TaskId};
use darner_proto::peer::{AwaitedPieces, Priority};
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{FailureKind, Parent, ReturnReason};

use crate::content::pulls::DownloadActivity;
use crate::sources::swarm::ClusterCondition;
use crate::sources::swarm::sessions::{SessionInput, TaskEvent};
use demand::DownloadDemand;
pub use events::Leeway;
pub use events::{DownloadAction, DownloadEvent, NodeUpstreamTotals, RequestEnd, SourceFailure};
use exchange::PeerExchange;
use report::ProgressReporter;
pub use stalls::ClusterFinding;
use stalls::{FallbackStep, NoSchedulerFallback, SourceActivity, StallTimers};
use upstream::{LeaseKind, UpstreamReader};

#[derive(Debug)]
pub struct DownloadState {
    core: DownloadCore,
    exchange: PeerExchange,
    /// The scheduler's newest list, until the download has a use for parents.
    new_parents: Option<Vec<Parent>>,
    upstream: UpstreamReader,
    stalls: StallTimers,
    /// `None` while the task has a scheduler.
    fallback: Option<NoSchedulerFallback>,
    /// The scheduler's verdict that no node can deliver, while this node tries upstream nevertheless.
    no_source: Option<ReturnReason>,
    reporter: ProgressReporter,
    ended: bool,
}

/// What all parts read, and the actions that they add to.
#[derive(Debug)]
struct DownloadCore {
    id: TaskId,
    me: HostId,
    geometry: Geometry,
    held: PieceSet,
    demand: DownloadDemand,
    /// The time of the current event.
    now: Duration,
    last_number: u64,
    out: Vec<DownloadAction>,
}

impl DownloadCore {
    /// A new number for a request or a read.
    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn report(&mut self, input: SessionInput) {
        self.out.push(DownloadAction::Report(input));
    }
}

impl DownloadState {
    /// A download of `id` that already holds `held`, whose pieces may be read from `origins`.
    pub fn new(
        now: Duration,
        id: TaskId,
        me: HostId,
        held: PieceSet,
        geometry: Geometry,
        origins: Vec<ContentOrigin>,
    ) -> Self {
        let core = DownloadCore {
            id,
            me,
            geometry,
            held,
            demand: DownloadDemand::new(geometry),
            now,
            last_number: 0,
            out: Vec::new(),
        };
        Self {
            exchange: PeerExchange::new(&core),
            new_parents: None,
            upstream: UpstreamReader::new(&core, origins),
            stalls: StallTimers::new(now),
            fallback: None,
            no_source: None,
            reporter: ProgressReporter::new(&core),
            ended: false,
            core,
        }
    }

    /// When the next busy parent can be retried, or the short wait for a failing cluster ends. The driver should send
    /// [`DownloadEvent::Tick`] then.
    pub fn wake_at(&self) -> Option<Duration> {
        let is_failing = self.stalls.condition == ClusterCondition::Failing;
        let fallback_at = self.fallback_at().filter(|_| is_failing);
        let retry_at = self.exchange.next_retry(self.core.now);
        retry_at.into_iter().chain(fallback_at).min()
    }

    /// Sets how long the download waits for the cluster.
    pub fn set_cluster_condition(&mut self, condition: ClusterCondition) {
        self.stalls.condition = condition;
    }

    /// What the download has found out about the cluster since the last call.
    pub fn take_cluster_finding(&mut self) -> Option<ClusterFinding> {
        self.stalls.finding.take()
    }

    /// Whether an offer from a parent can cause no action before the next other event. The simulator delivers offers in
    /// batches then.
    pub fn is_saturated(&self) -> bool {
        !self.upstream.has_lease() && self.exchange.is_saturated(&self.core)
    }

    pub fn held(&self) -> &PieceSet {
        &self.core.held
    }

    /// Where its pieces may be read from.
    pub fn origins(&self) -> &[ContentOrigin] {
        self.upstream.origins()
    }

    /// Whether clients of this node read along.
    pub fn has_readers(&self) -> bool {
        self.core.demand.has_readers()
    }

    pub fn need(&self) -> Priority {
        self.core.demand.need()
    }

    /// Whether a client waits for all of the content, here or at a child.
    pub fn awaits_all(&self) -> bool {
        self.core.demand.awaits_all()
    }

    /// Whether it has a lease, and leaves it unread for the sake of other downloads.
    pub fn is_lease_paused(&self) -> bool {
        self.upstream.has_lease() && self.core.demand.is_paused()
    }

    pub(crate) fn download_activity(&self) -> DownloadActivity {
        if self.upstream.is_reading() {
            DownloadActivity::ReadingUpstream
        } else if self.exchange.has_requests() {
            DownloadActivity::Fetching
        } else if self.core.demand.is_paused() {
            DownloadActivity::Paused
        } else if self.exchange.next_retry(self.core.now).is_some() {
            DownloadActivity::Fetching
        } else {
            DownloadActivity::Starved
        }
    }

    /// Reads upstream with requests that last to the end of the content. A client's credentials cannot be renewed, and
    /// may be refused for a later request.
    pub fn keep_requests_open(&mut self) {
        self.upstream.keeps_requests_open = true;
    }

    /// Starts the download. With `clean` it reads from upstream only: the retry after a digest mismatch.
    pub fn start(&mut self, now: Duration, clean: bool) -> Vec<DownloadAction> {
        self.core.now = now;
        if clean {
            self.upstream.take_lease(&self.core, LeaseKind::Own);
        }
        self.advance()
    }

    /// Handles an event and returns the actions to carry out.
    pub fn apply(&mut self, now: Duration, event: DownloadEvent) -> Vec<DownloadAction> {
        if self.ended {
            return Vec::new();
        }
        let core = &mut self.core;
        core.now = now;
        match event {
            DownloadEvent::Scheduler(event) => self.scheduler_event(event),
            DownloadEvent::Offered {
                parent,
                available,
                runs,
                received_bytes,
            } => {
                self.stalls.has_live_parent |= match runs.is_empty() {
                    true => received_bytes > 0,
                    false => runs.iter().any(|(_, is_trusted)| *is_trusted),
                };
                if self
                    .exchange
                    .offered(core, &parent, &available, runs, received_bytes)
                {
                    self.stalls.progressed(now);
                }
            }
            DownloadEvent::LinkClosed { parent, failure } => {
                // Nothing is gained by waiting for an owner that cannot be reached.
                if self.exchange.link_closed(core, &parent, failure)
                    && let Some(fallback) = &mut self.fallback
                {
                    fallback.hurry(now);
                    self.fall_back_without_scheduler();
                }
            }
            // A report would have the next seed read what this node is about to read itself.
            DownloadEvent::ParentUnreachable(_)
                if self.stalls.condition == ClusterCondition::Failing => {}
            DownloadEvent::ParentUnreachable(parent) => {
                let kind = FailureKind::Unreachable;
                core.report(SessionInput::ParentFailed(core.id, parent, kind));
            }
            DownloadEvent::ParentUnanswered { age } => {
                self.stalls.reader_unanswered(now.saturating_sub(age));
            }
            DownloadEvent::ProbeAnswered => self.stalls.probe_answered(now),
            DownloadEvent::PartialPiece => self.stalls.progressed(now),
            DownloadEvent::Waiting => self.waiting(),
            DownloadEvent::Chosen { request, pieces } => {
                self.exchange.chosen(core, request, pieces)
            }
            DownloadEvent::Arrived { index } => {
                self.no_source = None;
                self.stalls
                    .parent_delivered(!self.exchange.accepts_untrusted_hashes());
                self.upstream.parent_delivered(core);
                self.gain(index);
            }
            DownloadEvent::RequestEnded { request, end } => {
                let was_running = self.exchange.request_ended(core, request, end);
                // A busy parent has the pieces and a slow uplink: a read of the registry would be one too many.
                if was_running
                    && matches!(end, RequestEnd::Busy { .. })
                    && !self.upstream.has_lease()
                {
                    self.waiting();
                }
            }
            DownloadEvent::ReadAnswered { read, ranged } => {
                self.upstream.read_answered(core, read, ranged);
            }
            DownloadEvent::NoRoom { read } => self.upstream.no_slot(now, read),
            DownloadEvent::ReadBytes { bytes, node } => {
                self.reporter.read(bytes);
                self.stalls.progressed(now);
                self.upstream.bytes_read(now, node);
            }
            DownloadEvent::ReadPiece { index } => {
                self.upstream.piece_read(core, index);
                self.stalls.upstream_delivered();
                self.gain(index);
            }
            DownloadEvent::ReadEnded { read, result } => {
                self.read_ended(read, result);
            }
            DownloadEvent::Supplied(origin) => self.upstream.add_origin(core, origin),
            DownloadEvent::Copied { pieces } => self.upstream.lead.copied(now, pieces),
            DownloadEvent::Followed { has_children } => self.upstream.lead.followed(has_children),
            DownloadEvent::Wanted => core.demand.child_wants_all(&core.held, now),
            DownloadEvent::Awaited(pieces) => core.demand.child_awaits(&core.held, now, &pieces),
            DownloadEvent::Ranges { reader, pieces } => {
                core.demand.add_ranges(&core.held, reader, pieces);
            }
            DownloadEvent::Cursor { reader, piece } => {
                core.demand.move_cursor(&core.held, reader, piece);
            }
            DownloadEvent::Leeway(leeway) => core.demand.leeway = leeway,
            DownloadEvent::RunningDownloads { downloads } => core.demand.downloads = downloads,
            DownloadEvent::Tick => self.tick(),
        }
        self.advance()
    }

    fn scheduler_event(&mut self, event: TaskEvent) {
        let core = &mut self.core;
        match event {
            TaskEvent::Registered => {
                self.fallback = None;
                self.upstream.scheduler_changed();
            }
            TaskEvent::NoScheduler { owners, expected } => {
                self.fallback = Some(NoSchedulerFallback::new(core, owners, expected));
                self.fall_back_without_scheduler();
            }
            TaskEvent::Parents { parents, signers } => {
                self.new_parents = Some(parents);
                self.follow_new_parents();
                self.exchange.set_signers(&mut self.core, signers);
            }
            TaskEvent::Lease(lease) => {
                if self.upstream.leased(core, lease) {
                    self.stalls.source_added(core.now);
                }
            }
            TaskEvent::LeaseRevoked(number) => self.upstream.revoked(core, number),
            TaskEvent::NoSource(reason) if self.is_idle() => {
                // Upstream may accept this node although it has failed the others.
                if self.upstream.can_fall_back() && !self.upstream.has_read_failed() {
                    self.no_source = Some(reason);
                    self.read_upstream_itself();
                } else {
                    self.end(DownloadAction::Fail(SourceFailure::NoSource(reason)));
                }
            }
            TaskEvent::NoSource(_) => {}
        }
    }

    /// A node that reads all pieces upstream opens no availability stream, which would only announce its own pieces back.
    fn follow_new_parents(&mut self) {
        let is_needed = |_: &mut _| !self.upstream.has_whole_lease(&self.core);
        if let Some(parents) = self.new_parents.take_if(is_needed)
            && self.exchange.set_parents(&mut self.core, parents)
        {
            self.stalls.source_added(self.core.now);
        }
    }

    fn read_ended(&mut self, read: u64, result: Result<(), ReturnReason>) {
        let ended = self.upstream.read_ended(&mut self.core, read, result);
        let has_failed = self.upstream.has_read_failed();
        if has_failed {
            self.stalls.read_failed();
        }
        let no_source = self.no_source.filter(|_| has_failed && self.is_idle());
        if let Some(reason) = ended.err().or(no_source) {
            self.end(DownloadAction::Fail(SourceFailure::NoSource(reason)));
        }
    }

    fn activity(&self) -> SourceActivity {
        SourceActivity {
            has_requests: self.exchange.has_requests(),
            has_read_failed: self.upstream.has_read_failed(),
        }
    }

    /// When the download stops waiting for the cluster; `None` if no client waits, or upstream is being read.
    fn fallback_at(&self) -> Option<Duration> {
        let waits = self.has_readers() && self.need().is_awaited();
        let may_fall_back = waits && self.upstream.can_fall_back();
        may_fall_back.then(|| self.stalls.fallback_at(self.activity()))
    }

    /// The last step of every download.
    fn read_upstream_itself(&mut self) {
        tracing::warn!(task = %self.core.id, "the cluster does not deliver: reading upstream without a lease from a scheduler");
        self.stalls.fell_back(self.core.now, self.activity());
        self.upstream.fall_back(&self.core);
    }

    /// Whether it has neither a lease nor a request to a parent.
    fn is_idle(&self) -> bool {
        !self.upstream.has_lease() && !self.exchange.has_requests()
    }

    fn gain(&mut self, index: u32) {
        self.exchange.piece_arrived(&mut self.core, index);
        if !self.core.held.insert(index) {
            return;
        }
        self.core.demand.gained(self.core.now, index);
        self.stalls.piece_gained(&mut self.core);
        self.reporter.gained(index);
        if self.core.held.is_full() {
            self.reporter.send(&mut self.core, self.upstream.ranged());
            self.end(DownloadAction::Complete);
        }
    }

    /// A read waits for the registry, or a parent is busy. Local clients wait only a limited time for another node,
    /// because the registry may admit this node sooner.
    fn waiting(&mut self) {
        let is_own_read = self.upstream.has_lease();
        self.reporter.set_queued(is_own_read);
        let limited = !is_own_read && self.has_readers();
        self.stalls.waiting(self.core.now, limited);
    }

    fn tick(&mut self) {
        let now = self.core.now;
        self.core.demand.tick(&self.core.held, now);
        // A pause is no stall, neither here nor for the scheduler.
        if self.core.demand.is_paused() {
            self.reporter.set_queued(self.upstream.has_lease());
            self.stalls.progressed(now);
        }
        self.fall_back_without_scheduler();
        self.exchange.reopen_streams(&mut self.core);
        self.upstream.return_lease_without_source(&mut self.core);
        // Never for files: they have no digest that would catch wrong hashes.
        if self.core.id.is_of_content()
            && self.is_idle()
            && self
                .stalls
                .untrusted_hashes_are_due(&self.core, self.exchange.all_parents_announced())
        {
            self.exchange.accept_untrusted_hashes(&mut self.core);
        }
        match self.fallback_at() {
            Some(at) if now >= at => self.read_upstream_itself(),
            Some(_) if self.is_idle() => {
                let origins = self.upstream.origins();
                self.stalls.probe_if_due(&mut self.core, origins);
            }
            _ => {}
        }
        if self.stalls.has_failed(now) {
            self.end(DownloadAction::Fail(SourceFailure::Stalled));
        }
        if self.reporter.is_due(now) {
            self.reporter.send(&mut self.core, self.upstream.ranged());
        }
    }

    fn fall_back_without_scheduler(&mut self) {
        let now = self.core.now;
        let Some(fallback) = self
            .fallback
            .as_mut()
            .filter(|_| !self.upstream.has_lease())
        else {
            return;
        };
        if self.stalls.has_recent_progress(now) && self.exchange.has_connected_parent() {
            return;
        }
        match fallback.next_step(now, |owner| self.exchange.has_failed(owner)) {
            FallbackStep::Wait => {}
            FallbackStep::AskOwner(owner) => {
                if self.exchange.add_parent(&mut self.core, owner, 0) {
                    self.stalls.source_added(now);
                }
            }
            FallbackStep::ReadUpstream => self.upstream.take_lease(&self.core, LeaseKind::Own),
        }
    }

    fn end(&mut self, outcome: DownloadAction) {
        self.ended = true;
        self.upstream.drop_lease(&mut self.core);
        self.exchange.close(&mut self.core);
        self.core.out.push(outcome);
    }

    /// Starts all reads and requests that are possible now, and returns the actions of the current event.
    fn advance(&mut self) -> Vec<DownloadAction> {
        if !self.ended {
            self.follow_new_parents();
            let core = &mut self.core;
            self.upstream.start_reads(core);
            if !core.demand.urgent().is_empty() {
                self.exchange
                    .request_urgent(core, &self.upstream.reserved(core));
            }
            self.exchange
                .tell_parents(core, |core| self.upstream.reserved(core));
            // Pieces from parents would compete for the downlink with a read that the whole swarm waits for.
            let reads_for_others = self.upstream.is_reading() && !core.demand.has_readers();
            if !reads_for_others && !self.exchange.is_saturated(core) {
                self.exchange
                    .request_pieces(core, self.upstream.reserved(core));
            }
            if self.reporter.is_urgent(self.upstream.ranged()) {
                self.reporter.send(core, self.upstream.ranged());
            }
        }
        std::mem::take(&mut self.core.out)
    }
}

#[cfg(test)]
mod random_schedules;
#[cfg(test)]
mod tests;
