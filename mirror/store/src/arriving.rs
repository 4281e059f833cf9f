//! Writes a copy of imported content that arrives in one stream.
//!
//! It has a file of its own, so a download of the same content that finds no source cannot hold it
//! up.

use std::fs::File;
use std::io;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use darner_proto::geometry::Geometry;

use super::imports::OfferedBlob;
use super::ledger::footprint;
use super::write_back::WriteBack;
use super::{ContentStore, StoreError, StoreInner, blocking, disk, layout};
use crate::piece_maps::HashedPieces;

/// Dropping it discards what has arrived.
#[derive(Debug)]
pub struct ArrivingCopy {
    room: ReservedFile,
    file: Arc<File>,
    write_back: Arc<WriteBack>,
    hashed: HashedPieces,
}

#[derive(Debug)]
struct ReservedFile {
    store: Arc<StoreInner>,
    blob: OfferedBlob,
    path: PathBuf,
    is_published: bool,
}

impl ContentStore {
    pub async fn begin_copy(&self, blob: OfferedBlob) -> Result<ArrivingCopy, StoreError> {
        let store = self.inner.clone();
        blocking(move || {
            store.evict_and_reserve(blob.size)?;
            store.ledger.lock().arriving += footprint(blob.size);
            let path = store.layout.new_file();
            let room = ReservedFile {
                store,
                blob,
                path,
                is_published: false,
            };
            let file = disk::create(&room.path)
                .and_then(|file| disk::allocate(&file, blob.size).map(|()| file));
            room.store.ledger.lock().allocated(blob.size);
            Ok(ArrivingCopy {
                file: Arc::new(file.map_err(|error| room.failed(error))?),
                room,
                write_back: Arc::default(),
                hashed: HashedPieces::new(blob.digest, blob.size),
            })
        })
        .await?
    }
}

impl ArrivingCopy {
    /// Appends the next whole pieces.
    pub async fn write(mut self, pieces: Bytes) -> Result<Self, StoreError> {
        blocking(move || {
            let piece_length = Geometry::of(self.room.blob.size).piece_length();
            for piece in pieces.chunks(piece_length as usize) {
                self.hashed.push(piece);
                (&*self.file)
                    .write_all(piece)
                    .map_err(|error| self.room.failed(error))?;
            }
            self.write_back.wrote(&self.file, pieces.len() as u64);
            Ok(self)
        })
        .await?
    }

    /// Checks the digest, and stores the blob as irreplaceable. Returns the hashes of its pieces.
    /// Fails with [`StoreError::Gone`] if its import was removed meanwhile.
    pub async fn finish(self) -> Result<HashedPieces, StoreError> {
        blocking(move || {
            let mut room = self.room;
            let OfferedBlob { digest, size, .. } = room.blob;
            if !self.hashed.has_digest(digest) {
                return Err(room.store.counted(StoreError::Mismatch(digest)));
            }
            self.write_back
                .settled()
                .map_err(|error| room.failed(error))?;
            if !room.blob.claim(&mut room.store.ledger.lock()) {
                return Err(StoreError::Gone(digest));
            }
            room.store.publish(&digest, &self.file, &room.path, size)?;
            room.is_published = true;
            Ok(self.hashed)
        })
        .await?
    }
}

impl ReservedFile {
    fn failed(&self, error: io::Error) -> StoreError {
        self.store
            .write_failed(StoreError::io("write", &self.path, error), self.blob.size)
    }
}

impl Drop for ReservedFile {
    fn drop(&mut self) {
        if !self.is_published {
            layout::remove(&self.path);
            self.store.ledger.lock().release(self.blob.size);
        }
        let mut ledger = self.store.ledger.lock();
        ledger.arriving -= footprint(self.blob.size);
        self.store.metrics.totals(ledger.totals());
    }
}
