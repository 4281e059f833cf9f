//! A job's reported progress matches each node's disk, and its rate limit holds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::commands::operator::run_json;
use darner_e2e::commands::preheating::{
    SLOW, begin, begin_with, log_in_and_wait_for_nodes, name, sum, until,
};
use darner_e2e::data::image::{TestImage, of_size};
use darner_e2e::machine;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait::check_time;
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use serde_json::Value;
use tokio::time::Instant;

/// The bytes in a node's store, in complete and partial blobs. Preallocated space does not count.
fn on_disk(scene: &Scene, node: &str) -> Result<u64> {
    let store = scene.path(format!("data-{node}/store"));
    let mut bytes = 0;
    for directory in ["blobs/sha256", "partial"] {
        for entry in std::fs::read_dir(store.join(directory))
            .into_iter()
            .flatten()
        {
            // A download that finishes meanwhile is renamed; the next call counts it.
            if let Ok(file) = File::open(entry?.path()) {
                bytes += written(&file)?;
            }
        }
    }
    Ok(bytes)
}

/// The bytes of a file that have been written.
fn written(file: &File) -> Result<u64> {
    let (mut bytes, mut offset) = (0, 0);
    loop {
        match rustix::fs::seek(file, SeekFrom::Data(offset)) {
            Ok(begin) => {
                offset = rustix::fs::seek(file, SeekFrom::Hole(begin))?;
                bytes += offset - begin;
            }
            Err(Errno::NXIO) => return Ok(bytes),
            Err(error) => return Err(error.into()),
        }
    }
}

/// The progress that a job has reported so far.
#[derive(Debug, Default)]
struct ReportedJobProgress {
    bytes: BTreeMap<String, u64>,
    /// The progress of running layers, by node.
    layers: BTreeMap<(String, String), u64>,
    done: BTreeSet<String>,
}

impl ReportedJobProgress {
    /// Checks that each node's progress never decreases or exceeds its disk, and that every blob is
    /// there when the job first reports completion.
    fn check(&mut self, scene: &Scene, job: &Value, image: &TestImage) -> Result<()> {
        for item in job["items"].as_array().context("no items")? {
            let node = item["node"].as_str().context("no node")?;
            let claimed = item["bytes"].as_u64().context("no bytes")?;
            let before = self.bytes.insert(node.to_owned(), claimed);
            ensure!(before <= Some(claimed), "{before:?}, then {item}");
            self.layers(node, item, image)?;
            // A finishing download is renamed and may be missed, so count again.
            let mut disk_bytes = on_disk(scene, node)?;
            if disk_bytes < claimed {
                disk_bytes = on_disk(scene, node)?;
            }
            ensure!(
                disk_bytes >= claimed,
                "{node} has {disk_bytes} bytes on disk: {item}"
            );
            if item["state"] == "done" && self.done.insert(node.to_owned()) {
                ensure!(claimed == image.bytes(), "{item}");
                check_complete(scene, node, image)?;
            }
        }
        Ok(())
    }
}

impl ReportedJobProgress {
    /// Checks that running layers belong to the image, never go backwards, and count towards the
    /// node's total.
    fn layers(&mut self, node: &str, item: &Value, image: &TestImage) -> Result<()> {
        let mut sum = 0;
        for layer in item["coming"].as_array().into_iter().flatten() {
            let digest = layer["digest"].as_str().context("no digest")?;
            let blob = image.blobs.iter();
            let mut blob = blob.filter(|blob| blob.digest.to_string() == digest);
            let blob = blob.next().context("a layer of another image")?;
            ensure!(layer["total_bytes"] == blob.size, "{layer}");
            let bytes = layer["bytes"].as_u64().context("no bytes")?;
            let before = self
                .layers
                .insert((node.to_owned(), digest.to_owned()), bytes);
            ensure!(
                before <= Some(bytes) && bytes <= blob.size,
                "{before:?}, then {layer}"
            );
            sum += bytes;
        }
        ensure!(sum <= item["bytes"].as_u64().unwrap_or(0), "{item}");
        ensure!(sum == 0 || item["state"] == "running", "{item}");
        Ok(())
    }
}

/// Checks that every blob is on the node's disk and matches its digest.
fn check_complete(scene: &Scene, node: &str, image: &TestImage) -> Result<()> {
    let blobs = scene.path(format!("data-{node}/store/blobs/sha256"));
    for blob in image.manifests.iter().chain(&image.blobs) {
        let bytes = std::fs::read(blobs.join(blob.digest.hex()));
        let bytes = bytes.with_context(|| format!("{} of {node}", blob.digest))?;
        ensure!(blob.digest.matches(&bytes), "{} of {node}", blob.digest);
    }
    Ok(())
}

/// Returns an upstream and the image to preheat. e2e/bench uses an unthrottled image of one
/// gigabyte.
async fn upstream_and_image(scene: &Scene) -> Result<(TestUpstream, TestImage)> {
    let Some(mib) = machine::setting("DARNER_IMAGE_MIB") else {
        let upstream = TestUpstream::start(scene).await?;
        upstream.throttle(Some(4 * SLOW));
        let image = upstream.images.middle.clone();
        return Ok((upstream, image));
    };
    let (registry, image) = of_size(mib.parse()?);
    Ok((TestUpstream::serving(scene, &registry).await?, image))
}

#[test]
#[ignore = "./test extended: slow"]
fn job_progress_matches_the_disks_of_eight_nodes() {
    scene::run("preheat_honest", async |scene| {
        let (upstream, image) = upstream_and_image(scene).await?;
        let image = &image;
        let cluster = TestCluster::start(scene, &upstream, seeds(2).mirrors(6)).await?;
        let _cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let id = begin(scene, &name(image))?;
        let (mut progress, mut polls, started) =
            (ReportedJobProgress::default(), 0, Instant::now());
        let ended = loop {
            let job = run_json(scene, &["job", "show", &id])?;
            progress.check(scene, &job, image)?;
            if job["phase"] != "running" {
                break job;
            }
            polls += 1;
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        ensure!(ended["phase"] == "done", "{ended}");
        ensure!(polls > 3, "the job ended after only {polls} polls");
        ensure!(progress.done.len() == 8, "{progress:?}");
        ensure!(
            progress.layers.values().any(|bytes| *bytes > 0),
            "{progress:?}"
        );
        let ratio = upstream.request_log().ratio(image);
        let (mib, took) = (image.bytes() >> 20, started.elapsed());
        println!("{mib} MiB to 8 nodes in {took:.1?}, upstream {ratio:.3}, {polls} polls");
        ensure!(
            ratio == 1.0,
            "{ratio}:\n{}",
            upstream.request_log().describe()
        );
        Ok(())
    });
}

mod timed {
    use super::*;

    /// One node only: a read on behalf of a limited node would run at the reader's own speed.
    #[test]
    fn a_job_obeys_its_rate_limit() {
        scene::run("preheat_rate", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let cluster = TestCluster::start(scene, &upstream, seeds(1)).await?;
            let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
            let image = &upstream.images.middle;
            let (rate, started) = (1 << 20, Instant::now());
            let limited = [&name(image), "--to", "seeds", "--rate", "1MiB"];
            let id = begin_with(scene, &limited)?;
            let job = run_json(scene, &["job", "show", &id])?;
            ensure!(job["bytes_per_second"] == rate, "{job}");
            until(scene, &id, "some seconds at that rate", |job| {
                let max_bytes = rate * (started.elapsed().as_secs() + 2);
                assert!(
                    sum(job, "bytes") <= max_bytes,
                    "more than {max_bytes}: {job}"
                );
                sum(job, "bytes") > 0 && started.elapsed() > Duration::from_secs(4)
            })
            .await?;
            // The job's limit does not slow a client, even on the same node and for the same blobs.
            let time_limit = Duration::from_secs(image.bytes() / rate) / 2;
            let started = Instant::now();
            TestClient::new(&cluster.seeds[0], NAME)?
                .pull(image)
                .await?;
            let took = started.elapsed();
            let awaited_job = run_json(scene, &["job", "wait", &id])?;
            ensure!(awaited_job["phase"] == "done", "{awaited_job}");
            check_time(took, time_limit)?;
            Ok(())
        });
    }
}
