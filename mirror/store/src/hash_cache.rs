//! Keeps written pieces in memory until they are hashed as part of the whole content. Reading them
//! back would cost a quarter of the time for hashing. The next piece to hash only waits for the
//! CPU, and is always kept: the reader waits for the hash, and other receivers have limited memory.
//! Memory for pieces that wait for earlier ones is limited separately.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use darner_proto::geometry::MIN_PIECE_LENGTH;

/// Memory of all downloads together for pieces that wait for earlier ones. It is less than the
/// limit on pieces being received, so that these pieces never block the next one to hash.
pub const MAX_HOT: u64 = 8 << 20;

/// Only pieces within this distance of the next one to hash are kept. Later ones are read back from
/// the disk.
pub(super) const HOT_WINDOW: u64 = 32 << 20;

/// The memory in use. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct HotPieceBudget(Arc<AtomicU64>);

/// A reservation, released when dropped.
#[derive(Debug)]
pub(super) struct MemoryPermit {
    room: HotPieceBudget,
    bytes: u64,
}

impl HotPieceBudget {
    /// Reserves memory for `bytes` if there is enough. Short pieces occupy the memory of a whole
    /// one.
    pub(super) fn take(&self, bytes: usize) -> Option<MemoryPermit> {
        let bytes = (bytes as u64).next_multiple_of(MIN_PIECE_LENGTH);
        let fits = |taken: u64| taken.checked_add(bytes).filter(|sum| *sum <= MAX_HOT);
        let taken = self
            .0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, fits);
        let room = self.clone();
        taken.is_ok().then(|| MemoryPermit { room, bytes })
    }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        self.room.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Written pieces that are still to be hashed.
#[derive(Debug, Default)]
pub(super) struct HotPieces {
    /// The piece that is hashed next.
    due: u32,
    pieces: HashMap<u32, HotPiece>,
}

/// With its reservation if it waits for earlier pieces.
#[derive(Debug)]
pub(super) struct HotPiece {
    piece: Bytes,
    _permit: Option<MemoryPermit>,
}

impl HotPiece {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.piece
    }
}

impl HotPieces {
    pub(super) fn due(&self) -> u32 {
        self.due
    }

    /// Keeps a piece that will be hashed soon. Pieces that wait for earlier ones need memory from
    /// `early`. `length` is that of every piece but the last.
    pub(super) fn keep(
        &mut self,
        index: u32,
        length: u64,
        piece: Bytes,
        early: Option<&HotPieceBudget>,
    ) {
        let ahead = u64::from(index.saturating_sub(self.due)) * length;
        if index < self.due || ahead >= HOT_WINDOW {
            return;
        }
        let mut permit = None;
        if let Some(room) = early {
            permit = room.take(piece.len());
            if permit.is_none() {
                return;
            }
        }
        self.pieces.insert(
            index,
            HotPiece {
                piece,
                _permit: permit,
            },
        );
    }

    /// Hashing has paused: releases all memory.
    pub(super) fn give_up(&mut self) {
        self.due = u32::MAX;
        self.pieces.clear();
    }

    /// Returns piece `index` for hashing; earlier pieces are not needed any more.
    pub(super) fn take(&mut self, index: u32) -> Option<HotPiece> {
        self.due = index + 1;
        self.pieces.remove(&index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hot_piece_memory_is_bounded() {
        let room = HotPieceBudget::default();
        let max_bytes = usize::try_from(MAX_HOT).unwrap();
        let all = room.take(max_bytes);
        assert!(all.is_some() && room.take(1).is_none());
        drop(all);
        assert!(room.take(max_bytes + 1).is_none());
        let short: Vec<_> = std::iter::from_fn(|| room.take(1)).collect();
        assert_eq!(short.len() as u64, MAX_HOT / MIN_PIECE_LENGTH);
    }

    #[test]
    fn next_piece_to_hash_is_kept_without_a_permit() {
        let (room, mut hot) = (HotPieceBudget::default(), HotPieces::default());
        let keep = |hot: &mut HotPieces, index, early| {
            let piece = Bytes::from_static(b"a piece");
            hot.keep(index, MIN_PIECE_LENGTH, piece, early);
        };
        let all = room.take(usize::try_from(MAX_HOT).unwrap());
        keep(&mut hot, 1, Some(&room));
        assert!(hot.take(0).is_none() && hot.take(1).is_none());
        drop(all);
        keep(&mut hot, 2, None);
        keep(&mut hot, 4, Some(&room));
        assert!(hot.take(2).is_some() && hot.take(4).is_some());
        keep(&mut hot, 3, None);
        assert!(hot.take(3).is_none(), "it has been hashed");
        keep(&mut hot, 5, None);
        keep(&mut hot, 500, None);
        assert!(hot.take(500).is_none(), "the hash is far behind");
        hot.give_up();
        keep(&mut hot, 501, None);
        assert!(hot.pieces.is_empty());
    }
}
