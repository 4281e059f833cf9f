//! The right to read upstream, and the requests for the leased pieces. [`ranges`] decides their
//! number and length, and [`plain`] whether a registry that sends its blobs itself gets ranges at
//! all.
//!
//! The positions of clients are read first, and then the rest in order. A node with a lease for all
//! its missing pieces opens no availability stream, which would only announce its own pieces back.

mod ceiling;
mod giving_way;
mod plain;
mod ranges;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use darner_proto::file::ContentOrigin;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Lease, LeaseClaim, MAX_SOURCES, ReturnReason};
use darner_proto::timeouts;

use super::{BlobServer, DownloadAction, DownloadCore, SessionInput};
use crate::parallelism::ReadWidth;
use ceiling::ReadCeiling;
use plain::DirectRegistry;
pub use ranges::LaterRequests;
use ranges::ReadPace;

/// The pieces at the front of a fallback's read that no parent is asked for.
const RESERVED_PIECES: u32 = 16;
/// The most pieces that only this node may have while children wait. It bounds what must be read
/// again if this node dies, and is enough to keep its uplink busy.
const MAX_LEAD: u32 = 64;
/// How often in a row a range is requested again that upstream has ignored, after it has honoured
/// another. Hosts behind one name may differ, and a request costs less than reading everything
/// again.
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

    pub(super) fn has_children(&self) -> bool {
        self.has_children
    }

    /// Whether reading pauses until children catch up. Pieces from `gap` on do not count: a child
    /// that reads in order cannot take them yet.
    fn is_long(&self, now: Duration, gap: Option<u32>) -> bool {
        self.has_children
            && self.unsent.len() >= MAX_LEAD
            && gap.is_none_or(|gap| self.unsent.range(0..gap).count() >= MAX_LEAD as usize)
            && now.saturating_sub(self.copied_at) < LEAD_TIMEOUT
    }
}

#[derive(Debug)]
pub(super) struct UpstreamReader {
    /// Best first.
    origins: Vec<ContentOrigin>,
    lease: Option<HeldLease>,
    /// Why the download reads all missing pieces, whatever its lease.
    own_read: Option<OwnRead>,
    has_read_failed: bool,
    /// The highest lease number seen, and when. Lower numbers are stale.
    newest_lease: (u64, Duration),
    reads: BTreeMap<u64, RunningRangeRead>,
    /// Whether upstream honours ranges, once a response has shown it.
    ranged: Option<bool>,
    /// Ranges that upstream has ignored since it last honoured one.
    ignored_ranges: u32,
    /// `None` until the registry's own host has sent bytes of the blob.
    direct: Option<DirectRegistry>,
    width: ReadWidth,
    ceiling: ReadCeiling,
    /// The bytes that one connection would have read so far.
    read_per_connection: u64,
    pace: Option<ReadPace>,
    /// The bandwidth-delay product: bytes that upstream sends within its response latency.
    bandwidth_delay_bytes: u64,
    pub(super) later_requests: LaterRequests,
    /// Zero for a public blob, which has no sample.
    pub(super) sample_delay: Duration,
    /// Whether the node's own disk or bandwidth limit sets the pace.
    pub(super) is_held_up: bool,
    /// A second connection would then gain only a larger share of the CPUs, and only by chance.
    pub(super) lacks_cpu: bool,
    pub(super) lead: UnreplicatedPieces,
}

#[derive(Debug)]
struct HeldLease {
    number: u64,
    ranges: Vec<Range<u32>>,
    /// The bytes that are left of a trial.
    trial_bytes: Option<u64>,
}

/// A read without a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnRead {
    /// After a digest mismatch. If it fails, so does the download.
    Clean,
    /// While there is no scheduler; the next one adopts it or ends it. If it fails, so does the
    /// download.
    Unscheduled,
    /// The last step. No scheduler can end it.
    Fallback {
        /// The most pieces in its next request, which grows with those read. `None` if no node
        /// could use them.
        request_pieces: Option<u32>,
    },
}

#[derive(Debug)]
struct RunningRangeRead {
    pieces: Range<u32>,
    /// The piece after the last one that it has delivered. It does not report those that the node
    /// holds already.
    position: u32,
    /// The bytes of its body so far.
    received: u64,
    stage: RangeReadStage,
    /// See [`DownloadAction::Read`].
    is_additional: bool,
    is_plain: bool,
    /// Since when it delays a client.
    in_the_way_since: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
enum RangeReadStage {
    Requested { at: Duration },
    Answered { at: Duration, latency: Duration },
}

impl RangeReadStage {
    fn requested_at(self) -> Duration {
        match self {
            Self::Requested { at } => at,
            Self::Answered { at, latency } => at.saturating_sub(latency),
        }
    }
}

// Sources and leases.
impl UpstreamReader {
    pub(super) fn new(core: &DownloadCore, origins: Vec<ContentOrigin>) -> Self {
        Self {
            origins,
            lease: None,
            own_read: None,
            has_read_failed: false,
            newest_lease: (0, core.now),
            reads: BTreeMap::new(),
            ranged: None,
            ignored_ranges: 0,
            direct: None,
            width: ReadWidth::FIRST,
            ceiling: ReadCeiling::default(),
            read_per_connection: 0,
            pace: None,
            bandwidth_delay_bytes: 0,
            later_requests: LaterRequests::Accepted,
            sample_delay: Duration::ZERO,
            is_held_up: false,
            lacks_cpu: false,
            lead: UnreplicatedPieces::new(core.geometry.pieces()),
        }
    }

    pub(super) fn origins(&self) -> &[ContentOrigin] {
        &self.origins
    }

    /// Whether it has pieces to read, under a lease or on its own.
    pub(super) fn has_duty(&self) -> bool {
        self.lease.is_some() || self.own_read.is_some()
    }

    /// Whether other nodes rely on its reads.
    pub(super) fn reads_for_all(&self) -> bool {
        self.lease.is_some() || self.own_read == Some(OwnRead::Unscheduled)
    }

    pub(super) fn own_read(&self) -> Option<OwnRead> {
        self.own_read
    }

    pub(super) fn is_reading(&self) -> bool {
        !self.reads.is_empty()
    }

    pub(super) fn has_read_failed(&self) -> bool {
        self.has_read_failed
    }

    /// Whether a fallback would start a read. A lease that causes none does not count.
    pub(super) fn can_fall_back(&self) -> bool {
        !self.origins.is_empty() && !self.is_reading() && self.own_read.is_none()
    }

    /// Reads all missing pieces without a lease.
    pub(super) fn begin_own_read(&mut self, core: &mut DownloadCore, kind: OwnRead) {
        self.own_read = Some(kind);
        if kind == OwnRead::Unscheduled {
            core.report(SessionInput::Claim(core.id, core.held.complement().runs()));
        }
    }

    /// Reads under a lease go on.
    pub(super) fn end_own_read(&mut self, core: &mut DownloadCore) {
        if self.own_read.take().is_some() && self.lease.is_none() {
            self.cancel_reads(core, |_, _| true);
        }
    }

    /// Whether a running read has yet to deliver one of these pieces.
    pub(super) fn is_reading_any(&self, core: &DownloadCore, pieces: &[Range<u32>]) -> bool {
        self.reads.values().any(|read| {
            let shared = |other: &Range<u32>| {
                other.start.max(read.pieces.start)..other.end.min(read.pieces.end)
            };
            pieces.iter().map(shared).any(|both| !is_held(core, &both))
        })
    }

    pub(super) fn ranged(&self) -> Option<bool> {
        self.ranged
    }

    /// Whether a scheduler has leased all missing pieces to this node, so that no parent is asked
    /// for any.
    pub(super) fn has_whole_lease(&self, core: &DownloadCore) -> bool {
        self.lease.as_ref().is_some_and(|lease| {
            let mut covered = core.held.clone();
            for range in &lease.ranges {
                covered.insert_range(range.clone());
            }
            covered.is_full()
        })
    }

    /// The pieces that parents are not asked for.
    pub(super) fn reserved(&self, core: &DownloadCore) -> Vec<Range<u32>> {
        let mut reserved = match self.own_read {
            // Only the next pieces of each read, which may cover all that is missing: otherwise no
            // parent could ever deliver.
            Some(OwnRead::Fallback { .. }) => {
                let next = |read: &RunningRangeRead| {
                    let first = core.held.end_of_run(read.pieces.start);
                    first..read.pieces.end.min(first + RESERVED_PIECES)
                };
                let next = self.reads.values().map(next);
                next.filter(|pieces| !pieces.is_empty()).collect()
            }
            _ => self.assigned(core),
        };
        if !core.restoring.is_empty() {
            reserved.extend(core.restoring.runs());
        }
        reserved
    }

    /// The first piece that parents may be asked for, unless it is urgent; `None` for no piece.
    ///
    /// What earlier readers have read would compete for the downlink with a read that the whole
    /// swarm waits for. But pieces beyond the start of the lease are a challenger's, which has
    /// their only copy until clients get there.
    pub(super) fn first_from_parents(&self, core: &DownloadCore) -> Option<u32> {
        if !self.is_reading() || core.demand.has_readers() {
            return Some(0);
        }
        Some(self.lease.as_ref()?.ranges.first()?.start)
    }

    /// The pieces that it is to read, held ones included.
    fn assigned(&self, core: &DownloadCore) -> Vec<Range<u32>> {
        match (self.own_read, &self.lease) {
            (Some(_), _) => vec![0..core.geometry.pieces()],
            (None, Some(lease)) => lease.ranges.clone(),
            (None, None) => Vec::new(),
        }
    }

    /// Repositories come before URLs, because a wrong URL for a digest is detected only at the end.
    /// The first repository restarts any reads from URLs.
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
        self.own_read.take_if(|kind| *kind == OwnRead::Unscheduled);
        self.lease = Some(HeldLease {
            number: lease.lease,
            ranges: lease.ranges,
            trial_bytes: lease.trial_bytes,
        });
        true
    }

    pub(super) fn revoked(&mut self, core: &mut DownloadCore, number: u64) {
        if number == LeaseClaim::UNGRANTED && self.own_read == Some(OwnRead::Unscheduled) {
            self.end_own_read(core);
        }
        let revoked = self.lease.take_if(|lease| lease.number == number);
        if revoked.is_some() && self.own_read.is_none() {
            self.cancel_reads(core, |_, _| true);
        }
    }

    /// A file's URL comes from the nodes that want it, not from the scheduler, and another lease
    /// holder may receive it.
    pub(super) fn return_lease_without_source(&mut self, core: &mut DownloadCore) {
        if self.origins.is_empty() && core.now >= self.newest_lease.1 + timeouts::FILE_URL {
            self.return_lease(core, ReturnReason::Unavailable);
        }
    }

    fn return_lease(&mut self, core: &mut DownloadCore, reason: ReturnReason) {
        self.has_read_failed |= !self.origins.is_empty();
        let lease = self.lease.take();
        self.stop(core);
        if let Some(lease) = lease {
            core.report(SessionInput::LeaseReturn(core.id, lease.number, reason));
        }
    }

    pub(super) fn stop(&mut self, core: &mut DownloadCore) {
        (self.lease, self.own_read) = (None, None);
        self.cancel_reads(core, |_, _| true);
    }

    fn cancel_reads(&mut self, core: &mut DownloadCore, select: impl Fn(u64, &Range<u32>) -> bool) {
        let paused = self.forget_plain_read(&select);
        core.out.extend(paused.map(DownloadAction::CancelRead));
        let cancelled = self
            .reads
            .extract_if(.., |number, read| select(*number, &read.pieces));
        core.out
            .extend(cancelled.map(|(number, _)| DownloadAction::CancelRead(number)));
    }
}

fn is_held(core: &DownloadCore, pieces: &Range<u32>) -> bool {
    pieces.is_empty() || core.held.end_of_run(pieces.start) >= pieces.end
}

/// Counts by words, since a read can cover tens of thousands of pieces.
fn missing_in(core: &DownloadCore, pieces: Range<u32>) -> u32 {
    let mut missing = PieceSet::empty(pieces.end);
    missing.insert_beyond(pieces, &core.held);
    missing.len()
}

// Range requests.
impl UpstreamReader {
    /// Ends the reads that are no longer wanted, and starts new ones.
    pub(super) fn update_reads(&mut self, core: &mut DownloadCore) {
        self.cancel_reads_in_the_way(core);
        self.lease
            .take_if(|lease| lease.ranges.iter().all(|range| is_held(core, range)));
        let assigned = self.assigned(core);
        self.steer_plain_read(core, &assigned);
        self.cancel_reads_beyond(core, &assigned);
        self.start_reads(core, assigned);
        self.send_plain_read_orders(core);
    }

    /// Starts as many reads as the lease and the connection limit allow.
    fn start_reads(&mut self, core: &mut DownloadCore, assigned: Vec<Range<u32>>) {
        let is_ahead = self.waits_for_children(core);
        if assigned.is_empty()
            || (is_ahead && core.demand.urgent().is_empty())
            || self.origins.is_empty()
        {
            return;
        }
        let mut open = PieceSet::empty(core.geometry.pieces());
        for range in assigned {
            open.insert_range(range);
        }
        open.subtract(&core.held);
        open.subtract(&core.restoring);
        if !is_ahead && core.demand.urgent().is_empty() {
            self.start_probe(core, &open);
        }
        let mut being_read = PieceSet::empty(open.pieces());
        for read in self.reads.values() {
            being_read.insert_range(read.pieces.clone());
        }
        open.subtract(&being_read);
        self.read_urgent(core, &mut open);
        if is_ahead {
            return;
        }
        if let Some(allowed) = core.demand.allowed().filter(|_| !self.is_on_trial()) {
            open.intersect(allowed);
        }
        being_read.subtract(&core.held);
        let length = self.read_length(core, open.len() + being_read.len());
        for (awaited, run) in Self::in_order(core, &open) {
            let mut start = run.start;
            while start < run.end.min(core.end_of_room())
                && self.may_read(core, start, length, awaited && start == run.start)
            {
                let end = run.end.min(start.saturating_add(length));
                let is_plain = start == 0 && self.reads.is_empty() && open.is_full();
                self.start_read(core, start..end, is_plain);
                start = end;
            }
        }
    }

    /// Whether reading pauses until children catch up. A slow child must not slow this node's own
    /// client.
    pub(super) fn waits_for_children(&self, core: &DownloadCore) -> bool {
        let gap = self.reads.values().map(|read| read.position).min();
        !core.demand.has_readers() && self.lead.is_long(core.now, gap)
    }

    fn is_on_trial(&self) -> bool {
        self.lease
            .as_ref()
            .is_some_and(|lease| lease.trial_bytes.is_some())
    }

    /// Cancels the reads that have come to pieces outside `assigned`. Until then a request goes on
    /// when its lease shrinks: a new one would waste the bytes in flight. For that reason it also
    /// goes on if all of its rest may be in flight, until the new reader turns out to be ahead of
    /// it.
    fn cancel_reads_beyond(&mut self, core: &mut DownloadCore, assigned: &[Range<u32>]) {
        // Without ranges, another node would have to start from the first byte.
        if self.ranged == Some(false) {
            return;
        }
        let is_beyond = |read: &RunningRangeRead| {
            // The node may have got the pieces behind its lease from their new reader already.
            let of = |index| assigned.iter().find(|range| range.contains(&index));
            let held_until =
                |range: &Range<u32>| range.end.min(core.held.end_of_run(read.position));
            let next = of(read.position).map_or(read.position, held_until);
            if next >= read.pieces.end || of(next).is_some() {
                return false;
            }
            let rest = core.geometry.bytes_of_run(next, read.pieces.end - next);
            let is_answered = matches!(read.stage, RangeReadStage::Answered { .. });
            !is_answered
                || core.held.contains(next)
                || rest.end - rest.start > self.bandwidth_delay_bytes
        };
        let beyond = self.reads.iter().filter(|(_, read)| is_beyond(read));
        let beyond: Vec<_> = beyond.map(|(number, _)| *number).collect();
        self.cancel_reads(core, |number, _| beyond.contains(&number));
    }

    fn start_read(&mut self, core: &mut DownloadCore, pieces: Range<u32>, is_plain: bool) {
        let read = core.number();
        let is_additional = !self.reads.is_empty() || self.has_plain_read();
        let is_parallel = self.is_parallel(core);
        let running = RunningRangeRead {
            pieces: pieces.clone(),
            position: pieces.start,
            received: 0,
            stage: RangeReadStage::Requested { at: core.now },
            is_additional,
            is_plain,
            in_the_way_since: None,
        };
        self.reads.insert(read, running);
        self.range_requested(read);
        core.out.push(DownloadAction::Read {
            read,
            pieces,
            origins: self.origins.clone(),
            is_additional,
            is_parallel,
            is_plain,
        });
    }

    /// The open pieces in reading order: first the runs at clients' positions (flagged), then the
    /// rest from the start. Otherwise a client that reads the end of a large archive or table first
    /// would wait for all of it.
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

    /// Updates the estimate of the bandwidth-delay product after a piece has arrived.
    pub(super) fn piece_read(&mut self, core: &DownloadCore, index: u32) {
        self.lead.read(index);
        self.read_per_connection += core.geometry.piece_length() / self.reads.len().max(1) as u64;
        if let Some(OwnRead::Fallback {
            request_pieces: Some(pieces),
        }) = &mut self.own_read
        {
            *pieces += 1;
        }
        let mut reads = self.reads.values_mut();
        let Some(read) = reads.find(|read| read.pieces.contains(&index)) else {
            return;
        };
        read.position = read.position.max(index + 1);
        self.pace = self.pace.or_else(|| ReadPace::of(core, read));
        let RangeReadStage::Answered { at, latency } = read.stage else {
            return;
        };
        let received = u64::from(index + 1 - read.pieces.start) * core.geometry.piece_length();
        let took = core.now.saturating_sub(at).as_secs_f64().max(0.001);
        self.bandwidth_delay_bytes = (received as f64 * latency.as_secs_f64() / took) as u64;
    }

    /// The registry's connection limit is reached.
    pub(super) fn no_slot(&mut self, core: &mut DownloadCore, read: u64) {
        self.forget_plain_read(|number, _| number == read);
        let was_running = self.reads.remove(&read).is_some();
        self.ceiling.found_no_slot(core.now, self.connections());
        if was_running && self.reads.is_empty() {
            self.read_on_alone(core);
        }
        self.split_between_two_connections(core);
    }

    /// Returns whether these bytes have finished a trial.
    pub(super) fn bytes_read(
        &mut self,
        core: &mut DownloadCore,
        number: u64,
        bytes: u64,
        width: ReadWidth,
    ) -> bool {
        self.width = width;
        self.count_bytes(core, number, bytes);
        let Some(left) = self
            .lease
            .as_mut()
            .and_then(|lease| lease.trial_bytes.as_mut())
        else {
            return false;
        };
        let has_finished = (1..=bytes).contains(left);
        *left = left.saturating_sub(bytes);
        // The response has the whole content, which the other reader is reading too.
        let is_duplicate = self.ranged == Some(false) && core.geometry.pieces() > 1;
        if has_finished && is_duplicate && self.own_read.is_none() {
            self.stop(core);
        }
        has_finished
    }

    /// Upstream has sent headers. That is not progress: the body may never come.
    pub(super) fn read_answered(
        &mut self,
        core: &mut DownloadCore,
        number: u64,
        ranged: bool,
        server: BlobServer,
    ) {
        if self.is_plain(number) {
            // It has reconnected, and gets the whole blob again. That is of no use while other
            // ranges are honoured.
            if !ranged && !self.avoids_ranges() {
                self.cancel_reads(core, |other, _| other == number);
            } else if !ranged && self.falls_back_to_plain_read(core, number) {
                self.ranged = Some(false);
            }
            return;
        }
        let Some(read) = self.reads.get_mut(&number) else {
            return;
        };
        let is_first_response = matches!(read.stage, RangeReadStage::Requested { .. });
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
        } else if read.is_plain && is_first_response && server != BlobServer::Storage {
            read.pieces = all;
            self.cancel_reads(core, |other, _| other != number);
        } else if self.ranged == Some(true) && self.ignored_ranges < MAX_IGNORED_RANGES {
            self.ignored_ranges += 1;
            self.cancel_reads(core, |other, _| other == number);
        } else {
            // Upstream ignores the range and sends everything, so one read replaces all others.
            read.pieces = all;
            self.ranged = Some(false);
            if !self.falls_back_to_plain_read(core, number) {
                self.cancel_reads(core, |other, _| other != number);
            }
        }
        if server != BlobServer::Storage {
            self.registry_answered(core, number, server);
        }
    }

    /// Returns an error if the download has no other source left.
    pub(super) fn read_ended(
        &mut self,
        core: &mut DownloadCore,
        number: u64,
        result: Result<(), ReturnReason>,
    ) -> Result<(), ReturnReason> {
        self.forget_plain_read(|plain, _| plain == number);
        let Some(read) = self.reads.remove(&number).filter(|_| self.has_duty()) else {
            return Ok(());
        };
        let is_only_source = matches!(self.own_read, Some(OwnRead::Clean | OwnRead::Unscheduled));
        match result {
            Err(_) if self.has_plain_read() => self.halve_connections(core),
            // The other reads continue and pick up this one's remaining pieces. If there are none,
            // the next one waits out an outage.
            Err(_) if self.is_reading() || read.is_additional => {
                self.ceiling.failed(core.now, self.reads.len())
            }
            Err(reason) if is_only_source => return Err(reason),
            Err(reason) => self.return_lease(core, reason),
            // A read that succeeded without its pieces would be restarted forever.
            Ok(()) if !is_held(core, &read.pieces) => self.return_lease(core, ReturnReason::Reader),
            Ok(()) => self.pace = ReadPace::of(core, &read).or(self.pace),
        }
        Ok(())
    }
}
