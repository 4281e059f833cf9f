//! Keeps this node's counted copies of imported content, and the content of imports that are being
//! uploaded.
//!
//! Which copies count is not stored. After a start every file of an imported image counts, until
//! the node has seen that enough other nodes keep it.

use std::collections::HashMap;

use darner_proto::digest::Digest;
use darner_proto_reports::imports::holders::{BlobKey, UPLOAD_LEASE, UploadId};
use tokio::time::Instant;

use super::ledger::Ledger;
use super::reserve::RoomDemand;
use super::retention::TtlClock;
use super::{ContentStore, StoreError, StoreInner, blocking};

const FILES_PER_TURN: u64 = 4096;

/// The content of all imported images, held or not.
pub type ListedBlobs = HashMap<Digest, ListedBlob>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListedBlob {
    pub size: u64,
    /// False if only another node says that it is imported.
    pub is_confirmed: bool,
}

/// A blob that a node is asked to keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OfferedBlob {
    pub digest: Digest,
    pub size: u64,
    /// Set while its image may have no name yet.
    pub upload: Option<UploadId>,
}

impl OfferedBlob {
    /// Makes the blob irreplaceable. Returns false if the store has no reason to keep it.
    pub(super) fn claim(&self, ledger: &mut Ledger) -> bool {
        let is_counted = ledger.count_copy(&self.digest);
        let until = Instant::now() + UPLOAD_LEASE;
        self.upload.map_or(is_counted, |upload| {
            ledger.add_to_upload(upload, &self.digest, until)
        })
    }
}

impl ContentStore {
    /// What is no longer imported is removed, unless a repository, a TTL or an upload needs it.
    /// Blocks.
    pub fn set_imported(&self, listed: ListedBlobs) {
        let inner = &self.inner;
        let mut unlisted = inner.ledger.lock().set_listed(listed);
        unlisted.retain(|it| inner.records.lock().links_to(it).is_empty());
        let mut ledger = inner.ledger.lock();
        unlisted.retain(|it| {
            !ledger.is_irreplaceable(it) && ledger.ttls().get(it, TtlClock::now()).is_none()
        });
        let mut victims = Vec::new();
        for digest in &unlisted {
            victims.extend(ledger.take(digest));
            victims.extend(ledger.drop_idle(digest));
        }
        let aside = inner.stage_removals(&ledger, victims);
        drop(ledger);
        inner.remove_all(aside);
    }

    pub fn listed(&self, digest: &Digest) -> Option<ListedBlob> {
        self.inner.ledger.lock().listed(digest)
    }

    /// Whether the content belongs to an image that this node serves as an import.
    pub fn is_imported(&self, digest: &Digest) -> bool {
        self.listed(digest).is_some_and(|it| it.is_confirmed)
    }

    pub fn has_counted_copies(&self) -> bool {
        self.inner.ledger.lock().counted_copies().next().is_some()
    }

    pub fn counted_copies(&self) -> Vec<BlobKey> {
        self.inner
            .ledger
            .lock()
            .counted_copies()
            .map(BlobKey::of)
            .collect()
    }

    /// Makes a held blob irreplaceable, and copies it if only the container runtime has its file.
    /// Returns false if the store lacks the blob, or a reason to keep it.
    pub async fn keep_held(&self, blob: OfferedBlob) -> Result<bool, StoreError> {
        self.inner.withdraw_if_missing(&blob.digest);
        if self.size_of(&blob.digest) != Some(blob.size) {
            return Ok(false);
        }
        {
            let mut ledger = self.inner.ledger.lock();
            let is_claimed = blob.claim(&mut ledger);
            if !is_claimed || ledger.runtime_blob(&blob.digest).is_none() {
                return Ok(is_claimed && ledger.has_own_file(&blob.digest));
            }
        }
        let inner = self.inner.clone();
        blocking(move || inner.copy_back(&blob.digest, blob.size)).await??;
        Ok(true)
    }

    /// The copies become cache.
    pub fn release_copies(&self, digests: &[Digest]) {
        let mut demand = self.inner.disk.demand.lock();
        let mut ledger = self.inner.ledger.lock();
        for digest in digests {
            demand.bytes = demand.bytes.saturating_sub(ledger.release_copy(digest));
        }
    }

    pub fn room_demand(&self) -> RoomDemand {
        *self.inner.disk.demand.lock()
    }

    /// The space for further irreplaceable content.
    pub fn room_for_irreplaceable(&self) -> u64 {
        if self.write_problem().is_some() {
            return 0;
        }
        let within_capacity = self.inner.capacity.room_for_irreplaceable();
        within_capacity.min(self.inner.disk.room_for_irreplaceable())
    }

    pub fn irreplaceable_bytes(&self) -> u64 {
        self.inner.ledger.lock().irreplaceable_bytes()
    }

    pub fn renew_upload(&self, upload: UploadId) {
        self.inner
            .ledger
            .lock()
            .renew_upload(upload, Instant::now() + UPLOAD_LEASE);
    }

    /// Its content becomes cache, unless it is listed by now.
    pub fn end_upload(&self, upload: UploadId) {
        let now = Instant::now();
        let mut ledger = self.inner.ledger.lock();
        ledger.renew_upload(upload, now);
        ledger.expire_uploads(now);
    }
}

impl StoreInner {
    /// Looks for the files of some counted copies, and of all within a few turns. A copy that no
    /// client reads would otherwise count until the next scrub.
    pub(super) fn check_counted_files(&self, turn: u64) {
        let ledger = self.ledger.lock();
        let turns = 1 + ledger.counted_copies().count() as u64 / FILES_PER_TURN;
        let due = ledger
            .counted_copies()
            .filter(|it| BlobKey::of(it).0 % turns == turn % turns);
        let due = Vec::from_iter(due.copied());
        drop(ledger);
        due.iter()
            .for_each(|digest| self.withdraw_if_missing(digest));
    }

    fn withdraw_if_missing(&self, digest: &Digest) {
        let is_own = || self.ledger.lock().has_own_file(digest);
        if is_own()
            && let Err(error) = self.layout.blob(digest).symlink_metadata()
            && is_own()
        {
            self.read_failed(digest, &error);
        }
    }

    fn copy_back(&self, digest: &Digest, size: u64) -> Result<(), StoreError> {
        let file = self.blob_file(digest);
        let file = file.map_err(|error| StoreError::io("open", &self.blob_path(digest), error))?;
        self.evict_and_reserve(size)?;
        self.copy_from_runtime(digest, &file, size)
    }
}
