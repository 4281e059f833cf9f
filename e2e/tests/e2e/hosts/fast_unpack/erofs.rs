//! With the erofs snapshotter, two containerds pull the same random images, one of them with fast
//! unpacking. Both must fail, or have layers that `fsck.erofs` judges alike and that the kernel
//! shows alike.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::{Containerd, ContainerdHost};
use darner_e2e::clients::system::{Release, has_overlay};
use darner_e2e::data::image::ImageMaker;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::{machine, process, scene};
use darner_mock::RegistryContent;

use super::archives::LayerDice;
use super::equality::{check_equal, describe};
use super::node::{UnpackingNode, start_containerd};

/// The second setting makes the CRI pull without the transfer service, which would need a table of
/// its own.
const EROFS: &str = "containerd.snapshotter = 'erofs'\nmax_concurrent_downloads = 4";

/// By the numbers of their snapshots, which grow from layer to layer.
fn layer_files(containerd: &Containerd) -> Result<BTreeMap<u64, PathBuf>> {
    let mut files = BTreeMap::new();
    for snapshot in containerd
        .root()
        .join("io.containerd.snapshotter.v1.erofs/snapshots")
        .read_dir()?
    {
        let snapshot = snapshot?;
        let file = snapshot.path().join("layer.erofs");
        if let (Ok(number), true) = (
            snapshot.file_name().to_string_lossy().parse(),
            file.exists(),
        ) {
            files.insert(number, file);
        }
    }
    Ok(files)
}

/// A line for each file of each layer; `None` if the pull fails.
async fn pull_and_describe(
    host: &ContainerdHost,
    containerd: &Containerd,
    reference: &str,
) -> Result<Option<BTreeSet<String>>> {
    let before = layer_files(containerd)?;
    if containerd.pull(reference).await.is_err() {
        return Ok(None);
    }
    let (mut lines, view) = (BTreeSet::new(), host.root().join("view"));
    std::fs::create_dir_all(&view)?;
    let new = layer_files(containerd)?
        .into_iter()
        .filter(|(id, _)| !before.contains_key(id));
    for (number, (_, file)) in (1..).zip(new) {
        let mut check = host.command("fsck.erofs")?;
        check.arg("--extract").arg(&file);
        // mkfs.erofs turns a whiteout without a name into a damaged directory. Darner leaves that
        // layer to it.
        if process::run(check).await.is_err() {
            lines.insert(format!("layer {number} is damaged"));
            continue;
        }
        let mut mount = Command::new("mount");
        mount
            .args(["-t", "erofs", "-o", "ro,loop"])
            .arg(&file)
            .arg(&view);
        process::run(mount).await?;
        let described = describe(&view, Path::new(&format!("layer {number}")), &mut lines);
        // A child that another thread is starting may still hold a descriptor of the view.
        let mut umount = Command::new("umount");
        umount.arg("--lazy").arg(&view);
        process::run(umount).await?;
        described?;
    }
    Ok(Some(lines))
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn random_images_become_the_erofs_files_that_containerd_makes() {
    for batch in 0..if machine::is_full_run() { 10 } else { 1 } {
        scene::run(&format!("unpack_erofs_{batch}"), async |scene| {
            let has_erofs = std::fs::read_to_string("/proc/filesystems")?.contains("erofs");
            if !has_erofs || !has_overlay(&scene.make_directory("overlay")?).await? {
                darner_mock::report_skipped("EROFS and overlayfs");
                return Ok(());
            }
            let content = RegistryContent::default();
            let upstream = TestUpstream::serving(scene, &content).await?;
            let node = UnpackingNode::start(scene, &upstream, Release::Forky, EROFS).await?;
            let (host, plain) = start_containerd(scene, "plain", Release::Forky, EROFS).await?;
            plain.set_server(NAME, &upstream.url())?;
            let mut unpacked = 0;
            for seed in batch * 20..(batch + 1) * 20 {
                let mut dice = LayerDice::for_erofs(seed);
                let layers = [dice.layer()?, dice.layer()?, dice.layer()?, dice.layer()?];
                let image =
                    ImageMaker::new(&content, "test/random").push(&seed.to_string(), &layers);
                let reference = image.reference(NAME);
                let (ours, theirs) = tokio::try_join!(
                    pull_and_describe(&node.host, &node.containerd, &reference),
                    pull_and_describe(&host, &plain, &reference)
                )?;
                let record = node.record(&image).await?;
                println!("seed {seed}: pulled: {}, {record:?}", theirs.is_some());
                ensure!(
                    ours.is_some() == theirs.is_some(),
                    "seed {seed}: only one pull has failed"
                );
                if let Some((ours, theirs)) = ours.zip(theirs) {
                    check_equal(&ours, &theirs).with_context(|| format!("seed {seed}"))?;
                    let is_whole = |number| !ours.contains(&format!("layer {number} is damaged"));
                    ensure!(
                        (1..=record.layers).all(is_whole),
                        "seed {seed}: Darner has written a damaged layer"
                    );
                    unpacked += record.layers;
                }
            }
            ensure!(unpacked >= 30, "only {unpacked} of 80 layers were compared");
            node.wait_until_clean().await
        });
    }
}
