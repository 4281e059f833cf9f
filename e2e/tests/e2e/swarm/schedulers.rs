//! A scheduler dies or is added in the middle of a pull. No download restarts, and nothing is read
//! twice.

use anyhow::Result;
use darner_e2e::cluster::interrupted_pull::{pull_while, start, wait_for_partial_pull};
use darner_e2e::cluster::{ClusterShape, TestCluster, add_scheduler, seeds, wait_for_nodes};
use darner_e2e::darner::Darner;
use darner_e2e::scene;

const SHAPE: ClusterShape = seeds(2).mirrors(3);

async fn task_count(scheduler: &Darner) -> Result<f64> {
    let metrics = scheduler.metrics().await?;
    metrics.require("darner_scheduler_tasks")
}

#[test]
fn one_of_two_schedulers_is_killed_in_the_middle_of_a_pull() {
    scene::run("schedulers_one_killed", async |scene| {
        let (upstream, cluster) = start(scene, SHAPE).await?;
        let second = add_scheduler(scene, &cluster.manager, "scheduler-2").await?;
        wait_for_nodes(&second, SHAPE.seeds + SHAPE.mirrors).await?;
        let image = &upstream.images.middle;
        let clients = cluster.clients()?;
        let TestCluster { mut scheduler, .. } = cluster;
        let mut second = second;
        pull_while(&clients, image, async {
            wait_for_partial_pull(&upstream, image).await?;
            // Kill the scheduler that has tasks.
            if task_count(&scheduler).await? > 0.0 {
                scheduler.kill()
            } else {
                second.kill()
            }
        })
        .await?;
        upstream.check_read_once(image)
    });
}

#[test]
fn a_scheduler_is_added_in_the_middle_of_a_pull() {
    scene::run("schedulers_one_added", async |scene| {
        let (upstream, cluster) = start(scene, SHAPE).await?;
        let image = &upstream.images.middle;
        let clients = cluster.clients()?;
        let mut second = None;
        pull_while(&clients, image, async {
            wait_for_partial_pull(&upstream, image).await?;
            let added = add_scheduler(scene, &cluster.manager, "scheduler-2").await?;
            wait_for_nodes(&added, SHAPE.seeds + SHAPE.mirrors).await?;
            // Keep it running until the pulls finish.
            second = Some(added);
            Ok(())
        })
        .await?;
        drop(second);
        upstream.check_read_once(image)
    });
}
