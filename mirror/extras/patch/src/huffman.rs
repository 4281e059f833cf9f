//! The header of a deflate block, and the Huffman codes that it describes (RFC 1951). Pure.

use crate::bits::BitReader;

const MAX_BITS: usize = 15;
/// Longer codes are rare, and are searched for. A larger table would cost more to fill for each
/// block.
const TABLE_BITS: usize = 11;
const LENGTH_CODE_ORDER: [usize; 19] = [
    16, 17, 18, 0, 8, 7, 9, 6, 10, 5, 11, 4, 12, 3, 13, 2, 14, 1, 15,
];

#[derive(Debug)]
pub(crate) struct BlockHeader {
    pub(crate) is_last: bool,
    /// The codes for literals and lengths, and for distances; `None` in a stored block.
    pub(crate) codes: Option<[Code; 2]>,
}

/// For each symbol its bits, as they are written, and their number. An unused symbol has none.
#[derive(Debug)]
pub(crate) struct Code(Vec<(u16, u8)>);

#[derive(Debug)]
pub(crate) struct Decoder {
    /// The symbol times 16, plus the length of its code; 0 for a long code, or for none.
    table: [u16; 1 << TABLE_BITS],
    /// The length, bits and symbol of each long code, in order.
    long: Vec<(u8, u16, u16)>,
}

impl BlockHeader {
    pub(crate) fn read(bits: &mut BitReader<'_>) -> Option<Self> {
        let is_last = bits.take(1) == 1;
        let codes = match bits.take(2) {
            0 => None,
            1 => Some(fixed_codes()?),
            2 => Some(dynamic_codes(bits)?),
            _ => return None,
        };
        Some(Self { is_last, codes })
    }
}

fn fixed_codes() -> Option<[Code; 2]> {
    let mut lengths = [8; 288];
    lengths[144..256].fill(9);
    lengths[256..280].fill(7);
    Some([Code::new(&lengths)?, Code::new(&[5; 32])?])
}

fn dynamic_codes(bits: &mut BitReader<'_>) -> Option<[Code; 2]> {
    let (literals, distances, listed) = (bits.take(5) + 257, bits.take(5) + 1, bits.take(4) + 4);
    let mut of_lengths = [0; 19];
    for symbol in &LENGTH_CODE_ORDER[..listed] {
        of_lengths[*symbol] = bits.take(3) as u8;
    }
    let decoder = Code::new(&of_lengths)?.decoder();
    let mut lengths = Vec::with_capacity(literals + distances);
    while lengths.len() < literals + distances {
        let (symbol, used) = decoder.decode(bits.peek())?;
        bits.skip(used);
        let (length, times) = match symbol {
            16 => (*lengths.last()?, 3 + bits.take(2)),
            17 => (0, 3 + bits.take(3)),
            18 => (0, 11 + bits.take(7)),
            length => (length as u8, 1),
        };
        lengths.resize(lengths.len() + times, length);
    }
    let (first, second) = lengths.split_at(literals);
    (second.len() == distances).then_some([Code::new(first)?, Code::new(second)?])
}

impl Code {
    /// `None` if the lengths leave too few codes.
    fn new(lengths: &[u8]) -> Option<Self> {
        let mut counts = [0_u32; MAX_BITS + 1];
        for length in lengths {
            counts[usize::from(*length)] += 1;
        }
        let (mut next, mut first) = ([0; MAX_BITS + 1], 0);
        for length in 1..=MAX_BITS {
            next[length] = first;
            if first + counts[length] > 1 << length {
                return None;
            }
            first = (first + counts[length]) << 1;
        }
        let codes = lengths.iter().map(|&length| {
            let code = &mut next[usize::from(length)];
            let bits = (code.reverse_bits() >> 16) >> (16 - length);
            *code += 1;
            (bits as u16, length)
        });
        Some(Self(codes.collect()))
    }

    /// The bits of a symbol, and their number.
    #[inline]
    pub(crate) fn encode(&self, symbol: usize) -> Option<(u32, usize)> {
        let (bits, length) = *self.0.get(symbol)?;
        (length > 0).then_some((bits.into(), length.into()))
    }

    pub(crate) fn decoder(&self) -> Decoder {
        let (mut table, mut long) = ([0; 1 << TABLE_BITS], Vec::new());
        for (symbol, &(bits, length)) in (0_u16..).zip(&self.0) {
            if usize::from(length) > TABLE_BITS {
                long.push((length, bits, symbol));
            } else if length > 0 {
                let entries = table[bits.into()..].iter_mut().step_by(1 << length);
                entries.for_each(|entry| *entry = (symbol << 4) | u16::from(length));
            }
        }
        long.sort_unstable();
        Decoder { table, long }
    }
}

impl Decoder {
    /// The symbol with which `bits` begin, and the length of its code.
    #[inline]
    pub(crate) fn decode(&self, bits: u64) -> Option<(usize, usize)> {
        match usize::from(self.table[bits as usize % (1 << TABLE_BITS)]) {
            0 => self.decode_long(bits),
            entry => Some((entry >> 4, entry & 15)),
        }
    }

    #[cold]
    fn decode_long(&self, bits: u64) -> Option<(usize, usize)> {
        (TABLE_BITS + 1..=MAX_BITS).find_map(|length| {
            let code = (length as u8, (bits % (1 << length)) as u16);
            let found = self.long.binary_search_by_key(&code, |it| (it.0, it.1));
            Some((self.long[found.ok()?].2.into(), length))
        })
    }
}
