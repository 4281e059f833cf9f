//! Counted copies of imported content.

use super::*;
use crate::reserve::EvictionScope;

fn offered(seed: u8, upload: Option<u64>) -> OfferedBlob {
    OfferedBlob {
        digest: Digest::sha256(&bytes(MIB, seed)),
        size: MIB,
        upload,
    }
}

fn listed(seeds: std::ops::Range<u8>) -> ListedBlobs {
    let blob = ListedBlob {
        size: MIB,
        is_confirmed: true,
    };
    seeds
        .map(|seed| (offered(seed, None).digest, blob))
        .collect()
}

async fn receive(store: &ContentStore, seed: u8, upload: Option<u64>) -> Result<(), StoreError> {
    let copy = store.begin_copy(offered(seed, upload)).await?;
    copy.write(bytes(MIB, seed)).await?.finish().await.map(drop)
}

#[tokio::test]
async fn only_a_release_lets_a_counted_copy_be_evicted() {
    let fixture = fixture(3 * MIB);
    let store = &fixture.store;
    store.set_imported(listed(0..4));
    // A copy that a pull has left is cache.
    put(store, MIB, 3).await;
    for seed in 0..3 {
        receive(store, seed, None).await.unwrap();
    }
    assert!(matches!(
        receive(store, 3, None).await,
        Err(StoreError::Full { .. })
    ));
    assert!(store.begin(&Digest::sha256(b"a"), 1).await.is_err());
    assert_eq!(store.inner.disk.evict(MIB, EvictionScope::Everything), 0);
    store.release_copies(&[offered(0, None).digest]);
    put(store, MIB, 9).await;
    assert_eq!(store.counted_copies().len(), 2);

    store.flush().await;
    drop(fixture.store);
    let smaller = options(&fixture.path, MIB).with_imported(listed(0..4));
    let store = ContentStore::open(smaller, &MetricsRegistry::default()).unwrap();
    store.inner.tidy();
    assert_eq!((store.keys().len(), store.counted_copies().len()), (2, 2));
}

#[tokio::test]
async fn an_upload_is_kept_until_it_ends_and_then_only_if_it_is_named() {
    let fixture = fixture(2 * MIB);
    let store = &fixture.store;
    for seed in 0..2 {
        receive(store, seed, Some(7)).await.unwrap();
    }
    store.end_upload(8);
    assert_eq!(store.room_for_irreplaceable(), 0);
    store.set_imported(listed(0..1));
    store.end_upload(7);
    assert_eq!(store.room_for_irreplaceable(), MIB);
}

#[tokio::test]
async fn a_copy_that_is_corrupt_or_arrives_after_its_removal_takes_no_room() {
    let fixture = fixture(10 * MIB);
    let store = &fixture.store;
    store.set_imported(listed(0..2));
    receive(store, 0, None).await.unwrap();
    let copy = store.begin_copy(offered(1, None)).await.unwrap();
    let corrupt = copy.write(bytes(MIB, 5)).await.unwrap().finish().await;
    assert!(matches!(corrupt, Err(StoreError::Mismatch(_))));
    store.set_imported(listed(0..0));
    assert!(matches!(
        receive(store, 1, None).await,
        Err(StoreError::Gone(_))
    ));
    assert_eq!(store.inner.ledger.lock().used(), 0);
}

#[tokio::test]
async fn a_counted_copy_is_a_file_of_the_store() {
    let fixture = fixture(10 * MIB);
    let store = &fixture.store;
    let blob = offered(0, None);
    let of_runtime = fixture.directory.path().join("layer");
    std::fs::write(&of_runtime, bytes(MIB, 0)).unwrap();
    let take = || store.take_from_runtime(&blob.digest, &of_runtime).unwrap();
    assert_eq!(take(), RuntimeFileOutcome::Taken);
    store.set_imported(listed(0..1));
    assert!(!store.has_counted_copies());
    assert!(store.keep_held(blob).await.unwrap());
    assert_eq!(take(), RuntimeFileOutcome::Busy);
    assert!(store.has_counted_copies() && fixture.blob(&blob.digest).exists());
}
