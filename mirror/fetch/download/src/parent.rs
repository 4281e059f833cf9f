//! The requests of a child to one parent, and what their responses must look like.

use std::ops::Range;

use bytes::BufMut;
use darner_mirror_peer_client::peers::{PieceBody, WantedHashes};
use darner_mirror_peer_client::{PeerError, Peers};
use darner_proto::file::ContentOrigin;
use darner_proto::geometry::Geometry;
use darner_proto::id::{Host, TaskId};
use darner_proto::invalid::Invalid;
use darner_proto::peer::{Availability, Priority};
use darner_proto::scheduler::FailureKind;
use darner_proto::timeouts;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use tokio::time::{Instant, timeout_at};

use crate::write_queue::PieceWriteError;

/// A parent that sends less than this within [`timeouts::PIECE_PROGRESS`] is slow: one at 1 KiB/s
/// must not hold a pull up. A parent that is limited to 128 KiB/s still passes with eight uploads
/// at once.
const MIN_BYTES: usize = 32 << 10;

pub(crate) type AvailabilityStream = BoxStream<'static, Result<Availability, PeerError>>;

/// Asks one parent about one content.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ParentClient<'a> {
    pub(crate) peers: &'a Peers,
    pub(crate) parent: &'a Host,
    pub(crate) task: &'a TaskId,
    pub(crate) geometry: Geometry,
}

impl ParentClient<'_> {
    /// Which pieces the parent has, with their signed hashes. A seed that lacks the content reads
    /// it from `origins`.
    pub(crate) async fn availability(
        self,
        origins: &[ContentOrigin],
        priority: Priority,
        hashes: WantedHashes,
    ) -> Result<AvailabilityStream, PeerError> {
        let size = self.geometry.size();
        let frames = self
            .peers
            .availability(self.parent, self.task, size, origins, priority, hashes)
            .await?;
        let checked = frames.map(move |frame| match frame {
            Ok(frame) if frame.size != size => {
                Err(Invalid::new("size", "is not the content's").into())
            }
            frame => frame,
        });
        Ok(checked.boxed())
    }

    /// Requests a run of pieces out of `wanted`. The parent chooses which.
    pub(crate) async fn pieces(
        self,
        wanted: &[Range<u32>],
        priority: Priority,
    ) -> Result<PieceBody, PieceFetchError> {
        let body = self
            .peers
            .pieces(self.parent, self.task, wanted, priority)
            .await?;
        let Range { start, end } = body.pieces;
        let bytes = self.geometry.bytes_of_run(start, end - start);
        if (body.size, body.left()) == (self.geometry.size(), bytes.end - bytes.start) {
            Ok(body)
        } else {
            Err(PieceFetchError::WrongLength)
        }
    }
}

#[derive(Debug)]
pub(crate) enum PieceFetchError {
    Peer(PeerError),
    WrongBytes,
    WrongLength,
    Slow,
    Store,
}

impl PieceFetchError {
    pub(crate) fn kind(&self) -> FailureKind {
        match self {
            Self::Peer(error) => failure_of(error),
            Self::WrongBytes => FailureKind::WrongBytes,
            Self::WrongLength => FailureKind::WrongLength,
            Self::Slow => FailureKind::Slow,
            Self::Store => FailureKind::Unreachable,
        }
    }
}

impl From<PieceWriteError> for PieceFetchError {
    fn from(write_error: PieceWriteError) -> Self {
        match write_error {
            PieceWriteError::WrongBytes => Self::WrongBytes,
            PieceWriteError::Store => Self::Store,
        }
    }
}

impl From<PeerError> for PieceFetchError {
    fn from(error: PeerError) -> Self {
        Self::Peer(error)
    }
}

pub(crate) fn failure_of(error: &PeerError) -> FailureKind {
    match error {
        PeerError::NotHeld => FailureKind::NotHeld,
        PeerError::Silent => FailureKind::Slow,
        PeerError::Invalid(_) => FailureKind::WrongLength,
        PeerError::Unreachable(_)
        | PeerError::NoPing
        | PeerError::Broken(_)
        | PeerError::Another(_)
        | PeerError::Busy { .. }
        | PeerError::Status(_) => FailureKind::Unreachable,
    }
}

/// Enforces a minimum throughput on a parent's response.
pub(crate) struct MinThroughputGuard {
    deadline: Instant,
    in_window: usize,
}

impl MinThroughputGuard {
    pub(crate) fn begin() -> Self {
        Self {
            deadline: Instant::now() + timeouts::PIECE_PROGRESS,
            in_window: 0,
        }
    }

    /// Reads at least one byte, and then waits for this node's own `limits` on that many bytes.
    /// Returns their number.
    pub(crate) async fn read<Limits: Future<Output = ()>>(
        &mut self,
        body: &mut PieceBody,
        room: impl BufMut,
        limits: impl FnOnce(u64) -> Limits,
    ) -> Result<usize, PieceFetchError> {
        let read = timeout_at(self.deadline, body.read(room)).await;
        let read = read.map_err(|_| PieceFetchError::Slow)??;
        if read == 0 {
            return Err(PieceFetchError::WrongLength);
        }
        self.in_window += read;
        if self.in_window >= MIN_BYTES {
            *self = Self::begin();
        }
        let received_at = Instant::now();
        limits(read as u64).await;
        // That wait is not the parent's fault.
        self.deadline += received_at.elapsed();
        Ok(read)
    }
}
