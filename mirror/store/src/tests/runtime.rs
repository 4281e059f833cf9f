//! Blobs that are read from files of the container runtime.

use super::*;
use crate::RuntimeFileOutcome::{Busy, Corrupt, Taken};

fn outside(fixture: &Fixture, content: &[u8]) -> PathBuf {
    let path = fixture.directory.path().join(Digest::sha256(content).hex());
    std::fs::write(&path, content).unwrap();
    path
}

#[tokio::test]
async fn runtime_file_takes_no_space_and_is_not_evicted() {
    let fixture = fixture(4 * MIB);
    let store = &fixture.store;
    let shared = put(store, 2 * MIB, 1).await;
    let file = outside(&fixture, &bytes(2 * MIB, 1));
    assert_eq!(store.take_from_runtime(&shared, &file).unwrap(), Taken);
    assert!(!fixture.blob(&shared).exists());
    let others = [put(store, 2 * MIB, 2).await, put(store, MIB, 3).await];
    assert!(others.iter().all(|other| store.size_of(other).is_some()));
    // Over capacity: the store evicts its own files, not the runtime's.
    put(store, 3 * MIB, 4).await;
    assert_eq!(read(&store.get(&shared).unwrap()).await, bytes(2 * MIB, 1));
    assert!(others.iter().any(|other| store.size_of(other).is_none()));
    store.runtime_removed(&shared);
    assert_eq!(read(&store.get(&shared).unwrap()).await, bytes(2 * MIB, 1));
    assert!(fixture.blob(&shared).exists());
}

#[tokio::test]
async fn protected_or_differently_sized_content_keeps_its_copy() {
    let fixture = fixture(4 * MIB);
    let store = &fixture.store;
    let digest = put(store, MIB, 1).await;
    let other = outside(&fixture, b"short");
    assert_eq!(store.take_from_runtime(&digest, &other).unwrap(), Corrupt);
    let ttl = ContentTtl::lasting(std::time::Duration::from_secs(60), true);
    store.set_ttl(&digest, MIB, ttl).unwrap();
    let file = outside(&fixture, &bytes(MIB, 1));
    assert_eq!(store.take_from_runtime(&digest, &file).unwrap(), Busy);
    assert!(fixture.blob(&digest).exists());
}

#[tokio::test]
async fn restart_forgets_runtime_files() {
    let Fixture {
        store,
        path,
        directory,
    } = fixture(4 * MIB);
    let (own, shared) = (put(&store, 10, 1).await, put(&store, 10, 2).await);
    let name = directory.path().join("shared");
    std::fs::write(&name, bytes(10, 2)).unwrap();
    assert_eq!(store.take_from_runtime(&shared, &name).unwrap(), Taken);
    drop(store);
    assert_eq!(open(&path).unwrap().keys(), [own]);
}

#[tokio::test]
async fn the_scrub_leaves_out_runtime_files() {
    let fixture = fixture(4 * MIB);
    let store = &fixture.store;
    let (own, shared) = (put(store, 10, 1).await, put(store, 10, 2).await);
    store
        .take_from_runtime(&shared, &outside(&fixture, &bytes(10, 2)))
        .unwrap();
    assert_eq!(store.inner.ledger.lock().following(None, 9), [own]);
}
