//! Keeps a compressed layer in a file of this process, so that the pull does not wait for containerd's copy.
//!
//! That copy takes a quarter of a pull's CPU time, and containerd syncs it. The file has no name and is never synced, so it
//! usually leaves the memory without reaching the disk. The mirror reads it for other nodes.
//!
//! Until the layer's snapshot is committed, the job holds containerd's own ingest open and empty. If the job ends earlier, it fills
//! that ingest first, and containerd continues the download as if it had begun it. Otherwise the copy follows when the pull is
//! over. If the process is killed before that, only export and push lack the layer.
//!
//! The copy begins five seconds after the pull, or after up to 30 while other images are unpacked. With Docker, on a nearly full
//! disk, or if containerd may sync its files, the pull waits for the copy instead.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_service::fast_unpack::send_file;
use darner_service::shutdown::ProcessShutdown;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::TaskTracker;

use crate::board::JobBoard;
use crate::containerd::{Chunks, ContainerdClient, ContentWriter, Labels, OpenedIngest};
use crate::image::ImageLayer;
use crate::transfer::CHUNK;

/// The image's containers start first.
const DELAY: Duration = Duration::from_secs(5);
/// Copies pause while other images are unpacked, but no longer than this after their own pull.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// containerd may be restarting.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_PERIOD: Duration = Duration::from_secs(10 * 60);
/// Each takes two file descriptors here, and two in the mirror.
const MAX_FILES: usize = 200;

/// The files that wait for their copies.
#[derive(Debug, Default)]
pub(crate) struct LaterCopies {
    /// Those whose tars have matched their diffIDs.
    files: Mutex<HashMap<Digest, Weak<LayerFile>>>,
    /// One copy runs at a time.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
pub(crate) struct LayerFile {
    file: File,
    /// Closing the mirror's connection ends its loan of the file.
    loan: Mutex<Option<OwnedWriteHalf>>,
}

/// Writes a layer into its file. Dropping it hands the bytes over to containerd, unless [`Self::release`] has taken them.
#[derive(Debug)]
pub(crate) struct DeferredWriter {
    ingest: Mutex<Option<ContentWriter>>,
    file: Arc<LayerFile>,
    offset: u64,
    size: u64,
    labels: Labels,
    tasks: TaskTracker,
}

impl LaterCopies {
    pub(crate) fn has_room_for(&self, layers: usize) -> bool {
        let mut files = self.files.lock();
        files.retain(|_, it| it.strong_count() > 0);
        files.len() + layers <= MAX_FILES
    }

    /// Lets other layers with the same blob read the file.
    pub(crate) fn add(&self, digest: Digest, writer: &DeferredWriter) {
        self.files
            .lock()
            .insert(digest, Arc::downgrade(&writer.file));
    }

    pub(crate) fn find(&self, digest: &Digest) -> Option<Arc<LayerFile>> {
        self.files.lock().get(digest)?.upgrade()
    }

    /// Copies each file into the content store, under its own reference. A process that is stopping does not pause.
    pub(crate) async fn make(
        &self,
        copies: Vec<(String, &ImageLayer, Arc<LayerFile>)>,
        containerd: &ContainerdClient,
        board: &watch::Sender<JobBoard>,
        shutdown: &ProcessShutdown,
    ) -> Result<()> {
        let began = Instant::now();
        let _ = timeout(DELAY, shutdown.draining()).await;
        for (reference, layer, file) in copies {
            let (reference, file) = (&reference, &file);
            let copy = |mut board: watch::Receiver<JobBoard>| async move {
                let _turn = self.turn.lock().await;
                let opened =
                    containerd.open_ingest(reference.clone(), layer.blob.digest, layer.blob.size);
                let mut writer = match opened.await? {
                    OpenedIngest::Writer(writer) => writer,
                    OpenedIngest::Complete => return Ok(()),
                    OpenedIngest::Locked => bail!("the previous attempt has not ended"),
                };
                // The blob is complete at once if another namespace has it.
                let is_own = writer.offset() == 0;
                let mut chunks = file.clone().read(writer.offset());
                while let Some(chunk) = chunks.try_next().await? {
                    tokio::select! {
                        _ = timeout_at(began + MAX_PAUSE, async { board.wait_for(JobBoard::is_idle).await.is_ok() }) => {}
                        () = shutdown.draining() => {}
                    }
                    writer.write(chunk).await?;
                }
                writer.commit(layer.blob_labels(is_own)).await
            };
            while let Err(error) = copy(board.subscribe()).await {
                if began.elapsed() > RETRY_PERIOD
                    || timeout(RETRY_INTERVAL, shutdown.draining()).await.is_ok()
                {
                    return Err(error);
                }
            }
        }
        Ok(())
    }
}

impl LayerFile {
    pub(crate) fn read(self: Arc<Self>, offset: u64) -> Chunks {
        let chunks = stream::try_unfold((self, offset), async |(layer, offset)| {
            let reading = spawn_blocking(move || {
                let mut chunk = vec![0; CHUNK];
                let length = layer.file.read_at(&mut chunk, offset)?;
                chunk.truncate(length);
                anyhow::Ok(
                    (length > 0).then(|| (Bytes::from(chunk), (layer, offset + length as u64))),
                )
            });
            reading.await?
        });
        chunks.boxed()
    }
}

impl DeferredWriter {
    /// `ingest` is empty. The file lies on the file system of `directory`.
    pub(crate) fn new(
        ingest: ContentWriter,
        layer: &ImageLayer,
        directory: &Path,
        tasks: &TaskTracker,
    ) -> Result<Self> {
        let file =
            tempfile::tempfile_in(directory).context("cannot create a file for the layer")?;
        // Otherwise the mirror could open its descriptor again, for writing.
        rustix::fs::fchmod(&file, rustix::fs::Mode::RUSR)?;
        Ok(Self {
            ingest: Mutex::new(Some(ingest)),
            file: Arc::new(LayerFile {
                file,
                loan: Mutex::default(),
            }),
            offset: 0,
            size: layer.blob.size,
            labels: layer.blob_labels(false),
            tasks: tasks.clone(),
        })
    }

    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Gives the mirror the file for reading, for as long as the file is needed here.
    pub(crate) async fn lend(&self, mirror: OwnedWriteHalf) -> Result<()> {
        let read_only = File::open(format!("/proc/self/fd/{}", self.file.file.as_raw_fd()))?;
        send_file(mirror.as_ref(), &read_only).await?;
        *self.file.loan.lock() = Some(mirror);
        Ok(())
    }

    pub(crate) async fn write(&mut self, chunk: Bytes) -> Result<()> {
        let (layer, offset) = (self.file.clone(), self.offset);
        self.offset += chunk.len() as u64;
        Ok(spawn_blocking(move || layer.file.write_all_at(&chunk, offset)).await??)
    }

    /// Unlocks containerd's ingest without filling it, and returns the file.
    pub(crate) fn release(&self) -> Arc<LayerFile> {
        if let Some(ingest) = self.ingest.lock().take() {
            self.tasks.spawn(ingest.close());
        }

        self.file.clone()
    }
}

impl Drop for DeferredWriter {
    fn drop(&mut self) {
        let Some(mut ingest) = self.ingest.get_mut().take() else {
            return;
        };
        let (mut chunks, size, labels) = (
            self.file.clone().read(0),
            self.size,
            std::mem::take(&mut self.labels),
        );
        // After an error, containerd downloads the rest.
        self.tasks.spawn(async move {
            while let Some(chunk) = chunks.try_next().await? {
                ingest.write(chunk).await?;
            }
            if ingest.offset() == size {
                ingest.commit(labels).await
            } else {
                ingest.close().await
            }
        });
    }
}
