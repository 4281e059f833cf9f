//! Keeps range requests out of the way of clients.
//!
//! A request cannot be shortened once it is sent, and a cancelled one wastes the bytes in flight.
//! So a read that is in the way gets a moment to finish, and the background reads that follow a
//! cancelled one are too short to be in the way. A [plain read](super::plain) that gives way to
//! other downloads only pauses.

use darner_proto::piece_set::PieceSet;
use darner_proto::timeouts;

use super::{DownloadCore, RangeReadStage, RunningRangeRead, UpstreamReader, missing_in};

/// A read of this size, or of the bandwidth-delay product, is over before a new request would be
/// answered.
const SHORT_READ_BYTES: u64 = 1 << 20;
const SHORT_READ_PIECES: u32 = 2;
/// Connections for urgent pieces beyond those of the other reads.
const EXTRA_URGENT_READS: usize = 5;
/// Urgent pieces up to this size, which snapshotters read at a time, have one request.
const URGENT_READ_BYTES: u64 = 4 << 20;

impl UpstreamReader {
    /// The pieces of a short read.
    pub(super) fn short_read(&self, core: &DownloadCore) -> u32 {
        let bytes = SHORT_READ_BYTES.max(self.bandwidth_delay_bytes);
        core.geometry.pieces_in(bytes).max(SHORT_READ_PIECES)
    }

    /// Starts reads of exactly the urgent pieces among the `open` ones, and takes those out.
    pub(super) fn read_urgent(&mut self, core: &mut DownloadCore, open: &mut PieceSet) {
        let mut urgent = core.demand.urgent().clone();
        urgent.intersect(open);
        open.subtract(&urgent);
        let most = match self.ranged {
            Some(true) => {
                (self.parallel_reads(core) + EXTRA_URGENT_READS).min(self.most_reads(core))
            }
            _ => 1,
        };
        let length = if self.cuts_runs(core) {
            self.range_length(core, urgent.len())
                .max(core.geometry.pieces_in(URGENT_READ_BYTES))
        } else {
            u32::MAX
        };
        for mut run in urgent.runs() {
            while !run.is_empty() && self.reads.len() < most {
                let end = run.end.min(run.start.saturating_add(length));
                self.start_read(core, run.start..end, false);
                run.start = end;
            }
        }
    }

    pub(super) fn cancel_reads_in_the_way(&mut self, core: &mut DownloadCore) {
        // Without ranges, a new read would start from the first byte.
        if self.ranged == Some(false) {
            return;
        }
        let (now, short) = (core.now, self.short_read(core));
        for read in self.reads.values_mut() {
            let since = read.in_the_way_since.unwrap_or(now);
            read.in_the_way_since = (unneeded_pieces(core, read) > short).then_some(since);
        }
        let is_overdue = |read: &RunningRangeRead| {
            let since = read.in_the_way_since;
            since.is_some_and(|since| now >= since + timeouts::READ_IN_THE_WAY)
        };
        let overdue = self.reads.iter().filter(|(_, read)| is_overdue(read));
        let overdue: Vec<_> = overdue.map(|(number, _)| *number).collect();
        if overdue.is_empty() {
            return;
        }
        core.demand.interrupted(now);
        if core.demand.is_paused() || !self.avoids_ranges() {
            self.release_reads(core, &overdue);
        } else {
            self.cancel_reads(core, |number, _| overdue.contains(&number));
        }
    }
}

/// The pieces that a read receives, while clients wait, before the first one that they need most.
pub(super) fn unneeded_pieces(core: &DownloadCore, read: &RunningRangeRead) -> u32 {
    let (Some(awaited), RangeReadStage::Answered { .. }) = (core.demand.allowed(), read.stage)
    else {
        return 0;
    };
    let first = |set: &PieceSet| set.range(read.pieces.clone()).next();
    let needed = first(core.demand.urgent()).or_else(|| first(awaited));
    let before = read.pieces.start..needed.unwrap_or(read.pieces.end);
    missing_in(core, before)
}
