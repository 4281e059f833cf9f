//! Private images with common parts, pulled by a runtime that requests each part once.

use reqwest::Method;

use super::private::{ALICE, BOB, check_served_by_digest, pull};
use super::*;

/// An image in `repository` with its own manifest, which lists these blobs.
fn image_of(fake: &MockRegistry, repository: &str, blobs: &[&dyn std::fmt::Display]) {
    let blobs = blobs.iter().map(|digest| {
        let digest = digest.to_string();
        serde_json::json!({"mediaType": "a/b", "digest": digest, "size": 5000})
    });
    let blobs: Vec<_> = blobs.collect();
    let text = serde_json::json!({"schemaVersion": 2, "layers": blobs}).to_string();
    let manifest = fake.put(repository, MANIFEST, text.as_bytes());
    fake.tag(repository, "v1", manifest);
}

/// Alice's image `base`, which the mirror has stored, and another repository of hers.
async fn base() -> (MockRegistry, RegistryFront, MockImage) {
    let fake = MockRegistry::start();
    let base = fake.image("alice/base", 5000);
    for repository in ["alice/base", "alice/app"] {
        fake.allow(repository, &[ALICE.1]);
    }
    fake.allow("bob/app", &[BOB.1]);
    let front = RegistryFront::start(&fake).await;
    pull(&front, "alice/base", &base.layer, ALICE).await;
    let layer = format!("/v2/alice/base/blobs/{}", base.layer);
    front.until_stored(&layer, &[ALICE]).await;
    (fake, front, base)
}

#[tokio::test(flavor = "multi_thread")]
async fn layer_cached_with_another_image_is_served_during_an_outage() {
    let (fake, front, base) = base().await;
    fake.image("alice/app", 5000);
    image_of(&fake, "alice/app", &[&base.layer]);
    let manifest = "/v2/alice/app/manifests/v1";
    let had = front.send(Method::GET, manifest, &[ALICE]).await;
    assert_eq!(had.status(), 200);
    assert_eq!(fake.asked("/alice/app/blobs/"), 0);
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    let layer = format!("/v2/alice/app/blobs/{}", base.layer);
    let served = front.send(Method::GET, &layer, &[ALICE]).await;
    assert_eq!(served.bytes().await.unwrap(), base.layer_bytes);
    let refused = front.send(Method::GET, &layer, &[BOB]).await;
    assert_eq!(refused.status(), 404);
    let counted = r#"darner_private_shared_parts_total{answer="yes"} 1"#;
    assert!(front.metrics.encode().unwrap().contains(counted));
}

#[tokio::test(flavor = "multi_thread")]
async fn image_under_a_second_name_is_served_during_an_outage() {
    let (fake, front, base) = base().await;
    let same = fake.image("alice/app", 5000);
    assert_eq!(same.manifest, base.manifest);
    let tag = "/v2/alice/app/manifests/v1";
    // The runtime has the content already, and checks only the tag.
    let head_response = front.send(Method::HEAD, tag, &[ALICE]).await;
    assert_eq!(head_response.status(), 200);
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    check_served_by_digest(&front, &same, ALICE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_layer_that_a_manifest_only_lists_is_not_served_during_an_outage() {
    let (fake, front, base) = base().await;
    image_of(&fake, "bob/app", &[&base.layer]);
    let had = front.send(Method::GET, "/v2/bob/app/manifests/v1", &[BOB]);
    assert_eq!(had.await.status(), 200);
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    let layer = format!("/v2/bob/app/blobs/{}", base.layer);
    let refused = front.send(Method::GET, &layer, &[BOB]).await;
    assert_eq!(refused.status(), 404);
}
