//! The shared state of the store, and how its parts work together: holding, evicting and
//! quarantining content.
//!
//! What a path under `blobs` refers to changes only while the ledger is locked. Slow operations
//! (writing, hashing, syncing, removing) happen outside the lock.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use darner_proto::digest::Digest;
use darner_service::metrics::MetricsRegistry;
use parking_lot::{Condvar, Mutex};
use tokio::sync::broadcast;
use tokio::time::Instant;

use super::capacity::{SpaceReservation, StoreCapacity};
use super::check::CorruptionChecks;
use super::encoding::BlobRecord;
use super::failures::DiskFailures;
use super::hash_cache::HotPieceBudget;
use super::index::{IndexChange, IndexTable, StoreIndex, damaged_name};
use super::layout::{self, StoreLayout};
use super::ledger::{BlobFile, LastUse, Ledger, Victim};
use super::metrics::StoreMetrics;
use super::records::StoreRecords;
use super::reserve::{DiskReserve, EvictionScope};
use super::runtime_evidence::RuntimeEvidence;
use super::scrub::ScrubTurn;
use super::senders::SenderRecords;
use super::shared_disk::SharedDisk;
use super::wrong_bytes::WrongBytesRecords;
use super::{
    StoreError, StoreEvent, StoreOptions, StoredContent, disk, maintenance, now_ms, recover, scrub,
};

/// A listener that is further behind has to list all content again.
const EVENTS: usize = 4096;
/// Rounds of eviction for one content. If the disk is still full afterwards, the removed files are
/// still open, and evicting more would empty the store in vain.
const MAX_ROUNDS: u32 = 8;
/// The number of corrupt files that are kept for diagnosis.
const MAX_QUARANTINED: usize = 8;

pub(super) struct StoreInner {
    // Fields are dropped in this order: the index writes its queue before the lock is released.
    pub(super) index: StoreIndex,
    pub(super) ledger: Mutex<Ledger>,
    /// Signals that a download has changed its phase.
    pub(super) partials_changed: Condvar,
    pub(super) records: Mutex<StoreRecords>,
    /// Locked after `records`, and before `ledger`.
    pub(super) senders: Mutex<SenderRecords>,
    pub(super) events: broadcast::Sender<StoreEvent>,
    pub(super) name_changes: tokio::sync::watch::Sender<()>,
    pub(super) checks: CorruptionChecks,
    pub(super) runtime_evidence: RuntimeEvidence,
    pub(super) wrong_bytes: WrongBytesRecords,
    pub(super) metrics: Arc<StoreMetrics>,
    pub(super) hot: HotPieceBudget,
    pub(super) disk: Arc<SharedDisk>,
    pub(super) capacity: Arc<StoreCapacity>,
    last_use: LastUse,
    pub(super) scrub_turn: ScrubTurn,
    pub(super) failures: DiskFailures,
    _maintenance: SyncSender<()>,
    _scrub: SyncSender<()>,
    pub(super) layout: StoreLayout,
}

/// What a store offers to another that is opened beside it. It does not keep the store open.
#[derive(Debug, Clone)]
pub(super) struct StoreNeighbour {
    disk: Arc<SharedDisk>,
    capacity: Arc<StoreCapacity>,
    last_use: LastUse,
    scrub_turn: ScrubTurn,
    metrics: Arc<StoreMetrics>,
}

/// Files that were renamed and must be removed.
#[derive(Debug, Default)]
#[must_use]
pub(super) struct PendingRemovals {
    paths: Vec<PathBuf>,
    changes: Vec<IndexChange>,
}

impl StoreInner {
    pub(super) fn open(
        options: &StoreOptions,
        metrics: &MetricsRegistry,
    ) -> Result<Arc<Self>, StoreError> {
        let started_at = Instant::now();
        let layout = StoreLayout::open(&options.path)?;
        let damaged = damaged_name(&layout.quarantine());
        // Both take long in a large store.
        let (found, opened) = std::thread::scope(|scope| {
            let scan = scope.spawn(|| layout.scan_blobs());
            let opened = StoreIndex::open(&layout.index(), &damaged);
            (scan.join(), opened)
        });
        let found = found.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        let (index, loaded) = opened?;
        let mut recovered = recover::recover(&layout, &loaded, found);
        recovered.ledger.set_listed(options.imported.clone());
        let space = measure(layout.root())?;
        let neighbour = options.neighbour.as_ref();
        let disk = match neighbour.map(|neighbour| &neighbour.disk) {
            Some(disk) if disk.contains(layout.root()) => disk.clone(),
            Some(_) | None => {
                let used = recovered.ledger.totals().bytes;
                let reserve = DiskReserve::new(options.keep_free, space, used);
                SharedDisk::start(layout.root(), reserve)?
            }
        };
        if let Some(folder) = &options.runtime_folder {
            disk.set_runtime_folder(folder);
        }
        let metrics = Arc::new(match neighbour {
            Some(neighbour) => neighbour.metrics.for_another_store(),
            None => StoreMetrics::new(metrics),
        });
        let capacity = match (options.capacity, neighbour) {
            (None, Some(neighbour)) => neighbour.capacity.clone(),
            (bytes, _) => StoreCapacity::new(bytes, layout.root(), metrics.capacity()),
        };
        let shared = neighbour.map(|one| (one.last_use.clone(), one.scrub_turn.clone()));
        let (last_use, scrub_turn) = shared.unwrap_or_default();
        recovered.ledger.share_last_use(last_use.clone());
        metrics.totals(recovered.ledger.totals());
        let mut records = StoreRecords::load(&loaded);
        let mut senders = SenderRecords::load(&loaded);
        let linked = std::mem::take(&mut records.linked_without_proof);
        recovered
            .changes
            .extend(senders.migrate(&index, &recovered.ledger, linked));
        let (maintenance, stop) = sync_channel(1);
        let (scrub, scrub_stop) = sync_channel(1);
        let inner = Arc::new(Self {
            wrong_bytes: WrongBytesRecords::load(&index),
            index,
            ledger: Mutex::new(recovered.ledger),
            partials_changed: Condvar::new(),
            records: Mutex::new(records),
            senders: Mutex::new(senders),
            events: broadcast::Sender::new(EVENTS),
            name_changes: Default::default(),
            checks: CorruptionChecks::default(),
            runtime_evidence: RuntimeEvidence::default(),
            metrics,
            hot: HotPieceBudget::default(),
            disk,
            capacity,
            last_use,
            scrub_turn,
            failures: DiskFailures::default(),
            _maintenance: maintenance,
            _scrub: scrub,
            layout,
        });
        inner.disk.add(&inner);
        inner.capacity.add(&inner);
        inner.submit_best_effort(recovered.changes);
        let totals = inner.ledger.lock().totals();
        tracing::info!(
            path = %options.path.display(),
            blobs = totals.blobs,
            bytes = totals.bytes,
            capacity = inner.capacity.bytes(),
            keep_free = options.keep_free,
            took_ms = started_at.elapsed().as_millis(),
            "opened the store"
        );
        maintenance::start(&inner, stop)?;
        if let Some(schedule) = options.scrub {
            scrub::start(&inner, schedule, scrub_stop)?;
        }
        Ok(inner)
    }

    pub(super) fn as_neighbour(&self) -> StoreNeighbour {
        StoreNeighbour {
            disk: self.disk.clone(),
            capacity: self.capacity.clone(),
            last_use: self.last_use.clone(),
            scrub_turn: self.scrub_turn.clone(),
            metrics: self.metrics.clone(),
        }
    }

    pub(super) fn submit(&self, changes: Vec<IndexChange>) -> Result<(), StoreError> {
        self.index.submit(changes)
    }

    /// Changes records and queues the change for the index.
    pub(super) fn record(
        &self,
        change: impl FnOnce(&mut StoreRecords) -> Vec<IndexChange>,
    ) -> Result<(), StoreError> {
        // Locked, so that the index gets changes of a record in their order.
        let mut records = self.records.lock();
        let changes = change(&mut records);
        self.submit(changes)
    }

    /// Failure is harmless: content that the index does not know is verified after a restart.
    pub(super) fn submit_best_effort(&self, changes: Vec<IndexChange>) {
        if let Err(error) = self.submit(changes) {
            tracing::debug!(%error, "the index could not be updated");
        }
    }

    // Reading.

    pub(super) fn open_content(self: &Arc<Self>, digest: &Digest) -> Option<StoredContent> {
        let (record, file) = self.ledger.lock().touch(digest, now_ms())?;
        let opened = match file.open() {
            Some(open) => open,
            None => self.open_blob(digest, record.size)?,
        };
        if let BlobFile::Own(_) = file {
            self.submit_best_effort(vec![blob_change(digest, record)]);
        }
        let store = Arc::downgrade(self);
        Some(StoredContent::new(*digest, record.size, opened, store))
    }

    /// Where a blob's bytes are: in the store, or in the container runtime's folder.
    pub(super) fn blob_path(&self, digest: &Digest) -> PathBuf {
        match self.ledger.lock().runtime_blob(digest) {
            Some(blob) => blob.path.to_path_buf(),
            None => self.layout.blob(digest),
        }
    }

    /// The file of a stored blob. Opening it here does not count as a use.
    pub(super) fn blob_file(&self, digest: &Digest) -> io::Result<Arc<File>> {
        let of_runtime = self.ledger.lock().runtime_blob(digest);
        match of_runtime.and_then(|blob| blob.kept) {
            Some(file) => Ok(file),
            None => disk::open(&self.blob_path(digest)).map(Arc::new),
        }
    }

    fn open_blob(&self, digest: &Digest, size: u64) -> Option<Arc<File>> {
        let path = self.blob_path(digest);
        match disk::open(&path).and_then(|file| Ok((file.metadata()?.len(), file))) {
            Ok((length, file)) if length == size => {
                let file = Arc::new(file);
                self.ledger.lock().share(digest, &file);
                return Some(file);
            }
            Ok((found, _)) => {
                tracing::error!(%digest, found, "withdrawing content whose file has a wrong size");
                self.quarantine(digest);
            }
            // The content has just moved between the store and the runtime's folder.
            Err(_) if path != self.blob_path(digest) => return self.open_blob(digest, size),
            Err(error) => self.read_failed(digest, &error),
        }
        None
    }

    /// Withdraws content whose file could not be opened or read. Only a file that is missing or too
    /// short is known to be damaged. Any other stays where it is, until it can be verified or a new
    /// download replaces it.
    pub(super) fn read_failed(&self, digest: &Digest, error: &io::Error) {
        if disk::is_shortage(error) {
            tracing::error!(%digest, %error, "cannot open content");
            return;
        }
        let is_runtime_backed = self.ledger.lock().runtime_blob(digest).is_some();
        let is_missing = error.kind() == io::ErrorKind::NotFound;
        if is_missing && is_runtime_backed {
            return self.withdraw_runtime_blob(digest);
        }
        tracing::error!(%digest, %error, "withdrawing unreadable content");
        if error.kind() == io::ErrorKind::UnexpectedEof || is_missing && self.layout.still_exists()
        {
            return self.quarantine(digest);
        }
        let mut ledger = self.ledger.lock();
        let is_own = ledger.runtime_blob(digest).is_none();
        let Some(size) = ledger.remove(digest) else {
            return;
        };
        if is_own {
            ledger.add_unverified(*digest, size);
        }
        self.metrics.totals(ledger.totals());
        // There may be no listener.
        let _ = self.events.send(StoreEvent::Withdrawn(*digest));
        let _ = self.events.send(StoreEvent::Damaged(*digest, size));
    }

    /// The digest of the bytes stored as `digest`. For a file, it is known once the file was
    /// complete.
    pub(super) fn content_digest(&self, digest: &Digest) -> Option<Digest> {
        if digest.is_of_content() {
            return Some(*digest);
        }
        let known = self.index.get(IndexTable::Contents, &digest.to_wire())?;
        Digest::from_wire(&known).ok()
    }

    /// Withdraws content whose file has another size. A missing file is noticed when it is
    /// requested.
    pub(super) fn check_size(self: &Arc<Self>, digest: &Digest) {
        let Ok(Some(found)) = self.layout.size_of_blob(digest) else {
            return;
        };
        let known = self.ledger.lock().size_of(digest);
        if known.is_some_and(|size| size != found) {
            tracing::error!(%digest, found, "withdrawing content whose file has a wrong size");
            self.quarantine(digest);
        }
    }

    /// Withdraws content and moves its file to the quarantine.
    pub(super) fn quarantine(&self, digest: &Digest) {
        let mut ledger = self.ledger.lock();
        let is_runtime_backed = ledger.runtime_blob(digest).is_some();
        let Some(size) = ledger.remove(digest) else {
            return;
        };
        // There may be no listener.
        let _ = self.events.send(StoreEvent::Withdrawn(*digest));
        if is_runtime_backed {
            self.report_corrupt_runtime_file(digest);
        } else {
            self.move_to_quarantine(digest);
        }
        let _ = self.events.send(StoreEvent::Damaged(*digest, size));
        self.metrics.totals(ledger.totals());
        drop(ledger);
        let mut changes = Vec::new();
        recover::forget(digest, &mut changes);
        self.submit_best_effort(changes);
        self.prune_quarantine(self.capacity.quarantine_limit());
    }

    fn move_to_quarantine(&self, digest: &Digest) {
        self.metrics.quarantined();
        tracing::error!(%digest, "moving corrupt content to the quarantine");
        let moved = std::fs::rename(self.layout.blob(digest), self.layout.quarantined(digest));
        if let Err(error) = moved
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%digest, %error, "cannot move corrupt content to the quarantine");
        }
    }

    /// Returns the removed bytes.
    pub(super) fn prune_quarantine(&self, max_bytes: u64) -> u64 {
        let pruned = self.layout.prune_quarantine(MAX_QUARANTINED, max_bytes);
        pruned.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot clean up the quarantine");
            0
        })
    }

    // Room.

    /// Reserves room for `size` bytes, and evicts content if necessary.
    pub(super) fn evict_and_reserve(&self, size: u64) -> Result<(), StoreError> {
        self.reserve_room(size, MAX_ROUNDS)
    }

    /// Like `evict_and_reserve`, but evicts only to stay within the capacity, and not for disk
    /// space that other programs took.
    pub(super) fn evict_and_reserve_within_capacity(&self, size: u64) -> Result<(), StoreError> {
        self.reserve_room(size, 0)
    }

    fn reserve_room(&self, size: u64, relieve_rounds: u32) -> Result<(), StoreError> {
        if let Some(write_problem) = self.write_problem() {
            return Err(self.counted(write_problem));
        }
        for round in 0..=MAX_ROUNDS {
            let (shortage, admission) = self.disk.admit(size).map_err(|error| {
                StoreError::io("measure the disk of", self.layout.root(), error)
            })?;
            if shortage > 0 {
                drop(admission);
                let fits = self.capacity.could_hold(size);
                if !fits || round >= relieve_rounds || shortage > self.disk.evictable() {
                    break;
                }
                self.disk.evict(shortage, EvictionScope::Cache);
                continue;
            }
            let reservation = self.capacity.reserve(self, size);
            drop(admission);
            match reservation {
                SpaceReservation::Granted => return Ok(()),
                SpaceReservation::AfterEviction => self.capacity.evict_for(size),
                SpaceReservation::Full => break,
            }
        }
        Err(self.full(size))
    }

    /// Renames the files that the ledger has just dropped, after announcing their withdrawal. Takes
    /// the ledger to make sure that it is locked: afterwards the names can be reused.
    pub(super) fn stage_removals(
        &self,
        ledger: &Ledger,
        victims: impl IntoIterator<Item = Victim>,
    ) -> PendingRemovals {
        let mut aside = PendingRemovals::default();
        for victim in victims {
            self.metrics.evicted(victim.size());
            match victim {
                Victim::Blob(digest, size) | Victim::Unverified(digest, size) => {
                    tracing::debug!(%digest, size, "evicting");
                    let _ = self.events.send(StoreEvent::Withdrawn(digest));
                    recover::forget(&digest, &mut aside.changes);
                    aside
                        .paths
                        .extend(self.layout.rename_for_removal(&self.layout.blob(&digest)));
                }
                Victim::Partial(digest, _) => self.retire_partial(&digest, &mut aside),
            }
        }
        self.metrics.totals(ledger.totals());
        aside
    }

    fn retire_partial(&self, digest: &Digest, aside: &mut PendingRemovals) {
        for path in [self.layout.partial(digest), self.layout.journal(digest)] {
            aside.paths.extend(self.layout.rename_for_removal(&path));
        }
    }

    /// Removes the renamed files.
    pub(super) fn remove_all(&self, aside: PendingRemovals) {
        self.remove_files(aside.changes, aside.paths);
    }

    /// Removes renamed files and their entries in the index.
    pub(super) fn remove_files(&self, changes: Vec<IndexChange>, paths: Vec<PathBuf>) {
        if !changes.is_empty() {
            self.submit_best_effort(changes);
        }
        for path in paths {
            layout::remove(&path);
        }
    }

    /// Keeps the store within its capacity, and removes abandoned downloads and expired content.
    pub(super) fn tidy(&self) {
        self.log_trouble();
        if measure(self.layout.root()).is_err() {
            return;
        }
        self.ledger.lock().expire_uploads(Instant::now());
        let ended = self.take_expired_ttls();
        let mut ledger = self.ledger.lock();
        let mut victims = recover::drop_stale(&mut ledger);
        victims.extend(ended.iter().filter_map(|digest| ledger.take(digest)));
        let aside = self.stage_removals(&ledger, victims);
        drop(ledger);
        self.remove_all(aside);
        self.capacity.enforce();
    }

    // Files that wait to be verified.

    /// Returns the check of an unverified file. It blocks, and can run while the store closes.
    pub(super) fn file_check<Stop: Fn() -> bool>(
        &self,
        digest: &Digest,
        size: u64,
        stop: Stop,
    ) -> impl FnOnce() -> io::Result<Option<bool>> + use<Stop> {
        let opened = match disk::open(&self.layout.blob(digest)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.layout.still_exists() => {
                Ok(None)
            }
            opened => opened.map(Some),
        };
        let expected = self.content_digest(digest);
        move || match (opened?, expected) {
            (None, _) => Ok(Some(false)),
            (Some(file), Some(expected)) => disk::has_digest(&file, size, &expected, stop),
            (Some(_), None) => Err(io::Error::other("the file's digest is unknown")),
        }
    }

    /// Adds the file to the store or quarantines it, depending on the result of hashing.
    pub(super) fn settle_file(&self, digest: &Digest, good: bool) {
        let mut ledger = self.ledger.lock();
        // Another call may have settled it first.
        let Some(size) = ledger.settle(digest, good) else {
            return;
        };
        if good {
            let last_use = ledger.stamp(now_ms());
            let record = BlobRecord { size, last_use };
            ledger.hold(*digest, record, std::sync::Weak::new());
            self.metrics.totals(ledger.totals());
            let _ = self.events.send(StoreEvent::Held(*digest));
            drop(ledger);
            tracing::debug!(%digest, size, "verified a file");
            self.submit_best_effort(vec![blob_change(digest, record)]);
        } else {
            self.move_to_quarantine(digest);
            self.metrics.totals(ledger.totals());
            drop(ledger);
            self.prune_quarantine(self.capacity.quarantine_limit());
        }
    }

    // Partials.

    /// The download's file has become a blob.
    pub(super) fn partial_is_blob(&self, digest: &Digest) {
        self.ledger.lock().end(digest, true);
        self.partials_changed.notify_all();
    }

    pub(super) fn drop_partial(&self, digest: &Digest) {
        let mut aside = PendingRemovals::default();
        let mut ledger = self.ledger.lock();
        ledger.end(digest, false);
        self.retire_partial(digest, &mut aside);
        self.metrics.totals(ledger.totals());
        drop(ledger);
        self.partials_changed.notify_all();
        self.remove_all(aside);
    }

    /// Releases a download, and keeps its file for later.
    pub(super) fn release_partial(&self, digest: &Digest) {
        self.ledger.lock().mark_idle(digest, now_ms());
        self.partials_changed.notify_all();
    }

    pub(super) fn flush(&self) {
        let changes = self.records.lock().unsaved_uses();
        let live = self.ledger.lock().live();
        for partial in live {
            if let Some(partial) = partial.upgrade() {
                partial.sync();
            }
        }
        if let Err(error) = self.index.commit(changes) {
            self.counted(error);
        }
    }
}

impl Drop for StoreInner {
    fn drop(&mut self) {
        let changes = self.records.lock().unsaved_uses();
        self.submit_best_effort(changes);
    }
}

impl std::fmt::Debug for StoreInner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Store({})", self.layout.root().display())
    }
}

pub(super) fn blob_change(digest: &Digest, record: BlobRecord) -> IndexChange {
    IndexChange::set(IndexTable::Blobs, digest.to_wire(), record.encode())
}

fn measure(root: &Path) -> Result<disk::DiskSpace, StoreError> {
    disk::space(root).map_err(|error| StoreError::io("measure the disk of", root, error))
}
