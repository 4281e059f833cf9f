//! A store with 100,000 blobs of 20 MiB, which are sparse files.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use super::*;
use crate::encoding::BlobRecord;
use crate::index::StoreIndex;
use crate::inner::blob_change;
use crate::layout::StoreLayout;

const BLOBS: u64 = 100_000;
const SIZE: u64 = 21 << 20;

fn digest(number: u64) -> Digest {
    Digest::sha256(&number.to_be_bytes())
}

/// Creates the files of a store with all blobs.
fn fill(path: &Path) {
    let layout = StoreLayout::open(path).unwrap();
    let (index, _) = StoreIndex::open(&layout.index(), &layout.quarantine().join("index")).unwrap();
    std::fs::create_dir_all(layout.blobs(&digest(0))).unwrap();
    let changes = (0..BLOBS).map(|number| {
        let digest = digest(number);
        let file = std::fs::File::create(layout.blob(&digest)).unwrap();
        file.set_len(SIZE).unwrap();
        let record = BlobRecord {
            size: SIZE,
            last_use: now_ms() - BLOBS + number,
        };
        blob_change(&digest, record)
    });
    let migrated = crate::index::IndexChange::set(
        crate::index::IndexTable::State,
        crate::senders::MIGRATED.to_vec(),
        vec![1],
    );
    index.commit(changes.chain([migrated]).collect()).unwrap();
}

/// The fastest of several attempts counts, since other processes may slow down the rest.
fn opens_within(path: &Path, bound: Duration, times: usize) -> ContentStore {
    let mut shortest = Duration::MAX;
    for _ in 1..times {
        let (took, _) = open_large(path);
        shortest = shortest.min(took);
    }
    let (took, store) = open_large(path);
    let shortest = shortest.min(took);
    eprintln!("opened in {shortest:?}");
    assert!(shortest <= bound, "{shortest:?}");
    store
}

fn open_large(path: &Path) -> (Duration, ContentStore) {
    let started = Instant::now();
    let store = ContentStore::open(
        options(path, BLOBS * SIZE).keeping_free(Some(0)),
        &MetricsRegistry::default(),
    )
    .unwrap();
    (started.elapsed(), store)
}

#[tokio::test(flavor = "multi_thread")]
async fn two_tebibyte_store_opens_fast_and_evicts_without_blocking_readers() {
    // Without optimisation and with other tests in parallel, everything is much slower. So the
    // test finds only mistakes such as reading all contents; `e2e/bench` measures the start.
    let bound = Duration::from_secs(20);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    fill(&path);
    let store = opens_within(&path, bound, 3);
    assert_eq!(store.keys().len() as u64, BLOBS);

    // The index as a killed process leaves it.
    store.get(&digest(BLOBS - 1)).unwrap();
    let killed = directory.path().join("killed");
    std::fs::copy(path.join("index.redb"), &killed).unwrap();

    // Eviction runs in batches, and reservations do not wait for it.
    let started = Instant::now();
    let mut making = JoinSet::new();
    let (new, its_store) = (digest(BLOBS), store.clone());
    making.spawn(async move { its_store.begin(&new, SIZE).await.map(drop) });
    let (mut slowest, mut looked, mut made) = (Duration::ZERO, 0u64, None);
    while made.is_none() || looked < 1000 {
        let started = Instant::now();
        assert!(store.get(&digest(BLOBS - 1 - looked % 1000)).is_some());
        slowest = slowest.max(started.elapsed());
        looked += 1;
        tokio::task::yield_now().await;
        made = made.or_else(|| making.try_join_next());
    }
    made.unwrap().unwrap().unwrap();
    let left = store.keys().len() as u64;
    eprintln!(
        "{} evicted in {:?}; {looked} look-ups beside, the slowest {slowest:?}",
        BLOBS - left,
        started.elapsed()
    );
    assert!((BLOBS / 10 * 8..BLOBS).contains(&left), "{left}");
    assert!(slowest <= bound, "{slowest:?}");
    store.flush().await;
    drop(store);

    std::fs::rename(&killed, path.join("index.redb")).unwrap();
    // Only the first opening finds the state of a killed process.
    let store = opens_within(&path, bound, 1);
    // The store's thread may have continued to evict until it was closed.
    let found = store.keys().len() as u64;
    assert!(
        (BLOBS / 10 * 8..=left).contains(&found),
        "{found} of {left}"
    );
}
