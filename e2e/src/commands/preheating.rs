//! Jobs of a cluster, started and watched with the commands of an operator.

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::cluster::TestCluster;
use crate::commands::operator::{self, run_json};
use crate::data::image::TestImage;
use crate::registry::upstream::NAME;
use crate::scene::Scene;
use crate::wait;

/// In bytes per second: slow enough to see a job in progress.
pub const SLOW: u64 = 2 << 20;

/// Logs in to the cluster's manager, and waits until it knows every node.
pub async fn log_in_and_wait_for_nodes(scene: &Scene, cluster: TestCluster) -> Result<TestCluster> {
    operator::set_up(scene, &cluster.manager)?;
    // Includes the scheduler.
    let all = 1 + cluster.seeds.len() + cluster.mirrors.len();
    let members = async || {
        let nodes = run_json(scene, &["nodes"]).ok()?;
        (nodes.as_array()?.len() == all).then_some(())
    };
    wait::until("every node to be a member", members).await?;
    Ok(cluster)
}

/// The name of the image in jobs.
pub fn name(image: &TestImage) -> String {
    format!("{NAME}/{}:{}", image.repository, image.tag)
}

/// Starts a job that preheats an image on all nodes, and returns its id.
pub fn begin(scene: &Scene, image: &str) -> Result<String> {
    begin_with(scene, &[image])
}

/// Runs `darner preheat` with these arguments, and returns the job's id.
pub fn begin_with(scene: &Scene, arguments: &[&str]) -> Result<String> {
    let job = run_json(scene, &[&["preheat"], arguments].concat())?;
    Ok(job["id"].as_str().context("no id")?.to_owned())
}

/// Polls a job until `condition` is true, and returns the job. Checks that its progress never
/// decreases.
pub async fn until(
    scene: &Scene,
    id: &str,
    what: &str,
    condition: impl Fn(&Value) -> bool,
) -> Result<Value> {
    let mut highest = 0;
    let job = wait::until(what, async || {
        let job = run_json(scene, &["job", "show", id]).ok()?;
        let bytes = sum(&job, "bytes");
        assert!(
            bytes >= highest,
            "progress fell from {highest} to {bytes} bytes"
        );
        highest = bytes;
        condition(&job).then_some(job)
    });
    job.await
}

/// The sum of a number over all nodes of a job.
pub fn sum(job: &Value, key: &str) -> u64 {
    let items = job["items"].as_array().into_iter().flatten();
    items.filter_map(|item| item[key].as_u64()).sum()
}

/// What a job does on each node. Fails if there is nothing, which would pass any check of all
/// items.
pub fn items(job: &Value) -> Result<&Vec<Value>> {
    let items = job["items"].as_array().filter(|items| !items.is_empty());
    items.with_context(|| format!("no items in {job}"))
}
