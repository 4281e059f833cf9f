//! Fast unpacking with a real containerd: it gets its own result, and no failure costs it a pull.

mod archives;
mod equality;
mod node;

use std::fs;

use anyhow::{Result, bail, ensure};
use darner_e2e::clients::system::{Release, has_overlay};
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use darner_e2e::process::TestProcess;
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_mock::{InjectedFault, InjectionRule, RegistryContent};
use darner_proto::pulls::FastUnpack;
use darner_service::fast_unpack::{UnpackEvent, UnpackRequest, receive, send};
use rustix::process::Signal;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;

use node::{UnpackingNode, ctr, start_containerd};

/// A layer of [`slow_image`] then takes about a minute.
const SLOW: Option<u64> = Some(400_000);

fn on_each_release(name: &str, test: impl AsyncFn(&Scene, Release) -> Result<()>) {
    for release in Release::tested() {
        scene::run(&format!("{name}_{release:?}"), async |scene| {
            if !has_overlay(&scene.make_directory("overlay")?).await? {
                darner_mock::report_skipped("overlayfs");
                return Ok(());
            }
            test(scene, release).await
        });
    }
}

fn image(content: &RegistryContent, layers: &[&str]) -> TestImage {
    let files = Vec::from_iter(layers.iter().map(|name| GeneratedLayer::file(name, 1000)));
    ImageMaker::new(content, "test/app").push(&layers.concat(), &files)
}

fn slow_image(content: &RegistryContent, name: &str) -> TestImage {
    ImageMaker::new(content, "test/slow").push(name, &[GeneratedLayer::file(name, 20 << 20)])
}

async fn check_served_once(node: &UnpackingNode, image: &TestImage) -> Result<()> {
    let served = node
        .mirror
        .metrics()
        .await?
        .sum("darner_served_bytes_total", "");
    ensure!(
        served < image.bytes() as f64 * 1.05,
        "containerd has fetched a layer too"
    );
    Ok(())
}

fn check(record: FastUnpack, layers: u64, reason: &str) -> Result<()> {
    ensure!(
        record.layers == layers
            && record.reason.contains(reason)
            && record.reason.is_empty() == reason.is_empty(),
        "{record:?}"
    );
    Ok(())
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_private_image_is_unpacked_with_the_clients_credentials_and_removed_as_usual() {
    on_each_release("unpack_private", async |scene, release| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(Some(
            "Basic cm9ib3Q6c2VjcmV0".to_owned(),
        )));
        let (node, image) = (
            UnpackingNode::start(scene, &upstream, release, "").await?,
            &upstream.images.small,
        );
        for thread in fs::read_dir(format!("/proc/{}/task", node.unpacker.id()))? {
            ensure!(
                thread?.path().join("ns/net").read_link()? != fs::read_link("/proc/self/ns/net")?,
                "a thread has the network"
            );
        }
        node.containerd
            .pull_as(&image.reference(NAME), Some(("robot", "secret")))
            .await?;
        check(node.record(image).await?, 3, "")?;
        node.wait_until_clean().await?;
        node.containerd.check_blobs(&image.blobs)?;
        check_served_once(&node, image).await?;
        node.containerd
            .remove(image, &image.reference(NAME))
            .await?;
        let snapshots = node
            .containerd
            .root()
            .join("io.containerd.snapshotter.v1.overlayfs/snapshots");
        wait::until_true("no snapshot", || {
            snapshots.read_dir().is_ok_and(|it| it.count() == 0)
        })
        .await
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn layers_that_containerd_has_are_not_fetched_again() {
    on_each_release("unpack_shared", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        check(node.pull(&image(&content, &["a", "b", "b"])).await?, 3, "")?;
        check(node.pull(&image(&content, &["a", "c", "b"])).await?, 2, "")?;
        let fetched = &node.mirror.pulls().await?.items[0].layers;
        ensure!(
            fetched.len() == 2,
            "more than the config and one layer: {fetched:?}"
        );

        let images = ["x", "y"].map(|tag| {
            ImageMaker::new(&content, "test/both").push(
                tag,
                &[
                    GeneratedLayer::file("base", 20 << 20),
                    GeneratedLayer::file(tag, 1),
                ],
            )
        });
        upstream.throttle(SLOW);
        let (first, second, ()) =
            tokio::try_join!(node.pull(&images[0]), node.pull(&images[1]), async {
                wait::until("both pulls", async || {
                    images
                        .iter()
                        .all(|it| node.containerd.blob_file(&it.blobs[1]).exists())
                        .then_some(())
                })
                .await?;
                node.wait_for_own("content active", 1).await?;
                upstream.throttle(None);
                Ok(())
            })?;
        check(first, 2, "").and(check(second, 2, ""))
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_containerd_that_discards_layers_gets_no_compressed_copy() {
    on_each_release("unpack_discard", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(
            scene,
            &upstream,
            release,
            "containerd.discard_unpacked_layers = true",
        )
        .await?;
        let image = slow_image(&content, "a");
        upstream.throttle(SLOW);
        let (record, ()) = tokio::try_join!(node.pull(&image), async {
            wait::until_true("the layer's request", || {
                !upstream
                    .request_log()
                    .of_blob(&image.blobs[0].digest)
                    .is_empty()
            })
            .await?;
            ensure!(
                !ctr(&node.containerd, "content active")
                    .await?
                    .contains("darner"),
                "the layer is being copied"
            );
            upstream.throttle(None);
            Ok(())
        })?;
        check(record, 1, "")
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn an_unsuitable_containerd_unpacks_itself_and_health_says_why() {
    for (name, settings, reason) in [
        (
            "unpack_native",
            "containerd.snapshotter = 'native'\ncontainerd.discard_unpacked_layers = true",
            "is not overlayfs",
        ),
        (
            "unpack_one_slot",
            "max_concurrent_downloads = 1",
            "max_concurrent_downloads is 1",
        ),
        (
            "unpack_handler",
            "containerd.runtimes.other = { runtime_type = 'io.containerd.runc.v2', snapshotter = 'native' }",
            "handler other uses",
        ),
    ] {
        on_each_release(name, async |scene, release| {
            // containerd 1.6 has one snapshotter for all handlers.
            if release == Release::Bookworm && reason.contains("handler") {
                return Ok(());
            }
            let upstream = TestUpstream::start(scene).await?;
            let node = UnpackingNode::start(scene, &upstream, release, settings).await?;
            check(node.pull(&upstream.images.tiny).await?, 0, reason)?;
            node.wait_until_degraded(reason).await
        });
    }
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_pull_goes_on_when_the_process_is_stuck_killed_or_missing() {
    on_each_release("unpack_failures", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let mut node = UnpackingNode::start(scene, &upstream, release, "").await?;
        for (signal, name, reason) in [
            (Signal::KILL, "killed", "see the log"),
            (Signal::STOP, "stuck", "does not respond"),
        ] {
            let slow = slow_image(&content, name);
            upstream.throttle(SLOW);
            let (record, ()) = tokio::try_join!(node.pull(&slow), async {
                node.wait_for_own("content active", 1).await?;
                node.unpacker
                    .signal(signal)
                    .map(|()| upstream.throttle(None))
            })?;
            check(record, 0, reason)?;
            let counted = node.mirror.pulls().await?.items[0].bytes.total();
            ensure!(counted == slow.bytes(), "the pull counts {counted} bytes");
            node.wait_until_degraded(reason).await?;
            check(node.pull(&image(&content, &[name])).await?, 0, reason)?;
            ensure!(
                ctr(&node.containerd, "leases ls")
                    .await?
                    .contains("gc.expire"),
                "no lease expires"
            );
            match signal {
                Signal::KILL => node.restart_unpacker(scene).await?,
                _ => node.unpacker.signal(Signal::CONT)?,
            }
            node.wait_until_clean().await?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_download_slot_stays_free_and_cancelled_pulls_leave_nothing() {
    on_each_release("unpack_cancelled", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let slow = ["a", "b"].map(|name| slow_image(&content, name));
        upstream.throttle(SLOW);
        let small = async {
            node.wait_for_own("content active", 2).await?;
            node.pull(&image(&content, &["small"])).await
        };
        tokio::select! {
            ended = node.pull(&slow[0]) => bail!("{ended:?}"),
            ended = node.pull(&slow[1]) => bail!("{ended:?}"),
            record = small => check(record?, 0, "download slot")?,
        }
        node.wait_until_clean().await?;
        upstream.throttle(None);
        check(node.pull(&slow[0]).await?, 1, "")
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_restart_of_containerd_leaves_nothing_and_a_stop_of_darner_loses_no_layer() {
    on_each_release("unpack_restarts", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let [cut, finished] = ["a", "b"].map(|name| slow_image(&content, name));
        upstream.throttle(SLOW);
        let mut pull = node.containerd.ctr()?;
        pull.args([
            "--namespace=k8s.io",
            "images",
            "pull",
            "--hosts-dir=/etc/containerd/certs.d",
            &cut.reference(NAME),
        ]);
        let pull = TestProcess::start("ctr", pull, &scene.path("ctr.log"))?;
        node.wait_for_own("content active", 1).await?;
        let node = node.restart_containerd().await?;
        drop(pull);
        node.wait_until_clean().await?;

        // containerd has no other source than the mirror.
        let reference = finished.reference(NAME);
        let stop = async {
            wait::until_true("the layer's request", || {
                !upstream
                    .request_log()
                    .of_blob(&finished.blobs[0].digest)
                    .is_empty()
            })
            .await?;
            node.mirror.signal(Signal::TERM)?;
            node.unpacker
                .signal(Signal::TERM)
                .map(|()| upstream.throttle(None))
        };
        tokio::try_join!(node.containerd.pull(&reference), stop).map(drop)
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_layer_that_is_left_to_containerd_is_fetched_once() {
    on_each_release("unpack_unusual", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let layers = [
            GeneratedLayer::file("a", 1),
            GeneratedLayer::file("a/../b", 12 << 20),
        ];
        let image = ImageMaker::new(&content, "test/app").push("1", &layers);
        check(node.pull(&image).await?, 1, "a name contains")?;
        check_served_once(&node, &image).await
    });
}

/// Takes the mirror's part, and sends `layer` for every request. Returns the reason of the refusal.
async fn offer(node: &UnpackingNode, config: &str, layer: &[u8]) -> Result<String> {
    let connect = async |request| {
        let mut connection = UnixStream::connect(node::socket(&node.containerd)).await?;
        send(&mut connection, &request).await.map(|()| connection)
    };
    let mut connection = connect(UnpackRequest::Image {
        config: config.to_owned(),
    })
    .await?;
    loop {
        match receive(&mut connection).await? {
            UnpackEvent::Fetch { id, .. } => {
                connect(UnpackRequest::Layer { id })
                    .await?
                    .write_all(layer)
                    .await?
            }
            UnpackEvent::Progress { .. } => {}
            UnpackEvent::Done { reason, .. } => return Ok(reason.unwrap_or_default()),
        }
    }
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn neither_another_client_nor_a_lying_mirror_gets_a_snapshot_committed() {
    on_each_release("unpack_lies", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        // So containerd itself checks no digest of a layer.
        let node = UnpackingNode::start(
            scene,
            &upstream,
            release,
            "containerd.discard_unpacked_layers = true",
        )
        .await?;
        let (image, (_, other)) = (
            image(&content, &["a"]),
            start_containerd(scene, "other", release, "").await?,
        );
        let reference = image.reference(NAME);
        other.set_server(NAME, &node.mirror.url("registry")?)?;
        other.pull(&reference).await?;
        check(node.record(&image).await?, 0, "is not pulling this image")?;

        let (layer, config) = (
            fs::read(other.blob_file(&image.blobs[0]))?,
            fs::read_to_string(other.blob_file(&image.blobs[1]))?,
        );
        node.containerd.set_server(NAME, &upstream.url())?;
        upstream.rule(InjectionRule::new(
            image.blobs[1].digest.to_string(),
            InjectedFault::Stall(1),
        ));
        let lies = async {
            wait::until("the config's ingest", async || {
                ctr(&node.containerd, "content active")
                    .await
                    .ok()?
                    .contains("config-")
                    .then_some(())
            })
            .await?;
            let mut flipped = layer.clone();
            flipped[600] ^= 1;
            for (config, layer, expected) in [
                (
                    &config.replace("true", "evil"),
                    &layer[..],
                    "is not pulling this image",
                ),
                (&config, &flipped, "does not match its diffID"),
                (&config, &layer[..1536], "has sent only"),
                (&config, &layer.repeat(2), "is longer"),
            ] {
                let reason = offer(&node, config, layer).await?;
                ensure!(
                    reason.contains(expected)
                        && !ctr(&node.containerd, "snapshots ls")
                            .await?
                            .contains("Committed"),
                    "{reason}"
                );
            }
            ensure!(
                offer(&node, &config, &layer).await?.is_empty(),
                "the true layer is refused too"
            );
            Ok(())
        };
        tokio::select! {
            ended = node.containerd.pull(&reference) => bail!("{ended:?}"),
            result = lies => result,
        }
    });
}
