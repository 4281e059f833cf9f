//! The claims that keep content in the store: a file's TTL, an operator's pin, and the container
//! runtime's images.

use std::collections::HashSet;

use darner_proto::digest::Digest;

use super::index::IndexChange;
use super::retention::{ContentTtl, TtlClock};
use super::{ContentStore, StoreError, StoreInner};

impl ContentStore {
    /// Sets the TTL of content of `size` bytes, whether it is held yet or not. TTLs are never
    /// shortened. Fails with [`StoreError::TtlLimit`] at the limit, or like
    /// [`ContentStore::set_tag`].
    pub fn set_ttl(&self, digest: &Digest, size: u64, ttl: ContentTtl) -> Result<(), StoreError> {
        let (limit, _admission) = self.inner.capacity.protection_limit(&self.inner);
        let mut ledger = self.inner.ledger.lock();
        let fits = !ttl.protected || ledger.may_protect(digest, size, limit);
        if !fits || !ledger.ttls().takes(digest) {
            return Err(self.inner.counted(StoreError::TtlLimit(*digest)));
        }
        let change = ledger.change_ttl(digest, |ttls| ttls.set(*digest, ttl, TtlClock::now()));
        // Locked, so that the index gets changes in their order.
        self.inner.submit(vec![change])
    }

    /// Replaces the pinned blobs, whether they are held yet or not. They are evicted only when no
    /// other blob is left. A restart forgets them.
    pub fn set_pinned(&self, blobs: HashSet<Digest>) {
        self.inner.ledger.lock().set_preferred(blobs);
    }

    /// Replaces the manifests and blobs of the images that the container runtime has, whether they
    /// are held or not. Other cached blobs are evicted before them.
    pub fn set_in_use(&self, blobs: HashSet<Digest>) {
        self.inner.ledger.lock().set_in_use(blobs);
    }

    pub fn is_in_use(&self, digest: &Digest) -> bool {
        self.inner.ledger.lock().is_in_use(digest)
    }

    /// The content's TTL, if there is one.
    pub fn ttl(&self, digest: &Digest) -> Option<ContentTtl> {
        self.inner.ledger.lock().ttls().get(digest, TtlClock::now())
    }
}

impl StoreInner {
    /// Removes expired TTLs, and returns the contents to remove with them. Contents that belong to
    /// a repository or an imported image stay until they are evicted.
    pub(super) fn take_expired_ttls(&self) -> Vec<Digest> {
        let mut ledger = self.ledger.lock();
        let mut ended = ledger.ttls().ended(TtlClock::now());
        let ttls = ended
            .iter()
            .map(|digest| ledger.change_ttl(digest, |ttls| ttls.forget(digest)));
        let changes: Vec<IndexChange> = ttls.collect();
        ended.retain(|digest| ledger.listed(digest).is_none() && !ledger.is_irreplaceable(digest));
        drop(ledger);
        if !changes.is_empty() {
            self.submit_best_effort(changes);
        }
        let records = self.records.lock();
        let alone = |digest: &Digest| records.links_to(digest).is_empty();
        ended.into_iter().filter(alone).collect()
    }
}
