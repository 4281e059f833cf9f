//! Gets a compressed layer into containerd's content store, and to the pipeline.
//!
//! The layer's ingest is opened under containerd's own reference and the lease of its pull. So
//! containerd continues the download if the job ends, and a mirror without a copy shares the layer
//! from there.

use std::collections::HashMap;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use bytes::{Buf as _, Bytes};
use darner_proto::digest::Digest;
use darner_service::fast_unpack::{HEARTBEAT, UnpackEvent, UnpackObstacle};
use darner_service::shutdown::ProcessShutdown;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::TaskTracker;

use crate::blob_writer::BlobWriter;
use crate::chunks::{ChunkPool, ChunkReader, GrowingFile};
use crate::containerd::{ContainerdClient, ContentWriter, OpenedIngest};
use crate::content_files::{ContentDirectory, IngestFile};
use crate::image::ImageLayer;
use crate::obstacle::Classify as _;
use crate::watchdog::JobProgress;

const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const CHUNK: u64 = 512 << 10;
/// Chunks that wait for a writer, or for the pipeline.
const QUEUE: usize = 2;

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
    ) -> Result<(u64, UnixStream)> {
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

async fn next_chunk(
    connection: &mut (impl AsyncRead + Unpin),
    pool: &mut ChunkPool,
) -> Result<Option<Bytes>> {
    let mut buffer = pool.take();
    let mut length = connection.read(&mut buffer).await?;
    // On a slow link, waiting for a whole chunk would look like a stall.
    let due = Instant::now() + HEARTBEAT;
    while length < buffer.len()
        && let Ok(read) = timeout_at(due, connection.read(&mut buffer[length..])).await
        && let read @ 1.. = read?
    {
        length += read;
    }
    Ok((length > 0).then(|| pool.share(buffer, length)))
}

#[derive(Debug)]
pub(crate) struct LayerTransfer<'a> {
    pub(crate) layer: &'a ImageLayer,
    /// Has the lease of the pull.
    pub(crate) containerd: &'a ContainerdClient,
    /// The error says why layers pass through gRPC.
    pub(crate) content: &'a Result<ContentDirectory>,
    /// Gets the reason if this layer does.
    pub(crate) why_streamed: &'a Mutex<Option<String>>,
    pub(crate) requested: &'a RequestedLayers,
    pub(crate) mirror: &'a mpsc::Sender<UnpackEvent>,
    pub(crate) progress: &'a JobProgress,
    pub(crate) tasks: &'a TaskTracker,
    /// Set once the tar has matched its diffID.
    pub(crate) has_matched: Arc<AtomicBool>,
}

pub(crate) struct BegunTransfer<'a> {
    /// The layer from its first byte. It ends early if the download fails. Blocks.
    pub(crate) compressed: Box<dyn Read + Send>,
    /// Ends when containerd has the blob, even if `compressed` is dropped. Returns whether the blob
    /// has the label with its diffID.
    pub(crate) stored: BoxFuture<'a, Result<bool>>,
}

impl LayerTransfer<'_> {
    pub(crate) async fn begin(&self) -> Result<BegunTransfer<'_>> {
        let Some(ingest) = self.open().await? else {
            return Ok(self.read_blob());
        };
        let (offset, size) = (ingest.offset(), self.layer.blob.size);
        // The ingest is complete at once if another namespace has the blob.
        let file = (offset < size).then(|| self.open_file(&ingest)).flatten();
        let (to_writer, chunks) = mpsc::channel(QUEUE);
        let writer = BlobWriter {
            ingest,
            layer: self.layer.clone(),
            chunks,
            has_matched: self.has_matched.clone(),
            tasks: self.tasks.clone(),
        };
        Ok(match file {
            Some(file) => {
                let (length, written) = watch::channel(offset);
                BegunTransfer {
                    compressed: Box::new(GrowingFile::new(file.file(), written, size)),
                    stored: self.store(offset, vec![to_writer], writer.link(file, length)),
                }
            }
            None if offset == 0 => {
                let (to_pipeline, chunks) = mpsc::channel(QUEUE);
                BegunTransfer {
                    compressed: Box::new(ChunkReader::new(chunks)),
                    stored: self.store(0, vec![to_writer, to_pipeline], writer.stream()),
                }
            }
            // containerd's API cannot read an ingest.
            None => {
                self.store(offset, vec![to_writer], writer.stream()).await?;
                self.read_blob()
            }
        })
    }

    /// Waits while another pull downloads the layer. `None` if containerd has the blob.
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

    fn open_file(&self, ingest: &ContentWriter) -> Option<IngestFile> {
        let note = |error: &anyhow::Error| *self.why_streamed.lock() = Some(format!("{error:#}"));
        let content = self.content.as_ref().map_err(note).ok()?;
        let file = content.ingest(
            self.containerd.namespace,
            &self.layer.ingest_reference(),
            self.layer.blob.digest,
            ingest.offset(),
        );
        file.inspect_err(note).ok()
    }

    fn read_blob(&self) -> BegunTransfer<'_> {
        let (to_pipeline, chunks) = mpsc::channel(QUEUE);
        let reading = async move {
            let mut stored = self.containerd.read_content(self.layer.blob.digest).await?;
            while let Some(chunk) = stored.try_next().await?
                && to_pipeline.send(chunk).await.is_ok()
            {}
            Ok(false)
        };
        BegunTransfer {
            compressed: Box::new(ChunkReader::new(chunks)),
            stored: reading.boxed(),
        }
    }

    fn store(
        &self,
        offset: u64,
        targets: Vec<mpsc::Sender<Bytes>>,
        writer: JoinHandle<Result<bool>>,
    ) -> BoxFuture<'_, Result<bool>> {
        let writer = writer.unwrap_or_else(|error| Err(error.into()));
        async move {
            let both = tokio::try_join!(self.download(offset, targets), writer);
            both.map(|((), has_diff_id)| has_diff_id)
                .classify(UnpackObstacle::Download)
        }
        .boxed()
    }

    /// Like containerd, this resumes a response that has ended early. After one without new bytes,
    /// containerd takes over, since it can renew its token or fall back to the registry.
    async fn download(&self, mut offset: u64, targets: Vec<mpsc::Sender<Bytes>>) -> Result<()> {
        let size = self.layer.blob.size;
        while offset < size {
            let end = self.copy_response(offset, &targets).await?;
            ensure!(
                end > offset,
                "the mirror has sent only {offset} of {size} bytes; the registry may have failed, or the client's token may have expired"
            );
            offset = end;
        }
        Ok(())
    }

    /// Returns the offset after the last byte that the targets have got.
    async fn copy_response(&self, mut offset: u64, targets: &[mpsc::Sender<Bytes>]) -> Result<u64> {
        let (blob, mut wait) = (&self.layer.blob, self.progress.await_download());
        let (start, connection) = self
            .requested
            .fetch(self.mirror, blob.digest, offset)
            .await?;
        let Some(mut known) = offset.checked_sub(start) else {
            bail!("the mirror has skipped a part of the layer");
        };
        let rest = blob.size - start;
        let (mut connection, mut pool) = (
            connection.take(rest),
            ChunkPool::new(rest.min(CHUNK) as usize),
        );
        while let Some(mut chunk) = next_chunk(&mut connection, &mut pool).await? {
            drop(wait);
            self.progress.advance();
            let skipped = known.min(chunk.len() as u64);
            chunk.advance(skipped as usize);
            known -= skipped;
            offset += chunk.len() as u64;
            for target in targets {
                // A target that has ended reports its own error.
                let _ = target.send(chunk.clone()).await;
            }
            wait = self.progress.await_download();
        }
        Ok(offset)
    }
}
