//! Pins content for a time, after which it is removed, or has it evicted last.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use darner_proto::digest::Digest;

use super::index::IndexChange;
use super::retention::{RetentionTerm, TermClock};
use super::{ContentStore, StoreError, StoreInner};

/// A node that has not yet learned of an import's removal still has copies of it made, for about this long at most.
const LATE_COPIES: Duration = Duration::from_secs(120);

impl ContentStore {
    /// Pins content of `size` bytes for a term, whether it is held yet or not. Terms are never
    /// shortened. Fails with [`StoreError::Pinned`] at the limit, or like [`ContentStore::set_tag`].
    pub fn set_term(
        &self,
        digest: &Digest,
        size: u64,
        term: RetentionTerm,
    ) -> Result<(), StoreError> {
        let (limit, _admission) = self.inner.capacity.pin_limit(&self.inner);
        let mut ledger = self.inner.ledger.lock();
        let fits = !term.pinned || ledger.may_pin(digest, size, limit);
        if !fits || !ledger.terms().takes(digest) {
            return Err(self.inner.counted(StoreError::Pinned(*digest)));
        }
        let change = ledger.terms().set(*digest, term, TermClock::now());
        // Locked, so that the index gets changes in their order.
        self.inner.submit(vec![change])
    }

    /// Replaces the blobs that are evicted only when no other can be, whether they are held yet or not. A restart
    /// forgets them.
    pub fn evict_last(&self, blobs: HashSet<Digest>) {
        self.inner.ledger.lock().evict_last(blobs);
    }

    /// Replaces the content of imported images, held or not. It is evicted last, and no term or order removes it. What is no
    /// longer imported is removed, unless a repository or a term needs it. Blocks.
    pub(crate) fn set_imported(&self, contents: HashSet<Digest>) {
        let until = Instant::now() + LATE_COPIES;
        self.inner.ledger.lock().set_imported(contents, until);
        self.inner.remove_released();
    }

    /// The content is wanted for its own sake, also if it belonged to an imported image that has just been removed.
    pub(crate) fn forget_release(&self, digest: &Digest) {
        self.inner.ledger.lock().forget_release(digest);
    }

    pub(crate) fn is_imported(&self, digest: &Digest) -> bool {
        self.inner.ledger.lock().is_imported(digest)
    }

    /// Whether imported content of this size fits without the eviction of other imported content, which may be the last copy.
    pub(crate) fn fits_beside_imports(&self, size: u64) -> bool {
        let imported = self.inner.ledger.lock().imported_bytes();
        imported.saturating_add(size) <= self.inner.capacity.after_eviction()
    }

    /// The term for which content is kept, if there is one.
    pub fn term(&self, digest: &Digest) -> Option<RetentionTerm> {
        self.inner
            .ledger
            .lock()
            .terms()
            .get(digest, TermClock::now())
    }
}

impl StoreInner {
    /// Removes what is no longer imported, whole or in part, unless a repository or a term needs it.
    pub(super) fn remove_released(&self) {
        let mut released = self.ledger.lock().released(Instant::now());
        released.retain(|it| self.records.lock().links_to(it).is_empty());
        let mut ledger = self.ledger.lock();
        released.retain(|it| ledger.terms().get(it, TermClock::now()).is_none());
        let mut victims = Vec::new();
        for digest in &released {
            victims.extend(ledger.take(digest));
            victims.extend(ledger.drop_idle(digest));
        }
        let aside = self.stage_removals(&ledger, victims);
        drop(ledger);
        self.remove_all(aside);
    }

    /// Removes expired terms, and returns the contents to remove with them. Contents that belong to
    /// a repository or an imported image stay until they are evicted.
    pub(super) fn take_expired_terms(&self) -> Vec<Digest> {
        let mut ledger = self.ledger.lock();
        let mut ended = ledger.terms().ended(TermClock::now());
        let terms = ended.iter().map(|digest| ledger.terms().forget(digest));
        let changes: Vec<IndexChange> = terms.collect();
        ended.retain(|digest| !ledger.is_imported(digest));
        drop(ledger);
        if !changes.is_empty() {
            self.submit_best_effort(changes);
        }
        let records = self.records.lock();
        let alone = |digest: &Digest| records.links_to(digest).is_empty();
        ended.into_iter().filter(alone).collect()
    }
}
