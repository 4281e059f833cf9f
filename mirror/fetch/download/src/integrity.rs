//! Checks stored content on its way to a client, so that damage on the disk does not reach it.
//!
//! A piece is hashed and compared with the stored piece map, and then sent by the kernel like any
//! other. Which pieces are checked depends on the [`ClientKind`]: all, or those that [`unchecked`]
//! names.
//!
//! Manifests, models and files are checked each time they are sent.

pub(crate) mod piece_maps;
mod unchecked;

use std::ops::Range;
use std::sync::Arc;

use darner_mirror_store::{FileSpan, MAX_SPAN, StoreError, StoredContent};
use darner_proto::geometry::Geometry;
use darner_proto::piece_map::PieceHash;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::{ClientKind, Downloads};
use piece_maps::PieceMapRebuilds;
use unchecked::UncheckedPieces;

/// Checks at the same time. Each holds one piece in memory.
const MAX_CONCURRENT_CHECKS: usize = 8;

/// What the readers of one store share.
#[derive(Debug)]
pub(crate) struct IntegrityState {
    rebuilds: PieceMapRebuilds,
    unchecked: Mutex<UncheckedPieces>,
    checks: Semaphore,
}

impl Default for IntegrityState {
    fn default() -> Self {
        Self {
            rebuilds: PieceMapRebuilds::default(),
            unchecked: Mutex::default(),
            checks: Semaphore::new(MAX_CONCURRENT_CHECKS),
        }
    }
}

/// Reads stored content for one response.
#[derive(Debug)]
pub struct StoredReader {
    downloads: Downloads,
    content: StoredContent,
    client: ClientKind,
    /// The piece map; `None` before the first check.
    hashes: Option<Arc<[PieceHash]>>,
    /// The pieces of the previous span. A large piece has several spans, and is checked once.
    previous: Range<u32>,
}

impl StoredReader {
    pub fn new(downloads: &Downloads, content: StoredContent, client: ClientKind) -> Self {
        let pieces = Geometry::of(content.size()).pieces();
        let unchecked = &downloads.inner.integrity.unchecked;
        let changed = content.change_time();
        (unchecked.lock()).response_began(Instant::now(), content.digest(), pieces, changed);
        Self {
            downloads: downloads.clone(),
            content,
            client,
            hashes: None,
            previous: 0..0,
        }
    }

    /// The first span of `range`, which is not empty. Corrupt content is quarantined, and fails.
    pub async fn span(&mut self, range: Range<u64>) -> Result<FileSpan, StoreError> {
        let range = range.start..range.end.min(range.start + MAX_SPAN);
        let geometry = Geometry::of(self.content.size());
        let pieces = geometry.piece_at(range.start)..geometry.piece_at(range.end - 1) + 1;
        let span = self.content.span(range)?;
        span.warm().await?;
        let (digest, state) = (self.content.digest(), &self.downloads.inner.integrity);
        let new = (pieces.clone()).filter(|index| !self.previous.contains(index));
        let due: Vec<_> = match self.client {
            ClientKind::Trusting => new.collect(),
            ClientKind::Verifying | ClientKind::Staying | ClientKind::Containerd => {
                state.unchecked.lock().sending(&digest, new)
            }
        };
        if !due.is_empty() {
            self.check(due).await?;
        }
        self.previous = pieces;
        Ok(span)
    }

    async fn check(&mut self, pieces: Vec<u32>) -> Result<(), StoreError> {
        let (downloads, content) = (&self.downloads, &self.content);
        let state = &downloads.inner.integrity;
        // Never closed.
        let permit = state.checks.acquire().await;
        let found = content.hash_pieces(pieces.clone()).await?;
        drop(permit);
        let agrees = |hashes: &Arc<[PieceHash]>| {
            let expected = pieces.iter().map(|index| hashes.get(*index as usize));
            expected.eq(found.iter().map(Some))
        };
        let known = self
            .hashes
            .take()
            .or_else(|| downloads.piece_hashes(content));
        // The map may be missing or wrong itself. Only the digest decides that content is corrupt.
        self.hashes = match known.filter(agrees) {
            Some(hashes) => Some(hashes),
            None => downloads.rebuild_piece_map(content).await.filter(agrees),
        };
        if self.hashes.is_none() {
            return Err(StoreError::Mismatch(content.digest()));
        }
        state.unchecked.lock().checked(&content.digest(), &pieces);
        Ok(())
    }
}

impl Drop for StoredReader {
    fn drop(&mut self) {
        let unchecked = &self.downloads.inner.integrity.unchecked;
        unchecked.lock().response_ended(&self.content.digest());
    }
}
