//! Private blobs travel through the swarm: each leaves the registry once, and no credential leaves
//! its node.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::{SOURCE, TestClient};
use darner_e2e::cluster::{TestCluster, mirror_settings, seeds};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::quirks::cluster::{LyingScheduler, SchedulerLie};
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, NAME, TestUpstream, TestUpstreamAuth,
};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_mock::MockRegistry;
use darner_proto::scheduler::NodeMessage;
use futures_util::future::try_join_all;
use http::Method;

const TOKEN_PREFIX: &str = "canary-of-a-client";
const PASSWORD: &str = "canary-password-of-a-caller";
/// `alice:canary-password-of-a-caller`.
const BASIC: &str = "Basic YWxpY2U6Y2FuYXJ5LXBhc3N3b3JkLW9mLWEtY2FsbGVy";

fn token(number: usize) -> String {
    format!("{TOKEN_PREFIX}-{number}")
}

/// Accepts the tokens with these numbers for the image.
fn allow(upstream: &TestUpstream, image: &TestImage, numbers: impl IntoIterator<Item = usize>) {
    let entry = |number| (image.repository.clone(), token(number));
    upstream.guard(TestUpstreamAuth::Tokens(
        numbers.into_iter().map(entry).collect(),
    ));
}

/// A client for each mirror, with a token of its own.
fn clients(cluster: &TestCluster) -> Result<Vec<TestClient>> {
    let clients = cluster.clients()?.into_iter().enumerate();
    Ok(clients
        .map(|(number, client)| client.with_token(&token(number)))
        .collect())
}

async fn pull_all(clients: &[TestClient], image: &TestImage) -> Result<()> {
    try_join_all(clients.iter().map(|client| client.pull(image)))
        .await
        .map(drop)
}

/// A cluster with a node for each of `roles`, whose settings `change` has changed.
async fn start(
    scene: &Scene,
    upstream: &TestUpstream,
    roles: &[&str],
    change: impl Fn(usize, TestSettings) -> TestSettings,
) -> Result<TestCluster> {
    let names: Vec<_> = (0..)
        .zip(roles)
        .map(|(number, role)| format!("{role}-{number}"))
        .collect();
    let number = |name: &str| names.iter().take_while(|other| *other != name).count();
    TestCluster::builder(scene, seeds(0))
        .nodes(&names)
        .upstream(upstream)
        .settings(|name, settings| change(number(name), settings))
        .start()
        .await
}

async fn from_peers(nodes: &[Darner]) -> Result<f64> {
    let metrics = try_join_all(nodes.iter().map(Darner::metrics)).await?;
    let fetched = metrics
        .iter()
        .map(|one| one.sum("darner_fetched_bytes_total", "source=\"peer\""));
    Ok(fetched.sum())
}

async fn until_stored(client: &TestClient, path: &str) -> Result<()> {
    wait::until("the blob to be stored", async || {
        let response = client.range(path, "0-0").await.ok()?;
        (response.header(SOURCE).ok()? == "store").then_some(())
    })
    .await
}

#[test]
fn mirrors_pass_on_a_private_image_and_tell_seeds_and_schedulers_nothing() {
    scene::run("private_once", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(4)).await?;
        let image = &upstream.images.middle;
        allow(&upstream, image, 0..4);
        let clients = clients(&cluster)?;
        pull_all(&clients[..3], image).await?;
        upstream.check_read_once(image)?;
        let passed_on = from_peers(&cluster.mirrors).await? / image.bytes() as f64;
        ensure!(passed_on > 1.9, "{passed_on} copies from peers");
        for blob in &image.blobs {
            until_stored(&clients[0], &image.blob_path(blob)).await?;
        }
        for client in &clients {
            let refused = client
                .with_token("none")
                .get(&image.blob_path(image.largest()?))
                .await?;
            ensure!(refused.status == 401, "{}", refused.describe());
        }

        // A restarted holder has no credential, and derives the keys from its own bytes.
        for mirror in &mut cluster.mirrors[1..3] {
            mirror.stop().await?;
        }
        let scheduler = &cluster.scheduler;
        let holdings = async |nodes| {
            darner_e2e::cluster::wait_for_nodes(scheduler, nodes).await?;
            scheduler
                .metrics()
                .await?
                .require("darner_scheduler_holdings")
        };
        let before = holdings(3).await?;
        cluster.mirrors[0].stop().await?;
        ensure!(holdings(2).await? < before);
        cluster.mirrors[0].restart().await?;
        wait::until("the holder to announce its layers again", async || {
            holdings(3).await.ok().filter(|now| *now >= before)
        })
        .await?;
        clients[3].pull(image).await?;
        upstream.check_read_once(image)?;

        let seed = cluster.seeds[0].metrics().await?;
        ensure!(seed.require("darner_store_blobs")? == 0.0);
        scene.check_no_secrets_in("", &[TOKEN_PREFIX])
    });
}

#[test]
fn a_search_for_a_public_copy_in_an_outage_tells_the_scheduler_no_private_digest() {
    scene::run("private_search", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let scheduler = LyingScheduler::start(SchedulerLie::Nothing).await?;
        let settings = mirror_settings(scene, &upstream, "mirror")?;
        let mirror = scheduler.add_mirror(scene, "mirror", settings).await?;
        upstream.off();
        let image = &upstream.images.middle;
        let layer = image.largest()?;
        let client = TestClient::new(&mirror, NAME)?.with_token(&token(0));
        let response = client.get(&image.blob_path(layer)).await?;
        ensure!(response.status != 200);
        let messages = scheduler.received();
        let has_searched = messages
            .iter()
            .any(|one| matches!(one, NodeMessage::Find { .. }));
        let text = format!("{messages:?}");
        ensure!(has_searched, "{text}");
        ensure!(!text.contains(&layer.digest.to_string()), "{text}");
        ensure!(!text.contains(&image.repository), "{text}");
        Ok(())
    });
}

#[test]
fn a_registry_with_passwords_and_a_broken_head_sends_an_image_once() {
    scene::run("private_passwords", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let cluster = start(scene, &upstream, &["mirror"; 3], |_, settings| {
            settings.set("log.filter", "trace")
        })
        .await?;
        let clients = cluster.clients()?;
        let alice: Vec<_> = clients
            .iter()
            .map(|one| one.with_credentials("alice", PASSWORD))
            .collect();
        for (image, status) in [
            (&upstream.images.middle, 403),
            (&upstream.images.multi, 401),
        ] {
            upstream.clear_rules();
            upstream.rule(
                InjectionRule::new("/blobs/", InjectedFault::Status(status)).method(Method::HEAD),
            );
            upstream.rule(InjectionRule::new("/blobs/", InjectedFault::Redirect));
            pull_all(&alice, image).await?;
            let path = image.blob_path(image.largest()?);
            let refused = clients[0]
                .with_credentials("alice", "wrong")
                .get(&path)
                .await?;
            ensure!(refused.status == 401, "{}", refused.describe());
        }
        upstream.check_read_once(&upstream.images.middle)?;
        ensure!(
            cluster.mirrors[0].output().contains("\"TRACE\""),
            "trace logging is off"
        );
        scene.check_no_secrets_in("", &[PASSWORD, &BASIC[6..]])
    });
}

#[test]
fn one_setting_keeps_private_content_on_its_node() {
    scene::run("private_kept", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = start(scene, &upstream, &["mirror"; 3], |number, settings| {
            settings.of_upstream("keep_private_on_node", number != 1)
        })
        .await?;
        let image = &upstream.images.middle;
        allow(&upstream, image, 0..3);
        // The first does not send to the second, and the third does not ask it.
        for client in clients(&cluster)? {
            client.pull(image).await?;
        }
        let ratio = upstream.request_log().ratio(image);
        ensure!((ratio - 3.0).abs() < 0.01, "{ratio}");
        Ok(())
    });
}

/// Waits until upstream has sent 4 MiB of the image.
async fn until_under_way(upstream: &TestUpstream, image: &TestImage) -> Result<()> {
    wait::until_true("the download to be under way", || {
        upstream.request_log().blob_bytes(image) > 4 << 20
    })
    .await
}

#[test]
fn a_download_outlives_the_credentials_of_all_its_clients() {
    scene::run("private_expired", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(2)).await?;
        let image = &upstream.images.big;
        let (layer, clients) = (image.largest()?, clients(&cluster)?);
        allow(&upstream, image, 0..2);
        upstream.throttle(Some(4 << 20));
        let pulls = try_join_all(clients.iter().map(|client| client.blob(image, layer)));
        let expire = async {
            until_under_way(&upstream, image).await?;
            allow(&upstream, image, []);
            anyhow::Ok(())
        };
        let (pulls, ()) = tokio::try_join!(pulls, expire)?;
        ensure!(pulls.iter().all(|pull| pull.cuts == 0), "{pulls:?}");
        let sent = upstream.request_log().blob_bytes(image);
        ensure!(
            sent < layer.size + (1 << 20),
            "{}",
            upstream.request_log().describe()
        );
        Ok(())
    });
}

#[test]
fn a_download_outlives_its_reader_and_the_revocation_of_the_next() {
    scene::run("private_reader_dies", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(4)).await?;
        let image = &upstream.images.middle;
        let (layer, clients) = (image.largest()?, clients(&cluster)?);
        allow(&upstream, image, 0..4);
        upstream.throttle(Some(2 << 20));
        // The download goes on after this request.
        clients[0].range(&image.blob_path(layer), "0-0").await?;
        let (reader, others) = cluster.mirrors.split_first_mut().context("no mirror")?;
        let pulls = try_join_all(clients[1..].iter().map(|client| client.blob(image, layer)));
        let fail = async {
            for other in others.iter() {
                wait::until("a piece from a peer", async || {
                    (from_peers(std::slice::from_ref(other)).await.ok()? > 0.0).then_some(())
                })
                .await?;
            }
            allow(&upstream, image, [3]);
            reader.kill()?;
            tokio::time::sleep(Duration::from_millis(100)).await;
            upstream.throttle(None);
            anyhow::Ok(())
        };
        let (pulls, ()) = tokio::try_join!(pulls, fail)?;
        ensure!(pulls.iter().all(|pull| pull.cuts == 0), "{pulls:?}");
        Ok(())
    });
}

#[test]
fn nodes_without_room_get_a_private_layer_from_one_that_has_room() {
    for helper in ["seed", "mirror"] {
        scene::run(&format!("private_no_room_{helper}"), async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
            let password = scene.path("password");
            std::fs::write(&password, PASSWORD)?;
            let roles = [helper, "mirror", "mirror"];
            let cluster = start(scene, &upstream, &roles, |number, settings| match number {
                0 if helper == "seed" => settings
                    .of_upstream("username", "alice")
                    .of_upstream("password_file", password.display().to_string()),
                0 => settings,
                _ => settings.set("store.private_capacity", "8 MiB"),
            })
            .await?;
            let image = &upstream.images.middle;
            let (layer, clients) = (image.largest()?, cluster.clients()?);
            let pulls = clients.iter().map(async |client| {
                client
                    .with_credentials("alice", PASSWORD)
                    .blob(image, layer)
                    .await
            });
            try_join_all(pulls).await?;
            let sent = upstream.request_log().blob_bytes(image);
            ensure!(
                sent < layer.size + (1 << 20),
                "{}",
                upstream.request_log().describe()
            );
            Ok(())
        });
    }
}

#[test]
fn a_layer_that_is_there_already_is_not_read_again() {
    scene::run("private_held", async |scene| {
        const SIZE: usize = 1 << 20;
        let (upstream, registry) = (TestUpstream::start(scene).await?, MockRegistry::start());
        let cluster = start(scene, &upstream, &["mirror"; 2], |_, settings| {
            settings.upstream("other.test", &registry.server.url())
        })
        .await?;
        let base = registry.image("base", SIZE).layer;
        registry.image("app", SIZE);
        let shared = registry.image("team/a", SIZE + 1).layer;
        registry.image("team/b", SIZE + 1);
        for repository in ["app", "team/a", "team/b"] {
            registry.make_private(repository);
        }
        let client = |number: usize| TestClient::new(&cluster.mirrors[number], "other.test");
        let (first, second) = (client(0)?, client(1)?.with_token("good"));
        let source = async |client: &TestClient, path: String| {
            let response = client.get(&path).await?;
            ensure!(response.status == 200, "{}", response.describe());
            let source = response.header(SOURCE)?.to_owned();
            until_stored(client, &path).await.map(|()| source)
        };
        source(&first, format!("base/blobs/{base}")).await?;
        let refused = first.get(&format!("app/blobs/{base}")).await?;
        ensure!(refused.status == 401, "{}", refused.describe());
        let first = first.with_token("good");
        ensure!(source(&first, format!("app/blobs/{base}")).await? == "store");
        ensure!(
            registry.asked("GET /v2/app/blobs/") == 2,
            "only the refusal and the check of access"
        );
        // The registry must confirm that the repository has the layer.
        let missing = first.get(&format!("team/a/blobs/{base}")).await?;
        ensure!(missing.status == 404, "{}", missing.describe());

        ensure!(source(&first, format!("team/a/blobs/{shared}")).await? == "upstream");
        ensure!(source(&second, format!("team/b/blobs/{shared}")).await? == "peer");
        Ok(())
    });
}
