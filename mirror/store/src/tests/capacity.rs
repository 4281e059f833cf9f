//! Two stores with one capacity, or with one each.

use std::time::Duration;

use super::*;

struct TwoStores {
    public: ContentStore,
    private: ContentStore,
    metrics: MetricsRegistry,
}

/// The capacities are in pieces.
fn two_stores(directory: &Path, public: u64, private: Option<u64>) -> TwoStores {
    let metrics = MetricsRegistry::default();
    let first = options(&directory.join("store"), public * PIECE);
    let public = ContentStore::open(first, &metrics).unwrap();
    let second = StoreOptions::new(directory.join("private"), private.map(|n| n * PIECE));
    let private = ContentStore::open(second.beside(&public), &metrics).unwrap();
    TwoStores {
        public,
        private,
        metrics,
    }
}

impl TwoStores {
    /// Puts a piece into each store in turn.
    async fn fill(&self, count: u8) -> Vec<Digest> {
        let (stores, mut digests) = ([&self.public, &self.private], Vec::new());
        for (seed, store) in (0..count).zip(stores.into_iter().cycle()) {
            digests.push(put(store, PIECE, seed).await);
        }
        digests
    }

    /// The positions of the digests that neither store holds.
    fn evicted(&self, digests: &[Digest]) -> Vec<usize> {
        let size = |digest| self.public.size_of(digest).or(self.private.size_of(digest));
        let positions = 0..digests.len();
        positions
            .filter(|at| size(&digests[*at]).is_none())
            .collect()
    }

    /// The used space and the capacity in pieces, as the manager learns them.
    fn figures(&self) -> (u64, u64) {
        let figures = self.metrics.figures();
        (figures.held_bytes / PIECE, figures.capacity_bytes / PIECE)
    }
}

#[tokio::test]
async fn either_store_may_take_the_whole_capacity() {
    let directory = tempfile::tempdir().unwrap();
    let stores = two_stores(directory.path(), 10, None);
    let mut digests = Vec::new();
    for (seed, store) in (0..).zip([&stores.public, &stores.private, &stores.public]) {
        let before: Vec<_> = (0..digests.len()).collect();
        digests.push(put(store, 10 * PIECE, seed).await);
        assert_eq!(stores.evicted(&digests), before);
        assert_eq!(stores.figures(), (10, 10));
    }
}

#[tokio::test]
async fn the_least_recently_used_content_of_both_stores_is_evicted() {
    let directory = tempfile::tempdir().unwrap();
    let stores = two_stores(directory.path(), 10, None);
    let digests = stores.fill(10).await;
    drop(stores.private.get(&digests[1]));
    put(&stores.private, 2 * PIECE, 50).await;
    assert_eq!(stores.evicted(&digests), [0, 2, 3]);
    let text = stores.metrics.encode().unwrap();
    for line in ["blobs 8", "evictions_total 3"] {
        assert!(text.contains(&format!("\ndarner_store_{line}\n")), "{text}");
    }
}

#[tokio::test]
async fn many_uses_of_one_store_do_not_make_its_content_look_newer() {
    let directory = tempfile::tempdir().unwrap();
    let stores = two_stores(directory.path(), 2, None);
    // As after more than a thousand uses a second.
    let ahead_ms = now_ms() + 3_600_000;
    stores.public.inner.ledger.lock().stamp(ahead_ms);
    let digests = stores.fill(2).await;
    put(&stores.public, 5000, 50).await;
    assert_eq!(stores.evicted(&digests), [0]);
}

#[tokio::test]
async fn downloads_and_ttls_of_one_store_limit_the_other() {
    let directory = tempfile::tempdir().unwrap();
    let stores = two_stores(directory.path(), 10, None);
    let (public, private) = (&stores.public, &stores.private);
    let ttl = ContentTtl::lasting(Duration::from_secs(600), true);
    let held = [
        put(public, 4 * PIECE, 1).await,
        put(private, 2 * PIECE, 2).await,
    ];
    public.set_ttl(&held[0], 4 * PIECE, ttl).unwrap();
    let beyond_half = private.set_ttl(&held[1], 2 * PIECE, ttl);
    assert!(matches!(beyond_half, Err(StoreError::TtlLimit(_))));
    let _running = public
        .begin(&Digest::sha256(b"a"), 3 * PIECE)
        .await
        .unwrap();
    let refused = private.begin(&Digest::sha256(b"b"), 4 * PIECE).await;
    assert!(matches!(refused, Err(StoreError::Full { .. })));
    assert!(stores.evicted(&held).is_empty());
    put(private, 3 * PIECE, 3).await;
    assert_eq!(stores.evicted(&held), [1]);
}

#[tokio::test]
async fn concurrent_downloads_to_both_stores_stay_within_the_capacity() {
    let directory = tempfile::tempdir().unwrap();
    let stores = two_stores(directory.path(), 10, None);
    let digests: Vec<_> = (0..32).map(|seed| Digest::sha256(&[seed])).collect();
    let both = [&stores.public, &stores.private].into_iter().cycle();
    let begun = both
        .zip(&digests)
        .map(|(store, digest)| store.begin(digest, PIECE));
    let begun = futures_util::future::join_all(begun).await;
    assert_eq!(begun.iter().flatten().count(), 10);
    assert_eq!(stores.figures(), (10, 10));
}

#[tokio::test]
async fn stores_with_a_capacity_each_do_not_evict_each_other() {
    let directory = tempfile::tempdir().unwrap();
    let stores = two_stores(directory.path(), 10, Some(2));
    let digests = stores.fill(4).await;
    put(&stores.private, 2 * PIECE, 50).await;
    assert_eq!(stores.evicted(&digests), [1, 3]);
    assert_eq!(stores.figures(), (4, 12));
    let refused = stores.private.begin(&Digest::sha256(b"a"), 3 * PIECE).await;
    assert!(matches!(refused, Err(StoreError::Full { capacity, .. }) if capacity == 2 * PIECE));
}

#[tokio::test]
async fn stores_that_begin_to_share_a_capacity_evict_only_what_is_above_it() {
    let directory = tempfile::tempdir().unwrap();
    let digests = two_stores(directory.path(), 4, Some(4)).fill(8).await;
    for (capacity, evicted) in [(8, &[][..]), (5, &[0, 1, 2])] {
        let stores = two_stores(directory.path(), capacity, None);
        stores.private.inner.tidy();
        assert_eq!(stores.evicted(&digests), evicted);
        assert_eq!(stores.figures(), (capacity, capacity));
    }
}
