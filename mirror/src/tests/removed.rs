//! Content that upstream no longer has for any client.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn removed_content_is_served_to_clients_that_upstream_no_longer_serves() {
    let fake = MockRegistry::start();
    let old = fake.image("a", 1000).manifest.to_string();
    let front = RegistryFront::with(&fake, |settings| {
        let upstream = &mut settings.upstreams[0];
        upstream.tag_ttl = Duration::ZERO;
        upstream.keep_removed = Duration::from_secs(3600);
    });
    let front = front.await;
    let path = "/v2/a/manifests/v1";
    assert_eq!(text(&front.get(path).await, "docker-content-digest"), old);
    let new = fake.put("a", MANIFEST, br#"{"schemaVersion":2,"layers":[]}"#);
    fake.tag("a", "v1", new);
    fake.make_private("a");
    fake.hide_private();
    let new = new.to_string();
    for (credential, digest, is_old) in [
        (None, &old, true),
        (Some("Bearer bad"), &old, true),
        (Some("Bearer good"), &new, false),
    ] {
        let credential: Vec<_> = credential
            .map(|credential| ("authorization", credential))
            .into_iter()
            .collect();
        let answer = front.send(reqwest::Method::GET, path, &credential).await;
        assert_eq!(answer.status(), 200, "{credential:?}");
        assert_eq!(
            text(&answer, "docker-content-digest"),
            *digest,
            "{credential:?}"
        );
        let warning = text(&answer, "warning");
        assert_eq!(warning.contains("has removed this"), is_old, "{warning}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_private_tag_is_served_to_no_client_while_the_registry_is_down() {
    let fake = MockRegistry::start();
    fake.image("a", 10);
    fake.allow("a", &["Bearer one", "Bearer two"]);
    let listed = vec!["reg.test/a".parse().unwrap()];
    let front = RegistryFront::with(&fake, |it| it.registry.open_in_outage = listed).await;
    let status = async |token| {
        let headers = [("authorization", token)];
        let response = front.send(reqwest::Method::GET, "/v2/a/manifests/v1", &headers);
        response.await.status()
    };
    assert_eq!(status("Bearer one").await, 200);
    fake.remove("a");
    assert_eq!(status("Bearer two").await, 404);
    fake.fail(Some(StatusCode::TOO_MANY_REQUESTS));
    assert_eq!(status("Bearer one").await, 503);
    // Until it is pushed again.
    fake.fail(None);
    fake.image("a", 10);
    assert_eq!(status("Bearer two").await, 200);
    fake.fail(Some(StatusCode::TOO_MANY_REQUESTS));
    assert_eq!(status("Bearer one").await, 200);
}
