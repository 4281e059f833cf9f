//! A cluster of separate processes: each byte leaves upstream once.

use anyhow::{Result, ensure};
use darner_e2e::cluster::{ClusterShape, TestCluster, seeds};
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::upstream::{RequestLog, TestUpstream};
use darner_e2e::scene;
use http::Method;

const SEEDS: usize = 2;

/// Upstream request counts for an image: the actual and the maximum count for each blob, and the
/// reads of manifests.
#[derive(Debug)]
struct UpstreamRequestCounts {
    per_blob: Vec<(usize, usize)>,
    manifest_requests: usize,
}

impl UpstreamRequestCounts {
    fn of(request_log: &RequestLog, image: &TestImage) -> Self {
        let of_blob = |blob: &darner_e2e::data::image::TestBlob| {
            // No range is shorter than 1 MiB.
            let limit = blob.size.div_ceil(1 << 20) as usize + 1;
            (request_log.of_blob(&blob.digest).len(), limit)
        };
        let mut manifests = request_log.requests();
        manifests.retain(|request| {
            request.method == Method::GET && request.path.contains("/manifests/")
        });
        Self {
            per_blob: image.blobs.iter().map(of_blob).collect(),
            manifest_requests: manifests.len(),
        }
    }
}

fn cold_pull(name: &str, shape: ClusterShape) -> UpstreamRequestCounts {
    scene::run(name, async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, shape).await?;
        let image = &upstream.images.big;
        let pulls = cluster.pull_everywhere(image).await?;
        for pulled in pulls {
            ensure!(
                pulled.bytes == image.bytes() && pulled.cuts == 0,
                "{pulled:?}"
            );
        }
        let log = upstream.request_log();
        let replaced = cluster.replaced_readers().await?;
        if replaced == 0 {
            upstream.check_read_once(image)?;
            check_sources(&cluster, image).await?;
        }
        // A replaced reader explains a second copy of one blob, and no more.
        let further_copies = image.blobs.iter().map(|blob| {
            let sent: u64 = log.of_blob(&blob.digest).iter().map(|it| it.bytes).sum();
            sent.saturating_sub(blob.size + image.bytes() / 100)
                .div_ceil(blob.size)
        });
        ensure!(
            replaced == 0 || further_copies.sum::<u64>() <= replaced,
            "{replaced} readers were replaced:\n{}",
            log.describe()
        );
        Ok(UpstreamRequestCounts::of(log, image))
    })
}

/// Checks by the metrics that mirrors got everything from peers.
async fn check_sources(cluster: &TestCluster, image: &TestImage) -> Result<()> {
    let mut from_upstream = 0.0;
    for node in cluster.mirrors.iter().chain(&cluster.seeds) {
        let metrics = node.metrics().await?;
        from_upstream += metrics.sum("darner_fetched_bytes_total", "source=\"upstream\"");
    }
    let expected = image.bytes() as f64;
    ensure!(
        (from_upstream / expected - 1.0).abs() <= 0.01,
        "the nodes count {from_upstream} bytes from upstream of {expected}"
    );
    for mirror in &cluster.mirrors {
        let metrics = mirror.metrics().await?;
        let upstream = metrics.sum("darner_fetched_bytes_total", "source=\"upstream\"");
        ensure!(
            upstream == 0.0,
            "{} bypassed the seeds and read upstream",
            mirror.name()
        );
        let served = metrics.sum("darner_served_bytes_total", "");
        ensure!(
            served >= expected,
            "{} counts {served} bytes served",
            mirror.name()
        );
    }
    Ok(())
}

#[test]
fn without_seeds_one_mirror_reads_upstream_for_the_cluster() {
    scene::run("cluster_without_seeds", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let shape = seeds(0).mirrors(4);
        let cluster = TestCluster::start(scene, &upstream, shape).await?;
        let image = &upstream.images.middle;
        cluster.pull_everywhere(image).await?;
        upstream.check_read_once(image)?;
        Ok(())
    });
}

#[test]
fn an_index_and_a_tiny_image_are_shared_between_nodes() {
    scene::run("cluster_small_images", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let shape = seeds(2).mirrors(3);
        let cluster = TestCluster::start(scene, &upstream, shape).await?;
        for image in [&upstream.images.multi, &upstream.images.tiny] {
            cluster.pull_everywhere(image).await?;
            upstream.check_read_once(image)?;
        }
        Ok(())
    });
}

mod timed {
    use super::*;

    #[test]
    fn six_mirrors_pull_a_cold_image_at_once_and_upstream_is_read_once() {
        let two = cold_pull("cluster_of_two", seeds(SEEDS).mirrors(2));
        let six = cold_pull("cluster_of_six", seeds(SEEDS).mirrors(6));
        // Timing decides how reads split into requests, so two runs are not comparable. The count
        // is bounded by the content's size, not by the number of mirrors.
        for counts in [&two, &six] {
            for (requests, limit) in &counts.per_blob {
                assert!(
                    requests <= limit,
                    "{requests} requests, {limit} at most: {counts:?}"
                );
            }
        }
        assert!(
            six.manifest_requests <= two.manifest_requests,
            "{two:?} {six:?}"
        );
    }
}
