//! Reads stored content and checks it, since a disk can return other bytes than were written.

use bytes::Bytes;
use darner_proto::geometry::Geometry;
use darner_proto::piece_map::{self, PieceHash};

use super::{StoreError, StoredContent, blocking};

impl StoredContent {
    /// Reads all of a small content, such as a manifest. Corrupt content is quarantined, and fails with
    /// [`StoreError::Mismatch`].
    pub async fn read_verified(&self) -> Result<Bytes, StoreError> {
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
        let (content, geometry) = (self.clone(), Geometry::of(self.size()));
        let hash = move |index| {
            Ok(piece_map::hash(
                &content.read_now(geometry.bytes_of(index))?,
            ))
        };
        blocking(move || pieces.into_iter().map(hash).collect()).await?
    }

    /// The hashes of all pieces, if the whole content has its digest. Fails like [`StoredContent::read_verified`]. A
    /// file whose digest is unknown counts as unreadable.
    pub async fn verified_hashes(&self) -> Result<Vec<PieceHash>, StoreError> {
        let geometry = Geometry::of(self.size());
        let mut hashes = Vec::with_capacity(geometry.pieces() as usize);
        let mut whole = self.digest().hasher();
        for index in 0..geometry.pieces() {
            let content = self.clone();
            let hashed = blocking(move || {
                let piece = content.read_now(geometry.bytes_of(index))?;
                whole.update(&piece);
                Ok::<_, StoreError>((piece_map::hash(&piece), whole))
            });
            let hash;
            (hash, whole) = hashed.await??;
            hashes.push(hash);
        }
        let content = self.clone();
        blocking(move || match content.content_digest() {
            Some(expected) if expected == whole.finish() => Ok(hashes),
            Some(_) => Err(content.corrupt()),
            None => Err(content.unreadable(std::io::Error::other("the file's digest is unknown"))),
        })
        .await?
    }
}
