//! Manifests may be wrong about the types and sizes of their children.

use super::*;

#[tokio::test]
async fn an_index_does_not_decide_a_manifests_media_type() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let plain = fake.put("a", MANIFEST, br#"{"schemaVersion":2,"layers":[]}"#);
    fake.tag("a", "plain", plain);
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    found(node.tag("a", "v1").await);
    found(node.tag("a", "plain").await);
    // The same manifests in another repository, in an index with wrong media types.
    fake.image("b", 1000);
    fake.put("b", MANIFEST, br#"{"schemaVersion":2,"layers":[]}"#);
    let list = |digest: Digest| serde_json::json!({"digest": digest.to_string(), "size": 1, "mediaType": "application/x"});
    let index = serde_json::json!({
        "schemaVersion": 2, "manifests": [list(image.manifest), list(plain)],
    });
    let index = fake.put(
        "b",
        "application/vnd.oci.image.index.v1+json",
        index.to_string().as_bytes(),
    );
    fake.tag("b", "v1", index);
    found(node.tag("b", "v1").await);
    for digest in [image.manifest, plain] {
        let reference = Reference::Digest(digest);
        let resolved = found(
            node.resolver
                .manifest(&repository_named("b"), &reference)
                .await,
        );
        assert_eq!(resolved.media_type, MANIFEST);
    }
}

#[tokio::test]
async fn where_manifests_differ_about_a_size_upstream_is_asked() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 5000);
    let wrong = serde_json::json!({
        "schemaVersion": 2, "layers": [{"digest": image.layer.to_string(), "size": 4999}],
    });
    let wrong = fake.put("a", MANIFEST, wrong.to_string().as_bytes());
    fake.tag("a", "wrong", wrong);
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    for tags in [["v1", "wrong"], ["wrong", "v1"]] {
        for tag in tags {
            found(node.tag("a", tag).await);
        }
        let layer = found(
            node.resolver
                .blob(&repository_named("a"), &image.layer)
                .await,
        );
        assert_eq!(layer.size, 5000);
    }
}
