//! Tracks how often each piece of a content was sent, and decides which of them a child gets.
//!
//! A source assigns each new piece to one of the children that follow it, its *owner*. For a short
//! time it neither announces the piece nor sends it to other children, while the owner passes it
//! on. If all children were told, all would request the piece from the source, whose uplink would
//! be filled with copies that the children could have exchanged. The time is short, so that a child
//! that gets the piece from no other node loses only a moment. Pieces that were sent least often
//! are sent first.
//!
//! Lease holders and seeds are sources. Their children without windows take turns as owners, across
//! all blobs. A source sends second copies while its uplink would be idle, or to a child that has
//! waited long.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use darner_proto::geometry::Geometry;
use darner_proto::piece_set::PieceSet;

use super::batches::{AnnouncementBatches, MAX_BATCHED_PIECE};
use super::{Holding, UploadChildId, Withheld};

#[derive(Debug)]
pub(super) struct PieceSpread {
    geometry: Geometry,
    source: bool,
    held: PieceSet,
    /// The number of copies sent or in progress, by piece.
    sent: Vec<u32>,
    /// Held pieces that a source has not sent yet.
    fresh: PieceSet,
    /// Reservations by piece; empty unless this node has been a source.
    turns: Vec<Reservation>,
    /// Pieces that may still be reserved.
    reserved: BTreeSet<u32>,
    watchers: BTreeMap<UploadChildId, WatchingChild>,
    /// Empty at a source, whose children have no other parent for a new piece.
    batches: AnnouncementBatches,
    used_at: Duration,
}

#[derive(Debug, Default)]
struct WatchingChild {
    /// Its open availability streams.
    streams: u32,
    is_window: bool,
}

/// The reservation of a piece for one child.
#[derive(Debug, Clone, Default)]
struct Reservation {
    /// The child for which it is reserved until `open_at`.
    owner: Option<UploadChildId>,
    open_at: Duration,
    /// When it was assigned to the owner.
    assigned_at: Duration,
}

/// The number of children whose last turn is kept.
const MAX_CHILDREN: usize = 1024;

/// Selects the child for which a source reserves its next new piece: the one that has waited
/// longest, across all contents. Otherwise all layers of one piece would go to the same child, and
/// its uplink would have to serve the others.
#[derive(Debug, Default)]
pub(super) struct RoundRobin {
    /// The turn in which each child last had a piece.
    turns: BTreeMap<UploadChildId, u64>,
    turn: u64,
}

impl RoundRobin {
    fn next(&mut self, children: impl Iterator<Item = UploadChildId>) -> Option<UploadChildId> {
        let last_turn = |child: &UploadChildId| self.turns.get(child).copied();
        let next = children.min_by_key(last_turn)?;
        self.turn += 1;
        self.turns.insert(next, self.turn);
        if self.turns.len() > MAX_CHILDREN {
            let oldest = self.turn - MAX_CHILDREN as u64;
            self.turns.retain(|_, turn| *turn > oldest);
        }
        Some(next)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ChosenRun {
    pub(super) pieces: Range<u32>,
    /// How often these pieces were sent before.
    pub(super) sent: u32,
}

impl PieceSpread {
    pub(super) fn new(geometry: Geometry, held: PieceSet) -> Self {
        Self {
            geometry,
            source: false,
            fresh: PieceSet::empty(geometry.pieces()),
            held,
            sent: vec![0; geometry.pieces() as usize],
            turns: Vec::new(),
            reserved: BTreeSet::new(),
            watchers: BTreeMap::new(),
            batches: AnnouncementBatches::default(),
            used_at: Duration::ZERO,
        }
    }

    /// Updates the held pieces, and assigns new ones as [`PieceSpread::gained`] describes.
    pub(super) fn update(
        &mut self,
        now: Duration,
        holding: &Holding<'_>,
        exclusive: Duration,
        order: &mut RoundRobin,
    ) {
        self.used_at = now;
        if holding.source && !self.source {
            self.source = true;
            let unsent = |index: &u32| self.sent.get(*index as usize) == Some(&0);
            for index in self.held.iter().filter(unsent) {
                self.fresh.insert(index);
            }
        }
        if self.held == *holding.held {
            return;
        }
        self.held.intersect(holding.held);
        self.fresh.intersect(&self.held);
        let mut new = holding.held.clone();
        new.subtract(&self.held);
        for index in new.iter() {
            self.gained(now, index, exclusive, order);
        }
    }

    pub(super) fn piece_length(&self) -> u64 {
        self.geometry.piece_length()
    }

    pub(super) fn used_at(&self) -> Duration {
        self.used_at
    }

    /// Whether this source has or expects pieces that it has not sent yet.
    pub(super) fn has_unsent_pieces(&self) -> bool {
        self.source && !(self.held.is_full() && self.fresh.is_empty())
    }

    pub(super) fn is_complete(&self) -> bool {
        self.held.is_full()
    }

    pub(super) fn has_no_reservations(&self) -> bool {
        self.reserved.is_empty()
    }

    pub(super) fn holds(&self, index: u32) -> bool {
        self.held.contains(index)
    }

    pub(super) fn bytes(&self, run: &Range<u32>) -> u64 {
        let bytes = self
            .geometry
            .bytes_of_run(run.start, run.end.saturating_sub(run.start));
        bytes.end - bytes.start
    }

    pub(super) fn children(&self) -> u32 {
        u32::try_from(self.watchers.len()).unwrap_or(u32::MAX)
    }

    pub(super) fn watched(&mut self, child: UploadChildId, is_window: bool) {
        let watcher = self.watchers.entry(child).or_default();
        watcher.streams += 1;
        watcher.is_window = is_window;
    }

    pub(super) fn unwatched(&mut self, child: UploadChildId) {
        if let Some(WatchingChild { streams, .. }) = self.watchers.get_mut(&child) {
            *streams -= 1;
            if *streams == 0 {
                self.watchers.remove(&child);
            }
        }
    }

    /// Adds a piece. A source reserves it for one child.
    pub(super) fn gained(
        &mut self,
        now: Duration,
        index: u32,
        exclusive: Duration,
        order: &mut RoundRobin,
    ) {
        if !self.held.insert(index) {
            return;
        }
        if !self.source {
            if self.piece_length() <= MAX_BATCHED_PIECE {
                self.batches.gained(now, index);
            }
            return;
        }
        if self.sent.get(index as usize) == Some(&0) {
            self.fresh.insert(index);
        }
        self.expire_reservations(now);
        // A window may be far from this piece.
        let storing = self
            .watchers
            .iter()
            .filter(|(_, watcher)| !watcher.is_window);
        let Some(owner) = order.next(storing.map(|(child, _)| *child)) else {
            return;
        };
        self.reserve(index, |turn| {
            turn.owner = Some(owner);
            turn.open_at = now + exclusive;
            turn.assigned_at = now;
        });
    }

    fn reserve(&mut self, index: u32, assign: impl FnOnce(&mut Reservation)) {
        self.turns.resize(self.sent.len(), Reservation::default());
        if let Some(turn) = self.turns.get_mut(index as usize) {
            assign(turn);
            self.reserved.insert(index);
        }
    }

    fn turn(&self, index: u32) -> Option<&Reservation> {
        self.turns.get(index as usize)
    }

    fn expire_reservations(&mut self, now: Duration) {
        let turns = &self.turns;
        let is_reserved = |index: &u32| {
            turns
                .get(*index as usize)
                .is_some_and(|turn| now < turn.open_at)
        };
        self.reserved.retain(is_reserved);
    }

    pub(super) fn withheld(&self, now: Duration, child: UploadChildId) -> Option<Withheld> {
        let is_window = self
            .watchers
            .get(&child)
            .is_some_and(|watcher| watcher.is_window);
        let reserved = self
            .reserved
            .iter()
            .take_while(|_| !is_window)
            .filter_map(|index| {
                let turn = self.turn(*index).filter(|turn| turn.owner != Some(child))?;
                Some((*index, turn.open_at))
            });
        let position = self.watchers.range(..child).count();
        let missing = self.held.pieces() - self.held.len();
        let delayed = self.batches.incomplete(position, missing);
        let mut withheld: Option<Withheld> = None;
        for (index, until) in reserved.chain(delayed).filter(|(_, until)| *until > now) {
            let withheld = withheld.get_or_insert_with(|| Withheld {
                pieces: PieceSet::empty(self.held.pieces()),
                until,
            });
            withheld.pieces.insert(index);
            withheld.until = withheld.until.min(until);
        }
        withheld
    }

    /// Whether a child that sent its request at `requested_at` may get the piece. If it was
    /// reserved for another child then, that child may have passed it on since, so a new request is
    /// needed.
    fn is_open(&self, child: UploadChildId, index: u32, requested_at: Duration) -> bool {
        self.turn(index)
            .is_none_or(|turn| turn.owner == Some(child) || requested_at >= turn.open_at)
    }

    /// When the first of the wanted pieces becomes available, for which the child should send a new
    /// request; `None` if one can be sent already.
    pub(super) fn frees_at(
        &self,
        child: UploadChildId,
        want: &[u32],
        requested_at: Duration,
    ) -> Option<Duration> {
        let mut frees = None;
        for index in want {
            if self.is_open(child, *index, requested_at) {
                return None;
            }
            let open_at = self.turn(*index)?.open_at;
            frees = Some(frees.map_or(open_at, |first: Duration| first.min(open_at)));
        }
        frees
    }

    /// The wanted run that was sent least often; of equal ones, the first in the child's order.
    pub(super) fn choose(
        &self,
        child: UploadChildId,
        want: &[u32],
        requested_at: Duration,
        max_pieces: u32,
    ) -> Option<ChosenRun> {
        let may = |index: u32| self.holds(index) && self.is_open(child, index, requested_at);
        let sent = |index: u32| self.sent.get(index as usize).copied();
        let mut first: Option<(u32, u32)> = None;
        for index in want.iter().copied().filter(|index| may(*index)) {
            let times = sent(index)?;
            if first.is_none_or(|(least, _)| times < least) {
                first = Some((times, index));
            }
            if times == 0 {
                break;
            }
        }
        let (times, start) = first?;
        let mut end = start + 1;
        while end - start < max_pieces
            && want.contains(&end)
            && may(end)
            && sent(end) == Some(times)
        {
            end += 1;
        }
        Some(ChosenRun {
            pieces: start..end,
            sent: times,
        })
    }

    /// Records that the run is being sent to `child`, for which a source reserves it. Returns the
    /// time since the piece was assigned to this child.
    pub(super) fn started(
        &mut self,
        now: Duration,
        child: UploadChildId,
        run: Range<u32>,
        hop_time: Duration,
    ) -> Option<Duration> {
        let is_first = self.sent.get(run.start as usize) == Some(&0);
        let given = self.turn(run.start).filter(|_| is_first);
        let given = given.filter(|turn| turn.owner == Some(child));
        let reaction = given.map(|turn| now.saturating_sub(turn.assigned_at));
        for index in run {
            let Some(sent) = self.sent.get_mut(index as usize) else {
                continue;
            };
            *sent = sent.saturating_add(1);
            self.fresh.remove(index);
            if self.source {
                self.reserve(index, |turn| {
                    turn.owner = Some(child);
                    turn.open_at = now + hop_time;
                });
            }
        }
        self.expire_reservations(now);
        reaction
    }
}
