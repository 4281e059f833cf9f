//! The compression of an archive or a layer, by its first bytes.

use std::io::{self, Read};

use flate2::read::MultiGzDecoder;

use super::LayoutError;

/// The bytes that [`Compression::of`] needs.
pub(super) const MAGIC_BYTES: usize = 8;
/// The decoder holds the window that the archive demands in memory. The bundles of RKE2 have 32
/// MiB.
pub const MAX_ZSTD_WINDOW: u64 = 512 << 20;
/// The library tells its errors apart only by their text.
pub(super) const WINDOW_TOO_LARGE: &str = "requires too much memory";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    None,
    Gzip,
    Zstd,
}

impl Compression {
    pub(super) fn of(start: &[u8]) -> Result<Self, LayoutError> {
        match start {
            [0x1f, 0x8b, 8, ..] => Ok(Self::Gzip),
            // pzstd begins with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Ok(Self::Zstd),
            [0xfd, b'7', b'z', b'X', b'Z', ..] => Err(LayoutError::Compressed("xz")),
            [b'B', b'Z', b'h', _, b'1', b'A', b'Y', ..] => Err(LayoutError::Compressed("bzip2")),
            [0x04, 0x22, 0x4d, 0x18, ..] => Err(LayoutError::Compressed("lz4")),
            _ => Ok(Self::None),
        }
    }

    pub(super) fn decoder(self, input: impl Read + 'static) -> io::Result<Box<dyn Read>> {
        Ok(match self {
            Self::None => Box::new(input),
            Self::Gzip => Box::new(MultiGzDecoder::new(input)),
            Self::Zstd => {
                let mut decoder = zstd::Decoder::new(input)?;
                decoder.window_log_max(MAX_ZSTD_WINDOW.ilog2())?;
                Box::new(decoder)
            }
        })
    }
}
