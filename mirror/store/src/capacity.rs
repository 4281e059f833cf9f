//! The limit on the space of one store, or of the public and the private store together.
//!
//! Stores that share a capacity evict in one order, whichever of them needs the room. Full stores
//! evict down to nine tenths of the capacity, so that eviction does not run for every blob.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::disk;
use super::group::StoreGroup;
use super::inner::StoreInner;
use super::ledger::{Ledger, footprint};
use super::metrics::GaugePart;

/// The highest default capacity, chosen so as not to surprise operators who configured none.
const MAX_DEFAULT: u64 = 100 << 30;
/// Stores without a configured capacity keep up to this much of what they are found with. Released
/// versions fill the highest default, and 10 GiB of private content beside it.
const MAX_FOUND: u64 = MAX_DEFAULT + (10 << 30);
/// Limit on the victims beyond those that a reservation needs, since a client waits for it.
const MAX_EXTRA_VICTIMS: usize = 256;
/// Quarantined files may take at most 1/N of the capacity.
const QUARANTINE_SHARE: u64 = 20;
/// At most 1/N of the capacity may be protected by TTLs. The rest is for pulls.
const PROTECTED_SHARE: u64 = 2;

#[derive(Debug)]
pub(super) struct StoreCapacity {
    bytes: Mutex<u64>,
    /// The directory whose free space decides the capacity; `None` if the capacity is configured.
    measured: Option<PathBuf>,
    stores: StoreGroup,
    /// Held from the sum of the ledgers to the change that depends on it. Locked before any ledger.
    admission: Mutex<()>,
    gauge: GaugePart,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum SpaceReservation {
    Granted,
    /// Call [`StoreCapacity::evict_for`], then try again.
    AfterEviction,
    /// Eviction cannot free enough space.
    Full,
}

/// The default capacity of stores that take `used` bytes of a disk with `free` bytes. Their own
/// files count as free. The capacity is never below them because the disk has filled up: that is a
/// matter for the reserve.
fn default_capacity(free: u64, used: u64) -> u64 {
    let half = free.saturating_add(used) / 2;
    half.min(MAX_DEFAULT).max(used.min(MAX_FOUND))
}

impl StoreCapacity {
    /// Without `configured` bytes, the capacity depends on the disk of `path`.
    pub(super) fn new(configured: Option<u64>, path: &Path, gauge: GaugePart) -> Arc<Self> {
        gauge.set(configured.unwrap_or(0));
        Arc::new(Self {
            bytes: Mutex::new(configured.unwrap_or(0)),
            measured: configured.is_none().then(|| path.to_owned()),
            stores: StoreGroup::default(),
            admission: Mutex::default(),
            gauge,
        })
    }

    pub(super) fn add(&self, store: &Arc<StoreInner>) {
        // No eviction may see the store's content before the capacity has grown for it.
        let _admission = self.admission.lock();
        self.stores.add(store);
        self.grow();
    }

    pub(super) fn bytes(&self) -> u64 {
        *self.bytes.lock()
    }

    /// The bytes that irreplaceable content leaves.
    pub(super) fn room_for_irreplaceable(&self) -> u64 {
        self.bytes()
            .saturating_sub(self.stores.sum(Ledger::irreplaceable_bytes))
    }

    /// The bytes that each store may keep in its quarantine.
    pub(super) fn quarantine_limit(&self) -> u64 {
        self.bytes() / QUARANTINE_SHARE / self.stores.count().max(1)
    }

    /// The bytes that `store` may protect by TTLs. No other store protects content while the guard
    /// lives.
    pub(super) fn protection_limit(&self, store: &StoreInner) -> (u64, MutexGuard<'_, ()>) {
        let admission = self.admission.lock();
        let stores = self.stores.all();
        let others = stores.iter().filter(|one| !std::ptr::eq(&***one, store));
        let protected = others
            .map(|other| other.ledger.lock().protected_bytes())
            .sum();
        let limit = (self.bytes() / PROTECTED_SHARE).saturating_sub(protected);
        (limit, admission)
    }

    /// Whether eviction could make room for `size` bytes.
    pub(super) fn could_hold(&self, size: u64) -> bool {
        let fixed = self.stores.sum(|ledger| ledger.used() - ledger.evictable());
        fixed.saturating_add(footprint(size)) <= self.bytes()
    }

    /// Whether `size` bytes fit only when downloads have ended, or when content that was used since
    /// `since_ms` is evicted.
    pub(super) fn is_room_in_use(&self, size: u64, since_ms: u64) -> bool {
        let fits_beside = |kept: u64| kept.saturating_add(footprint(size)) <= self.bytes();
        let in_use =
            |ledger: &Ledger| ledger.used() - ledger.evictable() + ledger.used_since(since_ms);
        !fits_beside(self.used())
            && !fits_beside(self.stores.sum(in_use))
            && fits_beside(self.stores.sum(Ledger::irreplaceable_bytes))
    }

    /// Reserves space in `store` for a file of `size` bytes.
    pub(super) fn reserve(&self, store: &StoreInner, size: u64) -> SpaceReservation {
        let _admission = self.admission.lock();
        if self.used().saturating_add(footprint(size)) <= self.bytes() {
            let mut ledger = store.ledger.lock();
            ledger.reserve(size);
            store.metrics.totals(ledger.totals());
            SpaceReservation::Granted
        } else if self.could_hold(size) {
            SpaceReservation::AfterEviction
        } else {
            SpaceReservation::Full
        }
    }

    /// Evicts until a file of `size` bytes fits, and a tenth of the capacity more.
    pub(super) fn evict_for(&self, size: u64) {
        let capacity = self.bytes();
        let level = capacity.saturating_sub(footprint(size));
        while self.used() > level && self.stores.evict_next().is_some() {}
        self.evict_ahead(level.saturating_sub(capacity / 10));
    }

    /// Raises a default capacity if the disk has gained room, and evicts what is above the
    /// capacity.
    pub(super) fn enforce(&self) {
        self.grow();
        while self.is_exceeded() && self.stores.evict_next().is_some() {}
    }

    fn is_exceeded(&self) -> bool {
        let _admission = self.admission.lock();
        self.used() > self.bytes()
    }

    fn evict_ahead(&self, level: u64) {
        for _ in 0..MAX_EXTRA_VICTIMS {
            if self.used() <= level || self.stores.evict_ahead().is_none() {
                return;
            }
        }
    }

    fn grow(&self) {
        // The stores report a directory that is missing.
        let Some(Ok(space)) = self.measured.as_deref().map(disk::space) else {
            return;
        };
        // Reserved space that is not allocated yet is still part of the free space.
        let on_disk = |ledger: &Ledger| ledger.used().saturating_sub(ledger.unallocated());
        let default = default_capacity(space.free, self.stores.sum(on_disk));
        let mut bytes = self.bytes.lock();
        *bytes = default.max(*bytes);
        self.gauge.set(*bytes);
    }

    fn used(&self) -> u64 {
        self.stores.sum(Ledger::used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    #[test]
    fn the_default_capacity_suits_large_and_small_disks() {
        for (free, used, expected) in [
            (900 * GIB, 0, 100 * GIB),
            (40 * GIB, 0, 20 * GIB),
            (64 * MIB, 0, 32 * MIB),
            // A restart with a full store changes nothing.
            (24 * GIB, 16 * GIB, 20 * GIB),
            // Neither does a restart while other programs fill the disk.
            (0, 16 * GIB, 16 * GIB),
            // An upgrade with two full stores evicts nothing.
            (10 * GIB, 30 * GIB, 30 * GIB),
            (900 * GIB, 110 * GIB, 110 * GIB),
            // The operator has removed a larger capacity from the settings.
            (900 * GIB, 500 * GIB, 110 * GIB),
        ] {
            assert_eq!(default_capacity(free, used), expected, "{free}, {used}");
        }
    }

    #[test]
    fn a_default_capacity_grows_with_the_free_space_and_never_shrinks() {
        let directory = tempfile::tempdir().unwrap();
        let capacity = StoreCapacity::new(None, directory.path(), GaugePart::default());
        capacity.enforce();
        assert!((1..=MAX_DEFAULT).contains(&capacity.bytes()));
        *capacity.bytes.lock() = MAX_FOUND;
        capacity.enforce();
        assert_eq!(capacity.bytes(), MAX_FOUND);
    }
}
