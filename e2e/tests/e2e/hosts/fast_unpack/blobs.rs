//! containerd has an image's compressed layers when the pull ends, whichever way they take.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::clients::system::{Release, has_overlay};
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::{process, scene, wait};
use darner_mock::{InjectedFault, InjectionRule, RegistryContent};
use flate2::Compression;
use flate2::write::GzEncoder;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::node::{UnpackingNode, containerd_process, ctr, kill_containerd};
use super::{SLOW, check, check_served_once, on_each_release, slow_image, wait_for_part};

const STREAMED: &str = "copied through gRPC";

/// The bytes that containerd has read from files and sockets.
async fn bytes_read(node: &UnpackingNode) -> Result<u64> {
    let process = containerd_process(&node.containerd).await?;
    let counters = fs::read_to_string(format!("/proc/{}/io", process.as_raw_pid()))?;
    let read = counters.split_whitespace().nth(1).unwrap_or_default();
    Ok(read.parse()?)
}

async fn check_labels(node: &UnpackingNode, image: &TestImage) -> Result<()> {
    for layer in image.own_layers()? {
        let list = format!("content ls digest=={}", layer.digest);
        let labels = ctr(&node.containerd, &list).await?;
        ensure!(labels.contains("containerd.io/uncompressed="), "{labels}");
    }
    Ok(())
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerd_has_each_layer_when_the_pull_ends_and_reads_none_unless_its_policy_is_isolated() {
    for policy in ["shared", "isolated"] {
        on_each_release(
            &format!("unpack_{policy}_policy"),
            async |scene, release| {
                let upstream = TestUpstream::start(scene).await?;
                let node = UnpackingNode::start(scene, &upstream, release, "").await?;
                node.configure(&format!(
                    "'io.containerd.metadata.v1.bolt'.content_sharing_policy = '{policy}'"
                ))?;
                let (node, image) = (node.restart_containerd().await?, &upstream.images.middle);
                let before = bytes_read(&node).await?;
                node.containerd.pull(&image.reference(NAME)).await?;
                node.containerd.check_blobs(&image.blobs)?;
                let read = bytes_read(&node).await? - before;
                node.check_export(image).await?;
                check(node.record(image).await?, 3, "")?;
                check_labels(&node, image).await?;
                check_served_once(&node, image).await?;

                node.wait_until_clean().await?;
                let (output, is_streamed) = (node.unpacker.output(), policy == "isolated");
                ensure!(
                    (read > image.bytes() / 10, output.contains(STREAMED))
                        == (is_streamed, is_streamed),
                    "containerd has read {read} bytes: {output}"
                );
                let ingests = node.containerd.content().join("ingest");
                ensure!(ingests.read_dir()?.count() == 0, "an ingest is left");
                for blob in &image.blobs {
                    let about = node.containerd.blob_file(blob).metadata()?;
                    ensure!(about.nlink() == 1 && about.mode() & 0o222 == 0, "{about:?}");
                }
                Ok(())
            },
        );
    }
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_layer_of_another_namespace_is_neither_downloaded_nor_replaced() {
    on_each_release("unpack_other_namespace", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let layers = ["base", "top"].map(|name| GeneratedLayer::file(name, 2 << 20));
        let maker = ImageMaker::new(&content, "test/app");
        let (base, app) = (maker.push("base", &layers[..1]), maker.push("app", &layers));
        node.containerd.set_server("direct.test", &upstream.url())?;
        let mut fetch = node.containerd.ctr()?;
        fetch.args(["--namespace=other", "content", "fetch", "--hosts-dir"]);
        fetch.arg(node.containerd.hosts());
        fetch.arg(base.reference("direct.test"));
        process::run(fetch).await?;
        let file = node.containerd.blob_file(&base.blobs[0]);
        let inode = file.metadata()?.ino();

        check(node.pull(&app).await?, 2, "")?;
        let fetched = &node.mirror.pulls().await?.items[0].layers;
        ensure!(fetched.len() == 2, "the base was fetched: {fetched:?}");
        ensure!(file.metadata()?.ino() == inode, "the base was replaced");
        check_labels(&node, &app).await?;
        node.check_export(&app).await
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_layer_without_its_diff_id_gets_no_snapshot_and_no_label() {
    on_each_release("unpack_wrong_diff_id", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let layers = [
            GeneratedLayer::file("base", 20 << 20),
            GeneratedLayer::compressed(b"another tar", vec![0; 1024]),
        ];
        let image = ImageMaker::new(&content, "test/app").push("1", &layers);
        let list = format!("content ls digest=={}", image.blobs[1].digest);
        // The slow base keeps the pull, and so the blob, from ending.
        upstream.throttle(SLOW);
        let (pulled, labels) = tokio::join!(node.pull(&image), async {
            wait_for_part(&upstream, &image, 0.05).await?;
            let labels = wait::until("the blob", async || {
                let listed = ctr(&node.containerd, &list).await.ok()?;
                listed.contains("sha256:").then_some(listed)
            });
            labels.await.inspect(|_| upstream.throttle(None))
        });
        let labels = labels?;
        ensure!(pulled.is_err(), "the image was pulled");
        ensure!(!labels.contains("uncompressed"), "{labels}");
        check(node.record(&image).await?, 1, "does not match its diffID")
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_process_that_has_lost_the_ingests_lock_writes_no_more() {
    on_each_release("unpack_lost_lock", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let image = slow_image(&content, "a");
        upstream.throttle(Some(4_000_000));
        let (failed, killed) = tokio::join!(node.pull(&image), async {
            wait_for_part(&upstream, &image, 0.3).await?;
            node.unpacker.signal(Signal::STOP)?;
            kill_containerd(&node.containerd).await
        });
        ensure!(killed.is_ok() && failed.is_err(), "{killed:?}, {failed:?}");
        // containerd completes the file that the frozen process still has open.
        upstream.throttle(None);
        let node = node.restart_containerd().await?;
        node.containerd.pull(&image.reference(NAME)).await?;
        node.unpacker.signal(Signal::CONT)?;
        wait::until_true("the job's end", || {
            node.unpacker.output().contains("unpacked 0 of 1")
        })
        .await?;
        node.containerd.check_blobs(&image.blobs)?;
        node.check_export(&image).await
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn an_image_can_be_exported_after_a_kill_at_any_moment_and_another_pull() {
    const MOMENTS: u32 = 6;
    on_each_release("unpack_kills", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let mut node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let image = |tag: &str| {
            let layers = [4, 1, 2].map(|size| GeneratedLayer::file(tag, size << 20));
            ImageMaker::new(&content, "test/app").push(tag, &layers)
        };
        let (first, began) = (image("first"), Instant::now());
        node.containerd.pull(&first.reference(NAME)).await?;
        let usual: Duration = began.elapsed();
        for victim in ["unpacker", "mirror", "containerd"] {
            // The last moment is the pull's end.
            for moment in 1..=MOMENTS {
                let image = image(&format!("{victim}-{moment}"));
                let reference = image.reference(NAME);
                let (_, killed) = tokio::join!(node.containerd.pull(&reference), async {
                    sleep(usual * moment / MOMENTS).await;
                    match victim {
                        "unpacker" => node.unpacker.signal(Signal::KILL),
                        "mirror" => node.mirror.signal(Signal::KILL),
                        _ => kill_containerd(&node.containerd).await,
                    }
                });
                killed?;
                match victim {
                    "unpacker" => node.restart_unpacker(scene).await?,
                    "mirror" => node.restart_mirror().await?,
                    _ => node = node.restart_containerd().await?,
                }
                node.containerd.pull(&reference).await?;
                node.containerd.check_blobs(&image.blobs)?;
                node.check_export(&image).await?;
            }
        }
        Ok(())
    });
}

/// From 2.1, containerd fetches both manifests.
#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn an_index_with_gzip_and_zstd_is_unpacked_from_its_first_manifest() {
    scene::run("unpack_variants", async |scene| {
        if !has_overlay(&scene.make_directory("overlay")?).await? {
            darner_mock::report_skipped("overlayfs");
            return Ok(());
        }
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, Release::Forky, "").await?;
        for (tag, empty_blocks) in [("together", 2), ("first-is-late", 3)] {
            let (tar, mut gzip) = (vec![0; empty_blocks * 512], Vec::new());
            GzEncoder::new(&mut gzip, Compression::fast()).write_all(&tar)?;
            let [gzip, zstd] = [gzip, zstd::encode_all(&tar[..], 1)?]
                .map(|packed| [GeneratedLayer::compressed(&tar, packed)]);
            let image = ImageMaker::new(&content, "test/app").push_variants(tag, &[&gzip, &zstd]);
            if tag == "first-is-late" {
                upstream.rule(InjectionRule::new(
                    image.own_manifest()?.digest.to_string(),
                    InjectedFault::Late(1),
                ));
            }
            node.containerd.pull(&image.reference(NAME)).await?;
            check_labels(&node, &image).await?;
            let listed = ctr(&node.containerd, "images check").await?;
            ensure!(
                listed.contains(tag) && !listed.contains("incomplete"),
                "{listed}"
            );
        }
        node.check_counts(2, 0, "").await
    });
}
