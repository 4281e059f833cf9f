//! The state that a task keeps for each parent.

mod table;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::{Host, HostId, Role};
use darner_proto::piece_map::PieceRun;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{FailureKind, Parent};

use super::picker::PER_PARENT;
use super::requests::SMOOTHING;
use super::{DownloadAction, DownloadState, SessionInput};
pub(super) use table::ParentLinks;

/// An availability stream that ended early is opened again after this, doubling.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// A parent is dropped after this many failures. Wrong data drops it at once.
const MAX_STRIKES: u32 = 4;
/// An unreachable parent is retried after this long, because it may have restarted.
const DROPPED_FOR: Duration = Duration::from_secs(5);

/// Queue times are compared in steps of this size.
const WAIT_STEP: Duration = Duration::from_millis(5);

/// One parent.
#[derive(Debug)]
pub(super) struct ParentLink {
    pub(super) host: Arc<Host>,
    pub(super) is_seed: bool,
    /// Its position in the scheduler's order, best first.
    pub(super) order: usize,
    stream: ParentStreamState,
    /// The missing pieces that it has.
    pub(super) has: PieceSet,
    /// Piece hashes signed by hosts we do not trust.
    untrusted: BTreeMap<u32, Arc<PieceRun>>,
    pub(super) in_flight: u32,
    pub(super) busy_until: Duration,
    /// How often in a row it said "busy".
    pub(super) busy: u32,
    /// How many requests in a row it left unanswered until they were sent to another parent.
    pub(super) passed_over: u32,
    /// The smoothed queue time of requests.
    wait: Duration,
    /// `wait` in units of `WAIT_STEP`.
    wait_steps: u32,
    /// When it last refused a probe.
    pub(super) refused_at: Duration,
    /// A piece from it was late, and no request has completed since.
    pub(super) slow: bool,
    pub(super) strikes: u32,
    received_bytes: u64,
}

/// The availability stream of a parent.
#[derive(Debug, PartialEq)]
enum ParentStreamState {
    Open,
    /// The parent has announced all pieces.
    Done,
    /// To be reopened at `retry_at`.
    Broken {
        retry_at: Duration,
    },
    /// The parent is not used until `until`; if `None`, never again for this task.
    Dropped {
        until: Option<Duration>,
    },
}

impl ParentLink {
    fn new(host: Arc<Host>, order: usize, pieces: u32) -> Self {
        Self {
            is_seed: host.role == Role::Seed,
            host,
            order,
            stream: ParentStreamState::Open,
            has: PieceSet::empty(pieces),
            untrusted: BTreeMap::new(),
            in_flight: 0,
            busy_until: Duration::ZERO,
            busy: 0,
            passed_over: 0,
            refused_at: Duration::ZERO,
            wait: Duration::ZERO,
            wait_steps: 0,
            slow: false,
            strikes: 0,
            received_bytes: 0,
        }
    }

    /// Whether it can be asked for more pieces now.
    pub(super) fn can_be_asked(&self, now: Duration) -> bool {
        self.in_flight < PER_PARENT && now >= self.busy_until && !self.is_dropped()
    }

    /// Records that the parent started sending `after` the request, in a moving average.
    pub(super) fn answered(&mut self, after: Duration) {
        self.wait = (self.wait * (SMOOTHING - 1) + after) / SMOOTHING;
        let wait_steps = self.wait.as_millis() / WAIT_STEP.as_millis();
        self.wait_steps = u32::try_from(wait_steps).unwrap_or(u32::MAX);
        self.busy = 0;
        self.passed_over = 0;
    }

    /// The sort key for choosing a parent, lowest first. With equal requests in flight, the shorter queue time wins. So
    /// a slow or popular parent gets no more requests than it can serve, and its children still get their share.
    pub(super) fn rank(&self) -> (bool, u32, bool, u32, u32, usize) {
        (
            self.slow,
            self.in_flight,
            self.is_seed,
            self.wait_steps,
            self.strikes,
            self.order,
        )
    }

    /// Whether its availability stream is open or complete.
    pub(super) fn is_connected(&self) -> bool {
        matches!(
            self.stream,
            ParentStreamState::Open | ParentStreamState::Done
        )
    }

    pub(super) fn is_dropped(&self) -> bool {
        matches!(self.stream, ParentStreamState::Dropped { .. })
    }

    /// Forgets a piece that this node now holds.
    pub(super) fn forget(&mut self, index: u32) {
        self.has.remove(index);
        self.untrusted.remove(&index);
    }
}

impl DownloadState {
    /// Whether the piece is held or its hash is known.
    pub fn knows(&self, index: u32) -> bool {
        self.held.contains(index) || self.expected.contains(index)
    }

    /// The scheduler's list replaces the one before. A parent that is sending stays until it is
    /// done: what is in flight is not thrown away.
    pub(super) fn set_parents(&mut self, parents: Vec<Parent>, out: &mut Vec<DownloadAction>) {
        let gone: Vec<_> = self
            .links
            .values()
            .filter(|link| {
                let named = |parent: &Parent| parent.host.id == link.host.id;
                link.in_flight == 0 && !parents.iter().any(named)
            })
            .filter(|link| !link.is_dropped())
            .map(|link| link.host.id.clone())
            .collect();
        for id in gone {
            self.links.remove(&id);
            out.push(DownloadAction::Unsubscribe(id));
        }
        for (order, parent) in parents.into_iter().enumerate() {
            match self.links.get_mut(&parent.host.id) {
                // A host that restarted elsewhere is a new parent.
                Some(link) if link.host.address != parent.host.address => {
                    let id = parent.host.id.clone();
                    out.push(DownloadAction::Unsubscribe(id.clone()));
                    self.links.remove(&id);
                    self.add_parent_at(parent.host, order, out);
                }
                Some(link) => link.order = order,
                None => self.add_parent_at(parent.host, order, out),
            }
        }
    }

    /// Adds a parent that no scheduler named.
    pub(super) fn add_parent(&mut self, host: Host, out: &mut Vec<DownloadAction>) {
        if !self.links.contains(&host.id) {
            self.add_parent_at(host, 0, out);
        }
    }

    fn add_parent_at(&mut self, host: Host, order: usize, out: &mut Vec<DownloadAction>) {
        if host.id == self.me {
            return;
        }
        let link = ParentLink::new(Arc::new(host.clone()), order, self.geometry.pieces());
        self.links.insert(host.id.clone(), link);
        self.new_parent_at = self.last_event_at;
        out.push(DownloadAction::Subscribe(host));
    }

    /// Handles [`Event::Offered`] without taking ownership of the offer.
    pub fn hear(
        &mut self,
        now: Duration,
        parent: &HostId,
        available: &[Range<u32>],
        runs: impl IntoIterator<Item = (Arc<PieceRun>, bool)>,
        received_bytes: u64,
    ) -> Vec<DownloadAction> {
        let mut out = Vec::new();
        if self.ended {
            return out;
        }
        self.last_event_at = now;
        if self.offered(parent, available, runs, received_bytes) {
            self.last_progress = now;
        }
        let seed = self.links.get(parent).is_some_and(|link| link.is_seed);
        if seed || now >= self.occupied_until() {
            self.advance(now, &mut out);
        }
        out
    }

    /// Returns whether the parent has received more bytes, which counts as progress.
    fn offered(
        &mut self,
        parent: &HostId,
        available: &[Range<u32>],
        runs: impl IntoIterator<Item = (Arc<PieceRun>, bool)>,
        received_bytes: u64,
    ) -> bool {
        let Some(link) = self.links.get_mut(parent) else {
            return false;
        };
        let moved = received_bytes > link.received_bytes;
        link.received_bytes = link.received_bytes.max(received_bytes);
        if link.is_dropped() {
            return moved;
        }
        let before = link.has.len();
        for range in available {
            link.has.insert_beyond(range.clone(), &self.held);
        }
        if link.is_seed && link.has.len() > before {
            link.busy_until = Duration::ZERO;
        }
        for (run, trusted) in runs {
            for index in run.indexes().filter(|index| !self.held.contains(*index)) {
                if !(trusted || self.unvouched) {
                    link.untrusted.insert(index, run.clone());
                } else {
                    self.expected.learn(index, &run, trusted);
                }
            }
        }
        moved
    }

    /// Resubscribes to parents that sent untrusted hashes, because the set of trusted signers has changed.
    pub(super) fn resubscribe_untrusted(&mut self, out: &mut Vec<DownloadAction>) {
        for link in self
            .links
            .values_mut()
            .filter(|link| !link.untrusted.is_empty())
        {
            link.untrusted.clear();
            link.stream = ParentStreamState::Open;
            out.push(DownloadAction::Unsubscribe(link.host.id.clone()));
            out.push(DownloadAction::Subscribe(Host::clone(&link.host)));
        }
    }

    /// Falls back to untrusted hashes, because no trusted ones have arrived. The whole digest decides in the end.
    pub(super) fn accept_untrusted_hashes(&mut self, out: &mut Vec<DownloadAction>) {
        if self.links.values().all(|link| link.untrusted.is_empty()) {
            return;
        }
        self.unvouched = true;
        out.push(DownloadAction::Unvouch);
        let mut links: Vec<_> = self.links.values_mut().collect();
        links.sort_by_key(|link| link.order);
        for link in links {
            for (index, run) in std::mem::take(&mut link.untrusted) {
                self.expected.learn(index, &run, false);
            }
        }
    }

    pub(super) fn link_closed(
        &mut self,
        now: Duration,
        parent: &HostId,
        failure: Option<FailureKind>,
        out: &mut Vec<DownloadAction>,
    ) {
        let Some(link) = self.links.get_mut(parent) else {
            return;
        };
        if link.is_dropped() {
            return;
        }
        match failure {
            None => link.stream = ParentStreamState::Done,
            Some(kind) => {
                let pause = RETRY_PAUSE * 2u32.pow(link.strikes.min(4));
                link.stream = ParentStreamState::Broken {
                    retry_at: now + pause,
                };
                self.strike(now, parent, kind, out);
                // Nothing is gained by waiting for an owner that cannot be reached.
                if let Some(alone) = &mut self.alone {
                    alone.next_step = alone.grace.max(now);
                    self.fall_back_without_scheduler(now, out);
                }
            }
        }
    }

    pub(super) fn retry_links(&mut self, now: Duration, out: &mut Vec<DownloadAction>) {
        for link in self.links.values_mut() {
            let due = match link.stream {
                ParentStreamState::Broken { retry_at } => now >= retry_at,
                ParentStreamState::Dropped { until } => until.is_some_and(|until| now >= until),
                ParentStreamState::Open | ParentStreamState::Done => false,
            };
            if due {
                link.stream = ParentStreamState::Open;
                out.push(DownloadAction::Subscribe(Host::clone(&link.host)));
            }
        }
    }

    /// Counts a failure against a parent, drops it after too many, and tells the scheduler. One
    /// that sent something wrong is dropped for good.
    pub(super) fn strike(
        &mut self,
        now: Duration,
        parent: &HostId,
        kind: FailureKind,
        out: &mut Vec<DownloadAction>,
    ) {
        let Some(link) = self.links.get_mut(parent) else {
            return;
        };
        link.strikes += 1;
        let wrong = matches!(kind, FailureKind::WrongBytes | FailureKind::WrongLength);
        if kind == FailureKind::WrongBytes {
            out.push(DownloadAction::Doubt(Host::clone(&link.host)));
        }
        if wrong || link.strikes >= MAX_STRIKES {
            let until = (!wrong).then_some(now + DROPPED_FOR);
            link.stream = ParentStreamState::Dropped { until };
            link.has = PieceSet::empty(self.geometry.pieces());
            link.untrusted.clear();
            out.push(DownloadAction::Unsubscribe(parent.clone()));
        }
        if wrong || link.strikes >= 2 {
            out.push(DownloadAction::Tell(SessionInput::ParentFailed(
                self.id,
                parent.clone(),
                kind,
            )));
        }
    }
}
