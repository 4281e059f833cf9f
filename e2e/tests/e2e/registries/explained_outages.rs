//! Outages that a client with a login meets, and what a node tells about its answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{start_up, up_settings_at};
use darner_e2e::darner::{self, Darner};
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, NAME, TestUpstream, TestUpstreamAuth,
};
use darner_e2e::{process, scene, wait};
use darner_mock::{MockRegistry, MockResponse};

/// `alice:secret`
const BASIC: &str = "Basic YWxpY2U6c2VjcmV0";

/// A client with a new token of the mirror, as a runtime fetches one for each pull.
async fn signed_in(node: &Darner) -> Result<TestClient> {
    let url = format!("{}/token/{NAME}?service=darner", node.url("registry")?);
    let request = reqwest::Client::builder().no_proxy().build()?.get(url);
    let reply = request.header("authorization", BASIC).send().await?;
    let reply: serde_json::Value = serde_json::from_slice(&reply.bytes().await?)?;
    let token = reply["token"].as_str().context("no token")?;
    Ok(TestClient::new(node, NAME)?.with_token(token))
}

#[test]
fn the_check_of_a_tag_with_a_new_token_does_not_end_a_logins_cover() {
    scene::run("outage_after_check", async |scene| {
        let is_down = Arc::new(AtomicBool::new(false));
        let fails = is_down.clone();
        let registry = MockRegistry::with_quirk(move |request, normal| {
            let header = |name: &str| request.headers.get(name).and_then(|it| it.to_str().ok());
            let sent = header("authorization").unwrap_or_default();
            if fails.load(Ordering::SeqCst) {
                MockResponse::refusal(503)
            } else if request.path == "/token" && sent == BASIC {
                let token = format!(r#"{{"token":"number-{}"}}"#, request.before);
                MockResponse::typed(200, "application/json", token)
            } else if sent.starts_with("Bearer number-") {
                normal
            } else {
                let host = header("host").unwrap_or_default();
                let challenge = format!(r#"Bearer realm="http://{host}/token""#);
                MockResponse::refusal(401).with("www-authenticate", challenge)
            }
        });
        let image = registry.image("team/app", 1000);
        let settings = up_settings_at(scene, &registry.server.url())?;
        let node = Darner::start(scene, "up", "up", &settings).await?;
        let (tag, layer) = (
            "team/app/manifests/v1",
            format!("team/app/blobs/{}", image.layer),
        );
        let manifest = format!("team/app/manifests/{}", image.manifest);
        let pull = async || {
            let client = signed_in(&node).await?;
            for path in [&manifest, &layer] {
                let response = client.get(path).await?;
                ensure!(response.status == 200, "{path}: {}", response.describe());
            }
            Ok(())
        };
        pull().await?;
        ensure!(signed_in(&node).await?.head(tag).await?.status == 200);
        is_down.store(true, Ordering::SeqCst);
        pull().await
    });
}

#[test]
fn a_token_service_that_hangs_for_all_is_an_outage() {
    scene::run("outage_of_tokens", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(Some(BASIC.to_owned())));
        let (node, image) = (start_up(scene, &upstream).await?, &upstream.images.tiny);
        signed_in(&node).await?.pull(image).await?;
        upstream.rule(InjectionRule::new("/token", InjectedFault::Silent).before_auth());
        // In an outage, a login keeps its digests. Its tags need `open_in_outage`.
        let client = signed_in(&node).await?;
        client.pull_by_digest(image).await.map(drop)
    });
}

#[test]
fn the_record_of_a_pull_names_the_reason_for_its_answer() {
    scene::run("outage_reasons", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (node, image) = (start_up(scene, &upstream).await?, &upstream.images.tiny);
        let client = TestClient::new(&node, NAME)?;
        for (status, reason) in [
            (None, "public"),
            (Some(503), "stale_registry_down"),
            (Some(404), "stale_registry_down"),
            (Some(429), "stale_registry_limiting"),
        ] {
            upstream.clear_rules();
            if let Some(status) = status {
                upstream.rule(InjectionRule::new("/v2/", InjectedFault::Status(status)));
            }
            client.pull(image).await?;
            let ended = wait::until("the pull to end", async || {
                let latest = node.pulls().await.ok()?.items.into_iter().next()?;
                (latest.outcome.as_str() != "running").then_some(latest)
            });
            let latest = ended.await?;
            ensure!(latest.resolution == reason, "{status:?}: {latest:?}");
        }
        Ok(())
    });
}

// The doctor also probes the built-in registries, so it needs a network of its own.
#[test]
#[ignore = "./test extended: needs isolation"]
fn the_doctors_probe_of_an_unreachable_docker_hub_is_no_failed_read() {
    scene::run("outage_doctor", async |scene| {
        let hub = MockRegistry::with_quirk(|_, _| MockResponse::refusal(503));
        let settings =
            up_settings_at(scene, &hub.server.url())?.upstream("docker.io", &hub.server.url());
        let node = Darner::start(scene, "up", "up", &settings).await?;
        let listen = format!("registry.listen={}", node.address("registry")?);
        let mut command = darner::command()?;
        command.args(["doctor", "mirror", "--set", &listen, "--root"]);
        command.arg(scene.make_directory("root")?);
        let output = process::finish(command).await?;
        let printed = String::from_utf8_lossy(&output.stdout);
        ensure!(printed.contains("not tried"), "{printed}");
        let metrics = node.metrics().await?;
        ensure!(
            metrics.sum("darner_upstream_errors_total", "") == 0.0,
            "{}",
            metrics.text
        );
        Ok(())
    });
}
