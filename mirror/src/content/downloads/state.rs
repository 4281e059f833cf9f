//! The pure state machine of one download. [`DownloadState::apply`] takes an event and returns actions, which the driver carries
//! out.
//!
//! A piece goes through these states; the sets in brackets say where each is kept:
//!
//! ```text
//! missing --(lease)--> reading from upstream [reads] --+
//!    |  ^------------(read ended, revoked)-------------|
//!    |                                                 v
//!    +--(a parent has it)--> asked for [requests] --> held [held]
//!       ^----(busy, failed, parent chose another)--+
//! ```
//! A piece is requested only once its hash is known from a trusted signer. If only untrusted hashes are available for a
//! while, they are used and the task becomes *unvouched*: its readers then get nothing before the whole digest has
//! matched.

mod elsewhere;
mod events;
mod expected;
mod lease;
mod links;
mod picker;
mod reads;
mod requests;
mod stalls;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use darner_proto::file::ContentOrigin;
use darner_proto::geometry::Geometry;
use darner_proto::id::{Host, HostId, SigningKey, TaskId};
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{MAX_SOURCES, Progress};

use crate::sources::swarm::sessions::{SessionInput, TaskEvent};
use elsewhere::ParentProbeBackoff;
pub use events::{DownloadAction, DownloadEvent, NodeUpstreamTotals, RequestEnd, SourceFailure};
use expected::ExpectedHashes;
use lease::{HeldLease, LeaseExtent};
use links::ParentLinks;
use reads::{ReadParallelism, RunningRangeRead, UnreplicatedPieces};
use requests::ParentRequests;
use stalls::ALONE_GRACE;

/// How often progress is reported to the scheduler. The first piece is reported at once.
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// The state of one download.
#[derive(Debug)]
pub struct DownloadState {
    id: TaskId,
    me: HostId,
    geometry: Geometry,
    sources: Vec<ContentOrigin>,
    held: PieceSet,
    /// The expected hashes of missing pieces.
    expected: ExpectedHashes,
    unvouched: bool,
    signers: Vec<(HostId, SigningKey)>,
    links: ParentLinks,
    requests: ParentRequests,
    reads: BTreeMap<u64, RunningRangeRead>,
    streams: ReadParallelism,
    /// The bandwidth-delay product: bytes that upstream sends within its response latency.
    ahead: u64,
    next_number: u64,
    /// A per-node number that selects where in the content to start, all else being equal.
    start_offset: u64,
    /// The smoothed transfer time of a piece.
    piece_time: Option<Duration>,
    /// No parent is busy after this.
    busy_until: Duration,
    elsewhere: ParentProbeBackoff,
    /// Pieces asked for at a second parent because they were late.
    hedges: u32,
    lead: UnreplicatedPieces,
    /// The highest lease number seen; older leases are stale.
    newest_lease: u64,
    lease: Option<HeldLease>,
    leased_at: Duration,
    ranged: Option<bool>,
    ranged_reported: bool,
    /// No additional upstream read starts before this time.
    no_extra_read_until: Duration,
    /// A read is waiting for the registry, and that has not been reported to the scheduler yet.
    waits: bool,
    /// When waiting for the registry or a busy parent began; reset by every new piece.
    waiting_since: Option<Duration>,
    cursors: BTreeMap<u64, u32>,
    /// Downloads under way on this node, this one included.
    beside: u32,
    alone: Option<NoSchedulerFallback>,
    last_progress: Duration,
    /// When the task last fell back to upstream because it had stalled.
    last_fallback_at: Duration,
    /// When the last new parent was added. It gets time to make progress, because it may have just taken over the
    /// upstream read from a dead node.
    new_parent_at: Duration,
    last_report: Duration,
    gained: BTreeSet<u32>,
    read_bytes: u64,
    ended: bool,
    gives_way: bool,
    /// When a child last requested pieces that a client is waiting for.
    wanted_at: Option<Duration>,
    /// When the last event was handled.
    last_event_at: Duration,
    /// See [`DownloadState::occupied_until`].
    occupied_until: Duration,
}

/// The fallback state of a task that has no scheduler.
#[derive(Debug)]
struct NoSchedulerFallback {
    owners: Vec<Host>,
    /// The task waits until this time for a scheduler to return.
    grace: Duration,
    /// When the next fallback step is due.
    next_step: Duration,
}

impl DownloadState {
    /// A download of `id` that already holds `held`, whose pieces may be read from `sources`.
    pub fn new(
        now: Duration,
        id: TaskId,
        me: HostId,
        held: PieceSet,
        geometry: Geometry,
        sources: Vec<ContentOrigin>,
    ) -> Self {
        let start_offset = start_offset_of(&me);
        let pieces = geometry.pieces();
        Self {
            id,
            me,
            geometry,
            sources,
            held,
            expected: ExpectedHashes::new(pieces),
            unvouched: false,
            signers: Vec::new(),
            links: ParentLinks::default(),
            requests: ParentRequests::default(),
            reads: BTreeMap::new(),
            streams: ReadParallelism::new(),
            ahead: 0,
            next_number: 0,
            start_offset,
            piece_time: None,
            busy_until: Duration::ZERO,
            elsewhere: ParentProbeBackoff::default(),
            hedges: 0,
            lead: UnreplicatedPieces::new(pieces),
            newest_lease: lease::SELF_GRANTED,
            lease: None,
            leased_at: now,
            ranged: None,
            ranged_reported: false,
            no_extra_read_until: Duration::ZERO,
            waits: false,
            waiting_since: None,
            cursors: BTreeMap::new(),
            beside: 1,
            alone: None,
            last_progress: now,
            last_fallback_at: now,
            new_parent_at: now,
            last_report: Duration::ZERO,
            gained: BTreeSet::new(),
            read_bytes: 0,
            ended: false,
            gives_way: false,
            wanted_at: None,
            last_event_at: now,
            occupied_until: Duration::ZERO,
        }
    }

    /// When the next busy parent can be retried. The driver should send [`DownloadEvent::Tick`] then.
    pub fn wake_at(&self) -> Option<Duration> {
        if self.busy_until <= self.last_event_at {
            return None;
        }
        let busy = self.links.values().map(|link| link.busy_until);
        busy.filter(|until| *until > self.last_event_at).min()
    }

    /// What is held.
    pub fn held(&self) -> &PieceSet {
        &self.held
    }

    /// Where its pieces may be read from.
    pub fn sources(&self) -> &[ContentOrigin] {
        &self.sources
    }

    /// Starts the download. With `clean` it reads from upstream only: the retry after a digest mismatch.
    pub fn start(&mut self, now: Duration, clean: bool) -> Vec<DownloadAction> {
        let mut out = Vec::new();
        if clean {
            self.take_own_lease(LeaseExtent::All);
        }
        self.advance(now, &mut out);
        out
    }

    /// Handles an event and returns the actions to carry out.
    pub fn apply(&mut self, now: Duration, event: DownloadEvent) -> Vec<DownloadAction> {
        let mut out = Vec::new();
        if self.ended {
            return out;
        }
        self.last_event_at = now;
        match event {
            DownloadEvent::Scheduler(event) => self.scheduler(now, event, &mut out),
            DownloadEvent::Offered {
                parent,
                available,
                runs,
                received_bytes,
            } => return self.hear(now, &parent, &available, runs, received_bytes),
            DownloadEvent::LinkClosed { parent, failure } => {
                self.link_closed(now, &parent, failure, &mut out)
            }
            DownloadEvent::Coming => self.last_progress = now,
            DownloadEvent::Waiting => self.waiting(now),
            DownloadEvent::Arrived { index } => {
                self.parent_delivered();
                self.arrived(now, index, &mut out);
                self.gain(now, index, &mut out);
            }
            DownloadEvent::Chosen { request, pieces } => {
                self.chosen(now, request, &pieces, &mut out)
            }
            DownloadEvent::Copied { pieces } => self.lead.copied(now, pieces),
            DownloadEvent::Followed { children } => self.lead.followed(children),
            DownloadEvent::Wanted => self.wanted_at = Some(now),
            DownloadEvent::RequestEnded { request, end } => {
                self.request_ended(now, request, end, &mut out)
            }
            DownloadEvent::ReadPiece { index } => {
                self.read_piece(now, index);
                self.lead.read(index);
                self.arrived(now, index, &mut out);
                self.gain(now, index, &mut out);
            }
            DownloadEvent::ReadBegun { read, ranged } => {
                self.read_begun(now, read, ranged, &mut out)
            }
            DownloadEvent::NoRoom { read } => self.no_room(now, read),
            DownloadEvent::ReadBytes { bytes, node } => self.read_bytes(now, bytes, node),
            DownloadEvent::ReadEnded { read, result } => {
                self.read_ended(now, read, result, &mut out)
            }
            DownloadEvent::Cursor { reader, piece } => {
                match piece {
                    Some(piece) => self.cursors.insert(reader, piece),
                    None => self.cursors.remove(&reader),
                };
            }
            DownloadEvent::Beside { downloads } => self.beside = downloads,
            DownloadEvent::Supplied(supply) => self.supplied(supply, &mut out),
            DownloadEvent::Tick => self.tick(now, &mut out),
        }
        self.advance(now, &mut out);
        out
    }

    fn scheduler(&mut self, now: Duration, event: TaskEvent, out: &mut Vec<DownloadAction>) {
        match event {
            TaskEvent::Attended => {
                self.alone = None;
                // Each scheduler numbers its own leases, and one that started earlier has lower numbers.
                self.newest_lease = lease::SELF_GRANTED;
            }
            TaskEvent::Alone { owners, expected } => {
                let grace = match expected {
                    true => now + ALONE_GRACE,
                    false => now,
                };
                let owners = owners.into_iter().take_while(|owner| owner.id != self.me);
                self.alone = Some(NoSchedulerFallback {
                    owners: owners.take(2).collect(),
                    grace,
                    next_step: grace,
                });
                self.fall_back_without_scheduler(now, out);
            }
            TaskEvent::Parents { parents, signers } => {
                self.set_parents(parents, out);
                if self.signers != signers {
                    self.signers = signers;
                    self.resubscribe_untrusted(out);
                }
            }
            TaskEvent::Lease(lease) => self.leased(now, lease, out),
            TaskEvent::LeaseRevoked(number) => {
                if self
                    .lease
                    .as_ref()
                    .is_some_and(|lease| lease.number == number)
                {
                    self.drop_lease(out);
                }
            }
            TaskEvent::NoSource(reason) => {
                let helps_itself = self.lease.is_some() || !self.requests.is_empty();
                if !helps_itself {
                    self.fail(SourceFailure::NoSource(reason), out);
                }
            }
        }
    }

    /// Adds a source. Repositories come before URLs, because a wrong URL for a digest is detected only at the end. The
    /// first repository restarts any reads from URLs.
    fn supplied(&mut self, supply: ContentOrigin, out: &mut Vec<DownloadAction>) {
        if self.sources.contains(&supply) {
            return;
        }
        let is_file = |supply: &ContentOrigin| matches!(supply, ContentOrigin::File(_));
        let files = self.sources.iter().position(is_file);
        let position = files.filter(|_| !is_file(&supply));
        self.sources
            .insert(position.unwrap_or(self.sources.len()), supply);
        self.sources.truncate(MAX_SOURCES);
        if position == Some(0) {
            for read in std::mem::take(&mut self.reads).into_keys() {
                out.push(DownloadAction::CancelRead(read));
            }
        }
    }

    fn gain(&mut self, now: Duration, index: u32, out: &mut Vec<DownloadAction>) {
        if !self.held.insert(index) {
            return;
        }
        self.last_progress = now;
        self.waiting_since = None;
        self.gained.insert(index);
        self.expected.forget(index);
        for link in self.links.values_mut() {
            link.forget(index);
        }
        if self.held.is_full() {
            self.report(now, out);
            self.end(out);
            out.push(DownloadAction::Complete);
        }
    }

    fn report(&mut self, now: Duration, out: &mut Vec<DownloadAction>) {
        let learnt = self.ranged.filter(|_| !self.ranged_reported);
        let queued = std::mem::take(&mut self.waits);
        if self.gained.is_empty() && self.read_bytes == 0 && learnt.is_none() && !queued {
            return;
        }
        self.ranged_reported |= learnt.is_some();
        self.last_report = now;
        let mut gained = PieceSet::empty(self.geometry.pieces());
        for index in std::mem::take(&mut self.gained) {
            gained.insert(index);
        }
        out.push(DownloadAction::Tell(SessionInput::Gained(Progress {
            task: self.id,
            gained: gained.runs(),
            upstream_bytes: std::mem::take(&mut self.read_bytes),
            upstream_ranges: learnt,
            rates: Vec::new(),
            queued,
        })));
    }

    fn fail(&mut self, failure: SourceFailure, out: &mut Vec<DownloadAction>) {
        self.end(out);
        out.push(DownloadAction::Fail(failure));
    }

    fn end(&mut self, out: &mut Vec<DownloadAction>) {
        self.ended = true;
        self.drop_lease(out);
        for request in self.requests.take_numbers() {
            out.push(DownloadAction::CancelFetch(request));
        }
        for parent in self.links.take_ids() {
            out.push(DownloadAction::Unsubscribe(parent));
        }
    }

    /// Starts all reads and requests that are possible now.
    fn advance(&mut self, now: Duration, out: &mut Vec<DownloadAction>) {
        if self.ended {
            return;
        }
        self.begin_reads(now, out);
        self.ask_parents(now, out);
        let first = self.last_report == Duration::ZERO && !self.gained.is_empty();
        if first || (self.ranged.is_some() && !self.ranged_reported) {
            self.report(now, out);
        }
    }

    fn number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }
}

/// A number that differs from node to node.
fn start_offset_of(me: &HostId) -> u64 {
    // FNV-1a. Any hash will do if it is stable across nodes and runs.
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    me.as_str()
        .as_bytes()
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, mix)
}

#[cfg(test)]
mod schedules;
#[cfg(test)]
mod supplies;
#[cfg(test)]
mod tests;
