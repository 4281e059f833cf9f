//! The pure state machine of one download. [`Task::apply`] takes an event and returns actions, which the driver carries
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

use darner_proto::file::Supply;
use darner_proto::geometry::Geometry;
use darner_proto::id::{Host, HostId, SigningKey, TaskId};
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{MAX_SOURCES, Progress};

use crate::sources::swarm::sessions::{Input, TaskEvent};
use elsewhere::Elsewhere;
pub use events::{Action, Event, Failure, RequestEnd, Upstream};
use expected::Expected;
use lease::{Extent, HeldLease};
use links::Links;
use reads::{Lead, Read, Streams};
use requests::Requests;
use stalls::ALONE_GRACE;

/// How often progress is reported to the scheduler. The first piece is reported at once.
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// The state of one download.
#[derive(Debug)]
pub struct Task {
    id: TaskId,
    me: HostId,
    geometry: Geometry,
    sources: Vec<Supply>,
    held: PieceSet,
    /// The expected hashes of missing pieces.
    expected: Expected,
    unvouched: bool,
    signers: Vec<(HostId, SigningKey)>,
    links: Links,
    requests: Requests,
    reads: BTreeMap<u64, Read>,
    streams: Streams,
    /// The bandwidth-delay product: bytes that upstream sends within its response latency.
    ahead: u64,
    next_number: u64,
    /// A per-node number that selects where in the content to start, all else being equal.
    start_offset: u64,
    /// The smoothed transfer time of a piece.
    piece_time: Option<Duration>,
    /// No parent is busy after this.
    busy_until: Duration,
    elsewhere: Elsewhere,
    /// Pieces asked for at a second parent because they were late.
    hedges: u32,
    lead: Lead,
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
    alone: Option<Alone>,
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
    /// See [`Task::occupied_until`].
    occupied_until: Duration,
}

/// The fallback state of a task that has no scheduler.
#[derive(Debug)]
struct Alone {
    owners: Vec<Host>,
    /// The task waits until this time for a scheduler to return.
    grace: Duration,
    /// When the next fallback step is due.
    next_step: Duration,
}

impl Task {
    /// A download of `id` that already holds `held`, whose pieces may be read from `sources`.
    pub fn new(
        now: Duration,
        id: TaskId,
        me: HostId,
        held: PieceSet,
        geometry: Geometry,
        sources: Vec<Supply>,
    ) -> Self {
        let start_offset = start_offset_of(&me);
        let pieces = geometry.pieces();
        Self {
            id,
            me,
            geometry,
            sources,
            held,
            expected: Expected::new(pieces),
            unvouched: false,
            signers: Vec::new(),
            links: Links::default(),
            requests: Requests::default(),
            reads: BTreeMap::new(),
            streams: Streams::new(),
            ahead: 0,
            next_number: 0,
            start_offset,
            piece_time: None,
            busy_until: Duration::ZERO,
            elsewhere: Elsewhere::default(),
            hedges: 0,
            lead: Lead::new(pieces),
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

    /// When the next busy parent can be retried. The driver should send [`Event::Tick`] then.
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
    pub fn sources(&self) -> &[Supply] {
        &self.sources
    }

    /// Starts the download. With `clean` it reads from upstream only: the retry after a digest mismatch.
    pub fn start(&mut self, now: Duration, clean: bool) -> Vec<Action> {
        let mut out = Vec::new();
        if clean {
            self.take_own_lease(Extent::All);
        }
        self.advance(now, &mut out);
        out
    }

    /// Handles an event and returns the actions to carry out.
    pub fn apply(&mut self, now: Duration, event: Event) -> Vec<Action> {
        let mut out = Vec::new();
        if self.ended {
            return out;
        }
        self.last_event_at = now;
        match event {
            Event::Scheduler(event) => self.scheduler(now, event, &mut out),
            Event::Offered {
                parent,
                available,
                runs,
                received_bytes,
            } => return self.hear(now, &parent, &available, runs, received_bytes),
            Event::LinkClosed { parent, failure } => {
                self.link_closed(now, &parent, failure, &mut out)
            }
            Event::Coming => self.last_progress = now,
            Event::Waiting => self.waiting(now),
            Event::Arrived { index } => {
                self.parent_delivered();
                self.arrived(now, index, &mut out);
                self.gain(now, index, &mut out);
            }
            Event::Chosen { request, pieces } => self.chosen(now, request, &pieces, &mut out),
            Event::Copied { pieces } => self.lead.copied(now, pieces),
            Event::Followed { children } => self.lead.followed(children),
            Event::Wanted => self.wanted_at = Some(now),
            Event::RequestEnded { request, end } => self.request_ended(now, request, end, &mut out),
            Event::ReadPiece { index } => {
                self.read_piece(now, index);
                self.lead.read(index);
                self.arrived(now, index, &mut out);
                self.gain(now, index, &mut out);
            }
            Event::ReadBegun { read, ranged } => self.read_begun(now, read, ranged, &mut out),
            Event::NoRoom { read } => self.no_room(now, read),
            Event::ReadBytes { bytes, node } => self.read_bytes(now, bytes, node),
            Event::ReadEnded { read, result } => self.read_ended(now, read, result, &mut out),
            Event::Cursor { reader, piece } => {
                match piece {
                    Some(piece) => self.cursors.insert(reader, piece),
                    None => self.cursors.remove(&reader),
                };
            }
            Event::Beside { downloads } => self.beside = downloads,
            Event::Supplied(supply) => self.supplied(supply, &mut out),
            Event::Tick => self.tick(now, &mut out),
        }
        self.advance(now, &mut out);
        out
    }

    fn scheduler(&mut self, now: Duration, event: TaskEvent, out: &mut Vec<Action>) {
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
                self.alone = Some(Alone {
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
                    self.fail(Failure::NoSource(reason), out);
                }
            }
        }
    }

    /// Adds a source. Repositories come before URLs, because a wrong URL for a digest is detected only at the end. The
    /// first repository restarts any reads from URLs.
    fn supplied(&mut self, supply: Supply, out: &mut Vec<Action>) {
        if self.sources.contains(&supply) {
            return;
        }
        let is_file = |supply: &Supply| matches!(supply, Supply::File(_));
        let files = self.sources.iter().position(is_file);
        let position = files.filter(|_| !is_file(&supply));
        self.sources
            .insert(position.unwrap_or(self.sources.len()), supply);
        self.sources.truncate(MAX_SOURCES);
        if position == Some(0) {
            for read in std::mem::take(&mut self.reads).into_keys() {
                out.push(Action::CancelRead(read));
            }
        }
    }

    fn gain(&mut self, now: Duration, index: u32, out: &mut Vec<Action>) {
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
            out.push(Action::Complete);
        }
    }

    fn report(&mut self, now: Duration, out: &mut Vec<Action>) {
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
        out.push(Action::Tell(Input::Gained(Progress {
            task: self.id,
            gained: gained.runs(),
            upstream_bytes: std::mem::take(&mut self.read_bytes),
            upstream_ranges: learnt,
            rates: Vec::new(),
            queued,
        })));
    }

    fn fail(&mut self, failure: Failure, out: &mut Vec<Action>) {
        self.end(out);
        out.push(Action::Fail(failure));
    }

    fn end(&mut self, out: &mut Vec<Action>) {
        self.ended = true;
        self.drop_lease(out);
        for request in self.requests.take_numbers() {
            out.push(Action::CancelFetch(request));
        }
        for parent in self.links.take_ids() {
            out.push(Action::Unsubscribe(parent));
        }
    }

    /// Starts all reads and requests that are possible now.
    fn advance(&mut self, now: Duration, out: &mut Vec<Action>) {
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
