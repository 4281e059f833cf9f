//! Decides which pieces a node requests from *far* parents: those with another value of the label
//! `zone`. Clouds bill the bytes between zones, so each piece should enter a zone once. Pure.
//!
//! | a missing piece | comes from |
//! |---|---|
//! | that a near parent has | that parent |
//! | of the node's *share* | a far parent |
//! | that only a far source offers, while it reads | that source, which has reserved the piece for this child |
//! | any other | a near parent, once that has it |
//!
//! A piece is in the share of a node that ranks before all its near parents for it, by rendezvous
//! hashing. That needs no message. The zone's first node for a piece always fetches it, since the
//! scheduler gives it a parent in each zone. A zone that is too large for all its nodes to be
//! neighbours has further such nodes, about one in twelve.
//!
//! A holder may be the only one of its zone, and then every second copy on its uplink delays that
//! zone. So near nodes ask it for their shares first, and far nodes ask its children.
//!
//! Near parents may be slow, paused or dead. So the node measures how often they deliver while it
//! forgoes far offers. It makes a *detour* to a far parent whose last response was clearly faster
//! than that. Rare probes supply such a response.

use std::time::Duration;

use darner_proto::id::{Host, HostId, Role};
use darner_proto::piece_set::PieceSet;
use darner_proto::rendezvous;

use super::link::{ParentLink, ParentStreamState};
use super::{DownloadCore, PER_PARENT, PeerExchange};

/// The length of one measurement. The zone has at least this long to bring in a piece.
const ROUND: Duration = Duration::from_millis(500);
/// A far parent is clearly faster if it could respond this often between two pieces from the zone.
const CLEARLY_FASTER: u32 = 3;
/// Pieces from the zone between two probes, unless its pace halves.
const PIECES_PER_PROBE: u32 = 64;
/// A zone that has sent nothing for this long is not waited for. The node would soon read upstream.
const SILENT_ZONE: Duration = Duration::from_secs(3);

/// Whether both hosts name a zone, and not the same.
pub fn crosses_zones(one: &Host, other: &Host) -> bool {
    let zones = one.labels.get("zone").zip(other.labels.get("zone"));
    zones.is_some_and(|(one, other)| one != other)
}

#[derive(Debug)]
pub(super) struct ZoneState {
    /// This node; with `None`, all parents are near.
    me: Option<Host>,
    share: PieceSet,
    /// The near parents for which `share` was computed.
    shared_with: Vec<HostId>,
    /// The pieces that are to come from the zone; `None` without far parents.
    left: Option<PieceSet>,
    round: Option<ZoneRound>,
    ticked_at: Duration,
    /// The time between two pieces from the zone, as last measured.
    interval: Duration,
    /// The pieces for detours: far parents have offered them for a whole round.
    overdue: PieceSet,
    probes: usize,
    interval_at_probe: Duration,
    pieces_since_probe: u32,
}

#[derive(Debug)]
struct ZoneRound {
    /// The far offers that the node forwent at its start.
    forgone: PieceSet,
    /// Only the time in which the node forwent an offer, so that a slow client or registry is not
    /// taken for a slow zone.
    waited: Duration,
    /// The pieces that arrived without a detour.
    pieces: u32,
}

impl ZoneState {
    pub(super) fn new(core: &DownloadCore) -> Self {
        Self {
            me: None,
            share: PieceSet::full(core.geometry.pieces()),
            shared_with: Vec::new(),
            left: None,
            round: None,
            ticked_at: core.now,
            interval: Duration::ZERO,
            overdue: PieceSet::empty(core.geometry.pieces()),
            probes: 0,
            interval_at_probe: Duration::ZERO,
            pieces_since_probe: 0,
        }
    }

    pub(super) fn is_far(&self, parent: &Host) -> bool {
        self.me.as_ref().is_some_and(|me| crosses_zones(me, parent))
    }

    /// A piece has arrived from `link`.
    pub(super) fn delivered(&mut self, link: &ParentLink, index: u32) {
        let is_left = self.left.as_ref().is_some_and(|left| left.contains(index));
        let is_detour = link.is_far && (is_left || link.is_holder);
        if let Some(round) = self.round.as_mut().filter(|_| !is_detour) {
            round.pieces += 1;
        }
    }

    /// Returns whether a probe is due.
    fn end_round(&mut self, round: ZoneRound, forgone: &PieceSet) -> bool {
        self.overdue = round.forgone;
        let is_late = forgone.iter().any(|index| self.overdue.contains(index));
        self.interval = match round.waited.checked_div(round.pieces) {
            Some(interval) => interval,
            None => self.interval + round.waited,
        };
        self.pieces_since_probe += round.pieces;
        let is_stale = self.pieces_since_probe >= PIECES_PER_PROBE
            || self.interval >= self.interval_at_probe * 2;
        let ends_soon = self.interval * forgone.len() < ROUND * 2;
        let is_due = is_late && is_stale && !ends_soon;
        if is_due {
            self.probes += 1;
            (self.interval_at_probe, self.pieces_since_probe) = (self.interval, 0);
        }
        is_due
    }
}

impl PeerExchange {
    pub(in super::super) fn set_location(&mut self, me: &Host) {
        self.zone.me = Some(me.clone());
    }

    /// Updates what the node leaves to its zone, before it chooses pieces.
    pub(super) fn update_zone(&mut self, core: &DownloadCore) {
        let has_far_parents = self.far_links().next().is_some();
        self.zone.left = has_far_parents.then(|| self.left_to_zone(core));
    }

    fn left_to_zone(&mut self, core: &DownloadCore) -> PieceSet {
        // A guest offers nothing, so it has no share.
        if core.is_guest() && self.links.values().any(is_near_and_live) {
            return PieceSet::full(core.geometry.pieces());
        }
        self.update_share(core);
        let mut left = self.zone.share.complement();
        // The clients of other nodes may never read the same ranges.
        if !core.demand.awaits_all() {
            left.subtract(core.demand.awaited());
        }
        let is_reader = |link: &&ParentLink| link.is_source && is_downloading(link);
        for source in self.far_links().filter(is_reader) {
            let mut new = source.has.clone();
            for other in self
                .links
                .values()
                .filter(|it| it.host.id != source.host.id)
            {
                new.subtract(&other.has);
            }
            left.subtract(&new);
        }
        for link in self.links.values().filter(|link| is_near_and_live(link)) {
            // Its announcement is on the way.
            if link.is_holder && link.stream == ParentStreamState::Open {
                return PieceSet::full(left.pieces());
            }
            left.union(&link.has);
        }
        left
    }

    /// The pieces of a far parent that only a detour may request.
    fn forgone_at(&self, core: &DownloadCore, link: &ParentLink, left: &PieceSet) -> PieceSet {
        let is_its_child = |it: &ParentLink| {
            is_downloading(it)
                && !crosses_zones(&it.host, &link.host)
                && it.keeps_pace_at(core.first_missing())
        };
        let feeds_its_zone = link.is_holder && self.far_links().any(is_its_child);
        let mut forgone = link.has.clone();
        if !(feeds_its_zone && core.demand.awaits_all()) {
            forgone.intersect(left);
        }
        forgone
    }

    /// Narrows the `useful` pieces of `link` to those that the node may request there.
    pub(super) fn keep_in_zone(
        &self,
        core: &DownloadCore,
        link: &ParentLink,
        useful: &mut PieceSet,
    ) {
        let Some(left) = self
            .zone
            .left
            .as_ref()
            .filter(|_| self.zone.interval < SILENT_ZONE)
        else {
            return;
        };
        if link.is_far {
            let forgone = self.forgone_at(core, link, left);
            if useful.is_subset(&forgone) && self.allows_detour(core, link) {
                useful.intersect(&self.zone.overdue);
            } else {
                useful.subtract(&forgone);
            }
        } else if link.is_holder {
            let mut own = useful.clone();
            own.intersect(&self.zone.share);
            for other in self.links.values().filter(|it| !it.is_far && !it.is_holder) {
                own.subtract(&other.has);
            }
            if !own.is_empty() {
                *useful = own;
            }
        }
    }

    /// Measures the zone's pace, and allows a probe if one is due.
    pub(in super::super) fn watch_zone(&mut self, core: &DownloadCore) {
        let before = std::mem::replace(&mut self.zone.ticked_at, core.now);
        self.update_zone(core);
        let Some(left) = &self.zone.left else {
            return;
        };
        let mut forgone = PieceSet::empty(left.pieces());
        for link in self.far_links() {
            forgone.union(&self.forgone_at(core, link, left));
        }
        forgone.intersect(self.expected.known());
        if let Some(allowed) = core.demand.allowed() {
            forgone.intersect(allowed);
        }
        if core.window.is_some() && forgone.range(0..core.end_of_room()).next().is_none()
            || forgone.is_empty()
        {
            return;
        }
        if let Some(round) = &mut self.zone.round {
            round.waited += core.now.saturating_sub(before);
        }
        if let Some(round) = self.zone.round.take_if(|round| round.waited >= ROUND)
            && self.zone.end_round(round, &forgone)
        {
            self.allow_probe();
        }
        self.zone.round.get_or_insert(ZoneRound {
            forgone,
            waited: Duration::ZERO,
            pieces: 0,
        });
    }

    /// The far parents take turns, since their zone may be slow too.
    fn allow_probe(&mut self) {
        let is_candidate = |link: &&mut ParentLink| link.is_far && !link.has.is_empty();
        let mut far: Vec<_> = self.links.values_mut().filter(is_candidate).collect();
        let turn = self.zone.probes.wrapping_add(self.offset as usize);
        if let Some(at) = turn.checked_rem(far.len()) {
            far[at].response_time = Some(Duration::ZERO);
        }
    }

    /// More detours at once would slow each other, and make far parents look slow.
    fn allows_detour(&self, core: &DownloadCore, link: &ParentLink) -> bool {
        let is_faster = |time| time * CLEARLY_FASTER < self.zone.interval;
        // Between two detours, a window would give the slow parent a piece and then wait for that.
        if self.is_in_order(core) && link.pace.is_some_and(|pace| is_faster(pace.piece_time)) {
            return true;
        }
        link.response_time.is_some_and(is_faster)
            && self.far_links().map(|link| link.in_flight).sum::<u32>() < PER_PARENT
    }

    fn far_links(&self) -> impl Iterator<Item = &ParentLink> {
        self.links.values().filter(|link| link.is_far)
    }

    /// Only mirrors that download can be relied on for a share. A seed requests nothing while it
    /// reads upstream.
    fn update_share(&mut self, core: &DownloadCore) {
        let near = self.links.values().filter(|link| is_near_and_live(link));
        let mirrors = near.filter(|link| {
            !link.is_source
                && !link.is_holder
                && !link.slow
                && link.keeps_pace_at(core.first_missing())
        });
        let (mirrors, zone) = (mirrors.map(|link| &link.host.id), &mut self.zone);
        if mirrors.clone().eq(&zone.shared_with) {
            return;
        }
        zone.shared_with = mirrors.cloned().collect();
        let key = |host| rendezvous::rank(&core.id, host);
        let (own, others): (_, Vec<_>) =
            (key(&core.me), zone.shared_with.iter().map(key).collect());
        let is_mirror = zone.me.as_ref().is_some_and(|me| me.role == Role::Mirror);
        zone.share = PieceSet::empty(core.geometry.pieces());
        for index in 0..core.geometry.pieces() {
            let own = is_mirror.then(|| rank(own, index));
            if others.iter().all(|other| own >= Some(rank(*other, index))) {
                zone.share.insert(index);
            }
        }
    }
}

fn is_downloading(link: &ParentLink) -> bool {
    !link.is_holder && link.stream == ParentStreamState::Open
}

fn is_near_and_live(link: &ParentLink) -> bool {
    !link.is_far && link.is_connected()
}

/// A host's rank for a piece, from its rank for the content (SplitMix64). All versions must agree
/// on it.
fn rank(host: u64, index: u32) -> u64 {
    let bits = host.wrapping_add(u64::from(index).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb)
}
