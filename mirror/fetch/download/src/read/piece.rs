//! A piece that is arriving from upstream.
//!
//! It usually waits in one buffer. The long pieces of a huge blob would not fit into memory on many
//! connections at once. So each of them goes to the download's file in parts, and is read from the
//! page cache when it is complete.

use bytes::Bytes;

use super::ReadError;
use crate::buffers::{Buffer, MAX_OF_RANGES};
use crate::context::DownloadContext;
use crate::place::PiecePlace;

const PART_LENGTH: usize = 256 << 10;

pub(super) struct ArrivingPiece {
    index: u32,
    length: usize,
    /// The received bytes after `released`.
    buffer: Buffer,
    capacity: usize,
    /// The bytes at the start that are only in the file.
    released: usize,
    /// The bytes at the start that clients can read.
    exposed: usize,
}

impl ArrivingPiece {
    /// Waits for memory. `reads` is the number of pieces that arrive at this node at once.
    pub(super) async fn begin(
        context: &DownloadContext,
        index: u32,
        length: usize,
        reads: usize,
    ) -> Self {
        let capacity = match context.place {
            PiecePlace::File(_) if (length * reads) as u64 > MAX_OF_RANGES => {
                length.min(PART_LENGTH)
            }
            _ => length,
        };
        Self {
            index,
            length,
            buffer: context.buffer(index, capacity).await,
            capacity,
            released: 0,
            exposed: 0,
        }
    }

    pub(super) fn received(&self) -> usize {
        self.released + self.buffer.len()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.received() == self.length
    }

    /// Takes some bytes from the front of `bytes`, and returns their number.
    pub(super) async fn take_from(
        &mut self,
        context: &DownloadContext,
        bytes: &mut Bytes,
    ) -> Result<usize, ReadError> {
        if self.buffer.len() == self.capacity {
            self.expose(context).await?;
            self.released = self.exposed;
            self.buffer.set_len(0);
        }
        let room = (self.capacity - self.buffer.len()).min(self.length - self.received());
        let taken = bytes.split_to(room.min(bytes.len()));
        self.buffer.extend(&taken);
        Ok(taken.len())
    }

    /// Whether clients need the piece for their first byte, and it has doubled since it was last
    /// exposed.
    pub(super) fn is_due(&self, context: &DownloadContext) -> bool {
        self.received() >= 2 * self.exposed && context.shared.view().awaited.contains(&self.index)
    }

    /// Lets clients read what has arrived.
    pub(super) async fn expose(&mut self, context: &DownloadContext) -> Result<(), ReadError> {
        let new = Bytes::copy_from_slice(&self.buffer.as_ref()[self.exposed - self.released..]);
        let written = context
            .place
            .expose(self.index, self.exposed as u64, new)
            .await;
        self.exposed = self.received();
        written.map_err(|_| ReadError::Store)
    }

    /// All bytes of a complete piece.
    pub(super) async fn finish(mut self, context: &DownloadContext) -> Result<Bytes, ReadError> {
        let file = match &context.place {
            PiecePlace::File(file) if self.released > 0 => file,
            _ => return Ok(self.buffer.freeze()),
        };
        // Clients must not be able to read all of a piece that is not held.
        let last_byte = self.buffer.as_ref().last().copied();
        self.buffer.set_len(self.buffer.len().saturating_sub(1));
        self.expose(context).await?;
        drop(self.buffer);
        let mut whole = context.buffer(self.index, self.length).await;
        whole.set_len(self.exposed);
        let whole = file.partial.read_parts(self.index, whole).await;
        let mut whole = whole.map_err(|_| ReadError::Store)?;
        whole.extend(last_byte.as_slice());
        Ok(whole.freeze())
    }
}

#[cfg(test)]
mod tests {
    use darner_mirror_store::ReadablePiece;
    use darner_proto::digest::Digest;

    use super::*;
    use crate::DownloadScope;
    use crate::tests::downloads;

    #[tokio::test]
    async fn a_piece_among_many_goes_to_the_file_in_parts() {
        let directory = tempfile::tempdir().unwrap();
        let downloads = downloads(directory.path());
        let digest = Digest::sha256(b"x");
        let partial = downloads
            .parts()
            .store
            .begin(&digest, 257 << 20)
            .await
            .unwrap();
        let (_, context, _) = downloads.prepare(
            &digest,
            &DownloadScope::Public,
            None,
            partial.clone(),
            Default::default(),
        );
        let sent: Bytes = (0..1 << 20).map(|at| (at % 251) as u8).collect();
        let mut piece = ArrivingPiece::begin(&context, 3, sent.len(), 100).await;
        piece
            .take_from(&context, &mut sent.slice(..7))
            .await
            .unwrap();
        piece.expose(&context).await.unwrap();
        let mut rest = sent.slice(7..);
        while !piece.is_complete() {
            piece.take_from(&context, &mut rest).await.unwrap();
            assert!(piece.buffer.len() <= PART_LENGTH);
        }
        let whole = piece.finish(&context).await.unwrap();
        assert!(matches!(partial.readable(3), ReadablePiece::Start(length) if length < 1 << 20));
        partial
            .write(vec![(3, whole)], super::super::sign(&context))
            .await
            .unwrap();
        assert!(partial.read(3 << 20..4 << 20).await.unwrap() == sent);
    }
}
