//! Decides which pieces of a layer are checked for clients that verify digests themselves.
//!
//! Such a client does not report a mismatch: it only requests the layer again. So a piece is sent
//! unchecked once, and checked the next time. After damage one pull fails at most, and a layer that
//! a node pulls once is never hashed.
//!
//! Responses that overlap in time are not retries of each other. Their pieces become due together,
//! when the last of them has ended or after [`MAX_OVERLAP`], so that a crowd of clients costs one
//! check.
//!
//! A check stays valid for [`CHECK_LIFETIME`] unless the file is written. So a layer that clients
//! pull one after the other is sent at the kernel's speed. Damage on the disk shows in that time
//! only if the page cache drops the piece.
//!
//! This state is in memory, so one more pull can fail if the mirror restarts between two of them.

use std::collections::HashMap;
use std::time::Duration;

use darner_mirror_store::ChangeTime;
use darner_proto::digest::Digest;
use darner_proto::piece_set::PieceSet;
use tokio::time::Instant;

/// Runtimes wait at least this long before they pull again.
const MAX_OVERLAP: Duration = Duration::from_secs(1);
/// The kubelet backs off for this long after a failed pull.
const CHECK_LIFETIME: Duration = Duration::from_secs(10);
/// Beyond this number, the layer that was sent longest ago is forgotten. Each takes three bits for
/// each piece.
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
    intact: IntactPieces,
}

/// Pieces that have lately passed a check.
#[derive(Debug)]
struct IntactPieces {
    pieces: PieceSet,
    until: Instant,
    /// When the file was last written before the checks; `None` if that is unknown.
    changed: Option<ChangeTime>,
}

impl IntactPieces {
    fn is_valid(&self, now: Instant, changed: Option<ChangeTime>) -> bool {
        now < self.until && changed.is_some() && changed == self.changed
    }
}

impl UncheckedPieces {
    pub(super) fn response_began(
        &mut self,
        now: Instant,
        digest: Digest,
        pieces: u32,
        changed: Option<ChangeTime>,
    ) {
        let none_intact = || IntactPieces {
            pieces: PieceSet::empty(pieces),
            until: now + CHECK_LIFETIME,
            changed,
        };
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
            intact: none_intact(),
        });
        if !layer.intact.is_valid(now, changed) {
            layer.intact = none_intact();
        }
        if layer.responses == 0 || now >= layer.since + MAX_OVERLAP {
            layer.due.union(&layer.sent);
            (layer.sent, layer.since) = (PieceSet::empty(pieces), now);
        }
        layer.responses += 1;
    }

    /// Returns those of `pieces` that must be checked first, and records that the others are sent
    /// unchecked.
    pub(super) fn sending(
        &mut self,
        digest: &Digest,
        pieces: impl Iterator<Item = u32>,
    ) -> Vec<u32> {
        let Some(layer) = self.layers.get_mut(digest) else {
            return pieces.collect();
        };
        let is_due =
            |index: &u32| layer.due.contains(*index) && !layer.intact.pieces.contains(*index);
        let (due, unchecked): (_, Vec<_>) = pieces.partition(is_due);
        for index in unchecked {
            layer.sent.insert(index);
        }
        due
    }

    pub(super) fn checked(&mut self, digest: &Digest, pieces: &[u32]) {
        if let Some(layer) = self.layers.get_mut(digest) {
            for index in pieces {
                layer.due.remove(*index);
                layer.intact.pieces.insert(*index);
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
        unchecked.response_began(now, layer(), 4, None);
        let due = unchecked.sending(&layer(), pieces);
        unchecked.checked(&layer(), &due);
        due
    }

    #[test]
    fn a_piece_without_a_valid_check_is_never_sent_unchecked_twice_in_a_row() {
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
    fn a_check_is_valid_until_it_expires_or_the_file_is_written() {
        let (mut unchecked, start) = (UncheckedPieces::default(), Instant::now());
        // Seconds, the file's change time, the pieces that are sent, and those that are checked.
        let responses: [(_, _, _, &[u32]); 8] = [
            (0, 0, 0..4, &[]),
            (1, 0, 0..2, &[0, 1]),
            (2, 0, 0..2, &[]),
            (3, 0, 0..4, &[2, 3]),
            (9, 0, 0..4, &[]),
            (10, 0, 0..4, &[0, 1, 2, 3]),
            (11, 0, 0..4, &[]),
            (12, 12, 0..4, &[0, 1, 2, 3]),
        ];
        for (seconds, changed, pieces, checked) in responses {
            let now = start + Duration::from_secs(seconds);
            unchecked.response_began(now, layer(), 4, Some((changed, 0)));
            assert_eq!(
                unchecked.sending(&layer(), pieces),
                checked,
                "at {seconds} s"
            );
            unchecked.checked(&layer(), checked);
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
            unchecked.response_began(now + MAX_OVERLAP, other, 1, None);
            unchecked.response_ended(&other);
        }
        assert_eq!(unchecked.layers.len(), MAX_LAYERS);
        assert!(unchecked.layers.contains_key(&layer()), "it is being sent");
    }
}
