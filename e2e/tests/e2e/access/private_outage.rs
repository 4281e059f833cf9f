//! Private content while its registry is down: a recent grant lasts an hour for digests, and other
//! clients cannot even learn whether the content is cached.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::{SOURCE, TestClient};
use darner_e2e::clients::runtime::{PASSWORD, PASSWORD_HASH, USER};
use darner_e2e::cluster::clock::Clock;
use darner_e2e::cluster::{TestCluster, seeds, up_settings};
use darner_e2e::darner::{self, Darner};
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::distribution::{DistributionRegistry, RegistryAccess};
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, NAME, TestUpstream, TestUpstreamAuth,
};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_e2e::wait::check_time;
use darner_proto::digest::Digest;
use futures_util::future::try_join_all;
use http::Method;
use serde_json::Value;
use tokio::time::Instant;

const ALICE: &str = "canary-of-alice-5ecre7";
const BOB: &str = "canary-of-bob-5ecre7";
const MINUTE: Duration = Duration::from_secs(60);

/// A registry that itself asks for a password.
async fn with_passwords(scene: &Scene) -> Result<TestUpstream> {
    let users = scene.path("htpasswd");
    std::fs::write(&users, format!("{USER}:{PASSWORD_HASH}\n"))?;
    let access = RegistryAccess::Password(users);
    let registry = DistributionRegistry::with_images(scene, "registry-password", &access).await?;
    TestUpstream::in_front_of(scene, registry).await
}

/// A registry of two tenants: each has a token for one image.
async fn with_tokens(scene: &Scene) -> Result<TestUpstream> {
    let upstream = TestUpstream::start(scene).await?;
    let entry = |image: &TestImage, token: &str| (image.repository.clone(), token.to_owned());
    let images = scene.images();
    let tokens = vec![entry(&images.multi, ALICE), entry(&images.tiny, BOB)];
    upstream.guard(TestUpstreamAuth::Tokens(tokens));
    Ok(upstream)
}

/// A rule that matches every request.
fn rule_for_all(fault: InjectedFault) -> InjectionRule {
    InjectionRule::new("/v2/", fault).before_auth()
}

/// The path of the image's tag.
fn path_of(image: &TestImage) -> String {
    format!("{}/manifests/{}", image.repository, image.tag)
}

/// The status, the headers and the error's code. The text names the cause, which is a timeout on a
/// busy machine. The simulated histories compare that too.
async fn refusal(client: &TestClient, method: &Method, path: &str) -> Result<String> {
    let response = client.request(method.clone(), path).send().await?;
    let status = response.status();
    let mut headers: Vec<_> = response
        .headers()
        .iter()
        .filter(|(name, _)| !["date", "content-length"].contains(&name.as_str()))
        .map(|(name, value)| format!("{name}: {value:?}"))
        .collect();
    headers.sort();
    let body = serde_json::from_slice(&response.bytes().await?).unwrap_or(Value::Null);
    Ok(format!(
        "{status} {headers:?} {}",
        body["errors"][0]["code"]
    ))
}

/// Checks that these clients get the same error for a cached image as for an uncached one.
async fn check_reveals_nothing(held: &TestImage, strangers: &[TestClient]) -> Result<()> {
    let repository = &held.repository;
    let (digest, blob) = (&held.digest, &held.largest()?.digest);
    let unknown = Digest::sha256(b"held by nobody");
    let mut checks = Vec::new();
    for stranger in strangers {
        for (cached_path, unknown_path) in [
            (tag_path(&held.tag), tag_path("unknown")),
            (
                format!("manifests/{digest}"),
                format!("manifests/{unknown}"),
            ),
            (format!("blobs/{blob}"), format!("blobs/{unknown}")),
        ] {
            for method in [Method::GET, Method::HEAD] {
                let paths = [
                    format!("{repository}/{cached_path}"),
                    format!("{repository}/{unknown_path}"),
                    format!("test/never-heard-of/{cached_path}"),
                    format!("test/never-heard-of/{unknown_path}"),
                ];
                checks.push(async move {
                    let ask = |at: usize| refusal(stranger, &method, &paths[at]);
                    // The challenges that follow a runtime's `HEAD` end after ten seconds, perhaps
                    // between two of these requests.
                    let before = ask(1).await?;
                    let responses = try_join_all([0, 2, 3].map(ask)).await?;
                    let cached = &responses[0];
                    let is_same = *cached == before || *cached == ask(1).await?;
                    // A client without a password gets a challenge, as from the registry.
                    let is_refused = ["503 ", "404 ", "401 "]
                        .iter()
                        .any(|status| cached.starts_with(status));
                    // The mirror repeats the challenge of any repository that a client has asked
                    // for.
                    let is_same_elsewhere =
                        cached.contains("Bearer realm") || responses.iter().all(|it| it == cached);
                    ensure!(
                        is_refused && is_same && is_same_elsewhere,
                        "{method} {paths:?}: {responses:#?}, after {before}"
                    );
                    Ok(())
                });
            }
        }
    }
    try_join_all(checks).await.map(drop)
}

fn tag_path(tag: &str) -> String {
    format!("manifests/{tag}")
}

/// Checks that a client with a grant gets the whole image by digest. Another node may have seen the
/// tag move, so that fails.
async fn check_served(client: &TestClient, image: &TestImage) -> Result<()> {
    let response = client.get(&path_of(image)).await?;
    ensure!(
        [429, 503].contains(&response.status),
        "{}",
        response.describe()
    );
    client.pull_by_digest(image).await?;
    let by_digest = format!("{}/manifests/{}", image.repository, image.digest);
    let response = client.get(&by_digest).await?;
    ensure!(
        !response.headers.contains_key("warning"),
        "{}",
        response.describe()
    );
    let response = client
        .range(&image.blob_path(image.largest()?), "5-14")
        .await?;
    let part = response.status == 206 && response.body.len() == 10;
    ensure!(
        part && response.header(SOURCE)? == "store",
        "{}",
        response.describe()
    );
    Ok(())
}

/// One client with valid credentials, and several without.
struct Callers {
    alice: TestClient,
    strangers: Vec<TestClient>,
}

/// Checks which clients a mirror of `upstream` still serves during an outage.
async fn check_outage_access(
    scene: &Scene,
    mut upstream: TestUpstream,
    callers: impl Fn(&TestClient) -> Callers,
) -> Result<()> {
    let mut up = Darner::start(scene, "up", "up", &up_settings(scene, &upstream)?).await?;
    let image = scene.images().multi.clone();
    let Callers { alice, strangers } = callers(&TestClient::new(&up, NAME)?);
    alice.pull(&image).await?;
    upstream.check_read_once(&image)?;
    upstream.rule(rule_for_all(InjectedFault::Status(502)));
    check_served(&alice, &image).await.context("502")?;
    check_reveals_nothing(&image, &strangers)
        .await
        .context("502")?;
    // A refusal is not an outage: it revokes the grant.
    upstream.clear_rules();
    upstream.rule(rule_for_all(InjectedFault::Status(403)));
    wait::until("the registry is asked again", async || {
        let refused = alice.get(&path_of(&image)).await.ok()?;
        (refused.status == 403).then_some(())
    })
    .await?;
    upstream.off();
    let revoked = std::slice::from_ref(&alice);
    check_reveals_nothing(&image, revoked)
        .await
        .context("refused before")?;
    upstream.on().await?;
    upstream.clear_rules();
    alice.pull(&image).await?;
    upstream.off();
    check_served(&alice, &image).await.context("off")?;
    check_reveals_nothing(&image, &strangers)
        .await
        .context("off")?;
    upstream.on().await?;
    upstream.rule(rule_for_all(InjectedFault::Status(429)));
    check_served(&alice, &image).await.context("429")?;
    check_reveals_nothing(&image, &strangers)
        .await
        .context("429")?;
    upstream.check_read_once(&image)?;
    // Grants are kept only in memory.
    upstream.off();
    up.stop().await?;
    up.restart().await?;
    let Callers { alice, .. } = callers(&TestClient::new(&up, NAME)?);
    check_reveals_nothing(&image, &[alice])
        .await
        .context("started again")
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn in_an_outage_only_the_right_password_gets_cached_content() {
    scene::run("away_passwords", async |scene| {
        let upstream = with_passwords(scene).await?;
        let callers = |client: &TestClient| Callers {
            alice: client.with_credentials(USER, PASSWORD),
            strangers: vec![
                client.clone(),
                client.with_credentials(USER, "wrong"),
                client.with_credentials("bob", PASSWORD),
            ],
        };
        check_outage_access(scene, upstream, callers).await
    });
}

#[test]
fn in_an_outage_only_the_right_tenants_token_gets_cached_content() {
    scene::run("away_tokens", async |scene| {
        let upstream = with_tokens(scene).await?;
        let callers = |client: &TestClient| Callers {
            alice: client.with_token(ALICE),
            strangers: vec![
                client.clone(),
                client.with_token(BOB),
                client.with_token("wrong"),
            ],
        };
        check_outage_access(scene, upstream, callers).await
    });
}

/// A mirror whose clock can be set forward.
async fn start_with_clock(scene: &Scene, upstream: &TestUpstream) -> Result<(Darner, Clock)> {
    let clock = Clock::new(scene, "up")?;
    let mut command = darner::command()?;
    clock.apply_to(&mut command);
    let settings = up_settings(scene, upstream)?;
    let up = Darner::start_by(scene, "up", "up", &settings, command).await?;
    Ok((up, clock))
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn a_grant_expires_after_an_hour() {
    scene::run("away_hour", async |scene| {
        let mut upstream = with_passwords(scene).await?;
        let (up, clock) = start_with_clock(scene, &upstream).await?;
        let image = scene.images().multi.clone();
        // Use new clients: after the clock jumps, old connections count as idle.
        let clients_at = |minutes: u32| -> Result<[TestClient; 2]> {
            clock.set_ahead(minutes * MINUTE)?;
            let stranger = TestClient::new(&up, NAME)?;
            Ok([stranger.with_credentials(USER, PASSWORD), stranger])
        };
        clients_at(0)?[0].pull(&image).await?;
        // A request by digest is not revalidated for five minutes.
        let blob = image.blob_path(image.largest()?);
        for (minutes, expected) in [(4, 0), (6, 1), (8, 0)] {
            let before = upstream.request_log().count();
            let response = clients_at(minutes)?[0].get(&blob).await?;
            ensure!(response.status == 200, "{}", response.describe());
            let requests = upstream.request_log().requests();
            let mut authenticated = requests[before..].to_vec();
            authenticated.retain(|request| request.authorization.is_some());
            ensure!(
                authenticated.len() == expected,
                "{minutes}: {authenticated:?}"
            );
        }
        // The tag's grant dates from minute zero, and the blob's from minute six.
        upstream.off();
        for minutes in [10, 12, 55] {
            let [alice, stranger] = clients_at(minutes)?;
            let what = || format!("{minutes} minutes");
            check_served(&alice, &image).await.with_context(what)?;
            check_reveals_nothing(&image, &[stranger])
                .await
                .with_context(what)?;
        }
        for minutes in [67, 24 * 60] {
            let callers = clients_at(minutes)?;
            let what = || format!("{minutes} minutes");
            check_reveals_nothing(&image, &callers)
                .await
                .with_context(what)?;
        }
        // The content is still cached for clients that the registry authorises.
        upstream.on().await?;
        // The 416 of a check has an error text as its body.
        let reads = || {
            let requests = image
                .blobs
                .iter()
                .flat_map(|blob| upstream.request_log().of_blob(&blob.digest));
            requests
                .filter(|request| matches!(request.status, 200 | 206))
                .count()
        };
        let before = reads();
        let [alice, stranger] = clients_at(24 * 60 + 1)?;
        alice.pull(&image).await?;
        ensure!(reads() == before, "{}", upstream.request_log().describe());
        let refused = stranger.get(&blob).await?;
        ensure!(refused.status == 401, "{}", refused.describe());
        Ok(())
    });
}

#[test]
fn in_an_outage_a_node_gets_no_layer_that_the_registry_has_not_shown_it() {
    scene::run("away_nodes", async |scene| {
        let mut upstream = with_tokens(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(3)).await?;
        let image = scene.images().multi.clone();
        let clients = cluster.clients()?;
        let [first, second, third] = [0, 1, 2].map(|number| clients[number].with_token(ALICE));
        first.pull(&image).await?;
        // Only this image's manifests have been requested.
        for manifest in &image.manifests {
            let path = format!("{}/manifests/{}", image.repository, manifest.digest);
            let response = second.get(&path).await?;
            ensure!(response.status == 200, "{}", response.describe());
        }
        upstream.off();
        check_served(&first, &image)
            .await
            .context("where it was pulled")?;
        let response = second.get(&image.blob_path(image.largest()?)).await?;
        ensure!(response.status == 404, "{}", response.describe());
        check_reveals_nothing(&image, &[third])
            .await
            .context("a node that never asked")?;
        let others = [clients[0].with_token(BOB), clients[1].clone()];
        check_reveals_nothing(&image, &others)
            .await
            .context("others")
    });
}

mod timed {
    use super::*;

    #[test]
    fn a_silent_registry_costs_one_timeout_for_each_tag() {
        scene::run("away_silent", async |scene| {
            let upstream = with_tokens(scene).await?;
            let (up, clock) = start_with_clock(scene, &upstream).await?;
            let image = scene.images().multi.clone();
            TestClient::new(&up, NAME)?
                .with_token(ALICE)
                .pull(&image)
                .await?;
            // Late enough that everything must be revalidated.
            clock.set_ahead(10 * MINUTE)?;
            let stranger = TestClient::new(&up, NAME)?;
            let alice = stranger.with_token(ALICE);
            upstream.rule(rule_for_all(InjectedFault::Silent));
            check_served(&alice, &image).await?;
            // The tag has shown the silence, so no blob waits for the whole five seconds.
            let started = Instant::now();
            let blob = alice
                .range(&image.blob_path(image.largest()?), "0-9")
                .await?;
            ensure!(blob.status == 206, "{}", blob.describe());
            check_time(started.elapsed(), Duration::from_secs(5))?;
            let started = Instant::now();
            check_reveals_nothing(&image, std::slice::from_ref(&stranger)).await?;
            // `first_byte_timeout` is ten seconds, and another wait for the registry would add
            // five.
            check_time(started.elapsed(), Duration::from_secs(14))?;
            Ok(())
        });
    }
}
