//! The claims on content, and the one rank that follows from them. Eviction looks only at the rank.
//!
//! | rank, lowest first | content |
//! |---|---|
//! | *cached* | without a claim |
//! | *in use* | of an image that the container runtime has |
//! | *preferred* | of a pinned image |
//! | *irreplaceable* | a counted copy of an import, an upload, or a protected file with a TTL |
//!
//! The lower rank is evicted first, and no content evicts an irreplaceable blob.

use std::collections::{HashMap, HashSet};

use darner_proto::digest::Digest;
use darner_proto_reports::imports::MAX_CONTENTS;
use darner_proto_reports::imports::holders::UploadId;
use tokio::time::Instant;

use super::{Ledger, footprint};
use crate::imports::{ListedBlob, ListedBlobs};
use crate::retention::TtlTable;

/// Runs of `darner import` whose content a store protects at the same time.
const MAX_UPLOADS: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BlobRank {
    /// A registry or other nodes can send it again.
    Cached,
    /// Of an image that the container runtime has. A runtime that discards layers has no copy, and
    /// no pull refreshes this one.
    InUse,
    /// Of an image that the operator has pinned.
    Preferred,
    /// It may be the only copy. No content evicts it, and it stays in a file of the store's own.
    Irreplaceable,
}

/// Claims do not depend on whether the content is held.
#[derive(Debug, Default)]
pub(super) struct BlobClaims {
    ttls: TtlTable,
    preferred: HashSet<Digest>,
    in_use: HashSet<Digest>,
    listed: ListedBlobs,
    /// The listed blobs of which this node has one of the cluster's counted copies.
    counted: HashSet<Digest>,
    uploads: HashMap<UploadId, UploadLease>,
}

#[derive(Debug)]
struct UploadLease {
    until: Instant,
    blobs: HashSet<Digest>,
}

impl BlobClaims {
    pub(super) fn rank(&self, digest: &Digest) -> BlobRank {
        let is_uploaded = || self.uploads.values().any(|it| it.blobs.contains(digest));
        if self.is_counted(digest) || self.ttls.is_protected(digest) || is_uploaded() {
            BlobRank::Irreplaceable
        } else if self.preferred.contains(digest) {
            BlobRank::Preferred
        } else if self.in_use.contains(digest) {
            BlobRank::InUse
        } else {
            BlobRank::Cached
        }
    }

    pub(super) fn is_counted(&self, digest: &Digest) -> bool {
        self.counted.contains(digest)
    }
}

impl Ledger {
    pub(crate) fn is_irreplaceable(&self, digest: &Digest) -> bool {
        self.claims.rank(digest) == BlobRank::Irreplaceable
    }

    /// Must follow each change of the claims on these blobs.
    fn rerank<'a>(&mut self, digests: impl IntoIterator<Item = &'a Digest>) {
        for digest in digests {
            if let Some(mut blob) = self.detach(digest) {
                blob.rank = self.claims.rank(digest);
                self.attach(*digest, blob);
            }
        }
    }

    /// The space of the store's own file of a content, verified or not.
    fn room_of(&self, digest: &Digest) -> u64 {
        match self.blobs.get(digest) {
            Some(blob) => blob.room(),
            None => self.unverified(digest).map_or(0, footprint),
        }
    }

    pub(crate) fn irreplaceable_bytes(&self) -> u64 {
        let unverified = self
            .unverified
            .iter()
            .filter(|(digest, _)| self.is_irreplaceable(digest));
        self.irreplaceable + unverified.map(|(_, size)| footprint(*size)).sum::<u64>()
    }

    pub(crate) fn set_preferred(&mut self, blobs: HashSet<Digest>) {
        let changed = &self.claims.preferred ^ &blobs;
        self.claims.preferred = blobs;
        self.rerank(&changed);
    }

    pub(crate) fn set_in_use(&mut self, blobs: HashSet<Digest>) {
        let changed = &self.claims.in_use ^ &blobs;
        self.claims.in_use = blobs;
        self.rerank(&changed);
    }

    pub(crate) fn is_in_use(&self, digest: &Digest) -> bool {
        self.claims.in_use.contains(digest)
    }

    // Files with a TTL.

    pub(crate) fn ttls(&self) -> &TtlTable {
        &self.claims.ttls
    }

    pub(crate) fn load_ttls(&mut self, ttls: TtlTable) {
        let protected = Vec::from_iter(ttls.protected().copied());
        self.claims.ttls = ttls;
        self.rerank(&protected);
    }

    pub(crate) fn change_ttl<T>(
        &mut self,
        digest: &Digest,
        change: impl FnOnce(&mut TtlTable) -> T,
    ) -> T {
        let changed = change(&mut self.claims.ttls);
        self.rerank([digest]);
        changed
    }

    pub(crate) fn protected_bytes(&self) -> u64 {
        self.ttls().protected().map(|it| self.room_of(it)).sum()
    }

    /// Whether `digest` with `size` bytes can be protected, if protected content may take `limit`
    /// bytes.
    pub(crate) fn may_protect(&self, digest: &Digest, size: u64, limit: u64) -> bool {
        let more = if self.ttls().is_protected(digest) && self.size_of(digest).is_some() {
            0
        } else {
            footprint(size)
        };
        self.protected_bytes() + more <= limit
    }

    // Imports.

    pub(crate) fn listed(&self, digest: &Digest) -> Option<ListedBlob> {
        self.claims.listed.get(digest).copied()
    }

    /// A file of a newly listed blob counts, since it may be the only one. Returns the blobs that
    /// are no longer listed.
    pub(crate) fn set_listed(&mut self, listed: ListedBlobs) -> Vec<Digest> {
        let before = std::mem::replace(&mut self.claims.listed, listed);
        let new = self
            .claims
            .listed
            .keys()
            .filter(|it| !before.contains_key(it) && self.room_of(it) > 0);
        for digest in Vec::from_iter(new.copied()) {
            self.count_copy(&digest);
        }
        let unlisted = Vec::from_iter(before.into_keys().filter(|it| self.listed(it).is_none()));
        for digest in &unlisted {
            self.release_copy(digest);
        }
        unlisted
    }

    /// Returns false for a blob that is not listed.
    pub(crate) fn count_copy(&mut self, digest: &Digest) -> bool {
        let is_listed = self.listed(digest).is_some();
        if is_listed && self.claims.counted.insert(*digest) {
            self.rerank([digest]);
        }
        is_listed
    }

    /// Returns the space that no longer counts.
    pub(crate) fn release_copy(&mut self, digest: &Digest) -> u64 {
        if !self.claims.counted.remove(digest) {
            return 0;
        }
        self.rerank([digest]);
        self.room_of(digest)
    }

    pub(crate) fn has_own_file(&self, digest: &Digest) -> bool {
        self.blobs.get(digest).is_some_and(|blob| blob.room() > 0)
    }

    pub(crate) fn counted_copies(&self) -> impl Iterator<Item = &Digest> {
        self.claims
            .counted
            .iter()
            .filter(|it| self.has_own_file(it))
    }

    pub(crate) fn counted_bytes(&self) -> u64 {
        self.claims.counted.iter().map(|it| self.room_of(it)).sum()
    }

    /// Returns false at the limits.
    pub(crate) fn add_to_upload(
        &mut self,
        upload: UploadId,
        digest: &Digest,
        until: Instant,
    ) -> bool {
        let uploads = &mut self.claims.uploads;
        let blobs: usize = uploads.values().map(|it| it.blobs.len()).sum();
        if blobs > MAX_CONTENTS || uploads.len() >= MAX_UPLOADS && !uploads.contains_key(&upload) {
            return false;
        }
        let lease = uploads.entry(upload).or_insert_with(|| UploadLease {
            until,
            blobs: HashSet::new(),
        });
        lease.until = until;
        lease.blobs.insert(*digest);
        self.rerank([digest]);
        true
    }

    pub(crate) fn renew_upload(&mut self, upload: UploadId, until: Instant) {
        if let Some(lease) = self.claims.uploads.get_mut(&upload) {
            lease.until = until;
        }
    }

    pub(crate) fn expire_uploads(&mut self, now: Instant) {
        let ended = self
            .claims
            .uploads
            .extract_if(|_, lease| lease.until <= now);
        let blobs = Vec::from_iter(ended.flat_map(|(_, lease)| lease.blobs));
        self.rerank(&blobs);
    }
}
