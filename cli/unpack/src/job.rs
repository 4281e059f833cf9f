//! Unpacks the missing layers of one image side by side, and commits them from the bottom up.
//!
//! A snapshot needs its committed parent. So each layer is staged in a directory of one temporary snapshot, and renamed into
//! its own snapshot when the layer below is committed.
//!
//! Everything is created under one of two leases, which expire even if this process never runs again. The *work* lease has the
//! staged files and unfinished blobs. The *result* lease has the committed snapshots, until containerd has found them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_service::fast_unpack::{HEARTBEAT, MAX_DURATION, UnpackEvent};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::claims::{LayerClaim, LayerClaims};
use crate::containerd::{ContainerdClient, SNAPSHOTTER};
use crate::image::{ImageLayer, PulledImage};
use crate::node::SuitableNode;
use crate::pipeline;
use crate::transfer::{self, RequestedLayers};
use crate::tree::LayerTree;
use crate::watchdog::JobProgress;

const LEASE_LIFETIME: Duration = MAX_DURATION.saturating_add(Duration::from_secs(60));
/// A layer usually takes three times its size when unpacked, and the compressed copy stays.
const ROOM_FACTOR: u64 = 4;
/// How long containerd gets to find the snapshots, and the threads to end.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct ImageJob<'a> {
    /// Begins the names of all that the job creates in containerd.
    pub(crate) name: String,
    pub(crate) node: SuitableNode,
    pub(crate) image: PulledImage,
    pub(crate) claims: &'a LayerClaims,
    pub(crate) requested: &'a RequestedLayers,
    pub(crate) mirror: mpsc::Sender<UnpackEvent>,
    pub(crate) progress: Arc<JobProgress>,
    pub(crate) threads: TaskTracker,
}

type StagedLayer = oneshot::Receiver<Result<LayerTree>>;

impl ImageJob<'_> {
    /// An error says why the remaining layers are left to containerd. The future may be dropped at any time.
    pub(crate) async fn run(&self) -> Result<()> {
        let layers = self.missing_layers().await?;
        if layers.is_empty() {
            return Ok(());
        }
        let size = layers
            .iter()
            .map(|layer| layer.blob.size)
            .fold(0, u64::saturating_add);
        self.node.check_room(size.saturating_mul(ROOM_FACTOR))?;
        self.progress.update(|it| it.expected = size);
        let work = self
            .node
            .containerd
            .create_lease(self.key("work"), LEASE_LIFETIME)
            .await?;
        let staging = work
            .prepare_snapshot(self.key("staging"), None, None)
            .await?;
        let staging = staging
            .context("the staging snapshot exists already")?
            .directory;

        let (mut stages, mut commits) = (Vec::new(), Vec::new());
        for layer in layers {
            let ((sender, staged), claim) = (oneshot::channel(), self.claims.claim(layer.chain_id));
            if let LayerClaim::Own(_) = claim {
                stages.push(
                    self.stage(layer, &work, &staging)
                        .map(|tree| drop(sender.send(tree)))
                        .boxed(),
                );
            }
            commits.push((layer, claim, staged));
        }
        let mut stages = stream::iter(stages).buffer_unordered(concurrent_layers());
        let mut committing = self.commit_in_order(commits).boxed();
        loop {
            tokio::select! {
                Some(()) = stages.next() => {}
                result = &mut committing => return result,
            }
        }
    }

    /// Removes all but the committed snapshots that containerd has taken over.
    pub(crate) async fn clean_up(&self) -> Result<()> {
        let containerd = &self.node.containerd;
        self.threads.close();
        let _ = timeout(HANDOVER_TIMEOUT, self.threads.wait()).await;
        containerd
            .delete_leases(|id| id == self.key("work"))
            .await?;
        let label = format!("containerd.io/gc.ref.snapshot.{SNAPSHOTTER}");
        let taken_over = async {
            while let Ok(labels) = containerd.content_labels(self.image.config).await
                && !labels.is_some_and(|it| it.contains_key(&label))
            {
                sleep(HEARTBEAT).await;
            }
        };
        // Also if the mirror has left, since the pull may go on without it.
        if self.progress.counts().committed_layers > 0 {
            let _ = timeout(HANDOVER_TIMEOUT, taken_over).await;
        }
        containerd
            .delete_leases(|id| id == self.key("result"))
            .await
    }

    fn key(&self, part: impl std::fmt::Display) -> String {
        format!("{}-{part}", self.name)
    }

    async fn missing_layers(&self) -> Result<&[ImageLayer]> {
        let mut layers = &self.image.layers[..];
        while let [lowest, above @ ..] = layers
            && self
                .node
                .containerd
                .has_snapshot(lowest.chain_id.to_string())
                .await?
        {
            layers = above;
        }
        Ok(layers)
    }

    /// Returns when the tar has matched its diffID, and the content store has the compressed layer.
    async fn stage(
        &self,
        layer: &ImageLayer,
        work: &ContainerdClient,
        staging: &Path,
    ) -> Result<LayerTree> {
        layer.may_be_compressed()?;
        let (digest, size) = (layer.blob.digest, layer.blob.size);
        // A mirror without room finds this file by the digest in its reference, and shares the layer from it.
        let reference = self.key(format!("{}-{digest}", layer.number));
        let mut store = match layer.content_labels {
            Some(_) => work.write_content(reference, digest, size).await?,
            None => None,
        };
        let source = match work.content_labels(digest).await? {
            Some(_) => work.read_content(digest).await?,
            None => self.requested.fetch(&self.mirror, digest).await?,
        };
        let (sender, compressed) = mpsc::channel(transfer::QUEUE);
        let unpacking = pipeline::unpack(
            layer,
            compressed,
            staging.join(layer.number.to_string()),
            &self.threads,
            &self.progress,
        );
        // A layer that cannot be unpacked here is still copied, so that containerd need not download it again.
        let ((), tree) = tokio::try_join!(
            transfer::copy(source, size, sender, store.as_mut(), &self.progress),
            unpacking.map(Ok)
        )?;
        if let Some((store, mut labels)) = store.zip(layer.content_labels.clone()) {
            if tree.is_ok() {
                labels.insert(
                    "containerd.io/uncompressed".to_owned(),
                    layer.diff_id.to_string(),
                );
            }
            let _commit = self.progress.begin_commit();
            store.commit(labels).await?;
        }
        tree
    }

    async fn commit_in_order(
        &self,
        layers: Vec<(&ImageLayer, LayerClaim, StagedLayer)>,
    ) -> Result<()> {
        let result = self
            .node
            .containerd
            .create_lease(self.key("result"), LEASE_LIFETIME)
            .await?;
        for (layer, claim, staged) in layers {
            let committed = match claim {
                LayerClaim::Own(_claim) => self.commit(layer, staged, &result).await,
                LayerClaim::OfOtherJob(released) => self.await_other_job(layer, released).await,
            };
            committed.with_context(|| {
                format!("layer {} of {}", layer.number, self.image.layers.len())
            })?;
            self.progress.update(|it| it.committed_layers += 1);
        }
        Ok(())
    }

    async fn commit(
        &self,
        layer: &ImageLayer,
        staged: StagedLayer,
        result: &ContainerdClient,
    ) -> Result<()> {
        // Prepared before the files are ready, since that also keeps the parent from garbage collection.
        let snapshot = result
            .prepare_snapshot(self.key(layer.number), layer.parent, Some(layer.chain_id))
            .await?;
        let tree = staged.await??;
        let Some(snapshot) = snapshot else {
            return Ok(());
        };
        let (_commit, syncs) = (self.progress.begin_commit(), self.node.settings.syncs);
        self.threads
            .spawn_blocking(move || tree.install(&snapshot.directory, &snapshot.lower, syncs))
            .await??;
        // containerd forgets a snapshot before it deletes any file, so this proves that none is missing.
        ensure!(
            result.has_snapshot(self.key("staging")).await?,
            "the staging snapshot was removed"
        );
        result
            .commit_snapshot(self.key(layer.number), layer.chain_id)
            .await
    }

    async fn await_other_job(&self, layer: &ImageLayer, released: CancellationToken) -> Result<()> {
        // The other job's watchdog limits this wait.
        while timeout(HEARTBEAT, released.cancelled()).await.is_err() {
            self.progress.advance();
        }
        self.progress.update(|it| it.received += layer.blob.size);
        ensure!(
            self.node
                .containerd
                .has_snapshot(layer.chain_id.to_string())
                .await?,
            "another pull has begun to unpack it, and has stopped"
        );
        Ok(())
    }
}

/// At least as many as containerd downloads at once.
fn concurrent_layers() -> usize {
    std::thread::available_parallelism()
        .map_or(1, usize::from)
        .clamp(3, 8)
}
