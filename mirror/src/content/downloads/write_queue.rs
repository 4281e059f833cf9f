//! Verifies or signs, writes and announces complete pieces while the next ones arrive. Pieces are handled in batches,
//! because each batch wakes all watchers of the download: on a fast link, one wake-up per piece would cost as much as
//! receiving.

use std::sync::Arc;

use bytes::Bytes;
use darner_mirror_exchange::download::DownloadEvent;
use darner_proto::piece_map::PieceRun;
use darner_proto::pulls::ByteSource;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::driver::DownloadContext;
use crate::content::pulls::{Bottleneck, DownloadMeter};

/// The most bytes that may be queued for writing.
const MAX_QUEUED_BYTES: u64 = 2 << 20;

/// Why a piece was not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PieceWriteError {
    /// It does not match its signed hash.
    WrongBytes,
    /// The store cannot write the content.
    Store,
}

/// A queue of pieces to write to the store. Queued pieces are still written after it is dropped.
pub(super) struct PieceWriteQueue {
    sender: mpsc::Sender<(u32, Bytes)>,
    meter: Arc<DownloadMeter>,
    writer: JoinHandle<Result<(), PieceWriteError>>,
}

impl PieceWriteQueue {
    /// Starts the writer for pieces from one source. `signed_hash` returns the signed hash of each piece, or rejects it.
    pub(super) fn begin(
        context: &Arc<DownloadContext>,
        from: ByteSource,
        signed_hash: impl Fn(u32, &[u8]) -> Result<Arc<PieceRun>, PieceWriteError>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        let capacity = context.shared.geometry.pieces_in(MAX_QUEUED_BYTES).max(1) as usize;
        let (sender, mut receiver) = mpsc::channel(capacity);
        let (context, signed_hash) = (context.clone(), Arc::new(signed_hash));
        let (shutdown, meter) = (context.shutdown.clone(), context.meter.meter());
        let writer = shutdown.spawn(async move {
            let mut pieces = Vec::with_capacity(capacity);
            while receiver.recv_many(&mut pieces, capacity).await > 0 {
                context
                    .shared
                    .note_source(pieces.iter().map(|(index, _)| *index), from.into());
                let signed_hash = signed_hash.clone();
                let signed_hash = move |index, piece: &[u8]| signed_hash(index, piece);
                let written = context
                    .shared
                    .partial
                    .write(std::mem::take(&mut pieces), signed_hash);
                let written = written.await.map_err(|_| PieceWriteError::Store)?;
                announce(&context, written.held, from).await;
                if let Some(refused) = written.refused {
                    return Err(refused);
                }
            }
            Ok(())
        });
        Self {
            sender,
            meter,
            writer,
        }
    }

    /// Queues a piece; waits if the queue is full. Returns `false` if the writer has stopped: [`PieceWriteQueue::end`] says
    /// why.
    pub(super) async fn take(&self, index: u32, piece: Bytes) -> bool {
        let queued = self.sender.send((index, piece));
        self.meter.during(Bottleneck::Disk, queued).await.is_ok()
    }

    /// Waits until all queued pieces are written.
    pub(super) async fn end(self) -> Result<(), PieceWriteError> {
        drop(self.sender);
        let written = self.meter.during(Bottleneck::Disk, self.writer).await;
        // The writer panicked, or the process is shutting down.
        written.unwrap_or(Err(PieceWriteError::Store))
    }
}

async fn announce(context: &DownloadContext, held: Vec<u32>, from: ByteSource) {
    context.gained(&held, from);
    for index in held {
        let event = match from {
            ByteSource::Registry => DownloadEvent::ReadPiece { index },
            _ => DownloadEvent::Arrived { index },
        };
        context.send(event).await;
    }
}
