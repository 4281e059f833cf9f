use std::collections::HashSet;
use std::time::Instant;

use darner_proto::digest::Digest;

use super::{EVICTED_LAST, Ledger, footprint};
use crate::content::store::retention::RetentionTerms;

impl Ledger {
    pub(in crate::content::store) fn terms(&mut self) -> &mut RetentionTerms {
        &mut self.terms
    }

    pub(in crate::content::store) fn pinned_bytes(&self) -> u64 {
        let room = |digest| match self.blobs.get(digest) {
            Some(blob) => Some(blob.room()),
            None => self.unverified(digest).map(footprint),
        };
        self.terms.pinned().filter_map(room).sum()
    }

    pub(in crate::content::store) fn evict_last(&mut self, blobs: HashSet<Digest>) {
        self.evicted_last = blobs;
    }

    /// The imported contents that the new set lacks are released until `until`.
    pub(in crate::content::store) fn set_imported(
        &mut self,
        contents: HashSet<Digest>,
        until: Instant,
    ) {
        let before = std::mem::replace(&mut self.imported, contents);
        self.released.extend(before.iter().map(|it| (*it, until)));
        self.released.retain(|it, _| !self.imported.contains(it));
    }

    /// The released contents. Those whose time has passed are returned for the last time.
    pub(in crate::content::store) fn released(&mut self, now: Instant) -> Vec<Digest> {
        let released = self.released.keys().copied().collect();
        self.released.retain(|_, until| *until > now);
        released
    }

    pub(in crate::content::store) fn forget_release(&mut self, digest: &Digest) {
        self.released.remove(digest);
    }

    pub(in crate::content::store) fn is_imported(&self, digest: &Digest) -> bool {
        self.imported.contains(digest)
    }

    pub(in crate::content::store) fn imported_bytes(&self) -> u64 {
        let held = self.imported.iter().filter_map(|it| self.blobs.get(it));
        held.map(|blob| blob.room()).sum()
    }

    /// Whether the blob must not be evicted.
    pub(in crate::content::store) fn is_pinned(&self, digest: &Digest) -> bool {
        self.terms.is_pinned(digest)
    }

    /// Whether `digest` with `size` bytes can be pinned, if pins may take `limit` bytes.
    pub(in crate::content::store) fn may_pin(
        &self,
        digest: &Digest,
        size: u64,
        limit: u64,
    ) -> bool {
        let more = if self.terms.is_pinned(digest) && self.size_of(digest).is_some() {
            0
        } else {
            footprint(size)
        };
        self.pinned_bytes() + more <= limit
    }

    /// The least recently used blob that may be evicted, with its last use. Blobs that are
    /// passed over are moved to the end, so that they are not looked at each time.
    pub(super) fn least_recently_used(&mut self) -> Option<(u64, Digest)> {
        for _ in 0..self.by_use.len() {
            let (last_use, digest) = *self.by_use.first()?;
            let is_last = self.evicted_last.contains(&digest) || self.is_imported(&digest);
            if !self.is_pinned(&digest) && !is_last {
                return Some((last_use, digest));
            }
            self.touch(&digest, 0);
        }
        let mut rest = self.by_use.iter().map(|(_, digest)| *digest);
        Some((EVICTED_LAST, rest.find(|digest| !self.is_pinned(digest))?))
    }
}
