//! Makes a layer's download a blob of containerd.
//!
//! The writer holds containerd's own ingest for the layer open, which keeps all other writers away.
//! It sends no data there, but writes [the ingest's file](crate::content_files), and links that
//! into the content store. With the default sharing policy, containerd then takes the blob for one
//! of another namespace, and commits it without reading it. containerd could also resume the
//! complete file, but would hash it under the write lock of its database.
//!
//! Where that route is closed, the bytes pass through gRPC, which takes a quarter of a pull's CPU
//! time.
//!
//! A writer outlives a job that is cancelled. So no write ends after the ingest is unlocked, and a
//! complete layer is still committed.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use crate::containerd::{ContentWriter, Labels, OpenedIngest};
use crate::content_files::{IngestFile, TakenFile};
use crate::image::ImageLayer;

/// A sync begins when so many new bytes have arrived, so that little is left for the last one.
const SYNC_STEP: u64 = 8 << 20;
/// containerd's garbage collection removes a link that its database does not know yet.
const MAX_LINKS: usize = 5;

/// Each route returns whether the blob has got the label with its diffID. An ingest stays if
/// `chunks` end early.
#[derive(Debug)]
pub(crate) struct BlobWriter {
    pub(crate) ingest: ContentWriter,
    pub(crate) layer: ImageLayer,
    /// The bytes from the ingest's offset on.
    pub(crate) chunks: mpsc::Receiver<Bytes>,
    /// Set once the tar has matched its diffID.
    pub(crate) has_matched: Arc<AtomicBool>,
    pub(crate) tasks: TaskTracker,
}

impl BlobWriter {
    pub(crate) fn stream(mut self) -> JoinHandle<Result<bool>> {
        self.tasks.clone().spawn(async move {
            while self.ingest.offset() < self.layer.blob.size {
                let Some(chunk) = self.chunks.recv().await else {
                    return self.ingest.close().await.map(|()| false);
                };
                self.ingest.write(chunk).await?;
            }
            let (labels, has_diff_id) = self.labels();
            Ok(self.ingest.commit(labels).await? && has_diff_id)
        })
    }

    /// `written` follows the file's length.
    pub(crate) fn link(
        self,
        file: IngestFile,
        written: watch::Sender<u64>,
    ) -> JoinHandle<Result<bool>> {
        // On a thread of its own, the future may block.
        self.tasks
            .clone()
            .spawn_blocking(|| Handle::current().block_on(self.write_and_link(file, written)))
    }

    async fn write_and_link(
        mut self,
        mut file: IngestFile,
        written: watch::Sender<u64>,
    ) -> Result<bool> {
        let mut writeback = Writeback::new(file.file());
        while file.length() < self.layer.blob.size {
            let chunk = tokio::select! {
                biased;
                error = self.ingest.ended() => return Err(error),
                chunk = self.chunks.recv() => chunk,
            };
            let Some(chunk) = chunk else {
                return self.ingest.close().await.map(|()| false);
            };
            file.append(&chunk).context("cannot write the layer")?;
            written.send_replace(file.length());
            if let Err(error) = writeback.follow(file.length(), &self.tasks).await {
                return self.discard(error).await;
            }
        }
        let checked = match (file.check(), writeback.finish().await) {
            (Ok(checked), Ok(())) => checked,
            (Err(error), _) | (_, Err(error)) => return self.discard(error).await,
        };
        // If containerd has restarted, the file may have another writer. The first check leaves
        // that writer its file, and the second proves that there has been none.
        self.ingest.check_open().await?;
        let mut taken = checked.take_out().context("cannot move the layer")?;
        self.ingest.check_open().await?;
        let has_diff_id = self.commit(&mut taken).await?;
        // What remains after an error goes with containerd's garbage collection.
        let Self { mut ingest, .. } = self;
        self.tasks.spawn_blocking(|| {
            Handle::current().block_on(async move {
                ingest.check_open().await?;
                taken.remove_ingest()?;
                ingest.close().await
            })
        });
        Ok(has_diff_id)
    }

    /// A second writer for the same reference needs no lock if it finds the blob. Its commit ends
    /// the ingest in containerd's database.
    async fn commit(&mut self, taken: &mut TakenFile) -> Result<bool> {
        let (digest, size) = (self.layer.blob.digest, self.layer.blob.size);
        for _ in 0..MAX_LINKS {
            taken.link().context("cannot link the layer")?;
            match self.ingest.open_again(digest, size).await? {
                OpenedIngest::Writer(mut second) if second.offset() == size => {
                    let (labels, has_diff_id) = self.labels();
                    return Ok(second.commit(labels).await? && has_diff_id);
                }
                OpenedIngest::Writer(second) => second.close().await?,
                OpenedIngest::Complete => return self.ingest.discard().await.map(|()| false),
                OpenedIngest::Locked => {}
            }
        }
        bail!("containerd does not find the layer in its content directory")
    }

    /// containerd must resume neither wrong bytes, nor those that a failed sync has left only in
    /// memory.
    async fn discard(mut self, error: anyhow::Error) -> Result<bool> {
        self.ingest.discard().await?;
        self.ingest.close().await?;
        Err(error)
    }

    fn labels(&self) -> (Labels, bool) {
        let has_matched = self.has_matched.load(Ordering::Relaxed);
        (self.layer.blob_labels(has_matched), has_matched)
    }
}

/// Syncs a growing file on another thread, so that a slow disk does not hold up the download.
struct Writeback {
    file: Arc<File>,
    /// The file's length when the last sync began.
    begun_at: u64,
    running: Option<JoinHandle<io::Result<()>>>,
}

impl Writeback {
    fn new(file: Arc<File>) -> Self {
        Self {
            file,
            begun_at: 0,
            running: None,
        }
    }

    async fn follow(&mut self, length: u64, tasks: &TaskTracker) -> Result<()> {
        let is_idle = self.running.as_ref().is_none_or(JoinHandle::is_finished);
        if is_idle && length >= self.begun_at + SYNC_STEP {
            self.finish().await?;
            let file = self.file.clone();
            self.running = Some(tasks.spawn_blocking(move || file.sync_data()));
            self.begun_at = length;
        }
        Ok(())
    }

    /// Linux reports a failed write to only one sync, so each result counts.
    async fn finish(&mut self) -> Result<()> {
        match self.running.take() {
            Some(running) => running.await?.context("cannot sync the layer"),
            None => Ok(()),
        }
    }
}
