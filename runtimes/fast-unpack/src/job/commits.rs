//! Commits a job's layers from the bottom up, and waits for those that another job or containerd
//! unpacks.
//!
//! Preparing a snapshot takes three of the five transactions that containerd needs for a layer. So
//! the queue prepares snapshots while their layers unpack: the lowest, and from containerd 2.2 all,
//! since they can get their parents at the commit.
//!
//! containerd's database survives a power cut, so a committed snapshot must not lack its files
//! afterwards. Syncing the file system also writes out what all containers have written. So where
//! the node may need it, the layers are collected and synced once, or earlier if another pull waits
//! for one of them.
//!
//! containerd before 2.2 does not sync the name of a blob, and relies on the sync after the layers
//! for that of the config. Here it gets the config last, so the job stores the config itself before
//! it syncs.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use darner_proto::digest::Digest;
use darner_service::fast_unpack::UnpackObstacle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::{ImageJob, POLL_INTERVAL};
use crate::containerd::{ActiveSnapshot, ContainerdClient, Labels, OpenedIngest};
use crate::image::ImageLayer;
use crate::obstacle::Classify as _;
use crate::pipeline::StagedLayer;

/// How long containerd may take to begin a layer that no job claims.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// containerd shows no progress while it unpacks a layer. It gets this time, and more at this rate
/// in compressed bytes.
const EXTRACTION_TIMEOUT: Duration = Duration::from_secs(10);
const EXTRACTION_RATE: u64 = 10 << 20;

#[derive(Debug)]
pub(super) struct PlannedLayer<'a> {
    pub(super) layer: &'a ImageLayer,
    /// Whether another job had claimed the layer when this one began.
    pub(super) is_of_other_job: bool,
    /// Closed if the job has no claim on the layer, or has stopped.
    pub(super) staged: oneshot::Receiver<Result<StagedLayer>>,
}

#[derive(Debug)]
pub(super) struct CommitQueue<'a> {
    job: &'a ImageJob<'a>,
    /// Has the work lease.
    work: &'a ContainerdClient,
    /// Consecutive layers, the lowest first.
    ready: VecDeque<(&'a ImageLayer, Arc<StagedLayer>)>,
    /// By the numbers of their layers.
    prepared_ahead: HashMap<usize, PreparedSnapshot>,
    /// The snapshot that this queue has committed last, and the directories of its layers, the
    /// nearest first.
    top: Option<(Digest, Vec<PathBuf>)>,
}

#[derive(Debug)]
struct PreparedSnapshot {
    key: String,
    parent: Option<Digest>,
    active: ActiveSnapshot,
}

impl<'a> CommitQueue<'a> {
    pub(super) fn new(job: &'a ImageJob<'a>, work: &'a ContainerdClient) -> Self {
        Self {
            job,
            work,
            ready: VecDeque::new(),
            prepared_ahead: HashMap::new(),
            top: None,
        }
    }

    pub(super) async fn run(
        mut self,
        mut planned: VecDeque<PlannedLayer<'a>>,
        completes_image: bool,
    ) -> Result<()> {
        let job = self.job;
        self.prepare_ahead(&planned).await?;
        while let Some(PlannedLayer {
            layer,
            staged,
            is_of_other_job,
        }) = planned.pop_front()
        {
            if let Some(staged) = self.await_staged(layer, staged).await? {
                self.ready.push_back((layer, Arc::new(staged)));
                if !job.node.settings.syncs {
                    self.commit_ready().await?;
                }
                continue;
            }
            self.commit_ready().await?;
            // Frees the room of staged layers that containerd has taken over as well.
            for above in &mut planned {
                if !job.board.borrow().has_claim(job.id, above.layer.chain_id) {
                    above.staged = oneshot::channel().1;
                }
            }
            let awaited = job
                .stop
                .run_until_cancelled(self.await_snapshot(layer, is_of_other_job))
                .await;
            awaited
                .context("the job has stopped")?
                .with_context(|| job.describe(layer))?;
        }
        if completes_image && job.node.settings.syncs {
            self.store_config().await?;
            if self.ready.is_empty() {
                self.sync().await?;
            }
        }
        self.commit_ready().await
    }

    /// `None` if the job has no claim on the layer, or has stopped.
    async fn await_staged(
        &mut self,
        layer: &ImageLayer,
        mut staged: oneshot::Receiver<Result<StagedLayer>>,
    ) -> Result<Option<StagedLayer>> {
        let job = self.job;
        loop {
            // A pull that needs any of these layers needs the lowest.
            let lowest = self.ready.front().map(|(layer, _)| layer.chain_id);
            let staged = tokio::select! {
                biased;
                staged = &mut staged => staged.ok().transpose(),
                () = job.until(|board| lowest.is_some_and(|it| board.is_awaited(job.id, it))) => {
                    self.commit_ready().await?;
                    continue;
                }
            };
            if staged.is_err() {
                self.commit_ready().await?;
            }
            return staged.with_context(|| job.describe(layer));
        }
    }

    async fn commit_ready(&mut self) -> Result<()> {
        let job = self.job;
        let Some(first) = self.prepare_lowest().await? else {
            return Ok(());
        };
        let refusal = self.inherit(first.active.lower.clone()).await;
        if job.node.settings.syncs && !self.ready.is_empty() {
            self.sync().await?;
        }
        let mut prepared = Some(first);
        while let Some(snapshot) = prepared
            && let Some((layer, staged)) = self.ready.pop_front()
        {
            self.commit(layer, staged, snapshot)
                .await
                .with_context(|| job.describe(layer))?;
            prepared = self.prepare_lowest().await?;
        }
        refusal
    }

    async fn prepare_ahead(&mut self, planned: &VecDeque<PlannedLayer<'a>>) -> Result<()> {
        let (job, can_rebase) = (self.job, self.work.can_rebase().await?);
        for (index, PlannedLayer { layer, .. }) in planned.iter().enumerate() {
            if (index == 0 || can_rebase) && job.board.borrow().has_claim(job.id, layer.chain_id) {
                let key = job.key(format_args!("ahead{}", layer.number));
                let prepared = self.prepare(layer, key, layer.parent.filter(|_| index == 0));
                let prepared = prepared.await?.map(|it| (layer.number, it));
                self.prepared_ahead.extend(prepared);
            }
        }
        Ok(())
    }

    /// `None` if containerd has committed the layer.
    async fn prepare(
        &self,
        layer: &ImageLayer,
        key: String,
        parent: Option<Digest>,
    ) -> Result<Option<PreparedSnapshot>> {
        let active = self
            .work
            .prepare_snapshot(key.clone(), parent, layer.snapshot_labels())
            .await?;
        Ok(active.map(|active| PreparedSnapshot {
            key,
            parent,
            active,
        }))
    }

    /// A snapshot without its parent serves only if the queue knows the directories below it.
    fn take_prepared(&mut self, layer: &ImageLayer) -> Option<PreparedSnapshot> {
        let mut prepared = self.prepared_ahead.remove(&layer.number)?;
        if prepared.parent != layer.parent {
            (_, prepared.active.lower) = self.top.take_if(|it| Some(it.0) == layer.parent)?;
        }
        Some(prepared)
    }

    /// Drops the ready layers that containerd has committed in the meantime.
    async fn prepare_lowest(&mut self) -> Result<Option<PreparedSnapshot>> {
        let job = self.job;
        while let Some(&(layer, _)) = self.ready.front() {
            let prepared = match self.take_prepared(layer) {
                None => {
                    self.prepare(layer, job.key(layer.number), layer.parent)
                        .await?
                }
                ahead => ahead,
            };
            if prepared.is_some() {
                return Ok(prepared);
            }
            job.pull.keep_snapshot(layer.chain_id).await?;
            job.board
                .send_modify(|board| board.snapshot_exists(job.id, layer.chain_id));
            self.ready.pop_front();
        }
        Ok(None)
    }

    /// Completes the ready layers with what they take from those below. Drops a layer that fails,
    /// and those above it.
    async fn inherit(&mut self, mut lower: Vec<PathBuf>) -> Result<()> {
        for index in 0..self.ready.len() {
            let ((layer, staged), below) = (self.ready[index].clone(), lower.clone());
            lower.insert(0, staged.directory().to_owned());
            let inherited = self
                .job
                .threads
                .spawn_blocking(move || staged.inherit(&below))
                .await;
            if let Err(error) = inherited.map_err(anyhow::Error::new).flatten() {
                self.ready.truncate(index);
                return Err(error
                    .context(self.job.describe(layer))
                    .classify(UnpackObstacle::UnusualImage));
            }
        }
        Ok(())
    }

    async fn commit(
        &mut self,
        layer: &ImageLayer,
        staged: Arc<StagedLayer>,
        snapshot: PreparedSnapshot,
    ) -> Result<()> {
        let (job, syncs) = (self.job, self.job.node.settings.syncs);
        let ActiveSnapshot {
            directory,
            mut lower,
        } = snapshot.active;
        lower.insert(0, directory.clone());
        job.threads
            .spawn_blocking(move || staged.install(&directory, syncs))
            .await??;
        // containerd forgets a snapshot before it deletes any file, so this proves that none is
        // missing.
        ensure!(
            self.work.has_snapshot(job.key("staging")).await?,
            "the staging snapshot was removed"
        );
        let names = (layer.chain_id, layer.parent);
        let committed = job
            .pull
            .commit_snapshot(snapshot.key, names, layer.snapshot_labels());
        if committed.await? {
            job.progress.update(|it| it.committed_layers += 1);
            self.top = Some((layer.chain_id, lower));
        }
        job.board
            .send_modify(|board| board.snapshot_exists(job.id, layer.chain_id));
        Ok(())
    }

    /// Once the config is stored, a further pull of the image passes the mirror by. So this comes
    /// as late as possible.
    async fn store_config(&self) -> Result<()> {
        let (job, image) = (self.job, &self.job.image);
        let size = image.config_bytes.len() as u64;
        if let OpenedIngest::Writer(mut writer) = job
            .pull
            .open_ingest(job.key("config"), image.config, size)
            .await?
        {
            // The blob is complete at once if another namespace has it.
            if writer.offset() == 0 {
                writer.write(image.config_bytes.clone()).await?;
            }
            writer.commit(Labels::new()).await?;
        }
        Ok(())
    }

    async fn sync(&self) -> Result<()> {
        let root = File::open(&self.job.node.snapshotter_root)?;
        let synced = self
            .job
            .threads
            .spawn_blocking(move || rustix::fs::syncfs(root))
            .await?;
        synced
            .context("cannot sync containerd's file system")
            .classify(UnpackObstacle::Disk)
    }

    /// Waits for a layer that another job or containerd unpacks.
    async fn await_snapshot(&self, layer: &ImageLayer, mut is_of_job: bool) -> Result<()> {
        let (job, chain_id) = (self.job, layer.chain_id);
        job.pull.keep_snapshot(chain_id).await?;
        let (mut seen_at, mut moved_at, mut offset) = (Instant::now(), Instant::now(), None);
        let patience = EXTRACTION_TIMEOUT + Duration::from_secs(layer.blob.size / EXTRACTION_RATE);
        while !job.pull.has_snapshot(chain_id.to_string()).await? {
            job.progress.advance();
            if job.board.borrow().is_claimed(chain_id) {
                is_of_job = true;
                // The other job's watchdog limits this wait.
                let _ = timeout(
                    POLL_INTERVAL,
                    job.until(|board| !board.is_claimed(chain_id)),
                )
                .await;
                (seen_at, moved_at) = (Instant::now(), Instant::now());
                continue;
            }
            if job.extractions.lock().contains(&chain_id) {
                (seen_at, is_of_job) = (Instant::now(), false);
            }
            let written = job
                .pull
                .ingest_offset(layer.ingest_reference())
                .await
                .unwrap_or(offset);
            if std::mem::replace(&mut offset, written) != written {
                moved_at = Instant::now();
            }
            if seen_at.elapsed() > HANDOVER_TIMEOUT || moved_at.elapsed() > patience {
                return Err(anyhow!(
                    "another pull has begun to unpack it, and has stopped or is slow"
                )
                .classify(UnpackObstacle::Shared));
            }
            sleep(POLL_INTERVAL).await;
        }
        job.progress
            .update(|it| it.layers_of_other_jobs += u64::from(is_of_job));
        job.board
            .send_modify(|board| board.snapshot_exists(job.id, chain_id));
        Ok(())
    }
}
