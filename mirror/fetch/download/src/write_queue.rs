//! Verifies or signs, writes and announces complete pieces while the next ones arrive. Pieces are
//! handled in batches, because each batch wakes all watchers of the download: on a fast link, one
//! wake-up per piece would cost as much as receiving.
//!
//! A window has no disk to wait for. Its pieces are verified at once, while they are in the
//! processor's cache.

use std::sync::Arc;

use bytes::Bytes;
use darner_mirror_piece_planner::download::{DownloadEvent, WindowRole};
use darner_proto::amounts::ByteSource;
use darner_proto::hash_states::CheckedPiece;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::context::DownloadContext;
use crate::place::PiecePlace;
use crate::shared::SharedDownload;
use crate::waits::{Bottleneck, DownloadWaits};
use crate::window::PieceWindow;

/// The most bytes that may be queued for writing.
const MAX_QUEUED_BYTES: u64 = 2 << 20;

/// Why a piece was not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PieceWriteError {
    /// It does not match its signed hash.
    WrongBytes,
    /// The store cannot write the content.
    Store,
}

/// Verifies a piece from a parent, or signs one from upstream.
type PieceCheck = Arc<dyn Fn(u32, &[u8]) -> Result<CheckedPiece, PieceWriteError> + Send + Sync>;

/// Takes the pieces from one source to the download's place.
pub(crate) enum PieceWriteQueue {
    File(FileWriteQueue),
    Window(WindowWriter),
}

impl PieceWriteQueue {
    pub(crate) fn begin(
        context: &Arc<DownloadContext>,
        from: ByteSource,
        check: impl Fn(u32, &[u8]) -> Result<CheckedPiece, PieceWriteError> + Send + Sync + 'static,
    ) -> Self {
        let check: PieceCheck = Arc::new(check);
        match &context.place {
            PiecePlace::File(file) => Self::File(FileWriteQueue::begin(
                context.clone(),
                file.clone(),
                from,
                check,
            )),
            PiecePlace::Window(window) => Self::Window(WindowWriter {
                context: context.clone(),
                window: window.clone(),
                from,
                check,
                result: Ok(()),
            }),
        }
    }

    /// Queues a piece; waits if the queue is full. Returns `false` if the writer has stopped:
    /// [`PieceWriteQueue::end`] says why.
    pub(crate) async fn take(&mut self, index: u32, piece: Bytes) -> bool {
        match self {
            Self::File(queue) => queue.take(index, piece).await,
            Self::Window(writer) => {
                writer.result = writer.write(index, piece).await;
                writer.result.is_ok()
            }
        }
    }

    /// Waits until all queued pieces are written.
    pub(crate) async fn end(self) -> Result<(), PieceWriteError> {
        match self {
            Self::File(queue) => queue.end().await,
            Self::Window(writer) => writer.result,
        }
    }
}

pub(crate) struct WindowWriter {
    context: Arc<DownloadContext>,
    window: Arc<PieceWindow>,
    from: ByteSource,
    check: PieceCheck,
    result: Result<(), PieceWriteError>,
}

impl WindowWriter {
    async fn write(&self, index: u32, piece: Bytes) -> Result<(), PieceWriteError> {
        let checked = match self.from {
            // No child will need its hash.
            ByteSource::Registry if self.window.role == WindowRole::Guest => None,
            _ => Some((self.check)(index, &piece)?),
        };
        // Nothing is awaited after this, so a cancelled transfer leaves the download and the window
        // in agreement.
        self.context.send(arrival(index, self.from)).await;
        self.context.gained(&[index], self.from);
        self.window
            .add_piece(index, piece, self.from.into(), checked);
        self.context.shared.change(|_| ());
        Ok(())
    }
}

/// Queued pieces are still written after it is dropped.
pub(crate) struct FileWriteQueue {
    sender: mpsc::Sender<(u32, Bytes)>,
    waits: Arc<DownloadWaits>,
    writer: JoinHandle<Result<(), PieceWriteError>>,
}

impl FileWriteQueue {
    fn begin(
        context: Arc<DownloadContext>,
        file: Arc<SharedDownload>,
        from: ByteSource,
        check: PieceCheck,
    ) -> Self {
        let capacity = context.shared.geometry.pieces_in(MAX_QUEUED_BYTES).max(1) as usize;
        let (sender, mut receiver) = mpsc::channel(capacity);
        let (shutdown, waits) = (context.shutdown.clone(), context.shared.waits.clone());
        let writer = shutdown.spawn(async move {
            let mut pieces = Vec::with_capacity(capacity);
            while receiver.recv_many(&mut pieces, capacity).await > 0 {
                if from == ByteSource::Registry {
                    file.partial.until_hash_is_near().await;
                }
                let _unannounced = context.unannounced_writes.read().await;
                file.note_source(pieces.iter().map(|(index, _)| *index), from.into());
                let check = check.clone();
                let check = move |index, piece: &[u8]| check(index, piece);
                let written = file.partial.write(std::mem::take(&mut pieces), check);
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
            waits,
            writer,
        }
    }

    async fn take(&self, index: u32, piece: Bytes) -> bool {
        let queued = self.sender.send((index, piece));
        self.waits.during(Bottleneck::Disk, queued).await.is_ok()
    }

    async fn end(self) -> Result<(), PieceWriteError> {
        drop(self.sender);
        let written = self.waits.during(Bottleneck::Disk, self.writer).await;
        // The writer panicked, or the process is shutting down.
        written.unwrap_or(Err(PieceWriteError::Store))
    }
}

async fn announce(context: &DownloadContext, held: Vec<u32>, from: ByteSource) {
    context.gained(&held, from);
    for index in held {
        context.send(arrival(index, from)).await;
    }
}

fn arrival(index: u32, from: ByteSource) -> DownloadEvent {
    match from {
        ByteSource::Registry => DownloadEvent::ReadPiece { index },
        _ => DownloadEvent::Arrived { index },
    }
}
