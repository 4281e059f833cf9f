//! Gets compressed layers from the mirror, and copies them to the pipeline and towards containerd's content store.
//!
//! A layer's ingest is opened under containerd's own reference and the lease of its pull. The bytes go there at once, or wait in a
//! file for [a later copy](crate::later_copy). Either way, containerd continues the download if the job ends, and a mirror
//! without a copy shares the layer from that place.

use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use bytes::{Buf as _, BufMut as _, Bytes};
use darner_proto::digest::Digest;
use darner_service::fast_unpack::{HEARTBEAT, UnpackEvent, UnpackObstacle};
use darner_service::shutdown::ProcessShutdown;
use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::TaskTracker;

use crate::containerd::{Chunks, ContainerdClient, ContentWriter, OpenedIngest};
use crate::image::{ImageLayer, UNCOMPRESSED};
use crate::later_copy::{DeferredWriter, LaterCopies};
use crate::obstacle::Classify as _;
use crate::watchdog::JobProgress;

const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// containerd's gRPC library takes a buffer of 1 MiB for each large message, so a message should just fit into one.
pub(crate) const CHUNK: usize = (1 << 20) - (4 << 10);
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

    /// Returns the offset at which the mirror begins, and the connection with the bytes from there.
    async fn fetch(
        &self,
        mirror: &mpsc::Sender<UnpackEvent>,
        digest: Digest,
        offset: u64,
        lent_size: Option<u64>,
    ) -> Result<(u64, UnixStream)> {
        let ((sender, connection), id) = (
            oneshot::channel(),
            self.next_id.fetch_add(1, Ordering::Relaxed),
        );
        self.waiting.lock().retain(|_, sender| !sender.is_closed());
        self.waiting.lock().insert(id, sender);
        mirror
            .send(UnpackEvent::Fetch {
                id,
                digest,
                offset,
                lent_size,
            })
            .await?;
        tokio::select! {
            delivered = connection => Ok(delivered?),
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

async fn next_chunk(connection: &mut OwnedReadHalf) -> Result<Option<Bytes>> {
    let mut chunk = Vec::with_capacity(CHUNK).limit(CHUNK);
    connection.read_buf(&mut chunk).await?;
    // On a slow link, waiting for a whole chunk would look like a stall.
    let due = Instant::now() + HEARTBEAT;
    while let Ok(read) = timeout_at(due, connection.read_buf(&mut chunk)).await
        && read? > 0
    {}
    let chunk = Bytes::from(chunk.into_inner());
    Ok((!chunk.is_empty()).then_some(chunk))
}

#[derive(Debug)]
pub(crate) struct LayerTransfer<'a> {
    pub(crate) layer: &'a ImageLayer,
    /// Has the lease of the pull.
    pub(crate) containerd: &'a ContainerdClient,
    pub(crate) requested: &'a RequestedLayers,
    pub(crate) mirror: &'a mpsc::Sender<UnpackEvent>,
    pub(crate) progress: &'a JobProgress,
    pub(crate) copies: &'a LaterCopies,
    /// Where the layer waits for a later copy; `None` if containerd gets it at once.
    pub(crate) waits_in: Option<&'a Path>,
    pub(crate) tasks: &'a TaskTracker,
}

/// Where a layer's download goes.
#[derive(Debug)]
pub(crate) enum LayerWriter {
    Direct(ContentWriter),
    Deferred(DeferredWriter),
}

/// Where the compressed bytes are after [`LayerTransfer::run`].
#[derive(Debug)]
pub(crate) enum LayerPlace {
    Written(Box<LayerWriter>),
    ContentStore,
    /// In the file of another layer with the same blob.
    OtherFile,
}

enum LayerSource {
    Download(Box<ContentWriter>),
    Stored(Chunks, LayerPlace),
}

impl LayerWriter {
    fn offset(&self) -> u64 {
        match self {
            Self::Direct(writer) => writer.offset(),
            Self::Deferred(writer) => writer.offset(),
        }
    }

    async fn write(&mut self, chunk: Bytes) -> Result<()> {
        match self {
            Self::Direct(writer) => writer.write(chunk).await,
            Self::Deferred(writer) => writer.write(chunk).await,
        }
    }

    async fn discard(&mut self) -> Result<()> {
        match self {
            Self::Direct(writer) => writer.discard().await?,
            Self::Deferred(writer) => drop(writer.release()),
        }
        Ok(())
    }
}

impl LayerTransfer<'_> {
    /// A pipeline that ends early is no error here, since it reports its own. The download then goes on for containerd.
    pub(crate) async fn run(&self, pipeline: mpsc::Sender<Bytes>) -> Result<LayerPlace> {
        let (mut stored, place) = match self.open().await? {
            LayerSource::Download(ingest) if ingest.offset() == 0 => {
                let mut writer = match self.waits_in {
                    Some(directory) => LayerWriter::Deferred(DeferredWriter::new(
                        *ingest, self.layer, directory, self.tasks,
                    )?),
                    None => LayerWriter::Direct(*ingest),
                };
                self.download(&mut writer, Some(&pipeline))
                    .await
                    .classify(UnpackObstacle::Download)?;
                return Ok(LayerPlace::Written(Box::new(writer)));
            }
            // containerd's API cannot read an ingest, so an interrupted download is completed first.
            LayerSource::Download(ingest) => {
                let mut writer = LayerWriter::Direct(*ingest);
                self.download(&mut writer, None)
                    .await
                    .classify(UnpackObstacle::Download)?;
                self.finish(LayerPlace::Written(Box::new(writer)), false)
                    .await?;
                (
                    self.containerd.read_content(self.layer.blob.digest).await?,
                    LayerPlace::ContentStore,
                )
            }
            LayerSource::Stored(chunks, place) => (chunks, place),
        };
        while let Some(chunk) = stored.try_next().await?
            && self.feed(&pipeline, chunk).await
        {}
        Ok(place)
    }

    /// Commits or labels the blob. Returns a writer whose copy can wait.
    pub(crate) async fn finish(
        &self,
        place: LayerPlace,
        has_matched: bool,
    ) -> Result<Option<DeferredWriter>> {
        let layer = self.layer;
        match place {
            LayerPlace::Written(writer) => match *writer {
                LayerWriter::Direct(mut writer) => {
                    let labels = layer.blob_labels(has_matched);
                    writer
                        .commit(labels)
                        .await
                        .classify(UnpackObstacle::Download)?;
                }
                LayerWriter::Deferred(writer) if has_matched => {
                    self.copies.add(layer.blob.digest, &writer);
                    return Ok(Some(writer));
                }
                // Hands the layer over to containerd.
                LayerWriter::Deferred(writer) => drop(writer),
            },
            LayerPlace::ContentStore if has_matched => {
                self.containerd
                    .label_content(layer.blob.digest, UNCOMPRESSED, layer.diff_id.to_string())
                    .await?;
            }
            LayerPlace::ContentStore | LayerPlace::OtherFile => {}
        }
        Ok(None)
    }

    /// Waits while another pull downloads the layer.
    async fn open(&self) -> Result<LayerSource> {
        let (_wait, blob, mut seen) = (self.progress.await_download(), &self.layer.blob, None);
        loop {
            // Only a job that may leave the copy for later can rely on that of another job.
            if let Some(file) = self.waits_in.and_then(|_| self.copies.find(&blob.digest)) {
                return Ok(LayerSource::Stored(file.read(0), LayerPlace::OtherFile));
            }
            let reference = self.layer.ingest_reference();
            match self
                .containerd
                .open_ingest(reference.clone(), blob.digest, blob.size)
                .await?
            {
                OpenedIngest::Writer(writer) => return Ok(LayerSource::Download(writer)),
                OpenedIngest::Complete => {
                    let chunks = self.containerd.read_content(blob.digest).await?;
                    return Ok(LayerSource::Stored(chunks, LayerPlace::ContentStore));
                }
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
        writer: &mut LayerWriter,
        pipeline: Option<&mpsc::Sender<Bytes>>,
    ) -> Result<()> {
        let size = self.layer.blob.size;
        while writer.offset() < size {
            let before = writer.offset();
            self.copy_response(writer, pipeline).await?;
            if let LayerWriter::Direct(ingest) = writer
                && ingest.offset() < size
            {
                ingest.flush().await?;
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
        writer: &mut LayerWriter,
        pipeline: Option<&mpsc::Sender<Bytes>>,
    ) -> Result<()> {
        let (blob, mut wait) = (&self.layer.blob, self.progress.await_download());
        let lent_size = matches!(writer, LayerWriter::Deferred(_)).then_some(blob.size);
        let (start, connection) = self
            .requested
            .fetch(self.mirror, blob.digest, writer.offset(), lent_size)
            .await?;
        let (mut connection, to_mirror) = connection.into_split();
        if let LayerWriter::Deferred(writer) = writer {
            writer.lend(to_mirror).await?;
        }
        let Some(mut known) = writer.offset().checked_sub(start) else {
            bail!("the mirror has skipped a part of the layer");
        };
        while let Some(mut chunk) = next_chunk(&mut connection).await? {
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
