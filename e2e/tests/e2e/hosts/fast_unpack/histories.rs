//! Seeded histories: a node pulls images with shared layers at once, while the registry pauses and
//! processes are killed. Each runs with fast unpacking and without. Each image must export, the
//! files must be equal, and the registry's bytes and the disk's peak nearly so.
//! `DARNER_HISTORY_SEED` selects one history.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::system::{Release, has_overlay};
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use darner_e2e::data::noise::noise;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, wait};
use darner_mock::RegistryContent;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::equality::{check_equal, pull_and_describe};
use super::node::{UnpackingNode, kill_containerd, start_unpacker};

const MIB: usize = 1 << 20;
const LINK_BYTES_PER_SECOND: u64 = 5_000_000;
const MAX_EXCESS: f64 = 1.1;
/// Like the kubelet, the test repeats a failed pull.
const MAX_ROUNDS: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disturbance {
    RegistryPauses,
    MirrorIsKilled,
    UnpackerIsKilled,
    ContainerdIsKilled,
}

#[derive(Debug)]
struct History {
    /// For each image, the delay of its pull, and the names and sizes of its layers.
    images: Vec<(Duration, Vec<(String, usize)>)>,
    /// Each comes when the registry has sent this part of all layers.
    disturbances: Vec<(f64, Disturbance)>,
    syncs: bool,
}

#[derive(Debug)]
struct HistoryOutcome {
    files: BTreeSet<String>,
    registry_bytes: u64,
    disk_peak: u64,
}

impl History {
    fn new(seed: u64) -> Self {
        use Disturbance::*;
        let mut dice = noise(seed, 100).into_iter().map(usize::from);
        let mut pick = |choices: usize| dice.next().unwrap_or(0) % choices;
        let bases = [("base", 8 + pick(8)), ("runtime", 2 + pick(6))]
            .map(|(name, size)| (name.to_owned(), size * MIB));
        let images = Vec::from_iter((0..3 + pick(3)).map(|number| {
            let mut layers = bases[..[0, 1, 2, 2][pick(4)]].to_vec();
            layers.extend(
                (0..=pick(2)).map(|own| (format!("own-{number}-{own}"), [1, 2, 7][pick(3)] * MIB)),
            );
            (Duration::from_millis([0, 0, 300, 1500][pick(4)]), layers)
        }));
        let kinds = [
            RegistryPauses,
            MirrorIsKilled,
            UnpackerIsKilled,
            ContainerdIsKilled,
        ];
        let disturbances = [(0.2, seed as usize), (0.6, pick(4))]
            .map(|(part, kind)| (part + pick(20) as f64 / 100.0, kinds[kind % 4]));
        Self {
            images,
            disturbances: disturbances.into(),
            syncs: pick(2) == 0,
        }
    }

    async fn run(&self, scene: &Scene, release: Release, is_on: bool) -> Result<HistoryOutcome> {
        let content = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &content).await?;
        let images = Vec::from_iter(self.images.iter().enumerate().map(
            |(number, (delay, layers))| {
                let layers = Vec::from_iter(
                    layers
                        .iter()
                        .map(|(name, size)| GeneratedLayer::file(name, *size)),
                );
                (
                    *delay,
                    ImageMaker::new(&content, "test/app").push(&number.to_string(), &layers),
                )
            },
        ));
        let mut node = UnpackingNode::start(scene, &upstream, release, "").await?;
        node.pretend_syncing(self.syncs)?;
        node.containerd
            .fall_back(NAME, &node.mirror.url("registry")?, &upstream.url())?;
        if !is_on {
            node.unpacker.kill()?;
        }
        upstream.throttle(Some(LINK_BYTES_PER_SECOND));

        let (root, peak) = (node.containerd.root().to_owned(), Cell::new(0));
        let measuring = async {
            loop {
                peak.set(peak.get().max(disk_usage(&root)));
                sleep(Duration::from_millis(50)).await;
            }
        };
        let node = tokio::select! {
            node = self.pull_all(scene, node, &upstream, &images, is_on) => node?,
            never = measuring => never,
        };
        let mut outcome = HistoryOutcome {
            files: BTreeSet::new(),
            registry_bytes: sent_bytes(&upstream, &images).0,
            disk_peak: peak.get().max(disk_usage(&root)),
        };
        for (_, image) in &images {
            node.check_export(image).await?;
            let lines = pull_and_describe(&node.containerd, &image.reference(NAME)).await?;
            outcome.files.extend(
                lines
                    .context("the pull has failed")?
                    .iter()
                    .map(|line| format!("{}: {line}", image.tag)),
            );
        }
        if is_on {
            node.wait_until_clean().await?;
        }
        Ok(outcome)
    }

    async fn pull_all(
        &self,
        scene: &Scene,
        mut node: UnpackingNode,
        upstream: &TestUpstream,
        images: &[(Duration, TestImage)],
        is_on: bool,
    ) -> Result<UnpackingNode> {
        let (mut disturbances, mut rounds) = (self.disturbances.iter(), 0);
        let mut has_restarted = false;
        loop {
            let UnpackingNode {
                unpacker,
                mirror,
                containerd,
                host,
            } = &mut node;
            let containerd = &*containerd;
            let pulls = join_all(images.iter().map(async |(delay, image)| {
                sleep(if rounds == 0 { *delay } else { Duration::ZERO }).await;
                containerd.pull(&image.reference(NAME)).await
            }));
            // Returns whether containerd has to start again.
            let disturbing = async {
                for (part, disturbance) in &mut disturbances {
                    wait::until_true("the next part", || sent_bytes(upstream, images).1 > *part)
                        .await?;
                    match disturbance {
                        Disturbance::RegistryPauses => upstream.pause(Duration::from_secs(3)),
                        Disturbance::MirrorIsKilled => {
                            // While containerd restarts, the mirror downloads on. A kill right
                            // afterwards costs that lead, with the option or without it, so the
                            // restart's duration would decide the comparison.
                            let content =
                                containerd.root().join("io.containerd.content.v1.content");
                            wait::until_true("containerd to catch up", || {
                                let lead = sent_bytes(upstream, images)
                                    .0
                                    .saturating_sub(disk_usage(&content));
                                !has_restarted || lead < MIB as u64
                            })
                            .await?;
                            mirror.kill()?;
                            mirror.restart().await?;
                            containerd.fall_back(
                                NAME,
                                &mirror.url("registry")?,
                                &upstream.url(),
                            )?;
                        }
                        Disturbance::UnpackerIsKilled if is_on => {
                            unpacker.kill()?;
                            *unpacker = start_unpacker(
                                scene,
                                &format!("fast-unpack-{part}"),
                                host,
                                containerd,
                            )
                            .await?;
                        }
                        Disturbance::UnpackerIsKilled => {}
                        Disturbance::ContainerdIsKilled => {
                            return kill_containerd(containerd).await.map(|()| true);
                        }
                    }
                }
                Ok(false)
            };
            let (pulled, is_killed) = tokio::join!(pulls, disturbing);
            rounds += 1;
            if is_killed? {
                node = node.restart_containerd().await?;
                has_restarted = true;
            } else if pulled.iter().all(Result::is_ok) {
                return Ok(node);
            }
            ensure!(rounds < MAX_ROUNDS, "{pulled:?}");
        }
    }
}

/// The bytes of blobs that the registry has sent, also as a part of all blobs.
fn sent_bytes(upstream: &TestUpstream, images: &[(Duration, TestImage)]) -> (u64, f64) {
    let blobs = BTreeSet::from_iter(
        images
            .iter()
            .flat_map(|(_, image)| &image.blobs)
            .map(|it| (it.digest, it.size)),
    );
    let requests = blobs
        .iter()
        .flat_map(|(digest, _)| upstream.request_log().of_blob(digest));
    let sent: u64 = requests.map(|it| it.bytes).sum();
    (
        sent,
        sent as f64 / blobs.iter().map(|(_, size)| *size as f64).sum::<f64>(),
    )
}

/// A file that moves during the walk counts once.
fn disk_usage(root: &Path) -> u64 {
    let (mut pending, mut seen, mut bytes) = (vec![root.to_owned()], BTreeSet::new(), 0);
    while let Some(path) = pending.pop() {
        if let Ok(about) = path.symlink_metadata()
            && seen.insert(about.ino())
        {
            bytes += about.blocks() * 512;
            pending.extend(
                path.read_dir()
                    .into_iter()
                    .flatten()
                    .flatten()
                    .map(|it| it.path()),
            );
        }
    }
    bytes
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn disturbed_pulls_give_the_same_files_and_cost_no_more_than_without_the_option() {
    let seeds = match machine::number_setting("DARNER_HISTORY_SEED").unwrap() {
        Some(seed) => seed..seed + 1,
        None if machine::is_full_run() => 0..8,
        None => 2..4,
    };
    for (release, seed) in Release::tested()
        .into_iter()
        .flat_map(|it| seeds.clone().map(move |seed| (it, seed)))
    {
        let history = History::new(seed);
        let [Some(off), Some(on)] = [false, true].map(|is_on| {
            scene::run(
                &format!("unpack_history_{release:?}_{seed}_{is_on}"),
                async |scene| {
                    if !has_overlay(&scene.make_directory("overlay")?).await? {
                        darner_mock::report_skipped("overlayfs");
                        return Ok(None);
                    }
                    history.run(scene, release, is_on).await.map(Some)
                },
            )
        }) else {
            return;
        };
        let ratios = [
            on.registry_bytes as f64 / off.registry_bytes as f64,
            on.disk_peak as f64 / off.disk_peak as f64,
        ];
        println!(
            "{release:?}, seed {seed}: bytes and disk {ratios:.2?}, {:.2?}",
            history.disturbances
        );
        check_equal(&on.files, &off.files).unwrap();
        assert!(
            ratios[0] <= MAX_EXCESS && ratios[1] <= MAX_EXCESS,
            "{release:?}, seed {seed}: {ratios:?}, {history:?}"
        );
    }
}
