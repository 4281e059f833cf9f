//! Content that is kept for its TTL.

use super::*;

fn ttl(until_ms: u64, protected: bool) -> ContentTtl {
    ContentTtl {
        until_ms,
        protected,
    }
}

#[tokio::test]
async fn protected_content_is_not_evicted_before_its_ttl_ends() {
    let fixture = fixture(10 * MIB);
    let store = &fixture.store;
    let protected = put(store, MIB, 0).await;
    let until = now_ms() + 3_600_000;
    store.set_ttl(&protected, MIB, ttl(until, true)).unwrap();
    for seed in 1..30 {
        put(store, MIB, seed).await;
    }
    assert!(store.size_of(&protected).is_some());
    // It is still protected after a restart.
    store.flush().await;
    let path = fixture.path.clone();
    drop(fixture.store);
    let store = ContentStore::open(options(&path, 10 * MIB), &MetricsRegistry::default()).unwrap();
    assert_eq!(store.ttl(&protected), Some(ttl(until, true)));
    for seed in 30..60 {
        put(&store, MIB, seed).await;
    }
    assert!(store.size_of(&protected).is_some());
}

#[tokio::test]
async fn half_of_the_store_can_be_protected() {
    let fixture = fixture(10 * MIB);
    let until = now_ms() + 3_600_000;
    for seed in 0..5 {
        let digest = put(&fixture.store, MIB, seed).await;
        let protected = fixture.store.set_ttl(&digest, MIB, ttl(until, true));
        protected.unwrap();
        // A second TTL for the same content does not count again.
        let again = fixture.store.set_ttl(&digest, MIB, ttl(until, true));
        again.unwrap();
    }
    let more = put(&fixture.store, MIB, 9).await;
    let refused = fixture.store.set_ttl(&more, MIB, ttl(until, true));
    assert!(
        matches!(refused, Err(StoreError::TtlLimit(_))),
        "{refused:?}"
    );
    let kept = fixture.store.set_ttl(&more, MIB, ttl(until, false));
    kept.unwrap();
    // The rest of the store still accepts and evicts content.
    for seed in 10..40 {
        put(&fixture.store, MIB, seed).await;
    }
}

#[tokio::test]
async fn expired_content_is_removed_unless_a_repository_links_it() {
    let fixture = fixture(100 * MIB);
    let store = &fixture.store;
    let mut digests = Vec::new();
    for seed in 0..4 {
        digests.push(put(store, MIB, seed).await);
    }
    let (past, future) = (1, now_ms() + 3_600_000);
    store.set_ttl(&digests[0], MIB, ttl(past, true)).unwrap();
    store.set_ttl(&digests[1], MIB, ttl(past, false)).unwrap();
    store.set_ttl(&digests[2], MIB, ttl(past, true)).unwrap();
    store.set_ttl(&digests[3], MIB, ttl(future, true)).unwrap();
    let repository = Repository {
        registry: "r.test".parse().unwrap(),
        name: "a/b".parse().unwrap(),
    };
    let link = LinkRecord {
        manifest: false,
        media_type: String::new(),
        size: MIB,
    };
    store.add_links(&repository, &[(digests[2], link)]).unwrap();
    let mut events = store.inner.events.subscribe();
    store.inner.tidy();
    let mut gone = Vec::new();
    while let Ok(StoreEvent::Withdrawn(digest)) = events.try_recv() {
        gone.push(digest);
    }
    gone.sort_unstable();
    let mut expected = digests[..2].to_vec();
    expected.sort_unstable();
    assert_eq!(gone, expected);
    assert!(!fixture.blob(&digests[0]).exists());
    assert!(store.size_of(&digests[2]).is_some() && store.size_of(&digests[3]).is_some());
    assert_eq!(store.ttl(&digests[2]), None);
}
