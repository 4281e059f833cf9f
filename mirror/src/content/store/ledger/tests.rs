use super::*;
use proptest::prelude::*;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

fn digest(number: u32) -> Digest {
    Digest::sha256(&number.to_be_bytes())
}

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
    ] {
        let mut ledger = Ledger::new();
        ledger.used = used;
        ledger.grow(free);
        assert_eq!(ledger.capacity(), expected);
    }
}

#[test]
fn a_store_that_began_on_a_full_disk_grows_when_there_is_room() {
    let mut ledger = Ledger::new();
    for (free, capacity) in [(GIB, GIB / 2), (40 * GIB, 20 * GIB), (GIB, 20 * GIB)] {
        ledger.grow(free);
        assert_eq!(ledger.capacity(), capacity);
    }
}

#[derive(Debug, Clone)]
enum Step {
    Put(u32, u64),
    Begin(u32, u64),
    Rest(u32),
    End(u32, bool),
    Touch(u32),
    Remove(u32),
    Suspect(u32, u64),
    Settle(u32, bool),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let number = || 0u32..12;
    let size = || 0..300 * KIB;
    let step = prop_oneof![
        (number(), size()).prop_map(|(number, size)| Step::Put(number, size)),
        (number(), size()).prop_map(|(number, size)| Step::Begin(number, size)),
        number().prop_map(Step::Rest),
        (number(), any::<bool>()).prop_map(|(number, held)| Step::End(number, held)),
        number().prop_map(Step::Touch),
        number().prop_map(Step::Remove),
        (number(), size()).prop_map(|(number, size)| Step::Suspect(number, size)),
        (number(), any::<bool>()).prop_map(|(number, good)| Step::Settle(number, good)),
    ];
    prop::collection::vec(step, 1..80)
}

/// Reserves space like the store. Returns whether there was enough.
fn evict_and_reserve(ledger: &mut Ledger, size: u64) -> bool {
    loop {
        match ledger.reserve(size) {
            SpaceReservation::Granted => break,
            SpaceReservation::Full => return false,
            SpaceReservation::After(victims) => assert!(!victims.is_empty()),
        }
    }
    ledger.allocated(size);
    true
}

fn hold(ledger: &mut Ledger, number: u32, size: u64) {
    let last_use = ledger.stamp(0);
    ledger.hold(digest(number), BlobRecord { size, last_use }, Weak::new());
}

fn apply(ledger: &mut Ledger, step: &Step) {
    match *step {
        Step::Put(number, size) => {
            if ledger.size_of(&digest(number)).is_none() && evict_and_reserve(ledger, size) {
                hold(ledger, number, size);
            }
        }
        Step::Begin(number, size) => {
            if ledger.partial(&digest(number)).is_none() && evict_and_reserve(ledger, size) {
                ledger.begin(digest(number), size, 0);
            }
        }
        Step::Rest(number) => ledger.mark_idle(&digest(number), 0),
        Step::End(number, held) => {
            let size = ledger.partial(&digest(number)).map(|partial| partial.size);
            if let Some(size) = size {
                if held {
                    hold(ledger, number, size);
                }
                ledger.end(&digest(number), held);
            }
        }
        Step::Touch(number) => drop(ledger.touch(&digest(number), 0)),
        Step::Remove(number) => drop(ledger.remove(&digest(number))),
        Step::Suspect(number, size) => {
            if ledger.size_of(&digest(number)).is_none()
                && ledger.unverified(&digest(number)).is_none()
            {
                ledger.add_unverified(digest(number), size);
            }
        }
        Step::Settle(number, good) => {
            if let Some(size) = ledger.settle(&digest(number), good)
                && good
            {
                hold(ledger, number, size);
            }
        }
    }
}

proptest! {
    #[test]
    fn used_space_equals_the_sum_of_entries(steps in steps()) {
        let mut ledger = Ledger::new();
        ledger.set_capacity(MIB);
        for step in &steps {
            let before = ledger.used;
            apply(&mut ledger, step);
            let blobs: u64 = ledger.blobs.values().map(|blob| footprint(blob.size)).sum();
            let unverified: u64 = ledger.unverified.values().copied().map(footprint).sum();
            let partials: u64 = ledger.partials.values().map(|partial| footprint(partial.size)).sum();
            prop_assert_eq!(ledger.used, blobs + unverified + partials, "after {:?}", step);
            prop_assert_eq!(ledger.unallocated, 0);
            // Only content that is found on the disk may exceed the limit.
            if !matches!(step, Step::Suspect(..)) {
                prop_assert!(ledger.used <= MIB.max(before));
            }
            let order: Vec<_> = ledger.by_use.iter().map(|(_, digest)| *digest).collect();
            prop_assert_eq!(order.len(), ledger.blobs.len());
            prop_assert!(order.iter().all(|digest| ledger.blobs.contains_key(digest)));
        }
    }
}
