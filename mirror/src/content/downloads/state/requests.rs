//! Tracks running requests to parents, and finds the late ones.
//!
//! ```text
//! Waiting (names a reservation) --chosen--> Receiving (exactly these) --> ended
//!    |--(asked for elsewhere, or chosen there first)--> given up
//!    +--(busy, failed)--> ended
//! ```

mod table;

use std::ops::Range;
use std::time::Duration;

use darner_proto::id::HostId;
use darner_proto::scheduler::FailureKind;

use super::links::ParentLink;
use super::{DownloadAction, DownloadState, RequestEnd, SessionInput};
pub(super) use table::ParentRequests;

/// At most 5 % of the pieces are hedged, but small content may have `LEAST_HEDGED`.
const HEDGED_PART: u32 = 20;
const LEAST_HEDGED: u32 = 2;
/// A piece is hedged after four times the usual piece transfer time, within these bounds.
const HEDGE_SOONEST: Duration = Duration::from_millis(250);
const HEDGE_LATEST: Duration = Duration::from_secs(10);
/// The hedge delay before any piece has been timed.
const HEDGE_UNKNOWN: Duration = Duration::from_secs(2);
/// The backoff for a busy parent that names no delay: about the transfer time of one run. It doubles while the parent
/// stays busy.
const BUSY_PAUSE: Duration = Duration::from_millis(5);
/// The longest backoff, whatever delay the parent names.
const LONGEST_BUSY: Duration = Duration::from_millis(500);
/// A new measurement has a weight of 1/`SMOOTHING` in moving averages.
pub(super) const SMOOTHING: u32 = 4;

/// A request to a parent.
#[derive(Debug)]
pub(super) struct ParentRequest {
    pub(super) parent: HostId,
    pub(super) stage: ParentRequestStage,
    pub(super) manner: ParentRequestKind,
    /// All expected hashes are trusted.
    pub(super) vouched: bool,
    /// When it was sent, was answered, or last delivered a piece.
    pub(super) moved_at: Duration,
}

/// The kind of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ParentRequestKind {
    /// It waits in the parent's queue.
    Queued,
    /// It waits in the queue too, and duplicates a piece that is late at another parent.
    Hedge,
    /// A probe: the parent sends at once or refuses. Its pieces stay queued at another parent.
    Probe,
}

/// How far a request is.
#[derive(Debug)]
pub(super) enum ParentRequestStage {
    /// The parent may choose among these, in this order of preference.
    Waiting(ParentRequestPieces),
    /// The parent is sending these; pieces are removed as they arrive.
    Receiving(ParentRequestPieces),
}

/// The pieces of a request. Every arriving piece is looked up in every request and nearly always misses, so a bit
/// filter answers first.
#[derive(Debug)]
pub(super) struct ParentRequestPieces {
    indexes: Vec<u32>,
    /// One bit for each `index % 64`. Bits of removed pieces stay set.
    digits: u64,
}

impl ParentRequestPieces {
    fn digits_of(indexes: &[u32]) -> u64 {
        indexes
            .iter()
            .fold(0, |bits, index| bits | 1 << (index % 64))
    }

    pub(super) fn indexes(&self) -> &[u32] {
        &self.indexes
    }

    fn contains(&self, index: u32) -> bool {
        self.digits >> (index % 64) & 1 != 0 && self.indexes.contains(&index)
    }

    /// Removes `indexes`. Returns whether that emptied the list.
    fn remove(&mut self, indexes: &[u32], digits: u64) -> bool {
        if self.digits & digits == 0 {
            return false;
        }
        let before = self.indexes.len();
        self.indexes.retain(|index| !indexes.contains(index));
        self.indexes.len() < before && self.indexes.is_empty()
    }
}

impl From<Vec<u32>> for ParentRequestPieces {
    fn from(indexes: Vec<u32>) -> Self {
        let digits = Self::digits_of(&indexes);
        Self { indexes, digits }
    }
}

impl ParentRequest {
    /// Whether this is an unanswered probe.
    pub(super) fn is_pending_probe(&self) -> bool {
        self.manner == ParentRequestKind::Probe
            && matches!(self.stage, ParentRequestStage::Waiting(_))
    }

    /// The pieces that it may deliver.
    pub(super) fn pieces(&self) -> impl Iterator<Item = u32> + '_ {
        let (ParentRequestStage::Waiting(pieces) | ParentRequestStage::Receiving(pieces)) =
            &self.stage;
        pieces.indexes.iter().copied()
    }
}

impl DownloadState {
    /// The parent is sending `pieces`. Releases the rest of its reservation, and removes these from other reservations.
    pub(super) fn chosen(
        &mut self,
        now: Duration,
        number: u64,
        pieces: &Range<u32>,
        out: &mut Vec<DownloadAction>,
    ) {
        let on_its_way = |index: u32| {
            let receiving = |request: &&ParentRequest| {
                matches!(request.stage, ParentRequestStage::Receiving(_))
            };
            let mut others = self.requests.values().filter(receiving);
            self.held.contains(index) || others.any(|one| one.pieces().any(|at| at == index))
        };
        let needed: Vec<_> = pieces.clone().filter(|at| !on_its_way(*at)).collect();
        let Some(request) = self.requests.get_mut(number) else {
            return;
        };
        // Another parent was faster: a new request is cheaper than receiving the pieces twice.
        let manner = request.manner;
        if needed.is_empty() && manner != ParentRequestKind::Hedge {
            return self.cancel_request(number, out);
        }
        let left = pieces.clone().filter(|at| !self.held.contains(*at));
        request.stage = ParentRequestStage::Receiving(left.collect::<Vec<_>>().into());
        let waited = now.saturating_sub(request.moved_at);
        request.moved_at = now;
        if manner == ParentRequestKind::Probe {
            self.elsewhere.found();
        }
        if let Some(link) = self.links.get_mut(&request.parent) {
            link.answered(waited);
        }
        let all: Vec<_> = pieces.clone().collect();
        self.release_reservations(&all, out);
    }

    /// Times an arrived piece and removes it from all requests.
    pub(super) fn arrived(&mut self, now: Duration, index: u32, out: &mut Vec<DownloadAction>) {
        let mut took = None;
        for request in self.requests.values_mut() {
            if let ParentRequestStage::Receiving(pieces) = &mut request.stage
                && pieces.contains(index)
            {
                pieces.indexes.retain(|one| *one != index);
                let time = now.saturating_sub(request.moved_at);
                took = Some(took.map_or(time, |least: Duration| least.min(time)));
                request.moved_at = now;
            }
        }
        if let Some(took) = took {
            let before = self.piece_time.unwrap_or(took);
            self.piece_time = Some((before * (SMOOTHING - 1) + took) / SMOOTHING);
        }
        self.release_reservations(&[index], out);
    }

    pub(super) fn request_ended(
        &mut self,
        now: Duration,
        request: u64,
        end: RequestEnd,
        out: &mut Vec<DownloadAction>,
    ) {
        let Some(request) = self.requests.remove(request) else {
            return;
        };
        if request.is_pending_probe() {
            self.elsewhere.refused(now);
        }
        let ParentRequest {
            parent,
            stage,
            manner,
            vouched,
            ..
        } = request;
        let end = match end {
            // A mismatch with an untrusted hash does not show that the parent is at fault.
            RequestEnd::Failed(FailureKind::WrongBytes) if !vouched => {
                RequestEnd::Failed(FailureKind::NotHeld)
            }
            end => end,
        };
        if let Some(link) = self.links.get_mut(&parent) {
            link.in_flight = link.in_flight.saturating_sub(1);
            match end {
                RequestEnd::Done => {
                    link.strikes = 0;
                    link.slow = false;
                }
                RequestEnd::Busy { .. } if manner == ParentRequestKind::Probe => {
                    link.refused_at = now
                }
                RequestEnd::Busy { again } => {
                    link.passed_over = 0;
                    let pause = BUSY_PAUSE * 2u32.pow(link.busy.min(6));
                    // Honour the parent's delay the first time; then back off, to avoid a busy loop.
                    let least = if link.busy == 0 {
                        Duration::ZERO
                    } else {
                        pause
                    };
                    link.busy += 1;
                    let pause = again.unwrap_or(pause).max(least).min(LONGEST_BUSY);
                    link.busy_until = now + pause;
                    self.busy_until = self.busy_until.max(link.busy_until);
                }
                RequestEnd::Failed(FailureKind::NotHeld) => {
                    let (ParentRequestStage::Waiting(pieces)
                    | ParentRequestStage::Receiving(pieces)) = stage;
                    for index in pieces.indexes {
                        link.has.remove(index);
                    }
                }
                RequestEnd::Failed(_) => {}
            }
        }
        match end {
            RequestEnd::Done => {}
            // The parent has the pieces, and a queue: its uplink is slow or limited, and a read of the registry would
            // be one too many.
            RequestEnd::Busy { .. } if self.lease.is_none() => self.waiting(now),
            RequestEnd::Busy { .. } => {}
            RequestEnd::Failed(kind) => self.strike(now, &parent, kind, out),
        }
    }

    /// These pieces are about to be requested elsewhere. Marks the parents that left them unanswered for too long.
    pub(super) fn pass_over(&mut self, now: Duration, pieces: &[u32]) {
        let deadline = self.hedge_after();
        for request in self.requests.values() {
            let ParentRequestStage::Waiting(want) = &request.stage else {
                continue;
            };
            let late = now.saturating_sub(request.moved_at) >= deadline;
            if late
                && want.indexes.iter().any(|index| pieces.contains(index))
                && let Some(link) = self.links.get_mut(&request.parent)
            {
                link.passed_over = link.passed_over.saturating_add(1);
            }
        }
    }

    /// Marks the parent of a late piece as slow, so that it is asked last, and reports it so that the scheduler can
    /// replace it.
    pub(super) fn hedged(&mut self, index: u32, out: &mut Vec<DownloadAction>) {
        self.hedges += 1;
        let late = self.requests.values().find(|request| {
            matches!(request.stage, ParentRequestStage::Receiving(_))
                && request.pieces().any(|at| at == index)
        });
        let Some(parent) = late.map(|late| late.parent.clone()) else {
            return;
        };
        if let Some(link) = self.links.get_mut(&parent)
            && !std::mem::replace(&mut link.slow, true)
        {
            let slow = SessionInput::ParentFailed(self.id, parent, FailureKind::Slow);
            out.push(DownloadAction::Tell(slow));
        }
    }

    /// A piece that is late at another parent and that the idle `link` has. A budget limits how much of the content is
    /// downloaded twice.
    pub(super) fn hedge(&self, now: Duration, link: &ParentLink) -> Option<u32> {
        let budget = (self.geometry.pieces() / HEDGED_PART).max(LEAST_HEDGED);
        if self.hedges >= budget {
            return None;
        }
        let deadline = self.hedge_after();
        let late = |request: &&ParentRequest| {
            request.manner != ParentRequestKind::Hedge
                && request.parent != link.host.id
                && matches!(request.stage, ParentRequestStage::Receiving(_))
                && now.saturating_sub(request.moved_at) >= deadline
        };
        let twice = |index: &u32| {
            let with = |request: &&ParentRequest| request.pieces().any(|one| one == *index);
            self.requests.values().filter(with).count() > 1
        };
        let late = self.requests.values().filter(late);
        late.flat_map(ParentRequest::pieces)
            .find(|index| link.has.contains(*index) && !twice(index))
    }

    /// How long a piece may be on its way before it is asked for elsewhere too.
    pub(super) fn hedge_after(&self) -> Duration {
        let observed = self.piece_time.map_or(HEDGE_UNKNOWN, |time| time * 4);
        observed.clamp(HEDGE_SOONEST, HEDGE_LATEST)
    }

    /// Removes `pieces` from all reservations, and cancels requests that become empty.
    pub(super) fn release_reservations(&mut self, pieces: &[u32], out: &mut Vec<DownloadAction>) {
        let mut empty = Vec::new();
        let digits = ParentRequestPieces::digits_of(pieces);
        for (number, request) in self.requests.iter_mut() {
            if let ParentRequestStage::Waiting(want) = &mut request.stage
                && want.remove(pieces, digits)
            {
                empty.push(number);
            }
        }
        for number in empty {
            self.cancel_request(number, out);
        }
    }

    /// Cancels a request without penalising its parent.
    pub(super) fn cancel_request(&mut self, number: u64, out: &mut Vec<DownloadAction>) {
        if let Some(request) = self.requests.remove(number) {
            if let Some(link) = self.links.get_mut(&request.parent) {
                link.in_flight = link.in_flight.saturating_sub(1);
            }
            out.push(DownloadAction::CancelFetch(number));
        }
    }
}
