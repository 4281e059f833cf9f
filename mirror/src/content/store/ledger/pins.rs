use darner_proto::digest::Digest;

use super::{Ledger, footprint};
use crate::content::store::retention::RetentionTerms;

/// At most 1/N of the store may be pinned. The rest is for pulls.
const PINNED_SHARE: u64 = 2;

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

    /// Whether the blob must not be evicted.
    pub(in crate::content::store) fn is_pinned(&self, digest: &Digest) -> bool {
        self.terms.is_pinned(digest)
    }

    /// Whether `digest` with `size` bytes can be pinned.
    pub(in crate::content::store) fn may_pin(&self, digest: &Digest, size: u64) -> bool {
        let more = match self.terms.is_pinned(digest) && self.size_of(digest).is_some() {
            true => 0,
            false => footprint(size),
        };
        self.pinned_bytes() + more <= self.capacity / PINNED_SHARE
    }

    /// The least recently used blob that may be evicted, with its last use. Pinned blobs that are
    /// passed over are moved to the end, so that they are not looked at each time.
    pub(super) fn least_recently_used(&mut self) -> Option<(u64, Digest)> {
        for _ in 0..self.by_use.len() {
            let (last_use, digest) = *self.by_use.first()?;
            if !self.terms.is_pinned(&digest) {
                return Some((last_use, digest));
            }
            self.touch(&digest, 0);
        }
        None
    }
}
