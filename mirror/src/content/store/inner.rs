//! The shared state of the store, and how its parts work together: holding, evicting and
//! quarantining content.
//!
//! What a path under `blobs` refers to changes only while the ledger is locked. Slow operations
//! (writing, hashing, syncing, removing) happen outside the lock.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Instant;

use darner_proto::digest::Digest;
use darner_service::metrics::MetricsRegistry;
use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;
use tokio::sync::broadcast;

use super::check::CorruptionChecks;
use super::encoding::BlobRecord;
use super::failures::DiskFailures;
use super::hash_cache::HotPieceBudget;
use super::index::{IndexChange, IndexTable, StoreIndex, damaged_name};
use super::layout::{self, StoreLayout};
use super::ledger::{BlobFile, Ledger, SpaceReservation, Victim};
use super::metrics::StoreMetrics;
use super::records::StoreRecords;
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
/// Quarantined files may take at most 1/N of the capacity.
const QUARANTINE_SHARE: u64 = 20;
pub(super) struct StoreInner {
    // Fields are dropped in this order: the index writes its queue before the lock is released.
    pub(super) index: StoreIndex,
    pub(super) ledger: Mutex<Ledger>,
    /// Signals that a download has changed its phase.
    pub(super) partials_changed: Condvar,
    pub(super) records: Mutex<StoreRecords>,
    pub(super) events: broadcast::Sender<StoreEvent>,
    pub(super) checks: CorruptionChecks,
    pub(super) wrong_bytes: WrongBytesRecords,
    pub(super) metrics: StoreMetrics,
    pub(super) hot: HotPieceBudget,
    /// No capacity is configured, so it depends on the free space.
    auto_capacity: bool,
    pub(super) failures: DiskFailures,
    _maintenance: SyncSender<()>,
    _scrub: SyncSender<()>,
    pub(super) layout: StoreLayout,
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
        let recovered = recover::recover(&layout, &loaded, found, options)?;
        let metrics = StoreMetrics::new(metrics);
        let limits = recovered.ledger.limits();
        metrics.capacity(limits.capacity);
        metrics.totals(recovered.ledger.totals());
        let (maintenance, stop) = sync_channel(1);
        let (scrub, scrub_stop) = sync_channel(1);
        let inner = Arc::new(Self {
            wrong_bytes: WrongBytesRecords::load(&index),
            index,
            ledger: Mutex::new(recovered.ledger),
            partials_changed: Condvar::new(),
            records: Mutex::new(StoreRecords::load(&loaded)),
            events: broadcast::Sender::new(EVENTS),
            checks: CorruptionChecks::default(),
            metrics,
            hot: HotPieceBudget::default(),
            auto_capacity: options.capacity.is_none(),
            failures: DiskFailures::default(),
            _maintenance: maintenance,
            _scrub: scrub,
            layout,
        });
        inner.submit(recovered.changes)?;
        let totals = inner.ledger.lock().totals();
        tracing::info!(
            path = %options.path.display(),
            blobs = totals.blobs,
            bytes = totals.bytes,
            capacity = limits.capacity,
            took_ms = started_at.elapsed().as_millis(),
            "opened the store"
        );
        maintenance::start(&inner, stop)?;
        if let Some(schedule) = options.scrub {
            scrub::start(&inner, schedule, scrub_stop)?;
        }
        Ok(inner)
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

    /// The file of a stored blob. Opening it here does not count as a use.
    pub(super) fn blob_file(&self, digest: &Digest) -> io::Result<Arc<File>> {
        match self.ledger.lock().runtime_blob(digest) {
            Some(blob) => Ok(blob.file),
            None => disk::open(&self.layout.blob(digest)).map(Arc::new),
        }
    }

    fn open_blob(&self, digest: &Digest, size: u64) -> Option<Arc<File>> {
        let opened = disk::open(&self.layout.blob(digest))
            .and_then(|file| Ok((file.metadata()?.len(), file)));
        match opened {
            Ok((length, file)) if length == size => {
                let file = Arc::new(file);
                self.ledger.lock().share(digest, Arc::downgrade(&file));
                Some(file)
            }
            // The content itself is intact.
            Err(error) if is_shortage(&error) => {
                tracing::error!(%digest, %error, "cannot open content");
                None
            }
            Ok(_) | Err(_) => {
                tracing::error!(%digest, "withdrawing content whose file is damaged");
                self.quarantine(digest);
                None
            }
        }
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
        let max_bytes = ledger.limits().capacity / QUARANTINE_SHARE;
        drop(ledger);
        let mut changes = Vec::new();
        recover::forget(digest, &mut changes);
        self.submit_best_effort(changes);
        self.prune_quarantine(max_bytes);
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

    fn prune_quarantine(&self, max_bytes: u64) {
        if let Err(error) = self.layout.prune_quarantine(MAX_QUARANTINED, max_bytes) {
            tracing::warn!(%error, "cannot clean up the quarantine");
        }
    }

    // Room.

    /// Reserves room for `size` bytes, and evicts content if necessary.
    pub(super) fn evict_and_reserve(&self, size: u64) -> Result<(), StoreError> {
        self.reserve_room(size, MAX_ROUNDS)
    }

    /// Like `evict_and_reserve`, but evicts only to stay within the capacity, and not for disk space that other
    /// programs took.
    pub(super) fn evict_and_reserve_within_capacity(&self, size: u64) -> Result<(), StoreError> {
        self.reserve_room(size, 0)
    }

    fn reserve_room(&self, size: u64, relieve_rounds: u32) -> Result<(), StoreError> {
        if let Some(write_problem) = self.write_problem() {
            return Err(self.counted(write_problem));
        }
        for round in 0..=MAX_ROUNDS {
            let free = self.free()?;
            let mut ledger = self.ledger.lock();
            match ledger.reserve(size, free, round >= relieve_rounds) {
                SpaceReservation::Granted => {
                    self.metrics.totals(ledger.totals());
                    return Ok(());
                }
                SpaceReservation::After(victims) => {
                    let aside = self.stage_removals(&ledger, victims);
                    drop(ledger);
                    self.remove_all(aside);
                }
                SpaceReservation::Full => break,
            }
        }
        Err(self.full(size))
    }

    fn space(&self) -> Result<disk::DiskSpace, StoreError> {
        let root = self.layout.root();
        let space = disk::space(root);
        space.map_err(|error| StoreError::io("measure the disk of", root, error))
    }

    fn free(&self) -> Result<u64, StoreError> {
        Ok(self.space()?.free)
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
                Victim::Blob(digest, size) => {
                    tracing::debug!(%digest, size, "evicting");
                    let _ = self.events.send(StoreEvent::Withdrawn(digest));
                    recover::forget(&digest, &mut aside.changes);
                    aside
                        .paths
                        .extend(self.layout.rename_for_removal(&self.layout.blob(&digest)));
                }
                Victim::Unverified(digest, _) => {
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

    /// Keeps the reserve on the disk free, and removes abandoned downloads.
    pub(super) fn tidy(&self) {
        self.log_trouble();
        let Ok(space) = self.space() else { return };
        let ended = self.take_expired_terms();
        let mut ledger = self.ledger.lock();
        if self.auto_capacity {
            ledger.grow(space);
            self.metrics.capacity(ledger.limits().capacity);
        }
        let mut victims = recover::drop_stale(&mut ledger);
        victims.extend(ended.iter().filter_map(|digest| {
            let size = ledger.remove(digest)?;
            Some(Victim::Blob(*digest, size))
        }));
        victims.extend(ledger.relieve(space.free));
        if victims.is_empty() {
            return;
        }
        let aside = self.stage_removals(&ledger, victims);
        drop(ledger);
        self.remove_all(aside);
    }

    // Files that the index does not know.

    /// If the file cannot be opened, it is dropped.
    pub(super) fn open_unverified(&self, digest: &Digest) -> Option<File> {
        match disk::open(&self.layout.blob(digest)) {
            Ok(file) => Some(file),
            Err(error) => {
                self.settle_file(digest, Err(error));
                None
            }
        }
    }

    /// Hashes a file that is not in the index, and adds or quarantines it.
    pub(super) fn verify_file(&self, digest: &Digest, size: u64, stop: impl Fn() -> bool) {
        let Some(file) = self.open_unverified(digest) else {
            return;
        };
        if let Some(found) = disk::has_digest(&file, size, digest, stop).transpose() {
            self.settle_file(digest, found);
        }
    }

    /// Adds the file to the store or quarantines it, depending on the result of hashing.
    pub(super) fn settle_file(&self, digest: &Digest, found: io::Result<bool>) {
        let good = matches!(found, Ok(true));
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
            tracing::debug!(%digest, size, "verified a file that was not in the index");
            self.submit_best_effort(vec![blob_change(digest, record)]);
        } else {
            self.move_to_quarantine(digest);
            self.metrics.totals(ledger.totals());
            let max_bytes = ledger.limits().capacity / QUARANTINE_SHARE;
            drop(ledger);
            self.prune_quarantine(max_bytes);
        }
    }

    /// Removes a file that is not in the index without checking it.
    pub(super) fn drop_unverified(&self, digest: &Digest) {
        let mut ledger = self.ledger.lock();
        if let Some(size) = ledger.settle(digest, false) {
            let aside = self.stage_removals(&ledger, [Victim::Unverified(*digest, size)]);
            drop(ledger);
            self.remove_all(aside);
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

/// The process has too many open files, or the machine is out of memory.
fn is_shortage(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
}
