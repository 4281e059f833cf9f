//! Conditional requests of clients that have the content already.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn conditional_request_gets_not_modified_without_a_download() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 5000);
    let front = RegistryFront::start(&fake).await;
    let by_digest = format!("/v2/a/manifests/{}", image.manifest);
    let blob = format!("/v2/a/blobs/{}", image.layer);
    for (path, digest) in [
        ("/v2/a/manifests/v1", image.manifest),
        (&by_digest, image.manifest),
        (&blob, image.layer),
    ] {
        let tag = format!("\"{digest}\"");
        for method in [reqwest::Method::GET, reqwest::Method::HEAD] {
            let has = [("if-none-match", tag.as_str()), ("range", "bytes=5-")];
            let answer = front.send(method, path, &has).await;
            assert_eq!(answer.status(), 304, "{path}");
            assert_eq!(text(&answer, "etag"), tag);
            assert!(answer.bytes().await.unwrap().is_empty());
        }
        let other = [("if-none-match", "\"sha256:0\"")];
        let answer = front.send(reqwest::Method::HEAD, path, &other).await;
        assert_eq!(answer.status(), 200, "{path}");
    }
    assert_eq!(fake.asked(&format!("GET {blob}")), 0);
    let gone = format!("/v2/a/blobs/sha256:{}", "0".repeat(64));
    let any = [("if-none-match", "*")];
    let gone = front.send(reqwest::Method::GET, &gone, &any).await;
    assert_eq!(gone.status(), 404);
}
