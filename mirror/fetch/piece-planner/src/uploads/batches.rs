//! Announces a node's new pieces to each child in batches.
//!
//! An announcement costs both nodes a packet and a wake-up, and those to all children cost a fifth
//! of the CPU time of a pull. A node passes on each piece about once, so few children need to know
//! of it at once. The children take turns: each new piece completes the batch of every fourth
//! child.

use std::collections::VecDeque;
use std::time::Duration;

/// Pieces in one announcement. With eight, a swarm of eight nodes takes 2 % longer.
const BATCH: usize = 4;
/// Longer pieces are announced singly. They are rare, and a window has only a few of them.
pub(super) const MAX_BATCHED_PIECE: u64 = 1 << 20;
/// An incomplete batch is announced when no piece has arrived for a batch's usual time, or at the
/// latest for this long.
const MAX_DELAY: Duration = Duration::from_millis(250);

/// The pieces of one content that this node has received last.
#[derive(Debug, Default)]
pub(super) struct AnnouncementBatches {
    /// The newest first.
    pieces: VecDeque<u32>,
    count: u32,
    first_at: Duration,
    last_at: Duration,
}

impl AnnouncementBatches {
    pub(super) fn gained(&mut self, now: Duration, index: u32) {
        self.pieces.truncate(BATCH - 1);
        self.pieces.push_front(index);
        if self.count == 0 {
            self.first_at = now;
        }
        self.count += 1;
        self.last_at = now;
    }

    /// The incomplete batch of the child at `position`, and when it is announced anyway. The first
    /// and the last two batches of a download are not delayed: then children have nothing else to
    /// request.
    pub(super) fn incomplete(
        &self,
        position: usize,
        missing: u32,
    ) -> impl Iterator<Item = (u32, Duration)> {
        let length = if self.count.min(missing) as usize > 2 * BATCH {
            (self.count as usize + position) % BATCH
        } else {
            0
        };
        let usual = (self.last_at - self.first_at) * BATCH as u32 / self.count.max(1);
        let due = self.last_at + usual.min(MAX_DELAY);
        self.pieces.iter().take(length).map(move |one| (*one, due))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After `count` pieces, 10 ms apart.
    fn after(count: u32) -> AnnouncementBatches {
        let mut batches = AnnouncementBatches::default();
        for index in 0..count {
            batches.gained(Duration::from_millis(10) * (index + 1), index);
        }
        batches
    }

    #[test]
    fn every_piece_is_announced_at_once_to_a_quarter_of_the_children() {
        for count in 20..30 {
            let batches = after(count);
            let current = |child: &usize| batches.incomplete(*child, 100).next().is_none();
            assert_eq!((0..12).filter(current).count(), 3);
        }
    }

    #[test]
    fn an_incomplete_batch_has_the_newest_pieces_and_is_due_after_a_pause() {
        let due = Duration::from_millis(200 + 38);
        let delayed: Vec<_> = after(20).incomplete(3, 100).collect();
        assert_eq!(delayed, [(19, due), (18, due), (17, due)]);
    }

    #[test]
    fn the_start_and_the_end_of_a_download_are_not_delayed() {
        for child in 0..BATCH {
            assert_eq!(after(8).incomplete(child, 100).count(), 0);
            assert_eq!(after(100).incomplete(child, 8).count(), 0);
        }
    }
}
