//! Writes pieces with their signed hashes.

use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use darner_proto::hash_states::{CheckedPiece, PieceEvidence};
use tokio::sync::oneshot;

use super::super::done;
use super::super::error::StoreError;
use super::{PartialContent, PartialShared, PartialStage};

#[derive(Debug)]
pub struct WrittenPieces<E> {
    /// The written pieces.
    pub held: Vec<u32>,
    /// Why the next piece was refused.
    pub refused: Option<E>,
}

impl PartialShared {
    fn write_all<E>(
        &self,
        pieces: Vec<(u32, Bytes)>,
        state: impl Fn(u32, &[u8]) -> Result<CheckedPiece, E>,
    ) -> Result<WrittenPieces<E>, StoreError> {
        let mut held = Vec::with_capacity(pieces.len());
        for (index, piece) in pieces {
            match state(index, &piece) {
                Ok(checked) => {
                    self.write(index, piece, checked)?;
                    held.push(index);
                }
                Err(refused) => {
                    let refused = Some(refused);
                    return Ok(WrittenPieces { held, refused });
                }
            }
        }
        let refused = None;
        Ok(WrittenPieces { held, refused })
    }

    fn write(&self, index: u32, piece: Bytes, checked: CheckedPiece) -> Result<(), StoreError> {
        let bytes = self.geometry.bytes_of(index);
        let fits = piece.len() as u64 == bytes.end - bytes.start && !piece.is_empty();
        if !fits || !checked.run.indexes().contains(&index) {
            return Err(self.missing(bytes));
        }
        if !self.claim(index)? {
            return Ok(());
        }
        let Some(exposed) = self.matching_exposed_bytes(index, &piece) else {
            self.state().writing.remove(&index);
            self.settled.notify_all();
            // A later download must not continue with these bytes.
            self.discard();
            self.store.record_wrong_bytes(&self.digest);
            return Err(self.store.counted(StoreError::Changed(self.digest)));
        };
        let written = self
            .file
            .write_all_at(&piece[exposed..], bytes.start + exposed as u64);
        if written.is_ok()
            && let Some(journal) = &self.journal
            && let Err(error) = journal.lock().note(index, &checked.run)
        {
            // The download does not need it; a restart will download the piece again.
            tracing::debug!(digest = %self.digest, index, %error, "cannot record a piece in the journal");
        }
        let mut state = self.state();
        state.writing.remove(&index);
        if written.is_ok() {
            state.early.remove(&index);
            state.held.insert(index);
            if !matches!(checked.evidence, PieceEvidence::States(_)) {
                // Under the lock, so that hashing finds the piece in memory as soon as it is held.
                let mut hot = self.hot.lock();
                let early = state.held.end_of_run(hot.due()) <= index;
                hot.keep(
                    index,
                    self.geometry.piece_length(),
                    piece,
                    early.then_some(&self.store.hot),
                );
            }
            state.checked.insert(index, checked);
        }
        drop(state);
        self.settled.notify_all();
        self.write_back.wrote(&self.file, bytes.end - bytes.start);
        written.map_err(|error| self.failed("write to", error))
    }

    /// Claims a piece for writing; `false` if it is held already.
    pub(super) fn claim(&self, index: u32) -> Result<bool, StoreError> {
        let mut state = self.state();
        loop {
            if state.stage == PartialStage::Discarded {
                return Err(StoreError::Gone(self.digest));
            }
            if state.held.contains(index) {
                return Ok(false);
            }
            if state.writing.insert(index) {
                return Ok(true);
            }
            self.settled.wait(&mut state);
        }
    }
}

impl PartialContent {
    /// Writes pieces. For each, `state` first returns its signed hash, after checking the piece or
    /// by hashing and signing it; it may block. Writing ends at the first piece that it refuses.
    /// The signed hash is stored with the piece, so that the piece can be checked after a restart.
    /// Pieces that are held already are skipped.
    ///
    /// The same thread then continues the digest of the complete content, while the pieces are
    /// still in its cache. The call returns before that, but the memory of the pieces is kept until
    /// they are hashed. Callers must therefore take it from a limited pool.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if a piece has the wrong length or the hash is for another one;
    /// [`StoreError::Changed`] if it differs from bytes that readers have received;
    /// [`StoreError::Gone`] after [`PartialContent::discard`]; [`StoreError::Full`] and
    /// [`StoreError::Io`] from the disk.
    pub async fn write<E: Send + 'static>(
        &self,
        pieces: Vec<(u32, Bytes)>,
        state: impl Fn(u32, &[u8]) -> Result<CheckedPiece, E> + Send + 'static,
    ) -> Result<WrittenPieces<E>, StoreError> {
        let shared = self.shared.clone();
        let (sender, receiver) = oneshot::channel();
        let writing = tokio::task::spawn_blocking(move || {
            let written = shared.write_all(pieces, state);
            if written.is_err() {
                // The download has failed. Otherwise its pieces would stay in memory while it has
                // readers.
                shared.hot.lock().give_up();
            }
            let written_count = written.as_ref().map_or(0, |written| written.held.len());
            // The caller may have been dropped.
            let _ = sender.send(written);
            if written_count > 0 {
                shared.hash_available();
            }
        });
        match receiver.await {
            Ok(written) => written,
            // The thread has panicked, or was never started.
            Err(_) => done(writing.await).and(Err(StoreError::Stopping)),
        }
    }
}
