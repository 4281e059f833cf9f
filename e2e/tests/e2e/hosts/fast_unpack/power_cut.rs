//! An image is whole after a power cut, if containerd may be set to sync.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, bail, ensure};
use darner_e2e::data::image::{GeneratedLayer, ImageMaker};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::Scene;
use darner_e2e::{machine, process};
use darner_mock::{InjectedFault, InjectionRule, RegistryContent};

use super::equality::{check_equal, pull_and_describe};
use super::node::{UnpackingNode, kill_containerd};
use super::{SLOW, check, image, on_each_release, wait_for_part};

/// containerd's root, on a file system in a file. Unmounted when dropped.
struct RootDisk {
    file: PathBuf,
    path: PathBuf,
}

impl RootDisk {
    async fn create(scene: &Scene) -> Result<Self> {
        let disk = Self {
            file: scene.path("disk"),
            path: scene.make_directory("containerd/root")?,
        };
        File::create(&disk.file)?.set_len(64 << 20)?;
        let mut mkfs = Command::new(machine::required_tool("mkfs.ext4")?);
        mkfs.arg("-q").arg(&disk.file);
        process::run(mkfs).await?;
        disk.mount().await.map(|()| disk)
    }

    /// The journal commits only on request, however long the test takes.
    async fn mount(&self) -> Result<()> {
        let mut mount = Command::new("mount");
        mount
            .args(["-o", "loop,commit=600"])
            .arg(&self.file)
            .arg(&self.path);
        process::run(mount).await.map(drop)
    }

    /// Replaces the file system with what has reached its device.
    async fn cut_power(&mut self) -> Result<()> {
        let copy = self.file.with_added_extension("cut");
        fs::copy(&self.file, &copy)?;
        self.unmount();
        self.file = copy;
        self.mount().await
    }

    fn unmount(&self) {
        process::run_quietly(Command::new("umount").arg("--lazy").arg(&self.path));
    }
}

impl Drop for RootDisk {
    fn drop(&mut self) {
        self.unmount();
    }
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn an_image_is_whole_after_a_power_cut_that_follows_its_pull() {
    on_each_release("unpack_power_cut", async |scene, release| {
        let (content, mut disk) = (RegistryContent::default(), RootDisk::create(scene).await?);
        let upstream = TestUpstream::serving(scene, &content).await?;
        let mut node = UnpackingNode::start(scene, &upstream, release, "").await?;
        node.pretend_syncing(true)?;
        // A later commit of the journal saves names, but not the content of files.
        for (layers, commits_journal) in [(["a", "b", "c"], false), (["d", "e", "f"], true)] {
            let image = image(&content, &layers);
            check(node.pull(&image).await?, 3, "")?;
            kill_containerd(&node.containerd).await?;
            if commits_journal {
                File::create(disk.path.join("other"))?.sync_all()?;
            }
            disk.cut_power().await?;
            node = node.restart_containerd().await?;
            node.containerd.check_blobs(&image.blobs)?;

            let (_, plain) = super::start_containerd(scene, layers[0], release, "").await?;
            plain.set_server(NAME, &upstream.url())?;
            let reference = image.reference(NAME);
            let (ours, theirs) = tokio::try_join!(
                pull_and_describe(&node.containerd, &reference),
                pull_and_describe(&plain, &reference)
            )?;
            ensure!(ours.is_some(), "the image cannot be pulled again");
            check_equal(&ours.unwrap_or_default(), &theirs.unwrap_or_default())?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn an_image_keeps_its_config_in_a_power_cut_if_another_pull_has_unpacked_all_its_layers() {
    on_each_release("unpack_power_cut_shared", async |scene, release| {
        let (content, mut disk) = (RegistryContent::default(), RootDisk::create(scene).await?);
        let upstream = TestUpstream::serving(scene, &content).await?;
        let node = UnpackingNode::start(scene, &upstream, release, "").await?;
        node.pretend_syncing(true)?;
        let layers =
            [("base", 6 << 20), ("top", 1000)].map(|(name, size)| GeneratedLayer::file(name, size));
        let maker = ImageMaker::new(&content, "test/shared");
        let (base, app) = (maker.push("base", &layers[..1]), maker.push("app", &layers));
        // These two pulls never end. From containerd 2.1 they leave no place for a third.
        let other = image(&content, &["other"]);
        for layer in [&app.blobs[1], &other.blobs[0]] {
            let stall = InjectedFault::Stall(1);
            upstream.rule(InjectionRule::new(layer.digest.to_string(), stall));
        }
        upstream.throttle(Some(3_000_000));
        let pull_base = async {
            wait_for_part(&upstream, &base, 0.7).await?;
            upstream.throttle(SLOW);
            node.pull(&base).await
        };
        tokio::select! {
            ended = node.pull(&app) => bail!("{ended:?}"),
            ended = node.pull(&other) => bail!("{ended:?}"),
            record = pull_base => drop(record?),
        }
        kill_containerd(&node.containerd).await?;
        disk.cut_power().await?;
        let node = node.restart_containerd().await?;
        node.containerd.check_blobs(&base.blobs)
    });
}
