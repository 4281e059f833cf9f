//! The messages between nodes and schedulers: the parsed form of `scheduler.proto`.

use std::ops::Range;
use std::time::Duration;

use crate::amounts::WaitCause;
use crate::digest::Digest;
use crate::geometry::{COMMON_MAX_SIZE, Geometry, MAX_SIZE};
use crate::id::{Host, HostId, Role, SigningKey, TaskId};
use crate::invalid::Invalid;
use crate::name::Repository;
use crate::piece_set::{PieceSet, ranges_from_wire, ranges_to_wire};
use crate::position::DownloadPosition;
use crate::wire;

/// Which nodes a [`NodeMessage::Find`] asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WantedNodes {
    Holders,
    /// The nodes that are still downloading the content follow the holders.
    HoldersAndDownloads,
    /// Only holders, also of private content, and without a search.
    KnownHolders,
}

/// Holders named in one answer.
pub const MAX_FOUND: usize = 8;
/// Longer lists are sent in several messages.
pub const MAX_KEYS_PER_MESSAGE: usize = 4096;
/// Sources of one task.
pub const MAX_SOURCES: usize = 16;
/// Nodes with one address that are named.
pub const MAX_SAME_ADDRESS: usize = 4;

#[derive(Debug, Clone, PartialEq)]
pub enum NodeMessage {
    Hello {
        host: Host,
        /// The largest content that the node accepts.
        max_size: u64,
    },
    /// Sent when there is nothing else to send, so that the session stays alive.
    Heartbeat,
    /// Content that the node holds completely.
    Inventory {
        /// Digests of content, and keys of repository records.
        keys: Vec<Digest>,
        /// Set on the message that ends the first full listing.
        listed: bool,
    },
    /// Content that the node no longer holds.
    Withdraw(Vec<Digest>),
    /// The node begins or continues a download.
    Join(Join),
    /// The node has more pieces of a task.
    Progress(Progress),
    /// The node has finished or given up a task.
    Leave { task: TaskId, outcome: Outcome },
    ParentFailed {
        task: TaskId,
        parent: HostId,
        kind: FailureKind,
    },
    /// The node cannot read upstream under its lease.
    LeaseReturn {
        task: TaskId,
        lease: u64,
        reason: ReturnReason,
    },
    /// Asks which nodes hold something; the answer is [`SchedulerMessage::Found`].
    Find {
        /// Chosen by the node and repeated in the answer.
        request: u64,
        key: Digest,
        wanted: WantedNodes,
    },
    /// Asks to be pinged by other nodes.
    PingMe {
        /// Selects the nodes.
        round: u32,
    },
    /// The result of a [`SchedulerMessage::Ping`].
    Pinged {
        host: HostId,
        failure: Option<PingFailure>,
    },
}

impl NodeMessage {
    /// The first message of a node of this version.
    pub fn hello(host: Host) -> Self {
        let max_size = MAX_SIZE;
        Self::Hello { host, max_size }
    }
}

/// Why a node's pieces listener could not be reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PingFailure {
    /// The connection is refused, or the address has no route or does not resolve.
    #[error("no connection")]
    NoConnection,
    #[error("no answer")]
    Silent,
    #[error("another node answers")]
    AnotherNode,
    /// The handshake fails, or the connection is closed without a response.
    #[error("no member of the cluster answers")]
    NotAMember,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Join {
    pub task: TaskId,
    pub size: u64,
    pub repositories: Vec<Repository>,
    /// The pieces that the node already has.
    pub held: PieceSet,
    /// The lease under which the node was reading before it reconnected.
    pub lease: Option<LeaseClaim>,
    /// `None` if the node stores the content.
    pub window: Option<DownloadPosition>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseClaim {
    pub lease: u64,
    pub ranges: Vec<Range<u32>>,
}

impl LeaseClaim {
    /// The number in the claim of a node that began to read while it had no scheduler.
    pub const UNGRANTED: u64 = 0;
}

/// What has changed since the last report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    pub task: TaskId,
    pub gained: Vec<Range<u32>>,
    /// Bytes read from upstream under the lease.
    pub upstream_bytes: u64,
    /// Whether upstream supports range requests; `None` while unknown.
    pub upstream_ranges: Option<bool>,
    /// The node is at work on its lease.
    pub queued: bool,
    /// What it waits for meanwhile.
    pub wait: Option<WaitCause>,
    /// A client waits at the node, and no parent has a piece for it.
    pub is_complaint: bool,
    /// `None` if the node stores the content.
    pub window: Option<DownloadPosition>,
    /// The next piece that the node needs, if windows may have left it without a source.
    pub stuck_at: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The content is complete and verified.
    Complete,
    Failed,
    /// No client needs the content any more.
    Abandoned,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum FailureKind {
    /// It refuses connections or disconnected.
    Unreachable,
    Slow,
    /// Its bytes do not match the piece map.
    WrongBytes,
    /// It sent too few or too many bytes.
    WrongLength,
    /// It does not have pieces that it announced.
    NotHeld,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReturnReason {
    /// Upstream cannot be reached or fails.
    Unavailable,
    /// Upstream denies access or does not have the content.
    Refused,
    /// The failure is on the reading node itself.
    Reader,
}

/// Splits [`SchedulerMessage::Members`] into the usual owners, and the mirrors that take the seeds'
/// place for registries that seeds do not contact. Without seeds, the mirrors are the usual owners.
pub fn split_owners(members: &[Host]) -> (Vec<Host>, Vec<Host>) {
    let has_seeds = members.iter().any(|host| host.role == Role::Seed);
    members
        .iter()
        .cloned()
        .partition(|host| !has_seeds || host.role == Role::Seed)
}

#[derive(Debug, Clone, PartialEq)]
pub enum SchedulerMessage {
    Welcome {
        scheduler: HostId,
        /// The largest content that the scheduler accepts.
        max_size: u64,
    },
    /// The seeds and some mirrors, among which each repository's owner is found. See
    /// [`split_owners`].
    Members(Vec<Host>),
    /// The parents of a task; replaces those assigned before.
    Parents {
        task: TaskId,
        /// Best first.
        parents: Vec<Parent>,
        /// The hosts whose piece maps are trusted.
        signers: Vec<(HostId, SigningKey)>,
        /// Only mirrors hold the content and no node reads it, so no further host will sign its
        /// pieces.
        mirrors_only: bool,
    },
    /// The node must read these pieces from upstream; no other node will.
    Lease(Lease),
    /// The lease was given to another node.
    LeaseRevoked {
        task: TaskId,
        lease: u64,
    },
    /// Asks whether the node holds this.
    Ask(Digest),
    Found {
        request: u64,
        holders: Vec<Host>,
    },
    /// No node holds the missing pieces, and no lease holder could read them.
    NoSource {
        task: TaskId,
        /// The reason of the last node that tried.
        reason: ReturnReason,
    },
    /// The node is to ping this host.
    Ping(Host),
    /// The reply to [`NodeMessage::PingMe`].
    PingsOrdered {
        /// Some of the nodes that advertise the node's address; empty unless there are several.
        same_address: Vec<HostId>,
        /// The time until the node's next round.
        interval: Duration,
    },
    /// Another node has pinged this one.
    Pinged {
        by: HostId,
        failure: Option<PingFailure>,
    },
}

impl SchedulerMessage {
    /// The hosts that the receiver may connect to.
    pub fn hosts_mut(&mut self) -> impl Iterator<Item = &mut Host> {
        let (hosts, parents): (&mut [Host], &mut [Parent]) = match self {
            Self::Members(hosts) | Self::Found { holders: hosts, .. } => (hosts, &mut []),
            Self::Ping(host) => (std::slice::from_mut(host), &mut []),
            Self::Parents { parents, .. } => (&mut [], parents),
            Self::Welcome { .. }
            | Self::Lease(_)
            | Self::LeaseRevoked { .. }
            | Self::Ask(_)
            | Self::NoSource { .. }
            | Self::PingsOrdered { .. }
            | Self::Pinged { .. } => (&mut [], &mut []),
        };
        let parents = parents.iter_mut().map(|parent| &mut parent.host);
        hosts.iter_mut().chain(parents)
    }

    /// The first message of a scheduler of this version.
    pub fn welcome(scheduler: HostId) -> Self {
        Self::Welcome {
            scheduler,
            max_size: MAX_SIZE,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parent {
    pub host: Host,
    /// Whether it has every piece.
    pub complete: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    pub task: TaskId,
    /// The size of the content, since the lease may be the first that the node hears of the task.
    pub size: u64,
    /// Grows with every lease of a task, which tells old leases from new ones.
    pub lease: u64,
    /// The pieces to read. If empty, the node is only asked to download the content from its peers,
    /// as an additional holder.
    pub ranges: Vec<Range<u32>>,
    /// The lease expires after this long without progress.
    pub expires_ms: u32,
    /// In a trial: the bytes that the node is to read as fast as it can, also if upstream ignores
    /// the ranges.
    pub trial_bytes: Option<u64>,
    pub repositories: Vec<Repository>,
}

mod from_wire;
pub use from_wire::check_protocol;
mod to_wire;

#[cfg(test)]
mod tests;
