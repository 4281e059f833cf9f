//! Serves content from the container runtime's file if the runtime has it too; the store then keeps
//! no copy. When the runtime removes the file, the store copies it from the open descriptor, if the
//! mirror has read it and there is room.
//!
//! A disk that is short of space makes the kubelet remove images, and it expects their blocks to be
//! free at once. So the descriptors are closed at any shortage, and what is removed afterwards is
//! not copied.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::name::Repository;

use super::index::{IndexChange, IndexTable};
use super::inner::StoreInner;
use super::ledger::Ledger;
use super::runtime_evidence::RuntimeEvidence;
use super::{ContentStore, StoreError, StoreEvent, disk, layout, recover};

/// What became of a file of the runtime that a store was to read from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuntimeFileOutcome {
    Taken,
    /// The content is irreplaceable or being downloaded; a later attempt may succeed.
    Busy,
    /// The file differs from the store's copy, which stays.
    Corrupt,
}

impl ContentStore {
    pub fn runtime_evidence(&self) -> &RuntimeEvidence {
        &self.inner.runtime_evidence
    }

    /// Whether the kubelet is about to evict pods for the runtime's disk.
    pub fn is_runtime_disk_near_eviction(&self) -> bool {
        let space = self
            .runtime_evidence()
            .folder()
            .and_then(|folder| disk::space(folder).ok());
        space.is_none_or(|space| self.inner.disk.reserve.is_near_eviction(space))
    }

    /// Reads the content from the runtime's file at `path` from now on. If the store has a copy, it
    /// hashes the file first, and then removes the copy. Blocks.
    pub fn take_from_runtime(
        &self,
        digest: &Digest,
        path: &Path,
    ) -> io::Result<RuntimeFileOutcome> {
        self.take_file(digest, path, |file, size| {
            Ok(disk::has_digest(file, size, digest, || false)? == Some(true))
        })
    }

    /// The same without hashing, for a file that the runtime has just written and verified.
    pub fn take_new_from_runtime(
        &self,
        digest: &Digest,
        path: &Path,
    ) -> io::Result<RuntimeFileOutcome> {
        self.take_file(
            digest,
            path,
            |file, size| Ok(file.metadata()?.len() == size),
        )
    }

    fn take_file(
        &self,
        digest: &Digest,
        path: &Path,
        is_intact: impl FnOnce(&File, u64) -> io::Result<bool>,
    ) -> io::Result<RuntimeFileOutcome> {
        let file = Arc::new(disk::open(path)?);
        let (inner, size) = (&self.inner, file.metadata()?.len());
        let held = self.size_of(digest);
        if is_busy(&mut inner.ledger.lock(), digest) {
            return Ok(RuntimeFileOutcome::Busy);
        }
        if let Some(held) = held
            && !is_intact(&file, held)?
        {
            inner.report_corrupt_runtime_file(digest);
            return Ok(RuntimeFileOutcome::Corrupt);
        }
        let mut ledger = inner.ledger.lock();
        if is_busy(&mut ledger, digest) || ledger.size_of(digest) != held {
            return Ok(RuntimeFileOutcome::Busy);
        }
        ledger.take_from_runtime(*digest, size, path.into());
        let passed = inner.runtime_evidence.arrived(digest);
        if held.is_some() || passed.is_some() {
            ledger.share(digest, &file);
        }
        inner.disk.set_runtime_folder(path.parent().unwrap_or(path));
        inner.metrics.totals(ledger.totals());
        let own = match held {
            Some(_) => inner.layout.rename_for_removal(&inner.layout.blob(digest)),
            None => {
                // There may be no listener.
                let _ = inner.events.send(StoreEvent::Held(*digest));
                None
            }
        };
        drop(ledger);
        if let Some(Err(error)) = passed.map(|passed| self.set_piece_map(digest, &passed.map)) {
            tracing::debug!(%digest, %error, "cannot store a piece map; it is computed again when needed");
        }
        if let Some(own) = own {
            let unknown = IndexChange::remove(IndexTable::Blobs, digest.to_wire());
            inner.remove_files(vec![unknown], vec![own]);
        }
        Ok(RuntimeFileOutcome::Taken)
    }

    /// The runtime has removed its file. Blocks.
    pub fn runtime_removed(&self, digest: &Digest) {
        let inner = &self.inner;
        let Some(blob) = inner.ledger.lock().runtime_blob(digest) else {
            return;
        };
        let why = match &blob.kept {
            Some(file) => match inner
                .evict_and_reserve_within_capacity(blob.size)
                .and_then(|()| inner.copy_from_runtime(digest, file, blob.size))
            {
                Ok(()) => return,
                Err(error) => error.to_string(),
            },
            None => "the disk has been short of space".to_owned(),
        };
        if blob.is_used {
            tracing::info!(%digest, why, "content that the container runtime has removed is not kept");
        }
        inner.withdraw_runtime_blob(digest);
    }

    /// Whether the content is read from a file of the runtime.
    pub fn is_runtime_backed(&self, digest: &Digest) -> bool {
        self.inner.ledger.lock().runtime_blob(digest).is_some()
    }

    /// The contents of repositories that were public at their `since_ms` or later, in Unix
    /// milliseconds. Only the links that `accepts` count.
    pub fn public_contents(
        &self,
        since_ms: impl Fn(&Repository) -> u64,
        accepts: impl Fn(&Repository, &Digest) -> bool,
    ) -> HashSet<Digest> {
        let records = self.inner.records.lock();
        let mut contents = HashSet::new();
        for (repository, records) in &records.repositories {
            if records
                .public_ms
                .is_some_and(|ms| ms >= since_ms(repository))
            {
                let links = records.links.keys();
                contents.extend(links.filter(|digest| accepts(repository, digest)));
            }
        }
        contents
    }
}

fn is_busy(ledger: &mut Ledger, digest: &Digest) -> bool {
    ledger.partial(digest).is_some()
        || ledger.unverified(digest).is_some()
        || ledger.is_irreplaceable(digest)
        || ledger.runtime_blob(digest).is_some()
}

impl StoreInner {
    /// Withdraws content whose file the runtime has removed.
    pub(super) fn withdraw_runtime_blob(&self, digest: &Digest) {
        let mut ledger = self.ledger.lock();
        if ledger.runtime_blob(digest).is_none() {
            return;
        }
        ledger.remove(digest);
        let _ = self.events.send(StoreEvent::Withdrawn(*digest));
        self.metrics.totals(ledger.totals());
        drop(ledger);
        let mut changes = Vec::new();
        recover::forget(digest, &mut changes);
        self.submit_best_effort(changes);
    }

    pub(super) fn report_corrupt_runtime_file(&self, digest: &Digest) {
        self.metrics.quarantined();
        tracing::error!(%digest, "the container runtime's file of this content is corrupt; remove its images there and pull them again");
    }

    /// The room for the copy must be reserved.
    pub(super) fn copy_from_runtime(
        &self,
        digest: &Digest,
        kept: &File,
        size: u64,
    ) -> Result<(), StoreError> {
        let path = self.layout.new_file();
        let copied = copy(kept, size, digest, &path);
        self.ledger.lock().allocated(size);
        let published = match copied {
            Ok(Some(file)) => self.publish(digest, &Arc::new(file), &path, size),
            Ok(None) => Err(StoreError::Mismatch(*digest)),
            Err(error) => Err(self.write_failed(StoreError::io("write", &path, error), size)),
        };
        if published.is_err() {
            layout::remove(&path);
            self.ledger.lock().release(size);
        }
        published
    }
}

/// Copies `file` to `path`; `None` if the digest does not match. On XFS and btrfs both files share
/// their blocks.
fn copy(file: &File, size: u64, digest: &Digest, path: &Path) -> io::Result<Option<File>> {
    let copy = disk::create(path)?;
    let has_blocks = rustix::fs::ioctl_ficlone(&copy, file).is_ok();
    let mut hasher = digest.hasher();
    let (mut at, mut written) = (0, Ok(()));
    let take = |bytes: &[u8]| {
        hasher.update(bytes);
        if !has_blocks && written.is_ok() {
            written = copy.write_all_at(bytes, at);
        }
        at += bytes.len() as u64;
    };
    disk::feed(file, 0..size, &mut Vec::new(), take, || false)?;
    written?;
    Ok((hasher.finish() == *digest).then_some(copy))
}
