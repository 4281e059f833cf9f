//! The format of a patch, and how the receiver rebuilds the target from it. Pure.
//!
//! ```text
//! segment = format (1 byte), is_plain (1), start (8), length (4), body length (4), check (16), body
//! body    = the bytes themselves if is_plain, else:
//!           number of leading bits (1), these bits (1), length of the tokens (4), number of regions (2), region*, zstd frame
//! region  = first bit in the base (8), length of its tokens (4)
//! ```
//! Numbers are big-endian. The check is the start of the BLAKE3 hash of the rebuilt bytes. The
//! frame has the tokens, and its prefix is the tokens of the regions. A block may begin within a
//! byte: that byte belongs to the later segment, whose leading bits are the end of the earlier
//! block. Regions come in the order of the base, and each lies within one of its files.

use std::ops::Range;

use zstd_safe::DCtx;

use crate::bits::BitWriter;
use crate::blocks::BlockReader;
use crate::tokens::{self, MAX_BLOCK};
use crate::{Blob, FORMAT, PatchError};

/// A segment ends with the block in which its tokens reach this length.
pub(crate) const SEGMENT_TOKENS: usize = 2 << 20;
pub(crate) const MAX_TOKENS: usize = SEGMENT_TOKENS + MAX_BLOCK;
/// A code has up to 15 bits for one byte of tokens.
const MAX_LENGTH: usize = 2 * MAX_TOKENS;
pub(crate) const MAX_DICTIONARY: usize = 8 << 20;
pub(crate) const MAX_REGIONS: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentHeader {
    is_plain: bool,
    start: u64,
    length: usize,
    body_length: usize,
    check: [u8; 16],
}

/// Whole blocks of the base.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BaseRegion {
    pub(crate) first_bit: u64,
    /// Of their tokens.
    pub(crate) length: usize,
}

/// The body of a segment that is not plain.
#[derive(Debug)]
pub(crate) struct TokenBody<'a> {
    pub(crate) leading_count: u8,
    pub(crate) leading_bits: u8,
    pub(crate) tokens_length: usize,
    pub(crate) regions: Vec<BaseRegion>,
    pub(crate) frame: &'a [u8],
}

impl SegmentHeader {
    pub const SIZE: usize = 34;

    /// A body that is shorter than the bytes is a [`TokenBody`].
    pub(crate) fn of(start: u64, bytes: &[u8], body: &[u8]) -> Self {
        Self {
            is_plain: body.len() == bytes.len(),
            start,
            length: bytes.len(),
            body_length: body.len(),
            check: check_of(bytes),
        }
    }

    pub fn parse(bytes: &[u8; Self::SIZE]) -> Result<Self, PatchError> {
        let read = |mut rest: &[u8]| {
            let header = Self {
                is_plain: take(&mut rest)? == [1],
                start: u64::from_be_bytes(take(&mut rest)?),
                length: take_length(&mut rest, MAX_LENGTH)?,
                body_length: take_length(&mut rest, MAX_LENGTH)?,
                check: take(&mut rest)?,
            };
            header.start.checked_add(header.length as u64)?;
            (header.length > 0 && header.body_length <= header.length).then_some(header)
        };
        match bytes {
            [FORMAT, rest @ ..] => read(rest).ok_or(PatchError::Wrong("a segment's length")),
            [format, ..] => Err(PatchError::Format(*format)),
        }
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT, self.is_plain.into()];
        bytes.extend(self.start.to_be_bytes());
        bytes.extend((self.length as u32).to_be_bytes());
        bytes.extend((self.body_length as u32).to_be_bytes());
        bytes.extend(self.check);
        bytes
    }

    /// The bytes of the target that the segment rebuilds.
    pub fn range(&self) -> Range<u64> {
        self.start..self.start + self.length as u64
    }

    pub fn body_length(&self) -> usize {
        self.body_length
    }
}

impl<'a> TokenBody<'a> {
    fn parse(mut rest: &'a [u8]) -> Option<Self> {
        let [leading_count, leading_bits] = take(&mut rest)?;
        let tokens_length = take_length(&mut rest, MAX_TOKENS)?;
        let count = usize::from(u16::from_be_bytes(take(&mut rest)?));
        if leading_count >= 8 || leading_bits >> leading_count != 0 || count > MAX_REGIONS {
            return None;
        }
        let (mut regions, mut room) = (Vec::new(), MAX_DICTIONARY);
        for _ in 0..count {
            let first_bit = u64::from_be_bytes(take(&mut rest)?);
            let length = take_length(&mut rest, room)?;
            room -= length;
            regions.push(BaseRegion { first_bit, length });
        }
        Some(Self {
            leading_count,
            leading_bits,
            tokens_length,
            regions,
            frame: rest,
        })
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![self.leading_count, self.leading_bits];
        bytes.extend((self.tokens_length as u32).to_be_bytes());
        bytes.extend((self.regions.len() as u16).to_be_bytes());
        for region in &self.regions {
            bytes.extend(region.first_bit.to_be_bytes());
            bytes.extend((region.length as u32).to_be_bytes());
        }
        bytes.extend(self.frame);
        bytes
    }

    fn decompress(&self, base: &[&dyn Blob]) -> Result<Vec<u8>, PatchError> {
        let dictionary = dictionary(base, &self.regions)?;
        let (mut zstd, mut tokens) = (DCtx::create(), Vec::with_capacity(self.tokens_length));
        let done = zstd.ref_prefix(&dictionary);
        let done = done.and_then(|_| zstd.decompress(&mut tokens, self.frame));
        done.map_err(|code| PatchError::Wrong(zstd_safe::get_error_name(code)))?;
        Ok(tokens)
    }

    fn encode(&self, mut tokens: &[u8], length: usize) -> Option<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length + 8);
        let mut writer = BitWriter::new(&mut bytes);
        writer.put(self.leading_bits.into(), self.leading_count.into());
        while !tokens.is_empty() {
            tokens::encode(&mut tokens, &mut writer)?;
            if writer.flush() > length {
                return None;
            }
        }
        Some(bytes)
    }
}

/// The bytes of [`SegmentHeader::range`]. They are those that the sender had, which a digest must
/// still confirm.
pub fn rebuild(
    base: &[&dyn Blob],
    header: &SegmentHeader,
    body: &[u8],
) -> Result<Vec<u8>, PatchError> {
    let bytes = if header.is_plain {
        body.to_vec()
    } else {
        let body = TokenBody::parse(body).ok_or(PatchError::Wrong("a segment's regions"))?;
        let bytes = body.encode(&body.decompress(base)?, header.length);
        bytes.ok_or(PatchError::Wrong("a segment's tokens"))?
    };
    if bytes.len() != header.length || check_of(&bytes) != header.check {
        return Err(PatchError::Wrong("a segment's check"));
    }
    Ok(bytes)
}

/// The tokens of the regions, one after the other.
pub(crate) fn dictionary(
    base: &[&dyn Blob],
    regions: &[BaseRegion],
) -> Result<Vec<u8>, PatchError> {
    let mut tokens = Vec::with_capacity(regions.iter().map(|it| it.length).sum());
    let (mut regions, mut start) = (regions, 0);
    for layer in base {
        let bits = start..start + 8 * layer.size();
        let mut blocks = BlockReader::at(*layer, 0);
        while let [region, rest @ ..] = regions
            && bits.contains(&region.first_bit)
        {
            let end = tokens.len() + region.length;
            blocks.position = region.first_bit - bits.start;
            blocks.read(&mut tokens, end)?;
            if tokens.len() != end {
                return Err(PatchError::Wrong("a region of the base"));
            }
            regions = rest;
        }
        start = bits.end;
    }
    if !regions.is_empty() {
        return Err(PatchError::Wrong("a region outside the base"));
    }
    Ok(tokens)
}

fn check_of(bytes: &[u8]) -> [u8; 16] {
    let hash = blake3::hash(bytes);
    std::array::from_fn(|index| hash.as_bytes()[index])
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

fn take_length(bytes: &mut &[u8], most: usize) -> Option<usize> {
    Some(u32::from_be_bytes(take(bytes)?) as usize).filter(|length| *length <= most)
}
