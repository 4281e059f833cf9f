//! How long one process of a cluster waits for another. The waits depend on each other across
//! roles, so they stand together, and the compiler checks their order.

use std::time::Duration;

const fn millis(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

// Connections.

/// A host in the same cluster that takes longer is unreachable.
pub const CONNECT: Duration = millis(2000);
/// A handshake is two messages each way, so a slower peer is stuck or hostile.
pub const HANDSHAKE: Duration = millis(5000);

// How often a process shows that it is alive.

/// A node with a lease or a complaint reports to its scheduler.
pub const PROGRESS_REPORT: Duration = millis(500);
/// A parent sends each child a frame.
pub const FRAME_HEARTBEAT: Duration = millis(1000);
/// How long nodes pass on a reader's report. Four hops cross a swarm of thousands. Without this
/// limit a report would circle in the swarm forever.
pub const READER_REPORT_LIFETIME: Duration = millis(4000);

// A scheduler waits for a node.

/// Nodes send their Hello as soon as they are connected.
pub const HELLO: Duration = millis(5000);
/// Nodes send a heartbeat every 1.5 s. With tick resolution and latency added, a dead host
/// disappears from all responses within five seconds.
pub const KEEP_ALIVE: Duration = millis(4500);
/// A lease expires after this long without a report from its holder.
pub const LEASE: Duration = millis(4000);
/// For a disconnected node, before its pieces and its lease are read again. By then its children
/// have reported what they got from it.
pub const RECONNECT: Duration = millis(700);
/// For the reader's next report, after the challenger of a trial has finished.
pub const TRIAL_VERDICT: Duration = millis(700);
/// For the next byte of a challenger.
pub const SILENT_CHALLENGER: Duration = millis(5000);
/// For a reader's disk, before the reader counts as slow.
pub const STALLED_DISK: Duration = millis(12_000);
/// For nodes to say whether they hold a content.
pub const HOLDER_QUERY: Duration = millis(1000);
/// For the scheduler's own answer about holders. Without an answer, a node asks the next scheduler
/// too.
pub const HOLDER_SEARCH: Duration = millis(800);

// A node waits for a scheduler.

/// For the answer to a ping; generous, since a process on an overloaded machine answers slowly.
pub const SCHEDULER_PING: Duration = millis(3000);
/// For the holders of a content.
pub const FIND_HOLDERS: Duration = millis(2000);
/// For the same answer, if it only decides whether the node writes a copy of a layer.
pub const FIND_FOR_COPY: Duration = millis(500);
/// For any scheduler, before a download asks the owners.
pub const NO_SCHEDULER: Duration = millis(1000);

// A node waits for another node.

/// For the response to a request, before the node is pinged.
pub const PING_AFTER: Duration = millis(500);
/// For the answer to a ping. It allows for one lost packet while connecting.
pub const PING: Duration = millis(1500);
/// For a node's response after it has missed a ping, if the registry has failed too.
pub const LAST_SOURCE: Duration = millis(500);
/// From a request to the response headers.
pub const PEER_RESPONSE: Duration = millis(3000);
/// For the next frame of an availability stream.
pub const AVAILABILITY_STREAM: Duration = millis(5000);
/// For the next 32 KiB of a piece.
pub const PIECE_PROGRESS: Duration = millis(2000);
/// For a sign of life from one owner or holder, before the next one is asked.
pub const OWNER_PROGRESS: Duration = millis(3000);
/// For a piece that no parent offers, before the scheduler is asked whether windows have dropped
/// it. By then each node that has the piece has reported it.
pub const DROPPED_PIECE: Duration = millis(700);
/// A window that reads upstream keeps its first piece this long, for nodes that start at about the
/// same time.
pub const WINDOW_START: Duration = millis(1000);
/// A window's client waits this long for a node that falls behind the others.
pub const SLOW_FOLLOWER: Duration = millis(1000);
/// A window whose client has finished waits this long for the next request of a child.
pub const FINISHED_WINDOW: Duration = millis(10_000);
/// For a trusted piece map. After that, an untrusted one is better than none.
pub const TRUSTED_HASHES: Duration = millis(1500);
/// For the end of a read that delays a client. Then it is cancelled, unless a child says that a
/// client waits for it.
pub const READ_IN_THE_WAY: Duration = millis(250);
/// A file's lease holder waits this long for the URL. A node that wants the file subscribes within
/// moments and sends it.
pub const FILE_URL: Duration = millis(3000);
/// For a node's record of a name; short, since it only reads its store.
pub const HELD_RECORD: Duration = millis(1000);
/// For a node's claims about a public tag. A later claim is missed, although it may be the newest.
pub const TAG_CLAIMS: Duration = millis(1900);
/// For a manifest from a mirror, a private one from a seed, or the first record from any holder. It
/// leaves time to fall back to upstream.
pub const PEER_MANIFEST: Duration = millis(3000);

// A look-up waits.

/// For any answer, before the probe and the search for held content start beside the request.
pub const PROBE_AFTER_WAIT: Duration = millis(1000);
/// For the owners together, before this node sends the registry a `HEAD` too.
pub const OWNER_LOOKUP: Duration = millis(3000);
/// For a probe's response, and for that to a request for a list or a model if the cluster holds
/// one.
pub const SLOW_REGISTRY: Duration = millis(5000);
/// For the registry's response, if the cluster holds the name. A slower registry counts as failed.
pub const HELD_NAME: Duration = millis(25_000);
/// The same after such a wait has run out, while a probe shows that the whole registry hangs.
pub const HANGING_REGISTRY: Duration = millis(750);
/// An owner answers within this time, if only to say that the registry has not answered yet.
pub const OWNER_DEADLINE: Duration = millis(5500);
/// For an owner's answer, before the owner is skipped.
pub const OWNER_ANSWER: Duration = millis(6000);

// A node waits for the cluster, before it reads upstream itself.

/// Before it complains to the scheduler.
pub const COMPLAINT: Duration = millis(3000);
/// For any sign of a reader or parent.
pub const LOST_CONTACT: Duration = millis(5000);
/// For the node before it in the order of turns, whose report may have to wait for a frame.
pub const EARLIER_NODE: Duration = millis(1500);
/// For a byte at a reader that is alive. Then nodes probe the registry, one at a time.
pub const SILENT_READER: Duration = millis(15_000);
/// For the registry's answer to a probe.
pub const PROBE_TURN: Duration = millis(5000);
/// For news of the reader's bytes, after the registry has answered a probe.
pub const AFTER_PROBE: Duration = millis(2000);
/// For a cluster that has just failed: enough for a healthy node to respond.
pub const FAILING_CLUSTER: Duration = millis(50);
/// The same for a pass-through, which first asks a scheduler.
pub const FAILING_CLUSTER_PIECE: Duration = millis(250);
/// A shorter wait in vain is no failure of the cluster.
pub const COSTLY_WAIT: Duration = millis(1000);
/// A cluster that has delivered this recently is busy, not broken.
pub const BUSY_CLUSTER: Duration = millis(4000);
/// For a byte at this node, while other nodes claim that they receive bytes.
pub const UNCONFIRMED_PROGRESS: Duration = millis(180_000);

// A download waits, before it fails.

/// For any sign of a reader or parent, while its own reads fail.
pub const NO_SOURCE: Duration = millis(30_000);
/// For a byte from a silent registry. containerd waits five minutes, and other runtimes have no
/// deadline.
pub const SILENT_REGISTRY: Duration = millis(240_000);
/// For a byte, while a limit or this node's disk is the cause.
pub const EXCUSED_WAIT: Duration = millis(900_000);

/// The first wait must end before the second.
const ORDER: [(Duration, Duration); 20] = [
    (PROGRESS_REPORT, DROPPED_PIECE),
    (PROGRESS_REPORT, RECONNECT),
    (PROGRESS_REPORT, TRIAL_VERDICT),
    (PROGRESS_REPORT, LEASE),
    (FRAME_HEARTBEAT, TRUSTED_HASHES),
    (FRAME_HEARTBEAT, EARLIER_NODE),
    (FRAME_HEARTBEAT, AFTER_PROBE),
    (FRAME_HEARTBEAT, OWNER_PROGRESS),
    (FRAME_HEARTBEAT, AVAILABILITY_STREAM),
    (HOLDER_SEARCH, FIND_HOLDERS),
    // The scheduler replaces a reader before nodes read for themselves.
    (LEASE, LOST_CONTACT),
    (KEEP_ALIVE, LOST_CONTACT),
    (COMPLAINT.saturating_add(SILENT_CHALLENGER), SILENT_READER),
    (STALLED_DISK.saturating_add(TRIAL_VERDICT), SILENT_READER),
    (OWNER_PROGRESS, LOST_CONTACT),
    (BUSY_CLUSTER, LOST_CONTACT),
    (FAILING_CLUSTER_PIECE, COSTLY_WAIT),
    (SLOW_REGISTRY, OWNER_DEADLINE),
    (OWNER_DEADLINE, OWNER_ANSWER),
    (SILENT_READER, SILENT_REGISTRY),
];

const _: () = {
    let mut row = 0;
    while row < ORDER.len() {
        assert!(ORDER[row].0.as_millis() < ORDER[row].1.as_millis());
        row += 1;
    }
};
