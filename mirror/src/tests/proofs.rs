//! Held content under the name of a registry that has not sent it.

use darner_mirror_store::{ContentStore, Senders, StoreOptions};
use darner_mock::{BLOB, INDEX, MockResponse};
use darner_proto::digest::Digest;
use serde_json::json;

use super::*;

const SIZE: usize = 100_000;

/// A mirror with a port for pods, whose store has `held` from these senders.
async fn holding(
    fake: &MockRegistry,
    held: &[u8],
    senders: &str,
) -> (RegistryFront, tempfile::TempDir) {
    let (directory, digest) = (tempfile::tempdir().unwrap(), Digest::sha256(held));
    let options = StoreOptions::new(directory.path().join("store"), Some(1 << 30));
    let store = ContentStore::open(options, &MetricsRegistry::default()).unwrap();
    store.put(&digest, held.to_vec().into()).await.unwrap();
    store.add_senders(&digest, &senders.parse::<Senders>().unwrap());
    store.flush().await;
    drop(store);
    let front = RegistryFront::with(fake, |settings| {
        settings.data_dir = directory.path().to_owned();
        settings.pods.listen = "127.0.0.1:0".parse().ok();
        settings.pods.networks = vec!["127.0.0.0/8".parse().unwrap()];
    })
    .await;
    (front, directory)
}

async fn pod_gets(front: &RegistryFront, path: &str) -> bool {
    let response = front
        .client
        .get(format!("http://{}{path}", front.pods.unwrap()))
        .send()
        .await
        .unwrap();
    response.status().is_success() && response.bytes().await.is_ok()
}

/// Has a pod read a manifest that lists the layer. Returns the layer's path.
async fn list(front: &RegistryFront, fake: &MockRegistry, layer: &[u8]) -> String {
    let digest = Digest::sha256(layer);
    let manifest = json!({"schemaVersion": 2, "layers": [{"mediaType": "a/b", "digest": digest, "size": layer.len()}]});
    fake.tag(
        "a",
        "v1",
        fake.put("a", MANIFEST, manifest.to_string().as_bytes()),
    );
    assert!(pod_gets(front, "/v2/a/manifests/v1").await);
    format!("/v2/a/blobs/{digest}")
}

#[tokio::test]
async fn a_listed_layer_is_served_once_the_registry_has_sent_it() {
    for (senders, is_range_enough) in [("", false), ("other.test", true), ("?", true)] {
        let (fake, layer) = (MockRegistry::start(), vec![7; SIZE]);
        let (front, _directory) = holding(&fake, &layer, senders).await;
        let path = list(&front, &fake, &layer).await;
        assert!(!pod_gets(&front, &path).await, "{senders}");
        // An upgrade takes nothing from the runtime.
        assert_eq!(
            front.get(&path).await.status(),
            if senders == "?" { 200 } else { 404 }
        );

        fake.put("a", BLOB, &layer);
        assert!(pod_gets(&front, &path).await);
        let last = fake.server.seen().pop().unwrap();
        assert_eq!(last.header("range").is_empty(), !is_range_enough);
        fake.fail(Some(StatusCode::BAD_GATEWAY));
        assert!(pod_gets(&front, &path).await);
    }
}

#[tokio::test]
async fn other_bytes_prove_nothing() {
    for senders in ["", "other.test"] {
        let fake = MockRegistry::with_quirk(|request, normal| {
            if request.is_blob() {
                MockResponse::typed(200, BLOB, vec![8; SIZE]).ranged(request)
            } else {
                normal
            }
        });
        let (front, _directory) = holding(&fake, &[7; SIZE], senders).await;
        let path = list(&front, &fake, &[7; SIZE]).await;
        assert!(!pod_gets(&front, &path).await, "{senders}");
    }
}

#[tokio::test]
async fn in_an_outage_only_runtimes_get_presumed_content() {
    for (senders, status) in [("?", 200), ("", 404), ("other.test", 404)] {
        let fake = MockRegistry::start();
        let (front, _directory) = holding(&fake, &[7; SIZE], senders).await;
        let path = list(&front, &fake, &[7; SIZE]).await;
        fake.fail(Some(StatusCode::BAD_GATEWAY));
        assert_eq!(front.get(&path).await.status(), status);
        assert!(!pod_gets(&front, &path).await);
    }
}

#[tokio::test]
async fn neither_a_head_nor_an_index_opens_a_held_manifest() {
    let held = json!({"schemaVersion": 2, "mediaType": MANIFEST, "layers": []}).to_string();
    let (digest, size) = (Digest::sha256(held.as_bytes()), held.len());
    for senders in ["", "?"] {
        let fake = MockRegistry::with_quirk(move |request, normal| {
            if request.method == "HEAD" && request.path.ends_with("/named") {
                MockResponse::typed(200, MANIFEST, vec![0; size])
                    .with("docker-content-digest", digest.to_string())
            } else {
                normal
            }
        });
        let (front, _directory) = holding(&fake, held.as_bytes(), senders).await;
        assert!(!pod_gets(&front, "/v2/a/manifests/named").await);

        let index = json!({"schemaVersion": 2, "manifests": [{"mediaType": MANIFEST, "digest": digest, "size": size}]});
        fake.tag(
            "b",
            "v1",
            fake.put("b", INDEX, index.to_string().as_bytes()),
        );
        assert!(pod_gets(&front, "/v2/b/manifests/v1").await);
        fake.fail(Some(StatusCode::BAD_GATEWAY));
        assert!(!pod_gets(&front, &format!("/v2/b/manifests/{digest}")).await);
    }
}

#[tokio::test]
async fn a_download_is_the_proof_for_all_repositories_of_its_registry() {
    let fake = MockRegistry::start();
    let front = RegistryFront::start(&fake).await;
    for repository in ["a", "b"] {
        let image = fake.image(repository, SIZE);
        front.get(&format!("/v2/{repository}/manifests/v1")).await;
        front
            .until_stored(&format!("/v2/{repository}/blobs/{}", image.layer), &[])
            .await;
    }
    assert_eq!(fake.asked("/blobs/"), 1);
}
