//! A download on disk: pieces in any order, in a file that has its full size from the start.
//!
//! ```text
//! begin --> open --(verify)--> verified --(commit)--> committed: the file is a blob
//!             |  '--(verify)--> wrong digest --.
//!             '------------------(discard)------+--> discarded: the file is removed
//! ```
//!
//! Held pieces are never written again, so what was hashed is what is on disk. A partial that is
//! dropped while open stays on disk so that a later download can continue it, unless it is small.

mod early;
mod hashing;
mod restore;
mod write;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::geometry::Geometry;
use darner_proto::hash_states::{CheckedPiece, StateTable};
use darner_proto::piece_map::{PieceMap, PieceRun};
use darner_proto::piece_set::PieceSet;
use futures_util::Stream;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::watch;

use super::content::StoredContent;
use super::error::StoreError;
use super::hash_cache::HotPieces;
use super::index::{IndexChange, IndexTable};
use super::journal::{JournaledPieces, PieceJournal};
use super::span::FileSpan;
use super::write_back::WriteBack;
use super::{StoreInner, blocking, disk, layout, span};
use hashing::RunningDigest;

pub use write::WrittenPieces;

/// Clones share the download.
#[derive(Clone)]
pub struct PartialContent {
    pub(super) shared: Arc<PartialShared>,
}

pub(super) struct PartialShared {
    store: Arc<StoreInner>,
    digest: Digest,
    geometry: Geometry,
    file: Arc<File>,
    state: Mutex<PartialState>,
    /// Signals that a piece was written, or could not be.
    settled: Condvar,
    write_back: Arc<WriteBack>,
    /// `None` for small content.
    journal: Option<Mutex<PieceJournal>>,
    states: Arc<StateTable>,
    hashing: Mutex<RunningDigest>,
    hot: Mutex<HotPieces>,
    /// Signals that a piece was hashed, or that no thread hashes any more.
    hashed: watch::Sender<()>,
    /// Signals new states for children.
    vouched: watch::Sender<()>,
}

#[derive(Debug)]
struct PartialState {
    stage: PartialStage,
    held: PieceSet,
    writing: HashSet<u32>,
    /// For pieces that are still arriving: how many bytes readers may have received.
    early: HashMap<u32, u64>,
    /// How each held piece was checked.
    checked: HashMap<u32, CheckedPiece>,
    /// The signed hashes of the pieces that the journal claims, until they are checked.
    unchecked: HashMap<u32, Arc<PieceRun>>,
    /// Whether pieces may have been checked against hashes from untrusted signers.
    untrusted_hashes: bool,
}

/// How much of a piece can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadablePiece {
    Whole,
    /// This many bytes from its start, which have come from upstream and are not verified yet.
    Start(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PartialStage {
    Open,
    Verified,
    Committed,
    Discarded,
}

impl PartialShared {
    /// A download into `file`, to which an earlier process may have written the pieces in
    /// `journaled`.
    pub(super) fn new(
        store: Arc<StoreInner>,
        digest: Digest,
        size: u64,
        (file, journal): (File, Option<PieceJournal>),
        journaled: JournaledPieces,
    ) -> Self {
        let geometry = Geometry::of(size);
        let statements: Vec<_> = journaled.runs.into_iter().map(Arc::new).collect();
        let with_run = |(index, number): (u32, u32)| {
            let run = statements.get(usize::try_from(number).ok()?)?;
            (index < geometry.pieces()).then(|| (index, run.clone()))
        };
        // A later record of a piece replaces an earlier one.
        let unchecked = journaled.held.into_iter().filter_map(with_run).collect();
        Self {
            store,
            digest,
            geometry,
            file: Arc::new(file),
            state: Mutex::new(PartialState {
                stage: PartialStage::Open,
                held: PieceSet::empty(geometry.pieces()),
                writing: HashSet::new(),
                early: HashMap::new(),
                checked: HashMap::new(),
                unchecked,
                untrusted_hashes: false,
            }),
            settled: Condvar::new(),
            write_back: Arc::default(),
            journal: journal.map(Mutex::new),
            states: Arc::new(StateTable::new(digest, size)),
            hashing: Mutex::new(RunningDigest::new(&digest, size)),
            hot: Mutex::default(),
            hashed: watch::Sender::default(),
            vouched: watch::Sender::default(),
        }
    }

    pub(super) fn size(&self) -> u64 {
        self.geometry.size()
    }

    #[cfg(test)]
    pub(super) fn store(&self) -> &Arc<StoreInner> {
        &self.store
    }

    fn state(&self) -> MutexGuard<'_, PartialState> {
        self.state.lock()
    }

    fn missing(&self, range: Range<u64>) -> StoreError {
        StoreError::Missing {
            digest: self.digest,
            start: range.start,
            end: range.end,
        }
    }

    fn failed(&self, doing: &'static str, source: std::io::Error) -> StoreError {
        self.store.write_failed(
            StoreError::io(doing, &self.store.layout.partial(&self.digest), source),
            self.size(),
        )
    }

    /// Checks that all pieces of the range are held.
    fn check(&self, range: &Range<u64>) -> Result<(), StoreError> {
        if range.start > range.end || range.end > self.size() {
            return Err(self.missing(range.clone()));
        }
        if range.is_empty() {
            return Ok(());
        }
        let first = self.geometry.piece_at(range.start);
        let last = self.geometry.piece_at(range.end - 1);
        // One lock for both checks, since a complete piece moves from one state to the other.
        let state = self.state();
        if state.held.end_of_run(first) <= last && !state.is_early(&self.geometry, range) {
            drop(state);
            return Err(self.missing(range.clone()));
        }
        Ok(())
    }

    fn read(&self, range: Range<u64>) -> Result<Bytes, StoreError> {
        self.check(&range)?;
        disk::read(&self.file, range)
            .map(Bytes::from)
            .map_err(|error| self.failed("read from", error))
    }

    fn verify(self: &Arc<Self>) -> Result<(), StoreError> {
        match self.state().stage {
            PartialStage::Open => {}
            PartialStage::Verified | PartialStage::Committed => return Ok(()),
            PartialStage::Discarded => return Err(StoreError::Gone(self.digest)),
        }
        self.hash_to(self.geometry.pieces())?;
        let found = self.hashing.lock().found();
        if !found.is_some_and(|found| self.digest.admits(&found)) {
            self.discard();
            return Err(StoreError::Mismatch(self.digest));
        }
        self.state().stage = PartialStage::Verified;
        Ok(())
    }

    fn commit(self: &Arc<Self>) -> Result<StoredContent, StoreError> {
        self.verify()?;
        {
            let mut state = self.state();
            if state.stage == PartialStage::Committed {
                drop(state);
                let content = self.store.open_content(&self.digest);
                return content.ok_or(StoreError::Gone(self.digest));
            }
            state.stage = PartialStage::Committed;
        }
        let from = self.store.layout.partial(&self.digest);
        let written = self.write_back.settled();
        let written = written.map_err(|error| self.failed("sync", error));
        let published = written.and_then(|()| {
            self.store_content_digest();
            self.store
                .publish(&self.digest, &self.file, from.as_path(), self.size())
        });
        if let Err(error) = published {
            // The file may be damaged in a way that reading does not show, so it is not used again.
            self.store.drop_partial(&self.digest);
            self.state().stage = PartialStage::Discarded;
            return Err(error);
        }
        if self.journal.is_some() {
            layout::remove(&self.store.layout.journal(&self.digest));
        }
        self.store.partial_is_blob(&self.digest);
        Ok(StoredContent::new(
            self.digest,
            self.size(),
            self.file.clone(),
            Arc::downgrade(&self.store),
        ))
    }

    /// Stores the digest of a file's bytes, which later checks need.
    fn store_content_digest(&self) {
        if self.digest.is_of_content() {
            return;
        }
        let Some(found) = self.hashing.lock().found() else {
            return;
        };
        let change = IndexChange::set(IndexTable::Contents, self.digest.to_wire(), found.to_wire());
        if let Err(error) = self.store.submit(vec![change]) {
            tracing::debug!(key = %self.digest, %error, "cannot store the digest of a file in the index");
        }
    }

    fn discard(&self) {
        {
            let mut state = self.state();
            if matches!(
                state.stage,
                PartialStage::Committed | PartialStage::Discarded
            ) {
                return;
            }
            state.stage = PartialStage::Discarded;
        }
        self.hot.lock().give_up();
        self.store.drop_partial(&self.digest);
    }

    /// Discards the download to free its space, unless it is complete and about to be committed.
    pub(super) fn cancel(&self) -> bool {
        let mut state = self.state();
        if state.stage != PartialStage::Open || state.held.is_full() {
            return false;
        }
        state.stage = PartialStage::Discarded;
        drop(state);
        self.hot.lock().give_up();
        self.store.drop_partial(&self.digest);
        true
    }

    /// Makes the written pieces durable, so that a power failure does not lose them.
    pub(super) fn sync(&self) {
        let Some(journal) = &self.journal else { return };
        let synced = self.file.sync_data().and_then(|()| journal.lock().sync());
        if let Err(error) = synced {
            tracing::warn!(digest = %self.digest, %error, "cannot sync a download");
        }
    }
}

impl Drop for PartialShared {
    fn drop(&mut self) {
        let stage = self.state().stage;
        if matches!(stage, PartialStage::Open | PartialStage::Verified) {
            self.store.release_partial(&self.digest);
        }
    }
}

impl PartialContent {
    pub fn geometry(&self) -> Geometry {
        self.shared.geometry
    }

    pub fn states(&self) -> &Arc<StateTable> {
        &self.shared.states
    }

    pub fn held(&self) -> PieceSet {
        self.shared.state().held.clone()
    }

    pub fn holds_all(&self) -> bool {
        self.shared.state().held.is_full()
    }

    /// Records that clients may hold wrong bytes from this download.
    pub fn record_wrong_bytes(&self) {
        self.shared.store.record_wrong_bytes(&self.shared.digest);
    }

    pub fn holds(&self, index: u32) -> bool {
        self.shared.state().held.contains(index)
    }

    pub fn readable(&self, index: u32) -> ReadablePiece {
        let state = self.shared.state();
        if state.held.contains(index) {
            ReadablePiece::Whole
        } else {
            ReadablePiece::Start(state.early.get(&index).copied().unwrap_or(0))
        }
    }

    /// The signed hash runs that cover the held pieces of `set`, deduplicated.
    pub fn runs_of(&self, set: &PieceSet) -> Vec<PieceRun> {
        let state = self.shared.state();
        let mut runs: Vec<PieceRun> = Vec::new();
        for index in set.iter() {
            if let Some(CheckedPiece { run, .. }) = state.checked.get(&index)
                && runs
                    .last()
                    .is_none_or(|last| !last.indexes().contains(&index))
            {
                runs.push(run.as_ref().clone());
            }
        }
        runs
    }

    /// Reads all bytes of `range`; fails with [`StoreError::Missing`] unless all of its pieces are
    /// held.
    pub async fn read(&self, range: Range<u64>) -> Result<Bytes, StoreError> {
        let shared = self.shared.clone();
        blocking(move || shared.read(range)).await?
    }

    /// `range` as a part of the open file; fails with [`StoreError::Missing`] unless all of its
    /// pieces are held.
    pub fn span(&self, range: Range<u64>) -> Result<FileSpan, StoreError> {
        self.shared.check(&range)?;
        Ok(FileSpan::of_partial(self.clone(), range))
    }

    /// The bytes of `range` in spans of at most [`super::MAX_SPAN`], each of which is in the page
    /// cache when it is returned. Fails at the first piece that is not held.
    pub fn spans(
        self,
        range: Range<u64>,
    ) -> impl Stream<Item = std::io::Result<FileSpan>> + Send + 'static {
        span::in_order(range, move |range| self.span(range))
    }

    pub(super) fn file(&self) -> &File {
        &self.shared.file
    }

    pub(super) fn unreadable(&self, error: std::io::Error) -> StoreError {
        self.shared.failed("read from", error)
    }

    /// Checks the digest of the complete content; a file may have any. If it is wrong, the download
    /// is discarded and [`StoreError::Mismatch`] returned.
    pub async fn verify(&self) -> Result<(), StoreError> {
        let shared = self.shared.clone();
        if shared.digest_matches() {
            return Ok(());
        }
        blocking(move || shared.verify()).await?
    }

    /// Stores the piece map of verified content in the index. Without the map, this node
    /// would have to hash the content again before it could send it to other nodes.
    pub fn store_piece_map(&self, runs: &[PieceRun]) {
        let PartialShared { store, digest, .. } = &*self.shared;
        let map = PieceMap {
            runs: runs.to_vec(),
            states: self.states().runs(),
        };
        if let Err(error) = store.set_piece_map(digest, &map) {
            tracing::debug!(%digest, %error, "cannot store a piece map; it is computed again when needed");
        }
    }

    /// Marks later pieces as unchecked, because their hashes are from untrusted signers: only the
    /// digest of the complete content decides. The journal is emptied, so that a restart does not
    /// use them.
    pub async fn mark_untrusted(&self) -> Result<(), StoreError> {
        let shared = self.shared.clone();
        shared.state().untrusted_hashes = true;
        let forgotten = blocking(move || match &shared.journal {
            Some(journal) => journal.lock().forget(),
            None => Ok(()),
        });
        let forgotten = forgotten.await?;
        forgotten.map_err(|error| self.shared.failed("clear the journal of", error))
    }

    /// Whether [`PartialContent::mark_untrusted`] was called.
    pub fn has_untrusted_hashes(&self) -> bool {
        self.shared.state().untrusted_hashes
    }

    /// Makes the content durable and visible. The order is: verify, sync, rename, sync the
    /// directory, add to the index, announce.
    pub async fn commit(self) -> Result<StoredContent, StoreError> {
        blocking(move || self.shared.commit()).await?
    }

    /// Removes the download. Clones can still read the held pieces.
    pub async fn discard(self) {
        if let Err(error) = blocking(move || self.shared.discard()).await {
            tracing::debug!(%error, "cannot discard a download");
        }
    }
}

impl std::fmt::Debug for PartialContent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(&*self.shared, f)
    }
}

impl std::fmt::Debug for PartialShared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.state();
        write!(
            f,
            "Partial({}, {:?}, {:?})",
            self.digest, state.stage, state.held
        )
    }
}
