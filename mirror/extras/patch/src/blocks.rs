//! Reads the deflate blocks of a gzip file as tokens, through a window of its bytes. Pure.

use crate::bits::BitReader;
use crate::tokens::{self, MAX_BLOCK};
use crate::{Blob, PatchError};

/// Most blocks are shorter than a quarter of this.
const WINDOW: usize = 256 << 10;

pub(crate) struct BlockReader<'a> {
    blob: &'a dyn Blob,
    window: Vec<u8>,
    window_start: u64,
    /// The next block begins at this bit of the file.
    pub(crate) position: u64,
}

impl<'a> BlockReader<'a> {
    pub(crate) fn at(blob: &'a dyn Blob, position: u64) -> Self {
        Self {
            blob,
            window: Vec::new(),
            window_start: 0,
            position,
        }
    }

    pub(crate) fn at_first_block(blob: &'a dyn Blob) -> Result<Self, PatchError> {
        let mut reader = Self::at(blob, 0);
        reader.fill(WINDOW)?;
        let header = tokens::gzip_header(&reader.window).ok_or(PatchError::NotGzip)?;
        reader.position = header as u64 * 8;
        Ok(reader)
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.position / 8 >= self.blob.size()
    }

    /// Appends whole blocks until `out` has `length` bytes, or the file ends.
    pub(crate) fn read(&mut self, out: &mut Vec<u8>, length: usize) -> Result<(), PatchError> {
        while out.len() < length && !self.is_at_end() {
            self.read_block(out)?;
        }
        Ok(())
    }

    fn read_block(&mut self, out: &mut Vec<u8>) -> Result<(), PatchError> {
        let before = out.len();
        for needed in [WINDOW / 4, WINDOW, MAX_BLOCK] {
            let window_end = self.window_start + self.window.len() as u64;
            let needed_end = self.blob.size().min(self.position / 8 + needed as u64);
            if self.position / 8 < self.window_start || needed_end > window_end {
                self.fill(needed.max(WINDOW))?;
            }
            let start = (self.position - self.window_start * 8) as usize;
            let mut bits = BitReader::new(&self.window, start);
            let ends_file = self.window_start + self.window.len() as u64 == self.blob.size();
            if tokens::decode(&mut bits, ends_file, out).is_some()
                && out.len() - before <= MAX_BLOCK
            {
                self.position += (bits.position() - start) as u64;
                return Ok(());
            }
            out.truncate(before);
        }
        Err(PatchError::NotGzip)
    }

    fn fill(&mut self, length: usize) -> Result<(), PatchError> {
        self.window_start = self.position / 8;
        let left = self.blob.size() - self.window_start;
        self.window.resize(left.min(length as u64) as usize, 0);
        Ok(self.blob.read_at(self.window_start, &mut self.window)?)
    }
}
