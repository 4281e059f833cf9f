//! Gets compressed layers from the mirror, and copies them to the pipeline and to containerd's content store.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, bail, ensure};
use bytes::{BufMut as _, Bytes};
use darner_proto::digest::Digest;
use darner_service::fast_unpack::{HEARTBEAT, UnpackEvent};
use darner_service::shutdown::ProcessShutdown;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::containerd::{Chunks, ContentWriter};
use crate::watchdog::JobProgress;

/// containerd's gRPC library takes a buffer of 1 MiB for each large message, so a message should just fit into one.
const CHUNK: usize = (1 << 20) - (4 << 10);
/// Chunks that wait for the pipeline.
pub(crate) const QUEUE: usize = 2;

/// The layers for which the mirror has yet to open a connection.
#[derive(Debug)]
pub(crate) struct RequestedLayers {
    waiting: Mutex<HashMap<u64, oneshot::Sender<UnixStream>>>,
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

    pub(crate) async fn fetch(
        &self,
        mirror: &mpsc::Sender<UnpackEvent>,
        digest: Digest,
    ) -> Result<Chunks> {
        let ((sender, connection), id) = (
            oneshot::channel(),
            self.next_id.fetch_add(1, Ordering::Relaxed),
        );
        self.waiting.lock().retain(|_, sender| !sender.is_closed());
        self.waiting.lock().insert(id, sender);
        mirror.send(UnpackEvent::Fetch { id, digest }).await?;
        tokio::select! {
            connection = connection => Ok(stream::try_unfold(connection?, next_chunk).boxed()),
            () = self.shutdown.draining() => bail!("the process is stopping"),
        }
    }

    pub(crate) fn deliver(&self, id: u64, connection: UnixStream) {
        if let Some(sender) = self.waiting.lock().remove(&id) {
            // The job may have ended.
            let _ = sender.send(connection);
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

/// A pipeline that ends early is no error here, since it reports its own.
pub(crate) async fn copy(
    mut source: Chunks,
    size: u64,
    pipeline: mpsc::Sender<Bytes>,
    mut store: Option<&mut ContentWriter>,
    progress: &JobProgress,
) -> Result<()> {
    let mut received = 0;
    while let Some(chunk) = source.try_next().await? {
        received += chunk.len() as u64;
        ensure!(
            received <= size,
            "the layer is longer than the manifest says"
        );
        progress.update(|it| it.received += chunk.len() as u64);
        if let Some(store) = &mut store {
            store.write(chunk.clone()).await?;
        }
        if pipeline.send(chunk).await.is_err() && store.is_none() {
            return Ok(());
        }
    }
    ensure!(
        received == size,
        "the mirror has sent only {received} of {size} bytes"
    );
    Ok(())
}
