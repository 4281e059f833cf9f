//! Eviction when the store is full.

use super::*;

fn withdrawn(events: &mut broadcast::Receiver<StoreEvent>) -> Vec<Digest> {
    let mut withdrawn = Vec::new();
    while let Ok(event) = events.try_recv() {
        if let StoreEvent::Withdrawn(digest) = event {
            withdrawn.push(digest);
        }
    }
    withdrawn
}

#[tokio::test]
async fn least_recently_used_blob_is_evicted_and_stays_readable_while_open() {
    let fixture = fixture(10 * PIECE);
    let store = &fixture.store;
    let mut digests = Vec::new();
    for seed in 0..10 {
        digests.push(put(store, PIECE, seed).await);
    }
    let reader = store.get(&digests[0]).unwrap();
    drop(store.get(&digests[1]));
    drop(store.get(&digests[0]));
    let mut events = store.inner.events.subscribe();
    put(store, PIECE, 50).await;
    // Down to nine tenths of the capacity: two of the ten are evicted, which also makes room for
    // the next.
    assert_eq!(withdrawn(&mut events), digests[2..4]);
    assert!(!fixture.blob(&digests[2]).exists());
    put(store, PIECE, 51).await;
    assert_eq!(withdrawn(&mut events), []);
    for seed in 60..68 {
        put(store, PIECE, seed).await;
    }
    let gone = withdrawn(&mut events);
    assert!(
        gone.contains(&digests[1]) && gone.contains(&digests[0]),
        "{gone:?}"
    );
    assert!(store.get(&digests[0]).is_none());
    assert_eq!(reader.read(0..PIECE).await.unwrap(), bytes(PIECE, 0));
}

#[tokio::test]
async fn the_order_of_use_survives_a_restart() {
    let fixture = fixture(10 * PIECE);
    let first = put(&fixture.store, PIECE, 0).await;
    let mut others = Vec::new();
    for seed in 1..10 {
        others.push(put(&fixture.store, PIECE, seed).await);
    }
    drop(fixture.store.get(&first));
    drop(fixture.store);
    let store = ContentStore::open(
        options(&fixture.path, 10 * PIECE),
        &MetricsRegistry::default(),
    )
    .unwrap();
    let mut events = store.inner.events.subscribe();
    put(&store, PIECE, 50).await;
    assert_eq!(withdrawn(&mut events), others[..2]);
    assert!(store.get(&first).is_some());
}

#[tokio::test]
async fn oversized_content_fails_and_evicts_nothing() {
    let fixture = fixture(10 * PIECE);
    let store = &fixture.store;
    let held = put(store, PIECE, 1).await;
    let sample = Sample::new(11 * PIECE, 2);
    let started = store.begin(&sample.digest, sample.size()).await;
    assert!(
        matches!(started, Err(StoreError::Full { needed, capacity }) if needed == 11 * PIECE && capacity == 10 * PIECE)
    );
    let put = store.put(&sample.digest, sample.content.clone()).await;
    assert!(matches!(put, Err(StoreError::Full { .. })));
    assert!(store.begin(&sample.digest, u64::MAX).await.is_err());
    assert!(store.get(&held).is_some());
    assert_eq!(
        std::fs::read_dir(fixture.path.join("partial"))
            .unwrap()
            .count(),
        0
    );
}

#[tokio::test]
async fn downloads_take_space_and_abandoned_ones_are_evicted_first() {
    let fixture = fixture(10 * PIECE);
    let store = &fixture.store;
    let held = put(store, PIECE, 1).await;
    let (left, running) = (Sample::new(4 * PIECE, 2), Sample::new(4 * PIECE, 3));
    let partial = store.begin(&left.digest, left.size()).await.unwrap();
    left.write(&partial, [0]).await;
    abandon(partial).await;
    let running_partial = store.begin(&running.digest, running.size()).await.unwrap();
    let mut events = store.inner.events.subscribe();
    put(store, 2 * PIECE, 4).await;
    assert_eq!(withdrawn(&mut events), []);
    let restarted = store.begin(&left.digest, PIECE).await.unwrap();
    assert!(restarted.restored().await.0.is_empty());
    // Running downloads are never evicted.
    let big = Sample::new(6 * PIECE, 5);
    let started = store.begin(&big.digest, big.size()).await;
    assert!(matches!(started, Err(StoreError::Full { .. })));
    assert!(store.get(&held).is_some());
    running.write(&running_partial, 0..4).await;
    let content = running_partial.commit().await.unwrap();
    assert_eq!(read(&content).await, running.content);
}

#[tokio::test]
async fn repeated_disk_failures_suspend_writes() {
    let fixture = fixture(10 * PIECE);
    let store = &fixture.store;
    let held = put(store, 5000, 1).await;
    let fault = || StoreError::io("write", Path::new("x"), std::io::Error::other("broken"));
    for _ in 0..2 {
        store.inner.write_failed(fault(), 1);
    }
    let second = put(store, 5000, 2).await;
    store.inner.write_failed(fault(), 1);
    let digest = Digest::sha256(b"x");
    let refused = store.put(&digest, Bytes::from_static(b"x")).await;
    assert!(matches!(refused, Err(StoreError::Failing)));
    assert!(matches!(
        store.begin(&digest, 1).await,
        Err(StoreError::Failing)
    ));
    // The stored content can still be served.
    assert!(store.get(&held).is_some() && store.get(&second).is_some());
}

#[tokio::test]
async fn metrics_match_events() {
    let directory = tempfile::tempdir().unwrap();
    let metrics = MetricsRegistry::default();
    let store = ContentStore::open(options(directory.path(), 2 * PIECE), &metrics).unwrap();
    put(&store, PIECE, 1).await;
    put(&store, PIECE, 2).await;
    put(&store, 5000, 3).await;
    let other = Digest::sha256(b"x");
    assert!(store.put(&other, Bytes::from_static(b"y")).await.is_err());
    let text = metrics.encode().unwrap();
    for line in [
        "darner_store_blobs 2",
        "darner_store_bytes 270336",
        "darner_store_capacity_bytes 524288",
        "darner_store_evictions_total 1",
        "darner_store_evicted_bytes_total 262144",
        "darner_store_quarantined_total 0",
        r#"darner_store_errors_total{kind="mismatch"} 1"#,
    ] {
        assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
    }
}

#[tokio::test]
async fn stores_on_one_disk_are_evicted_in_one_order() {
    use crate::reserve::EvictionScope::{Cache, Everything};
    let fixture = fixture(10 * PIECE);
    let public = &fixture.store;
    let path = fixture.directory.path().join("private");
    let beside = options(&path, 10 * PIECE).beside(public);
    let private = &ContentStore::open(beside, &MetricsRegistry::default()).unwrap();
    let mut held = Vec::new();
    for (seed, store) in (0..).zip([public, private, public, private]) {
        held.push((store, put(store, PIECE, seed).await));
    }
    let ttl = ContentTtl::lasting(std::time::Duration::from_secs(600), true);
    public.set_ttl(&held[0].1, PIECE, ttl).unwrap();
    let sample = Sample::new(2 * PIECE, 9);
    let running = private.begin(&sample.digest, sample.size()).await.unwrap();
    let corrupt = path.join("quarantine/corrupt");
    std::fs::write(&corrupt, b"x").unwrap();
    let evict = |scope| {
        public.inner.disk.evict(1, scope);
        let is_held = |(store, digest): &(&ContentStore, Digest)| store.size_of(digest).is_some();
        held.iter().map(is_held).collect::<Vec<_>>()
    };
    assert_eq!(evict(Everything), [true, true, true, true]);
    assert!(!corrupt.exists());
    assert_eq!(evict(Everything), [true, false, true, true]);
    assert_eq!(evict(Cache), [true, false, false, true]);
    assert_eq!(evict(Cache), [true, false, false, false]);
    assert_eq!(evict(Cache), [true, false, false, false]);
    sample.write(&running, [0]).await;
    assert_eq!(evict(Everything), [true, false, false, false]);
    let late = sample.write_one(&running, 1, sample.piece(1), 1).await;
    assert!(matches!(late, Err(StoreError::Gone(_))), "{late:?}");
    assert_eq!(evict(Everything), [false; 4]);
}
