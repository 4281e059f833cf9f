//! Which layers are downloaded before a client asks for them.

use darner_proto::digest::Digest;
use serde_json::json;

use super::*;

const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";

/// A mirror whose client has fetched the manifest of an image with layers of these sizes.
async fn after_manifest(
    media_type: &str,
    sizes: &[usize],
) -> (MockRegistry, RegistryFront, Vec<Digest>) {
    let fake = MockRegistry::start();
    let put = |(size, byte): (&usize, u8)| fake.put("a", media_type, &vec![byte; *size]);
    let layers: Vec<_> = sizes.iter().zip(0..).map(put).collect();
    let listed = layers.iter().zip(sizes).map(
        |(digest, size)| json!({"mediaType": media_type, "digest": digest.to_string(), "size": size}),
    );
    let manifest =
        json!({"schemaVersion": 2, "mediaType": MANIFEST, "layers": listed.collect::<Vec<_>>()});
    let manifest = fake.put("a", MANIFEST, manifest.to_string().as_bytes());
    fake.tag("a", "v1", manifest);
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
