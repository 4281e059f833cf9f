//! The events and actions exchanged between [`super::DownloadState`] and the driver.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_peer_client::sessions::{SessionInput, TaskEvent};
use darner_proto::file::ContentOrigin;
use darner_proto::id::{Host, HostId};
use darner_proto::peer::{AwaitedPieces, Priority, ReaderReport};
use darner_proto::piece_map::PieceRun;
use darner_proto::position::DownloadPosition;
use darner_proto::scheduler::{FailureKind, ReturnReason};

use crate::parallelism::ReadWidth;

/// What a download may do for pieces that no client waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leeway {
    Full,
    OneTransfer,
    Paused,
}

/// What has sent a response with a blob's bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlobServer {
    /// Object storage, a file's server or a relay. They are made for ranges.
    Storage,
    /// The registry's own host.
    Registry,
    /// The registry's own host, which is a cache that lacks the blob.
    FillingCache,
}

/// How the one long request to a registry's own host goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlainReadOrders {
    pub read: u64,
    /// From this piece on it reads only enough to keep its connection open.
    pub pause_at: u32,
    /// Replaces the value in [`DownloadAction::Read`].
    pub is_parallel: bool,
}

/// An input to the state machine.
#[derive(Debug)]
pub enum DownloadEvent {
    /// A message from the scheduler, or notice that there is none.
    Scheduler(TaskEvent),
    /// A parent has these pieces.
    Offered {
        parent: HostId,
        available: Vec<Range<u32>>,
        /// Signed piece hashes, and whether each signer is trusted.
        runs: Vec<(Arc<PieceRun>, bool)>,
        /// Bytes that the parent has received so far.
        received_bytes: u64,
        reader: ReaderReport,
    },
    /// A parent has stated its position. It matters only if the parent or this node is a window.
    ParentMoved {
        parent: HostId,
        position: DownloadPosition,
    },
    /// The window now has memory for this many pieces. A window that has all pieces may get none.
    WindowLength(u32),
    /// Whether the node can read the window's earlier pieces from the runtime's file.
    WindowBacked(bool),
    /// The store offers the runtime's file to new children, and the runtime is going to keep that
    /// file.
    WindowSuperseded,
    /// A parent's availability stream has ended.
    LinkClosed {
        parent: HostId,
        /// The failure; `None` if the stream completed.
        failure: Option<FailureKind>,
    },
    /// A parent has long been unreachable for this node's other requests too.
    ParentUnreachable(HostId),
    /// A parent's upload limit delays its pieces.
    ParentThrottled,
    /// Upstream has answered [`DownloadAction::Probe`].
    ProbeAnswered,
    /// Part of a piece has arrived from a slow parent.
    PartialPiece,
    /// A piece that an earlier process wrote has been checked.
    Restored {
        index: u32,
        is_intact: bool,
    },
    /// A piece of a request has been verified and written.
    Arrived {
        index: u32,
    },
    /// The parent has chosen which of the wanted pieces it sends.
    Chosen {
        request: u64,
        pieces: Range<u32>,
    },
    RequestEnded {
        request: u64,
        end: RequestEnd,
    },
    /// A piece has been read from upstream and written.
    ReadPiece {
        index: u32,
    },
    /// Upstream has answered: by the range asked for, or with the whole content.
    ReadAnswered {
        read: u64,
        /// Whether the range was honoured.
        ranged: bool,
        server: BlobServer,
    },
    /// The registry has no free connection slot. An additional read did not start, or a paused one
    /// has given up its slot.
    NoRoom {
        read: u64,
    },
    ReadBytes {
        read: u64,
        bytes: u64,
        width: ReadWidth,
    },
    ReadEnded {
        read: u64,
        /// Whether everything came.
        result: Result<(), ReturnReason>,
    },
    /// These pieces were uploaded to children, so a second copy exists.
    Copied {
        pieces: Range<u32>,
    },
    /// The first child has begun to follow this download, or the last has left.
    Followed {
        has_children: bool,
    },
    /// A client of a child still waits for all of the content.
    Wanted,
    /// Clients of a child wait for these pieces.
    Awaited(AwaitedPieces),
    /// A client needs these pieces only, in this order.
    Ranges {
        reader: u64,
        pieces: Vec<Range<u32>>,
    },
    /// The node's leeway for this download has changed.
    Leeway(Leeway),
    /// A client that needs all of the content has moved its read position, or any client has
    /// finished.
    Cursor {
        /// The client.
        reader: u64,
        /// The piece it needs next; `None` when it is done.
        piece: Option<u32>,
    },
    /// The number of running downloads on this node, this one included, has changed.
    RunningDownloads {
        downloads: u32,
    },
    /// Another source for the content is known.
    Supplied(ContentOrigin),
    Tick,
}

/// How a request for pieces ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestEnd {
    /// All pieces that the parent chose have arrived.
    Done,
    Busy {
        /// When to ask again, if it said.
        again: Option<Duration>,
    },
    Failed(FailureKind),
}

/// An output of the state machine, for the driver to carry out.
#[derive(Debug, PartialEq)]
pub enum DownloadAction {
    /// Open the availability stream of a parent.
    Subscribe(Host),
    /// Open it again, and have the parent compute the piece hashes that it lacks.
    RequestHashes(Host),
    Unsubscribe(HostId),
    /// Ask a parent for a run of these pieces.
    Fetch {
        request: u64,
        parent: Arc<Host>,
        /// The acceptable pieces and their expected hashes.
        want: Vec<(u32, Arc<PieceRun>)>,
        priority: Priority,
    },
    CancelFetch(u64),
    /// Ask a parent to fetch these pieces first.
    TellAwaited {
        parent: Arc<Host>,
        pieces: AwaitedPieces,
    },
    /// Read these pieces from upstream.
    Read {
        read: u64,
        pieces: Range<u32>,
        /// The sources to read from, best first.
        origins: Vec<ContentOrigin>,
        /// Other reads of this content are running, so this one waits neither for a connection slot
        /// nor for the end of an outage.
        is_additional: bool,
        /// Whether the download can use several connections.
        is_parallel: bool,
        /// The range is only for object storage. The registry's own host is asked for the whole
        /// blob.
        is_plain: bool,
    },
    SteerPlainRead(PlainReadOrders),
    /// Request one byte from upstream, to find out whether it answers this node. It is cancelled
    /// like a read.
    Probe {
        read: u64,
        origins: Vec<ContentOrigin>,
    },
    CancelRead(u64),
    /// Send to the scheduler.
    Report(SessionInput),
    /// Report to a parent that its copy may be corrupt.
    ReportCorrupt(Host),
    /// Withhold all bytes from readers until the whole digest has matched.
    MarkUntrusted,
    /// Every piece is held.
    Complete,
    Fail(SourceFailure),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceFailure {
    /// No node could read it from upstream.
    NoSource(ReturnReason),
    /// There was no progress for too long.
    Stalled,
    /// A window has given way to a download into the store.
    NeedsStore,
}

/// What a download does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DownloadActivity {
    /// No parent has a piece that it lacks.
    #[default]
    Starved,
    Fetching,
    ReadingUpstream,
    /// It yields to downloads that clients wait for.
    Paused,
    /// The same, with pieces that it is to read upstream.
    ReadPaused,
    /// It reads on when its children have caught up.
    AwaitingChildren,
    /// It checks the pieces that an earlier process wrote.
    Restoring,
    Verifying,
}

impl DownloadActivity {
    /// Whether other nodes wait for pieces that only this node will have.
    pub fn is_reader(self) -> bool {
        matches!(
            self,
            Self::ReadingUpstream | Self::ReadPaused | Self::AwaitingChildren | Self::Restoring
        )
    }
}
