//! What the store keeps of a tag besides its newest record.

use super::*;

fn name() -> (Repository, Tag) {
    let repository = Repository {
        registry: "r.test".parse().unwrap(),
        name: "app".parse().unwrap(),
    };
    (repository, "v1".parse().unwrap())
}

/// Stores the manifest of an image with this layer.
async fn manifest_of(store: &ContentStore, layer: Digest) -> Digest {
    let blob = format!(r#"{{"mediaType":"a/b","size":10,"digest":"{layer}"}}"#);
    let text = format!(r#"{{"schemaVersion":2,"config":{blob},"layers":[{blob}]}}"#);
    let digest = Digest::sha256(text.as_bytes());
    store.put(&digest, text.into()).await.unwrap();
    digest
}

#[tokio::test]
async fn the_last_held_image_stays_the_earlier_record_while_the_tag_moves_on() {
    let (fixture, (repository, tag)) = (fixture(MIB), name());
    let store = &fixture.store;
    let held = manifest_of(store, put(store, 10, 1).await).await;
    let mut digests = vec![held];
    for layer in [b"b", b"c"] {
        digests.push(manifest_of(store, Digest::sha256(layer)).await);
    }
    for (digest, checked_ms) in digests.iter().copied().zip(1..) {
        store
            .set_tag(&repository, &tag, &TagRecord { digest, checked_ms })
            .unwrap();
    }
    assert_eq!(store.tag(&repository, &tag).unwrap().digest, digests[2]);
    assert_eq!(store.earlier_tag(&repository, &tag).unwrap().digest, held);
}

#[tokio::test]
async fn a_record_from_the_future_ranks_last() {
    let (fixture, (repository, tag)) = (fixture(MIB), name());
    for (ahead_ms, is_demoted) in [(10_000, false), (3_600_000, true)] {
        let record = TagRecord {
            digest: Digest::sha256(b"a"),
            checked_ms: now_ms() + ahead_ms,
        };
        fixture.store.set_tag(&repository, &tag, &record).unwrap();
        let read = fixture.store.tag(&repository, &tag).unwrap();
        assert_eq!(
            (read.digest, read.checked_ms < now_ms()),
            (record.digest, is_demoted)
        );
    }
}
