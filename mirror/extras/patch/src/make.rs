//! Makes a patch, one segment at a time. Pure.

use zstd_safe::{CCtx, CParameter};

use crate::blocks::BlockReader;
use crate::segment::{self, SEGMENT_TOKENS, SegmentHeader, TokenBody};
use crate::similar::{LayerIndex, regions_like};
use crate::{Blob, PatchError};

/// How far a patch has come. It holds no buffers, so many patches can take turns.
#[derive(Debug, Clone, Copy, Default)]
pub struct PatchMaker {
    /// The bit of the target at which the next segment begins.
    position: u64,
}

impl PatchMaker {
    /// The bytes of the target that the segments so far rebuild.
    pub fn covered(&self) -> u64 {
        self.position / 8
    }

    /// The next segment with its header; `None` after the last. Each call must name the same files.
    pub fn next_segment(
        &mut self,
        base: &[(&dyn Blob, &LayerIndex)],
        target: &dyn Blob,
    ) -> Result<Option<Vec<u8>>, PatchError> {
        let start = self.covered();
        let mut tokens = Vec::new();
        let mut blocks = BlockReader::at(target, self.position);
        if self.position == 0 {
            // The first segment is gzip's header, and has no tokens.
            blocks = BlockReader::at_first_block(target)?;
        } else if blocks.is_at_end() {
            return Ok(None);
        } else {
            blocks.read(&mut tokens, SEGMENT_TOKENS)?;
        }
        let mut bytes = vec![0; (blocks.position / 8 - start) as usize];
        target.read_at(start, &mut bytes)?;
        let leading_count = (self.position % 8) as u8;
        let first = bytes.first().ok_or(PatchError::NotGzip)?;
        let leading = (leading_count, first & ((1 << leading_count) - 1));
        let patched = token_body(base, leading, &tokens)?;
        let body = patched.as_ref().filter(|body| body.len() < bytes.len());
        let body = body.unwrap_or(&bytes);
        let mut segment = SegmentHeader::of(start, &bytes, body).to_bytes();
        segment.extend_from_slice(body);
        self.position = blocks.position;
        Ok(Some(segment))
    }
}

/// `None` if the base has nothing like these tokens.
fn token_body(
    base: &[(&dyn Blob, &LayerIndex)],
    (leading_count, leading_bits): (u8, u8),
    tokens: &[u8],
) -> Result<Option<Vec<u8>>, PatchError> {
    let (layers, indexes): (Vec<_>, Vec<_>) = base.iter().copied().unzip();
    let regions = regions_like(&indexes, tokens);
    if tokens.is_empty() || regions.is_empty() {
        return Ok(None);
    }
    let frame = compress(&segment::dictionary(&layers, &regions)?, tokens);
    let frame = frame.map_err(|code| PatchError::Zstd(zstd_safe::get_error_name(code)))?;
    let body = TokenBody {
        leading_count,
        leading_bits,
        tokens_length: tokens.len(),
        regions,
        frame: &frame,
    };
    Ok(Some(body.to_bytes()))
}

fn compress(dictionary: &[u8], tokens: &[u8]) -> Result<Vec<u8>, zstd_safe::ErrorCode> {
    let mut zstd = CCtx::create();
    for parameter in [
        // Higher levels take much longer, and save a fiftieth.
        CParameter::CompressionLevel(1),
        // The dictionary and the tokens together.
        CParameter::WindowLog(24),
        CParameter::HashLog(20),
    ] {
        zstd.set_parameter(parameter)?;
    }
    zstd.ref_prefix(dictionary)?;
    let mut frame = Vec::with_capacity(zstd_safe::compress_bound(tokens.len()));
    zstd.compress2(&mut frame, tokens)?;
    Ok(frame)
}
