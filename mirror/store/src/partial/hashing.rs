//! Computes the digest of the complete content while pieces arrive. The thread that has written a
//! piece continues the digest, since the piece is still in its cache. Earlier pieces are taken from
//! memory, or read back from the file. A piece that was checked by its states needs neither.

use darner_proto::digest::Digest;
use darner_proto::hash_states::DigestChain;
use tokio::sync::watch;

use super::super::hash_cache::HOT_WINDOW;
use super::super::{StoreError, disk};
use super::{PartialContent, PartialShared, PartialStage};

/// What may be ready to be hashed before the reader waits.
const MAX_BACKLOG: u64 = 4 << 20;
const MAX_BACKLOG_PIECES: u32 = 2;

/// The digest of all pieces before `next`.
#[derive(Debug)]
pub(super) struct RunningDigest {
    chain: DigestChain,
    next: u32,
    /// For pieces that are read back.
    buffer: Vec<u8>,
}

impl RunningDigest {
    pub(super) fn new(digest: &Digest, size: u64) -> Self {
        Self {
            chain: DigestChain::new(digest, size),
            next: 0,
            buffer: Vec::new(),
        }
    }

    /// `None` before the last piece.
    pub(super) fn found(&self) -> Option<Digest> {
        self.chain.digest()
    }
}

impl PartialContent {
    /// Waits until the digest is close behind the pieces that are held without a gap. A faster
    /// writer would fill the node's buffers, and its pieces would then be read back.
    pub async fn until_hash_is_near(&self) {
        let mut hashed = self.shared.hashed.subscribe();
        // The sender is in `self`.
        while self.shared.is_hash_behind() && hashed.changed().await.is_ok() {}
    }

    /// Changes when this node has computed states for its children.
    pub fn watch_states(&self) -> watch::Receiver<()> {
        self.shared.vouched.subscribe()
    }
}

impl PartialShared {
    /// A longer backlog, as of a restored download, is read back in any case.
    fn is_hash_behind(&self) -> bool {
        let due = self.hot.lock().due();
        let most = self.geometry.pieces_in(MAX_BACKLOG).max(MAX_BACKLOG_PIECES);
        let in_memory = self.geometry.pieces_in(HOT_WINDOW).max(most + 1);
        due < self.geometry.pieces()
            && (most + 1..=in_memory).contains(&(self.state().held.end_of_run(due) - due))
            && self.hashing.is_locked()
    }

    /// The number of hashed pieces. It does not lock the digest: a writer that finds the lock taken
    /// leaves the hashing to its holder.
    #[cfg(test)]
    pub(crate) fn hashed(&self) -> u32 {
        self.hot.lock().due()
    }

    /// Whether the digest is complete and matches, so that verification need not wait.
    pub(super) fn digest_matches(&self) -> bool {
        let Some(hashing) = self.hashing.try_lock() else {
            return false;
        };
        hashing
            .found()
            .is_some_and(|found| self.digest.admits(&found))
            && self.state().stage != PartialStage::Discarded
    }

    /// Hashes the pieces before `piece`, all of which must be held.
    pub(crate) fn hash_to(&self, piece: u32) -> Result<(), StoreError> {
        let mut hashing = self.hashing.lock();
        let first = hashing.next;
        let piece = piece.min(self.geometry.pieces());
        if piece <= first {
            return Ok(());
        }
        let range = self.geometry.bytes_of_run(first, piece - first);
        if self.state().held.end_of_run(first) < piece {
            return Err(self.missing(range));
        }
        let hashed = self.continue_hashing(&mut hashing, piece);
        drop(hashing);
        self.hashed.send_replace(());
        hashed
    }

    /// Hashes the held pieces up to the first gap, unless another thread does so already: that one
    /// will include the pieces written meanwhile.
    pub(super) fn hash_available(&self) {
        loop {
            let Some(mut hashing) = self.hashing.try_lock() else {
                return;
            };
            let reach = self.state().held.end_of_run(hashing.next);
            // A read error is reported when the content is verified.
            if self.continue_hashing(&mut hashing, reach).is_err() {
                self.hot.lock().give_up();
                self.hashed.send_replace(());
                return;
            }
            let next = hashing.next;
            drop(hashing);
            self.hashed.send_replace(());
            // A piece may have been written just before the lock was released, by a thread that
            // found it taken.
            if !self.state().held.contains(next) {
                return;
            }
        }
    }

    fn continue_hashing(&self, hashing: &mut RunningDigest, piece: u32) -> Result<(), StoreError> {
        for index in hashing.next..piece {
            let hot = self.hot.lock().take(index);
            let checked = self.state().checked.get(&index).cloned();
            if !checked.is_some_and(|checked| hashing.chain.skip(&checked.evidence)) {
                match hot {
                    Some(hot) => self
                        .states
                        .hash_piece(&mut hashing.chain, index, hot.bytes()),
                    None => self
                        .hash_from_disk(hashing, index)
                        .map_err(|error| self.failed("read from", error))?,
                }
            }
            if self.states.record(&mut hashing.chain) {
                self.vouched.send_replace(());
            }
            hashing.next = index + 1;
            self.hashed.send_replace(());
        }
        Ok(())
    }

    fn hash_from_disk(&self, hashing: &mut RunningDigest, index: u32) -> std::io::Result<()> {
        let RunningDigest { chain, buffer, .. } = hashing;
        // An earlier read may have failed within the piece.
        let rest = chain.position()..self.geometry.bytes_of(index).end;
        // States need the whole piece in memory.
        if self.states.covers(index) && rest.end - rest.start <= disk::CHUNK {
            self.states
                .hash_piece(chain, index, &disk::read(&self.file, rest)?);
        } else {
            disk::feed(
                &self.file,
                rest,
                buffer,
                |bytes| chain.update(bytes),
                || false,
            )?;
        }
        Ok(())
    }
}
