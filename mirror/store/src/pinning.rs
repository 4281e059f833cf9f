//! Pins content for a time, after which it is removed, or has it evicted last.

use std::collections::HashSet;

use darner_proto::digest::Digest;

use super::index::IndexChange;
use super::retention::{RetentionTerm, TermClock};
use super::{ContentStore, StoreError, StoreInner};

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
        let change = ledger.change_term(digest, |terms| terms.set(*digest, term, TermClock::now()));
        // Locked, so that the index gets changes in their order.
        self.inner.submit(vec![change])
    }

    /// Replaces the blobs that are evicted only when no other can be, whether they are held yet or not. A restart
    /// forgets them.
    pub fn evict_last(&self, blobs: HashSet<Digest>) {
        self.inner.ledger.lock().set_preferred(blobs);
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
    /// Removes expired terms, and returns the contents to remove with them. Contents that belong to
    /// a repository or an imported image stay until they are evicted.
    pub(super) fn take_expired_terms(&self) -> Vec<Digest> {
        let mut ledger = self.ledger.lock();
        let mut ended = ledger.terms().ended(TermClock::now());
        let terms = ended
            .iter()
            .map(|digest| ledger.change_term(digest, |terms| terms.forget(digest)));
        let changes: Vec<IndexChange> = terms.collect();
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
