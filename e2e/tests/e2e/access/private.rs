//! Private content and tokens: which client gets what, and what is cached.

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::raw;
use darner_e2e::cluster::{in_plain_text, up_settings};
use darner_e2e::darner::Darner;
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, NAME, SIGNATURE, TOKEN, TestUpstream, TestUpstreamAuth,
};
use darner_e2e::scene::{self, Scene};

const USER: &str = "alice";
const PASSWORD: &str = "canary-password-of-a-caller";
/// `alice:canary-password-of-a-caller`.
const BASIC: &str = "Basic YWxpY2U6Y2FuYXJ5LXBhc3N3b3JkLW9mLWEtY2FsbGVy";

/// Starts `darner up` with trace logging.
async fn start_with_trace_log(scene: &Scene, upstream: &TestUpstream) -> Result<Darner> {
    let settings = up_settings(scene, upstream)?.set("log.filter", "trace");
    // Plain text lets the test call the piece port without a certificate.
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
    ensure!(logs.contains("\"TRACE\""), "trace logging is off");
    scene.check_no_secrets_in("data-up", secrets)
}

#[test]
fn private_content_is_cached_and_served_only_to_authorised_clients() {
    scene::run("private_basic", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let up = start_with_trace_log(scene, &upstream).await?;
        let stranger = TestClient::new(&up, NAME)?;
        let alice = stranger.with_credentials(USER, PASSWORD);
        let image = upstream.images.multi.clone();
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        let before = stranger.get(&path).await?;

        alice.pull(&image).await?;
        let first = upstream.request_log().blob_bytes(&image);
        let samples = 2048
            * image
                .blobs
                .iter()
                .filter(|blob| blob.size >= 32 << 10)
                .count() as u64;
        ensure!(
            first == image.bytes() + samples,
            "{first} of {}",
            image.bytes()
        );
        alice.pull(&image).await?;
        let second = upstream.request_log().blob_bytes(&image);
        ensure!(second == first, "it is read from upstream again");

        let refused = stranger.get(&path).await?;
        ensure!(refused.status == 401, "{}", refused.describe());
        ensure!(refused.header("www-authenticate")? == "Basic realm=\"upstream\"");
        ensure!(
            before.body == refused.body,
            "the refusal reveals that the content is cached"
        );
        for blob in &image.blobs {
            let refused = stranger.get(&image.blob_path(blob)).await?;
            ensure!(refused.status == 401, "{}", refused.describe());
        }
        check_hidden_from_peers(&up, &image).await?;

        // While upstream is down, a client with a grant is served. A client without one is asked
        // for a password and then sent upstream.
        upstream.off();
        alice
            .pull_by_digest(&image)
            .await
            .context("with upstream off")?;
        let denied = stranger.get(&path).await?;
        ensure!(denied.status == 401, "{}", denied.describe());
        ensure!(denied.header("www-authenticate")? == "Basic realm=\"upstream\"");
        let wrong = stranger.with_credentials(USER, "wrong");
        let denied = wrong.get(&path).await?;
        ensure!(denied.status == 503, "{}", denied.describe());
        let denied = wrong.get(&image.blob_path(image.largest()?)).await?;
        ensure!(denied.status == 404, "{}", denied.describe());
        check_secrecy(scene, &up, &[PASSWORD, &BASIC[6..]]).await
    });
}

/// The piece port serves neither cached private content nor content that the operator's credentials
/// could read.
async fn check_hidden_from_peers(up: &Darner, image: &TestImage) -> Result<()> {
    check_peers_get(404, up, image).await
}

/// Checks the status with which the piece port answers for the availability and the first piece of
/// each blob.
async fn check_peers_get(status: u16, up: &Darner, image: &TestImage) -> Result<()> {
    for blob in &image.blobs {
        let (digest, size) = (&blob.digest, blob.size);
        let source = format!("registry={NAME}&repository={}", image.repository);
        for target in [
            format!("/v1/tasks/{digest}/availability?size={size}&{source}"),
            format!("/v1/tasks/{digest}/pieces?want=0-0"),
        ] {
            let response = raw::request(up.address("pieces")?, "GET", &target, "").await?;
            ensure!(
                response.status == status,
                "{target}: {}",
                response.describe()
            );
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
        let settings = in_plain_text(up_settings(scene, &upstream)?)
            .of_upstream("username", USER)
            .of_upstream("password_file", file.display().to_string());
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let image = &upstream.images.tiny;
        check_hidden_from_peers(&up, image).await?;
        let sent = upstream.request_log().blob_bytes(image);
        ensure!(sent == 0, "upstream sent {sent} bytes");
        Ok(())
    });
}

#[test]
fn credentials_are_not_carried_to_the_host_a_redirect_names() {
    scene::run("private_redirect", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        upstream.rule(InjectionRule::new("/blobs/", InjectedFault::Redirect));
        let up = start_with_trace_log(scene, &upstream).await?;
        let alice = TestClient::new(&up, NAME)?.with_credentials(USER, PASSWORD);
        alice.pull(&upstream.images.multi).await?;
        check_secrecy(scene, &up, &[PASSWORD, &BASIC[6..], SIGNATURE]).await?;
        let requests = upstream.request_log().requests();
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
        let up = start_with_trace_log(scene, &upstream).await?;
        let client = TestClient::new(&up, NAME)?;
        let image = &upstream.images.small;
        client.pull(image).await?;
        let request_count = upstream.request_log().count();
        client.pull_by_digest(image).await?;
        ensure!(
            upstream.request_log().count() == request_count,
            "{}",
            upstream.request_log().describe()
        );
        check_peers_get(200, &up, image).await?;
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
fn a_token_challenge_names_the_mirror_and_the_registry() {
    scene::run("private_bearer", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(Some(BASIC.to_owned())));
        let up = start_with_trace_log(scene, &upstream).await?;
        let image = &upstream.images.tiny;
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        let refused = TestClient::new(&up, NAME)?.get(&path).await?;
        ensure!(refused.status == 401, "{}", refused.describe());
        let challenge = refused.header("www-authenticate")?;
        let realm = format!("Bearer realm=\"{}/token/{NAME}\"", up.url("registry")?);
        ensure!(challenge.starts_with(&realm), "{challenge}");
        Ok(())
    });
}
