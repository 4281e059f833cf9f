//! Accounts for the store's contents and the space that they take, and selects what to evict. Pure;
//! the caller removes the files.
//!
//! Space is counted in whole blocks. Complete blobs, unverified files and unfinished downloads all
//! count. Eviction starts with abandoned downloads, then takes unverified files, then blobs, each
//! in the order of last use. Pinned contents stay. Blobs that are read from
//! the container runtime's files take no space, and evicting them would free none.
//!
//! [`super::capacity`] and [`super::shared_disk`] decide how much is evicted.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use darner_proto::digest::Digest;

use super::encoding::BlobRecord;
use super::partial;
use super::retention::RetentionTerms;

/// Files take whole blocks of this size on the file systems in use.
const BLOCK: u64 = 4096;
/// Stands for the last use of a blob that is evicted last.
pub(super) const EVICTED_LAST: u64 = u64::MAX;

/// The time of the latest use, in Unix milliseconds. It runs ahead of the clock under load, so ledgers whose uses are
/// compared must share it.
#[derive(Debug, Clone, Default)]
pub(super) struct LastUse(Arc<AtomicU64>);

impl LastUse {
    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn raise(&self, to_ms: u64) {
        self.0.fetch_max(to_ms, Ordering::Relaxed);
    }

    fn next(&self, now_ms: u64) -> u64 {
        self.raise(now_ms.saturating_sub(1));
        self.0.fetch_add(1, Ordering::Relaxed) + 1
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LedgerTotals {
    pub(super) bytes: u64,
    pub(super) blobs: u64,
    /// Bytes that are read from the container runtime's files.
    pub(super) of_runtime: u64,
}

#[derive(Debug)]
struct LedgerBlob {
    size: u64,
    /// 0 before the first use.
    last_use: u64,
    file: BlobFile,
}

/// Where a blob's bytes are.
#[derive(Debug, Clone)]
pub(super) enum BlobFile {
    /// In the store; the file while it is open.
    Own(Weak<File>),
    /// In the container runtime's content directory.
    OfRuntime {
        path: Arc<Path>,
        /// Open since its first use while the disk has room, to be copied if the runtime removes it.
        kept: Option<Arc<File>>,
    },
}

impl BlobFile {
    /// The file, if it is open.
    pub(super) fn open(&self) -> Option<Arc<File>> {
        match self {
            Self::Own(file) => file.upgrade(),
            Self::OfRuntime { kept, .. } => kept.clone(),
        }
    }
}

impl LedgerBlob {
    /// The space that it takes of the store's capacity.
    fn room(&self) -> u64 {
        match self.file {
            BlobFile::Own(_) => footprint(self.size),
            BlobFile::OfRuntime { .. } => 0,
        }
    }
}

/// A blob of which the container runtime has a file.
#[derive(Debug)]
pub(super) struct RuntimeBlob {
    pub(super) path: Arc<Path>,
    pub(super) kept: Option<Arc<File>>,
    pub(super) size: u64,
    /// Whether the mirror has read it.
    pub(super) is_used: bool,
}

#[derive(Debug)]
pub(super) struct LedgerDownload {
    /// The size of the complete content.
    pub(super) size: u64,
    /// When it was last written to.
    pub(super) last_use: u64,
    pub(super) phase: DownloadPhase,
}

/// The use of an unfinished download.
#[derive(Debug)]
pub(super) enum DownloadPhase {
    /// Not in use: it may be continued later.
    Idle,
    /// Being created or checked.
    Beginning,
    /// In use by a download.
    Live(Weak<partial::PartialShared>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Victim {
    Blob(Digest, u64),
    /// A file that waits to be verified.
    Unverified(Digest, u64),
    /// An abandoned download.
    Partial(Digest, u64),
}

impl Victim {
    pub(super) fn digest(&self) -> Digest {
        match self {
            Self::Blob(digest, _) | Self::Unverified(digest, _) | Self::Partial(digest, _) => {
                *digest
            }
        }
    }

    pub(super) fn size(&self) -> u64 {
        match self {
            Self::Blob(_, size) | Self::Unverified(_, size) | Self::Partial(_, size) => *size,
        }
    }
}

/// The contents of the store; blobs are sorted by last use.
#[derive(Debug)]
pub(super) struct Ledger {
    keeps_runtime_files: bool,
    blobs: HashMap<Digest, LedgerBlob>,
    by_use: BTreeSet<(u64, Digest)>,
    unverified: HashMap<Digest, u64>,
    partials: HashMap<Digest, LedgerDownload>,
    terms: RetentionTerms,
    /// Blobs that go only when no other can.
    evicted_last: HashSet<Digest>,
    /// The content of imported images, which is evicted last too.
    imported: HashSet<Digest>,
    /// What is no longer imported, and until when a copy that arrives late is removed too.
    released: HashMap<Digest, Instant>,
    used: u64,
    of_runtime: u64,
    /// The part of `used` that is reserved but not yet allocated on the disk.
    unallocated: u64,
    last_stamp: LastUse,
}

/// The disk space of a file with `size` bytes.
pub(super) fn footprint(size: u64) -> u64 {
    size.div_ceil(BLOCK).max(1).saturating_mul(BLOCK)
}

impl Ledger {
    pub(super) fn new() -> Self {
        Self {
            keeps_runtime_files: true,
            blobs: HashMap::new(),
            by_use: BTreeSet::new(),
            unverified: HashMap::new(),
            partials: HashMap::new(),
            terms: RetentionTerms::default(),
            evicted_last: HashSet::new(),
            imported: HashSet::new(),
            released: HashMap::new(),
            used: 0,
            of_runtime: 0,
            unallocated: 0,
            last_stamp: LastUse::default(),
        }
    }

    /// From now on this ledger's uses are in one order with those of the others that share `last_use`.
    pub(super) fn share_last_use(&mut self, last_use: LastUse) {
        last_use.raise(self.last_stamp());
        self.last_stamp = last_use;
    }

    pub(super) fn used(&self) -> u64 {
        self.used
    }

    pub(super) fn totals(&self) -> LedgerTotals {
        LedgerTotals {
            bytes: self.used,
            blobs: self.blobs.len() as u64,
            of_runtime: self.of_runtime,
        }
    }

    /// A time that is greater than all earlier ones, so that the order of uses is unique.
    pub(super) fn stamp(&mut self, now_ms: u64) -> u64 {
        self.last_stamp.next(now_ms)
    }

    /// The time of the latest use, in Unix milliseconds.
    pub(super) fn last_stamp(&self) -> u64 {
        self.last_stamp.get()
    }

    // Blobs.

    pub(super) fn size_of(&self, digest: &Digest) -> Option<u64> {
        Some(self.blobs.get(digest)?.size)
    }

    /// The size of a content, whether it is verified or not.
    pub(super) fn size_on_disk(&self, digest: &Digest) -> Option<u64> {
        self.size_of(digest).or_else(|| self.unverified(digest))
    }

    /// The size and the last use of each blob that takes room.
    pub(super) fn own_blobs(&self) -> Vec<(Digest, u64, u64)> {
        let own = self.blobs.iter().filter(|(_, blob)| blob.room() > 0);
        own.map(|(digest, blob)| (*digest, blob.size, blob.last_use))
            .collect()
    }

    pub(super) fn keys(&self) -> Vec<Digest> {
        self.blobs.keys().copied().collect()
    }

    /// The first `count` blobs whose digests are greater than `after`, in order.
    pub(super) fn following(&self, after: Option<&Digest>, count: usize) -> Vec<Digest> {
        let mut first = BTreeSet::new();
        for digest in self.blobs.keys() {
            if after.is_some_and(|after| digest <= after) {
                continue;
            }
            first.insert(*digest);
            if first.len() > count {
                first.pop_last();
            }
        }
        first.into_iter().collect()
    }

    /// Adds the blobs from the index, which are distinct.
    pub(super) fn load(&mut self, blobs: Vec<(Digest, BlobRecord)>) {
        self.blobs.reserve(blobs.len());
        let mut by_use = Vec::with_capacity(blobs.len());
        for (digest, record) in blobs {
            let BlobRecord { size, last_use } = record;
            self.used += footprint(size);
            self.last_stamp.raise(last_use);
            by_use.push((last_use, digest));
            let blob = LedgerBlob {
                size,
                last_use,
                file: BlobFile::Own(Weak::new()),
            };
            self.blobs.insert(digest, blob);
        }
        // Adding them one by one would take several times as long.
        self.by_use.append(&mut by_use.into_iter().collect());
    }

    /// Adds a blob whose space is reserved. If it was there already, the reservation is released.
    pub(super) fn hold(&mut self, digest: Digest, record: BlobRecord, open: Weak<File>) {
        if let Some(size) = self.unverified.remove(&digest) {
            self.used -= footprint(size);
        }
        if self.runtime_blob(&digest).is_some() {
            self.remove(&digest);
        }
        if self.blobs.contains_key(&digest) {
            self.used -= footprint(record.size);
            return;
        }
        self.by_use.insert((record.last_use, digest));
        let blob = LedgerBlob {
            size: record.size,
            last_use: record.last_use,
            file: BlobFile::Own(open),
        };
        self.blobs.insert(digest, blob);
    }

    /// From now on the blob is read from a file of the container runtime. The space of the store's own file is free.
    pub(super) fn take_from_runtime(&mut self, digest: Digest, size: u64, path: Arc<Path>) {
        let last_use = self.blobs.get(&digest).map_or(0, |blob| blob.last_use);
        self.remove(&digest);
        self.of_runtime += size;
        let blob = LedgerBlob {
            size,
            last_use,
            file: BlobFile::OfRuntime { path, kept: None },
        };
        self.blobs.insert(digest, blob);
    }

    /// The blob, if it is read from a file of the container runtime.
    pub(super) fn runtime_blob(&self, digest: &Digest) -> Option<RuntimeBlob> {
        let blob = self.blobs.get(digest)?;
        match &blob.file {
            BlobFile::Own(_) => None,
            BlobFile::OfRuntime { path, kept } => Some(RuntimeBlob {
                path: path.clone(),
                kept: kept.clone(),
                size: blob.size,
                is_used: blob.last_use > 0,
            }),
        }
    }

    /// Records a use. Returns the new record and the file.
    pub(super) fn touch(&mut self, digest: &Digest, now_ms: u64) -> Option<(BlobRecord, BlobFile)> {
        let last_use = self.stamp(now_ms);
        let blob = self.blobs.get_mut(digest)?;
        if self.by_use.remove(&(blob.last_use, *digest)) {
            self.by_use.insert((last_use, *digest));
        }
        blob.last_use = last_use;
        let size = blob.size;
        Some((BlobRecord { size, last_use }, blob.file.clone()))
    }

    /// Makes an open file available to other readers.
    pub(super) fn share(&mut self, digest: &Digest, open: &Arc<File>) {
        match self.blobs.get_mut(digest).map(|blob| &mut blob.file) {
            Some(BlobFile::Own(file)) => *file = Arc::downgrade(open),
            Some(BlobFile::OfRuntime { kept, .. }) if self.keeps_runtime_files => {
                *kept = Some(open.clone());
            }
            Some(BlobFile::OfRuntime { .. }) | None => {}
        }
    }

    /// Sets whether the runtime's files stay open after a use. Returns those to close.
    pub(super) fn keep_runtime_files(&mut self, keeps: bool) -> Vec<Arc<File>> {
        let has_kept = std::mem::replace(&mut self.keeps_runtime_files, keeps);
        if keeps || !has_kept {
            return Vec::new();
        }
        let close = |blob: &mut LedgerBlob| match &mut blob.file {
            BlobFile::Own(_) => None,
            BlobFile::OfRuntime { kept, .. } => kept.take(),
        };
        self.blobs.values_mut().filter_map(close).collect()
    }

    /// Removes a content, whether it is verified or not.
    pub(super) fn take(&mut self, digest: &Digest) -> Option<Victim> {
        match self.remove(digest) {
            Some(size) => Some(Victim::Blob(*digest, size)),
            None => Some(Victim::Unverified(*digest, self.settle(digest, false)?)),
        }
    }

    pub(super) fn remove(&mut self, digest: &Digest) -> Option<u64> {
        let blob = self.blobs.remove(digest)?;
        self.by_use.remove(&(blob.last_use, *digest));
        self.used -= blob.room();
        if let BlobFile::OfRuntime { .. } = blob.file {
            self.of_runtime -= blob.size;
        }
        Some(blob.size)
    }

    // Files that wait to be verified.

    pub(super) fn add_unverified(&mut self, digest: Digest, size: u64) {
        self.used += footprint(size);
        self.unverified.insert(digest, size);
    }

    pub(super) fn unverified(&self, digest: &Digest) -> Option<u64> {
        self.unverified.get(digest).copied()
    }

    pub(super) fn all_unverified(&self) -> Vec<Digest> {
        self.unverified.keys().copied().collect()
    }

    /// Removes an unverified file. With `good`, its space stays reserved.
    pub(super) fn settle(&mut self, digest: &Digest, good: bool) -> Option<u64> {
        let size = self.unverified.remove(digest)?;
        if !good {
            self.used -= footprint(size);
        }
        Some(size)
    }

    // Partials.

    pub(super) fn partial(&mut self, digest: &Digest) -> Option<&mut LedgerDownload> {
        self.partials.get_mut(digest)
    }

    /// Whether any download is in use.
    pub(super) fn is_busy(&self) -> bool {
        let busy = |unfinished: &LedgerDownload| match &unfinished.phase {
            DownloadPhase::Idle => false,
            DownloadPhase::Beginning => true,
            DownloadPhase::Live(shared) => shared.strong_count() > 0,
        };
        self.partials.values().any(busy)
    }

    pub(super) fn live(&self) -> Vec<Weak<partial::PartialShared>> {
        let live = |unfinished: &LedgerDownload| match &unfinished.phase {
            DownloadPhase::Live(shared) => Some(shared.clone()),
            _ => None,
        };
        self.partials.values().filter_map(live).collect()
    }

    /// Adds an unfinished download that was found on disk.
    pub(super) fn found(&mut self, digest: Digest, size: u64, last_use: u64) {
        self.used += footprint(size);
        self.last_stamp.raise(last_use);
        let phase = DownloadPhase::Idle;
        let partial = LedgerDownload {
            size,
            last_use,
            phase,
        };
        self.partials.insert(digest, partial);
    }

    /// Adds a new download whose space is reserved.
    pub(super) fn begin(&mut self, digest: Digest, size: u64, now_ms: u64) {
        let partial = LedgerDownload {
            size,
            last_use: self.stamp(now_ms),
            phase: DownloadPhase::Beginning,
        };
        self.partials.insert(digest, partial);
    }

    /// Marks the download as not in use.
    pub(super) fn mark_idle(&mut self, digest: &Digest, now_ms: u64) {
        let stamp = self.stamp(now_ms);
        if let Some(partial) = self.partials.get_mut(digest) {
            partial.phase = DownloadPhase::Idle;
            partial.last_use = stamp;
        }
    }

    /// Removes a download. If the content is now `held`, its space stays reserved.
    pub(super) fn end(&mut self, digest: &Digest, held: bool) -> Option<u64> {
        let partial = self.partials.remove(digest)?;
        if !held {
            self.used -= footprint(partial.size);
        }
        Some(partial.size)
    }

    /// Removes a download unless it is in use.
    pub(super) fn drop_idle(&mut self, digest: &Digest) -> Option<Victim> {
        let partial = self.partials.get(digest)?;
        if !matches!(partial.phase, DownloadPhase::Idle) {
            return None;
        }
        let size = self.end(digest, false)?;
        Some(Victim::Partial(*digest, size))
    }

    /// Removes the least recently used downloads that are not in use, until `count` are left.
    pub(super) fn drop_idle_beyond(&mut self, count: usize) -> Vec<Victim> {
        let mut idle = self.idle();
        idle.truncate(idle.len().saturating_sub(count));
        idle.iter()
            .filter_map(|(_, digest)| self.drop_idle(digest))
            .collect()
    }

    /// The downloads that are not in use, the least recently used first.
    fn idle(&self) -> Vec<(u64, Digest)> {
        let mut idle: Vec<_> = self
            .partials
            .iter()
            .filter(|(_, partial)| matches!(partial.phase, DownloadPhase::Idle))
            .map(|(digest, partial)| (partial.last_use, *digest))
            .collect();
        idle.sort_unstable();
        idle
    }

    // Room.

    /// Reserves space for a file of `size` bytes.
    pub(super) fn reserve(&mut self, size: u64) {
        self.used += footprint(size);
        self.unallocated += footprint(size);
    }

    pub(super) fn unallocated(&self) -> u64 {
        self.unallocated
    }

    /// Records that the space of a file was allocated on the disk.
    pub(super) fn allocated(&mut self, size: u64) {
        self.unallocated = self.unallocated.saturating_sub(footprint(size));
    }

    pub(super) fn release(&mut self, size: u64) {
        self.used = self.used.saturating_sub(footprint(size));
    }

    pub(super) fn evictable(&self) -> u64 {
        let busy = self
            .partials
            .values()
            .filter(|partial| !matches!(partial.phase, DownloadPhase::Idle));
        let busy: u64 = busy.map(|partial| footprint(partial.size)).sum();
        self.used.saturating_sub(busy + self.pinned_bytes())
    }

    /// The space of the blobs that were used at `time_ms` or later, and are not pinned.
    pub(super) fn used_since(&self, time_ms: u64) -> u64 {
        let recent = self.by_use.iter().rev();
        let recent = recent.take_while(|(last_use, _)| *last_use >= time_ms);
        let unpinned = recent.filter(|(_, digest)| !self.is_pinned(digest));
        unpinned
            .filter_map(|(_, digest)| self.blobs.get(digest))
            .map(LedgerBlob::room)
            .sum()
    }

    /// The next content to evict, and its last use. Abandoned downloads and unverified files count as never used.
    fn eviction_candidate(&mut self) -> Option<(u64, Digest)> {
        if let Some((_, digest)) = self.idle().first() {
            return Some((0, *digest));
        }
        let mut unverified = self.unverified.keys();
        match unverified.find(|digest| !self.is_pinned(digest)) {
            Some(digest) => Some((0, *digest)),
            None => self.least_recently_used(),
        }
    }

    /// The last use of [`Self::next_victim`].
    pub(super) fn oldest_use(&mut self) -> Option<u64> {
        Some(self.eviction_candidate()?.0)
    }

    pub(super) fn next_victim(&mut self) -> Option<Victim> {
        let (_, digest) = self.eviction_candidate()?;
        self.drop_idle(&digest).or_else(|| self.take(&digest))
    }

    pub(super) fn next_victim_even_if_pinned(&mut self) -> Option<Victim> {
        let blobs = self.by_use.iter().map(|(_, digest)| digest);
        let digest = *self.unverified.keys().chain(blobs).next()?;
        self.take(&digest)
    }
}

mod pins;
#[cfg(test)]
mod tests;
