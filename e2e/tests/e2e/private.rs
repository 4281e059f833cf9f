//! Private content and tokens: which client gets what, and what is cached.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::client::TestClient;
use darner_e2e::cluster::{in_plain_text, up_settings};
use darner_e2e::darner::Darner;
use darner_e2e::image::TestImage;
use darner_e2e::raw;
use darner_e2e::scene::{self, Scene};
use darner_e2e::upstream::{
    InjectedFault, InjectionRule, NAME, SIGNATURE, TOKEN, TestUpstream, TestUpstreamAuth,
};

const USER: &str = "alice";
const PASSWORD: &str = "canary-password-of-a-caller";
/// `alice:canary-password-of-a-caller`.
const BASIC: &str = "Basic YWxpY2U6Y2FuYXJ5LXBhc3N3b3JkLW9mLWEtY2FsbGVy";

/// `darner up` that logs all it can.
async fn start_talkative(scene: &Scene, upstream: &TestUpstream) -> Result<Darner> {
    let settings = up_settings(scene, upstream)?.set("log.filter", "trace");
    // So that its piece port can be asked without a certificate.
    let settings = in_plain_text(settings);
    Darner::start(scene, "up", "up", &settings).await
}

/// Checks that no secret is in a log at any level, a metric or a file.
async fn check_secrecy(scene: &Scene, up: &Darner, secrets: &[&str]) -> Result<()> {
    let metrics = up.metrics().await?.text;
    let logs = up.output();
    for secret in secrets {
        ensure!(!logs.contains(secret), "{secret} is in a log");
        ensure!(!metrics.contains(secret), "{secret} is in the metrics");
    }
    ensure!(logs.contains("\"TRACE\""), "not everything was logged");
    scene.holds_none_of("data-up", secrets)
}

#[test]
fn private_content_is_cached_and_served_only_to_authorised_clients() {
    scene::run("private_basic", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let up = start_talkative(scene, &upstream).await?;
        let stranger = TestClient::new(&up, NAME)?;
        let alice = stranger.with_credentials(USER, PASSWORD);
        let image = upstream.images.multi.clone();
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        let before = stranger.get(&path).await?;

        alice.pull(&image).await?;
        let first = upstream.ledger().blob_bytes(&image);
        ensure!(first == image.bytes(), "{first} of {}", image.bytes());
        alice.pull(&image).await?;
        let second = upstream.ledger().blob_bytes(&image);
        ensure!(second == first, "it is read from upstream again");

        let refused = stranger.get(&path).await?;
        ensure!(refused.status == 401, "{}", refused.describe());
        ensure!(refused.header("www-authenticate")? == "Basic realm=\"upstream\"");
        ensure!(
            before.body == refused.body,
            "what is held shows in a refusal"
        );
        for blob in &image.blobs {
            let refused = stranger.get(&image.blob_path(blob)).await?;
            ensure!(refused.status == 401, "{}", refused.describe());
        }
        no_peer_gets(&up, &image).await?;

        // While upstream is down, a client with a grant is served. A client without one is asked for a password and
        // then sent upstream.
        upstream.off();
        alice.pull(&image).await.context("with upstream off")?;
        let turned_away = stranger.get(&path).await?;
        ensure!(turned_away.status == 401, "{}", turned_away.describe());
        ensure!(turned_away.header("www-authenticate")? == "Basic realm=\"upstream\"");
        let wrong = stranger.with_credentials(USER, "wrong");
        let turned_away = wrong.get(&path).await?;
        ensure!(turned_away.status == 503, "{}", turned_away.describe());
        let turned_away = wrong.get(&image.blob_path(image.largest()?)).await?;
        ensure!(turned_away.status == 404, "{}", turned_away.describe());
        check_secrecy(scene, &up, &[PASSWORD, &BASIC[6..]]).await
    });
}

/// The piece port serves neither cached private content nor content that the operator's credentials could read.
async fn no_peer_gets(up: &Darner, image: &TestImage) -> Result<()> {
    let pieces = up.address("pieces")?;
    for blob in &image.blobs {
        let (digest, size) = (&blob.digest, blob.size);
        let source = format!("registry={NAME}&repository={}", image.repository);
        for target in [
            format!("/v1/tasks/{digest}/availability?size={size}&{source}"),
            format!("/v1/tasks/{digest}/pieces?want=0-0"),
        ] {
            let request = format!("GET {target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
            let exchange = raw::exchange(pieces, request.as_bytes());
            let answer = tokio::time::timeout(Duration::from_secs(2), exchange).await;
            let Ok(answer) = answer else {
                // A stream of what is available, on which nothing ever becomes so.
                continue;
            };
            let answer = answer?;
            let text = String::from_utf8_lossy(&answer);
            let pieces = text.starts_with("HTTP/1.1 200") && target.contains("/pieces");
            ensure!(!pieces, "{target}: {} bytes", answer.len());
        }
    }
    Ok(())
}

#[test]
fn a_member_cannot_read_private_content_with_the_operators_credentials() {
    scene::run("private_member", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let file = scene.path("password");
        std::fs::write(&file, PASSWORD)?;
        let settings = up_settings(scene, &upstream)?
            .of_upstream("username", USER)
            .of_upstream("password_file", file.display().to_string());
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let image = &upstream.images.tiny;
        no_peer_gets(&up, image).await?;
        let left = upstream.ledger().blob_bytes(image);
        ensure!(left == 0, "{left} bytes have left upstream");
        Ok(())
    });
}

#[test]
fn credentials_are_not_carried_to_the_host_a_redirect_names() {
    scene::run("private_redirect", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        upstream.rule(InjectionRule::new("/blobs/", InjectedFault::Redirect));
        let up = start_talkative(scene, &upstream).await?;
        let alice = TestClient::new(&up, NAME)?.with_credentials(USER, PASSWORD);
        alice.pull(&upstream.images.multi).await?;
        check_secrecy(scene, &up, &[PASSWORD, &BASIC[6..], SIGNATURE]).await?;
        let requests = upstream.ledger().requests();
        let redirected = requests.iter().filter(|request| request.redirected);
        let mut count = 0;
        for request in redirected {
            ensure!(request.authorization.is_none(), "{request:?}");
            count += 1;
        }
        ensure!(count > 0, "nothing was redirected");
        Ok(())
    });
}

#[test]
fn content_readable_with_an_anonymous_token_is_public_and_cached() {
    scene::run("private_anonymous_token", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(None));
        let up = start_talkative(scene, &upstream).await?;
        let client = TestClient::new(&up, NAME)?;
        let image = &upstream.images.middle;
        client.pull(image).await?;
        let asked = upstream.ledger().count();
        client.pull(image).await?;
        ensure!(
            upstream.ledger().count() == asked,
            "{}",
            upstream.ledger().describe()
        );
        check_secrecy(scene, &up, &[TOKEN]).await
    });
}

#[test]
fn the_operators_credentials_do_not_open_private_content_to_callers() {
    scene::run("private_configured", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let file = scene.path("password");
        std::fs::write(&file, format!("{PASSWORD}\n"))?;
        let settings = up_settings(scene, &upstream)?
            .set("log.filter", "trace")
            .of_upstream("username", USER)
            .of_upstream("password_file", file.display().to_string());
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let image = &upstream.images.tiny;
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        let stranger = TestClient::new(&up, NAME)?;
        let refused = stranger.get(&path).await?;
        ensure!(refused.status == 401, "{}", refused.describe());
        let alice = stranger.with_credentials(USER, PASSWORD);
        alice.pull(image).await.context("with her own password")?;
        check_secrecy(scene, &up, &[PASSWORD, &BASIC[6..]]).await
    });
}

#[test]
fn a_token_challenge_reaches_the_client_as_upstream_sent_it() {
    scene::run("private_bearer", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(Some(BASIC.to_owned())));
        let up = start_talkative(scene, &upstream).await?;
        let image = &upstream.images.tiny;
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        let refused = TestClient::new(&up, NAME)?.get(&path).await?;
        ensure!(refused.status == 401, "{}", refused.describe());
        let challenge = refused.header("www-authenticate")?;
        let realm = format!("Bearer realm=\"{}/token\"", upstream.url());
        ensure!(challenge.starts_with(&realm), "{challenge}");
        Ok(())
    });
}
