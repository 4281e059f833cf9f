//! The right to read upstream, and how the leased pieces are cut into range requests.

mod giving_way;
mod parallelism;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use darner_proto::file::ContentOrigin;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Lease, MAX_SOURCES, ReturnReason};
use darner_proto::timeouts;

use super::{DownloadAction, DownloadCore, NodeUpstreamTotals, SessionInput};
use parallelism::ReadParallelism;

/// The minimum and maximum size of a full range request, which also has at least `READ_PIECES` pieces: few requests per
/// blob, and a broken one costs little. The size grows with the registry's latency.
const READ_BYTES: (u64, u64) = (16 << 20, 64 << 20);
const READ_PIECES: u32 = 16;
/// The minimum pieces per request, unless the bandwidth-delay product is more. Parallel requests shrink to this near
/// the end, so that a sequential client is left waiting for a few pieces and not for whole requests.
const MIN_READ_PIECES: u32 = 2;
/// A read is nearly over when it has this many bytes or pieces left, or less than the bandwidth-delay product. The next
/// request is sent then, to hide its latency.
const NEARLY_DONE_BYTES: u64 = 4 << 20;
const NEARLY_DONE_PIECES: u32 = 4;

/// The most pieces that only this node may have while children wait. It bounds what must be read again if this node
/// dies, and is enough to keep its uplink busy.
const MAX_LEAD: u32 = 64;
/// The backoff for additional reads after the registry had no free connection slot.
const NO_SLOT_BACKOFF: Duration = Duration::from_millis(500);
/// The backoff after the registry refused an additional read, as those that limit connections do.
const REFUSED_BACKOFF: Duration = Duration::from_secs(30);
/// How often in a row a range is requested again that upstream has ignored, after it has honoured another. Hosts behind
/// one name may differ, and a request costs less than reading everything again.
const MAX_IGNORED_RANGES: u32 = 8;
/// Reading resumes if no child has taken a piece for this long.
const LEAD_TIMEOUT: Duration = Duration::from_secs(1);

/// Tracks the pieces read from upstream that have no second copy yet.
#[derive(Debug)]
pub(super) struct UnreplicatedPieces {
    /// Read here, and not yet sent to any child.
    unsent: PieceSet,
    has_children: bool,
    copied_at: Duration,
}

impl UnreplicatedPieces {
    fn new(pieces: u32) -> Self {
        Self {
            unsent: PieceSet::empty(pieces),
            has_children: false,
            copied_at: Duration::ZERO,
        }
    }

    fn read(&mut self, index: u32) {
        self.unsent.insert(index);
    }

    pub(super) fn copied(&mut self, now: Duration, pieces: Range<u32>) {
        for index in pieces {
            self.unsent.remove(index);
        }
        self.copied_at = now;
    }

    pub(super) fn followed(&mut self, has_children: bool) {
        self.has_children = has_children;
    }

    /// Whether reading pauses until children catch up.
    fn is_long(&self, now: Duration) -> bool {
        self.has_children
            && self.unsent.len() >= MAX_LEAD
            && now.saturating_sub(self.copied_at) < LEAD_TIMEOUT
    }
}

#[derive(Debug)]
pub(super) struct UpstreamReader {
    /// Best first.
    origins: Vec<ContentOrigin>,
    lease: Option<HeldLease>,
    /// The download has fallen back to upstream. Until a parent delivers or a read fails, a scheduler cannot stop its reads.
    has_fallen_back: bool,
    has_read_failed: bool,
    /// The highest lease number seen, and when. Lower numbers are stale.
    newest_lease: (u64, Duration),
    reads: BTreeMap<u64, RunningRangeRead>,
    /// Whether upstream honours ranges, once a response has shown it.
    ranged: Option<bool>,
    /// Ranges that upstream has ignored since it last honoured one.
    ignored_ranges: u32,
    parallelism: ReadParallelism,
    /// The bandwidth-delay product: bytes that upstream sends within its response latency.
    bandwidth_delay_bytes: u64,
    no_extra_read_until: Duration,
    pub(super) keeps_requests_open: bool,
    pub(super) lead: UnreplicatedPieces,
}

#[derive(Debug)]
struct HeldLease {
    kind: LeaseKind,
    ranges: Vec<Range<u32>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseKind {
    /// From a scheduler, with its number.
    Granted(u64),
    /// Taken without a scheduler, or after a digest mismatch. If the read fails, so does the download.
    Own,
    /// Taken in a stall, and given up when a parent delivers again. Otherwise a stall of a few seconds would cause a
    /// second upstream read of everything.
    UntilParentDelivers,
}

#[derive(Debug)]
struct RunningRangeRead {
    pieces: Range<u32>,
    stage: RangeReadStage,
    /// Since when it delays a client.
    in_the_way_since: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
enum RangeReadStage {
    Requested { at: Duration },
    Answered { at: Duration, latency: Duration },
}

// Sources and leases.
impl UpstreamReader {
    pub(super) fn new(core: &DownloadCore, origins: Vec<ContentOrigin>) -> Self {
        Self {
            origins,
            lease: None,
            has_fallen_back: false,
            has_read_failed: false,
            newest_lease: (0, core.now),
            reads: BTreeMap::new(),
            ranged: None,
            ignored_ranges: 0,
            parallelism: ReadParallelism::new(),
            bandwidth_delay_bytes: 0,
            no_extra_read_until: Duration::ZERO,
            keeps_requests_open: false,
            lead: UnreplicatedPieces::new(core.geometry.pieces()),
        }
    }

    pub(super) fn origins(&self) -> &[ContentOrigin] {
        &self.origins
    }

    pub(super) fn has_lease(&self) -> bool {
        self.lease.is_some()
    }

    pub(super) fn is_reading(&self) -> bool {
        !self.reads.is_empty()
    }

    pub(super) fn has_read_failed(&self) -> bool {
        self.has_read_failed
    }

    /// Whether [`UpstreamReader::fall_back`] would start a read. A granted lease that causes none does not count.
    pub(super) fn can_fall_back(&self) -> bool {
        !self.origins.is_empty() && !self.is_reading() && !self.has_fallen_back
    }

    /// Reads all missing pieces, until a parent delivers.
    pub(super) fn fall_back(&mut self, core: &DownloadCore) {
        self.has_fallen_back = true;
        self.take_lease(core, LeaseKind::UntilParentDelivers);
    }

    pub(super) fn ranged(&self) -> Option<bool> {
        self.ranged
    }

    /// Whether a scheduler has leased all missing pieces to this node, so that no parent is asked for any.
    pub(super) fn has_whole_lease(&self, core: &DownloadCore) -> bool {
        let is_granted = |lease: &&HeldLease| matches!(lease.kind, LeaseKind::Granted(_));
        self.lease.as_ref().filter(is_granted).is_some_and(|lease| {
            let mut covered = core.held.clone();
            for range in &lease.ranges {
                covered.insert_range(range.clone());
            }
            covered.is_full()
        })
    }

    /// The pieces that parents are not asked for.
    pub(super) fn reserved(&self, core: &DownloadCore) -> Vec<Range<u32>> {
        match &self.lease {
            None => Vec::new(),
            // Its read covers all that is missing, so no parent could ever deliver.
            Some(lease)
                if lease.kind == LeaseKind::UntilParentDelivers && self.keeps_requests_open =>
            {
                let next = |read: Range<u32>| {
                    let first = read.clone().find(|index| !core.held.contains(*index))?;
                    Some(first..read.end.min(first + READ_PIECES))
                };
                self.being_read().into_iter().filter_map(next).collect()
            }
            Some(lease) if lease.kind == LeaseKind::UntilParentDelivers => self.being_read(),
            Some(lease) => lease.ranges.clone(),
        }
    }

    fn being_read(&self) -> Vec<Range<u32>> {
        self.reads
            .values()
            .map(|read| read.pieces.clone())
            .collect()
    }

    /// Repositories come before URLs, because a wrong URL for a digest is detected only at the end. The first
    /// repository restarts any reads from URLs.
    pub(super) fn add_origin(&mut self, core: &mut DownloadCore, origin: ContentOrigin) {
        if self.origins.contains(&origin) {
            return;
        }
        let is_file = |origin: &ContentOrigin| matches!(origin, ContentOrigin::File(_));
        let files = self.origins.iter().position(is_file);
        let position = files.filter(|_| !is_file(&origin));
        self.origins
            .insert(position.unwrap_or(self.origins.len()), origin);
        self.origins.truncate(MAX_SOURCES);
        if position == Some(0) {
            self.cancel_reads(core, |_, _| true);
        }
    }

    /// Each scheduler numbers its own leases, and one that started earlier has lower numbers.
    pub(super) fn scheduler_changed(&mut self) {
        self.newest_lease.0 = 0;
    }

    /// Returns `false` if the lease is stale.
    pub(super) fn leased(&mut self, core: &mut DownloadCore, lease: Lease) -> bool {
        if lease.lease < self.newest_lease.0 {
            return false;
        }
        if lease.lease > self.newest_lease.0 {
            self.newest_lease = (lease.lease, core.now);
        }
        for origin in lease.repositories {
            self.add_origin(core, origin.into());
        }
        let ranges = match self.has_fallen_back {
            true => vec![0..core.geometry.pieces()],
            false => lease.ranges,
        };
        self.cancel_reads(core, |_, read| {
            !ranges
                .iter()
                .any(|range| range.start <= read.start && read.end <= range.end)
        });
        let kind = LeaseKind::Granted(lease.lease);
        self.lease = Some(HeldLease { kind, ranges });
        true
    }

    /// Leases all missing pieces to this node without a scheduler.
    pub(super) fn take_lease(&mut self, core: &DownloadCore, kind: LeaseKind) {
        let ranges = core.held.complement().runs();
        self.lease = Some(HeldLease { kind, ranges });
    }

    pub(super) fn revoked(&mut self, core: &mut DownloadCore, number: u64) {
        if self.lease_kind() != Some(LeaseKind::Granted(number)) {
            return;
        }
        match self.has_fallen_back {
            true => self.fall_back(core),
            false => self.drop_lease(core),
        }
    }

    /// A stall is over: its running reads finish, and no more start. One that lasts to the end is cancelled.
    pub(super) fn parent_delivered(&mut self, core: &mut DownloadCore) {
        self.has_fallen_back = false;
        let kind = LeaseKind::UntilParentDelivers;
        if self.lease_kind() == Some(kind) {
            if self.keeps_requests_open {
                self.cancel_reads(core, |_, _| true);
            }
            let ranges = self.being_read();
            self.lease = self.is_reading().then_some(HeldLease { kind, ranges });
        }
    }

    /// A file's URL comes from the nodes that want it, not from the scheduler, and another lease holder may receive it.
    pub(super) fn return_lease_without_source(&mut self, core: &mut DownloadCore) {
        if self.origins.is_empty() && core.now >= self.newest_lease.1 + timeouts::FILE_URL.get() {
            self.return_lease(core, ReturnReason::Unavailable);
        }
    }

    fn return_lease(&mut self, core: &mut DownloadCore, reason: ReturnReason) {
        let kind = self.lease_kind();
        self.has_read_failed |= !self.origins.is_empty();
        self.drop_lease(core);
        if let Some(LeaseKind::Granted(number)) = kind {
            core.report(SessionInput::LeaseReturn(core.id, number, reason));
        }
    }

    pub(super) fn drop_lease(&mut self, core: &mut DownloadCore) {
        self.lease = None;
        self.has_fallen_back = false;
        self.cancel_reads(core, |_, _| true);
    }

    fn lease_kind(&self) -> Option<LeaseKind> {
        self.lease.as_ref().map(|lease| lease.kind)
    }

    fn cancel_reads(&mut self, core: &mut DownloadCore, select: impl Fn(u64, &Range<u32>) -> bool) {
        let cancelled = self
            .reads
            .extract_if(.., |number, read| select(*number, &read.pieces));
        core.out
            .extend(cancelled.map(|(number, _)| DownloadAction::CancelRead(number)));
    }
}

/// Counts by words, since a read can cover tens of thousands of pieces.
fn missing_in(core: &DownloadCore, pieces: Range<u32>) -> u32 {
    let mut missing = PieceSet::empty(pieces.end);
    missing.insert_beyond(pieces, &core.held);
    missing.len()
}

// Range requests.
impl UpstreamReader {
    /// Starts as many reads as the lease and the connection limit allow.
    pub(super) fn start_reads(&mut self, core: &mut DownloadCore) {
        self.cancel_reads_in_the_way(core);
        let Some(lease) = &self.lease else { return };
        let is_ahead = self.lead.is_long(core.now);
        if (is_ahead && core.demand.urgent().is_empty()) || self.origins.is_empty() {
            return;
        }
        let mut open = PieceSet::empty(core.geometry.pieces());
        for range in &lease.ranges {
            open.insert_range(range.clone());
        }
        open.subtract(&core.held);
        let mut being_read = PieceSet::empty(open.pieces());
        for read in self.reads.values() {
            being_read.insert_range(read.pieces.clone());
        }
        open.subtract(&being_read);
        self.read_urgent(core, &mut open);
        if is_ahead {
            return;
        }
        if let Some(allowed) = core.demand.allowed() {
            open.intersect(allowed);
        }
        let mut left = open.len();
        for (awaited, run) in Self::in_order(core, &open) {
            let mut start = run.start;
            while start < run.end && self.may_read_more(core, awaited && start == run.start) {
                let end = self.end_of_read(core, start, run.end, left);
                left -= end - start;
                self.start_read(core, start..end);
                start = end;
            }
        }
    }

    fn start_read(&mut self, core: &mut DownloadCore, pieces: Range<u32>) {
        let read = core.number();
        let is_additional = !self.reads.is_empty();
        let running = RunningRangeRead {
            pieces: pieces.clone(),
            stage: RangeReadStage::Requested { at: core.now },
            in_the_way_since: None,
        };
        self.reads.insert(read, running);
        core.out.push(DownloadAction::Read {
            read,
            pieces,
            origins: self.origins.clone(),
            is_additional,
        });
    }

    /// The open pieces in reading order: first the runs at clients' positions (flagged), then the rest from the start.
    /// Otherwise a client that reads the end of a large archive or table first would wait for all of it.
    fn in_order(core: &DownloadCore, open: &PieceSet) -> Vec<(bool, Range<u32>)> {
        let awaited: BTreeSet<_> = core.demand.cursors().collect();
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
    fn may_read_more(&self, core: &DownloadCore, awaited: bool) -> bool {
        if self.ranged != Some(true)
            || core.demand.is_low_priority(core.now)
            || core.now < self.no_extra_read_until
        {
            return self.reads.is_empty();
        }
        let allowed = self.parallelism.allowed() + usize::from(awaited);
        self.full_reads(core) < allowed && self.reads.len() < parallelism::MAX_PARALLEL_READS
    }

    /// Reads that are not nearly over.
    fn full_reads(&self, core: &DownloadCore) -> usize {
        let reads = self.reads.values();
        let few = core
            .geometry
            .pieces_in(NEARLY_DONE_BYTES.max(self.bandwidth_delay_bytes));
        let few = few.max(NEARLY_DONE_PIECES);
        reads
            .filter(|read| missing_in(core, read.pieces.clone()) > few)
            .count()
    }

    /// Updates the estimate of the bandwidth-delay product after a piece has arrived.
    pub(super) fn piece_read(&mut self, core: &DownloadCore, index: u32) {
        self.lead.read(index);
        let mut reads = self.reads.values();
        let Some(read) = reads.find(|read| read.pieces.contains(&index)) else {
            return;
        };
        let RangeReadStage::Answered { at, latency } = read.stage else {
            return;
        };
        let received = u64::from(index + 1 - read.pieces.start) * core.geometry.piece_length();
        let took = core.now.saturating_sub(at).as_secs_f64().max(0.001);
        self.bandwidth_delay_bytes = (received as f64 * latency.as_secs_f64() / took) as u64;
    }

    /// The registry's connection limit is reached. Back off: an additional read would only queue with the first reads
    /// of other downloads.
    pub(super) fn no_slot(&mut self, now: Duration, read: u64) {
        self.reads.remove(&read);
        self.no_extra_read_until = now + NO_SLOT_BACKOFF;
    }

    pub(super) fn bytes_read(&mut self, now: Duration, node: NodeUpstreamTotals) {
        let all = self.reads.len() >= self.parallelism.allowed();
        self.parallelism.received(now, node, all);
    }

    /// `left` is the number of pieces that no read covers yet.
    fn end_of_read(&self, core: &DownloadCore, start: u32, run_end: u32, left: u32) -> u32 {
        if self.ranged == Some(false) {
            return run_end;
        }
        if core.demand.is_cautious(core.now) {
            return run_end.min(start.saturating_add(self.short_read(core)));
        }
        if self.keeps_requests_open {
            return run_end;
        }
        let shares = match self.parallelism.allowed() {
            1 => 1,
            several => 2 * several,
        };
        let share = left as usize / shares;
        let max_size = (2 * self.bandwidth_delay_bytes).clamp(READ_BYTES.0, READ_BYTES.1);
        let max_size = core.geometry.pieces_in(max_size).max(READ_PIECES);
        let min_size = core
            .geometry
            .pieces_in(self.bandwidth_delay_bytes)
            .clamp(MIN_READ_PIECES, max_size);
        let share = share.clamp(min_size as usize, max_size as usize);
        run_end.min(start + share as u32)
    }

    /// Upstream has sent headers. That is not progress: the body may never come.
    pub(super) fn read_answered(&mut self, core: &mut DownloadCore, number: u64, ranged: bool) {
        let Some(read) = self.reads.get_mut(&number) else {
            return;
        };
        if let RangeReadStage::Requested { at } = read.stage {
            let latency = core.now.saturating_sub(at);
            read.stage = RangeReadStage::Answered {
                at: core.now,
                latency,
            };
        }
        let all = 0..core.geometry.pieces();
        if ranged {
            (self.ranged, self.ignored_ranges) = (Some(true), 0);
        } else if read.pieces == all {
            // The request had no range, or the read already replaces all others.
        } else if self.ranged == Some(true) && self.ignored_ranges < MAX_IGNORED_RANGES {
            self.ignored_ranges += 1;
            self.cancel_reads(core, |other, _| other == number);
        } else {
            // Upstream ignores the range and sends everything, so this read replaces all others.
            read.pieces = all;
            self.ranged = Some(false);
            self.cancel_reads(core, |other, _| other != number);
        }
    }

    /// Returns an error if the download has no other source left.
    pub(super) fn read_ended(
        &mut self,
        core: &mut DownloadCore,
        number: u64,
        result: Result<(), ReturnReason>,
    ) -> Result<(), ReturnReason> {
        let (Some(read), Some(lease)) = (self.reads.remove(&number), &self.lease) else {
            return Ok(());
        };
        let is_held = |pieces: &Range<u32>| pieces.clone().all(|index| core.held.contains(index));
        match result {
            // The other reads continue and pick up this one's remaining pieces.
            Err(_) if self.is_reading() => self.no_extra_read_until = core.now + REFUSED_BACKOFF,
            Err(reason) if lease.kind == LeaseKind::Own => return Err(reason),
            Err(reason) => self.return_lease(core, reason),
            // A read that succeeded without its pieces would be restarted forever.
            Ok(()) if !is_held(&read.pieces) => self.return_lease(core, ReturnReason::Reader),
            Ok(()) if lease.ranges.iter().all(is_held) => self.lease = None,
            Ok(()) => {}
        }
        Ok(())
    }
}
