//! Fast unpacking with a real containerd: it gets its own result, and no failure costs it a pull.

mod archives;
mod blobs;
mod equality;
mod erofs;
mod histories;
mod node;
mod power_cut;
mod sharing;
mod side_by_side;

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use darner_e2e::clients::system::{Release, has_overlay};
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use darner_e2e::process::{self, TestProcess};
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{darner, wait};
use darner_mock::{InjectedFault, InjectionRule, RegistryContent};
use darner_proto_reports::pulls::FastUnpack;
use darner_service::fast_unpack::{UnpackEvent, UnpackRequest, receive, send};
use rustix::process::Signal;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;

use node::{UnpackingNode, ctr, kill_containerd, start_containerd};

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

/// Waits until the registry has sent this part of the image.
async fn wait_for_part(upstream: &TestUpstream, image: &TestImage, part: f64) -> Result<()> {
    wait::until_true("a part of the image", || {
        upstream.request_log().ratio(image) > part
    })
    .await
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
                let has_top = |it: &TestImage| node.containerd.blob_file(&it.blobs[1]).exists();
                wait::until_true("both upper layers", || images.iter().all(has_top)).await?;
                upstream.throttle(None);
                Ok(())
            })?;
        check(first, 2, "").and(check(second, 2, ""))?;
        node.check_counts(3 + 2 + 3, 0, "").await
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
            node.check_counts(
                0,
                upstream.images.tiny.own_layers()?.len().try_into()?,
                "unsuitable_node",
            )
            .await?;
            node.wait_for_finding(reason).await?;
            let health: serde_json::Value =
                serde_json::from_str(&node.mirror.admin("/readyz").await?.1)?;
            ensure!(health["notes"].to_string().contains(reason), "{health}");
            Ok(())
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
                node.wait_for_ingests(1).await?;
                node.unpacker.signal(signal)?;
                node.wait_for_finding(reason).await?;
                // A frozen process blocks only the layers that it was writing.
                upstream.throttle(None);
                check(node.pull(&image(&content, &[name])).await?, 0, reason)?;
                ensure!(!passes_probe(&node).await?, "the probe passes");
                match signal {
                    Signal::STOP => node.unpacker.signal(Signal::KILL),
                    _ => Ok(()),
                }
            })?;
            check(record, 0, reason)?;
            let pulls = node.mirror.pulls().await?.items;
            let counted = pulls
                .iter()
                .find(|it| it.digest == Some(slow.digest))
                .map(|it| it.bytes.total());
            ensure!(
                counted == Some(slow.bytes()),
                "the pull counts {counted:?} bytes"
            );
            ensure!(
                ctr(&node.containerd, "leases ls")
                    .await?
                    .contains("gc.expire"),
                "no lease expires"
            );
            node.restart_unpacker(scene).await?;
            node.wait_until_clean().await?;
            ensure!(passes_probe(&node).await?, "the probe fails");
        }
        node.check_counts(0, 4, "unavailable").await
    });
}

async fn passes_probe(node: &UnpackingNode) -> Result<bool> {
    let mut probe = darner::command()?;
    probe
        .args(["fast-unpack", "--probe", "--socket"])
        .arg(node::socket(&node.containerd));
    Ok(process::finish(probe).await?.status.success())
}

#[test]
#[ignore = "./test extended: needs root"]
fn the_process_feeds_systemds_watchdog() {
    scene::run("unpack_watchdog", async |scene| {
        let sockets = tempfile::tempdir()?;
        let systemd = UnixDatagram::bind(sockets.path().join("notify"))?;
        systemd.set_nonblocking(true)?;
        let mut command = darner::command()?;
        command.env("NOTIFY_SOCKET", sockets.path().join("notify"));
        command
            .args(["fast-unpack", "--socket"])
            .arg(sockets.path().join("socket"));
        command
            .arg("--containerd-socket")
            .arg(sockets.path().join("missing"));
        let _unpacker = TestProcess::start("fast-unpack", command, &scene.path("fast-unpack.log"))?;
        for _ in 0..2 {
            let mut message = [0; 100];
            let length =
                wait::until("a notification", async || systemd.recv(&mut message).ok()).await?;
            ensure!(&message[..length] == b"WATCHDOG=1", "{message:?}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn cancelled_pulls_leave_nothing_and_before_2_1_pulls_share_no_download_slots() {
    on_each_release("unpack_cancelled", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let slow = ["a", "b"].map(|name| slow_image(&content, name));
        upstream.throttle(SLOW);
        let small = async {
            node.wait_for_ingests(2).await?;
            node.pull(&image(&content, &["small"])).await
        };
        let (layers, reason) = if has_shared_slots(release) {
            (0, "download slot")
        } else {
            (1, "")
        };
        tokio::select! {
            ended = node.pull(&slow[0]) => bail!("{ended:?}"),
            ended = node.pull(&slow[1]) => bail!("{ended:?}"),
            record = small => check(record?, layers, reason)?,
        }
        node.wait_until_clean().await?;
        upstream.throttle(None);
        check(node.pull(&slow[0]).await?, 1, "")
    });
}

/// Whether the release has containerd 2.1 or later.
fn has_shared_slots(release: Release) -> bool {
    release == Release::Forky
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_download_outlasts_a_crash_of_containerd_and_a_stop_of_darner() {
    on_each_release("unpack_restarts", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let [cut, finished] = ["a", "b"].map(|name| slow_image(&content, name));
        upstream.throttle(Some(8_000_000));
        let (failed, killed) = tokio::join!(node.pull(&cut), async {
            wait_for_part(&upstream, &cut, 0.5).await?;
            kill_containerd(&node.containerd).await
        });
        ensure!(killed.is_ok() && failed.is_err(), "{killed:?}, {failed:?}");
        let node = node.restart_containerd().await?;
        check(node.pull(&cut).await?, 1, "")?;
        node.check_export(&cut).await?;
        let copies = upstream.request_log().ratio(&cut);
        ensure!(copies < 1.05, "{}", upstream.request_log().describe());
        node.wait_until_clean().await?;
        let labels = ctr(
            &node.containerd,
            &format!("content ls digest=={}", cut.blobs[0].digest),
        )
        .await?;
        ensure!(labels.contains("containerd.io/uncompressed="), "{labels}");

        // containerd has no other source than the mirror.
        upstream.throttle(SLOW);
        let reference = finished.reference(NAME);
        let stop = async {
            wait_for_part(&upstream, &finished, 0.01).await?;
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
fn containerd_fetches_only_the_rest_of_a_layer_when_the_mirror_is_killed() {
    on_each_release("unpack_mirror_killed", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        node.containerd
            .fall_back(NAME, &node.mirror.url("registry")?, &upstream.url())?;
        let image = slow_image(&content, "a");
        let reference = image.reference(NAME);
        upstream.throttle(Some(5_000_000));
        tokio::try_join!(node.containerd.pull(&reference), async {
            wait_for_part(&upstream, &image, 0.7).await?;
            node.mirror.signal(Signal::KILL)
        })?;
        let copies = upstream.request_log().ratio(&image);
        ensure!(copies < 1.3, "{}", upstream.request_log().describe());
        node.wait_until_clean().await
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_pause_of_the_registry_does_not_end_the_unpacking() {
    on_each_release("unpack_pause", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let image = slow_image(&content, "a");
        upstream.throttle(Some(10_000_000));
        let (record, ()) = tokio::try_join!(node.pull(&image), async {
            wait_for_part(&upstream, &image, 0.2).await?;
            upstream.pause(Duration::from_secs(12));
            Ok(())
        })?;
        check(record, 1, "")
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn the_record_says_why_a_pull_without_a_request_for_the_config_is_not_unpacked() {
    on_each_release("unpack_no_config", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let image = image(&content, &["a", "b"]);
        let (config, mut ingest) = (image.own_config()?, node.containerd.ctr()?);
        let url = format!(
            "{}/v2/{}/blobs/{}",
            upstream.url(),
            image.repository,
            config.digest
        );
        fs::write(
            scene.path("config"),
            reqwest::get(url).await?.bytes().await?,
        )?;
        ingest.args(["--namespace=k8s.io", "content", "ingest", "config"]);
        ingest.stdin(fs::File::open(scene.path("config"))?);
        ensure!(ingest.status()?.success(), "the config is not stored");
        check(node.pull(&image).await?, 0, "embedded in the manifest")?;
        node.check_counts(0, 2, "no_config").await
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
        node.check_counts(1, 1, "unusual_image").await?;
        check_served_once(&node, &image).await
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerd_continues_the_download_of_a_layer_above_a_refused_one() {
    on_each_release("unpack_above", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let layers = [
            GeneratedLayer::file("a/../b", 8 << 20),
            GeneratedLayer::file("above", 16 << 20),
        ];
        let image = ImageMaker::new(&content, "test/app").push("1", &layers);
        upstream.throttle(Some(6_000_000));
        check(node.pull(&image).await?, 0, "a name contains")?;
        let served = node
            .mirror
            .metrics()
            .await?
            .sum("darner_served_bytes_total", "");
        ensure!(
            served < image.bytes() as f64 * 1.2,
            "the mirror has sent {served} bytes"
        );
        Ok(())
    });
}

/// Takes the part of a mirror that ignores offsets, and sends `layer` for every request. Returns
/// the reason of the refusal.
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
                let mut connection = connect(UnpackRequest::Layer { id, offset: 0 }).await?;
                connection.write_all(layer).await?
            }
            UnpackEvent::Discards { .. } | UnpackEvent::Progress { .. } => {}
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
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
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
                (&config, &flipped, "does not match its digest"),
                (&config, &flipped.repeat(2), "does not match its digest"),
                (&config, &flipped[..1536], "has sent only"),
                // Continues the wrong beginning.
                (&config, &layer[..], "does not match its digest"),
                (&config, &layer[..1536], "has sent only"),
            ] {
                let reason = offer(&node, config, layer).await?;
                ensure!(
                    reason.contains(expected)
                        && !node.containerd.blob_file(&image.blobs[0]).exists()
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
            node.containerd.check_blobs(&image.blobs[..1])
        };
        tokio::select! {
            ended = node.containerd.pull(&reference) => bail!("{ended:?}"),
            result = lies => result,
        }
    });
}
