//! Reads and writes bits in deflate's order, the lowest first. Pure.

/// Reads zeros behind the end of its bytes; [`BitReader::is_past_end`] tells afterwards.
#[derive(Debug, Clone)]
pub(crate) struct BitReader<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl<'a> BitReader<'a> {
    pub(crate) fn new(bytes: &'a [u8], position: usize) -> Self {
        Self { bytes, position }
    }

    pub(crate) fn position(&self) -> usize {
        self.position
    }

    pub(crate) fn is_past_end(&self) -> bool {
        self.position > self.bytes.len() * 8
    }

    /// The next 57 bits or more.
    #[inline]
    pub(crate) fn peek(&self) -> u64 {
        let rest = self.rest();
        let word = rest.first_chunk().copied().unwrap_or_else(|| {
            let mut word = [0; 8];
            word[..rest.len()].copy_from_slice(rest);
            word
        });
        u64::from_le_bytes(word) >> (self.position % 8)
    }

    #[inline]
    pub(crate) fn skip(&mut self, count: usize) {
        self.position += count;
    }

    /// Up to 32 bits.
    pub(crate) fn take(&mut self, count: usize) -> usize {
        let value = self.peek() & ((1 << count) - 1);
        self.skip(count);
        value as usize
    }

    /// The bits up to the next whole byte.
    pub(crate) fn take_padding(&mut self) -> u8 {
        self.take(self.position.wrapping_neg() % 8) as u8
    }

    /// The bytes from the current one on.
    #[inline]
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.bytes.get(self.position / 8..).unwrap_or_default()
    }
}

#[derive(Debug)]
pub(crate) struct BitWriter<'a> {
    bytes: &'a mut Vec<u8>,
    pending: u64,
    count: usize,
}

impl<'a> BitWriter<'a> {
    pub(crate) fn new(bytes: &'a mut Vec<u8>) -> Self {
        Self {
            bytes,
            pending: 0,
            count: 0,
        }
    }

    /// Up to 32 bits. `value` has no others.
    #[inline]
    pub(crate) fn put(&mut self, value: u32, count: usize) {
        self.pending |= u64::from(value) << self.count;
        self.count += count;
        if self.count >= 32 {
            let word = self.pending as u32;
            self.bytes.extend_from_slice(&word.to_le_bytes());
            self.pending >>= 32;
            self.count -= 32;
        }
    }

    pub(crate) fn copy(&mut self, mut from: BitReader<'_>, mut count: usize) {
        while count > 0 {
            let now = count.min(32);
            self.put(from.take(now) as u32, now);
            count -= now;
        }
    }

    /// Fills the current byte with the low bits of `padding`, and appends whole bytes.
    pub(crate) fn put_aligned(&mut self, padding: u8, bytes: &[u8]) {
        let count = self.count.wrapping_neg() % 8;
        self.put(u32::from(padding) & ((1 << count) - 1), count);
        self.flush();
        self.bytes.extend_from_slice(bytes);
    }

    /// Writes all whole bytes, and returns the length so far.
    pub(crate) fn flush(&mut self) -> usize {
        while self.count >= 8 {
            self.bytes.push(self.pending as u8);
            self.pending >>= 8;
            self.count -= 8;
        }
        self.bytes.len()
    }
}
