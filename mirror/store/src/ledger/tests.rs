use super::*;
use proptest::prelude::*;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

fn digest(number: u32) -> Digest {
    Digest::sha256(&number.to_be_bytes())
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
    List(u32),
    Release(u32),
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
        number().prop_map(Step::List),
        number().prop_map(Step::Release),
        (number(), size()).prop_map(|(number, size)| Step::Suspect(number, size)),
        (number(), any::<bool>()).prop_map(|(number, good)| Step::Settle(number, good)),
    ];
    prop::collection::vec(step, 1..80)
}

/// Reserves space like the store. Returns whether there was enough.
fn evict_and_reserve(ledger: &mut Ledger, size: u64) -> bool {
    while ledger.used() + footprint(size) > MIB {
        let evictable = ledger.evictable();
        let Some(victim) = ledger.next_victim() else {
            assert_eq!(evictable, 0);
            return false;
        };
        assert!(footprint(victim.size()) <= evictable);
        assert!(
            matches!(victim, Victim::Partial(..)) || !ledger.is_irreplaceable(&victim.digest())
        );
    }
    ledger.reserve(size);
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
        Step::List(count) => {
            let blob = crate::ListedBlob {
                size: 0,
                is_confirmed: true,
            };
            ledger.set_listed((0..count).map(|number| (digest(number), blob)).collect());
        }
        Step::Release(number) => drop(ledger.release_copy(&digest(number))),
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
        for step in &steps {
            apply(&mut ledger, step);
            let blobs: u64 = ledger.blobs.values().map(|blob| footprint(blob.size)).sum();
            let unverified: u64 = ledger.unverified.values().copied().map(footprint).sum();
            let partials: u64 = ledger.partials.values().map(|partial| footprint(partial.size)).sum();
            prop_assert_eq!(ledger.used, blobs + unverified + partials, "after {:?}", step);
            prop_assert_eq!(ledger.unallocated, 0);
            prop_assert_eq!(ledger.irreplaceable_bytes(), ledger.counted_bytes());
            let order: Vec<_> = ledger.by_use.iter().map(|(_, _, digest)| *digest).collect();
            prop_assert_eq!(order.len(), ledger.blobs.len());
            prop_assert!(order.iter().all(|digest| ledger.blobs.contains_key(digest)));
        }
    }
}

#[test]
fn the_runtimes_images_are_evicted_after_newer_content_and_before_pins() {
    let mut ledger = Ledger::new();
    for number in 0..4 {
        assert!(evict_and_reserve(&mut ledger, KIB));
        hold(&mut ledger, number, KIB);
    }
    ledger.set_preferred([digest(0)].into());
    ledger.set_in_use([digest(0), digest(1), digest(2)].into());
    // The runtime has removed an image.
    ledger.set_in_use([digest(0), digest(1)].into());
    let victims = std::iter::from_fn(|| ledger.next_victim()).map(|it| it.digest());
    assert_eq!(Vec::from_iter(victims), [2, 3, 1, 0].map(digest));
}
