//! Which layers are downloaded before a client asks for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use darner_mock::MockResponse;
use darner_proto::digest::Digest;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::json;
use tokio::time::Instant;

use super::private::{ALICE, BOB};
use super::*;

const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";

/// Adds an image with layers of these sizes as `a:v1`.
fn image(fake: &MockRegistry, media_type: &str, sizes: &[usize]) -> Vec<Digest> {
    let put = |(size, byte): (&usize, u8)| fake.put("a", media_type, &vec![byte; *size]);
    let layers: Vec<_> = sizes.iter().zip(0..).map(put).collect();
    let listed = layers.iter().zip(sizes).map(
        |(digest, size)| json!({"mediaType": media_type, "digest": digest.to_string(), "size": size}),
    );
    let manifest =
        json!({"schemaVersion": 2, "mediaType": MANIFEST, "layers": listed.collect::<Vec<_>>()});
    let manifest = fake.put("a", MANIFEST, manifest.to_string().as_bytes());
    fake.tag("a", "v1", manifest);
    layers
}

/// A mirror whose client has fetched the manifest of an image with layers of these sizes.
async fn after_manifest(
    media_type: &str,
    sizes: &[usize],
) -> (MockRegistry, RegistryFront, Vec<Digest>) {
    let fake = MockRegistry::start();
    let layers = image(&fake, media_type, sizes);
    let front = RegistryFront::start(&fake).await;
    assert_eq!(front.get("/v2/a/manifests/v1").await.status(), 200);
    (fake, front, layers)
}

fn path(layer: &Digest) -> String {
    format!("/v2/a/blobs/{layer}")
}

/// How often each layer was requested upstream.
fn reads(fake: &MockRegistry, layers: &[Digest]) -> Vec<usize> {
    layers.iter().map(|one| fake.asked(&path(one))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_small_layers_after_two_missing_ones_are_prefetched() {
    let (fake, front, layers) = after_manifest(LAYER, &[10, 10, 10, 10, 5 << 20, 10]).await;
    for layer in [&layers[3], &layers[1]] {
        front.until_stored(&path(layer), &[]).await;
    }
    let is_held = async |layer| {
        let head = front.send(reqwest::Method::HEAD, &path(layer), &[]).await;
        text(&head, "x-darner-source") == "store"
    };
    let prefetched = async {
        while !is_held(&layers[2]).await || !is_held(&layers[5]).await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let prefetched = tokio::time::timeout(Duration::from_secs(30), prefetched);
    prefetched.await.expect("they are prefetched");
    assert_eq!(reads(&fake, &layers), [0, 1, 1, 1, 0, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_layer_or_ranges_or_files_of_an_artifact_start_no_prefetch() {
    let range = [("range", "bytes=0-3")];
    for (media_type, requested, headers) in [
        (LAYER, 1, &[][..]),
        (LAYER, 2, &range[..]),
        ("application/vnd.example.file", 2, &[][..]),
    ] {
        let (fake, front, layers) = after_manifest(media_type, &[10; 4]).await;
        for layer in layers[..requested].iter().cycle().take(20) {
            let path = path(layer);
            let response = front.send(reqwest::Method::GET, &path, headers);
            assert!(!response.await.bytes().await.unwrap().is_empty());
        }
        assert_eq!(
            reads(&fake, &layers[2..]),
            [0, 0],
            "{media_type} {headers:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn private_layers_are_prefetched_with_the_clients_credential() {
    let fake = MockRegistry::start();
    let layers = image(&fake, LAYER, &[1 << 20; 4]);
    fake.allow("a", &[ALICE.1]);
    let front = RegistryFront::start(&fake).await;
    let manifest = front.send(Method::GET, "/v2/a/manifests/v1", &[ALICE]);
    assert_eq!(manifest.await.status(), 200);
    for layer in &layers[..2] {
        front.until_stored(&path(layer), &[ALICE]).await;
    }
    let last = path(&layers[3]);
    let prefetched = async {
        // Alice must not name the layer before the prefetch has.
        while fake.asked(&last) == 0
            || text(
                &front.send(Method::HEAD, &last, &[ALICE]).await,
                "x-darner-source",
            ) != "store"
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let prefetched = tokio::time::timeout(Duration::from_secs(30), prefetched);
    prefetched.await.expect("the layer is prefetched");
    for stranger in [&[BOB][..], &[]] {
        assert_eq!(front.send(Method::GET, &last, stranger).await.status(), 401);
    }
}

/// Runtimes pull three layers at a time, so they never meet such a limit by themselves.
#[tokio::test(flavor = "multi_thread")]
async fn a_registrys_limit_on_downloads_does_not_stop_the_clients_layers() {
    const LAYER_TIME: Duration = Duration::from_millis(200);
    for limit in [3, 4] {
        let (ends, refusals) = (Mutex::new(Vec::new()), Arc::new(AtomicUsize::new(0)));
        let refused = refusals.clone();
        let fake = MockRegistry::with_quirk(move |request, response| {
            if !request.is_blob() || request.is_head() {
                return response;
            }
            let (mut ends, now) = (ends.lock(), Instant::now());
            ends.retain(|end| *end > now);
            if ends.len() == limit {
                refused.fetch_add(1, Ordering::Relaxed);
                return MockResponse::refusal(429).with("retry-after", "60");
            }
            ends.push(now + LAYER_TIME);
            MockResponse {
                after: LAYER_TIME,
                ..response
            }
        });
        let layers = image(&fake, LAYER, &[1000; 12]);
        let front = RegistryFront::start(&fake).await;
        assert_eq!(front.get("/v2/a/manifests/v1").await.status(), 200);
        let pull = stream::iter(&layers).for_each_concurrent(3, async |layer| {
            let response = front.get(&path(layer)).await;
            assert_eq!(response.status(), 200, "limit {limit}");
            assert_eq!(response.bytes().await.unwrap().len(), 1000);
        });
        let pull = tokio::time::timeout(Duration::from_secs(30), pull);
        pull.await.expect("no layer waits for the backoff");
        let refusals = refusals.load(Ordering::Relaxed);
        assert!(refusals <= 4, "{refusals} refusals at a limit of {limit}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_layers_of_an_artifact_are_fetched_only_if_containerd_has_its_manifest() {
    let (fake, runtime) = (MockRegistry::start(), tempfile::tempdir().unwrap());
    let blobs = runtime.path().join("blobs/sha256");
    std::fs::create_dir_all(&blobs).unwrap();
    let [inspected, pulled] = ["inspected", "pulled"].map(|tag| {
        let layer = fake.put("a", LAYER, tag.as_bytes());
        let config = Digest::sha256(b"{}").to_string();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": {"mediaType": "application/vnd.oci.empty.v1+json", "digest": config, "size": 2, "data": "e30="},
            "layers": [{"mediaType": LAYER, "digest": layer.to_string(), "size": tag.len()}],
        });
        let digest = fake.put("a", MANIFEST, manifest.to_string().as_bytes());
        fake.tag("a", tag, digest);
        if tag == "pulled" {
            std::fs::write(blobs.join(digest.hex()), manifest.to_string()).unwrap();
        }
        format!("GET /v2/a/blobs/{layer}")
    });
    let folder = Some(runtime.path().to_owned());
    let front = RegistryFront::with(&fake, |it| {
        (it.store.runtime_content, it.store.keep_free) = (folder, Some(0));
    })
    .await;
    for tag in ["inspected", "pulled"] {
        let manifest = front.get(&format!("/v2/a/manifests/{tag}")).await;
        assert_eq!(manifest.status(), 200);
    }
    let deadline = Instant::now() + Duration::from_secs(30);
    while fake.asked(&pulled) == 0 {
        assert!(Instant::now() < deadline, "the layer is not fetched");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(fake.asked(&inspected), 0);
}
