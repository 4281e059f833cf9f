//! The pieces that clients wait for, here or at a child. They decide the order of a download's
//! work:
//!
//! | pieces | are | and |
//! |---|---|---|
//! | *urgent* | in a short range that a client has requested | go first, in transfers of their own |
//! | *awaited* | in any response that has begun; urgent ones too | are fetched at full speed |
//! | *the rest* | all others | are background work: they wait for the awaited ones, and for the node's [`Leeway`] |
//!
//! A client that has read a long stretch range by range will go on. Its ranges are not urgent,
//! since they would defeat the rules of the swarm, and as many pieces as it has read are awaited
//! beyond them.
//!
//! A short range has up to 16 MiB. A child tells its parents which pieces its clients wait for, and
//! they pass that on to the lease holder. A parent sends an urgent piece first, even as a second
//! copy. At the registry an urgent piece has a request of its own, and an awaited one gets the next
//! free connection.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use darner_proto::geometry::Geometry;
use darner_proto::peer::Priority;
use darner_proto::piece_set::PieceSet;

use super::{AwaitedPieces, Leeway};

/// A child repeats what its clients wait for within half of this time.
const CHILD_DEMAND_LIFETIME: Duration = Duration::from_secs(2);
/// The longest range that is urgent, and the stretch after which a client counts as reading in
/// order. Snapshotters read up to 4 MiB at a time.
const SHORT_RANGE: u64 = 16 << 20;
/// Clients that have interrupted background work are likely to do so again within this time.
const CAUTIOUS_FOR: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct DownloadDemand {
    /// [`SHORT_RANGE`] in pieces.
    short: u32,
    /// The next piece of each local client that needs all of the content.
    cursors: BTreeMap<u64, u32>,
    /// The pieces of each other local client.
    ranges: BTreeMap<u64, Vec<Range<u32>>>,
    /// All pieces that local clients have requested in ranges.
    requested: PieceSet,
    /// When a child last said that a client needs all of the content.
    wanted_at: Option<Duration>,
    children: Option<ChildrenDemand>,
    /// Missing pieces only, as in `urgent`.
    awaited: PieceSet,
    urgent: PieceSet,
    /// Counts how often one of the two sets has grown.
    version: u64,
    cautious_until: Duration,
    pub(super) leeway: Leeway,
    /// Downloads running on this node, this one included.
    pub(super) downloads: u32,
}

/// What the clients of all children wait for.
#[derive(Debug)]
struct ChildrenDemand {
    awaited: PieceSet,
    urgent: PieceSet,
    renewed_at: Duration,
}

// Events. Each takes the pieces that the download holds.
impl DownloadDemand {
    pub(super) fn new(geometry: Geometry) -> Self {
        let none = PieceSet::empty(geometry.pieces());
        Self {
            short: geometry.pieces_in(SHORT_RANGE).max(2),
            cursors: BTreeMap::new(),
            ranges: BTreeMap::new(),
            requested: none.clone(),
            wanted_at: None,
            children: None,
            awaited: none.clone(),
            urgent: none,
            version: 0,
            cautious_until: Duration::ZERO,
            leeway: Leeway::Full,
            downloads: 0,
        }
    }

    pub(super) fn move_cursor(&mut self, held: &PieceSet, reader: u64, piece: Option<u32>) {
        let before = match piece {
            Some(piece) => self.cursors.insert(reader, piece),
            None => self.cursors.remove(&reader),
        };
        if before.is_none() || piece.is_none() {
            self.ranges.remove(&reader);
            self.update(held);
        }
    }

    pub(super) fn add_ranges(&mut self, held: &PieceSet, reader: u64, pieces: Vec<Range<u32>>) {
        insert_all(&mut self.requested, &pieces);
        self.ranges.insert(reader, pieces);
        self.update(held);
    }

    pub(super) fn child_wants_all(&mut self, held: &PieceSet, now: Duration) {
        if self.wanted_at.replace(now).is_none() {
            self.update(held);
        }
    }

    pub(super) fn child_awaits(&mut self, held: &PieceSet, now: Duration, pieces: &AwaitedPieces) {
        let children = self.children.get_or_insert_with(|| ChildrenDemand {
            awaited: PieceSet::empty(held.pieces()),
            urgent: PieceSet::empty(held.pieces()),
            renewed_at: now,
        });
        children.renewed_at = now;
        insert_all(&mut children.awaited, &pieces.all);
        insert_all(&mut children.urgent, &pieces.urgent);
        self.update(held);
    }

    pub(super) fn tick(&mut self, held: &PieceSet, now: Duration) {
        let has_expired = |at: Duration| now >= at + CHILD_DEMAND_LIFETIME;
        let all = self.wanted_at.take_if(|at| has_expired(*at));
        let some = self.children.take_if(|one| has_expired(one.renewed_at));
        if all.is_some() || some.is_some() {
            self.update(held);
        }
    }

    pub(super) fn gained(&mut self, now: Duration, index: u32) {
        self.awaited.remove(index);
        if self.urgent.remove(index) {
            self.interrupted(now);
        }
    }

    /// A client has interrupted background work, which goes on in small steps for a while.
    pub(super) fn interrupted(&mut self, now: Duration) {
        self.cautious_until = now + CAUTIOUS_FOR;
    }

    fn update(&mut self, held: &PieceSet) {
        let mut awaited = if self.awaits_all() {
            PieceSet::full(held.pieces())
        } else {
            PieceSet::empty(held.pieces())
        };
        let mut urgent = PieceSet::empty(held.pieces());
        let stretches = self.requested.runs();
        for ranges in self.ranges.values() {
            insert_all(&mut awaited, ranges);
            let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else {
                continue;
            };
            let stretch = stretches.iter().find(|one| one.contains(&first.start));
            let behind = stretch.map_or(0, |stretch| first.start - stretch.start);
            let length: usize = ranges.iter().map(ExactSizeIterator::len).sum();
            if behind >= self.short {
                awaited.insert_range(last.end..last.end.saturating_add(behind));
            } else if length <= self.short as usize {
                insert_all(&mut urgent, ranges);
            }
        }
        if let Some(children) = &self.children {
            awaited.union(&children.awaited);
            urgent.union(&children.urgent);
        }
        awaited.union(&urgent);
        awaited.subtract(held);
        urgent.subtract(held);
        let has_grown = !awaited.is_subset(&self.awaited) || !urgent.is_subset(&self.urgent);
        self.version += u64::from(has_grown);
        (self.awaited, self.urgent) = (awaited, urgent);
    }
}

// Questions.
impl DownloadDemand {
    pub(super) fn has_readers(&self) -> bool {
        !self.cursors.is_empty() || !self.ranges.is_empty()
    }

    pub(super) fn awaits_all(&self) -> bool {
        !self.cursors.is_empty() || self.wanted_at.is_some()
    }

    pub(super) fn awaited(&self) -> &PieceSet {
        &self.awaited
    }

    pub(super) fn urgent(&self) -> &PieceSet {
        &self.urgent
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn need(&self) -> Priority {
        match (self.urgent.is_empty(), self.awaited.is_empty()) {
            (false, _) => Priority::Urgent,
            (true, false) => Priority::Awaited,
            (true, true) => Priority::Background,
        }
    }

    /// The piece that each local client needs next, and the first that children wait for.
    pub(super) fn cursors(&self) -> impl Iterator<Item = u32> {
        let of_ranges = self.ranges.values().filter_map(|ranges| {
            let mut missing = ranges
                .iter()
                .flat_map(|one| self.awaited.range(one.clone()));
            missing.next()
        });
        let of_children = self.children.iter().filter_map(|children| {
            let mut pieces = children.awaited.iter();
            pieces.find(|index| self.awaited.contains(*index))
        });
        let whole = self.cursors.values().copied();
        whole.chain(of_ranges).chain(of_children)
    }

    /// The only pieces that may be fetched now; `None` if the rest may be fetched too.
    pub(super) fn allowed(&self) -> Option<&PieceSet> {
        (self.leeway == Leeway::Paused || !self.awaited.is_empty()).then_some(&self.awaited)
    }

    pub(super) fn is_paused(&self) -> bool {
        self.allowed().is_some_and(PieceSet::is_empty)
    }

    /// Whether only background work is left, and a client has lately interrupted that.
    pub(super) fn is_cautious(&self, now: Duration) -> bool {
        self.awaited.is_empty() && now < self.cautious_until
    }

    /// Whether only one transfer may run at a time.
    pub(super) fn is_low_priority(&self, now: Duration) -> bool {
        self.is_cautious(now) || (self.awaited.is_empty() && self.leeway != Leeway::Full)
    }

    /// How a parent is to queue a request for these pieces.
    pub(super) fn priority_of(&self, pieces: &[u32]) -> Priority {
        if pieces.iter().all(|index| self.urgent.contains(*index)) {
            Priority::Urgent
        } else if pieces.iter().any(|index| self.awaited.contains(*index)) {
            Priority::Awaited
        } else {
            Priority::Background
        }
    }
}

fn insert_all(set: &mut PieceSet, ranges: &[Range<u32>]) {
    for range in ranges {
        set.insert_range(range.clone());
    }
}
