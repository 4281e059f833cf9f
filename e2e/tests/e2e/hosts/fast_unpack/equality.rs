//! Two containerds pull the same random images, one of them with fast unpacking. Both must fail, or
//! have equal snapshots.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::data::image::ImageMaker;
use darner_e2e::machine;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_mock::RegistryContent;
use darner_proto::digest::Digest;

use super::archives::LayerDice;
use super::node::{UnpackingNode, ctr, start_containerd};
use super::on_each_release;

/// Later times are those of the unpacking itself.
const LATEST_ARCHIVED_TIME: i64 = 1_600_000_000;

pub(super) fn describe(path: &Path, name: &Path, lines: &mut BTreeSet<String>) -> Result<()> {
    let about = path.symlink_metadata()?;
    let (mut keys, mut value) = ([0u8; 1024], [0u8; 1024]);
    let length = rustix::fs::llistxattr(path, &mut keys[..])?;
    for key in keys[..length]
        .split(|&byte| byte == 0)
        .filter(|key| !key.is_empty())
    {
        // Linux shows no value of a user's attribute on a link or a device, although EROFS stores
        // it.
        let length = match rustix::fs::lgetxattr(path, key, &mut value[..]) {
            Err(rustix::io::Errno::NODATA) if !about.is_file() && !about.is_dir() => 0,
            length => length?,
        };

        lines.insert(format!(
            "{name:?} {}={}",
            key.escape_ascii(),
            value[..length].escape_ascii()
        ));
    }
    let times = [
        (about.mtime(), about.mtime_nsec()),
        (about.atime(), about.atime_nsec()),
    ]
    .map(|it| (it.0 <= LATEST_ARCHIVED_TIME).then_some(it));
    // containerd's own walk changes the access times of directories and links.
    let times = &times[..=usize::from(about.is_file() && about.nlink() == 1)];
    let content = about
        .is_file()
        .then(|| fs::read(path))
        .transpose()?
        .map(|it| Digest::sha256(&it));
    let facts = (
        about.uid(),
        about.gid(),
        about.nlink(),
        about.rdev(),
        times,
        content,
        path.read_link().ok(),
    );
    lines.insert(format!("{name:?} {:o} {facts:?}", about.mode()));
    for child in about
        .is_dir()
        .then(|| path.read_dir())
        .transpose()?
        .into_iter()
        .flatten()
    {
        let child = child?;
        describe(&child.path(), &name.join(child.file_name()), lines)?;
    }
    Ok(())
}

/// A line for each file of each layer; `None` if the pull fails.
pub(super) async fn pull_and_describe(
    containerd: &Containerd,
    reference: &str,
) -> Result<Option<BTreeSet<String>>> {
    let Ok(id) = containerd.pull(reference).await else {
        return Ok(None);
    };
    let labels = ctr(containerd, &format!("content ls digest=={id}")).await?;
    let top = &labels
        .split_once("gc.ref.snapshot.overlayfs=")
        .context("no snapshot")?
        .1[..id.len()];
    let mount = ctr(
        containerd,
        &format!("snapshots prepare -t /unused {reference} {top}"),
    )
    .await?;
    let lower = mount
        .split([',', ' ', '\n'])
        .find_map(|it| it.strip_prefix("lowerdir="))
        .context("no layers")?;
    let mut lines = BTreeSet::new();
    for (number, layer) in (1..).zip(lower.rsplit(':')) {
        describe(
            layer.as_ref(),
            format!("layer {number}").as_ref(),
            &mut lines,
        )?;
    }
    Ok(Some(lines))
}

/// A line for each label of these blobs.
async fn labels(containerd: &Containerd, image_blobs: &[String]) -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for line in ctr(containerd, "content ls").await?.lines() {
        if let Some(blob) = image_blobs.iter().find(|blob| line.starts_with(*blob)) {
            found.extend(
                line.split_whitespace()
                    .last()
                    .unwrap_or_default()
                    .split(',')
                    .map(|label| format!("{blob} {label}")),
            );
        }
    }
    Ok(found)
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn random_images_are_unpacked_as_containerd_unpacks_them() {
    for batch in 0..if machine::is_full_run() { 5 } else { 1 } {
        on_each_release(&format!("unpack_equal_{batch}"), async |scene, release| {
            let content = RegistryContent::default();
            let upstream = TestUpstream::serving(scene, &content).await?;
            let node = UnpackingNode::start(scene, &upstream, release, "").await?;
            let (_, plain) = start_containerd(scene, "plain", release, "").await?;
            plain.set_server(NAME, &upstream.url())?;
            let (mut unpacked, mut blobs) = (0, Vec::new());
            for seed in batch * 30..(batch + 1) * 30 {
                let mut dice = LayerDice::new(seed);
                let image = ImageMaker::new(&content, "test/random").push(
                    &seed.to_string(),
                    &[dice.layer()?, dice.layer()?, dice.layer()?, dice.layer()?],
                );
                let reference = image.reference(NAME);
                // A job that syncs completes all layers before it commits any.
                node.pretend_syncing(seed % 4 < 2)?;
                let (ours, theirs) = tokio::try_join!(
                    pull_and_describe(&node.containerd, &reference),
                    pull_and_describe(&plain, &reference)
                )?;
                let record = node.record(&image).await?;
                println!("seed {seed}: pulled: {}, {record:?}", theirs.is_some());
                ensure!(
                    ours.is_some() == theirs.is_some(),
                    "seed {seed}: only one pull has failed"
                );
                if let Some((ours, theirs)) = ours.zip(theirs) {
                    check_equal(&ours, &theirs).with_context(|| format!("seed {seed}"))?;
                    unpacked += record.layers;
                    blobs.extend(image.blobs.iter().map(|blob| blob.digest.to_string()));
                }
            }
            ensure!(
                unpacked >= 30,
                "only {unpacked} of 120 layers were compared"
            );
            node.wait_until_clean().await?;
            check_equal(
                &labels(&node.containerd, &blobs).await?,
                &labels(&plain, &blobs).await?,
            )
        });
    }
}

pub(super) fn check_equal(ours: &BTreeSet<String>, theirs: &BTreeSet<String>) -> Result<()> {
    ensure!(
        ours == theirs && !ours.is_empty(),
        "only with fast unpacking: {:#?}\nonly without: {:#?}",
        ours - theirs,
        theirs - ours
    );
    Ok(())
}
