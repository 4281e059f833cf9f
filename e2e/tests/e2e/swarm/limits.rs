//! Upload and download rate limits slow pulls down, but fail none.

use anyhow::ensure;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::commands::operator::run_json;
use darner_e2e::commands::preheating::{log_in_and_wait_for_nodes, name, sum};
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene;

/// At this rate a piece takes longer than every stall timeout.
const LIMIT: &str = "200 KB";

#[test]
#[ignore = "./test extended: slow"]
fn pulls_succeed_from_a_rate_limited_seed() {
    scene::run("limits_images", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::builder(scene, seeds(1).mirrors(2))
            .upstream(&upstream)
            .settings(|name, settings| match name {
                "mirror-1" => settings.set("limits.download", LIMIT),
                _ => settings.set("limits.upload", LIMIT),
            })
            .start()
            .await?;
        let image = &upstream.images.multi;
        for pulled in cluster.pull_everywhere(image).await? {
            ensure!(pulled.cuts == 0, "{pulled:?}");
        }
        upstream.check_read_once(image)
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn a_preheat_obeys_the_rate_limit() {
    scene::run("limits_preheat", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::builder(scene, seeds(0).mirrors(2))
            .upstream(&upstream)
            .settings(|_, settings| settings.set("limits.download", "100 KB"))
            .start()
            .await?;
        let _cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let image = &upstream.images.multi;
        let arguments = [
            "preheat",
            &name(image),
            "--platform",
            "linux/amd64",
            "--wait",
        ];
        let job = run_json(scene, &arguments)?;
        ensure!(job["phase"] == "done", "{job}");
        let platform_bytes: u64 = image.own_blobs()?.iter().map(|blob| blob.size).sum();
        ensure!(sum(&job, "bytes") == 2 * platform_bytes, "{job}");
        Ok(())
    });
}
