//! Unpacks the missing layers of one image side by side.
//!
//! A snapshot needs its committed parent. So each layer is staged in a directory of one temporary
//! snapshot, and renamed into its own snapshot when the layer below is committed.
//!
//! A snapshot is committed only after its blob, since containerd never fetches a layer for which it
//! has a snapshot.
//!
//! Blobs and committed snapshots belong to the lease of containerd's pull, so they last exactly as
//! long as if containerd had made them. The staged files belong to the job's *work* lease, which
//! expires even if this process never runs again.

mod commits;

use std::collections::HashSet;
use std::future::pending;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use darner_proto::digest::Digest;
use darner_service::fast_unpack::{MAX_DURATION, UnpackEvent, UnpackObstacle};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::board::{Admission, JobBoard, JobId, MissingLayer};
use crate::containerd::{ContainerdClient, Labels};
use crate::content_files::ContentDirectory;
use crate::image::{ImageLayer, PulledImage, UNCOMPRESSED};
use crate::node::SuitableNode;
use crate::obstacle::Classify as _;
use crate::pipeline::{self, StagedLayer};
use crate::transfer::{BegunTransfer, LayerTransfer, RequestedLayers};
use crate::watchdog::JobProgress;
use commits::{CommitQueue, PlannedLayer};

const LEASE_LIFETIME: Duration = MAX_DURATION.saturating_add(Duration::from_secs(60));
/// How long the threads get to end, and to remove their files.
const THREADS_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a job looks for a snapshot that it waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a job asks which layers containerd is unpacking.
const EXTRACTIONS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct ImageJob<'a> {
    pub(crate) id: JobId,
    /// Begins the names of all that the job creates in containerd.
    pub(crate) name: String,
    pub(crate) node: SuitableNode,
    /// Has the lease of the pull.
    pub(crate) pull: ContainerdClient,
    pub(crate) image: PulledImage,
    pub(crate) board: &'a watch::Sender<JobBoard>,
    pub(crate) requested: &'a RequestedLayers,
    /// Why a layer has passed through gRPC, if one has.
    pub(crate) why_streamed: Mutex<Option<String>>,
    pub(crate) mirror: mpsc::Sender<UnpackEvent>,
    pub(crate) progress: Arc<JobProgress>,
    pub(crate) threads: TaskTracker,
    /// The layers that containerd was last seen to unpack.
    pub(crate) extractions: Mutex<HashSet<Digest>>,
    /// Ends the job once it has committed the layers that are ready.
    pub(crate) stop: CancellationToken,
}

impl ImageJob<'_> {
    /// An error says why the remaining layers are left to containerd. The future may be dropped at
    /// any time.
    pub(crate) async fn run(&self) -> Result<()> {
        if !self.await_admission().await? {
            return Ok(());
        }
        // Another job may have committed a layer and released its claim in the meantime.
        let (layers, refusal) = self.missing_layers().await?;
        if let Some(base) = layers.first().and_then(|it| it.parent) {
            self.pull.keep_snapshot(base).await?;
        }
        tokio::select! {
            unpacked = self.unpack(layers, refusal.is_ok()) => unpacked.and(refusal),
            failed = self.watch_containerd() => failed,
        }
    }

    /// Removes the staged files. Follows [`Self::run`].
    pub(crate) async fn clean_up(&self) -> Result<()> {
        self.threads.close();
        let _ = timeout(THREADS_TIMEOUT, self.threads.wait()).await;
        self.node
            .containerd
            .delete_leases(|id| id == self.key("work"))
            .await
    }

    fn key(&self, part: impl std::fmt::Display) -> String {
        format!("{}-{part}", self.name)
    }

    /// Returns whether any layer was missing. Even if other pulls have committed them since, the
    /// config needs its sync.
    async fn await_admission(&self) -> Result<bool> {
        let mut has_waited = false;
        loop {
            let (layers, refusal) = self.missing_layers().await?;
            if layers.is_empty() {
                return refusal.map(|()| has_waited);
            }
            let layers = Vec::from_iter(layers.iter().map(|it| MissingLayer {
                chain_id: it.chain_id,
                size: it.blob.size,
            }));
            // containerd would need at least this. What the layers take when unpacked shows only as
            // they arrive.
            self.node
                .check_room(layers.iter().map(|it| it.size).fold(0, u64::saturating_add))?;
            let extractions = self
                .node
                .containerd
                .extractions(self.node.started_at)
                .await?;
            let (mut admission, slots) = (Admission::Wait, self.node.settings.download_slots);
            self.board.send_modify(|board| {
                admission = board.apply(Instant::now(), self.id, &layers, &extractions, slots)
            });
            *self.extractions.lock() = extractions;
            match admission {
                Admission::Start => return Ok(true),
                Admission::Wait => sleep(POLL_INTERVAL).await,
                Admission::NoPlace => {
                    let busy = anyhow!(
                        "other images were being unpacked, and containerd must keep a download slot free"
                    );
                    return Err(busy.classify(UnpackObstacle::Busy));
                }
                Admission::NothingToDo => {
                    let shared =
                        anyhow!("containerd is unpacking the same layers for another pull");
                    return Err(shared.classify(UnpackObstacle::Shared));
                }
            }
            has_waited = true;
            self.progress.advance();
        }
    }

    /// Those below the first that the manifest marks as unusual, and the error for that one.
    async fn missing_layers(&self) -> Result<(&[ImageLayer], Result<()>)> {
        let mut layers = &self.image.layers[..];
        while let [lowest, above @ ..] = layers
            && self
                .node
                .containerd
                .has_snapshot(lowest.chain_id.to_string())
                .await?
        {
            self.board
                .send_modify(|board| board.snapshot_exists(self.id, lowest.chain_id));
            layers = above;
        }
        self.progress
            .update(|it| it.missing_layers = Some(layers.len() as u64));
        for (index, layer) in layers.iter().enumerate() {
            if let Err(error) = layer.may_be_compressed() {
                let error = error
                    .context(self.describe(layer))
                    .classify(UnpackObstacle::UnusualImage);
                return Ok((&layers[..index], Err(error)));
            }
        }
        Ok((layers, Ok(())))
    }

    fn describe(&self, layer: &ImageLayer) -> String {
        format!("layer {} of {}", layer.number, self.image.layers.len())
    }

    /// Ends only with an error.
    async fn watch_containerd(&self) -> Result<()> {
        loop {
            sleep(EXTRACTIONS_INTERVAL).await;
            let extractions = self
                .node
                .containerd
                .extractions(self.node.started_at)
                .await?;
            self.board
                .send_modify(|board| board.containerd_unpacks(&extractions));
            *self.extractions.lock() = extractions;
        }
    }

    async fn unpack(&self, layers: &[ImageLayer], completes_image: bool) -> Result<()> {
        let work = self
            .node
            .containerd
            .create_lease(self.key("work"), LEASE_LIFETIME)
            .await?;
        let staging = work
            .prepare_snapshot(self.key("staging"), None, Labels::new())
            .await?;
        let staging = staging
            .context("the staging snapshot exists already")?
            .directory;

        let content = self.pull.shared_content_root().await;
        let content = content.and_then(|root| ContentDirectory::open(root, self.image.manifest));

        let (mut stages, mut planned, mut is_useless) =
            (Vec::new(), Vec::new(), CancellationToken::new());
        for layer in layers {
            let (sender, staged) = oneshot::channel();
            // A failure cancels this token for its own layer and all above it.
            is_useless = is_useless.child_token();
            let is_own = self.board.borrow().has_claim(self.id, layer.chain_id);
            let is_of_other_job = !is_own && self.board.borrow().is_claimed(layer.chain_id);
            if is_own {
                self.progress
                    .update(|it| it.expected = it.expected.saturating_add(layer.blob.size));
                stages.push(
                    self.stage_while_claimed(layer, &staging, &content, is_useless.clone(), sender)
                        .boxed(),
                );
            }
            planned.push(PlannedLayer {
                layer,
                is_of_other_job,
                staged,
            });
        }
        let stages = stream::iter(stages)
            .buffer_unordered(concurrent_layers())
            .count()
            .boxed();
        let staging = async {
            self.stop.run_until_cancelled(stages).await;
            pending().await
        };
        tokio::select! {
            result = CommitQueue::new(self, &work).run(planned.into(), completes_image) => result,
            never = staging => never,
        }
    }

    async fn stage_while_claimed(
        &self,
        layer: &ImageLayer,
        staging: &Path,
        content: &Result<ContentDirectory>,
        is_useless: CancellationToken,
        result: oneshot::Sender<Result<StagedLayer>>,
    ) {
        tokio::select! {
            biased;
            () = self.until(|board| !board.has_claim(self.id, layer.chain_id)) => {}
            staged = self.stage(layer, staging, content, &is_useless) => {
                if staged.is_err() {
                    is_useless.cancel();
                }
                drop(result.send(staged));
            }
        }
    }

    /// Returns when the tar has matched its diffID, and the compressed layer is in the content
    /// store.
    async fn stage(
        &self,
        layer: &ImageLayer,
        staging: &Path,
        content: &Result<ContentDirectory>,
        is_useless: &CancellationToken,
    ) -> Result<StagedLayer> {
        let transfer = LayerTransfer {
            layer,
            containerd: &self.pull,
            content,
            why_streamed: &self.why_streamed,
            requested: self.requested,
            mirror: &self.mirror,
            progress: &self.progress,
            tasks: &self.threads,
            has_matched: Arc::default(),
        };
        let BegunTransfer { compressed, stored } = transfer.begin().await?;
        let directory = staging.join(layer.number.to_string());
        let unpacking = pipeline::unpack(
            layer,
            compressed,
            self.pull.snapshotter,
            directory,
            &self.threads,
            &self.progress,
        );
        let unpacking = is_useless.run_until_cancelled(unpacking).map(|staged| {
            let staged = staged.unwrap_or_else(|| Err(anyhow!("a layer below has failed")));
            match staged {
                Ok(_) => transfer.has_matched.store(true, Ordering::Relaxed),
                Err(_) => is_useless.cancel(),
            }
            anyhow::Ok(staged)
        });
        // A layer that cannot be unpacked here is still downloaded, as containerd would have to do
        // next.
        let (has_diff_id, staged) = tokio::try_join!(stored, unpacking)?;
        let staged = staged.classify(UnpackObstacle::UnusualImage)?;
        if !has_diff_id {
            self.pull
                .label_content(layer.blob.digest, UNCOMPRESSED, layer.diff_id.to_string())
                .await?;
        }
        Ok(staged)
    }

    async fn until(&self, condition: impl Fn(&JobBoard) -> bool) {
        // The board outlives its jobs.
        let _ = self.board.subscribe().wait_for(condition).await;
    }
}

/// At least as many as containerd downloads at once.
fn concurrent_layers() -> usize {
    std::thread::available_parallelism()
        .map_or(1, usize::from)
        .clamp(3, 8)
}
