//! The state machine of one download. Pure: [`DownloadState::apply`] takes an event and returns
//! actions, which the driver carries out.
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
//! - [`upstream`]: the lease, and the requests that read it.
//! - [`ClusterWait`]: when to complain, to fall back, and to give up.
//! - [`no_scheduler`]: which nodes to ask while there is no scheduler.
//! - [`report`]: progress for the scheduler.
//! - [`demand`]: the pieces that clients wait for.
//! - [`state_wait`]: the pieces that are announced only with their SHA-256 states.
//! - [`window`]: what differs if the pieces go to memory and not to a file.

mod demand;
mod events;
mod exchange;
mod no_scheduler;
mod report;
mod state_wait;
mod upstream;
mod window;

use std::ops::Range;
use std::time::Duration;

use darner_mirror_peer_client::sessions::{SessionInput, TaskEvent};
use darner_mirror_peer_client::{
    ClusterCondition, ClusterFinding, ClusterWait, LastStep, WaitingNode,
};
use darner_proto::amounts::WaitCause;
use darner_proto::file::ContentOrigin;
use darner_proto::geometry::Geometry;
use darner_proto::id::{Host, HostId, TaskId};
use darner_proto::peer::{AwaitedPieces, Priority};
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{FailureKind, Parent, ReturnReason};
use darner_proto::timeouts;

use crate::SMALL_CONTENT;
use demand::DownloadDemand;
pub use events::{
    BlobServer, DownloadAction, DownloadActivity, DownloadEvent, Leeway, PlainReadOrders,
    RequestEnd, SourceFailure,
};
use exchange::PeerExchange;
pub use exchange::crosses_zones;
use no_scheduler::{FallbackStep, NoSchedulerFallback};
use report::{ProgressReporter, ReportedStatus};
use state_wait::StateWait;
pub use upstream::LaterRequests;
use upstream::{OwnRead, UpstreamReader};
use window::DownloadWindow;
pub use window::{RuntimeLayer, WindowExtent, WindowPlan, WindowRole, has_enough_holders};

/// A longer gap between two events means that this process was paused. The download's clock skips
/// the rest: the silence of other nodes in that time is no evidence.
pub const MAX_CLOCK_STEP: Duration = Duration::from_millis(500);
/// The wait for trusted hashes of small content, once every parent has announced pieces: its
/// clients lose little by waiting for the whole digest.
const TRUSTED_HASHES_OF_SMALL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct DownloadState {
    core: DownloadCore,
    exchange: PeerExchange,
    /// The scheduler's newest list, until the download has a use for parents.
    new_parents: Option<Vec<Parent>>,
    /// The scheduler knows of no seed or reader that could yet sign pieces.
    mirrors_only: bool,
    upstream: UpstreamReader,
    wait: ClusterWait,
    state_wait: StateWait,
    /// The number of the probe that is under way.
    probe: Option<u64>,
    /// What this node's own transfers wait for.
    own_wait: Option<WaitCause>,
    /// Pieces of an earlier process that have turned out corrupt, until the scheduler is told.
    lost: Vec<u32>,
    /// `None` while the task has a scheduler.
    fallback: Option<NoSchedulerFallback>,
    /// The scheduler's verdict that no node can deliver, while this node tries upstream
    /// nevertheless.
    no_source: Option<ReturnReason>,
    reporter: ProgressReporter,
    /// The next piece that the download needs, and since when.
    needed: (u32, Duration),
    ended: bool,
}

/// What all parts read, and the actions that they add to.
#[derive(Debug)]
struct DownloadCore {
    id: TaskId,
    me: HostId,
    geometry: Geometry,
    held: PieceSet,
    /// Pieces that an earlier process wrote, and that are being checked.
    restoring: PieceSet,
    demand: DownloadDemand,
    /// `None` if the pieces go to a file.
    window: Option<DownloadWindow>,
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

    /// The first missing piece that a client waits for, or else the first of all.
    fn next_needed(&self) -> u32 {
        self.demand
            .awaited()
            .iter()
            .next()
            .unwrap_or_else(|| self.first_missing())
    }

    fn report(&mut self, input: SessionInput) {
        if !self.is_guest() {
            self.out.push(DownloadAction::Report(input));
        }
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
            restoring: PieceSet::empty(geometry.pieces()),
            demand: DownloadDemand::new(geometry),
            window: None,
            now,
            last_number: 0,
            out: Vec::new(),
        };
        Self {
            exchange: PeerExchange::new(&core),
            new_parents: None,
            mirrors_only: false,
            upstream: UpstreamReader::new(&core, origins),
            wait: ClusterWait::new(now),
            state_wait: StateWait::new(geometry),
            probe: None,
            own_wait: None,
            lost: Vec::new(),
            fallback: None,
            no_source: None,
            reporter: ProgressReporter::new(&core),
            needed: (0, now),
            ended: false,
            core,
        }
    }

    /// When the next busy parent can be retried, or the short wait for a failing cluster ends. The
    /// driver should send [`DownloadEvent::Tick`] then.
    pub fn wake_at(&self) -> Option<Duration> {
        let is_failing = self.wait.condition == ClusterCondition::Failing;
        let fallback_at = (is_failing && self.may_fall_back())
            .then(|| self.wait.contact_lost_at(self.as_waiting_node()));
        let retry_at = self.exchange.next_retry(self.core.now);
        retry_at.into_iter().chain(fallback_at).min()
    }

    /// Tells the download this node's zone, before it has parents.
    pub fn set_location(&mut self, me: &Host) {
        self.exchange.set_location(me);
    }

    /// Has the download use only this holder, while it delivers and no client waits.
    pub fn prefer_parent(&mut self, parent: HostId) {
        self.exchange.prefer(parent);
    }

    /// Sets how long the download waits for the cluster.
    pub fn set_cluster_condition(&mut self, condition: ClusterCondition) {
        self.wait.condition = condition;
    }

    /// Sets what this node's own transfers wait for.
    pub fn set_own_wait(&mut self, cause: Option<WaitCause>) {
        self.own_wait = cause;
    }

    /// Names the pieces that an earlier process wrote. None is fetched before its
    /// [`DownloadEvent::Restored`].
    pub fn set_restoring(&mut self, pieces: PieceSet) {
        self.core.restoring = pieces;
    }

    /// What the download has found out about the cluster since the last call.
    pub fn take_cluster_finding(&mut self) -> Option<ClusterFinding> {
        self.wait.take_finding()
    }

    /// Whether an offer from a parent can cause no action before the next other event. The
    /// simulator delivers offers in batches then.
    pub fn is_saturated(&self) -> bool {
        self.core.window.is_none()
            && !self.upstream.has_duty()
            && self.exchange.is_saturated(&self.core)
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

    pub fn has_children(&self) -> bool {
        self.upstream.lead.has_children()
    }

    pub fn need(&self) -> Priority {
        if self.core.is_window_full() {
            Priority::Background
        } else {
            self.core.demand.need()
        }
    }

    /// Whether a client waits for all of the content, here or at a child.
    pub fn awaits_all(&self) -> bool {
        self.core.demand.awaits_all()
    }

    /// Whether other nodes rely on this node's reads, so that they are told of its bytes.
    pub fn reads_for_all(&self) -> bool {
        self.upstream.reads_for_all()
    }

    /// Of these pieces, children are to be offered only those whose states are known.
    pub fn awaiting_states(&self) -> Range<u32> {
        if self.ended || !self.upstream.is_reading() || self.core.is_window_full() {
            return 0..0;
        }
        self.state_wait
            .pieces(self.core.window.as_ref().map(DownloadWindow::ahead))
    }

    /// Whether [`DownloadState::set_lacks_cpu`] can make a difference.
    pub fn may_try_ranges(&self) -> bool {
        self.upstream.may_try_ranges(&self.core)
    }

    /// Sets whether this node mostly waits for a CPU.
    pub fn set_lacks_cpu(&mut self, lacks_cpu: bool) {
        self.upstream.lacks_cpu = lacks_cpu;
    }

    /// What it waits for as a reader; `None` if it has nothing to read.
    pub fn reader_wait(&self) -> Option<WaitCause> {
        let cause = if self.core.is_window_full() {
            WaitCause::Client
        } else if self.upstream.is_reading() {
            self.own_wait.unwrap_or(WaitCause::Registry)
        } else if self.core.demand.is_paused() {
            WaitCause::Limit
        } else {
            WaitCause::Peer
        };
        self.upstream.has_duty().then_some(cause)
    }

    pub fn download_activity(&self) -> DownloadActivity {
        if self.upstream.is_reading() {
            DownloadActivity::ReadingUpstream
        } else if !self.core.restoring.is_empty() {
            DownloadActivity::Restoring
        } else if self.upstream.has_duty() && self.core.demand.is_paused() {
            DownloadActivity::ReadPaused
        } else if self.upstream.has_duty()
            && (self.upstream.waits_for_children(&self.core) || self.core.is_window_full())
        {
            DownloadActivity::AwaitingChildren
        } else if self.exchange.has_requests() || self.core.is_window_full() {
            DownloadActivity::Fetching
        } else if self.core.demand.is_paused() {
            DownloadActivity::Paused
        } else if self.exchange.next_retry(self.core.now).is_some() {
            DownloadActivity::Fetching
        } else {
            DownloadActivity::Starved
        }
    }

    /// Without this call, later requests count as accepted.
    pub fn set_later_requests(&mut self, later: LaterRequests) {
        self.upstream.later_requests = later;
    }

    /// Sets how long the registry took to send a range from the end of the blob.
    pub fn set_sample_delay(&mut self, delay: Duration) {
        self.upstream.sample_delay = delay;
    }

    /// Starts the download. With `clean` it reads from upstream only: the retry after a digest
    /// mismatch.
    pub fn start(&mut self, now: Duration, clean: bool) -> Vec<DownloadAction> {
        self.core.now = now;
        if clean {
            self.upstream.begin_own_read(&mut self.core, OwnRead::Clean);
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
        if let Some(window) = &mut core.window {
            window.observe(now, &event);
        }
        match &event {
            DownloadEvent::Awaited(pieces) if !pieces.urgent.is_empty() => {
                self.state_wait.release_all()
            }
            DownloadEvent::Arrived { index } | DownloadEvent::Restored { index, .. } => {
                self.state_wait.release(*index)
            }
            _ => {}
        }
        match event {
            DownloadEvent::Followed { has_children } => self.upstream.lead.followed(has_children),
            DownloadEvent::Cursor { reader, piece } => {
                core.demand.move_cursor(&core.held, reader, piece)
            }
            DownloadEvent::WindowLength(_)
            | DownloadEvent::WindowBacked(_)
            | DownloadEvent::WindowSuperseded => {}
            _ if core.held.is_full() => {}
            DownloadEvent::Scheduler(event) => self.scheduler_event(event),
            DownloadEvent::ParentMoved { parent, position } => {
                self.exchange.parent_moved(core, &parent, position)
            }
            DownloadEvent::Offered {
                parent,
                available,
                runs,
                received_bytes,
                ..
            } if self.exchange.is_ahead(core, &parent) => {
                self.exchange
                    .offered(core, &parent, &available, runs, received_bytes);
            }
            DownloadEvent::Offered {
                parent,
                available,
                runs,
                received_bytes,
                reader,
            } => {
                let is_trusted = runs.iter().any(|(_, is_trusted)| *is_trusted);
                if is_trusted || (runs.is_empty() && received_bytes > 0) {
                    self.wait.parent_is_live();
                }
                if self
                    .exchange
                    .offered(core, &parent, &available, runs, received_bytes)
                {
                    self.wait.parent_progressed(now);
                }
                self.wait.reader_reported(now, &reader);
                // No scheduler will pass the lease on to a guest.
                if core.is_guest() && reader.found_unavailable && received_bytes == 0 {
                    self.exchange.leave_parent(core, &parent);
                }
                let is_offered = || is_trusted && self.upstream.is_reading_any(core, &available);
                let is_needless = match self.upstream.own_read() {
                    None | Some(OwnRead::Clean) => false,
                    // The reports may be of its own bytes.
                    Some(OwnRead::Unscheduled) => is_offered(),
                    Some(OwnRead::Fallback { .. }) => {
                        is_offered() || self.wait.has_reader_resumed(now, &reader)
                    }
                };
                if is_needless && self.wait.yields(now) {
                    self.upstream.end_own_read(core);
                }
                self.find_hashes();
            }
            DownloadEvent::LinkClosed { parent, failure } => {
                // Nothing is gained by waiting for an owner that cannot be reached.
                if self.exchange.link_closed(core, &parent, failure)
                    && let Some(fallback) = &mut self.fallback
                {
                    fallback.hurry(now);
                    self.fall_back_without_scheduler();
                }
                self.find_hashes();
            }
            // A report would have the next seed read what this node is about to read itself.
            DownloadEvent::ParentUnreachable(_)
                if self.wait.condition == ClusterCondition::Failing => {}
            DownloadEvent::ParentUnreachable(parent) => {
                let kind = FailureKind::Unreachable;
                core.report(SessionInput::ParentFailed(core.id, parent, kind));
            }
            DownloadEvent::ParentThrottled => self.exchange.parent_throttled(),
            DownloadEvent::ProbeAnswered => self.wait.probe_answered(now),
            DownloadEvent::PartialPiece => self.wait.received(now),
            DownloadEvent::Restored { index, is_intact } => self.restored(index, is_intact),
            DownloadEvent::Chosen { request, pieces } => {
                self.exchange.chosen(core, request, pieces)
            }
            DownloadEvent::Arrived { index } => {
                self.no_source = None;
                self.wait
                    .parent_delivered(now, !self.exchange.accepts_untrusted_hashes());
                if matches!(self.upstream.own_read(), Some(OwnRead::Fallback { .. })) {
                    self.upstream.end_own_read(core);
                }
                self.gain(index);
            }
            DownloadEvent::RequestEnded { request, end } => {
                let was_running = self.exchange.request_ended(core, request, end);
                if was_running && matches!(end, RequestEnd::Busy { .. }) {
                    self.wait.parent_is_busy(now);
                }
            }
            DownloadEvent::ReadAnswered {
                read,
                ranged,
                server,
            } => {
                self.upstream.read_answered(core, read, ranged, server);
            }
            DownloadEvent::NoRoom { read } => self.upstream.no_slot(core, read),
            DownloadEvent::ReadBytes { read, bytes, width } => {
                self.reporter.read(bytes);
                self.wait.received(now);
                if self.upstream.bytes_read(core, read, bytes, width) {
                    self.reporter.finished_trial();
                }
            }
            DownloadEvent::ReadPiece { index } => {
                self.upstream.piece_read(core, index);
                self.wait.upstream_delivered(now);
                self.gain(index);
                self.state_wait.read(now, index, &self.core.held);
            }
            DownloadEvent::ReadEnded { read, result } => {
                self.read_ended(read, result);
            }
            DownloadEvent::Supplied(origin) => self.upstream.add_origin(core, origin),
            DownloadEvent::Copied { pieces } => self.upstream.lead.copied(now, pieces),
            DownloadEvent::Wanted => core.demand.child_wants_all(&core.held, now),
            // A window follows only its own client.
            DownloadEvent::Awaited(_) if core.window.is_some() => {}
            DownloadEvent::Awaited(pieces) => core.demand.child_awaits(&core.held, now, &pieces),
            DownloadEvent::Ranges { reader, pieces } => {
                core.demand.add_ranges(&core.held, reader, pieces);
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
            TaskEvent::Parents {
                parents,
                signers,
                mirrors_only,
            } => {
                self.mirrors_only = mirrors_only;
                self.new_parents = Some(parents);
                self.follow_new_parents();
                // A new signer may be a new reader.
                if self.exchange.set_signers(&mut self.core, signers) {
                    self.wait.source_added(self.core.now);
                }
            }
            TaskEvent::Lease(lease) => {
                if self.upstream.leased(core, lease) {
                    self.wait.source_added(core.now);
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

    /// A node that reads all pieces upstream opens no availability stream, which would only
    /// announce its own pieces back. A window needs them to learn how far its neighbours are.
    fn follow_new_parents(&mut self) {
        let is_needed =
            |_: &mut _| self.core.window.is_some() || !self.upstream.has_whole_lease(&self.core);
        if let Some(parents) = self.new_parents.take_if(is_needed)
            && self.exchange.set_parents(&mut self.core, parents)
        {
            self.wait.source_added(self.core.now);
        }
    }

    fn read_ended(&mut self, read: u64, result: Result<(), ReturnReason>) {
        let ended = self.upstream.read_ended(&mut self.core, read, result);
        let has_failed = self.upstream.has_read_failed();
        if has_failed {
            self.wait.read_failed();
        }
        let no_source = self.no_source.filter(|_| has_failed && self.is_idle());
        if let Some(reason) = ended.err().or(no_source).or(self.guest_failure(result)) {
            self.end(DownloadAction::Fail(SourceFailure::NoSource(reason)));
        }
    }

    fn as_waiting_node(&self) -> WaitingNode {
        WaitingNode {
            turn: self.exchange.turn(&self.core),
            can_complain: self.fallback.is_none() && !self.core.is_guest(),
            has_requests: self.exchange.has_requests(),
            has_read_failed: self.upstream.has_read_failed(),
        }
    }

    /// Whether a client waits, and upstream is not being read.
    fn may_fall_back(&self) -> bool {
        self.has_readers()
            && self.need().is_awaited()
            && self.upstream.can_fall_back()
            && self.core.restoring.is_empty()
    }

    fn take_last_step(&mut self) {
        let step = self.may_fall_back().then(|| self.as_waiting_node());
        let step = step.map(|node| self.wait.next_step(self.core.now, node));
        let keeps_probe = step == Some(LastStep::Wait) && self.wait.is_probing();
        if let Some(probe) = self.probe.take_if(|_| !keeps_probe) {
            self.core.out.push(DownloadAction::CancelRead(probe));
        }
        match step {
            None | Some(LastStep::Wait) => {}
            Some(LastStep::Probe) => {
                let (read, origins) = (self.core.number(), self.upstream.origins().to_vec());
                self.probe = Some(read);
                self.core.out.push(DownloadAction::Probe { read, origins });
            }
            Some(LastStep::Read) => self.read_upstream_itself(),
        }
    }

    fn read_upstream_itself(&mut self) {
        tracing::warn!(task = %self.core.id, "the cluster does not deliver: reading upstream without a lease from a scheduler");
        self.begin_fallback();
    }

    /// Its requests are short while a parent may begin to deliver.
    fn begin_fallback(&mut self) {
        self.wait.fell_back(self.core.now, self.as_waiting_node());
        let request_pieces = self.exchange.has_answering_parent().then_some(1);
        self.upstream
            .begin_own_read(&mut self.core, OwnRead::Fallback { request_pieces });
    }

    /// Whether it has nothing to read or check, and no request to a parent.
    fn is_idle(&self) -> bool {
        !self.upstream.has_duty() && !self.exchange.has_requests() && self.core.restoring.is_empty()
    }

    fn restored(&mut self, index: u32, is_intact: bool) {
        self.core.restoring.remove(index);
        self.wait.received(self.core.now);
        if is_intact {
            self.gain(index);
        } else {
            self.lost.push(index);
        }
        if self.core.restoring.is_empty() && !self.lost.is_empty() {
            let lost = std::mem::take(&mut self.lost);
            self.core.report(SessionInput::Lost(self.core.id, lost));
        }
    }

    fn gain(&mut self, index: u32) {
        self.exchange.piece_arrived(&mut self.core, index);
        if !self.core.held.insert(index) {
            return;
        }
        self.core.demand.gained(self.core.now, index);
        self.reporter.gained(index);
        if self.core.held.is_full() {
            self.report();
            if self.core.window.is_some() && !self.core.is_guest() {
                self.close_sources();
            } else {
                self.end(DownloadAction::Complete);
            }
        }
    }

    fn report(&mut self) {
        let is_starved = self.need().is_awaited()
            && !self.exchange.has_requests()
            && self.core.restoring.is_empty();
        // The scheduler does not challenge a reader that reports bytes and no wait.
        let avoids_trial =
            self.reporter.has_bytes() && self.upstream.is_costly_to_challenge(self.core.now);
        let status = ReportedStatus {
            ranged: self.upstream.ranged(),
            wait: self.reader_wait().filter(|_| !avoids_trial),
            is_complaint: is_starved && self.wait.complains(self.core.now),
            stuck_at: self.stuck_at(),
        };
        self.reporter.send(&mut self.core, status);
    }

    /// See [`PeerExchange::stuck_at`].
    fn stuck_at(&self) -> Option<u32> {
        let core = &self.core;
        let (needed, since) = self.needed;
        let waited = if needed == core.next_needed() {
            core.now.saturating_sub(since)
        } else {
            Duration::ZERO
        };
        let is_own = |piece: &u32| {
            self.upstream
                .reserved(core)
                .iter()
                .any(|run| run.contains(piece))
        };
        self.exchange
            .stuck_at(core, waited)
            .filter(|piece| !core.is_window_full() && !core.demand.is_paused() && !is_own(piece))
    }

    fn tick(&mut self) {
        let now = self.core.now;
        if self.needed.0 != self.core.next_needed() {
            self.needed = (self.core.next_needed(), now);
        }
        self.tick_window();
        self.state_wait.tick(now);
        self.core.demand.tick(&self.core.held, now);
        let is_held_up = matches!(self.own_wait, Some(WaitCause::Limit | WaitCause::Disk));
        if self.core.demand.is_paused() || self.core.is_window_full() {
            self.wait.received(now);
        } else if is_held_up {
            self.wait.excused(now);
        } else if self.upstream.reads_for_all() && self.upstream.is_reading() {
            self.wait.contact(now);
        }
        self.fall_back_without_scheduler();
        self.exchange.reopen_streams(&mut self.core);
        self.exchange.watch_zone(&self.core);
        self.upstream.is_held_up = is_held_up;
        if !is_held_up {
            self.upstream.give_up_late_ranges(&mut self.core);
            self.upstream.cancel_lagging_reads(&mut self.core);
        }
        self.upstream.return_lease_without_source(&mut self.core);
        self.find_hashes();
        if self.are_trusted_hashes_late() {
            self.accept_untrusted_hashes();
        }
        self.take_last_step();
        if self.wait.gives_up(now, self.upstream.is_reading()) {
            self.end(DownloadAction::Fail(SourceFailure::Stalled));
        }
        if self.reporter.is_due(now) || !self.reporter.was_stuck && self.stuck_at().is_some() {
            self.report();
        }
    }

    /// Files have no digest that would catch wrong hashes.
    fn accept_untrusted_hashes(&mut self) {
        if !self.is_idle() {
            return;
        }
        if self.core.window.is_some() {
            self.find_signer();
        } else if self.core.id.is_of_content() {
            self.exchange.accept_untrusted_hashes(&mut self.core);
        }
    }

    /// A holder may still have the hashes of a seed that has evicted the content, so each is heard
    /// before untrusted ones are used.
    fn find_hashes(&mut self) {
        self.exchange.watch_first_parents(&mut self.core);
        self.exchange.request_hashes(&mut self.core);
        if self.mirrors_only && self.exchange.holders_lack_trusted_hashes() {
            self.accept_untrusted_hashes();
        }
    }

    /// The short wait needs all parents to have announced pieces. Otherwise a malicious peer would
    /// be believed before the seed has its first byte from upstream. A reader that waits for a
    /// hanging registry stays in contact, so a stall ends the wait too.
    fn are_trusted_hashes_late(&self) -> bool {
        let is_small = self.core.geometry.size() <= SMALL_CONTENT;
        let timeout = if is_small && self.exchange.all_parents_announced() {
            TRUSTED_HASHES_OF_SMALL
        } else {
            timeouts::TRUSTED_HASHES
        };
        self.wait.without_contact_for(self.core.now) >= timeout
            || self.wait.has_stalled(self.core.now)
    }

    fn fall_back_without_scheduler(&mut self) {
        let now = self.core.now;
        let Some(fallback) = self.fallback.as_mut().filter(|_| !self.upstream.has_duty()) else {
            return;
        };
        if self.wait.without_contact_for(now) < timeouts::OWNER_PROGRESS
            && self.exchange.has_connected_parent()
        {
            return fallback.postpone(now);
        }
        match fallback.next_step(now, self.exchange.turn(&self.core), |owner| {
            self.exchange.has_failed(owner)
        }) {
            FallbackStep::Wait => {}
            FallbackStep::AskOwner(owner) => {
                if self.exchange.add_parent(&mut self.core, owner, 0) {
                    self.wait.source_added(now);
                }
            }
            FallbackStep::ReadUpstream => self
                .upstream
                .begin_own_read(&mut self.core, OwnRead::Unscheduled),
        }
    }

    fn end(&mut self, outcome: DownloadAction) {
        self.ended = true;
        self.close_sources();
        self.core.out.push(outcome);
    }

    fn close_sources(&mut self) {
        self.upstream.stop(&mut self.core);
        self.core
            .out
            .extend(self.probe.take().map(DownloadAction::CancelRead));
        self.exchange.close(&mut self.core);
    }

    /// Starts all reads and requests that are possible now, and returns the actions of the current
    /// event.
    fn advance(&mut self) -> Vec<DownloadAction> {
        if !self.ended && self.core.held.is_full() {
            self.linger();
        } else if !self.ended {
            self.follow_new_parents();
            self.exchange.watch_first_parents(&mut self.core);
            self.find_source_for_guest();
            self.move_window();
            let core = &mut self.core;
            self.upstream.update_reads(core);
            if !core.demand.urgent().is_empty() {
                self.exchange
                    .request_urgent(core, &self.upstream.reserved(core));
            }
            self.exchange
                .tell_parents(core, |core| self.upstream.reserved(core));
            if let Some(first) = self.upstream.first_from_parents(core)
                && !self.exchange.is_saturated(core)
            {
                let mut reserved = self.upstream.reserved(core);
                reserved.push(0..first);
                self.exchange.request_pieces(core, reserved);
            }
            if self.reporter.is_urgent(self.upstream.ranged()) {
                self.report();
            }
        }
        std::mem::take(&mut self.core.out)
    }
}

#[cfg(test)]
mod random_schedules;
#[cfg(test)]
mod tests;
