//! The path from a mirror to its registries: forward proxies, caches with a path per registry,
//! registry mirrors, and rate limits.

use anyhow::ensure;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, seeds, up_settings, up_settings_at};
use darner_e2e::darner::Darner;
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use darner_e2e::registry::upstream::{InjectedFault, InjectionRule, NAME, TestUpstream};
use darner_e2e::{scene, wait};
use darner_mock::{MockRequest, MockServer, RegistryContent};
use futures_util::future::try_join_all;

/// A host that only the proxy knows.
const PROXIED_URL: &str = "http://registry.behind-the-proxy.example";
/// The path under which a cache serves the registry's content.
const PROJECT: &str = "/v2/hubproxy";

#[test]
fn a_proxy_is_used_except_for_excluded_hosts() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("upstreams_proxy", async |scene| {
        let content = scene.images().content.clone();
        let proxy = MockServer::start(move |request| content.respond(request));
        let address = proxy.url();
        let settings = up_settings_at(scene, PROXIED_URL)?;
        let environment = [("HTTP_PROXY", address.as_str()), ("http_proxy", &address)];
        let up = Darner::start_in(scene, "up", "up", &settings, &environment).await?;
        let image = &scene.images().tiny;
        TestClient::new(&up, NAME)?.pull(image).await?;
        let seen = proxy.seen();
        let is_proxied = |it: &MockRequest| format!("http://{}", it.header("host")) == PROXIED_URL;
        ensure!(!seen.is_empty() && seen.iter().all(is_proxied));
        drop(up);
        let (before, name) = (seen.len(), "registry.behind-the-proxy.example");
        let environment = [
            ("HTTP_PROXY", address.as_str()),
            ("http_proxy", &address),
            ("NO_PROXY", name),
            ("no_proxy", name),
        ];
        let fresh = settings.set("data_dir", scene.path("data-other").display().to_string());
        let up = Darner::start_in(scene, "other", "up", &fresh, &environment).await?;
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        let response = TestClient::new(&up, NAME)?.get(&path).await?;
        ensure!(response.status == 503, "{}", response.describe());
        ensure!(proxy.seen().len() == before, "the proxy was asked");
        Ok(())
    });
}

#[test]
fn a_project_of_a_cache_stands_for_the_registry() {
    scene::run("upstreams_project", async |scene| {
        let cache = RegistryContent::default();
        let stored = ImageMaker::new(&cache, "hubproxy/app")
            .push("v1", &[GeneratedLayer::file("app", 8000)]);
        let upstream = TestUpstream::serving(scene, &cache).await?;
        let address = upstream.url();
        let settings = up_settings_at(scene, &format!("{address}{PROJECT}"))?;
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let client = TestClient::new(&up, NAME)?;
        let image = &TestImage {
            repository: "app".to_owned(),
            ..stored
        };
        client.pull(image).await?;
        upstream.check_read_once(image)?;
        let path = format!("{}/tags/list", image.repository);
        let tags = client.get(&path).await?;
        ensure!(tags.status == 200, "{}", tags.describe());
        let requests = upstream.request_log().requests();
        let seen: Vec<_> = requests.into_iter().map(|it| it.path).collect();
        let path = format!("{PROJECT}/{path}");
        ensure!(seen.contains(&path), "{seen:?}");
        ensure!(seen.iter().all(|url| url.starts_with(PROJECT)), "{seen:?}");
        Ok(())
    });
}

#[test]
fn a_mirror_of_the_registry_is_tried_first_and_skipped_while_it_is_down() {
    scene::run("upstreams_mirror", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        // Nothing listens there any more.
        let gone = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let gone_url = format!("http://{}", gone.local_addr()?);
        drop(gone);
        let image = &upstream.images.small;
        let mirrors = toml::Value::Array(vec![gone_url.into(), upstream.url().into()]);
        let settings = up_settings_at(scene, "http://127.0.0.1:9")?;
        let settings = settings.of_upstream("mirrors", mirrors);
        let up = Darner::start(scene, "up", "up", &settings).await?;
        TestClient::new(&up, NAME)?.pull(image).await?;
        upstream.check_read_once(image)
    });
}

#[test]
fn a_throttled_name_costs_few_requests_and_shows_in_metrics() {
    scene::run("upstreams_limit", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(3)).await?;
        upstream.rule(InjectionRule::new(
            "/manifests/",
            InjectedFault::Status(429),
        ));
        let image = &upstream.images.tiny;
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        for client in cluster.clients()? {
            let response = client.get(&path).await?;
            // Never 429, which clients would retry aggressively.
            ensure!(response.status == 503, "{}", response.describe());
        }
        // Some registries limit `HEAD` alone. Each of the three clients has a budget of eight
        // requests.
        let requests = upstream.request_log().requests();
        let requests: Vec<_> = requests
            .iter()
            .map(|request| request.method.as_str())
            .collect();
        ensure!(
            requests.starts_with(&["HEAD", "GET"]) && requests.len() <= 3 * 8,
            "{}",
            upstream.request_log().describe()
        );
        let metrics = cluster.seeds[0].metrics().await?;
        let limited = metrics.sum("darner_upstream_rate_limited_total", "");
        // The registry has named no wait.
        let until = metrics.sum("darner_upstream_quiet_until_timestamp_seconds", "");
        ensure!(limited >= 2.0 && until == 0.0, "{}", metrics.text);
        Ok(())
    });
}

#[test]
fn every_pull_has_its_tag_checked_and_a_crowd_shares_the_checks() {
    scene::run("upstreams_checks", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(3)).await?;
        let image = &upstream.images.tiny;
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        let checks = || {
            let requests = upstream.request_log().requests().into_iter();
            requests
                .filter(|request| request.path.ends_with(&image.tag))
                .count()
        };
        let check = async |client: &TestClient| {
            let response = client.head(&path).await?;
            let is_fresh = response.status == 200 && response.header("warning").is_err();
            ensure!(is_fresh, "{}", response.describe());
            Ok(())
        };
        let clients = cluster.clients()?;
        for client in &clients {
            check(client).await?;
        }
        ensure!(checks() == 3, "{}", upstream.request_log().describe());
        upstream.rule(InjectionRule::new("/manifests/", InjectedFault::Late(1)));
        try_join_all(clients.iter().cycle().take(60).map(check)).await?;
        // Two checks, unless a busy machine spreads the crowd over more than a second.
        ensure!(
            (4..=7).contains(&checks()),
            "{}",
            upstream.request_log().describe()
        );
        Ok(())
    });
}

#[test]
fn a_stale_tag_is_served_for_a_limited_time() {
    scene::run("upstreams_stale", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let settings = up_settings(scene, &upstream)?.of_upstream("tag_stale", "3s");
        // Otherwise the tag would be too old before the registry has stayed down.
        let settings = settings.set("registry.assume_down", vec![NAME]);
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let client = TestClient::new(&up, NAME)?;
        let image = upstream.images.tiny.clone();
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        client.pull(&image).await?;
        upstream.off();
        let stale = client.get(&path).await?;
        ensure!(stale.status == 200, "{}", stale.describe());
        ensure!(stale.header("warning")?.starts_with("299 "));
        wait::until("the tag is too old", async || {
            let response = client.get(&path).await.ok()?;
            (response.status == 503).then_some(())
        })
        .await?;
        // A digest never goes stale.
        client.pull_by_digest(&image).await.map(drop)
    });
}
