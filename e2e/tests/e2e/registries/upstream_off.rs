//! Upstream is down, refuses all requests or has lost content: every node can pull what any one
//! node holds.

use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::clients::http::{HttpAnswer, TestClient};
use darner_e2e::cluster::clock::Clock;
use darner_e2e::cluster::{TestCluster, join_mirror, seeds, start_up, up_settings};
use darner_e2e::darner::{self, Darner, TestSettings};
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::upstream::{InjectedFault, InjectionRule, NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_e2e::wait::check_time;
use futures_util::future::try_join_all;
use tokio::time::Instant;

/// Only `mirror-1` holds an image; then `mirror-2` and `mirror-3` pull it.
async fn pull_from_the_one_holder(
    upstream: &mut TestUpstream,
    cluster: &TestCluster,
) -> Result<()> {
    let image = upstream.images.small.clone();
    upstream.off();
    let sent = upstream.request_log().blob_bytes(&image);
    TestClient::new(&cluster.mirrors[1], NAME)?
        .pull(&image)
        .await?;
    TestClient::new(&cluster.mirrors[2], NAME)?
        .pull_by_digest(&image)
        .await?;
    ensure!(upstream.request_log().blob_bytes(&image) == sent);
    Ok(())
}

#[test]
fn peers_pull_an_image_from_one_mirror_when_its_seed_is_down_too() {
    scene::run("off_without_the_seed", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let shape = seeds(1).mirrors(3);
        let mut cluster = TestCluster::start(scene, &upstream, shape).await?;
        TestClient::new(&cluster.mirrors[0], NAME)?
            .pull(&upstream.images.small)
            .await?;
        // Without the seed, two mirrors must know the tag.
        let path = format!(
            "{}/manifests/{}",
            upstream.images.small.repository, upstream.images.small.tag
        );
        ensure!(
            TestClient::new(&cluster.mirrors[2], NAME)?
                .head(&path)
                .await?
                .status
                == 200
        );
        cluster.seeds[0].kill()?;
        pull_from_the_one_holder(&mut upstream, &cluster).await
    });
}

#[test]
fn a_tag_resolves_after_the_seed_that_resolved_it_is_down() {
    scene::run("off_without_the_owner", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let mut cluster = TestCluster::start(scene, &upstream, seeds(2).mirrors(1)).await?;
        let image = upstream.images.small.clone();
        TestClient::new(&cluster.mirrors[0], NAME)?
            .pull(&image)
            .await?;
        let manifest_requests = cluster.seeds.iter().map(async |seed| {
            let metrics = seed.metrics().await?;
            Ok::<_, anyhow::Error>(metrics.sum("darner_upstream_requests_total", "manifest"))
        });
        let manifest_requests = try_join_all(manifest_requests).await?;
        let owner = usize::from(manifest_requests[1] > manifest_requests[0]);
        // The other seed learns the tag a moment later, and stores its manifest.
        let other = TestClient::new(&cluster.seeds[1 - owner], NAME)?;
        wait::until("the other seed to know the tag", async || {
            let known = get_by_tag(&other, &image).await.ok()?;
            (known.header("x-darner-source").ok()? == "store").then_some(())
        })
        .await?;
        let metrics = cluster.seeds[1 - owner].metrics().await?;
        ensure!(
            metrics.sum("darner_upstream_requests_total", "manifest") == 0.0,
            "the other seed sent a request upstream"
        );
        cluster.seeds[owner].kill()?;
        upstream.off();
        let late = join_mirror(scene, &upstream, &cluster.manager, "late").await?;
        TestClient::new(&late, NAME)?.pull(&image).await.map(drop)
    });
}

#[test]
fn peers_pull_an_image_from_one_mirror_in_a_cluster_without_seeds() {
    scene::run("off_without_seeds", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let shape = seeds(0).mirrors(3);
        let cluster = TestCluster::start(scene, &upstream, shape).await?;
        TestClient::new(&cluster.mirrors[0], NAME)?
            .pull(&upstream.images.small)
            .await?;
        pull_from_the_one_holder(&mut upstream, &cluster).await
    });
}

/// Only the first mirror has asked the registry for these tags.
#[test]
fn mirrors_without_seeds_share_their_tags_behind_a_maintenance_page() {
    scene::run("off_maintenance", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(4)).await?;
        let images = &upstream.images;
        let images = [&images.tiny, &images.small, &images.multi];
        let pull_all = async |mirror| {
            for image in images {
                TestClient::new(mirror, NAME)?.pull(image).await?;
            }
            anyhow::Ok(())
        };
        pull_all(&cluster.mirrors[0]).await?;
        upstream.rule(InjectionRule::new("/v2/", InjectedFault::Status(200)));
        try_join_all(cluster.mirrors[1..].iter().map(pull_all))
            .await
            .map(drop)
    });
}

#[test]
fn a_restarted_mirror_serves_its_cache_without_other_nodes() {
    scene::run("off_after_a_restart", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let mut up = start_up(scene, &upstream).await?;
        let image = upstream.images.multi.clone();
        TestClient::new(&up, NAME)?.pull(&image).await?;
        up.stop().await?;
        upstream.off();
        up.restart().await?;
        let client = TestClient::new(&up, NAME)?;
        client.pull(&image).await?;
        client.pull_by_digest(&image).await?;
        let unknown = client.get("test/never-pulled/manifests/v1").await?;
        ensure!(unknown.status == 503, "{}", unknown.describe());
        Ok(())
    });
}

const MINUTE: Duration = Duration::from_secs(60);

/// Starts `darner up` with an adjustable clock.
async fn start_with_clock(
    scene: &Scene,
    name: &str,
    settings: &TestSettings,
    clock: &Clock,
) -> Result<Darner> {
    let mut command = darner::command()?;
    clock.apply_to(&mut command);
    Darner::start_by(scene, name, "up", settings, command).await
}

async fn get_by_tag(client: &TestClient, image: &TestImage) -> Result<HttpAnswer> {
    let path = format!("{}/manifests/{}", image.repository, image.tag);
    client.get(&path).await
}

#[test]
#[ignore = "./test extended: needs faketime"]
fn a_registry_that_refuses_all_requests_counts_as_down() {
    scene::run("off_refusing", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let clock = Clock::new(scene, "up")?;
        let settings = up_settings(scene, &upstream)?.of_upstream("public_registry", true);
        let up = start_with_clock(scene, "up", &settings, &clock).await?;
        // Use a new client each time: connections time out when the clock jumps.
        let client = || TestClient::new(&up, NAME);
        let images = [&upstream.images.multi, &upstream.images.tiny];
        for image in images {
            client()?.pull(image).await?;
        }
        // Everything must now be revalidated.
        clock.set_ahead(11 * MINUTE)?;
        upstream.rule(InjectionRule::new("/v2/", InjectedFault::Status(401)));
        for image in images {
            client()?.pull(image).await?;
            let stale = get_by_tag(&client()?, image).await?;
            ensure!(stale.header("warning")?.starts_with("299 "));
        }
        // The registry recovers, and one of the images is now private.
        upstream.clear_rules();
        clock.set_ahead(22 * MINUTE)?;
        let path = format!("/{}/", images[0].repository);
        upstream.rule(InjectionRule::new(path, InjectedFault::Status(401)));
        let private = get_by_tag(&client()?, images[0]).await?;
        ensure!(private.status == 401, "{}", private.describe());
        client()?.pull(images[1]).await.map(drop)
    });
}

/// The simulated histories have the other cases of an aged cluster.
#[test]
#[ignore = "./test extended: needs faketime"]
fn renewals_keep_an_image_ready_for_an_outage_days_after_its_pull() {
    scene::run("off_aged", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let clock = Clock::new(scene, "up")?;
        let filter = "info,darner_mirror_content::renewals=debug";
        let settings = up_settings(scene, &upstream)?.set("log.filter", filter);
        let up = start_with_clock(scene, "up", &settings, &clock).await?;
        let image = upstream.images.tiny.clone();
        TestClient::new(&up, NAME)?.pull(&image).await?;
        let hour = 60 * MINUTE;
        let renewals = || up.output().matches(r#""outcome":"Exists"#).count();
        let before = renewals();
        clock.set_ahead(60 * hour)?;
        wait::until("a renewal", async || {
            // A process notices the new time only when something wakes it.
            up.admin("/healthz").await.ok()?;
            (renewals() > before).then_some(())
        })
        .await?;
        upstream.off();
        clock.set_ahead((60 + 17) * hour)?;
        TestClient::new(&up, NAME)?.pull(&image).await.map(drop)
    });
}

#[test]
#[ignore = "./test extended: needs faketime"]
fn an_image_that_upstream_has_lost_is_kept_for_a_time() {
    scene::run("off_removed", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let clock = Clock::new(scene, "up")?;
        let settings = up_settings(scene, &upstream)?.of_upstream("keep_removed", "1h");
        let mut up = start_with_clock(scene, "up", &settings, &clock).await?;
        let image = &upstream.images.multi;
        TestClient::new(&up, NAME)?.pull(image).await?;
        up.stop().await?;
        // With a 404 for `/v2/` too, the registry would count as down.
        upstream.rule(InjectionRule::new("/v2/test/", InjectedFault::Status(404)));
        clock.set_ahead(50 * MINUTE)?;
        let up = start_with_clock(scene, "up-again", &settings, &clock).await?;
        let client = || TestClient::new(&up, NAME);
        client()?.pull(image).await?;
        let retained = get_by_tag(&client()?, image).await?;
        ensure!(retained.header("warning")?.contains("has removed this"));
        clock.set_ahead(61 * MINUTE)?;
        let gone = get_by_tag(&client()?, image).await?;
        ensure!(gone.status == 404, "{}", gone.describe());
        Ok(())
    });
}

#[test]
fn referrers_are_held_on_any_node_and_across_a_restart() {
    scene::run("off_referrers", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let mut cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(2)).await?;
        let (image, clients) = (&upstream.images.tiny.clone(), cluster.clients()?);
        let path = |subject| format!("{}/referrers/{subject}", image.repository);
        clients[0].pull(image).await?;
        let list = clients[0].get(&path(image.digest)).await?;
        ensure!(list.status == 200, "{}", list.describe());
        upstream.off();
        cluster.seeds[0].stop().await?;
        cluster.seeds[0].restart().await?;
        cluster.wait_for_nodes().await?;
        let held = clients[1].get(&path(image.digest)).await?;
        ensure!(
            held.body == list.body && held.header("warning").is_ok(),
            "{}",
            held.describe()
        );
        ensure!(clients[1].get(&path(image.largest()?.digest)).await?.status == 503);
        Ok(())
    });
}

mod timed {
    use darner_proto::timeouts;

    use super::*;

    #[test]
    fn a_silent_registry_costs_one_timeout_for_each_tag() {
        scene::run("off_silent", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let clock = Clock::new(scene, "up")?;
            let mut command = darner::command()?;
            clock.apply_to(&mut command);
            let settings = up_settings(scene, &upstream)?;
            let up = Darner::start_by(scene, "up", "up", &settings, command).await?;
            let image = &scene.images().multi;
            TestClient::new(&up, NAME)?.pull(image).await?;
            // Late enough that everything must be revalidated.
            clock.set_ahead(Duration::from_secs(660))?;
            upstream.rule(InjectionRule::new("/v2/", InjectedFault::Silent));
            let client = TestClient::new(&up, NAME)?;
            client.pull(image).await?;
            // The tag has shown the silence, so no blob waits for the whole five seconds.
            let started = Instant::now();
            let blob = client
                .range(&image.blob_path(image.largest()?), "0-9")
                .await?;
            ensure!(blob.status == 206, "{}", blob.describe());
            check_time(started.elapsed(), Duration::from_secs(5))?;
            Ok(())
        });
    }

    #[test]
    fn a_silent_registry_costs_a_new_node_one_long_wait() {
        scene::run("off_silent_cluster", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let shape = seeds(1).mirrors(3);
            let mut cluster = TestCluster::start(scene, &upstream, shape).await?;
            let image = &upstream.images.multi;
            for holder in &cluster.mirrors[..2] {
                TestClient::new(holder, NAME)?.pull(image).await?;
            }
            // Kill the seed that resolved the tag.
            cluster.seeds[0].kill()?;
            upstream.rule(InjectionRule::new("/v2/", InjectedFault::Silent));
            for wait in [timeouts::HELD_NAME, Duration::ZERO] {
                let started = Instant::now();
                TestClient::new(&cluster.mirrors[2], NAME)?
                    .pull(image)
                    .await?;
                ensure!(started.elapsed() >= wait);
                check_time(started.elapsed(), wait + 2 * timeouts::SLOW_REGISTRY)?;
            }
            Ok(())
        });
    }
}
