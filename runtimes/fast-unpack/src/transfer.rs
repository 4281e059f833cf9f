//! Gets compressed layers from the mirror, and copies them to the pipeline and to containerd's content store.
//!
//! A layer is written under containerd's own reference and the lease of its pull. So whenever a job ends, containerd continues
//! the download as if it had begun it, and a mirror without room shares the layer from that file.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use bytes::{Buf as _, BufMut as _, Bytes};
use darner_proto::digest::Digest;
use darner_service::fast_unpack::{HEARTBEAT, UnpackEvent, UnpackObstacle};
use darner_service::shutdown::ProcessShutdown;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use crate::containerd::{Chunks, ContainerdClient, ContentWriter, OpenedIngest};
use crate::image::ImageLayer;
use crate::obstacle::Classify as _;
use crate::watchdog::JobProgress;

const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The label of a compressed layer that has its diffID.
const UNCOMPRESSED: &str = "containerd.io/uncompressed";
/// containerd's gRPC library takes a buffer of 1 MiB for each large message, so a message should just fit into one.
const CHUNK: usize = (1 << 20) - (4 << 10);
/// Chunks that wait for the pipeline.
pub(crate) const QUEUE: usize = 2;

/// The layers for which the mirror has yet to open a connection.
#[derive(Debug)]
pub(crate) struct RequestedLayers {
    waiting: Mutex<HashMap<u64, oneshot::Sender<(u64, UnixStream)>>>,
    next_id: AtomicU64,
    shutdown: ProcessShutdown,
}

impl RequestedLayers {
    pub(crate) fn new(shutdown: ProcessShutdown) -> Self {
        Self {
            waiting: Mutex::default(),
            next_id: AtomicU64::new(0),
            shutdown,
        }
    }

    /// Returns the offset at which the mirror begins, and the bytes from there.
    async fn fetch(
        &self,
        mirror: &mpsc::Sender<UnpackEvent>,
        digest: Digest,
        offset: u64,
    ) -> Result<(u64, Chunks)> {
        let ((sender, connection), id) = (
            oneshot::channel(),
            self.next_id.fetch_add(1, Ordering::Relaxed),
        );
        self.waiting.lock().retain(|_, sender| !sender.is_closed());
        self.waiting.lock().insert(id, sender);
        mirror
            .send(UnpackEvent::Fetch { id, digest, offset })
            .await?;
        tokio::select! {
            delivered = connection => Ok(delivered.map(|(start, connection)| (start, stream::try_unfold(connection, next_chunk).boxed()))?),
            () = self.shutdown.draining() => Err(anyhow!("the process is stopping").classify(UnpackObstacle::Unavailable)),
        }
    }

    pub(crate) fn deliver(&self, id: u64, offset: u64, connection: UnixStream) {
        if let Some(sender) = self.waiting.lock().remove(&id) {
            // The job may have ended.
            let _ = sender.send((offset, connection));
        }
    }
}

async fn next_chunk(mut connection: UnixStream) -> Result<Option<(Bytes, UnixStream)>> {
    let mut chunk = Vec::with_capacity(CHUNK).limit(CHUNK);
    connection.read_buf(&mut chunk).await?;
    // On a slow link, waiting for a whole chunk would look like a stall.
    let due = Instant::now() + HEARTBEAT;
    while let Ok(read) = timeout_at(due, connection.read_buf(&mut chunk)).await
        && read? > 0
    {}
    let chunk = Bytes::from(chunk.into_inner());
    Ok((!chunk.is_empty()).then_some((chunk, connection)))
}

#[derive(Debug)]
pub(crate) struct LayerTransfer<'a> {
    pub(crate) layer: &'a ImageLayer,
    /// Has the lease of the pull.
    pub(crate) containerd: &'a ContainerdClient,
    pub(crate) requested: &'a RequestedLayers,
    pub(crate) mirror: &'a mpsc::Sender<UnpackEvent>,
    pub(crate) progress: &'a JobProgress,
}

impl LayerTransfer<'_> {
    /// Returns the writer for [`Self::finish`], unless the blob is committed already. A pipeline that ends early is no error
    /// here, since it reports its own. The download then goes on for containerd.
    pub(crate) async fn run(&self, pipeline: mpsc::Sender<Bytes>) -> Result<Option<ContentWriter>> {
        match self.open().await? {
            Some(mut writer) if writer.offset() == 0 => {
                self.download(&mut writer, Some(&pipeline))
                    .await
                    .classify(UnpackObstacle::Download)?;
                return Ok(Some(writer));
            }
            // containerd's API cannot read an ingest, so an interrupted download is completed first.
            Some(mut writer) => {
                self.download(&mut writer, None)
                    .await
                    .classify(UnpackObstacle::Download)?;
                self.finish(Some(writer), false).await?;
            }
            None => {}
        }
        let mut stored = self.containerd.read_content(self.layer.blob.digest).await?;
        while let Some(chunk) = stored.try_next().await?
            && self.feed(&pipeline, chunk).await
        {}
        Ok(None)
    }

    /// Commits the blob. Like containerd, this records the diffID only if the tar has matched it.
    pub(crate) async fn finish(
        &self,
        writer: Option<ContentWriter>,
        has_matched: bool,
    ) -> Result<()> {
        let layer = self.layer;
        let diff_id = has_matched.then(|| layer.diff_id.to_string());
        match (writer, diff_id) {
            (Some(mut writer), diff_id) => {
                let mut labels = layer.content_labels.clone();
                labels.extend(diff_id.map(|it| (UNCOMPRESSED.to_owned(), it)));
                writer
                    .commit(labels)
                    .await
                    .classify(UnpackObstacle::Download)
            }
            (None, Some(diff_id)) => {
                self.containerd
                    .label_content(layer.blob.digest, UNCOMPRESSED, diff_id)
                    .await
            }
            (None, None) => Ok(()),
        }
    }

    /// `None` if the content store has the layer. Waits while another pull downloads it.
    async fn open(&self) -> Result<Option<ContentWriter>> {
        let (_wait, blob, mut seen) = (self.progress.await_download(), &self.layer.blob, None);
        loop {
            let reference = self.layer.ingest_reference();
            match self
                .containerd
                .open_ingest(reference.clone(), blob.digest, blob.size)
                .await?
            {
                OpenedIngest::Writer(writer) => return Ok(Some(*writer)),
                OpenedIngest::Complete => return Ok(None),
                OpenedIngest::Locked => sleep(LOCK_RETRY_INTERVAL).await,
            }
            // The status is unreadable while its writer changes it.
            let offset = self
                .containerd
                .ingest_offset(reference)
                .await
                .ok()
                .flatten();
            if offset > seen {
                seen = offset;
                self.progress.advance();
            }
        }
    }

    /// Like containerd, this resumes a response that has ended early. After one without new bytes, containerd takes over,
    /// since it can renew its token or fall back to the registry.
    async fn download(
        &self,
        writer: &mut ContentWriter,
        pipeline: Option<&mpsc::Sender<Bytes>>,
    ) -> Result<()> {
        let size = self.layer.blob.size;
        while writer.offset() < size {
            let before = writer.offset();
            self.copy_response(writer, pipeline).await?;
            if writer.offset() < size {
                writer.flush().await?;
            }
            ensure!(
                writer.offset() > before,
                "the mirror has sent only {before} of {size} bytes; the registry may have failed, or the client's token may have expired"
            );
        }
        Ok(())
    }

    async fn copy_response(
        &self,
        writer: &mut ContentWriter,
        pipeline: Option<&mpsc::Sender<Bytes>>,
    ) -> Result<()> {
        let (blob, mut wait) = (&self.layer.blob, self.progress.await_download());
        let (start, mut chunks) = self
            .requested
            .fetch(self.mirror, blob.digest, writer.offset())
            .await?;
        let Some(mut known) = writer.offset().checked_sub(start) else {
            bail!("the mirror has skipped a part of the layer");
        };
        while let Some(mut chunk) = chunks.try_next().await? {
            drop(wait);
            self.progress.advance();
            let skipped = known.min(chunk.len() as u64);
            chunk.advance(skipped as usize);
            known -= skipped;
            if writer.offset() + chunk.len() as u64 > blob.size {
                writer.discard().await?;
                bail!("the layer is longer than the manifest says");
            }
            writer.write(chunk.clone()).await?;
            if let Some(pipeline) = pipeline {
                self.feed(pipeline, chunk).await;
            }
            wait = self.progress.await_download();
        }
        Ok(())
    }

    /// Returns whether the pipeline wants more.
    async fn feed(&self, pipeline: &mpsc::Sender<Bytes>, chunk: Bytes) -> bool {
        self.progress.update(|it| it.received += chunk.len() as u64);
        pipeline.send(chunk).await.is_ok()
    }
}
