//! Upload and download rate limits slow pulls down, but fail none.

use anyhow::{Result, ensure};
use darner_e2e::client::TestClient;
use darner_e2e::cluster::{TestCluster, join_with, mirror_settings, seeds, wait_for_nodes};
use darner_e2e::darner::Darner;
use darner_e2e::operator::run_json;
use darner_e2e::preheating::{log_in_and_wait_for_nodes, name, sum};
use darner_e2e::scene;
use darner_e2e::upstream::{NAME, TestUpstream};
use futures_util::future::try_join_all;

/// At this rate a piece takes longer than every stall timeout.
const LIMIT: &str = "200 KB";

#[test]
fn pulls_succeed_from_a_rate_limited_seed() {
    scene::run("limits_images", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(0)).await?;
        let nodes = [
            ("seed", "limits.upload"),
            ("one", "limits.download"),
            ("two", "limits.upload"),
        ];
        let mut started: Vec<Darner> = Vec::new();
        for (name, limit) in nodes {
            let settings = mirror_settings(scene, &upstream, name)?.set(limit, LIMIT);
            let role = if name == "seed" { "seed" } else { "mirror" };
            started.push(join_with(scene, &cluster.manager, settings, role, name).await?);
        }
        wait_for_nodes(&cluster.scheduler, nodes.len()).await?;
        let clients = started[1..]
            .iter()
            .map(|mirror| TestClient::new(mirror, NAME));
        let clients: Vec<_> = clients.collect::<Result<_, _>>()?;
        let image = &upstream.images.multi;
        let pulls = clients.iter().map(|client| client.pull(image));
        for pulled in try_join_all(pulls).await? {
            ensure!(pulled.cuts == 0, "{pulled:?}");
        }
        upstream.check_read_once(image)
    });
}

#[test]
fn a_preheat_obeys_the_rate_limit() {
    scene::run("limits_preheat", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(0)).await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let mut nodes: Vec<Darner> = Vec::new();
        for name in ["one", "two"] {
            let settings =
                mirror_settings(scene, &upstream, name)?.set("limits.download", "100 KB");
            nodes.push(join_with(scene, &cluster.manager, settings, "mirror", name).await?);
        }
        wait_for_nodes(&cluster.scheduler, nodes.len()).await?;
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
