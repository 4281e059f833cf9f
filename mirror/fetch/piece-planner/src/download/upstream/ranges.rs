//! How many range requests of a download run at once, and how long they are.
//!
//! A request cannot be shortened without wasting the bytes in flight. So the first ranges are
//! short, in case each connection is slow, and later ones grow with what has been read. Parallel
//! ranges follow each other closely: the digest, clients and children all need the bytes in order,
//! and should find them in the page cache. The last ones are cut to end together.

use std::time::Duration;

use darner_mirror_limits::upstream::{MAX_PARALLEL_READS, SMALL_BLOB};

use super::{DownloadCore, OwnRead, RangeReadStage, RunningRangeRead, UpstreamReader, missing_in};
use crate::parallelism::SpeedLimit;

const MIN_RANGE: u64 = 1 << 20;
const FIRST_RANGE: u64 = 2 << 20;
/// A full range: few requests for a blob, and a broken one costs little. It grows with the
/// registry's latency.
const FULL_RANGE: u64 = 16 << 20;
const MAX_RANGE: u64 = 64 << 20;
/// A range on a connection of known speed takes about this long at first.
const RANGE_TIME: Duration = Duration::from_millis(500);
/// The bytes in all parallel ranges of a node, and the most that a long latency makes of that.
const IN_FLIGHT: u64 = 64 << 20;
const MAX_IN_FLIGHT: u64 = 256 << 20;
/// Requests that are sent before the ones that they follow have ended, to hide their latency.
const MAX_OVERLAPPING: usize = 3;
/// The time in which the last pieces of a read are written. It adds to the latency of the next one.
const WRITE_TIME: Duration = Duration::from_millis(4);
/// No read counts as left behind before it has run for this long.
const MIN_LAG: Duration = Duration::from_millis(1500);

/// Whether upstream will accept later requests of a download. A client's token may expire at any
/// moment, while a response that has begun goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LaterRequests {
    /// Nothing can renew the credential, so one request lasts to the end of the content.
    Doubtful,
    /// A storage URL outlasts the credential, but not for ever. Ranges are used only while they
    /// gain time.
    AtStorage,
    Accepted,
}

/// The speed of one connection: that of the last read that has ended, or else of the first read so
/// far.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadPace {
    requested_at: Duration,
    latency: Duration,
    body_time: Duration,
    bytes: u64,
}

impl ReadPace {
    pub(super) fn of(core: &DownloadCore, read: &RunningRangeRead) -> Option<Self> {
        let RangeReadStage::Answered { at, latency } = read.stage else {
            return None;
        };
        let bytes = core
            .geometry
            .bytes_of_run(read.pieces.start, read.position - read.pieces.start);
        let bytes = bytes.end - bytes.start;
        // A short read may have come in one burst.
        (bytes >= MIN_RANGE).then(|| Self {
            requested_at: read.stage.requested_at(),
            latency,
            body_time: core.now.saturating_sub(at).max(Duration::from_millis(1)),
            bytes,
        })
    }

    fn bytes_in(self, time: Duration) -> u64 {
        (self.bytes as f64 * time.div_duration_f64(self.body_time)) as u64
    }
}

pub(super) fn is_divisible(core: &DownloadCore) -> bool {
    core.geometry.size() > SMALL_BLOB && !core.is_guest()
}

impl UpstreamReader {
    fn reads_to_the_end(&self) -> bool {
        match self.later_requests {
            _ if self.ranged == Some(false) || self.avoids_ranges() => true,
            LaterRequests::Doubtful => true,
            LaterRequests::AtStorage => self.width.limit == SpeedLimit::Link,
            LaterRequests::Accepted => false,
        }
    }

    /// Whether runs of pieces are cut into several requests.
    pub(super) fn cuts_runs(&self, core: &DownloadCore) -> bool {
        is_divisible(core) && !self.reads_to_the_end()
    }

    /// Whether the download takes a share of the node's connections.
    pub(super) fn is_parallel(&self, core: &DownloadCore) -> bool {
        self.may_widen(core) && !self.reads_to_the_end()
    }

    /// Whether the download could use several connections, if upstream allows.
    pub(super) fn may_widen(&self, core: &DownloadCore) -> bool {
        // On a shared link, more connections would only win a trial at the cost of the other
        // reader.
        let trial_bytes = self.lease.as_ref().and_then(|lease| lease.trial_bytes);
        let is_fair = trial_bytes.unwrap_or(0) == 0 || self.width.limit == SpeedLimit::Connection;
        is_fair && is_divisible(core) && !core.demand.is_low_priority(core.now)
    }

    /// The running reads that the ceiling allows.
    pub(super) fn most_reads(&self, core: &DownloadCore) -> usize {
        let paused = self.connections() - self.reads.len();
        (self.ceiling.at(core.now) - paused).max(1)
    }

    pub(super) fn parallel_reads(&self, core: &DownloadCore) -> usize {
        if self.is_parallel(core) {
            self.width.reads.min(self.most_reads(core))
        } else {
            1
        }
    }

    /// Whether a read of `length` pieces may begin at `start`. A read at a client's position gets
    /// one extra connection, so that it does not wait behind the others.
    pub(super) fn may_read(
        &self,
        core: &DownloadCore,
        start: u32,
        length: u32,
        is_awaited: bool,
    ) -> bool {
        let Some((number, oldest)) = self.reads.first_key_value() else {
            return true;
        };
        let parallel = self.parallel_reads(core);
        let most = (parallel + MAX_OVERLAPPING).min(MAX_PARALLEL_READS);
        let takes_ranges = self.ranged == Some(true) && !self.awaits_probe();
        let gives_way = core.is_guest() || core.demand.is_low_priority(core.now);
        let is_busy =
            || self.reads.len() >= most.min(self.most_reads(core)) || self.awaits_responses();
        if !takes_ranges || gives_way || is_busy() {
            return false;
        }
        if self.later_requests == LaterRequests::AtStorage && self.reads_to_the_end() {
            // The rest is requested while the storage URL still works.
            return true;
        }
        let span = length
            .saturating_mul(parallel as u32)
            .max(core.geometry.pieces_in(IN_FLIGHT));
        let front = if self.is_plain(*number) {
            oldest.pieces.end
        } else {
            oldest.position
        };
        let is_close = self.is_split() || start.saturating_sub(front) / 2 <= span;
        (is_awaited || is_close) && self.full_reads(core) < parallel + usize::from(is_awaited)
    }

    /// The reads that will not be over when a new request is answered.
    fn full_reads(&self, core: &DownloadCore) -> usize {
        let ahead = self
            .pace
            .map_or(0, |last| last.bytes_in(last.latency + WRITE_TIME));
        let is_full = |read: &&RunningRangeRead| {
            let few = core
                .geometry
                .pieces_in(ahead)
                .max(u32::from(read.pieces.len() >= 16));
            matches!(read.stage, RangeReadStage::Requested { .. })
                || missing_in(core, read.pieces.clone()) > few
        };
        self.reads.values().filter(is_full).count()
    }

    /// The most pieces in the next request. `missing` counts those that are still to arrive, with
    /// those of running reads.
    pub(super) fn read_length(&self, core: &DownloadCore, missing: u32) -> u32 {
        if self.ranged != Some(false) && core.demand.is_cautious(core.now) {
            return self.short_read(core);
        }
        let length = if self.cuts_runs(core) {
            self.range_length(core, missing)
        } else {
            u32::MAX
        };
        match self.own_read {
            Some(OwnRead::Fallback {
                request_pieces: Some(pieces),
            }) if !core.is_guest() && !self.reads_to_the_end() => length.min(pieces),
            _ => length,
        }
    }

    pub(super) fn range_length(&self, core: &DownloadCore, missing: u32) -> u32 {
        let piece = core.geometry.piece_length();
        let parallel = self.parallel_reads(core) as u64;
        let in_latency = self.pace.map_or(0, |last| last.bytes_in(last.latency));
        let in_range_time = self.pace.map_or(0, |last| last.bytes_in(RANGE_TIME));

        let least = match parallel {
            1 => self.read_per_connection,
            // A probe on a full link.
            _ if self.width.limit == SpeedLimit::Link => 0,
            // Parallel ranges grow slowly, since their number may rise again.
            _ => self.read_per_connection / 4,
        };
        let grown = in_range_time
            .clamp(least, 4 * self.read_per_connection)
            .max(2 * in_latency)
            .max(FIRST_RANGE);
        let full = (2 * in_latency).clamp(FULL_RANGE, MAX_RANGE);
        let sharers = if parallel > 1 {
            parallel * (self.width.of_node / self.width.reads) as u64
        } else {
            1
        };
        let close = (2 * in_latency).clamp(IN_FLIGHT / sharers, MAX_IN_FLIGHT / sharers);
        let of_the_rest = (u64::from(missing) * piece / parallel).max(in_latency);

        // Bytes beyond a window wait in the socket. But a range that is mostly latency would be
        // slower than one connection.
        let in_window = match &core.window {
            Some(window) if parallel > 1 => {
                (u64::from(window.ahead()) * piece / parallel).max(2 * in_latency)
            }
            _ => u64::MAX,
        };
        let bytes = grown
            .min(full)
            .min(close)
            .min(in_window)
            .min(of_the_rest)
            .max(MIN_RANGE);
        bytes.div_ceil(piece) as u32
    }

    /// Cancels the reads that others have left behind, so that their rest is requested on other
    /// connections. Among many connections one is often slow, and clients would wait for it. So
    /// they would for a long range from the time when one connection seemed enough.
    pub(in super::super) fn cancel_lagging_reads(&mut self, core: &mut DownloadCore) {
        let Some(last) = self.pace.filter(|_| {
            self.width.limit == SpeedLimit::Connection && self.parallel_reads(core) > 2
        }) else {
            return;
        };
        let usual = last.latency + last.body_time;
        // A read that ran beside this one has ended, and this one has not kept a quarter of its
        // pace.
        let is_lagging = |read: &RunningRangeRead| {
            let pieces = read.position.saturating_sub(read.pieces.start) + 1;
            let share =
                (u64::from(pieces) * core.geometry.piece_length()) as f64 / last.bytes as f64;
            let allowed = 4 * (last.latency + last.body_time.mul_f64(share));
            let requested_at = read.stage.requested_at();
            let was_held_up = core.window.as_ref().is_some_and(|it| {
                it.last_full_at >= Some(requested_at) || read.position >= it.end()
            });
            !was_held_up
                && requested_at < last.requested_at + usual
                && core.now >= requested_at + allowed.max(2 * usual).max(MIN_LAG)
        };
        let is_too_long = |read: &RunningRangeRead| {
            let left = u64::from(read.pieces.end - read.position) * core.geometry.piece_length();
            let length =
                u64::from(self.range_length(core, u32::MAX)) * core.geometry.piece_length();
            left > (3 * length).max(last.bytes_in(2 * MIN_LAG))
        };
        let lagging = self.reads.iter().filter(|(number, read)| {
            is_lagging(read) || (is_too_long(read) && !self.is_plain(**number))
        });
        let lagging: Vec<_> = lagging.map(|(number, _)| *number).collect();
        // Where many are slow, the cause is one that new connections would meet too.
        if lagging.len() <= self.parallel_reads(core).div_ceil(4) {
            self.release_reads(core, &lagging);
        }
    }
}
