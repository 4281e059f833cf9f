//! Lists of tags and of referrers.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn tag_lists_are_upstreams_and_page_on_this_mirror() {
    let fake = MockRegistry::start();
    let front = RegistryFront::start(&fake).await;
    let list = front.get("/v2/a/tags/list?n=1&ns=reg.test").await;
    assert_eq!(list.status(), 200);
    assert_eq!(
        text(&list, "link"),
        r#"</v2/a/tags/list?last=v1&n=1&ns=reg.test>; rel="next""#
    );
    assert!(list.text().await.unwrap().contains("v1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn public_lists_are_served_while_the_registry_is_down() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 10);
    fake.image("b", 10);
    // Anonymous tokens are issued for `a` only.
    fake.allow("a", &["Bearer anonymous"]);
    fake.allow("b", &["Bearer good"]);
    let front = RegistryFront::start(&fake).await;
    let (tags, referrers) = (
        "/v2/a/tags/list?n=1",
        format!("/v2/b/referrers/{}", image.manifest),
    );
    let good = [("authorization", "Bearer good")];
    let before = front.get(tags).await;
    assert_eq!(before.status(), 200);
    let (link, list) = (text(&before, "link"), before.text().await.unwrap());
    for path in ["/v2/b/tags/list", &referrers] {
        let refused = front.get(path).await;
        assert_eq!(refused.status(), 401);
        assert!(text(&refused, "www-authenticate").starts_with("Bearer "));
        let listed = front.send(reqwest::Method::GET, path, &good).await;
        assert_eq!(listed.status(), 200, "{path}");
    }
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    for credential in [&good[..], &[]] {
        let held = front.send(reqwest::Method::GET, tags, credential).await;
        assert_eq!(held.status(), 200);
        assert!(text(&held, "warning").starts_with("299 "));
        assert_eq!(text(&held, "link"), link);
        assert_eq!(held.text().await.unwrap(), list);
        for path in ["/v2/b/tags/list", &referrers, "/v2/a/tags/list?n=2"] {
            let unknown = front.send(reqwest::Method::GET, path, credential).await;
            assert_eq!(unknown.status(), 503, "{path}");
        }
    }
    let head = front.send(reqwest::Method::HEAD, tags, &[]).await;
    assert_eq!(text(&head, "content-length"), list.len().to_string());
    // After a refusal, the list is also refused while the registry is unavailable.
    fake.fail(None);
    fake.allow("a", &["Bearer good"]);
    let by_tag = front.get("/v2/a/manifests/v1").await;
    assert_eq!(by_tag.status(), 401);
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    assert_eq!(front.get(tags).await.status(), 503);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registry_without_referrers_has_an_empty_list() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 10);
    let front = RegistryFront::start(&fake).await;
    let list = front
        .get(&format!("/v2/a/referrers/{}", image.manifest))
        .await;
    assert_eq!(list.status(), 200);
    assert_eq!(
        text(&list, "content-type"),
        "application/vnd.oci.image.index.v1+json"
    );
    assert!(list.text().await.unwrap().contains(r#""manifests":[]"#));
}

#[tokio::test(flavor = "multi_thread")]
async fn referrers_kept_under_a_tag_are_found_and_filtered() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 10);
    let index = r#"{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[{"artifactType":"sig/x","digest":"d1"},{"artifactType":"sbom/y","digest":"d2"}]}"#;
    let kind = "application/vnd.oci.image.index.v1+json";
    let stored = fake.put("a", kind, index.as_bytes());
    fake.tag("a", &format!("sha256-{}", image.manifest.hex()), stored);
    let front = RegistryFront::start(&fake).await;
    let path = format!("/v2/a/referrers/{}", image.manifest);
    let all = front.get(&path).await;
    assert_eq!(text(&all, "content-type"), kind);
    assert_eq!(text(&all, "oci-filters-applied"), "");
    assert_eq!(all.text().await.unwrap(), index);
    let filtered = format!("{path}?artifactType=sbom%2Fy&ns=reg.test");
    let some = front.get(&filtered).await;
    assert_eq!(text(&some, "oci-filters-applied"), "artifactType");
    let length = text(&some, "content-length");
    let body = some.text().await.unwrap();
    assert!(body.contains("d2") && !body.contains("d1"), "{body}");
    let head = front.send(reqwest::Method::HEAD, &filtered, &[]).await;
    assert_eq!(text(&head, "content-length"), length);
    assert_eq!(length, body.len().to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_with_a_deleted_tag_is_not_served_while_the_registry_is_down() {
    let fake = MockRegistry::start();
    let front = RegistryFront::start(&fake).await;
    // Both list `v1`. A request for a missing signature says nothing about the list.
    for (repository, missing) in [("a", "v1"), ("b", "sha256-0.sig")] {
        let list = front.get(&format!("/v2/{repository}/tags/list")).await;
        assert_eq!(list.status(), 200);
        let tag = format!("/v2/{repository}/manifests/{missing}");
        assert_eq!(front.get(&tag).await.status(), 404);
    }
    fake.fail(Some(StatusCode::TOO_MANY_REQUESTS));
    assert_eq!(front.get("/v2/a/tags/list").await.status(), 503);
    assert_eq!(front.get("/v2/b/tags/list").await.status(), 200);
}
