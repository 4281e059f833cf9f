//! Other nodes get the layers that a node has unpacked.

use anyhow::{Result, bail, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::system::Release;
use darner_e2e::cluster::{TestCluster, join_mirror, join_with, mirror_settings, seeds};
use darner_e2e::darner::Darner;
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::Scene;
use darner_e2e::{machine, wait};
use darner_mock::{InjectedFault, InjectionRule, RegistryContent};

use super::node::{UnpackingNode, socket, start_containerd, start_unpacker};
use super::on_each_release;

const LOGIN: (&str, &str) = ("robot", "secret");

/// A node that has never pulled, and whose mirror reads containerd's content.
async fn join(
    scene: &Scene,
    upstream: &TestUpstream,
    cluster: &TestCluster,
    release: Release,
    cri: &str,
) -> Result<UnpackingNode> {
    let (host, containerd) = start_containerd(scene, "containerd", release, cri).await?;
    let unpacker = start_unpacker(scene, "fast-unpack", &host, &containerd).await?;
    let [socket, content] =
        [socket(&containerd), containerd.content()].map(|it| it.display().to_string());
    let settings = mirror_settings(scene, upstream, "new")?
        .set("pieces.listen", machine::fixed_port()?)
        .set("runtimes.fast_unpack", socket)
        .set("store.runtime_content", content);
    let mirror = join_with(scene, &cluster.manager, settings, "mirror", "new").await?;
    containerd.set_server(NAME, &mirror.url("registry")?)?;
    Ok(UnpackingNode {
        unpacker,
        mirror,
        containerd,
        host,
    })
}

fn layer_bytes(image: &TestImage) -> Result<f64> {
    Ok(image.own_layers()?.iter().map(|it| it.size as f64).sum())
}

async fn wait_for_bytes(mirror: &Darner, metric: &str, bytes: f64) -> Result<()> {
    wait::until(metric, async || {
        (mirror.metrics().await.ok()?.sum(metric, "") >= bytes).then_some(())
    })
    .await
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_new_node_stores_the_layers_that_its_containerd_will_discard() {
    on_each_release("unpack_discards", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(2)).await?;
        let layers =
            [("base", 6 << 20), ("top", 1000)].map(|(name, size)| GeneratedLayer::file(name, size));
        let maker = ImageMaker::new(&content, "test/app");
        let (base, app) = (maker.push("base", &layers[..1]), maker.push("app", &layers));
        cluster.pull_everywhere(&base).await?;
        let cri = "containerd.discard_unpacked_layers = true";
        let node = join(scene, &upstream, &cluster, release, cri).await?;
        // The pull never ends, so the mirror cannot have copied a file that containerd has removed.
        let top = app.blobs[1].digest.to_string();
        upstream.rule(InjectionRule::new(top, InjectedFault::Stall(1)));
        let stored = async {
            let file = node.containerd.blob_file(&base.blobs[0]);
            wait::until_true("containerd's copy", || file.exists()).await?;
            wait_for_bytes(&node.mirror, "darner_store_bytes", layer_bytes(&base)?).await
        };
        tokio::select! {
            ended = node.pull(&app) => bail!("{ended:?}"),
            stored = stored => stored,
        }
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerds_private_layers_are_shared_after_a_crash_of_the_mirror() {
    on_each_release("unpack_private_crash", async |scene, release| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic("Basic cm9ib3Q6c2VjcmV0".to_owned()));
        let mut cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(2)).await?;
        let (image, (user, password)) = (&upstream.images.middle, LOGIN);
        for client in cluster.clients()? {
            client.with_credentials(user, password).pull(image).await?;
        }
        let mut node = join(scene, &upstream, &cluster, release, "").await?;
        let reference = image.reference(NAME);
        node.containerd.pull_as(&reference, Some(LOGIN)).await?;
        let (shared, bytes) = ("darner_store_shared_bytes", layer_bytes(image)?);
        wait_for_bytes(&node.mirror, shared, bytes).await?;
        for holder in &mut cluster.mirrors {
            holder.stop().await?;
        }
        node.restart_mirror().await?;
        wait_for_bytes(&node.mirror, shared, bytes).await?;

        let later = join_mirror(scene, &upstream, &cluster.manager, "later").await?;
        let (client, log) = (TestClient::new(&later, NAME)?, upstream.request_log());
        let refused = client.get(&image.blob_path(image.largest()?)).await?;
        ensure!(refused.status == 401, "{}", refused.describe());
        let before = log.blob_bytes(image);
        client.with_credentials(user, password).pull(image).await?;
        let sent = (log.blob_bytes(image) - before) as f64;
        ensure!(sent < bytes / 100.0, "{}", log.describe());
        Ok(())
    });
}
