//! Registry caches (`mirrors`) that demand a login.

use darner_mock::{MockImage, MockResponse};
use reqwest::{Method, StatusCode};

use super::*;

/// `robot:canary`
const ROBOT: &str = "Basic cm9ib3Q6Y2FuYXJ5";
const REPOSITORIES: [&str; 2] = ["team/open", "team/closed"];

fn image_in_both(registry: &MockRegistry, cache: &MockRegistry) -> [MockImage; 2] {
    REPOSITORIES.map(|name| {
        cache.allow(name, &[ROBOT]);
        registry.image(name, 5000 + name.len());
        cache.image(name, 5000 + name.len())
    })
}

/// A mirror that opens `team/open`, and has the robot's account for the cache with this password.
async fn with_cache(
    registry: &MockRegistry,
    cache: &MockRegistry,
    password: Option<&str>,
) -> RegistryFront {
    RegistryFront::with(registry, |settings| {
        let (url, file) = (cache.server.url(), settings.data_dir.join("config.json"));
        let login =
            password.map(|it| format!(r#""{url}":{{"username":"robot","password":"{it}"}}"#));
        std::fs::write(
            &file,
            format!(r#"{{"auths":{{{}}}}}"#, login.unwrap_or_default()),
        )
        .unwrap();
        let upstream = &mut settings.upstreams[0];
        upstream.mirrors = vec![url];
        upstream.tag_ttl = Duration::ZERO;
        upstream.credentials_file = Some(file);
        upstream.open_repositories = vec![REPOSITORIES[0].to_owned()];
    })
    .await
}

/// Whether a client without credentials gets the tag, and whether it gets the layer.
async fn pulls(front: &RegistryFront, name: &str, image: &MockImage) -> [bool; 2] {
    let manifest = front.get(&format!("/v2/{name}/manifests/v1")).await;
    let layer = front
        .get(&format!("/v2/{name}/blobs/{}", image.layer))
        .await;
    [
        text(&manifest, "docker-content-digest") == image.manifest.to_string(),
        layer.bytes().await.unwrap() == image.layer_bytes,
    ]
}

fn assert_no_login_at(registry: &MockRegistry) {
    for request in registry.server.seen() {
        let sent = request.header("authorization");
        assert!(["", "Bearer anonymous"].contains(&sent), "{sent}");
    }
}

fn refusal(front: &RegistryFront) -> String {
    front
        .health
        .problem_of("registry_caches")
        .unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_public_image_comes_from_the_cache_when_the_quota_is_used_up() {
    let registry = MockRegistry::with_quirk(|request, normal| {
        if request.method == Method::GET && (request.is_manifest() || request.is_blob()) {
            MockResponse::refusal(429)
        } else {
            normal
        }
    });
    let cache = MockRegistry::start();
    let images = image_in_both(&registry, &cache);
    let front = with_cache(&registry, &cache, Some("canary")).await;
    for (name, image) in REPOSITORIES.iter().zip(&images) {
        assert_eq!(pulls(&front, name, image).await, [true; 2], "{name}");
    }
    assert_no_login_at(&registry);
    assert_eq!(refusal(&front), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_open_repository_resolves_at_the_cache_without_the_registry() {
    for failure in [
        None,
        Some(StatusCode::TOO_MANY_REQUESTS),
        Some(StatusCode::SERVICE_UNAVAILABLE),
    ] {
        let (registry, cache) = (MockRegistry::start(), MockRegistry::start());
        let [open, closed] = image_in_both(&registry, &cache);
        REPOSITORIES
            .iter()
            .for_each(|name| registry.make_private(name));
        registry.fail(failure);
        let front = with_cache(&registry, &cache, Some("canary")).await;
        // The second time, the node holds the layer.
        for _ in 0..2 {
            assert_eq!(
                pulls(&front, "team/open", &open).await,
                [true; 2],
                "{failure:?}"
            );
        }
        assert_eq!(
            pulls(&front, "team/closed", &closed).await,
            [false; 2],
            "{failure:?}"
        );
        let as_file = front.get(&format!("/file/{}", open.layer)).await;
        assert_eq!(
            as_file.status(),
            404,
            "the layer is not in the public store"
        );
        assert_no_login_at(&registry);
        for request in cache.server.seen() {
            let sent = request.header("authorization");
            assert!(
                sent.is_empty() || sent == ROBOT && request.path.contains("/open/"),
                "{sent}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_brings_back_no_replaced_or_deleted_tag() {
    let (registry, cache) = (MockRegistry::start(), MockRegistry::start());
    let [old, _] = image_in_both(&registry, &cache);
    let new = registry.image("team/open", 7000);
    let front = with_cache(&registry, &cache, Some("canary")).await;
    assert_eq!(pulls(&front, "team/open", &new).await, [true; 2]);
    registry.fail(Some(StatusCode::SERVICE_UNAVAILABLE));
    let head = front
        .send(Method::HEAD, "/first/v2/team/open/manifests/v1", &[])
        .await;
    assert_eq!(head.status(), 503);
    registry.fail(None);
    registry.untag("team/open", "v1");
    for failure in [None, Some(StatusCode::SERVICE_UNAVAILABLE)] {
        registry.fail(failure);
        assert!(!pulls(&front, "team/open", &old).await[0], "{failure:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_that_refuses_is_reported_until_it_serves() {
    for (password, problem) in [
        (None, "demands a login"),
        (Some("old"), "login does not work"),
    ] {
        let (registry, cache) = (MockRegistry::start(), MockRegistry::start());
        let [_, image] = image_in_both(&registry, &cache);
        let front = with_cache(&registry, &cache, password).await;
        assert_eq!(pulls(&front, "team/closed", &image).await, [true; 2]);
        assert!(refusal(&front).contains(problem), "{}", refusal(&front));
        let [image, _] = [&registry, &cache].map(|it| it.image("team/public", 6000));
        assert_eq!(pulls(&front, "team/public", &image).await, [true; 2]);
        assert_eq!(refusal(&front), "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_without_a_login_may_refuse_private_images() {
    let (registry, cache) = (MockRegistry::start(), MockRegistry::start());
    let [_, image] = image_in_both(&registry, &cache);
    registry.make_private("team/closed");
    let front = with_cache(&registry, &cache, None).await;
    assert_eq!(pulls(&front, "team/closed", &image).await, [false; 2]);
    assert_eq!(refusal(&front), "");
}
