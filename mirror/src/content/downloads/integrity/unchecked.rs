//! Decides which pieces of a layer are checked for clients that verify digests themselves.
//!
//! Such a client does not report a mismatch: it only requests the layer again. So a piece is sent unchecked once, and
//! checked the next time. After damage one pull fails at most, and a layer that a node pulls once is never hashed.
//!
//! Responses that overlap in time are not retries of each other. Their pieces become due together, when the last of them
//! has ended or after [`MAX_OVERLAP`], so that a crowd of clients costs one check.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use darner_proto::digest::Digest;
use darner_proto::piece_set::PieceSet;

/// Runtimes wait at least this long before they pull again.
const MAX_OVERLAP: Duration = Duration::from_secs(1);
/// Beyond this number, the layer that was sent longest ago is forgotten. Each takes at most 1 KiB.
const MAX_LAYERS: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct UncheckedPieces {
    layers: HashMap<Digest, SentLayer>,
}

#[derive(Debug)]
struct SentLayer {
    /// Pieces that are checked when they are sent next.
    due: PieceSet,
    /// Pieces that were sent unchecked since `since`.
    sent: PieceSet,
    since: Instant,
    /// Responses in progress.
    responses: usize,
}

impl UncheckedPieces {
    pub(super) fn response_began(&mut self, now: Instant, digest: Digest, pieces: u32) {
        if self.layers.len() >= MAX_LAYERS && !self.layers.contains_key(&digest) {
            let idle = self.layers.iter().filter(|(_, layer)| layer.responses == 0);
            if let Some((&oldest, _)) = idle.min_by_key(|(_, layer)| layer.since) {
                self.layers.remove(&oldest);
            }
        }
        let layer = self.layers.entry(digest).or_insert_with(|| SentLayer {
            due: PieceSet::empty(pieces),
            sent: PieceSet::empty(pieces),
            since: now,
            responses: 0,
        });
        if layer.responses == 0 || now >= layer.since + MAX_OVERLAP {
            layer.due.union(&layer.sent);
            (layer.sent, layer.since) = (PieceSet::empty(pieces), now);
        }
        layer.responses += 1;
    }

    /// Returns those of `pieces` that must be checked first, and records that the others are sent unchecked.
    pub(super) fn sending(
        &mut self,
        digest: &Digest,
        pieces: impl Iterator<Item = u32>,
    ) -> Vec<u32> {
        let Some(layer) = self.layers.get_mut(digest) else {
            return pieces.collect();
        };
        let (due, unchecked): (_, Vec<_>) = pieces.partition(|index| layer.due.contains(*index));
        for index in unchecked {
            layer.sent.insert(index);
        }
        due
    }

    pub(super) fn checked(&mut self, digest: &Digest, pieces: &[u32]) {
        if let Some(layer) = self.layers.get_mut(digest) {
            for index in pieces {
                layer.due.remove(*index);
            }
        }
    }

    pub(super) fn response_ended(&mut self, digest: &Digest) {
        if let Some(layer) = self.layers.get_mut(digest) {
            layer.responses -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn layer() -> Digest {
        Digest::sha256(b"layer")
    }

    /// Starts a response with these pieces, and returns those that were checked.
    fn send(unchecked: &mut UncheckedPieces, now: Instant, pieces: Range<u32>) -> Vec<u32> {
        unchecked.response_began(now, layer(), 4);
        let due = unchecked.sending(&layer(), pieces);
        unchecked.checked(&layer(), &due);
        due
    }

    #[test]
    fn a_piece_is_never_sent_unchecked_twice_in_a_row() {
        let (mut unchecked, now) = (UncheckedPieces::default(), Instant::now());
        let responses: [(_, &[u32]); 5] = [
            (0..2, &[]),
            (2..4, &[]),
            (1..2, &[1]),
            (0..4, &[0, 2, 3]),
            (0..4, &[1]),
        ];
        for (pieces, checked) in responses {
            assert_eq!(send(&mut unchecked, now, pieces), checked);
            unchecked.response_ended(&layer());
        }
    }

    #[test]
    fn overlapping_responses_share_one_check_and_cannot_prevent_it() {
        let (mut unchecked, now) = (UncheckedPieces::default(), Instant::now());
        for _ in 0..100 {
            assert!(send(&mut unchecked, now, 0..4).is_empty());
        }
        assert_eq!(send(&mut unchecked, now + MAX_OVERLAP, 0..4), [0, 1, 2, 3]);
        assert!(send(&mut unchecked, now + MAX_OVERLAP, 0..4).is_empty());
    }

    #[test]
    fn the_oldest_idle_layers_are_forgotten() {
        let (mut unchecked, now) = (UncheckedPieces::default(), Instant::now());
        send(&mut unchecked, now, 0..4);
        for number in 0..=MAX_LAYERS {
            let other = Digest::sha256(&number.to_be_bytes());
            unchecked.response_began(now + MAX_OVERLAP, other, 1);
            unchecked.response_ended(&other);
        }
        assert_eq!(unchecked.layers.len(), MAX_LAYERS);
        assert!(unchecked.layers.contains_key(&layer()), "it is being sent");
    }
}
