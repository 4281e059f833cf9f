//! Turns deflate blocks into tokens, and back into the same bits. Pure.
//!
//! ```text
//! block    = number of header bits, these bits, (stored | sequence* end), [gap, after a last block]
//! stored   = padding, number of bytes, bytes
//! sequence = 2 * number of literals, literals, length - 3, distance - 1 in two bytes
//! end      = 2 * number of literals + 1, literals
//! gap      = padding, number of bytes, bytes: gzip's trailer, and the header of the next member
//! ```
//! Numbers have seven bits in each byte, the lowest first.

use crate::bits::{BitReader, BitWriter};
use crate::huffman::{BlockHeader, Code};

/// Compressors end a block after some ten thousand tokens.
pub(crate) const MAX_BLOCK: usize = 4 << 20;
const END_OF_BLOCK: usize = 256;
const FIRST_LENGTH: usize = 257;
/// The symbol of length 258, which the symbol before it could also express. No compressor does so,
/// and tokens cannot.
const LONGEST: usize = 285;
const TRAILER: usize = 8;

/// The length of the gzip header with which `bytes` begin (RFC 1952).
pub(crate) fn gzip_header(bytes: &[u8]) -> Option<usize> {
    let ([0x1f, 0x8b, 8, flags, ..], mut rest) = bytes.split_first_chunk::<10>()? else {
        return None;
    };
    if flags & 4 != 0 {
        let (length, extra) = rest.split_first_chunk()?;
        rest = extra.get(u16::from_le_bytes(*length).into()..)?;
    }
    for _text in [8, 16].iter().filter(|flag| flags & *flag != 0) {
        rest = &rest[rest.iter().position(|byte| *byte == 0)? + 1..];
    }
    Some(bytes.len() - rest.get(usize::from(flags & 2)..)?.len())
}

/// Appends the tokens of the block at `bits`. `None` if it is invalid or incomplete. `ends_file`
/// says that no bytes follow those of the reader.
pub(crate) fn decode(bits: &mut BitReader<'_>, ends_file: bool, out: &mut Vec<u8>) -> Option<()> {
    let start = bits.clone();
    let header = BlockHeader::read(bits)?;
    let header_bits = bits.position() - start.position();
    put_number(out, header_bits);
    let mut writer = BitWriter::new(out);
    writer.copy(start, header_bits);
    writer.put_aligned(0, &[]);
    if let Some(codes) = &header.codes {
        decode_sequences(bits, codes, out)?;
    } else {
        out.push(bits.take_padding());
        let length = bits.take(16);
        if bits.take(16) != length ^ 0xffff {
            return None;
        }
        copy_bytes(bits, length, out)?;
    }
    if header.is_last {
        out.push(bits.take_padding());
        let next = match bits.rest().get(TRAILER..)? {
            [] if ends_file => 0,
            next => gzip_header(next)?,
        };
        copy_bytes(bits, TRAILER + next, out)?;
    }
    (!bits.is_past_end()).then_some(())
}

fn copy_bytes(bits: &mut BitReader<'_>, length: usize, out: &mut Vec<u8>) -> Option<()> {
    put_number(out, length);
    out.extend_from_slice(bits.rest().get(..length)?);
    bits.skip(length * 8);
    Some(())
}

fn decode_sequences(bits: &mut BitReader<'_>, codes: &[Code; 2], out: &mut Vec<u8>) -> Option<()> {
    let [literals, distances] = codes.each_ref().map(Code::decoder);
    let limit = out.len() + MAX_BLOCK;
    let mut count_at = out.len();
    out.push(0);
    while out.len() < limit && !bits.is_past_end() {
        let word = bits.peek();
        let (symbol, mut used) = literals.decode(word)?;
        if symbol < END_OF_BLOCK {
            out.push(symbol as u8);
            bits.skip(used);
            continue;
        }
        set_count(out, count_at, symbol == END_OF_BLOCK);
        if symbol == END_OF_BLOCK {
            bits.skip(used);
            return Some(());
        }
        let length = match symbol {
            LONGEST => 255,
            ..LONGEST => Some(expand::<2>(symbol - FIRST_LENGTH, word, &mut used))
                .filter(|length| *length < 255)?,
            _ => return None,
        };
        let (symbol, more) = distances.decode(word >> used).filter(|it| it.0 < 30)?;
        used += more;
        let [low, high] = (expand::<1>(symbol, word, &mut used) as u16).to_le_bytes();
        bits.skip(used);
        out.extend_from_slice(&[length as u8, low, high, 0]);
        count_at = out.len() - 1;
    }
    None
}

/// Fills in the byte at `at`, which the literals follow.
#[inline]
fn set_count(out: &mut Vec<u8>, at: usize, is_end: bool) {
    let count = 2 * (out.len() - at - 1) + usize::from(is_end);
    if count < 0x80 {
        out[at] = count as u8;
    } else {
        let mut number = Vec::new();
        put_number(&mut number, count);
        out.splice(at..=at, number);
    }
}

/// Lengths and distances are coded as floating-point numbers are: the symbol has the exponent and
/// the `KEPT` highest bits, and the other bits follow it.
#[inline]
fn expand<const KEPT: usize>(symbol: usize, word: u64, used: &mut usize) -> usize {
    let extra = (symbol >> KEPT).saturating_sub(1);
    let low = (word >> *used) as usize & ((1 << extra) - 1);
    *used += extra;
    ((symbol - (extra << KEPT)) << extra) | low
}

/// The inverse of [`expand`]. The symbols of `code` begin at `first`.
#[inline]
fn put_value<const KEPT: usize>(
    out: &mut BitWriter<'_>,
    (code, first): (&Code, usize),
    value: usize,
) -> Option<()> {
    let extra = ((value | 1).ilog2() as usize).saturating_sub(KEPT);
    let (bits, count) = code.encode(first + (extra << KEPT) + (value >> extra))?;
    let low = (value & ((1 << extra) - 1)) as u32;
    out.put(bits | (low << count), count + extra);
    Some(())
}

/// Writes the block with which `tokens` begin, and advances them. `None` if they are no block.
pub(crate) fn encode(tokens: &mut &[u8], out: &mut BitWriter<'_>) -> Option<()> {
    let header_bits = take_number(tokens)?;
    let start = BitReader::new(tokens.split_off(..header_bits.div_ceil(8))?, 0);
    let header = BlockHeader::read(&mut start.clone())?;
    out.copy(start, header_bits);
    if let Some(codes) = &header.codes {
        encode_sequences(tokens, codes, out)?;
    } else {
        let (padding, bytes) = take_aligned(tokens)?;
        let length = u16::try_from(bytes.len()).ok()?;
        out.put_aligned(padding, &length.to_le_bytes());
        out.put_aligned(0, &(!length).to_le_bytes());
        out.put_aligned(0, bytes);
    }
    if header.is_last {
        let (padding, bytes) = take_aligned(tokens)?;
        out.put_aligned(padding, bytes);
    }
    Some(())
}

fn encode_sequences(
    tokens: &mut &[u8],
    [literals, distances]: &[Code; 2],
    out: &mut BitWriter<'_>,
) -> Option<()> {
    let put_symbol = |out: &mut BitWriter<'_>, symbol| {
        let (bits, count) = literals.encode(symbol)?;
        out.put(bits, count);
        Some(())
    };
    loop {
        let count = take_number(tokens)?;
        for literal in tokens.split_off(..count / 2)? {
            put_symbol(out, usize::from(*literal))?;
        }
        if count % 2 == 1 {
            return put_symbol(out, END_OF_BLOCK);
        }
        let (&[length, low, high], rest) = tokens.split_first_chunk()?;
        *tokens = rest;
        match length {
            255 => put_symbol(out, LONGEST)?,
            _ => put_value::<2>(out, (literals, FIRST_LENGTH), length.into())?,
        }
        put_value::<1>(out, (distances, 0), u16::from_le_bytes([low, high]).into())?;
    }
}

fn take_aligned<'a>(tokens: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let padding = *tokens.split_off_first()?;
    let length = take_number(tokens)?;
    Some((padding, tokens.split_off(..length)?))
}

fn put_number(out: &mut Vec<u8>, mut number: usize) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Up to 28 bits.
#[inline]
fn take_number(tokens: &mut &[u8]) -> Option<usize> {
    let mut number = 0;
    for shift in [0, 7, 14, 21] {
        let byte = *tokens.split_off_first()?;
        number |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}
