//! Nodes count until they have left for good: in the cluster's health, in lists, in jobs and in
//! rollouts.

use anyhow::{Context as _, Result, ensure};
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::commands::operator::{run_darner, run_json};
use darner_e2e::commands::preheating::{self, log_in_and_wait_for_nodes};
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene::{self, Scene};
use darner_e2e::{darner, process, wait};

/// Waits until a command ends with `status` and prints all `parts`. Any white space counts as one
/// blank.
pub(crate) async fn prints(
    scene: &Scene,
    command: &str,
    status: i32,
    parts: &[&str],
) -> Result<()> {
    let arguments: Vec<_> = command.split(' ').collect();
    let mut last = String::new();
    let printed = wait::until(command, async || {
        let output = run_darner(scene, &arguments, "").ok()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat()).ok()?;
        last = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let has_all = parts.iter().all(|part| last.contains(part));
        (has_all && output.status.code() == Some(status)).then_some(())
    })
    .await;
    printed.with_context(|| format!("expected {status} and {parts:?}: {last}"))
}

#[test]
#[ignore = "./test extended: slow"]
fn stopped_and_killed_nodes_count_until_they_leave() {
    scene::run("absent_nodes", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(2)).await?;
        let mut cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let image = preheating::name(&upstream.images.tiny);
        let leave = async || {
            let mut command = darner::command()?;
            command
                .args(["leave", "--config"])
                .arg(scene.path("mirror-1.toml"));
            process::run(command).await
        };
        ensure!(leave().await.is_err(), "a running mirror has left");
        cluster.mirrors[0].stop().await?;
        prints(scene, "status", 0, &["ok 2/3", "mirror-1 is away"]).await?;
        cluster.mirrors[1].kill()?;
        let dead = [
            "degraded 1/3",
            "mirror-2 is down",
            "darner nodes rm mirror-2",
        ];
        prints(scene, "status", 3, &dead).await?;

        cluster.manager.stop().await?;
        cluster.manager.restart().await?;
        prints(scene, "status", 3, &dead).await?;
        prints(
            scene,
            "nodes",
            0,
            &["mirror-1 mirror away", "mirror-2 mirror down"],
        )
        .await?;

        let job = preheating::begin(scene, &image)?;
        leave().await?;
        let items = [
            "seed-1 done",
            "mirror-1 left",
            "mirror-2 failed",
            "the node is not up",
        ];
        prints(scene, &format!("job wait {job}"), 1, &items).await?;
        prints(
            scene,
            &format!("preheat {image} --wait"),
            1,
            &["mirror-2 failed"],
        )
        .await?;
        prints(scene, "images", 0, &[" 0/1, 1 seed "]).await?;
        prints(
            scene,
            &format!("rollout {image}"),
            1,
            &["0 of 1 nodes; 1 down (mirror-2)"],
        )
        .await?;
        let unconfirmed = [" 1/2 ", "1 down (mirror-2)"];
        prints(scene, &format!("images rm {image} --wait"), 0, &unconfirmed).await?;
        run_json(scene, &["pin", "create", "base", &image])?;
        prints(scene, "pin list", 0, &unconfirmed).await?;

        prints(scene, "nodes rm mirror-2", 0, &[]).await?;
        prints(scene, "status", 0, &["ok 1/1"]).await?;
        run_json(scene, &["job", "retry", &job])?;
        prints(scene, &format!("job wait {job}"), 0, &["mirror-2 left"]).await?;
        cluster.mirrors[1].restart().await?;
        prints(scene, "nodes", 0, &["mirror-2 mirror up"]).await?;
        prints(scene, "status", 0, &["ok 2/2"]).await
    });
}
