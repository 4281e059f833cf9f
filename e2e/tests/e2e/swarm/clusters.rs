//! One manager, two isolated clusters: each has its own scheduler and reads upstream once. Removing
//! the division merges them, without a restart.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, add_scheduler, join_mirror, seeds, wait_for_nodes};
use darner_e2e::commands::operator::{self, run_darner, run_json};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};

fn ids(scene: &Scene, arguments: &[&str]) -> Result<BTreeSet<String>> {
    let found = run_json(scene, arguments)?;
    let found = found.as_array().into_iter().flatten();
    let ids = found.filter_map(|node| Some(node["id"].as_str()?.to_owned()));
    Ok(ids.collect())
}

/// Checks the filters of `darner nodes`.
fn check_node_filters(scene: &Scene) -> Result<()> {
    let all = ids(scene, &["nodes"])?;
    let (west, others): (BTreeSet<_>, BTreeSet<_>) =
        all.into_iter().partition(|id| id.starts_with("west-"));
    ensure!(
        ids(scene, &["nodes", "--cluster", "west"])? == west,
        "{west:?}"
    );
    ensure!(ids(scene, &["nodes", "--id", "west-"])? == west, "{west:?}");
    ensure!(ids(scene, &["nodes", "--cluster", "default"])? == others);
    let by_role = ["mirror", "seed", "scheduler"].map(|role| {
        let filtered = ["nodes", "--cluster", "west", "--role", role];
        ids(scene, &filtered)
    });
    let by_role = by_role.into_iter().collect::<Result<Vec<_>>>()?;
    ensure!(by_role.iter().map(BTreeSet::len).sum::<usize>() == west.len());
    ensure!(by_role.into_iter().flatten().collect::<BTreeSet<_>>() == west);
    let unmatched = ids(
        scene,
        &["nodes", "--cluster", "west", "--label", "zone=nowhere"],
    )?;
    ensure!(unmatched.is_empty(), "{unmatched:?}");
    let mistyped = run_darner(scene, &["nodes", "--cluster", "wets"], "")?;
    ensure!(mistyped.status.code() == Some(1), "{mistyped:?}");
    Ok(())
}

#[test]
fn clusters_of_one_manager_are_isolated_until_merged() {
    scene::run("clusters_apart", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        let TestCluster { manager, .. } = &cluster;
        operator::set_up(scene, manager)?;
        let west = &["cluster", "set", "west", "--host", "west-*"];
        run_json(scene, west)?;
        let scheduler = add_scheduler(scene, manager, "west-scheduler").await?;
        let mut mirrors = Vec::new();
        for name in ["west-1", "west-2"] {
            mirrors.push(join_mirror(scene, &upstream, manager, name).await?);
        }
        wait_for_nodes(&scheduler, 2).await?;
        wait_for_nodes(&cluster.scheduler, 2).await?;
        let nodes = run_json(scene, &["nodes"])?;
        for node in nodes.as_array().into_iter().flatten() {
            let id = node["id"].as_str().unwrap_or_default();
            let expected = if id.starts_with("west-") {
                "west"
            } else {
                "default"
            };
            ensure!(node["cluster"] == expected, "{node}");
        }
        check_node_filters(scene)?;

        let image = &upstream.images.small;
        cluster.pull_everywhere(image).await?;
        upstream.check_read_once(image)?;
        for mirror in &mirrors {
            TestClient::new(mirror, NAME)?.pull(image).await?;
        }
        let ratio = upstream.request_log().ratio(image);
        ensure!((1.99..=2.02).contains(&ratio), "each reads once: {ratio}");

        // The same command updates a cluster; invalid values are refused.
        let by_label = [
            "cluster",
            "set",
            "west",
            "--label",
            "zone=west",
            "--position",
            "3",
        ];
        let set = run_json(scene, &by_label)?;
        ensure!(set["position"] == 3, "{set}");
        let without_selector = run_darner(scene, &["cluster", "set", "west"], "")?;
        ensure!(
            without_selector.status.code() == Some(1),
            "{without_selector:?}"
        );
        // No node has that label, so all are in one cluster again.
        wait_for_nodes(&scheduler, 4).await?;
        wait_for_nodes(&cluster.scheduler, 4).await?;
        let removed = run_darner(scene, &["cluster", "remove", "west"], "")?;
        ensure!(removed.status.success(), "{removed:?}");
        let listed = run_json(scene, &["cluster", "list"])?;
        let names = listed.as_array().into_iter().flatten();
        let names: Vec<_> = names
            .filter_map(|cluster| cluster["name"].as_str())
            .collect();
        ensure!(names == ["default"], "{listed}");
        let image = &upstream.images.tiny;
        cluster.pull_everywhere(image).await?;
        for mirror in &mirrors {
            TestClient::new(mirror, NAME)?.pull(image).await?;
        }
        upstream.check_read_once(image)
    });
}
