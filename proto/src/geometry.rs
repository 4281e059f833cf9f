//! How content is cut into pieces. It depends only on the size, so that all nodes cut alike.

use std::ops::Range;

/// The smallest piece: 256 KiB. The last byte reaches the end of a chain of nodes several piece
/// times after the seed sent it, once for each layer in transfer; with pieces of 1 MiB that was a
/// sixth of the time for five layers of 40 MB among eight nodes.
pub const MIN_PIECE_LENGTH: u64 = 256 << 10;

/// With more pieces than this, they double in length up to [`LARGE_PIECE_LENGTH`]: larger pieces
/// cost fewer requests and messages.
const ENOUGH_PIECES: u64 = 512;

/// In simulations of thousands of nodes, pieces of 1 to 2 MiB are best for large content.
const LARGE_PIECE_LENGTH: u64 = 1 << 20;

/// Above 4 GiB, pieces double in length until there are no more than this many, up to
/// [`MAX_PIECE_LENGTH`].
const MANY_PIECES: u64 = 4096;

/// Nodes check a piece in memory. So above 64 GiB pieces grow in number, not in length.
pub const MAX_PIECE_LENGTH: u64 = 16 << 20;

pub const MAX_PIECES: u64 = MAX_SIZE / MAX_PIECE_LENGTH;

/// Larger content is refused.
pub const MAX_SIZE: u64 = 1 << 40;

/// The size that processes of every version accept. Nodes and schedulers state their own limit when
/// a session starts.
pub const COMMON_MAX_SIZE: u64 = 64 << 30;

/// The pieces of content of a known size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Geometry {
    size: u64,
    piece_length: u64,
}

impl Geometry {
    /// Empty content has no pieces.
    pub const fn of(size: u64) -> Self {
        let mut piece_length = MIN_PIECE_LENGTH;
        while size.div_ceil(piece_length) > max_pieces(piece_length) {
            piece_length *= 2;
        }
        Self { size, piece_length }
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    /// How many pieces fit into `bytes`: converts a limit on bytes into one on pieces.
    pub fn pieces_in(&self, bytes: u64) -> u32 {
        u32::try_from(bytes / self.piece_length).unwrap_or(u32::MAX)
    }

    /// The length of every piece but the last.
    pub const fn piece_length(&self) -> u64 {
        self.piece_length
    }

    pub fn pieces(&self) -> u32 {
        // At most MAX_PIECES by construction for any size up to MAX_SIZE and far beyond.
        u32::try_from(self.size.div_ceil(self.piece_length)).unwrap_or(u32::MAX)
    }

    /// The byte range of piece `index`; empty past the end.
    pub fn bytes_of(&self, index: u32) -> Range<u64> {
        let start = (u64::from(index) * self.piece_length).min(self.size);
        start..(start + self.piece_length).min(self.size)
    }

    /// The byte range of the pieces `first .. first + count`.
    pub fn bytes_of_run(&self, first: u32, count: u32) -> Range<u64> {
        if count == 0 {
            let start = self.bytes_of(first).start;
            return start..start;
        }
        self.bytes_of(first).start..self.bytes_of(first.saturating_add(count - 1)).end
    }

    /// The piece that contains byte `offset`.
    pub fn piece_at(&self, offset: u64) -> u32 {
        u32::try_from(offset / self.piece_length).unwrap_or(u32::MAX)
    }
}

/// How many pieces of this length content may have before longer ones are used.
const fn max_pieces(piece_length: u64) -> u64 {
    match piece_length {
        ..LARGE_PIECE_LENGTH => ENOUGH_PIECES,
        LARGE_PIECE_LENGTH..MAX_PIECE_LENGTH => MANY_PIECES,
        _ => MAX_PIECES,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn pieces_grow_with_the_content() {
        assert_eq!(Geometry::of(0).pieces(), 0);
        assert_eq!(Geometry::of(1).pieces(), 1);
        assert_eq!(Geometry::of(128 << 20).pieces(), 512);
        assert_eq!(Geometry::of((128 << 20) + 1).piece_length(), 512 << 10);
        assert_eq!(Geometry::of((256 << 20) + 1).piece_length(), 1 << 20);
        assert_eq!(Geometry::of(1 << 20).pieces_in(16 << 20), 64);
        assert_eq!(Geometry::of(1 << 30).pieces_in(16 << 20), 16);
        assert_eq!(Geometry::of(4 << 30).piece_length(), 1 << 20);
        assert_eq!(Geometry::of((4 << 30) + 1).piece_length(), 2 << 20);
        assert_eq!(Geometry::of((32 << 30) + 1).piece_length(), 16 << 20);
        assert_eq!(Geometry::of(COMMON_MAX_SIZE).pieces(), 4096);
        assert_eq!(Geometry::of(COMMON_MAX_SIZE + 1).pieces(), 4097);
        assert_eq!(Geometry::of(MAX_SIZE).piece_length(), 16 << 20);
        assert_eq!(Geometry::of(MAX_SIZE).pieces(), 65_536);
    }

    proptest! {
        #[test]
        fn pieces_tile_the_content(size in 0..=MAX_SIZE, shift in 0..24) {
            let size = size >> shift;
            let geometry = Geometry::of(size);
            let mut next = 0;
            for index in 0..geometry.pieces() {
                let bytes = geometry.bytes_of(index);
                prop_assert_eq!(bytes.start, next);
                prop_assert!(bytes.end > bytes.start);
                prop_assert_eq!(geometry.piece_at(bytes.start), index);
                prop_assert_eq!(geometry.piece_at(bytes.end - 1), index);
                next = bytes.end;
            }
            prop_assert_eq!(next, size);
            prop_assert_eq!(geometry.bytes_of_run(0, geometry.pieces()), 0..size);
            prop_assert!(geometry.bytes_of(geometry.pieces()).is_empty());
        }
    }
}
