//! Pulls that are interrupted: the common parts of tests of failures and changes.

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;

use crate::clients::http::TestClient;
use crate::cluster::{ClusterShape, TestCluster};
use crate::data::image::TestImage;
use crate::registry::upstream::TestUpstream;
use crate::scene::Scene;
use crate::wait;

/// In bytes per second: slow enough that a pull takes some seconds, fast enough for a test.
const UPSTREAM_RATE: u64 = 8 << 20;

pub async fn start(scene: &Scene, shape: ClusterShape) -> Result<(TestUpstream, TestCluster)> {
    let upstream = TestUpstream::start(scene).await?;
    upstream.throttle(Some(UPSTREAM_RATE));
    let cluster = TestCluster::start(scene, &upstream, shape).await?;
    Ok((upstream, cluster))
}

/// Waits until upstream has sent a third of the image.
pub async fn wait_for_partial_pull(upstream: &TestUpstream, image: &TestImage) -> Result<()> {
    wait::until_true("a third of the image", || {
        upstream.request_log().blob_bytes(image) > image.bytes() / 3
    })
    .await?;
    let sent = upstream.request_log().blob_bytes(image);
    ensure!(
        sent < image.bytes() * 9 / 10,
        "the pull finished too soon to be interrupted"
    );
    Ok(())
}

/// All `clients` pull, and `meanwhile` runs during the pull.
pub async fn pull_while(
    clients: &[TestClient],
    image: &TestImage,
    meanwhile: impl Future<Output = Result<()>>,
) -> Result<()> {
    let pulls = try_join_all(clients.iter().map(|client| client.pull(image)));
    tokio::try_join!(pulls, meanwhile).map(drop)
}
