//! Chooses a private blob's *sample*: the few bytes by which a node shows that the registry has
//! given it access. The choice depends on the bytes alone, so that a node which reads them from the
//! registry and one which holds the blob agree. Pure.
//!
//! The end comes first: in a compressed layer it depends on all that precedes it. A window that is
//! mostly padding could be guessed, and is skipped.
//!
//! A sample has 2 KiB. If the registry ignores ranges, it comes from the start of the blob. The
//! media type in the blob's link records that.
//!
//! A server that cannot seek reads the whole layer for each node's sample, and gets no other
//! ranges.

use std::collections::HashSet;
use std::ops::Range;

/// Smaller blobs are not shared. Reading one whole costs about as much as sampling it, and
/// configurations hold secrets.
pub const MIN_SHARED_SIZE: u64 = (32 << 10) + 1;
const WINDOW: u64 = 2 << 10;
/// GNU tar fills its last record of 10 KiB with zeros, after 1 KiB of zeros that ends the archive.
const TAR_PADDING: u64 = 11 << 10;
/// A sample has this many different runs of eight bytes: more than a tar header, or a repeated
/// pattern of padding.
const MIN_DIFFERENT_RUNS: usize = 192;
/// Of a registry that ignores ranges, this much of the start is searched instead.
pub const SEARCHED_START: u64 = 32 << 10;
/// The media type in the link of a blob that such a registry has sent. A holder then offers the key
/// from the start too.
pub const WITHOUT_RANGES: &str = "application/octet-stream; ranges=none";

/// The windows to try, in order, for a blob of at least [`MIN_SHARED_SIZE`] bytes.
pub fn windows(size: u64) -> impl Iterator<Item = Range<u64>> {
    let last = size - WINDOW;
    let quarter = size / 4;
    let starts = [
        last,
        last - TAR_PADDING,
        3 * quarter,
        2 * quarter,
        quarter,
        0,
    ];
    starts.into_iter().map(|start| start..start + WINDOW)
}

pub fn is_usable(window: &[u8]) -> bool {
    window.windows(8).collect::<HashSet<_>>().len() >= MIN_DIFFERENT_RUNS
}

/// The last usable window in the start of a blob, with its offset.
pub fn in_start(start: &[u8]) -> Option<(u64, &[u8])> {
    let mut windows = start
        .as_chunks::<{ WINDOW as usize }>()
        .0
        .iter()
        .enumerate();
    let (number, window) = windows.rfind(|(_, window)| is_usable(*window))?;
    Some((number as u64 * WINDOW, window))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noise(length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        bytes
    }

    fn sample_offset(blob: &[u8]) -> Option<u64> {
        let is_usable = |at: &Range<u64>| is_usable(&blob[at.start as usize..at.end as usize]);
        Some(windows(blob.len() as u64).find(is_usable)?.start)
    }

    #[test]
    fn padding_is_never_the_sample() {
        const DATA: usize = 100_000;
        let padded = |padding: Vec<u8>| sample_offset(&[noise(DATA), padding].concat());
        assert_eq!(padded(Vec::new()), Some(DATA as u64 - WINDOW));
        for length in [1024, 1535, 2048, 10_240, 11_264, 50_000, 1 << 20] {
            for pattern in [&[0][..], &[0xff], b"pad", b"0123456789abcdefg"] {
                let padding = pattern.iter().cycle().take(length).copied().collect();
                let offset = padded(padding).unwrap();
                assert!(offset + 160 <= DATA as u64, "{length} of {pattern:?}");
            }
        }
        assert_eq!(sample_offset(&vec![0; 1 << 20]), None);
    }

    #[test]
    fn windows_lie_within_the_smallest_blob() {
        assert!(windows(MIN_SHARED_SIZE).all(|window| window.end <= MIN_SHARED_SIZE));
        const { assert!(SEARCHED_START < MIN_SHARED_SIZE) };
    }

    #[test]
    fn the_start_is_searched_for_a_window_without_padding() {
        let start = [vec![0; 4096], noise(4096), vec![0; 8192]].concat();
        assert_eq!(in_start(&start), Some((6144, &start[6144..8192])));
        assert_eq!(in_start(&[0; 8192]), None);
    }
}
