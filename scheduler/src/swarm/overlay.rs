//! The overlay of one task: up to six rings that each pass through all its nodes, in different
//! random orders.
//!
//! A node's parents are its two neighbours in every ring. So all nodes have equally many parents
//! and children, links are mutual, and a node that joins or leaves concerns at most twelve others,
//! however large the swarm is. Such a graph is connected and only a few hops deep (Law and Siu,
//! INFOCOM 2003).
//!
//! The nodes of a zone divide the work of bringing pieces into it, so each also needs a parent in
//! every other zone. Where the rings give it none, it gets that zone's next node in the first ring.
//! These links are not mutual.
//!
//! Five rings group the nodes by zone, and two of those by rack. Up to thirteen nodes are all
//! neighbours. A blob of fewer than six pieces has one ring for each piece, but at least two, since
//! every parent costs an availability stream. A node gets added parents for four zones at most, and
//! reaches further zones through those.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use darner_proto::id::{Host, Role, TaskId};

use super::numbers::HostNumber;
use super::{mix, mix_digest};

/// The labels that say where a node is, from coarse to fine.
const LABELS: [&str; 2] = ["zone", "rack"];
/// By how many of the labels each ring groups nodes. The first mixes the zones, so that the links
/// between them spread over all nodes. A node's two neighbours in it are the nearest that are in no
/// other zone.
const RINGS: [usize; 6] = [0, 1, 1, 1, 2, 2];

/// In one ring, a piece would pass through all nodes one after the other.
const MIN_RINGS: usize = 2;
/// The most neighbours of a node.
pub(super) const NEIGHBOURS: usize = 2 * RINGS.len();
/// The most parents that are added for other zones. Further zones are reached through these.
const MAX_ZONE_LINKS: usize = 4;
/// How far such a parent is searched. That bounds the children of a zone's only node.
const ZONE_LINK_REACH: usize = 96;

/// What determines a node's positions in the rings.
#[derive(Debug, Clone, Copy)]
pub(super) struct OverlayNode {
    number: HostNumber,
    is_seed: bool,
    has_zone: bool,
    /// Hashes of its values of [`LABELS`].
    location: [u64; LABELS.len()],
}

impl OverlayNode {
    pub(super) fn new(host: &Host, number: HostNumber) -> Self {
        Self {
            number,
            is_seed: host.role == Role::Seed,
            has_zone: host.labels.contains_key(LABELS[0]),
            location: LABELS.map(|label| {
                let mut hasher = DefaultHasher::new();
                host.labels.get(label).hash(&mut hasher);
                hasher.finish()
            }),
        }
    }

    pub(super) fn number(&self) -> HostNumber {
        self.number
    }

    /// The hash of its zone's name.
    pub(super) fn zone(&self) -> Option<u64> {
        self.has_zone.then_some(self.location[0])
    }

    /// How many labels it shares with `other`, from coarse to fine.
    pub(super) fn nearness(&self, other: &Self) -> usize {
        let labels = self.location.iter().zip(other.location);
        labels.take_while(|(mine, theirs)| *mine == theirs).count()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RingEntry {
    position: u32,
    host: HostNumber,
}

/// The rings of one task, each sorted by position.
#[derive(Debug)]
pub(super) struct Overlay {
    rings: Box<[Vec<RingEntry>]>,
    /// Differs from task to task.
    salt: u64,
}

impl Overlay {
    /// Small content gets a ring for each piece. Every parent costs its child an availability
    /// stream: with six rings, twenty nodes need a quarter more time and CPU time for an image of
    /// small layers.
    pub(super) fn new(task: &TaskId, pieces: u32) -> Self {
        let rings = (pieces as usize).clamp(MIN_RINGS, RINGS.len());
        Self {
            rings: vec![Vec::new(); rings].into(),
            salt: mix_digest(0, task),
        }
    }

    /// The node's entry in a ring: a byte for each label by which the ring groups, and random bits.
    ///
    /// A mirror has the same position in all tasks, so the layers of an image use the same
    /// connections. A seed has another in each, so that it does not send all layers through the
    /// same few mirrors.
    fn entry(&self, ring: usize, node: &OverlayNode) -> RingEntry {
        let salt = if node.is_seed { self.salt } else { 0 };
        let mut position = mix(mix(node.number.0.into(), ring as u64), salt) as u32;
        for label in node.location[..RINGS[ring]].iter().rev() {
            position = (mix(*label, ring as u64) as u32) << 24 | position >> 8;
        }
        RingEntry {
            position,
            host: node.number,
        }
    }

    /// The neighbours of a node: two in each ring.
    pub(super) fn degree(&self) -> usize {
        2 * self.rings.len()
    }

    pub(super) fn len(&self) -> usize {
        self.rings[0].len()
    }

    pub(super) fn contains(&self, node: &OverlayNode) -> bool {
        self.rings[0].binary_search(&self.entry(0, node)).is_ok()
    }

    pub(super) fn insert(&mut self, node: &OverlayNode) {
        for ring in 0..self.rings.len() {
            let entry = self.entry(ring, node);
            if let Err(at) = self.rings[ring].binary_search(&entry) {
                self.rings[ring].insert(at, entry);
            }
        }
    }

    pub(super) fn remove(&mut self, node: &OverlayNode) {
        for ring in 0..self.rings.len() {
            if let Ok(at) = self.rings[ring].binary_search(&self.entry(ring, node)) {
                self.rings[ring].remove(at);
            }
        }
    }

    /// The nearest nodes that `accept` takes, on both sides of `node` in each ring. In a small
    /// swarm, all that it takes.
    pub(super) fn neighbours(
        &self,
        node: &OverlayNode,
        zone_of: impl Fn(HostNumber) -> Option<u64>,
        accept: impl Fn(HostNumber) -> bool,
    ) -> Vec<HostNumber> {
        let mut neighbours = Vec::with_capacity(self.degree());
        for (ring, labels) in RINGS.into_iter().enumerate().take(self.rings.len()) {
            let around = self.around(ring, node).filter(|host| accept(*host));
            if self.is_small() {
                return around.collect();
            }
            let is_near = |host| {
                node.zone()
                    .is_none_or(|own| zone_of(host).is_none_or(|zone| zone == own))
            };
            let mut around = around.filter(|host| labels > 0 || is_near(*host));
            for host in [around.next(), around.next_back()].into_iter().flatten() {
                if !neighbours.contains(&host) {
                    neighbours.push(host);
                }
            }
        }
        neighbours
    }

    /// Adds to the `parents` of `node` one that `accept` takes for each zone in which it has none.
    pub(super) fn add_zone_links(
        &self,
        node: &OverlayNode,
        parents: &mut Vec<HostNumber>,
        zone_of: impl Fn(HostNumber) -> Option<u64>,
        accept: impl Fn(HostNumber) -> bool,
    ) {
        let Some(own) = node.zone() else {
            return;
        };
        let mut linked: BTreeSet<_> = parents.iter().filter_map(|host| zone_of(*host)).collect();
        linked.insert(own);
        let links = self.around(0, node).take(ZONE_LINK_REACH).filter(|host| {
            let zone = zone_of(*host).filter(|zone| !linked.contains(zone));
            zone.is_some_and(|zone| accept(*host) && linked.insert(zone))
        });
        parents.extend(links.take(MAX_ZONE_LINKS));
    }

    /// The nodes for which `node` is the next one of its zone.
    pub(super) fn zone_children(
        &self,
        node: &OverlayNode,
        zone_of: impl Fn(HostNumber) -> Option<u64>,
    ) -> impl Iterator<Item = HostNumber> {
        let before = self.around(0, node).rev().take(ZONE_LINK_REACH);
        before.take_while(move |host| node.has_zone && zone_of(*host) != node.zone())
    }

    /// All other nodes of a ring, from the one after `node` to the one before it.
    fn around(
        &self,
        ring: usize,
        node: &OverlayNode,
    ) -> impl DoubleEndedIterator<Item = HostNumber> {
        let (me, ring) = (self.entry(ring, node), &self.rings[ring]);
        let (before, after) = ring.split_at(ring.partition_point(|entry| *entry < me));
        let around = after.iter().chain(before).map(|entry| entry.host);
        around.filter(move |host| *host != me.host)
    }

    /// Whether there are so few nodes that each is the neighbour of every other. With rings alone,
    /// eight nodes save a twelfth of their CPU time for small layers, but take an eighth longer if
    /// the links are the limit.
    pub(super) fn is_small(&self) -> bool {
        self.len() <= NEIGHBOURS + 1
    }
}
