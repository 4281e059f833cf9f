//! Reads stored content and checks it, since a disk can return other bytes than were written.

use bytes::Bytes;
use darner_proto::geometry::Geometry;
use darner_proto::piece_map;
use darner_proto::piece_map::PieceHash;

use super::{StoreError, StoredContent, blocking, disk};
use crate::piece_maps::HashedPieces;

/// Hashing this many bytes takes about as long as handing them to another thread.
const MAX_INLINE: u64 = 32 << 10;

impl StoredContent {
    /// Reads all of a small content, such as a manifest. Corrupt content is quarantined, and fails
    /// with [`StoreError::Mismatch`].
    pub async fn read_verified(&self) -> Result<Bytes, StoreError> {
        if let Some(bytes) = self.read_inline().filter(|it| self.digest().matches(it)) {
            return Ok(bytes.into());
        }
        let content = self.clone();
        blocking(move || {
            let bytes = content.read_now(0..content.size())?;
            if content.digest().matches(&bytes) {
                Ok(bytes)
            } else {
                Err(content.corrupt())
            }
        })
        .await?
    }

    /// The hashes of these pieces, as they are on disk.
    pub async fn hash_pieces(&self, pieces: Vec<u32>) -> Result<Vec<PieceHash>, StoreError> {
        if pieces == [0]
            && let Some(only_piece) = self.read_inline()
        {
            return Ok(vec![piece_map::hash(&only_piece)]);
        }
        let (content, geometry) = (self.clone(), Geometry::of(self.size()));
        let hash = move |index| {
            Ok(piece_map::hash(
                &content.read_now(geometry.bytes_of(index))?,
            ))
        };
        blocking(move || pieces.into_iter().map(hash).collect()).await?
    }

    /// All bytes, if they are few and in the page cache. Does not block.
    fn read_inline(&self) -> Option<Vec<u8>> {
        let mut bytes = (self.size() <= MAX_INLINE).then(|| vec![0; self.size() as usize])?;
        disk::read_cached(self.file(), &mut bytes, 0).then_some(bytes)
    }

    /// The hashes of all pieces, if the whole content has its digest. Fails like
    /// [`StoredContent::read_verified`]. A file whose digest is unknown counts as unreadable.
    pub async fn verified_hashes(&self) -> Result<HashedPieces, StoreError> {
        let geometry = Geometry::of(self.size());
        let mut hashed = HashedPieces::new(self.digest(), self.size());
        for index in 0..geometry.pieces() {
            let content = self.clone();
            let hashing = blocking(move || {
                hashed.push(&content.read_now(geometry.bytes_of(index))?);
                Ok::<_, StoreError>(hashed)
            });
            hashed = hashing.await??;
        }
        let content = self.clone();
        blocking(move || match content.content_digest() {
            Some(expected) if hashed.has_digest(expected) => Ok(hashed),
            Some(_) => Err(content.corrupt()),
            None => Err(content.unreadable(std::io::Error::other("the file's digest is unknown"))),
        })
        .await?
    }
}
