//! Writes a file that a client puts into the cluster, and hashes it while it arrives.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use darner_mirror_download::buffers::Buffers;
use darner_mirror_store::{PartialContent, StoreError};
use darner_proto::digest::Digest;
use darner_proto::piece_map::{self, PieceSigner};

use super::FileServiceInner;

pub(super) struct FileWriter {
    partial: PartialContent,
    digest: Digest,
    signer: Arc<PieceSigner>,
    buffers: Buffers,
    piece: BytesMut,
    index: u32,
}

impl FileWriter {
    /// Fails like [`darner_mirror_store::ContentStore::begin`].
    pub(super) async fn begin(
        files: &FileServiceInner,
        digest: Digest,
        size: u64,
    ) -> Result<Self, StoreError> {
        Ok(Self {
            partial: files.store.begin(&digest, size).await?,
            digest,
            signer: files.signer.clone(),
            buffers: files.buffers.clone(),
            piece: BytesMut::new(),
            index: 0,
        })
    }

    pub(super) async fn push(&mut self, mut bytes: Bytes) -> Result<(), StoreError> {
        let geometry = self.partial.geometry();
        while !bytes.is_empty() && self.index < geometry.pieces() {
            let range = geometry.bytes_of(self.index);
            let due = (range.end - range.start) as usize - self.piece.len();
            let part = bytes.split_to(due.min(bytes.len()));
            self.piece.extend_from_slice(&part);
            if part.len() == due {
                self.write(geometry.size()).await?;
            }
        }
        Ok(())
    }

    async fn write(&mut self, size: u64) -> Result<(), StoreError> {
        let (signer, digest, index) = (self.signer.clone(), self.digest, self.index);
        let sign = move |_, piece: &[u8]| {
            let hashes = vec![piece_map::hash(piece)];
            let run = signer.sign(&digest, size, index, hashes);
            Ok::<_, Infallible>(Arc::new(run).into())
        };
        // Takes a shared buffer only for complete pieces, since a slow client would block downloads
        // that wait for one.
        let mut piece = self.buffers.take(self.piece.len(), size).await;
        piece.extend(&self.piece);
        self.piece.clear();
        self.partial
            .write(vec![(index, piece.freeze())], sign)
            .await?;
        self.index += 1;
        Ok(())
    }

    /// Verifies the digest and stores the file.
    pub(super) async fn finish(self) -> Result<(), StoreError> {
        match self.partial.verify().await {
            Ok(()) => {
                let runs = self.partial.runs_of(&self.partial.held());
                self.partial.store_piece_map(&runs);
                self.partial.clone().commit().await.map(drop)
            }
            Err(error) => {
                self.partial.clone().discard().await;
                Err(error)
            }
        }
    }
}
