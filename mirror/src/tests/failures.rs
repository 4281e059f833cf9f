//! A failure binds only the request that has met it.

use darner_mock::{InjectedFault, InjectionRule, MockResponse};
use reqwest::Method;

use super::*;

const TAG: &str = "/v2/a/manifests/v1";
const PODMAN: [(&str, &str); 1] = [(
    "user-agent",
    "containers/5.23.1 (github.com/containers/image)",
)];

/// A mirror that holds the tag, and checks it for each request.
async fn holding(fake: &MockRegistry, max_connections: usize) -> RegistryFront {
    fake.image("a", 10);
    let front = RegistryFront::with(fake, |settings| {
        settings.upstreams[0].tag_ttl = Duration::ZERO;
        settings.upstreams[0].max_connections = max_connections;
    })
    .await;
    assert_eq!(front.get(TAG).await.status(), 200);
    front
}

async fn assert_sees_push(front: &RegistryFront, fake: &MockRegistry, size: usize) {
    let pushed = fake.image("a", size).manifest.to_string();
    assert_eq!(text(&front.get(TAG).await, "docker-content-digest"), pushed);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moved_tag_is_seen_right_after_any_failure() {
    let fake = MockRegistry::start();
    let front = holding(&fake, 4).await;
    for status in [408, 429, 502] {
        for path in [TAG, "/v2/other/manifests/v1"] {
            fake.fail(status.try_into().ok());
            let response = front.get(path).await;
            assert_eq!(response.headers().contains_key("warning"), path == TAG);
            fake.fail(None);
            assert_sees_push(&front, &fake, usize::from(status) + path.len()).await;
        }
        fake.rule(InjectionRule::new(TAG, InjectedFault::Status(status)).times(2));
        assert_sees_push(&front, &fake, status.into()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_repository_that_has_all_connections_makes_no_tag_stale() {
    let fake = MockRegistry::start();
    let front = holding(&fake, 1).await;
    fake.rule(InjectionRule::new("/v2/silent/", InjectedFault::Late(600)));
    assert_eq!(front.get("/v2/silent/manifests/v1").await.status(), 503);
    assert_sees_push(&front, &fake, 11).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_account_gets_the_public_image_only_if_anonymous_requests_fail_too() {
    for status in [429, 503] {
        let fake = MockRegistry::with_quirk(move |request, normal| {
            match request.header("authorization") {
                "Bearer good" => MockResponse::refusal(status),
                _ => normal,
            }
        });
        let front = holding(&fake, 4).await;
        let ask = || front.send(Method::HEAD, TAG, &[("authorization", "Bearer good")]);
        assert_eq!(ask().await.status(), 503);
        fake.fail(status.try_into().ok());
        assert_eq!(ask().await.status(), 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn podman_gets_the_registrys_own_status_where_containerd_is_sent_there() {
    let fake = MockRegistry::with_quirk(|request, normal| {
        if request.is_blob() {
            MockResponse::refusal(429).with("retry-after", "40")
        } else {
            normal
        }
    });
    let front = holding(&fake, 4).await;
    let layer = format!("/v2/a/blobs/{}", fake.image("a", 10).layer);
    assert_eq!(front.get(&layer).await.status(), 404);
    let response = front.send(Method::GET, &layer, &PODMAN).await;
    assert_eq!(response.status(), 429);
    assert_eq!(text(&response, "retry-after"), "40");
}

#[tokio::test(flavor = "multi_thread")]
async fn podman_is_redirected_to_a_storage_that_refuses_the_mirror() {
    let storage = darner_mock::MockServer::start(|request| match request.header("user-agent") {
        agent if agent == PODMAN[0].1 => MockResponse::new(200, "from the storage"),
        _ => MockResponse::refusal(403),
    });
    let location = storage.url();
    let fake = MockRegistry::with_quirk(move |request, normal| {
        if request.is_blob() {
            MockResponse::new(307, "").with("location", location.clone())
        } else {
            normal
        }
    });
    let front = holding(&fake, 4).await;
    let layer = format!("/v2/a/blobs/{}", fake.image("a", 10).layer);
    let response = front.send(Method::GET, &layer, &PODMAN).await;
    assert_eq!(response.text().await.unwrap(), "from the storage");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registry_with_tokens_challenges_containerd_but_not_buildkit() {
    let fake = MockRegistry::start();
    fake.allow("a", &["Bearer anonymous"]);
    let front = holding(&fake, 4).await;
    for (agent, status) in [("containerd/2.1.9", 401), ("buildkit/v0.25", 200)] {
        assert_eq!(
            front
                .send(Method::HEAD, TAG, &[("user-agent", agent)])
                .await
                .status(),
            status
        );
    }
    // containerd tries a digest as a blob when its login was refused.
    let as_blob = format!(
        "/v2/a/blobs/{}",
        darner_proto::digest::Digest::sha256(b"no blob")
    );
    assert_eq!(front.send(Method::HEAD, &as_blob, &[]).await.status(), 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_retry_after_for_a_new_manifest_is_outlasted() {
    let fake = MockRegistry::with_quirk(|request, normal| match request.before {
        0 | 1 => MockResponse::refusal(429).with("retry-after", "2"),
        _ => normal,
    });
    holding(&fake, 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_keeps_its_grant_while_only_the_token_service_answers() {
    let fake = MockRegistry::with_quirk(|request, normal| {
        if request.path == "/token" && !request.header("authorization").is_empty() {
            MockResponse::new(200, format!(r#"{{"token":"{}"}}"#, request.before))
        } else {
            normal
        }
    });
    let manifest = format!("/v2/a/manifests/{}", fake.image("a", 10).manifest);
    let tokens: Vec<_> = (0..100).map(|number| format!("Bearer {number}")).collect();
    fake.allow("a", &tokens.iter().map(String::as_str).collect::<Vec<_>>());
    let front = RegistryFront::with(&fake, |settings| {
        settings.registry.logins = vec!["reg.test".parse().unwrap()]
    })
    .await;
    let status = async |path: &str, login| {
        front
            .send(Method::GET, path, &[("authorization", login)])
            .await
            .status()
    };
    // me:one, me:two
    let (login, other) = ("Basic bWU6b25l", "Basic bWU6dHdv");
    assert_eq!(status(TAG, login).await, 200);
    for (failure, path, expected) in [
        (502, &*manifest, 200),
        (403, TAG, 403),
        (502, &manifest, 503),
    ] {
        fake.fail(failure.try_into().ok());
        assert_eq!(status(path, login).await, expected);
        assert_ne!(status(path, other).await, 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signature_that_no_node_holds_is_missing_in_an_outage() {
    let fake = MockRegistry::start();
    let front = holding(&fake, 4).await;
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    let signature = format!("sha256-{}.sig", "0".repeat(64));
    for (tag, status) in [(&*signature, 404), ("v2", 503)] {
        assert_eq!(
            front.get(&format!("/v2/a/manifests/{tag}")).await.status(),
            status
        );
    }
}
