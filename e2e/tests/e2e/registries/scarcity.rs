//! Each layer leaves upstream once, also while the way to upstream is full or silent, or the stores
//! are small.

use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::cluster::{TestCluster, join_with, mirror_settings, seeds, wait_for_nodes};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use tokio::time::sleep;
use tokio::try_join;

/// Longer than a node waits for a silent reader before it probes upstream. No multiple of the 20 s
/// after which a reader repeats a stalled request: if upstream recovered at that moment, it would
/// fill the abandoned connection with megabytes.
const SCARCE_FOR: Duration = Duration::from_secs(25);

/// The same images, for the mirrors and for the seed.
async fn two_ways(scene: &Scene) -> Result<(TestUpstream, TestUpstream)> {
    try_join!(TestUpstream::start(scene), TestUpstream::start(scene))
}

/// Starts three mirrors and a seed with these settings.
async fn start(
    scene: &Scene,
    upstream: &TestUpstream,
    seed: TestSettings,
) -> Result<(TestCluster, Darner)> {
    let cluster = TestCluster::start(scene, upstream, seeds(0).mirrors(3)).await?;
    let seed = join_with(scene, &cluster.manager, seed, "seed", "seed").await?;
    wait_for_nodes(&cluster.scheduler, 4).await?;
    Ok((cluster, seed))
}

/// All mirrors pull an image, without a cut, while `beside` runs.
async fn pull_beside(
    cluster: &TestCluster,
    upstream: &TestUpstream,
    beside: impl Future<Output = Result<()>>,
) -> Result<()> {
    let (pulls, ()) = try_join!(cluster.pull_everywhere(&upstream.images.middle), beside)?;
    ensure!(pulls.iter().all(|pull| pull.cuts == 0), "{pulls:?}");
    Ok(())
}

/// A trial may waste a part of a piece.
fn check_one_copy(upstream: &TestUpstream) -> Result<()> {
    let log = upstream.request_log();
    let copies = log.ratio(&upstream.images.middle);
    ensure!(copies <= 1.05, "{copies}:\n{}", log.describe());
    Ok(())
}

#[test]
#[ignore = "./test extended: slow"]
fn nodes_wait_for_a_reader_on_a_full_link() {
    scene::run("full_link", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(3)).await?;
        upstream.throttle(Some(30_000));
        let recovery = async {
            sleep(SCARCE_FOR).await;
            upstream.throttle(None);
            Ok(())
        };
        pull_beside(&cluster, &upstream, recovery).await?;
        check_one_copy(&upstream)
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn a_pull_outlasts_a_pause_of_upstream() {
    scene::run("upstream_pauses", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(3)).await?;
        upstream.throttle(Some(8 << 20));
        let pause = async {
            let sent = || upstream.request_log().blob_bytes(&upstream.images.middle);
            wait::until_true("upstream has begun", || sent() > 1 << 20).await?;
            upstream.pause(2 * SCARCE_FOR);
            Ok(())
        };
        pull_beside(&cluster, &upstream, pause).await?;
        check_one_copy(&upstream)
    });
}

#[test]
fn a_mirror_takes_over_from_a_seed_with_a_slow_way_to_upstream() {
    scene::run("slow_seed", async |scene| {
        let (upstream, slow) = two_ways(scene).await?;
        slow.throttle(Some(50_000));
        let seed = mirror_settings(scene, &slow, "seed")?;
        let (cluster, _seed) = start(scene, &upstream, seed).await?;
        let image = &upstream.images.middle;
        cluster.pull_everywhere(image).await?;
        let share = slow.request_log().ratio(image);
        ensure!(share > 0.0 && share < 0.2, "{share}");
        check_one_copy(&upstream)
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn no_mirror_reads_past_the_limit_of_the_seed() {
    scene::run("limited_seed", async |scene| {
        let (upstream, of_seed) = two_ways(scene).await?;
        let image = &upstream.images.middle;
        let limit = format!("{}B/s", image.bytes() / SCARCE_FOR.as_secs());
        let seed = mirror_settings(scene, &of_seed, "seed")?.set("limits.upstream", limit);
        let (cluster, _seed) = start(scene, &upstream, seed).await?;
        cluster.pull_everywhere(image).await?;
        let log = upstream.request_log();
        ensure!(log.blob_bytes(image) == 0, "{}", log.describe());
        of_seed.check_read_once(image)
    });
}

#[test]
fn stores_that_are_smaller_than_the_image_cost_no_second_copy_without_seeds() {
    scene::run("small_stores_without_seeds", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let image = &upstream.images.middle;
        let capacity = format!("{}B", (image.largest()?.size + image.bytes()) / 2);
        let cluster = TestCluster::builder(scene, seeds(0).mirrors(3))
            .upstream(&upstream)
            .settings(|_, settings| settings.set("store.capacity", capacity.clone()))
            .start()
            .await?;
        upstream.throttle(Some(8 << 20));
        cluster.pull_everywhere(image).await?;
        check_one_copy(&upstream)
    });
}
