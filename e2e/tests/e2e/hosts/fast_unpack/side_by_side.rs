//! Pulls that run at the same time compete for containerd's download slots, and share layers.

use anyhow::ensure;
use darner_e2e::data::image::{GeneratedLayer, ImageMaker};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::wait;
use darner_mock::RegistryContent;

use super::node::{UnpackingNode, ctr};
use super::{SLOW, check, has_shared_slots, on_each_release, slow_image};

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_large_image_is_unpacked_although_smaller_ones_came_first() {
    on_each_release("unpack_large", async |scene, release| {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        let maker = ImageMaker::new(&content, "test/small");
        let small = [("a", 8 << 20), ("b", 9 << 20)]
            .map(|(name, size)| maker.push(name, &[GeneratedLayer::file(name, size)]));
        let large = slow_image(&content, "large");
        upstream.throttle(SLOW);
        let (first, second, third, ()) = tokio::try_join!(
            node.pull(&small[0]),
            node.pull(&small[1]),
            async {
                node.wait_for_ingests(2).await?;
                node.pull(&large).await
            },
            async {
                node.wait_for_ingests(3).await?;
                let has_yielded = || node.unpacker.output().contains("a larger image");
                wait::until_true("a free slot", || {
                    !has_shared_slots(release) || has_yielded()
                })
                .await?;
                upstream.throttle(None);
                Ok(())
            }
        )?;
        check(second, 1, "").and(check(third, 1, ""))?;
        if has_shared_slots(release) {
            check(first, 0, "a larger image")?;
            return node.check_counts(2, 1, "busy").await;
        }
        check(first, 1, "")
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_base_that_containerd_unpacks_for_another_pull_is_not_unpacked_again() {
    for (name, containerd_is_first) in
        [("unpack_base_follows", true), ("unpack_base_yields", false)]
    {
        on_each_release(name, async |scene, release| {
            let content = RegistryContent::default();
            let upstream = TestUpstream::serving(scene, &content).await?;
            let node = UnpackingNode::start(scene, &upstream, release, "").await?;
            let [ours, theirs] = ["x", "y"].map(|tag| {
                let layers = [
                    GeneratedLayer::file("base", 20 << 20),
                    GeneratedLayer::file(tag, 1),
                ];
                ImageMaker::new(&content, "test/both").push(tag, &layers)
            });
            // Pulls from this name pass the mirror by.
            node.containerd.set_server("direct.test", &upstream.url())?;
            let has_snapshot = async |part: &str| {
                wait::until(part, async || {
                    ctr(&node.containerd, "snapshots ls")
                        .await
                        .ok()?
                        .contains(part)
                        .then_some(())
                })
                .await
            };
            let is_staged = |directory: &str| {
                let snapshots = node
                    .containerd
                    .root()
                    .join("io.containerd.snapshotter.v1.overlayfs/snapshots");
                snapshots
                    .read_dir()
                    .into_iter()
                    .flatten()
                    .flatten()
                    .any(|it| it.path().join(directory).exists())
            };
            upstream.throttle(SLOW);
            let (record, _, ()) = tokio::try_join!(
                async {
                    has_snapshot(if containerd_is_first { "extract-" } else { "" }).await?;
                    node.pull(&ours).await
                },
                async {
                    wait::until_true("the staged base", || {
                        containerd_is_first || is_staged("fs/1")
                    })
                    .await?;
                    node.containerd.pull(&theirs.reference("direct.test")).await
                },
                async {
                    has_snapshot("extract-").await?;
                    has_snapshot("-staging").await?;
                    wait::until_true("the upper layer", || is_staged("fs/2")).await?;
                    wait::until_true("no staged base", || !is_staged("fs/1")).await?;
                    upstream.throttle(None);
                    Ok(())
                }
            )?;
            check(record, 1, "")?;
            ensure!(
                node.containerd.has(&ours.reference(NAME)).await?,
                "the image is missing"
            );
            node.check_counts(1, 1, "shared").await?;
            node.wait_until_clean().await
        });
    }
}
