//! Running downloads, as shown by the commands and the API.

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::commands::operator::{self, run_darner, run_json};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use serde_json::Value;

/// Slow enough to observe the download.
const SLOW: u64 = 2 << 20;

/// Only filters that match the layer list it.
fn check_list_filters(scene: &Scene, repository: &str, layer: &str) -> Result<()> {
    for (flags, expected) in [
        (&["--registry", NAME, "--repository", repository][..], true),
        (&["--kind", "layer"], true),
        (&["--kind", "file"], false),
        (&["--registry", "other.example"], false),
    ] {
        let found = run_json(scene, &[&["tasks"], flags].concat())?;
        let found = found.as_array().context("no list")?;
        let has = found.iter().any(|one| one["id"] == layer);
        ensure!(has == expected, "{flags:?}: {found:?}");
    }
    Ok(())
}

/// Checks `darner top` as JSON lines and as a table.
fn check_top(scene: &Scene) -> Result<()> {
    let top = run_darner(scene, &["top", "--times", "2", "-o", "json"], "")?;
    let lines: Vec<Value> = String::from_utf8(top.stdout)?
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<_, _>>()?;
    ensure!(
        lines.len() == 2 && lines[1]["tasks"].is_array(),
        "{lines:?}"
    );
    let top = run_darner(scene, &["top", "--times", "1"], "")?;
    let text = String::from_utf8(top.stdout)?;
    ensure!(
        text.contains("2 mirrors, 1 seed,") && !text.contains('\u{1b}'),
        "{text}"
    );
    Ok(())
}

/// An operator can see each node's version during an upgrade.
async fn versions_are_listed(scene: &Scene) -> Result<()> {
    wait::until("every member to report its version", async || {
        let members = run_json(scene, &["nodes"]).ok()?;
        let mut members = members.as_array()?.iter();
        let all = members.len() == 4 && members.all(|one| one["version"].is_string());
        all.then_some(())
    })
    .await
}

/// Without a scheduler, the state of downloads is unknown.
async fn downloads_are_unknown(scene: &Scene) -> Result<()> {
    for command in [&["tasks"][..], &["top", "--times", "1"]] {
        let output = wait::until(
            "the command to report that downloads are unknown",
            async || {
                let output = run_darner(scene, command, "").ok()?;
                (output.status.code() == Some(4)).then_some(output)
            },
        );
        let stderr = String::from_utf8(output.await?.stderr)?;
        ensure!(stderr.contains("are not known"), "{stderr}");
    }
    Ok(())
}

#[test]
#[ignore = "./test extended: slow"]
fn a_running_pull_is_listed_with_its_progress() {
    scene::run("tasks", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(2)).await?;
        operator::set_up(scene, &cluster.manager)?;
        let image = &upstream.images.big;
        let layer = image.largest()?.digest.to_string();
        upstream.throttle(Some(SLOW));
        let pulling = async {
            let clients = cluster.clients()?;
            let pulls = clients.iter().map(|client: &TestClient| client.pull(image));
            for pulled in futures_util::future::join_all(pulls).await {
                pulled?;
            }
            anyhow::Ok(())
        };
        let watching = async {
            let seen = wait::until("the largest layer to be downloading", async || {
                let task = run_json(scene, &["tasks", "show", &layer]).ok()?;
                let nodes = task["participants"].as_array()?.clone();
                let node = |name: &str| nodes.iter().find(|one| one["node"] == name).cloned();
                let (seed, mirror) = (node("seed-1")?, node("mirror-1")?);
                let moves =
                    mirror["progress"].as_f64()? > 0.0 && mirror["progress"].as_f64()? < 1.0;
                let reads = !seed["reading"].as_array()?.is_empty();
                let fed = mirror["parents"]
                    .as_array()?
                    .iter()
                    .any(|from| from == "seed-1");
                (moves && reads && fed && task["bytes_per_second"].is_u64()).then_some(task)
            });
            let task = seen.await?;
            ensure!(task["size_bytes"] == image.largest()?.size, "{task}");
            let source = format!("{NAME}/{}", image.repository);
            ensure!(task["sources"][0] == source, "{task}");

            let all = run_json(scene, &["tasks"])?;
            let listed = all.as_array().context("no list")?.iter();
            ensure!(listed.clone().any(|one| one["id"] == layer), "{all}");
            check_list_filters(scene, &image.repository, &layer)?;
            check_top(scene)?;
            upstream.throttle(None);
            anyhow::Ok(())
        };
        tokio::try_join!(pulling, watching)?;
        wait::until("all downloads to finish", async || {
            let all = run_json(scene, &["tasks"]).ok()?;
            let moving = all
                .as_array()?
                .iter()
                .any(|one| one["complete_nodes"] != one["nodes"]);
            (!moving).then_some(())
        })
        .await?;
        let none = run_darner(scene, &["tasks", "show", "sha256:00"], "")?;
        ensure!(none.status.code() == Some(1), "{none:?}");
        versions_are_listed(scene).await?;
        cluster.scheduler.stop().await?;
        downloads_are_unknown(scene).await
    });
}
