//! Lists of tags and of referrers.

use darner_mock::{INDEX, MockResponse};
use darner_proto::digest::Digest;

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

const SIGNATURES: &str = r#"{"schemaVersion":2,"manifests":[{"artifactType":"sig/x+json","digest":"d1"},{"artifactType":"sbom/y","digest":"d2"}]}"#;

fn referrers_path() -> String {
    format!("/v2/a/referrers/{}", Digest::sha256(b"subject"))
}

/// A registry that sends `list` for referrers.
fn with_referrers(list: MockResponse) -> MockRegistry {
    MockRegistry::with_quirk(move |request, normal| {
        if request.path.contains("/referrers/") && normal.status == 404 {
            list.clone()
        } else {
            normal
        }
    })
}

async fn beside_cache(registry: &MockRegistry, cache: &MockRegistry) -> RegistryFront {
    let mirrors = vec![cache.server.url()];
    RegistryFront::with(registry, |settings| settings.upstreams[0].mirrors = mirrors).await
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_come_from_a_cache_only_when_the_registry_fails() {
    let cache = with_referrers(MockResponse::typed(200, INDEX, SIGNATURES));
    cache.allow("a", &["Bearer anonymous"]);
    let registry = MockRegistry::start();
    let front = beside_cache(&registry, &cache).await;
    assert_eq!(front.get("/v2/a/tags/list").await.status(), 200);
    assert_eq!(cache.asked(""), 0);
    registry.server.stop().await;
    let secret = [("authorization", "Bearer secret")];
    for (path, entry) in [("/v2/a/tags/list?n=7", "v1"), (&referrers_path(), "d1")] {
        for credential in [&secret[..], &[]] {
            let list = front.send(reqwest::Method::GET, path, credential).await;
            assert_eq!(
                (list.status().as_u16(), text(&list, "warning")),
                (200, String::new())
            );
            assert!(list.text().await.unwrap().contains(entry), "{path}");
        }
    }
    let seen = cache.server.seen();
    assert!(
        seen.iter()
            .all(|request| request.header("authorization") != secret[0].1)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_comes_from_a_cache_when_the_registry_is_silent() {
    let after = Duration::from_secs(3600);
    let registry = MockRegistry::with_quirk(move |_, normal| MockResponse { after, ..normal });
    let front = beside_cache(&registry, &MockRegistry::start()).await;
    assert_eq!(front.get("/v2/a/tags/list").await.status(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_without_referrers_does_not_hide_known_ones() {
    // Only a valid index is held.
    let entry = serde_json::json!({ "mediaType": "a/b", "size": 2, "digest": format!("sha256:{}", "d1".repeat(32)) });
    let list = serde_json::json!({ "schemaVersion": 2, "mediaType": INDEX, "manifests": [entry] });
    let registry = with_referrers(MockResponse::typed(200, INDEX, list.to_string()));
    let cache = MockRegistry::start();
    let tagged = Digest::sha256(b"tagged");
    let index = cache.put("a", INDEX, SIGNATURES.as_bytes());
    cache.tag("a", &format!("sha256-{}", tagged.hex()), index);
    let front = beside_cache(&registry, &cache).await;
    assert_eq!(front.get(&referrers_path()).await.status(), 200);
    registry.fail(Some(StatusCode::BAD_GATEWAY));
    for (path, has_entries, is_stale) in [
        (referrers_path(), true, true),
        (format!("/v2/a/referrers/{tagged}"), true, false),
        (format!("/v2/a/referrers/{index}"), false, true),
    ] {
        let list = front.get(&path).await;
        assert_eq!(list.status(), 200);
        assert_eq!(!text(&list, "warning").is_empty(), is_stale, "{path}");
        assert_eq!(
            list.text().await.unwrap().contains("d1"),
            has_entries,
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_next_page_is_linked_or_the_list_fails() {
    for (link, status, passed) in [
        (
            "http://reg.test/v2/a/tags/list?n=1&last=v1; rel=next",
            200,
            r#"</v2/a/tags/list?n=1&last=v1>; rel="next""#,
        ),
        ("</v2/a/tags/list/2>; rel=next", 503, ""),
    ] {
        let fake = MockRegistry::with_quirk(move |_, normal| normal.with("link", link));
        let list = RegistryFront::start(&fake)
            .await
            .get("/v2/a/tags/list")
            .await;
        assert_eq!(
            (list.status().as_u16(), &*text(&list, "link")),
            (status, passed)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn referrers_are_filtered_on_every_page_whatever_the_registry_calls_them() {
    let page = MockResponse::typed(200, "application/json", SIGNATURES)
        .with("oci-filters-applied", "annotations")
        .with("link", "</next?last=d2>; rel=next");
    let front = RegistryFront::start(&with_referrers(page)).await;
    let path = referrers_path();
    for (query, first, second) in [
        ("sig/x+json", true, false),
        ("sig%2Fx%2Bjson", true, false),
        ("sbom/y&artifactType=sig/x+json", true, true),
        ("", true, true),
    ] {
        let list = front.get(&format!("{path}?artifactType={query}")).await;
        let link = text(&list, "link");
        assert_eq!(
            link.contains("=sig%2Fx%2Bjson"),
            !query.is_empty(),
            "{link}"
        );
        let list = list.text().await.unwrap();
        assert_eq!(
            (list.contains("d1"), list.contains("d2")),
            (first, second),
            "{query}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_list_of_referrers_is_an_error_that_says_why() {
    let index = |list: String| MockResponse::typed(200, INDEX, list);
    for (list, query, why) in [
        (
            index(SIGNATURES[..40].into()),
            "artifactType=a/b",
            "not valid",
        ),
        (
            index(SIGNATURES.into()).cut_after(40),
            "n=1",
            "the whole list",
        ),
        (index(" ".repeat((4 << 20) + 1)), "n=1", "larger than 4 MiB"),
        (MockResponse::refusal(400), "last=d2", "this page"),
    ] {
        let front = RegistryFront::start(&with_referrers(list)).await;
        let refusal = front.get(&format!("{}?{query}", referrers_path())).await;
        assert_eq!(refusal.status(), 503, "{why}");
        assert!(refusal.text().await.unwrap().contains(why), "{why}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_with_too_many_tags_names_the_limit() {
    let list = format!(
        r#"{{"name":"a","tags":["b"{}]}}"#,
        r#","b""#.repeat(500_000)
    );
    let fake = MockRegistry::with_quirk(move |_, _| MockResponse::new(200, list.clone()));
    let refusal = RegistryFront::start(&fake)
        .await
        .get("/v2/a/tags/list")
        .await;
    assert!(
        refusal
            .text()
            .await
            .unwrap()
            .contains("more than 500000 tags")
    );
}
