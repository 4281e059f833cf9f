//! A download's parents, and which pieces it requests from which.
//!
//! The parent chooses among the requested pieces, because it knows what it has sent to other
//! children. So a request names several pieces, which no other request names. If a request is late,
//! an idle parent is asked for its pieces. Urgent pieces have requests of their own: see
//! [`awaited`]. Parents in other zones are asked for few pieces: see [`zones`]. Of many holders,
//! most are not asked at all: see [`standby`].
//!
//! ```text
//! Queued (names several pieces) --(the parent chooses)--> Receiving (exactly these) --> ended
//!    |--(late, and an idle parent has them)--> cancelled      '--(late)--> hedged at an idle parent
//!    '--(busy, failed)--> ended
//! ```
//!
//! A piece is requested only once its hash is known from a trusted signer, or after
//! [`PeerExchange::accept_untrusted_hashes`].
//!
//! A child keeps all its parents busy. It sends each up to two requests, one to be served and one
//! to wait. One or two parents on fast links get up to six together. The node's downloads share 32
//! requests, but each may have two. The parent with the shortest waits is asked first, so a slow
//! one gets less work. A request names up to sixteen pieces: first those that a client needs next,
//! then any.
//!
//! A request is *late* after four times the usual time of a piece. A transfer that has begun goes
//! on. One piece in twenty may be fetched twice, or two pieces of a small blob.

mod awaited;
mod expected;
pub(super) mod followers;
mod hasher;
mod in_order;
mod link;
mod standby;
mod zones;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_peer_client::Turn;
use darner_proto::id::{Host, HostId, Role, SigningKey};
use darner_proto::peer::Priority;
use darner_proto::piece_map::PieceRun;
use darner_proto::piece_set::PieceSet;
use darner_proto::rendezvous;
use darner_proto::scheduler::{FailureKind, Parent};

use super::{DownloadAction, DownloadCore, RequestEnd};
use expected::ExpectedHashes;
use link::{ParentLink, ParentStreamState};
use standby::StandbyParents;
use zones::ZoneState;
pub use zones::crosses_zones;

/// Pieces named by one request, and pieces ahead of a reader that are requested in order.
const REQUEST_WIDTH: u32 = 16;
/// Requests to one parent at once: one being sent and one waiting keep its uplink busy.
const PER_PARENT: u32 = 2;
/// Requests that a download shares among few and fast parents. One request keeps about one core
/// busy at each end. A parent serves four of one child, and queues two.
const FAST_REQUESTS: u32 = 6;
/// A parent gets one of those for each multiple of this rate, in bytes per second, at which it has
/// served a request.
const FAST_RATE: u64 = 50_000_000;
/// Concurrent requests of a node, shared evenly among its downloads: about as many as a node has
/// upload slots and queue entries. With more, parents are always busy and chance decides which
/// child is served.
const MAX_REQUESTS: u32 = 32;
/// At most one in this many pieces is hedged, but two of any content.
const HEDGE_DIVISOR: u32 = 20;
/// A request is late after four times the usual transfer time of a piece, within these bounds.
const LATE_AFTER: Range<Duration> = Duration::from_millis(250)..Duration::from_secs(10);
/// The same before any piece has been timed.
const FIRST_LATE_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct PeerExchange {
    links: BTreeMap<HostId, ParentLink>,
    standby: StandbyParents,
    /// When the first parent has turned out to have no piece hashes.
    lacks_hashes_since: Option<Duration>,
    requests: BTreeMap<u64, ParentRequest>,
    expected: ExpectedHashes,
    signers: Vec<(HostId, SigningKey)>,
    accepts_untrusted: bool,
    /// Differs from node to node, so that nodes do not all request the same pieces.
    offset: u64,
    /// The smoothed transfer time of a piece.
    piece_time: Option<Duration>,
    hedges_left: u32,
    /// The download is a window, and other nodes fetch the same pieces now.
    has_partners: bool,
    zone: ZoneState,
}

#[derive(Debug)]
struct ParentRequest {
    parent: HostId,
    stage: ParentRequestStage,
    /// The pieces that it may still deliver, in order of preference.
    pieces: Vec<u32>,
    priority: Priority,
    /// It duplicates a piece that is late at another parent.
    is_hedge: bool,
    /// All expected hashes are trusted.
    trusted: bool,
    sent_at: Duration,
    /// How many pieces the parent has chosen.
    run_length: u32,
    /// When it was sent, was answered, or last delivered a piece.
    progressed_at: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParentRequestStage {
    Queued,
    Receiving,
}

/// What to request from a parent next.
enum NextRequest {
    /// Pieces that are in no open request.
    New(Vec<u32>),
    /// Pieces that have been queued too long at another parent.
    Moved(Vec<u32>),
    /// A piece that the named parent is sending too slowly.
    Hedge(u32, HostId),
}

// The parents and what they offer.
impl PeerExchange {
    pub(super) fn new(core: &DownloadCore) -> Self {
        // FNV-1a. Any hash will do if it is the same in every run.
        let mix = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        Self {
            links: BTreeMap::new(),
            standby: StandbyParents::default(),
            lacks_hashes_since: None,
            requests: BTreeMap::new(),
            expected: ExpectedHashes::new(core.geometry.pieces()),
            signers: Vec::new(),
            accepts_untrusted: false,
            offset: core.me.as_str().bytes().fold(0xcbf2_9ce4_8422_2325, mix),
            piece_time: None,
            has_partners: false,
            hedges_left: (core.geometry.pieces() / HEDGE_DIVISOR).max(2),
            zone: ZoneState::new(core),
        }
    }

    pub(super) fn has_connected_parent(&self) -> bool {
        self.links.values().any(ParentLink::is_connected)
    }

    pub(super) fn has_answering_parent(&self) -> bool {
        let mut connected = self.links.values().filter(|link| link.is_connected());
        connected.any(|link| link.told.is_answered)
    }

    /// This node's turn among itself and the mirrors that it follows. Seeds have no clients that
    /// wait.
    pub(super) fn turn(&self, core: &DownloadCore) -> Turn {
        let rank = |host| rendezvous::rank(&core.id, host);
        let (mut turn, own) = (Turn::ALONE, rank(&core.me));
        for (id, link) in &self.links {
            let is_in_contact = link.stream == ParentStreamState::Open && link.told.is_answered;
            if is_in_contact && link.host.role != Role::Seed {
                turn.nodes += 1;
                turn.position += u32::from(rank(id) > own);
            }
        }
        turn
    }

    pub(super) fn has_failed(&self, parent: &HostId) -> bool {
        self.links
            .get(parent)
            .is_some_and(|link| !link.is_connected())
    }

    pub(super) fn accepts_untrusted_hashes(&self) -> bool {
        self.accepts_untrusted
    }

    pub(super) fn all_parents_announced(&self) -> bool {
        let mut connected = self.links.values().filter(|link| link.is_connected());
        connected.all(|link| !link.has.is_empty())
    }

    /// Whether all parents that hold the content have announced it, and no missing piece has a
    /// trusted hash.
    pub(super) fn holders_lack_trusted_hashes(&self) -> bool {
        let mut holders = self
            .links
            .values()
            .filter(|link| link.is_holder && link.is_connected());
        self.expected.known().is_empty()
            && holders.all(|link| !link.untrusted.is_empty() || link.lacks_hashes())
    }

    /// The scheduler's list replaces the one before, but a parent with requests in flight stays.
    /// Returns whether any parent is new.
    pub(super) fn set_parents(&mut self, core: &mut DownloadCore, parents: Vec<Parent>) -> bool {
        let parents = self.without_standby(core, parents);
        self.links.retain(|id, link| {
            let stays = match parents.iter().find(|parent| parent.host.id == *id) {
                // A host that restarted elsewhere is a new parent.
                Some(parent) => parent.host.address == link.host.address,
                None => link.in_flight > 0 || link.is_dropped() || link.is_owner,
            };
            if !stays {
                core.out.push(DownloadAction::Unsubscribe(id.clone()));
            }
            stays
        });
        let mut added = false;
        for (order, parent) in parents.into_iter().enumerate() {
            let id = parent.host.id.clone();
            added |= self.add_parent(core, parent.host, order);
            if let Some(link) = self.links.get_mut(&id) {
                (link.is_holder, link.is_owner) = (parent.complete, false);
            }
        }
        added
    }

    /// Returns whether the parent is new.
    pub(super) fn add_parent(&mut self, core: &mut DownloadCore, host: Host, order: usize) -> bool {
        if let Some(link) = self.links.get_mut(&host.id) {
            link.order = order;
            return false;
        }
        if host.id == core.me {
            return false;
        }
        let mut link = ParentLink::new(host, order, core.geometry.pieces());
        link.is_far = self.zone.is_far(&link.host);
        link.subscribe(core);
        self.links.insert(link.host.id.clone(), link);
        true
    }

    /// If the trusted signers have changed, resubscribes to the parents that sent untrusted hashes.
    /// Returns whether they have.
    pub(super) fn set_signers(
        &mut self,
        core: &mut DownloadCore,
        signers: Vec<(HostId, SigningKey)>,
    ) -> bool {
        if self.signers == signers {
            return false;
        }
        self.signers = signers;
        for (id, link) in &mut self.links {
            if !std::mem::take(&mut link.untrusted).is_empty() {
                core.out.push(DownloadAction::Unsubscribe(id.clone()));
                link.subscribe(core);
            }
        }
        true
    }

    /// Returns whether the parent has received more bytes, which counts as progress.
    pub(super) fn offered(
        &mut self,
        core: &DownloadCore,
        parent: &HostId,
        available: &[Range<u32>],
        runs: Vec<(Arc<PieceRun>, bool)>,
        received_bytes: u64,
    ) -> bool {
        let Some(link) = self.links.get_mut(parent) else {
            return false;
        };
        link.told.is_answered = true;
        link.has_sent_hashes |= !runs.is_empty();
        let progressed = received_bytes > link.received_bytes;
        link.received_bytes = link.received_bytes.max(received_bytes);
        if link.is_dropped() {
            return progressed;
        }
        let first_kept = link.position.map_or(0, |position| position.first_kept);
        for range in available {
            link.has
                .insert_beyond(range.start.max(first_kept)..range.end, &core.held);
        }
        for (run, trusted) in runs {
            link.is_source |= trusted && run.signer == *parent;
            for index in run.indexes().filter(|index| !core.held.contains(*index)) {
                if trusted || self.accepts_untrusted {
                    self.expected.learn(index, &run, trusted);
                } else {
                    link.untrusted.insert(index, run.clone());
                }
            }
        }
        progressed
    }

    /// Falls back to untrusted hashes, if there are any. The whole digest decides in the end.
    pub(super) fn accept_untrusted_hashes(&mut self, core: &mut DownloadCore) {
        if self.links.values().all(|link| link.untrusted.is_empty()) {
            return;
        }
        self.accepts_untrusted = true;
        core.out.push(DownloadAction::MarkUntrusted);
        let mut links: Vec<_> = self.links.values_mut().collect();
        links.sort_by_key(|link| link.order);
        for link in links {
            for (index, run) in std::mem::take(&mut link.untrusted) {
                self.expected.learn(index, &run, false);
            }
        }
    }

    /// Returns whether a parent that was in use has failed.
    pub(super) fn link_closed(
        &mut self,
        core: &mut DownloadCore,
        parent: &HostId,
        failure: Option<FailureKind>,
    ) -> bool {
        let Some(link) = self.links.get_mut(parent).filter(|link| !link.is_dropped()) else {
            return false;
        };
        match failure {
            Some(FailureKind::NotHeld) if link.is_owner && !core.is_guest() => {
                drop(self.links.remove(parent))
            }
            None => link.stream = ParentStreamState::Done,
            Some(kind) => link.stream_failed(core, kind),
        }
        failure.is_some()
    }

    pub(super) fn reopen_streams(&mut self, core: &mut DownloadCore) {
        for link in self.links.values_mut() {
            if link.is_retry_due(core.now) {
                link.subscribe(core);
            }
        }
    }

    /// Cancels all requests and closes all streams.
    pub(super) fn close(&mut self, core: &mut DownloadCore) {
        self.standby = StandbyParents::default();
        let requests = std::mem::take(&mut self.requests).into_keys();
        core.out.extend(requests.map(DownloadAction::CancelFetch));
        let parents = std::mem::take(&mut self.links).into_keys();
        core.out.extend(parents.map(DownloadAction::Unsubscribe));
    }
}

// Sending requests.
impl PeerExchange {
    /// When the next busy parent can be retried.
    pub(super) fn next_retry(&self, now: Duration) -> Option<Duration> {
        let busy = self.links.values().map(|link| link.busy_until);
        busy.filter(|until| *until > now).min()
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Whether the limits allow no further request.
    pub(super) fn is_saturated(&self, core: &DownloadCore) -> bool {
        self.requests.len() >= request_limit(core)
            || !self.links.values().any(|link| link.can_be_asked(core.now))
    }

    /// Sends as many requests as are useful. The `leased` pieces come from upstream.
    pub(super) fn request_pieces(&mut self, core: &mut DownloadCore, leased: Vec<Range<u32>>) {
        let mut taken = core.held.clone();
        taken.union(core.demand.urgent());
        if let Some(allowed) = core.demand.allowed() {
            taken.union(&allowed.complement());
        }
        taken.insert_range(core.end_of_room()..u32::MAX);
        for range in leased {
            taken.insert_range(range);
        }
        for index in self.requests.values().flat_map(|request| &request.pieces) {
            taken.insert(*index);
        }
        self.update_partners(core);
        self.update_zone(core);
        // A bounded loop, because a new request may cancel another.
        for _ in self.requests.len()..request_limit(core) {
            let Some((parent, next)) = self.next_request(core, &taken) else {
                return;
            };
            let is_hedge = matches!(next, NextRequest::Hedge(..));
            let pieces = match next {
                NextRequest::New(pieces) => pieces,
                NextRequest::Moved(pieces) => {
                    self.give_up_waiting(core, &pieces);
                    pieces
                }
                NextRequest::Hedge(index, slow) => {
                    self.hedges_left -= 1;
                    if let Some(link) = self.links.get_mut(&slow) {
                        link.mark_slow(core);
                    }
                    vec![index]
                }
            };
            for index in &pieces {
                taken.insert(*index);
            }
            self.send(core, parent, pieces, is_hedge);
        }
    }

    fn next_request(&self, core: &DownloadCore, taken: &PieceSet) -> Option<(HostId, NextRequest)> {
        let mut fresh = self.best_parents(core.now, |link| !link.has.is_subset(taken));
        if core.window.is_some() && !fresh.is_empty() {
            self.choose_for_window(core, taken, &mut fresh);
        }
        let new = fresh
            .into_iter()
            .find_map(|link| Some((link, self.new_pieces(core, link, taken)?)));
        let (link, next) = new.or_else(|| self.late_pieces(core))?;
        Some((link.host.id.clone(), next))
    }

    /// The selected parents that can be asked now, the best first.
    fn best_parents(
        &self,
        now: Duration,
        select: impl Fn(&ParentLink) -> bool,
    ) -> Vec<&ParentLink> {
        let usable = self.links.values().filter(|link| link.can_be_asked(now));
        let mut links: Vec<_> = usable.filter(|link| select(link)).collect();
        links.sort_by_key(|link| link.rank());
        links
    }

    /// An idle parent that has pieces which are late at another.
    fn late_pieces(&self, core: &DownloadCore) -> Option<(&ParentLink, NextRequest)> {
        let now = core.now;
        let stages = [ParentRequestStage::Queued, ParentRequestStage::Receiving];
        stages
            .into_iter()
            .find_map(|stage| self.late_requests(now, stage).next())?;
        let mut idle = self.best_parents(now, |link| link.in_flight == 0);
        if self.is_in_order(core) {
            self.choose_for_late_pieces(now, &mut idle);
        }
        let moved = idle
            .iter()
            .find_map(|link| Some((*link, self.moved_pieces(core, link)?)));
        moved.or_else(|| {
            idle.iter()
                .find_map(|link| Some((*link, self.hedged_piece(core, link)?)))
        })
    }

    /// Pieces of `link` that are not `taken`: first those that readers need next, then any.
    fn new_pieces(
        &self,
        core: &DownloadCore,
        link: &ParentLink,
        taken: &PieceSet,
    ) -> Option<NextRequest> {
        let mut useful = link.has.clone();
        useful.subtract(taken);
        useful.intersect(self.expected.known());
        self.keep_in_zone(core, link, &mut useful);
        if let Some(window) = core.window.as_ref().filter(|_| self.is_in_order(core)) {
            return self
                .first_pieces(link, &useful, window.step(core.geometry))
                .map(NextRequest::New);
        }
        // With few useful pieces, one request must not name them all. A source gets a wide choice:
        // no other parent has its new pieces, and only it knows which are still unsent.
        let width = if link.is_source || link.is_holder && core.window.is_some() {
            REQUEST_WIDTH
        } else {
            (useful.len() / (self.links.len() as u32 * PER_PARENT)).clamp(1, REQUEST_WIDTH)
        } as usize;
        // The offset counts useful pieces: they are often a narrow range, which most offsets into
        // the content miss.
        let offset = self.offset.checked_rem(u64::from(useful.len()))? as usize;
        let near = core
            .demand
            .cursors()
            .flat_map(|cursor| useful.range(cursor..cursor.saturating_add(REQUEST_WIDTH)));
        let mut near = near.peekable();
        // The choice serves the exchange between children. A node without neighbours gains nothing
        // by it, and its client would wait to the end for a piece that the parent has sent before.
        let connected = self.links.values().filter(|link| link.is_connected());
        let is_in_order = near.peek().is_some() && connected.count() == 1;
        let any = [offset, 0]
            .into_iter()
            .filter(|_| !is_in_order)
            .flat_map(|from| useful.some_from(from, width));
        let mut pieces = Vec::with_capacity(width);
        for index in near.chain(any) {
            if !pieces.contains(&index) {
                pieces.push(index);
            }
            if pieces.len() == width {
                break;
            }
        }
        Some(NextRequest::New(pieces))
    }

    /// The pieces of a `late` request that `link` may send instead. Far parents are mostly idle, so
    /// without the zone's rules they would get every request that waits at a busy near parent.
    fn replaceable_pieces(
        &self,
        core: &DownloadCore,
        link: &ParentLink,
        late: &ParentRequest,
    ) -> Vec<u32> {
        let mut offered = PieceSet::empty(core.geometry.pieces());
        for index in &late.pieces {
            offered.insert(*index);
        }
        offered.intersect(&link.has);
        if link.is_far {
            self.keep_in_zone(core, link, &mut offered);
        }
        let pieces = late.pieces.iter().copied();
        pieces.filter(|index| offered.contains(*index)).collect()
    }

    fn moved_pieces(&self, core: &DownloadCore, link: &ParentLink) -> Option<NextRequest> {
        self.late_requests(core.now, ParentRequestStage::Queued)
            .filter(|late| {
                core.now >= late.progressed_at + self.late_after().min(2 * link.queue_time)
            })
            .find_map(|late| {
                let pieces = self.replaceable_pieces(core, link, late);
                (!pieces.is_empty()).then_some(NextRequest::Moved(pieces))
            })
    }

    fn hedged_piece(&self, core: &DownloadCore, link: &ParentLink) -> Option<NextRequest> {
        let is_hedged = |index: &u32| {
            self.requests
                .values()
                .filter(|one| one.pieces.contains(index))
                .count()
                > 1
        };
        let late = self.late_requests(core.now, ParentRequestStage::Receiving);
        late.filter(|late| self.hedges_left > 0 && !late.is_hedge)
            .find_map(|late| {
                let pieces = self.replaceable_pieces(core, link, late);
                let index = pieces.iter().find(|index| !is_hedged(index))?;
                Some(NextRequest::Hedge(*index, late.parent.clone()))
            })
    }

    fn late_after(&self) -> Duration {
        self.piece_time
            .map_or(FIRST_LATE_AFTER, |time| time * 4)
            .clamp(LATE_AFTER.start, LATE_AFTER.end)
    }

    fn late_requests(
        &self,
        now: Duration,
        stage: ParentRequestStage,
    ) -> impl Iterator<Item = &ParentRequest> {
        let timeout = self
            .late_after_in_window(stage)
            .unwrap_or_else(|| self.late_after());
        self.requests
            .values()
            .filter(move |request| request.stage == stage && now >= request.progressed_at + timeout)
    }

    /// Takes `pieces` out of the late requests. The wait counts as queue time, so that two silent
    /// parents do not trade the pieces forever while a third has them.
    fn give_up_waiting(&mut self, core: &mut DownloadCore, pieces: &[u32]) {
        let late: Vec<_> = self
            .late_requests(core.now, ParentRequestStage::Queued)
            .filter(|late| late.pieces.iter().any(|index| pieces.contains(index)))
            .map(|late| (late.parent.clone(), core.now - late.progressed_at))
            .collect();
        for (parent, waited) in late {
            if let Some(link) = self.links.get_mut(&parent) {
                link.dequeued(waited);
                link.set_pace(core.now, waited);
            }
        }
        self.unqueue(core, |index| pieces.contains(&index));
    }

    fn send(&mut self, core: &mut DownloadCore, parent: HostId, pieces: Vec<u32>, is_hedge: bool) {
        let Some(link) = self.links.get_mut(&parent) else {
            return;
        };
        link.in_flight += 1;
        link.response_time = None;
        let with_hash = |index: &u32| Some((*index, self.expected.get(*index)?.clone()));
        let mut want: Vec<_> = pieces.iter().filter_map(with_hash).collect();
        want.sort_unstable_by_key(|(index, _)| *index);
        let (number, priority) = (core.number(), core.demand.priority_of(&pieces));
        core.out.push(DownloadAction::Fetch {
            request: number,
            parent: link.host.clone(),
            want,
            priority,
        });
        let request = ParentRequest {
            parent,
            stage: ParentRequestStage::Queued,
            trusted: self.expected.are_trusted(&pieces),
            pieces,
            priority,
            is_hedge,
            sent_at: core.now,
            run_length: 0,
            progressed_at: core.now,
        };
        self.requests.insert(number, request);
    }
}

// Responses.
impl PeerExchange {
    /// The parent is sending `pieces`. The other pieces of the request are free for other requests.
    pub(super) fn chosen(&mut self, core: &mut DownloadCore, number: u64, pieces: Range<u32>) {
        let missing: Vec<_> = pieces
            .clone()
            .filter(|index| !core.held.contains(*index))
            .collect();
        let is_arriving = |index: &u32| {
            let mut requests = self.requests.values();
            requests
                .any(|one| one.stage == ParentRequestStage::Receiving && one.pieces.contains(index))
        };
        let is_redundant = missing.iter().all(is_arriving);
        let Some(request) = self.requests.get_mut(&number) else {
            return;
        };
        // Another parent was faster: a new request is cheaper than receiving the pieces twice.
        if is_redundant && !request.is_hedge {
            return self.cancel(core, number);
        }
        if let Some(link) = self.links.get_mut(&request.parent) {
            link.dequeued(core.now.saturating_sub(request.progressed_at));
        }
        request.stage = ParentRequestStage::Receiving;
        request.pieces = missing;
        request.run_length = pieces.len() as u32;
        request.progressed_at = core.now;
        self.unqueue(core, |index| pieces.contains(&index));
    }

    /// Times a piece that is now held, from any source, and forgets it everywhere.
    pub(super) fn piece_arrived(&mut self, core: &mut DownloadCore, index: u32) {
        let mut last_progress = None;
        for request in self.requests.values_mut() {
            if request.stage == ParentRequestStage::Receiving && request.pieces.contains(&index) {
                request.pieces.retain(|one| *one != index);
                last_progress = last_progress.max(Some(request.progressed_at));
                request.progressed_at = core.now;
                if let Some(link) = self.links.get(&request.parent) {
                    self.zone.delivered(link, index);
                }
            }
        }
        if let Some(took) = last_progress.map(|at| core.now.saturating_sub(at)) {
            self.piece_time = Some(smoothed(self.piece_time.unwrap_or(took), took));
        }
        self.standby.piece_arrived();
        self.unqueue(core, |one| one == index);
        self.expected.forget(index);
        for link in self.links.values_mut() {
            link.has.remove(index);
            link.untrusted.remove(&index);
        }
    }

    /// Returns `false` if the request was cancelled before.
    pub(super) fn request_ended(
        &mut self,
        core: &mut DownloadCore,
        number: u64,
        end: RequestEnd,
    ) -> bool {
        let Some(request) = self.requests.remove(&number) else {
            return false;
        };
        let parents = self.links.len() as u32;
        let Some(link) = self.links.get_mut(&request.parent) else {
            return true;
        };
        link.in_flight = link.in_flight.saturating_sub(1);
        match end {
            RequestEnd::Done => {
                let took = core.now.saturating_sub(request.sent_at);
                link.request_done(took);
                link.max_in_flight = parent_limit(
                    u64::from(request.run_length) * core.geometry.piece_length(),
                    took,
                    parents,
                );
                link.set_pace(core.now, took / request.run_length.max(1));
            }
            RequestEnd::Busy { again } => link.back_off(core.now, again),
            RequestEnd::Failed(FailureKind::NotHeld) => link.lacks(core, &request.pieces),
            // The hash may be the wrong one, so the parent is only asked to verify its copy.
            RequestEnd::Failed(FailureKind::WrongBytes) if !request.trusted => {
                core.out
                    .push(DownloadAction::ReportCorrupt(Host::clone(&link.host)));
                link.lacks(core, &request.pieces);
            }
            RequestEnd::Failed(kind) => link.strike(core, kind),
        }
        true
    }

    /// Removes the selected pieces from all queued requests, and cancels those that become empty.
    fn unqueue(&mut self, core: &mut DownloadCore, select: impl Fn(u32) -> bool) {
        self.unqueue_at(core, |_, index| select(index));
    }

    /// The same, by parent and piece.
    fn unqueue_at(&mut self, core: &mut DownloadCore, select: impl Fn(&HostId, u32) -> bool) {
        let mut empty = Vec::new();
        for (number, request) in &mut self.requests {
            if request.stage == ParentRequestStage::Queued {
                request
                    .pieces
                    .retain(|index| !select(&request.parent, *index));
                empty.extend(request.pieces.is_empty().then_some(*number));
            }
        }
        for number in empty {
            self.cancel(core, number);
        }
    }

    fn cancel(&mut self, core: &mut DownloadCore, number: u64) {
        let request = self.requests.remove(&number);
        if let Some(link) = request.and_then(|request| self.links.get_mut(&request.parent)) {
            link.in_flight = link.in_flight.saturating_sub(1);
        }
        core.out.push(DownloadAction::CancelFetch(number));
    }
}

/// The download's share of the node's concurrent requests.
fn request_limit(core: &DownloadCore) -> usize {
    if core.demand.is_low_priority(core.now) {
        1
    } else {
        (MAX_REQUESTS / core.demand.downloads.max(1)).max(PER_PARENT) as usize
    }
}

/// The concurrent requests for one of a download's `parents`, whose last request has brought
/// `bytes`.
fn parent_limit(bytes: u64, took: Duration, parents: u32) -> u32 {
    let rate = (bytes * 1_000_000)
        .checked_div(took.as_micros() as u64)
        .unwrap_or(0);
    ((rate / FAST_RATE) as u32)
        .min(FAST_REQUESTS / parents)
        .max(PER_PARENT)
}

/// A moving average in which the new sample has a weight of a quarter.
fn smoothed(average: Duration, sample: Duration) -> Duration {
    (average * 3 + sample) / 4
}
