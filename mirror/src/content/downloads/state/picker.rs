//! Which pieces to ask which parent for.
//!
//! The parent chooses among the requested pieces, because it knows what it has sent to which child. So a queued request
//! names several pieces, its *reservation*. Reservations do not overlap, but an idle parent may steal pieces queued at
//! another, and the first parent to choose a piece sends it. Pieces near a reader come first, in order; then the
//! rarest.
//!
//! A node that reads upstream requests nothing from parents meanwhile, unless it has clients of its own: that traffic
//! would compete for its downlink with the read that the swarm waits for.
//!
//! A seed is the swarm's only source of new pieces. It is asked for pieces that peers also have only when the peers
//! have more than can be requested from them.

use std::time::Duration;

use darner_proto::id::HostId;
use darner_proto::piece_set::PieceSet;

use super::lease::LeaseExtent;
use super::links::ParentLink;
use super::reads::RunningRangeRead;
use super::requests::{ParentRequest, ParentRequestKind, ParentRequestStage};
use super::{DownloadAction, DownloadState};

/// Pieces reserved by one request: room for the parent to choose.
const MAX_RESERVATION: usize = 16;
/// Requests to one parent at once: one being sent and one waiting keep its uplink busy.
pub(super) const PER_PARENT: u32 = 2;
/// Concurrent requests of a node, shared evenly among its downloads: about as many as a node has upload slots and queue
/// entries. With more, parents are always busy and chance decides which child is served. The limit is the same on every
/// node and lower than parents would accept, so nodes get similar throughput however many parents they have.
const MAX_REQUESTS: u32 = 32;
/// The minimum per download: one being sent and one queued.
const LEAST_REQUESTS: u32 = 2;
/// Pieces within this distance of a reader are requested in order.
const NEAR: u32 = 16;
/// Beyond the pieces near a reader, compare the rarity of at most this many.
const RARITY_SAMPLE: usize = 48;

impl DownloadState {
    /// Asks parents for pieces until nothing more can usefully be asked for.
    pub(super) fn ask_parents(&mut self, now: Duration, out: &mut Vec<DownloadAction>) {
        let reads_for_others = !self.reads.is_empty() && self.cursors.is_empty();
        if reads_for_others {
            return;
        }
        let occupied = self.ask_in_turn(now, out);
        self.probe_idle_parent(now, out);
        let until = if occupied {
            self.elsewhere.not_before()
        } else {
            now
        };
        self.occupied_until = until;
    }

    /// Until this time, offers from peers can be delayed without effect, because no further request could be sent. That
    /// assumes no other event, and that [`DownloadState::wake_at`] is honoured. It does not apply to offers from seeds, or while
    /// this node holds a lease.
    pub fn occupied_until(&self) -> Duration {
        if self.lease.is_some() {
            return Duration::ZERO;
        }
        self.occupied_until
    }

    /// Sends queued requests. Returns whether the request limits are exhausted.
    fn ask_in_turn(&mut self, now: Duration, out: &mut Vec<DownloadAction>) -> bool {
        if self.requests.len() >= self.at_once() {
            return true;
        }
        // Fast path: often every parent is already at its request limit.
        let places = self.links.len().saturating_mul(PER_PARENT as usize);
        if self.requests.len() >= places || !self.links.values().any(|link| link.can_be_asked(now))
        {
            return true;
        }
        let mut taken = self.taken();
        // A bounded loop, because a new request may cancel another.
        for _ in self.requests.len()..self.at_once() {
            let Some((parent, wanted, hedge)) = self.next_request(now, &taken) else {
                return false;
            };
            for index in &wanted {
                taken.insert(*index);
            }
            if hedge && let Some(index) = wanted.first() {
                self.hedged(*index, out);
            } else {
                self.pass_over(now, &wanted);
                self.release_reservations(&wanted, out);
            }
            let manner = if hedge {
                ParentRequestKind::Hedge
            } else {
                ParentRequestKind::Queued
            };
            self.ask(now, parent, wanted, manner, out);
        }
        self.requests.len() >= self.at_once()
    }

    /// This download's share of the node's concurrent requests.
    fn at_once(&self) -> usize {
        if self.gives_way {
            return 1;
        }
        let part = MAX_REQUESTS / self.beside.max(1);
        part.max(LEAST_REQUESTS) as usize
    }

    pub(super) fn ask(
        &mut self,
        now: Duration,
        parent: HostId,
        wanted: Vec<u32>,
        manner: ParentRequestKind,
        out: &mut Vec<DownloadAction>,
    ) {
        let request = self.number();
        let known = |index: &u32| Some((*index, self.expected.get(*index)?.clone()));
        let mut want: Vec<_> = wanted.iter().filter_map(known).collect();
        want.sort_unstable_by_key(|(index, _)| *index);
        let Some(link) = self.links.get_mut(&parent) else {
            return;
        };
        link.in_flight += 1;
        out.push(DownloadAction::Fetch {
            request,
            parent: link.host.clone(),
            want,
            at_once: manner == ParentRequestKind::Probe,
        });
        let vouched = self.expected.are_vouched_for(&wanted);
        let stage = ParentRequestStage::Waiting(wanted.into());
        self.requests.add(
            request,
            ParentRequest {
                parent,
                stage,
                manner,
                vouched,
                moved_at: now,
            },
        );
    }

    /// Pieces that are held, being read from upstream, or requested from a parent.
    fn taken(&self) -> PieceSet {
        let mut taken = self.held.clone();
        if let Some(lease) = &self.lease {
            let ranges = match lease.extent {
                LeaseExtent::All => lease.ranges.clone(),
                LeaseExtent::UntilParentDelivers => {
                    self.reads.values().map(RunningRangeRead::pieces).collect()
                }
            };
            for range in ranges {
                taken.insert_range(range);
            }
        }
        for index in self.requests.values().flat_map(ParentRequest::pieces) {
            taken.insert(index);
        }
        taken
    }

    fn next_request(&self, now: Duration, taken: &PieceSet) -> Option<(HostId, Vec<u32>, bool)> {
        let usable = |link: &&ParentLink| link.can_be_asked(now);
        let mut links: Vec<_> = self.links.values().filter(usable).collect();
        links.sort_by_key(|link| link.rank());
        let fresh = links
            .iter()
            .find_map(|link| Some((*link, self.fresh_from(link, taken)?, false)));
        let (link, wanted, hedge) = fresh.or_else(|| self.second_choice(now, links))?;
        Some((link.host.id.clone(), wanted, hedge))
    }

    /// A reservation of pieces that have not been requested yet.
    fn fresh_from(&self, link: &ParentLink, taken: &PieceSet) -> Option<Vec<u32>> {
        if link.has.len_beyond(taken) == 0 {
            return None;
        }
        let mut useful = link.has.clone();
        useful.subtract(taken);
        useful.intersect(self.expected.known());
        if link.is_seed {
            self.leave_to_peers(&mut useful);
        }
        self.pick(&useful, link.is_seed)
    }

    /// Pieces that are already requested but could come from an idle parent. The flag is true for a hedge, where both
    /// parents send.
    fn second_choice<'a>(
        &self,
        now: Duration,
        mut idle: Vec<&'a ParentLink>,
    ) -> Option<(&'a ParentLink, Vec<u32>, bool)> {
        idle.retain(|link| link.in_flight == 0);
        // Parents that ignored requests come last, or two of them would trade the request forever.
        idle.sort_by_key(|link| link.passed_over);
        let waits = self.waits(now);
        let mut links = idle.iter();
        let stolen = links.find_map(|link| Some((*link, steal(&waits, link)?, false)));
        let mut links = idle.iter();
        let hedged = || links.find_map(|link| Some((*link, vec![self.hedge(now, link)?], true)));
        stolen.or_else(hedged)
    }

    /// Removes from a seed's candidates the pieces that will soon be requested from peers.
    fn leave_to_peers(&self, useful: &mut PieceSet) {
        let mut at_peers = PieceSet::empty(useful.pieces());
        let mut peers = 0;
        let helpful = |link: &&ParentLink| !link.is_seed && !link.is_dropped() && !link.slow;
        for link in self.links.values().filter(helpful) {
            at_peers.union(&link.has);
            peers += u32::from(!link.has.is_empty());
        }
        at_peers.intersect(useful);
        // Pieces that only the seed has come first: it may have offered them to this node alone.
        let only_here = useful.len() > at_peers.len();
        if only_here || at_peers.len() <= peers * PER_PARENT * 2 {
            useful.subtract(&at_peers);
        }
    }

    /// A reservation out of `useful`.
    fn pick(&self, useful: &PieceSet, to_seed: bool) -> Option<Vec<u32>> {
        if useful.is_empty() {
            return None;
        }
        // With few useful pieces, one parent must not reserve them all. A seed gets a wide choice: no other parent has
        // its new pieces, and only it knows which are still unsent.
        let parents = u32::try_from(self.links.len()).unwrap_or(u32::MAX);
        let share = useful.len() / parents.saturating_mul(PER_PARENT).max(1);
        let width = if to_seed {
            MAX_RESERVATION
        } else {
            (share as usize).clamp(1, MAX_RESERVATION)
        };
        let mut wanted = Vec::with_capacity(width);
        for cursor in self.cursors.values() {
            let near = useful.range(*cursor..cursor.saturating_add(NEAR));
            for index in near {
                if wanted.len() < width && !wanted.contains(&index) {
                    wanted.push(index);
                }
            }
        }
        if wanted.len() < width {
            let mut some = self.some_of(useful);
            if !wanted.is_empty() {
                some.retain(|index| !wanted.contains(index));
            }
            self.add_rarest(&mut wanted, &some, width);
        }
        (!wanted.is_empty()).then_some(wanted)
    }

    /// A sample of `useful` from a per-node offset, so that nodes do not all request the same pieces. The offset is
    /// counted among the useful pieces: they are often a narrow range, which most offsets into the whole content would
    /// miss.
    fn some_of(&self, useful: &PieceSet) -> Vec<u32> {
        let rank = self.start_offset % u64::from(useful.len().max(1));
        let rank = usize::try_from(rank).unwrap_or(0);
        let mut some = useful.some_from(rank, RARITY_SAMPLE);
        let before = RARITY_SAMPLE.min(useful.len() as usize) - some.len();
        some.extend(useful.some_from(0, before));
        some
    }

    /// Adds the rarest pieces of `some` until `wanted` has `width`; ties keep their order.
    fn add_rarest(&self, wanted: &mut Vec<u32>, some: &[u32], width: usize) {
        let mut copies = [0; RARITY_SAMPLE];
        for link in self.links.values() {
            link.has.count(some, &mut copies);
        }
        let most = copies.iter().copied().max().unwrap_or(0);
        for count in 0..=most {
            for (index, _) in some.iter().zip(copies).filter(|(_, one)| *one == count) {
                if wanted.len() == width {
                    return;
                }
                wanted.push(*index);
            }
        }
    }

    /// The reservations queued at parents.
    fn waits(&self, now: Duration) -> Vec<QueuedReservation<'_>> {
        let late_after = self.hedge_after();
        let waiting = self.requests.values().filter_map(|request| {
            let ParentRequestStage::Waiting(want) = &request.stage else {
                return None;
            };
            if request.is_pending_probe() {
                return None;
            }
            let parent = self.links.get(&request.parent);
            Some(QueuedReservation {
                parent: &request.parent,
                want: want.indexes(),
                slow: parent.is_some_and(|parent| parent.slow),
                at_seed: parent.is_some_and(|parent| parent.is_seed),
                late: now.saturating_sub(request.moved_at) >= late_after,
            })
        });
        waiting.collect()
    }
}

/// A reservation that waits at a parent.
struct QueuedReservation<'a> {
    parent: &'a HostId,
    want: &'a [u32],
    /// That parent is slow.
    slow: bool,
    /// It is a seed.
    at_seed: bool,
    /// It has waited long.
    late: bool,
}

impl QueuedReservation<'_> {
    /// The part that `link` may steal.
    fn tail_for(&self, link: &ParentLink) -> &[u32] {
        let to_seed = link.is_seed;
        // Pieces stolen from a seed or a slow parent do not go back there.
        let back = link.slow || (to_seed && !self.at_seed);
        if *self.parent == link.host.id || (back && !self.late) {
            return &[];
        }
        let slow = self.slow && !link.slow;
        let all = slow || self.late || (self.at_seed && !to_seed);
        let keeps = if all { 0 } else { self.want.len().div_ceil(2) };
        &self.want[keeps..]
    }
}

/// Queued pieces for this idle parent to take over: the second half of the longest reservation, or all of it if it is
/// late, or is queued at a seed and this is a peer.
fn steal(waits: &[QueuedReservation<'_>], link: &ParentLink) -> Option<Vec<u32>> {
    let of = |one: &QueuedReservation<'_>| {
        let has = |index: &&u32| link.has.contains(**index);
        one.tail_for(link).iter().filter(has).count()
    };
    let best = waits.iter().max_by_key(|one| of(one))?;
    let tail = best.tail_for(link).iter().copied();
    let best: Vec<_> = tail.filter(|index| link.has.contains(*index)).collect();
    (!best.is_empty()).then_some(best)
}
