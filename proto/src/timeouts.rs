//! How long one process of a cluster waits for another before it gives that one up. They stand together because they
//! depend on each other, across roles.
//!
//! Each guards against a process that is silent. On an overloaded machine a healthy one can be that slow, and the cluster
//! then reads upstream twice. So tests of healthy clusters [`scale`] all of them.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The environment variable with the factor for [`scale`]. It is for tests, and no setting.
pub const SCALE_VARIABLE: &str = "SCALE_DARNER_TIMEOUTS";

static SCALE: AtomicU32 = AtomicU32::new(1);

#[derive(Debug, Clone, Copy)]
pub struct Timeout {
    milliseconds: u64,
}

impl Timeout {
    pub fn get(self) -> Duration {
        Duration::from_millis(self.milliseconds) * SCALE.load(Ordering::Relaxed)
    }
}

/// Multiplies all timeouts of this process by a factor from 1 to 100. Called once, at its start.
pub fn scale(factor: u32) {
    SCALE.store(factor.clamp(1, 100), Ordering::Relaxed);
}

const fn millis(milliseconds: u64) -> Timeout {
    Timeout { milliseconds }
}

// Connections.

/// A host in the same cluster that takes longer is unreachable.
pub const CONNECT: Timeout = millis(2000);
/// A handshake is two messages each way, so a slower peer is stuck or hostile.
pub const HANDSHAKE: Timeout = millis(5000);

// A scheduler waits for a node.

/// Nodes send their Hello as soon as they are connected.
pub const HELLO: Timeout = millis(5000);
/// Nodes send a heartbeat every 1.5 s. With tick resolution and latency added, a dead host disappears from all responses
/// within five seconds.
pub const KEEP_ALIVE: Timeout = millis(4500);
/// A lease expires after this long without progress. That is before [`FALL_BACK_TO_UPSTREAM`], and longer than a registry
/// takes to start a response.
pub const LEASE: Timeout = millis(4000);
/// For nodes to say whether they hold a content.
pub const HOLDER_QUERY: Timeout = millis(1000);
/// For the scheduler's own answer about holders; shorter than [`FIND_HOLDERS`]. Without an answer, a node asks the next
/// scheduler too.
pub const HOLDER_SEARCH: Timeout = millis(800);

// A node waits for a scheduler.

/// For the answer to a ping; generous, since a process on an overloaded machine answers slowly.
pub const SCHEDULER_PING: Timeout = millis(3000);
/// For the holders of a content.
pub const FIND_HOLDERS: Timeout = millis(2000);
/// For any scheduler, before a download asks the owners.
pub const NO_SCHEDULER: Timeout = millis(1000);

// A node waits for another node.

/// For the response to a request, before the node is pinged.
pub const PING_AFTER: Timeout = millis(500);
/// For the answer to a ping. It allows for one lost packet while connecting.
pub const PING: Timeout = millis(1500);
/// For the owners together, before a look-up asks upstream too.
pub const OWNER_LOOKUP: Timeout = millis(3000);
/// Replaces that and [`FALL_BACK_TO_UPSTREAM`] after the cluster has failed: enough for a healthy node to respond.
pub const FAILING_CLUSTER: Timeout = millis(50);
/// The same for the first piece that a parent has offered.
pub const FAILING_CLUSTER_PIECE: Timeout = millis(250);
/// From a request to the response headers.
pub const PEER_RESPONSE: Timeout = millis(3000);
/// An availability stream sends a frame at least every second; one that is silent this long is dead.
pub const AVAILABILITY_STREAM: Timeout = millis(5000);
/// For the next 32 KiB of a piece.
pub const PIECE_PROGRESS: Timeout = millis(2000);
/// For the progress of an owner that is asked without a scheduler.
pub const OWNER_PROGRESS: Timeout = millis(3000);
/// For a trusted piece map. After that, an untrusted one is better than none.
pub const TRUSTED_HASHES: Timeout = millis(1500);
/// For any progress, while clients wait. Then the node reads upstream without a lease: a redundant read is better than a
/// pull that hangs.
pub const FALL_BACK_TO_UPSTREAM: Timeout = millis(5000);
/// For the end of a read that delays a client. Then it is cancelled, unless a child says that a client waits for it.
pub const READ_IN_THE_WAY: Timeout = millis(250);
/// A file's lease holder waits this long for the URL. A node that wants the file subscribes within moments and sends it.
pub const FILE_URL: Timeout = millis(3000);
/// For a node's record of a name; short, since it only reads its store.
pub const HELD_RECORD: Timeout = millis(1000);
/// For a manifest from a mirror, or a private one from a seed. It leaves time to fall back to upstream.
pub const PEER_MANIFEST: Timeout = millis(3000);
