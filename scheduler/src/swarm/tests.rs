//! Scenario tests: the scheduler's responses to sequences of node messages.

use std::collections::BTreeMap;
use std::ops::Range;

use darner_proto::digest::Digest;
use darner_proto::geometry::{Geometry, MIN_PIECE_LENGTH as PIECE};
use darner_proto::id::{Host, SigningKey};
use darner_proto::name::Repository;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{
    FailureKind, Join, Lease, LeaseClaim, Outcome, Progress, ReturnReason,
};

use super::*;

mod failing_readers;
mod large_swarm;
mod leasing;
mod lookups;
mod parent_assignment;
mod pings;
mod private;
mod pull;
mod simulation;
mod trials;
mod view;
mod windows;

const FIRST_LEASE: u64 = 1000;

/// A scheduler with connected nodes, and the messages that it sent to each.
struct Cluster {
    swarm: SchedulerState,
    now: Duration,
    next: u64,
    nodes: BTreeMap<String, SessionId>,
    received: BTreeMap<SessionId, Vec<SchedulerMessage>>,
    counted: Vec<SchedulerMetricEvent>,
    closed: Vec<(SessionId, CloseReason)>,
}

fn id(name: &str) -> HostId {
    name.parse().expect("valid")
}

fn task() -> TaskId {
    Digest::sha256(b"content")
}

fn host(name: &str, role: Role) -> Host {
    let mut key = [0; 32];
    for (byte, letter) in key.iter_mut().zip(name.bytes()) {
        *byte = letter;
    }
    Host {
        id: id(name),
        address: format!("{name}:7421"),
        role,
        labels: BTreeMap::new(),
        signing_key: Some(SigningKey(key)),
        upload_slots: 8,
    }
}

fn repository_named(repository: &str) -> Repository {
    Repository {
        registry: "docker.io".parse().expect("valid"),
        name: repository.parse().expect("valid"),
    }
}

fn held(pieces: u32, ranges: &[Range<u32>]) -> PieceSet {
    let mut set = PieceSet::empty(pieces);
    for range in ranges {
        set.insert_range(range.clone());
    }
    set
}

fn join(pieces: u32, ranges: &[Range<u32>]) -> Join {
    let size = u64::from(pieces) * PIECE;
    assert_eq!(Geometry::of(size).pieces(), pieces);
    Join {
        task: task(),
        size,
        repositories: vec![repository_named("library/debian")],
        held: held(pieces, ranges),
        lease: None,
        window: None,
    }
}

fn claim(pieces: u32, ranges: &[Range<u32>], lease: u64, claimed: Range<u32>) -> Join {
    let lease = LeaseClaim {
        lease,
        ranges: vec![claimed],
    };
    Join {
        lease: Some(lease),
        ..join(pieces, ranges)
    }
}

fn gained(ranges: &[Range<u32>]) -> NodeMessage {
    NodeMessage::Progress(Progress {
        task: task(),
        gained: ranges.to_vec(),
        upstream_bytes: 0,
        upstream_ranges: None,
        queued: false,
        wait: None,
        is_complaint: false,
        window: None,
        stuck_at: None,
    })
}

fn read(bytes: u64, upstream_ranges: Option<bool>) -> NodeMessage {
    NodeMessage::Progress(Progress {
        task: task(),
        gained: Vec::new(),
        upstream_bytes: bytes,
        upstream_ranges,
        queued: false,
        wait: None,
        is_complaint: false,
        window: None,
        stuck_at: None,
    })
}

impl Cluster {
    fn new(settle_ms: u64) -> Self {
        let options = SchedulerOptions {
            scheduler: id("scheduler"),
            settle: Duration::from_millis(settle_ms),
            first_lease: FIRST_LEASE,
        };
        Self {
            swarm: SchedulerState::new(Duration::ZERO, options),
            now: Duration::ZERO,
            next: 1,
            nodes: BTreeMap::new(),
            received: BTreeMap::new(),
            counted: Vec::new(),
            closed: Vec::new(),
        }
    }

    /// With these seeds and mirrors, listed and holding nothing.
    fn of(seeds: &[&str], mirrors: &[&str]) -> Self {
        let mut cluster = Self::new(0);
        for seed in seeds {
            cluster.connect_as(seed, Role::Seed);
            cluster.list(seed, &[]);
        }
        for mirror in mirrors {
            cluster.connect_as(mirror, Role::Mirror);
            cluster.list(mirror, &[]);
        }
        cluster.received.clear();
        cluster
    }

    fn apply(&mut self, event: SchedulerEvent) {
        for action in self.swarm.apply(self.now, event) {
            match action {
                SchedulerAction::Send(session, message) => {
                    self.received.entry(session).or_default().push(message);
                }
                SchedulerAction::Count(counted) => self.counted.push(counted),
                SchedulerAction::Close(session, reason) => self.closed.push((session, reason)),
            }
        }
    }

    fn connect_as(&mut self, name: &str, role: Role) {
        self.connect(host(name, role));
    }

    fn connect(&mut self, host: Host) {
        let session = SessionId(self.next);
        self.next += 1;
        self.nodes.insert(host.id.to_string(), session);
        self.apply(SchedulerEvent::Message(session, NodeMessage::hello(host)));
    }

    fn send(&mut self, name: &str, message: NodeMessage) {
        self.apply(SchedulerEvent::Message(self.nodes[name], message));
    }

    fn join(&mut self, name: &str, join: Join) {
        self.send(name, NodeMessage::Join(join));
    }

    fn list(&mut self, name: &str, keys: &[Digest]) {
        let keys = keys.to_vec();
        self.send(name, NodeMessage::Inventory { keys, listed: true });
    }

    fn leave(&mut self, name: &str, outcome: Outcome) {
        let task = task();
        self.send(name, NodeMessage::Leave { task, outcome });
    }

    fn fail(&mut self, reporter: &str, parent: &str, kind: FailureKind) {
        let (task, parent) = (task(), id(parent));
        self.send(reporter, NodeMessage::ParentFailed { task, parent, kind });
    }

    fn return_lease(&mut self, name: &str, lease: u64, reason: ReturnReason) {
        let task = task();
        self.send(
            name,
            NodeMessage::LeaseReturn {
                task,
                lease,
                reason,
            },
        );
    }

    fn disconnect(&mut self, name: &str) {
        let session = self.nodes.remove(name).expect("connected");
        self.apply(SchedulerEvent::Closed(session));
    }

    /// Advances time in ticks, with heartbeats from all nodes.
    fn advance(&mut self, ms: u64) {
        let end = self.now + Duration::from_millis(ms);
        while self.now < end {
            self.now = (self.now + TICK).min(end);
            let names: Vec<_> = self.nodes.keys().cloned().collect();
            for name in names {
                self.send(&name, NodeMessage::Heartbeat);
            }
            self.apply(SchedulerEvent::Tick);
        }
    }

    /// Lets the scheduler send all queued updates of parents, without any message from a node.
    fn flush(&mut self) {
        while self.swarm.is_behind() {
            self.now += CATCH_UP_DELAY;
            self.apply(SchedulerEvent::CatchUp);
        }
    }

    /// Takes the messages sent to a node since the last call.
    fn received(&mut self, name: &str) -> Vec<SchedulerMessage> {
        self.received.remove(&self.nodes[name]).unwrap_or_default()
    }

    fn lease(&mut self, name: &str) -> Option<Lease> {
        self.received(name)
            .into_iter()
            .rev()
            .find_map(|message| match message {
                SchedulerMessage::Lease(lease) => Some(lease),
                _ => None,
            })
    }

    /// Takes each node's latest lease since the last call.
    fn leases(&mut self) -> Vec<(String, Lease)> {
        let names: Vec<_> = self.nodes.keys().cloned().collect();
        names
            .into_iter()
            .filter_map(|name| Some((name.clone(), self.lease(&name)?)))
            .collect()
    }

    /// The parents last sent to a node.
    fn parents(&mut self, name: &str) -> Option<Vec<String>> {
        self.flush();
        self.received(name)
            .into_iter()
            .rev()
            .find_map(|message| match message {
                SchedulerMessage::Parents { parents, .. } => Some(
                    parents
                        .iter()
                        .map(|parent| parent.host.id.to_string())
                        .collect(),
                ),
                _ => None,
            })
    }
}

#[test]
fn a_new_session_gets_welcome_and_members() {
    let mut cluster = Cluster::new(0);
    cluster.connect_as("m-1", Role::Mirror);
    let scheduler = id("scheduler");
    assert_eq!(
        cluster.received("m-1"),
        [
            SchedulerMessage::welcome(scheduler),
            SchedulerMessage::Members(vec![host("m-1", Role::Mirror)])
        ]
    );
    cluster.connect_as("s-1", Role::Seed);
    let both = vec![host("s-1", Role::Seed), host("m-1", Role::Mirror)];
    assert_eq!(cluster.received("m-1"), [SchedulerMessage::Members(both)]);
    cluster.connect_as("m-2", Role::Mirror);
    assert_eq!(cluster.received("m-1"), cluster.received("m-2")[1..]);
    cluster.disconnect("s-1");
    let SchedulerMessage::Members(owners) = &cluster.received("m-1")[0] else {
        panic!("no members");
    };
    assert_eq!(owners.len(), 2);
}

#[test]
fn without_seeds_at_most_eight_mirrors_own_repositories() {
    let mut cluster = Cluster::new(0);
    for n in 0..30 {
        cluster.connect_as(&format!("m-{n}"), Role::Mirror);
    }
    let received = cluster.received("m-29");
    let Some(SchedulerMessage::Members(owners)) = received.last() else {
        panic!("no members");
    };
    assert_eq!(owners.len(), 8);
}

#[test]
fn the_newer_of_two_sessions_of_one_host_stays() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1"]);
    let old = cluster.nodes["m-1"];
    cluster.connect_as("m-1", Role::Mirror);
    assert!(
        matches!(&cluster.closed[..], [(closed, CloseReason::Superseded(_))] if *closed == old)
    );
    assert_eq!(cluster.swarm.totals().mirrors, 1);
    cluster.apply(SchedulerEvent::Closed(old));
    assert_eq!(cluster.swarm.totals().mirrors, 1);
}

#[test]
fn only_a_node_without_heartbeats_times_out() {
    let mut cluster = Cluster::of(&[], &["m-1", "m-2"]);
    let silent = cluster.nodes.remove("m-2").expect("connected");
    cluster.advance(4400);
    assert_eq!(cluster.closed, []);
    cluster.advance(300);
    assert_eq!(cluster.closed, [(silent, CloseReason::Silent)]);
    assert_eq!(cluster.swarm.totals().mirrors, 1);
}

#[test]
fn an_idle_scheduler_ticks_rarely_and_times_out_a_node_as_soon() {
    let mut cluster = Cluster::of(&[], &["m-1"]);
    let (began, mut ticks) = (cluster.now, 0);
    while cluster.closed.is_empty() {
        cluster.now += cluster.swarm.tick_interval();
        cluster.apply(SchedulerEvent::Tick);
        ticks += 1;
    }
    assert!(
        ticks <= 4 && cluster.now - began <= timeouts::KEEP_ALIVE + TICK,
        "{ticks} ticks"
    );
}

#[test]
fn lag_extends_the_keep_alive_timeout() {
    let mut cluster = Cluster::of(&[], &["m-1", "m-2"]);
    let silent = cluster.nodes.remove("m-2").expect("connected");
    for _ in 0..80 {
        cluster.apply(SchedulerEvent::Lagged(Duration::from_secs(4)));
        cluster.advance(100);
    }
    assert_eq!(cluster.closed, []);
    // The lag is over, so the keep-alive times out.
    cluster.advance(2500);
    assert_eq!(cluster.closed, [(silent, CloseReason::Silent)]);
}

#[test]
fn a_scheduler_pause_times_out_no_node() {
    let mut cluster = Cluster::of(&[], &["m-1"]);
    cluster.now += Duration::from_secs(60);
    cluster.apply(SchedulerEvent::Tick);
    assert_eq!(cluster.closed, []);
}

#[test]
fn only_a_node_above_the_rate_limit_is_disconnected() {
    let mut cluster = Cluster::of(&[], &["m-1", "m-2"]);
    for _ in 0..1000 {
        cluster.send("m-1", gained(&[0..1]));
    }
    assert_eq!(cluster.closed, []);
    for _ in 0..100 {
        cluster.send("m-1", gained(&[0..1]));
    }
    let flooded = (cluster.nodes["m-1"], CloseReason::Flooding);
    assert_eq!(cluster.closed[0], flooded);
    for _ in 0..600 {
        cluster.send("m-2", gained(&[0..1]));
        cluster.now += Duration::from_millis(20);
    }
    assert!(
        cluster
            .closed
            .iter()
            .all(|(session, _)| *session == flooded.0)
    );
}

#[test]
fn sessions_without_a_nodes_hello_are_closed() {
    let mut cluster = Cluster::new(0);
    cluster.apply(SchedulerEvent::Message(
        SessionId(7),
        NodeMessage::Heartbeat,
    ));
    cluster.connect_as("other", Role::Scheduler);
    let reasons: Vec<_> = cluster
        .closed
        .iter()
        .map(|(_, reason)| reason.clone())
        .collect();
    assert_eq!(reasons, [CloseReason::Protocol, CloseReason::NotANode]);
}
