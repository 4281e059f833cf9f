//! A node stores one copy of a layer, and serves its containerd's content to peers.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darner_e2e::client::TestClient;
use darner_e2e::cluster::{
    TestCluster, join_mirror, join_with, mirror_settings, seeds, up_settings,
};
use darner_e2e::containerd::Containerd;
use darner_e2e::darner::{self, Darner};
use darner_e2e::image::TestImage;
use darner_e2e::process::run;
use darner_e2e::scene;
use darner_e2e::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::wait;

/// A mirror replaces its own copy once the runtime's file is half a minute old.
const SETTLED: Duration = Duration::from_secs(90);

fn size(image: &TestImage) -> f64 {
    image.bytes() as f64
}

/// Bytes that the node's store takes, and bytes that it reads from the runtime's files.
async fn held(node: &Darner) -> Option<(f64, f64)> {
    let metrics = node.metrics().await.ok()?;
    let sum = |name| metrics.sum(name, "");
    Some((sum("darner_store_bytes"), sum("darner_store_shared_bytes")))
}

async fn until_held(node: &Darner, what: &str, is_so: impl Fn(f64, f64) -> bool) -> Result<()> {
    wait::until_within(SETTLED, what, async || {
        let (own, shared) = held(node).await?;
        is_so(own, shared).then_some(())
    })
    .await
}

async fn list_images(containerd: &Containerd, data: &Path) -> Result<()> {
    let mut command = darner::command()?;
    command.args(["setup", "runtime-images", "--metadata"]);
    command.arg(containerd.metadata());
    command.arg("--list").arg(data.join("runtime-images"));
    run(command).await.map(drop)
}

#[test]
fn containerds_content_is_shared_and_stored_once() {
    scene::run("runtime_content", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (before, after) = (&upstream.images.middle, &upstream.images.big);
        let containerd = Containerd::start(scene, "containerd", &upstream.url()).await?;
        containerd.pull(&before.reference(NAME)).await?;

        let cluster = TestCluster::start(scene, &upstream, seeds(1)).await?;
        let settings = mirror_settings(scene, &upstream, "old")?;
        let content = containerd.content().display().to_string();
        let settings = settings.set("store.runtime_content", content);
        list_images(&containerd, &scene.path("data-old")).await?;
        let old = join_with(scene, &cluster.manager, settings, ("mirror", "old")).await?;
        until_held(&old, "what was pulled before is offered", |_, shared| {
            shared >= size(before)
        })
        .await?;
        let sent = upstream.ledger().blob_bytes(before);
        let new = join_mirror(scene, &upstream, &cluster.manager, "new").await?;
        TestClient::new(&new, NAME)?.pull(before).await?;
        let read = upstream.ledger().blob_bytes(before) - sent;
        ensure!(read == 0, "{}", upstream.ledger().describe());

        let mirror = old.url("registry")?;
        containerd.fall_back(NAME, &mirror, &upstream.url())?;
        containerd.pull(&after.reference(NAME)).await?;
        let (own, _) = held(&old).await.context("metrics")?;
        ensure!(own >= size(after), "it came through the mirror");
        let both = size(before) + size(after);
        until_held(&old, "there is one copy", |own, shared| {
            own < size(after) / 10.0 && shared >= both
        })
        .await?;
        containerd.remove(after, &after.reference(NAME)).await?;
        until_held(&old, "what containerd drops is kept", |own, _| {
            own >= size(after)
        })
        .await?;
        let sent = upstream.ledger().blob_bytes(after);
        TestClient::new(&old, NAME)?.pull(after).await?;
        ensure!(upstream.ledger().blob_bytes(after) == sent);
        Ok(())
    });
}

#[test]
fn private_content_is_not_announced() {
    scene::run("runtime_content_private", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (user, password) = ("pat", "open sesame");
        let shown = STANDARD.encode(format!("{user}:{password}"));
        upstream.guard(TestUpstreamAuth::Basic(format!("Basic {shown}")));
        let image = &upstream.images.tiny;
        let containerd = Containerd::start(scene, "containerd", &upstream.url()).await?;
        let login = Some((user, password));
        containerd.pull_as(&image.reference(NAME), login).await?;

        let content = containerd.content().display().to_string();
        let settings = up_settings(scene, &upstream)?.set("store.runtime_content", content);
        list_images(&containerd, &scene.path("data-up")).await?;
        let asked = upstream.ledger().count();
        let up = Darner::start(scene, "up", "up", &settings).await?;
        wait::until_true("the mirror asks whether anybody may read it", || {
            let requests = upstream.ledger().requests();
            requests[asked..]
                .iter()
                .any(|one| one.path.contains("/blobs/") && one.status == 401)
        })
        .await?;
        // It looks again every five seconds.
        tokio::time::sleep(Duration::from_secs(6)).await;
        let (own, shared) = held(&up).await.context("metrics")?;
        ensure!(own == 0.0 && shared == 0.0, "{own}, {shared}");
        Ok(())
    });
}
