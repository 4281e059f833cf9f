//! Makes a patch. Pure.

use std::io::Write;

use zstd_safe::{CCtx, CParameter};

use crate::blocks::BlockReader;
use crate::segment::{self, SEGMENT_TOKENS, SegmentHeader, TokenBody};
use crate::similar::BaseIndex;
use crate::{Blob, PatchError};

/// Where a segment begins. The last one of a patch stands for the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SegmentStart {
    pub in_target: u64,
    pub in_patch: u64,
}

/// Writes the patch from `base` to `target`. Gives up when it has more than `limit` bytes.
pub fn make(
    base: &(impl Blob + ?Sized),
    target: &(impl Blob + ?Sized),
    limit: u64,
    out: &mut impl Write,
) -> Result<Vec<SegmentStart>, PatchError> {
    let mut blocks = BlockReader::at_first_block(target)?;
    let index = BaseIndex::of(base)?;
    let (mut starts, mut next) = (Vec::new(), SegmentStart::default());
    let (mut tokens, mut bytes) = (Vec::new(), Vec::new());
    // The first segment is gzip's header, and has no tokens.
    let mut leading_count = 0;
    loop {
        bytes.resize((blocks.position / 8 - next.in_target) as usize, 0);
        target.read_at(next.in_target, &mut bytes)?;
        let leading = (leading_count, bytes[0] & ((1 << leading_count) - 1));
        let patched = token_body(base, &index, leading, &tokens)?;
        let body = patched.as_ref().filter(|body| body.len() < bytes.len());
        let body = body.unwrap_or(&bytes);
        starts.push(next);
        out.write_all(&SegmentHeader::of(next.in_target, &bytes, body).to_bytes())?;
        out.write_all(body)?;
        next.in_target += bytes.len() as u64;
        next.in_patch += (SegmentHeader::SIZE + body.len()) as u64;
        if next.in_patch > limit {
            return Err(PatchError::TooDifferent);
        }
        if blocks.is_at_end() {
            starts.push(next);
            return Ok(starts);
        }
        leading_count = (blocks.position % 8) as u8;
        tokens.clear();
        blocks.read(&mut tokens, SEGMENT_TOKENS)?;
        if blocks.position / 8 == next.in_target {
            return Err(PatchError::NotGzip);
        }
    }
}

/// `None` if the base has nothing like these tokens.
fn token_body(
    base: &(impl Blob + ?Sized),
    index: &BaseIndex,
    (leading_count, leading_bits): (u8, u8),
    tokens: &[u8],
) -> Result<Option<Vec<u8>>, PatchError> {
    let regions = index.regions_like(tokens);
    if tokens.is_empty() || regions.is_empty() {
        return Ok(None);
    }
    let frame = compress(&segment::dictionary(base, &regions)?, tokens);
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
