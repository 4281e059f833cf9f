//! Patches from one gzip file to another that give the exact bytes, whichever compressor wrote
//! them. Pure.
//!
//! One changed byte changes all that follows it in a gzip file, but few of the literals and matches
//! that the compressor found. So a patch is made between these [`tokens`], and the receiver codes
//! them again with the original block headers. Nothing is inflated, so any block can be read
//! without those before it.
//!
//! A patch is a sequence of [`segment`]s. Each rebuilds one range of the target from a few parts of
//! the base, which bounds the memory at both ends, and lets a transfer go on at any segment. The
//! base is one file, or several one after the other.

mod bits;
mod blocks;
mod huffman;
mod make;
mod segment;
mod similar;
#[cfg(test)]
mod tests;
mod tokens;

use std::io;

pub use make::PatchMaker;
pub use segment::{SegmentHeader, rebuild};
pub use similar::LayerIndex;

/// The number of the format, with which each segment begins.
pub const FORMAT: u8 = 1;

/// A file that is read in parts. A read that fails ends the work, so a caller can cancel it that
/// way.
pub trait Blob {
    fn size(&self) -> u64;
    /// Fills `buffer`.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
}

#[derive(Debug, thiserror::Error)]
pub enum PatchError {
    #[error("a layer is not gzip, or has a form of it that cannot be patched")]
    NotGzip,
    #[error("the patch has format {0}, and this version reads format {FORMAT}")]
    Format(u8),
    #[error("the patch is damaged, or was made for another base: {0}")]
    Wrong(&'static str),
    #[error("zstd has failed: {0}")]
    Zstd(&'static str),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Blob for &[u8] {
    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let rest = usize::try_from(offset).ok().and_then(|at| self.get(at..));
        io::Read::read_exact(&mut rest.unwrap_or_default(), buffer)
    }
}
