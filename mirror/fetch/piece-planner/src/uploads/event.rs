//! The input and output of [`super::Uploads`].

use std::ops::Range;
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::geometry::Geometry;
use darner_proto::id::TaskId;
use darner_proto::peer::Priority;
use darner_proto::piece_set::PieceSet;

/// A child, identified by a hash of its host id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UploadChildId(pub u64);

impl UploadChildId {
    /// Derives a child's number from its host id.
    pub fn named(id: &[u8]) -> Self {
        let Digest::Sha256(hash) = Digest::sha256(id) else {
            return Self(0);
        };
        Self(
            hash.iter()
                .take(8)
                .fold(0, |number, byte| (number << 8) | u64::from(*byte)),
        )
    }
}

/// The state of one content on this node.
#[derive(Debug, Clone, Copy)]
pub struct Holding<'a> {
    pub task: TaskId,
    pub geometry: Geometry,
    pub held: &'a PieceSet,
    /// Whether pieces enter the swarm here: on a seed, or a node that reads upstream under a lease.
    pub source: bool,
}

#[derive(Debug, Clone, Copy)]
pub enum UploadEvent<'a> {
    /// A child starts to follow a content.
    Watched {
        child: UploadChildId,
        is_window: bool,
        holding: Holding<'a>,
    },
    /// A child stops following a content.
    Unwatched {
        child: UploadChildId,
        task: TaskId,
    },
    /// A child requests a run of any of these pieces.
    Asked {
        /// A new number, chosen by the driver.
        request: u64,
        child: UploadChildId,
        priority: Priority,
        /// The child downloads into a window, so a late piece holds up all its transfers.
        is_window: bool,
        holding: Holding<'a>,
        /// In the child's order of preference.
        want: &'a [Range<u32>],
    },
    /// The held pieces have changed.
    Has(Holding<'a>),
    Sent {
        request: u64,
    },
    /// The child disconnected while it was waiting or receiving.
    Gone {
        request: u64,
    },
    /// Time has passed; see [`super::Uploads::next`].
    Tick,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UploadAction {
    Send {
        request: u64,
        pieces: Range<u32>,
    },
    Busy {
        request: u64,
        /// The delay before a retry; zero if the child should retry immediately with what it wants
        /// by then.
        again: Duration,
    },
    /// Answer that none of the wanted pieces is held.
    NotHeld {
        request: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Withheld {
    pub pieces: PieceSet,
    /// When the child may be told of the first of them.
    pub until: Duration,
}
