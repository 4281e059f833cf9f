//! Stores content on this node's disk, together with records about repositories.
//!
//! Content is kept as plain files in an OCI image layout, see [`layout`]; an index holds what the
//! file names do not say, see [`index`]. Content is visible only after its digest was checked and
//! it is durable. The order is: verify, sync, rename, sync the directory, add to the index,
//! announce; for small content, the index is not waited for, see [`publish`]. After a crash, files
//! that are not in the index are hashed before they are used. To make room, the least recently used
//! content is evicted: [`ledger`] selects it and accounts for all space, [`capacity`] limits that
//! space, and [`shared_disk`] keeps space free for other programs. [`retention`] keeps content for
//! its TTL, and [`imports`] keeps that of imported images. Open content can be read to its end even
//! after eviction. [`scrub`] finds corrupt files. A file that cannot be read is withdrawn and left
//! in place, since the error says nothing about its bytes.
//!
//! The store neither downloads nor serves content. Disk access happens on threads that may block; a
//! look-up opens one file, and piece maps are read from the index.
//!
//! Apart from eviction and orders, a blob is removed only if it is proved corrupt, or its TTL has
//! ended. Damaged metadata is made again at the start: only a newer format or a foreign directory
//! is refused.

mod arriving;
mod begin;
mod capacity;
mod catalog;
mod check;
mod claims;
mod content;
mod disk;

mod encoding;
mod error;
mod events;
mod failures;
mod future_tags;
mod group;
mod hash_cache;
mod imports;
mod index;
mod inner;
mod journal;
mod layout;
mod ledger;
mod maintenance;
mod metrics;
mod partial;
mod piece_maps;
mod protection;
mod publish;
mod records;
mod recover;
mod removal;
mod renewals;
mod reserve;
mod retention;
mod runtime;
mod runtime_evidence;
mod scrub;
mod senders;
mod shared_disk;
mod span;
mod verify;
mod withdrawals;
mod write_back;
mod wrong_bytes;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::name::{Repository, Tag};
use darner_service::clock::now_ms;
use darner_service::metrics::MetricsRegistry;

use inner::{StoreInner, StoreNeighbour};

pub use catalog::BlobOnDisk;
pub use catalog::RepositoryRecords;
pub use content::{ChangeTime, StoredContent};
pub use disk::is_same_file_system;
pub use error::StoreError;
pub use events::{StoreEvent, StoreSubscription};
pub use hash_cache::MAX_HOT;
pub use imports::{ListedBlob, ListedBlobs, OfferedBlob};
pub use ledger::footprint;
pub use partial::{PartialContent, ReadablePiece, WrittenPieces};
pub use piece_maps::HashedPieces;
pub use removal::RecordsToRemove;
pub use renewals::{ProtectedNames, ProtectedTag};
pub use reserve::BESIDE_WORKLOADS;
pub use retention::ContentTtl;
pub use retention::MAX_TTL_SECONDS;
pub use runtime::RuntimeFileOutcome;
pub use runtime_evidence::{PassedBlob, SharingObstacle};
pub use scrub::ScrubSchedule;
pub use senders::Senders;
pub use span::{FileSpan, MAX_SPAN};

#[derive(Debug, Clone)]
pub struct StoreOptions {
    path: PathBuf,
    capacity: Option<u64>,
    keep_free: Option<u32>,
    runtime_folder: Option<PathBuf>,
    neighbour: Option<StoreNeighbour>,
    scrub: Option<ScrubSchedule>,
    imported: ListedBlobs,
}

impl StoreOptions {
    /// A store in the directory `path` with room for `capacity` bytes. The default is half of the
    /// free space on its disk, counting the store's own files as free, and at most 100 GiB.
    pub fn new(path: PathBuf, capacity: Option<u64>) -> Self {
        Self {
            path,
            capacity,
            keep_free: None,
            runtime_folder: None,
            neighbour: None,
            scrub: None,
            imported: ListedBlobs::new(),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Names the container runtime's blobs, whose disk is measured too.
    pub fn beside_runtime(mut self, folder: Option<PathBuf>) -> Self {
        self.runtime_folder = folder;
        self
    }

    /// Names the content of imported images, which a store must know before its first eviction.
    pub fn with_imported(mut self, blobs: ListedBlobs) -> Self {
        self.imported = blobs;
        self
    }

    pub fn scrubbed(mut self, schedule: ScrubSchedule) -> Self {
        self.scrub = Some(schedule);
        self
    }

    /// The percent of the disk to keep free, also at the cost of irreplaceable blobs and running
    /// downloads. Without it, the store leaves a smaller reserve.
    pub fn keeping_free(mut self, percent: Option<u32>) -> Self {
        self.keep_free = percent;
        self
    }

    /// Counts in the metrics of `other`, and keeps one reserve with it if both are on the same file
    /// system. A store without a capacity of its own shares that of `other`.
    pub fn beside(mut self, other: &ContentStore) -> Self {
        self.neighbour = Some(other.inner.as_neighbour());
        self
    }
}

/// Clones share the store.
#[derive(Debug, Clone)]
pub struct ContentStore {
    inner: Arc<StoreInner>,
}

/// What upstream resolved a tag to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TagRecord {
    /// The digest of the manifest.
    pub digest: Digest,
    /// Unix milliseconds of upstream's response.
    pub checked_ms: u64,
}

/// What is known of a content as part of a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkRecord {
    pub manifest: bool,
    /// Empty if unknown.
    pub media_type: String,
    pub size: u64,
}

impl ContentStore {
    /// Opens the store. Blocks; files that need hashing are hashed later. A directory that belongs
    /// to another user or program, or has a newer format, is left untouched.
    pub fn open(options: StoreOptions, metrics: &MetricsRegistry) -> Result<Self, StoreError> {
        let inner = StoreInner::open(&options, metrics)?;
        Ok(Self { inner })
    }

    /// Checks whether the directory `path` contains a store that this version can open, or no store
    /// yet. Changes nothing.
    pub fn check_format(path: &Path) -> Result<(), StoreError> {
        layout::check_format(path).map(drop)
    }

    /// Why the store cannot store anything at the moment, if so.
    pub fn write_problem(&self) -> Option<StoreError> {
        self.inner.write_problem()
    }

    /// A function that returns the same later for all stores of this disk, without keeping them
    /// open.
    pub fn watch(&self) -> impl Fn() -> Option<String> + Send + Sync + use<> {
        let disk = Arc::downgrade(&self.inner.disk);
        move || {
            let stores = disk.upgrade()?.stores();
            let problem = stores.iter().find_map(|store| store.write_problem());
            Some(problem?.to_string())
        }
    }

    /// A function that reports a full disk and what that means for sharing, without keeping the
    /// store open.
    pub fn watch_disk(&self) -> impl Fn() -> Option<String> + Send + Sync + use<> {
        let store = Arc::downgrade(&self.inner);
        move || {
            let store = store.upgrade()?;
            let problem = store.disk.problem()?;
            Some(match store.runtime_evidence.obstacle() {
                Some(obstacle) => format!("{problem}; meanwhile {obstacle}"),
                None => format!("{problem}; the node still shares containerd's layers"),
            })
        }
    }

    /// Reports a full disk for a store that is not open, or does not exist yet, and a second one in
    /// the directory `beside`. Changes nothing.
    pub fn check_disk(options: &StoreOptions, beside: Option<&Path>) -> Option<StoreError> {
        let space = disk::space(disk::nearest_existing(&options.path)).ok()?;
        let used = layout::size_of_blobs(&options.path);
        let reserve = reserve::DiskReserve::new(options.keep_free, space, used);
        let beside = beside.filter(|path| is_same_file_system(&options.path, path));
        let evictable = used + beside.map_or(0, layout::size_of_blobs);
        shared_disk::full(&options.path, reserve, space, evictable)
    }

    /// Opens content for reading, which counts as a use.
    pub fn get(&self, digest: &Digest) -> Option<StoredContent> {
        self.inner.open_content(digest)
    }

    /// Like [`ContentStore::get`], without counting as a use.
    pub fn get_without_use(&self, digest: &Digest) -> Option<StoredContent> {
        let (size, file) = (self.size_of(digest)?, self.inner.blob_file(digest).ok()?);
        Some(StoredContent::new(
            *digest,
            size,
            file,
            Arc::downgrade(&self.inner),
        ))
    }

    pub fn size_of(&self, digest: &Digest) -> Option<u64> {
        self.inner.ledger.lock().size_of(digest)
    }

    /// The digest of the bytes stored as `key`. For files it may be unknown.
    pub fn content_digest(&self, key: &Digest) -> Option<Digest> {
        self.inner.content_digest(key)
    }

    pub fn keys(&self) -> Vec<Digest> {
        self.inner.ledger.lock().keys()
    }

    /// Stores content that is in memory.
    pub async fn put(&self, digest: &Digest, bytes: Bytes) -> Result<(), StoreError> {
        let (inner, digest) = (self.inner.clone(), *digest);
        blocking(move || inner.put(&digest, &bytes)).await?
    }

    /// Whether `size` bytes fit only when downloads have ended, or by evicting content that was
    /// used within `recent`.
    pub fn is_room_in_use(&self, size: u64, recent: Duration) -> bool {
        let since_ms = now_ms().saturating_sub(recent.as_millis() as u64);
        self.inner.capacity.is_room_in_use(size, since_ms)
    }

    /// Starts the download of `size` bytes, joins one in progress, or continues one that was
    /// interrupted. Fails with [`StoreError::Held`] if the content is stored already.
    pub async fn begin(&self, digest: &Digest, size: u64) -> Result<PartialContent, StoreError> {
        let (inner, digest) = (self.inner.clone(), *digest);
        blocking(move || begin::begin(&inner, &digest, size)).await?
    }

    /// Hashes content that a peer reported as corrupt, and quarantines it if it is. Limited to once
    /// in ten minutes for each content, and two at a time.
    pub async fn check(&self, digest: &Digest) {
        check::check(&self.inner, digest).await;
    }

    /// Starts to write the new records, which would otherwise wait for further ones.
    pub fn save_records(&self) {
        self.inner.index.write_now();
    }

    /// Writes everything to disk that is not durable yet: last uses, records and running downloads.
    pub async fn flush(&self) {
        let inner = self.inner.clone();
        if let Err(error) = blocking(move || inner.flush()).await {
            tracing::warn!(%error, "cannot flush the store");
        }
    }

    /// The repositories with records.
    pub fn repository_names(&self) -> Vec<Repository> {
        self.inner.records.lock().names()
    }

    /// What upstream last resolved a tag to.
    pub fn tag(&self, repository: &Repository, tag: &Tag) -> Option<TagRecord> {
        let read = || self.inner.records.lock().tag(repository, tag, now_ms());
        let record = read()?;
        if !future_tags::is_future(record.checked_ms, now_ms()) {
            return Some(record);
        }
        self.demote_future_tags();
        read()
    }

    /// Stores what upstream resolved a tag to. Like all methods that store records, it fails with
    /// [`StoreError::Index`] if the record is only kept in memory.
    pub fn set_tag(
        &self,
        repository: &Repository,
        tag: &Tag,
        record: &TagRecord,
    ) -> Result<(), StoreError> {
        self.set_tag_vouching((repository, tag), record, true)
    }

    /// Like [`ContentStore::set_tag`], also for a record that [vouches for nothing](renewals).
    pub fn set_tag_vouching(
        &self,
        (repository, tag): (&Repository, &Tag),
        record: &TagRecord,
        vouches: bool,
    ) -> Result<(), StoreError> {
        self.inner.record(|records| {
            let known = records.tag(repository, tag, now_ms());
            if known.is_none_or(|known| known.digest != record.digest)
                || vouches != records.tag_vouches(repository, tag)
            {
                self.inner.name_changes.send_replace(());
            }
            let mut changes = records.set_tag(repository, tag, record, now_ms());
            if !vouches {
                changes.extend(records.mark_unvouched(repository, tag));
            }
            changes
        })
    }

    /// The repositories of which the content is known to be part.
    pub fn links_to(&self, digest: &Digest) -> Vec<(Repository, LinkRecord)> {
        self.inner.records.lock().links_to(digest)
    }

    /// `None` unless the content is known to be part of the repository.
    pub fn link(&self, repository: &Repository, digest: &Digest) -> Option<LinkRecord> {
        self.inner.records.lock().link(repository, digest, now_ms())
    }

    /// Records that contents are part of a repository. Fails like [`ContentStore::set_tag`].
    pub fn add_links(
        &self,
        repository: &Repository,
        links: &[(Digest, LinkRecord)],
    ) -> Result<(), StoreError> {
        self.inner
            .record(|records| records.add_links(repository, links, now_ms()))
    }

    /// Unix milliseconds at which upstream last allowed anonymous access to the repository.
    pub fn public_since(&self, repository: &Repository) -> Option<u64> {
        self.inner.records.lock().public_since(repository)
    }

    /// Records that upstream allows anonymous access. Fails like [`ContentStore::set_tag`].
    pub fn set_public(&self, repository: &Repository, unix_ms: u64) -> Result<(), StoreError> {
        self.inner
            .record(|records| records.set_public(repository, Some(unix_ms), now_ms()))
    }
}

/// Runs blocking work on a thread for it.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StoreError> {
    done(tokio::task::spawn_blocking(work).await)
}

/// The result of a task; a panic continues in the caller.
fn done<T>(ended: Result<T, tokio::task::JoinError>) -> Result<T, StoreError> {
    match ended {
        Ok(done) => Ok(done),
        Err(ended) => match ended.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => Err(StoreError::Stopping),
        },
    }
}

#[cfg(test)]
mod tests;
