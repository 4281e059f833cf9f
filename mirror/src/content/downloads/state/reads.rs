//! The upstream reads of a lease: how the leased pieces are cut into requests.

mod streams;

use std::collections::BTreeSet;
use std::ops::Range;

use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::ReturnReason;

use super::lease::{LeaseExtent, SELF_GRANTED};
use super::{
    DownloadAction, DownloadState, Duration, NodeUpstreamTotals, SessionInput, SourceFailure,
};
pub(super) use streams::ReadParallelism;

/// The minimum and maximum size of a full range request, which also has at least `READ_PIECES` pieces: few requests per
/// blob, and a broken one costs little. The size grows with the registry's latency.
const READ_BYTES: (u64, u64) = (16 << 20, 64 << 20);
const READ_PIECES: u32 = 16;
/// The minimum pieces per request, unless the bandwidth-delay product is more. Parallel requests shrink to this near
/// the end, so that a sequential client is left waiting for a few pieces and not for whole requests.
const LAST_PIECES: u32 = 2;
/// A read is nearly over when it has this many bytes or pieces left, or less than the bandwidth-delay product. The next
/// request is sent then, to hide its latency.
const NEARLY_OVER: u64 = 4 << 20;
const NEARLY_OVER_PIECES: u32 = 4;

/// The most pieces that only this node may have while children wait. It bounds what must be read again if this node
/// dies, and is enough to keep its uplink busy.
const MAX_LEAD: u32 = 64;
/// The backoff for additional reads after the registry had no free connection slot.
const NO_SLOT_BACKOFF: Duration = Duration::from_millis(500);
/// The backoff after the registry refused an additional read, as those that limit connections do.
const REFUSED_BACKOFF: Duration = Duration::from_secs(30);
/// How long a file's lease holder waits for the URL. A node that wants the file subscribes within moments and sends it.
const SUPPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// Reading resumes if no child has taken a piece for this long.
const LEAD_TIMEOUT: Duration = Duration::from_secs(1);

/// Tracks the pieces read from upstream that have no second copy yet.
#[derive(Debug)]
pub(super) struct UnreplicatedPieces {
    /// Read here, and not yet sent to any child.
    alone: PieceSet,
    children: u32,
    copied_at: Duration,
}

impl UnreplicatedPieces {
    pub(super) fn new(pieces: u32) -> Self {
        Self {
            alone: PieceSet::empty(pieces),
            children: 0,
            copied_at: Duration::ZERO,
        }
    }

    pub(super) fn read(&mut self, index: u32) {
        self.alone.insert(index);
    }

    pub(super) fn copied(&mut self, now: Duration, pieces: Range<u32>) {
        for index in pieces {
            self.alone.remove(index);
        }
        self.copied_at = now;
    }

    pub(super) fn followed(&mut self, children: u32) {
        self.children = children;
    }

    /// Whether reading pauses until children catch up.
    fn is_long(&self, now: Duration) -> bool {
        self.children > 0
            && self.alone.len() >= MAX_LEAD
            && now.saturating_sub(self.copied_at) < LEAD_TIMEOUT
    }
}

/// A read in progress.
#[derive(Debug)]
pub(super) struct RunningRangeRead {
    pieces: Range<u32>,
    asked_at: Duration,
    /// When the registry answered, and after how long.
    answered: Option<(Duration, Duration)>,
}

impl RunningRangeRead {
    pub(super) fn pieces(&self) -> Range<u32> {
        self.pieces.clone()
    }

    /// Whether the lease that now has `ranges` still covers the read.
    pub(super) fn is_within(&self, ranges: &[Range<u32>]) -> bool {
        ranges
            .iter()
            .any(|range| range.start <= self.pieces.start && self.pieces.end <= range.end)
    }
}

impl DownloadState {
    /// Starts as many reads as the lease and the connection limit allow.
    pub(super) fn begin_reads(&mut self, now: Duration, out: &mut Vec<DownloadAction>) {
        let Some(lease) = &self.lease else { return };
        if self.lead.is_long(now) || self.sources.is_empty() {
            return;
        }
        let mut open = PieceSet::empty(self.geometry.pieces());
        for range in &lease.ranges {
            open.insert_range(range.clone());
        }
        open.subtract(&self.held);
        for read in self.reads.values() {
            for index in read.pieces.clone() {
                open.remove(index);
            }
        }
        let mut left = open.len();
        for (awaited, run) in self.in_order(&open) {
            let mut start = run.start;
            while start < run.end && self.may_read_more(now, awaited && start == run.start) {
                let end = self.end_of_read(start, run.end, left);
                left -= end - start;
                let read = self.number();
                let beside = !self.reads.is_empty();
                let begun = RunningRangeRead {
                    pieces: start..end,
                    asked_at: now,
                    answered: None,
                };
                self.reads.insert(read, begun);
                out.push(DownloadAction::Read {
                    read,
                    pieces: start..end,
                    sources: self.sources.clone(),
                    beside,
                });
                start = end;
            }
        }
    }

    /// The open pieces in reading order: first the runs at clients' positions (flagged), then the rest from the start.
    /// Otherwise a client that reads the end of a large archive or table first would wait for all of it.
    fn in_order(&self, open: &PieceSet) -> Vec<(bool, Range<u32>)> {
        let awaited: BTreeSet<_> = self.cursors.values().copied().collect();
        let mut order = Vec::new();
        for run in open.runs() {
            let mut start = run.start;
            let cuts = awaited.range(run.start + 1..run.end).copied();
            for end in cuts.chain([run.end]) {
                order.push((awaited.contains(&start), start..end));
                start = end;
            }
        }
        order.sort_by_key(|(awaited, run)| (!awaited, run.start));
        order
    }

    /// Whether another read may start. A read at a client's position gets one extra connection, so that it does not
    /// wait behind the others.
    fn may_read_more(&self, now: Duration, awaited: bool) -> bool {
        if self.ranged != Some(true) || self.gives_way || now < self.no_extra_read_until {
            return self.reads.is_empty();
        }
        let allowed = self.streams.allowed() + usize::from(awaited);
        self.full_reads() < allowed && self.reads.len() < streams::MOST
    }

    /// Reads that are not nearly over.
    fn full_reads(&self) -> usize {
        let missing = |read: &RunningRangeRead| {
            let pieces = read.pieces.clone();
            pieces.filter(|index| !self.held.contains(*index)).count()
        };
        let reads = self.reads.values();
        let few = self.geometry.pieces_in(NEARLY_OVER.max(self.ahead));
        let few = few.max(NEARLY_OVER_PIECES);
        reads.filter(|read| missing(read) > few as usize).count()
    }

    /// Updates the estimate of the bandwidth-delay product after a piece has arrived.
    pub(super) fn read_piece(&mut self, now: Duration, index: u32) {
        let mut reads = self.reads.values();
        let Some(read) = reads.find(|read| read.pieces.contains(&index)) else {
            return;
        };
        let Some((at, after)) = read.answered else {
            return;
        };
        let came = u64::from(index + 1 - read.pieces.start) * self.geometry.piece_length();
        let took = now.saturating_sub(at).as_secs_f64().max(0.001);
        self.ahead = (came as f64 * after.as_secs_f64() / took) as u64;
    }

    /// The registry's connection limit is reached. Back off: an additional read would only queue with the first reads
    /// of other downloads.
    pub(super) fn no_room(&mut self, now: Duration, read: u64) {
        self.reads.remove(&read);
        self.no_extra_read_until = now + NO_SLOT_BACKOFF;
    }

    /// Bytes have come from upstream.
    pub(super) fn read_bytes(&mut self, now: Duration, bytes: u64, node: NodeUpstreamTotals) {
        self.read_bytes += bytes;
        self.last_progress = now;
        let all = self.reads.len() >= self.streams.allowed();
        self.streams.received(now, node, all);
    }

    /// Returns a lease for which no source has arrived. A file's URL comes from the nodes that want it, not from the
    /// scheduler, and another lease holder may receive it.
    pub(super) fn return_unsupplied(&mut self, now: Duration, out: &mut Vec<DownloadAction>) {
        let waited = now.saturating_sub(self.leased_at);
        let Some(lease) = &self.lease else { return };
        if !self.sources.is_empty() || waited < SUPPLY_TIMEOUT {
            return;
        }
        let (number, reason) = (lease.number, ReturnReason::Unavailable);
        self.drop_lease(out);
        if number != SELF_GRANTED {
            out.push(DownloadAction::Tell(SessionInput::LeaseReturn(
                self.id, number, reason,
            )));
        }
    }

    /// `left` is the number of pieces that no read covers yet.
    fn end_of_read(&self, start: u32, run_end: u32, left: u32) -> u32 {
        if self.ranged == Some(false) {
            return run_end;
        }
        let shares = match self.streams.allowed() {
            1 => 1,
            several => 2 * several,
        };
        let share = left as usize / shares;
        let most = (2 * self.ahead).clamp(READ_BYTES.0, READ_BYTES.1);
        let most = self.geometry.pieces_in(most).max(READ_PIECES);
        let least = self.geometry.pieces_in(self.ahead).clamp(LAST_PIECES, most);
        let share = share.clamp(least as usize, most as usize);
        run_end.min(start + share as u32)
    }

    /// Upstream has sent headers. That is not progress: the body may never come.
    pub(super) fn read_begun(
        &mut self,
        now: Duration,
        read: u64,
        ranged: bool,
        out: &mut Vec<DownloadAction>,
    ) {
        let all = 0..self.geometry.pieces();
        let Some(begun) = self.reads.get_mut(&read) else {
            return;
        };
        begun.answered = Some((now, now.saturating_sub(begun.asked_at)));
        let whole = begun.pieces == all;
        if ranged {
            self.ranged = Some(true);
        } else if !whole {
            // Upstream ignores the range and sends everything, so this read replaces all others.
            begun.pieces = all;
            self.ranged = Some(false);
            let others: Vec<_> = self
                .reads
                .keys()
                .copied()
                .filter(|number| *number != read)
                .collect();
            for number in others {
                self.reads.remove(&number);
                out.push(DownloadAction::CancelRead(number));
            }
        }
    }

    pub(super) fn read_ended(
        &mut self,
        now: Duration,
        read: u64,
        result: Result<(), ReturnReason>,
        out: &mut Vec<DownloadAction>,
    ) {
        let Some(ended) = self.reads.remove(&read) else {
            return;
        };
        if result.is_err() && !self.reads.is_empty() {
            // The other reads continue and pick up this one's remaining pieces.
            self.no_extra_read_until = now + REFUSED_BACKOFF;
            return;
        }
        let missing = ended.pieces.clone().any(|index| !self.held.contains(index));
        let Some(lease) = &self.lease else { return };
        let number = lease.number;
        match result {
            // This was only a stall fallback; parents may still recover.
            Err(_) if lease.extent == LeaseExtent::UntilParentDelivers => self.drop_lease(out),
            Err(reason) if number == SELF_GRANTED => {
                self.drop_lease(out);
                self.fail(SourceFailure::NoSource(reason), out);
            }
            Err(reason) => {
                self.drop_lease(out);
                out.push(DownloadAction::Tell(SessionInput::LeaseReturn(
                    self.id, number, reason,
                )));
            }
            // A read that succeeded without its pieces would be restarted forever.
            Ok(()) if missing => {
                self.drop_lease(out);
                out.push(DownloadAction::Tell(SessionInput::LeaseReturn(
                    self.id,
                    number,
                    ReturnReason::Reader,
                )));
            }
            Ok(()) => {
                let done = lease
                    .ranges
                    .iter()
                    .all(|range| range.clone().all(|index| self.held.contains(index)));
                if done {
                    self.lease = None;
                }
            }
        }
    }
}
