//! Stores that share a disk or a capacity, and the one order in which they evict.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::inner::StoreInner;
use super::ledger::{BlobRank, Ledger, Victim};

/// Keeps no store open. Its methods lock one ledger at a time, so the caller must hold none.
#[derive(Debug, Default)]
pub(super) struct StoreGroup(Mutex<Vec<Weak<StoreInner>>>);

impl StoreGroup {
    pub(super) fn add(&self, store: &Arc<StoreInner>) {
        self.0.lock().push(Arc::downgrade(store));
    }

    pub(super) fn all(&self) -> Vec<Arc<StoreInner>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }

    pub(super) fn count(&self) -> u64 {
        self.0.lock().len() as u64
    }

    pub(super) fn sum(&self, of: impl Fn(&Ledger) -> u64) -> u64 {
        let stores = self.all();
        stores.iter().map(|store| of(&store.ledger.lock())).sum()
    }

    /// Evicts the least recently used content of the lowest rank in all stores. Returns its size.
    pub(super) fn evict_next(&self) -> Option<u64> {
        self.evict_up_to(BlobRank::Preferred)
    }

    /// Like [`Self::evict_next`], for room that is not needed yet: spares content that has a claim.
    pub(super) fn evict_ahead(&self) -> Option<u64> {
        self.evict_up_to(BlobRank::Cached)
    }

    fn evict_up_to(&self, highest: BlobRank) -> Option<u64> {
        let stores = self.all();
        let candidates = stores
            .iter()
            .filter_map(|store| Some((store.ledger.lock().eviction_candidate()?, store)))
            .filter(|((rank, _, _), _)| *rank <= highest);
        let (_, store) = candidates.min_by_key(|(candidate, _)| *candidate)?;
        store.evict_one(Ledger::next_victim)
    }
}

impl StoreInner {
    /// Returns the victim's size.
    pub(super) fn evict_one(
        &self,
        select: impl FnOnce(&mut Ledger) -> Option<Victim>,
    ) -> Option<u64> {
        let mut ledger = self.ledger.lock();
        let victim = select(&mut ledger)?;
        let aside = self.stage_removals(&ledger, [victim]);
        drop(ledger);
        self.remove_all(aside);
        Some(victim.size())
    }
}
