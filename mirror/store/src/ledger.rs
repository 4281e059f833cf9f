//! Accounts for the store's contents and the space that they take, and selects what to evict. Pure;
//! the caller removes the files.
//!
//! Space is counted in whole blocks. Complete blobs, unverified files and unfinished downloads all
//! count. Eviction starts with abandoned downloads, then takes unverified files, then blobs by
//! their [rank](ranks) and their last use. Irreplaceable blobs stay. Blobs that are read from
//! the container runtime's files take no space, and evicting them would free none.
//!
//! [`super::capacity`] and [`super::shared_disk`] decide how much is evicted.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use darner_proto::digest::Digest;

use super::encoding::BlobRecord;
use super::partial;
use ranks::BlobClaims;
pub(super) use ranks::BlobRank;

/// Files take whole blocks of this size on the file systems in use.
const BLOCK: u64 = 4096;

/// The time of the latest use, in Unix milliseconds. It runs ahead of the clock under load, so
/// ledgers whose uses are compared must share it.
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
    rank: BlobRank,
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
        /// Open since its first use while the disk has room, to be copied if the runtime removes
        /// it.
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

/// The contents of the store; blobs are sorted for eviction.
#[derive(Debug)]
pub(super) struct Ledger {
    keeps_runtime_files: bool,
    blobs: HashMap<Digest, LedgerBlob>,
    by_use: BTreeSet<(BlobRank, u64, Digest)>,
    unverified: HashMap<Digest, u64>,
    partials: HashMap<Digest, LedgerDownload>,
    claims: BlobClaims,
    used: u64,
    /// The part of `used` that irreplaceable blobs take.
    irreplaceable: u64,
    /// The part of `used` that is reserved for arriving copies of imported content.
    pub(super) arriving: u64,
    of_runtime: u64,
    /// The part of `used` that is reserved but not yet allocated on the disk.
    unallocated: u64,
    last_stamp: LastUse,
}

/// The disk space of a file with `size` bytes.
pub fn footprint(size: u64) -> u64 {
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
            claims: BlobClaims::default(),
            irreplaceable: 0,
            arriving: 0,
            used: 0,
            of_runtime: 0,
            unallocated: 0,
            last_stamp: LastUse::default(),
        }
    }

    /// From now on this ledger's uses are in one order with those of the others that share
    /// `last_use`.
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

    /// The first `count` blobs in the store's own files whose digests are greater than `after`, in
    /// order.
    pub(super) fn following(&self, after: Option<&Digest>, count: usize) -> Vec<Digest> {
        let mut first = BTreeSet::new();
        for (digest, blob) in &self.blobs {
            if !matches!(blob.file, BlobFile::Own(_)) || after.is_some_and(|after| digest <= after)
            {
                continue;
            }
            first.insert(*digest);
            if first.len() > count {
                first.pop_last();
            }
        }
        first.into_iter().collect()
    }

    /// Adds the blobs from the index, which are distinct, before there are any claims.
    pub(super) fn load(&mut self, blobs: Vec<(Digest, BlobRecord)>) {
        self.blobs.reserve(blobs.len());
        let mut by_use = Vec::with_capacity(blobs.len());
        for (digest, record) in blobs {
            let BlobRecord { size, last_use } = record;
            self.used += footprint(size);
            self.last_stamp.raise(last_use);
            by_use.push((BlobRank::Cached, last_use, digest));
            let blob = LedgerBlob {
                rank: BlobRank::Cached,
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
        let blob = LedgerBlob {
            rank: self.claims.rank(&digest),
            size: record.size,
            last_use: record.last_use,
            file: BlobFile::Own(open),
        };
        self.attach(digest, blob);
    }

    fn attach(&mut self, digest: Digest, blob: LedgerBlob) {
        if blob.room() > 0 {
            self.by_use.insert((blob.rank, blob.last_use, digest));
        }
        if blob.rank == BlobRank::Irreplaceable {
            self.irreplaceable += blob.room();
        }
        self.blobs.insert(digest, blob);
    }

    /// The blob's space stays reserved.
    fn detach(&mut self, digest: &Digest) -> Option<LedgerBlob> {
        let blob = self.blobs.remove(digest)?;
        self.by_use.remove(&(blob.rank, blob.last_use, *digest));
        if blob.rank == BlobRank::Irreplaceable {
            self.irreplaceable -= blob.room();
        }
        Some(blob)
    }

    /// From now on the blob is read from a file of the container runtime. The space of the store's
    /// own file is free.
    pub(super) fn take_from_runtime(&mut self, digest: Digest, size: u64, path: Arc<Path>) {
        let last_use = self.blobs.get(&digest).map_or(0, |blob| blob.last_use);
        self.remove(&digest);
        self.of_runtime += size;
        let blob = LedgerBlob {
            size,
            last_use,
            file: BlobFile::OfRuntime { path, kept: None },
            rank: self.claims.rank(&digest),
        };
        self.attach(digest, blob);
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
        if self.by_use.remove(&(blob.rank, blob.last_use, *digest)) {
            self.by_use.insert((blob.rank, last_use, *digest));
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
        let blob = self.detach(digest)?;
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
        self.used
            .saturating_sub(busy + self.arriving + self.irreplaceable_bytes())
    }

    /// The space of the blobs that were used at `time_ms` or later, and may be evicted.
    pub(super) fn used_since(&self, time_ms: u64) -> u64 {
        let lowest = Digest::Sha256([0; 32]);
        let recent = |rank| {
            self.by_use
                .range((rank, time_ms, lowest)..(rank, u64::MAX, lowest))
        };
        let recent = [BlobRank::Cached, BlobRank::InUse, BlobRank::Preferred]
            .into_iter()
            .flat_map(recent);
        recent
            .filter_map(|(_, _, digest)| self.blobs.get(digest))
            .map(LedgerBlob::room)
            .sum()
    }

    /// The next content to evict, with its rank and last use. Abandoned downloads and unverified
    /// files count as never used.
    pub(super) fn eviction_candidate(&self) -> Option<(BlobRank, u64, Digest)> {
        let idle = self.idle().first().map(|(_, digest)| *digest);
        let unverified = || {
            self.unverified
                .keys()
                .copied()
                .find(|it| !self.is_irreplaceable(it))
        };
        let unused = idle
            .or_else(unverified)
            .map(|digest| (BlobRank::Cached, 0, digest));
        let next = unused.or_else(|| self.by_use.first().copied());
        next.filter(|(rank, _, _)| *rank < BlobRank::Irreplaceable)
    }

    pub(super) fn next_victim(&mut self) -> Option<Victim> {
        let (_, _, digest) = self.eviction_candidate()?;
        self.drop_idle(&digest).or_else(|| self.take(&digest))
    }

    /// A victim of any rank. A counted copy of an import is none: it has to be handed over and
    /// released first.
    pub(super) fn next_victim_for_workloads(&mut self) -> Option<Victim> {
        let blobs = self.by_use.iter().map(|(_, _, digest)| digest);
        let digest = *self
            .unverified
            .keys()
            .chain(blobs)
            .find(|it| !self.claims.is_counted(it))?;
        self.take(&digest)
    }
}

mod ranks;
#[cfg(test)]
mod tests;
