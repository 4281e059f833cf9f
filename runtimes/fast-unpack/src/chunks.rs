//! The buffers in which a layer's bytes pass between threads, and the readers at the receiving end.

use std::fs::File;
use std::io::{self, BufRead, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};

/// Reuses the buffers that all receivers have dropped. It has at most one more than were ever in
/// use at once.
#[derive(Debug)]
pub(crate) struct ChunkPool {
    size: usize,
    /// The oldest first.
    shared: Vec<Bytes>,
}

impl ChunkPool {
    pub(crate) fn new(size: usize) -> Self {
        Self {
            size,
            shared: Vec::new(),
        }
    }

    /// The newest free buffer, which is the likeliest to be in the CPU's cache. It has its earlier
    /// content.
    pub(crate) fn take(&mut self) -> BytesMut {
        match self.shared.iter().rposition(Bytes::is_unique) {
            Some(index) => self.shared.remove(index).into(),
            None => BytesMut::zeroed(self.size),
        }
    }

    /// Returns the first `length` bytes of a buffer from [`Self::take`].
    pub(crate) fn share(&mut self, buffer: BytesMut, length: usize) -> Bytes {
        let buffer = buffer.freeze();
        let chunk = buffer.slice(..length);
        self.shared.push(buffer);
        chunk
    }
}

/// Ends when the sender is dropped. Blocks.
#[derive(Debug)]
pub(crate) struct ChunkReader {
    chunks: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl ChunkReader {
    pub(crate) fn new(chunks: mpsc::Receiver<Bytes>) -> Self {
        Self {
            chunks,
            current: Bytes::new(),
        }
    }
}

impl BufRead for ChunkReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.current.is_empty()
            && let Some(next) = self.chunks.blocking_recv()
        {
            self.current = next;
        }
        Ok(&self.current)
    }

    fn consume(&mut self, length: usize) {
        self.current.advance(length);
    }
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(buffer)?;
        self.consume(length);
        Ok(length)
    }
}

/// Reads a file while another thread writes it, which so never waits for the reader. Ends at
/// `size`, or when that thread has stopped. Blocks.
#[derive(Debug)]
pub(crate) struct GrowingFile {
    file: Arc<File>,
    written: watch::Receiver<u64>,
    size: u64,
    position: u64,
}

impl GrowingFile {
    pub(crate) fn new(file: Arc<File>, written: watch::Receiver<u64>, size: u64) -> Self {
        Self {
            file,
            written,
            size,
            position: 0,
        }
    }
}

impl Read for GrowingFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let position = self.position;
        let has_news = |written: &u64| *written > position || *written == self.size;
        let written = Handle::current().block_on(self.written.wait_for(has_news));
        let ready = written.map_or(0, |written| *written - position);
        let length = ready.min(buffer.len() as u64) as usize;
        self.file.read_exact_at(&mut buffer[..length], position)?;
        self.position += length as u64;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_reused_only_when_no_receiver_has_it() {
        let mut pool = ChunkPool::new(4);
        let mut send = |byte| {
            let mut buffer = pool.take();
            let earlier = buffer.to_vec();
            buffer.fill(byte);
            (earlier, pool.share(buffer, 2))
        };
        let ((_, first), (earlier, second)) = (send(1), send(2));
        assert_eq!(earlier, [0; 4]);
        drop(first);
        assert_eq!(send(3).0, [1; 4]);
        assert_eq!(second, [2; 2][..]);
    }
}
