//! A restarted scheduler has no state. Checks how fast it recovers, and that no node reads upstream
//! meanwhile. Runs the real logic of 500 nodes and a scheduler in simulated time.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use darner_mirror_peer_client::sessions::{SessionInput, SessionOutput, Sessions, TaskEvent};
use darner_proto::digest::Digest;
use darner_proto::geometry::MIN_PIECE_LENGTH;
use darner_proto::id::{Host, HostId, Role, TaskId};
use darner_proto::name::Repository;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Join, NodeMessage, SchedulerMessage};
use darner_scheduler::swarm::{
    SchedulerAction, SchedulerEvent, SchedulerOptions, SchedulerState, SessionId, TICK,
};

const NODES: usize = 500;
const SEEDS: usize = 3;
/// Blobs that each node holds, out of [`CONTENTS`] in total.
const HELD: usize = 200;
const CONTENTS: usize = 2000;
/// Pieces of a blob that is being downloaded.
const PIECES: u32 = 100;
/// Pairs of nodes that each hold half of a blob that no other node has.
const HALF_HOLDER_PAIRS: usize = 25;
/// A scheduler grants no lease this long after its start: the default of `scheduler.settle`.
const SETTLE: Duration = Duration::from_secs(2);
/// Initial and maximum reconnect backoff.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
const STEP: Duration = Duration::from_millis(10);
const DOWNTIME: Duration = Duration::from_secs(3);

/// The scheduler must know 95 % of all holdings again within this time.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);
/// At most this share of all keys may arrive within 100 ms.
const MAX_BURST_SHARE: f64 = 0.15;

struct Node {
    host: Host,
    sessions: Sessions,
    held: Vec<Digest>,
    session: Option<SessionId>,
    retry_at: Duration,
    backoff: Duration,
    /// The parents of the download that began after the restart.
    parents: Vec<HostId>,
}

/// Messages sent since the scheduler's last start.
#[derive(Default)]
struct Wire {
    /// Keys announced in each 100 ms since the simulation began.
    keys: BTreeMap<u128, usize>,
    /// The most keys in one message.
    largest: usize,
    leases: Vec<String>,
}

struct Model {
    now: Duration,
    swarm: Option<SchedulerState>,
    nodes: Vec<Node>,
    node_by_session: BTreeMap<SessionId, usize>,
    next_session: u64,
    starts: u64,
    wire: Wire,
}

fn scheduler() -> HostId {
    "scheduler".parse().expect("valid")
}

fn content(number: usize) -> Digest {
    Digest::sha256(format!("content {number}").as_bytes())
}

/// A blob that only this node holds.
fn rare(node: usize) -> Digest {
    Digest::sha256(format!("rare {node}").as_bytes())
}

fn half(pair: usize) -> TaskId {
    Digest::sha256(format!("half {pair}").as_bytes())
}

fn join(task: TaskId, held: PieceSet) -> Join {
    Join {
        task,
        size: u64::from(PIECES) * MIN_PIECE_LENGTH,
        repositories: vec![Repository {
            registry: "docker.io".parse().expect("valid"),
            name: "library/debian".parse().expect("valid"),
        }],
        held,
        lease: None,
        window: None,
    }
}

fn node(number: usize) -> Node {
    let role = if number < SEEDS {
        Role::Seed
    } else {
        Role::Mirror
    };
    let host = Host {
        id: format!("node-{number:03}").parse().expect("valid"),
        address: format!("node-{number:03}:7421"),
        role,
        labels: BTreeMap::new(),
        signing_key: None,
        upload_slots: 16,
    };
    let mut sessions = Sessions::of(&host.id);
    sessions.apply(SessionInput::Schedulers(vec![(
        scheduler(),
        "http://s".into(),
    )]));
    // Neighbours hold different blobs, and each blob has fifty holders.
    let held = (0..HELD - 1).map(|nth| content((number * 7 + nth * 10) % CONTENTS));
    Node {
        host,
        sessions,
        held: held.chain([rare(number)]).collect(),
        session: None,
        retry_at: Duration::ZERO,
        backoff: BACKOFF.0,
        parents: Vec::new(),
    }
}

impl Model {
    fn new() -> Self {
        Self {
            now: Duration::ZERO,
            swarm: None,
            nodes: (0..NODES).map(node).collect(),
            node_by_session: BTreeMap::new(),
            next_session: 1,
            starts: 0,
            wire: Wire::default(),
        }
    }

    fn start(&mut self) {
        self.starts += 1;
        let options = SchedulerOptions {
            scheduler: scheduler(),
            settle: SETTLE,
            first_lease: self.starts * 1_000_000,
        };
        self.swarm = Some(SchedulerState::new(self.now, options));
        self.wire = Wire::default();
    }

    fn stop(&mut self) {
        self.swarm = None;
        self.node_by_session.clear();
        for node in 0..NODES {
            self.nodes[node].session = None;
            self.nodes[node].backoff = BACKOFF.0;
            self.nodes[node].retry_at = self.now + BACKOFF.0;
            self.deliver(node, SessionInput::Down(scheduler()));
        }
    }

    fn known_holdings(&self) -> usize {
        self.swarm
            .as_ref()
            .map_or(0, |swarm| swarm.totals().holdings)
    }

    /// Delivers an event to a node and runs the resulting actions.
    fn deliver(&mut self, node: usize, input: SessionInput) {
        let mut queue = VecDeque::from([(node, input)]);
        while let Some((node, input)) = queue.pop_front() {
            for output in self.nodes[node].sessions.apply(input) {
                match output {
                    SessionOutput::Send(_, message) => queue.extend(self.send(node, message)),
                    SessionOutput::Notify(_, TaskEvent::Parents { parents, .. }) => {
                        let parents = parents.into_iter().map(|parent| parent.host.id);
                        self.nodes[node].parents = parents.collect();
                    }
                    SessionOutput::Check(_, key) => {
                        let answer = self.answer(node, key);
                        queue.extend(self.send(node, answer));
                    }
                    _ => {}
                }
            }
        }
    }

    /// A node's reply to a query for a key.
    fn answer(&self, node: usize, key: Digest) -> NodeMessage {
        let keys = vec![key];
        if self.nodes[node].held.contains(&key) {
            let listed = false;
            NodeMessage::Inventory { keys, listed }
        } else {
            NodeMessage::Withdraw(keys)
        }
    }

    /// Delivers a message to the scheduler and handles its replies.
    fn send(&mut self, node: usize, message: NodeMessage) -> Vec<(usize, SessionInput)> {
        let Some(session) = self.nodes[node].session else {
            return Vec::new();
        };
        if let NodeMessage::Inventory { keys, .. } = &message {
            let bucket = self.now.as_millis() / 100;
            *self.wire.keys.entry(bucket).or_default() += keys.len();
            self.wire.largest = self.wire.largest.max(keys.len());
        }
        self.apply(SchedulerEvent::Message(session, message))
    }

    fn apply(&mut self, event: SchedulerEvent) -> Vec<(usize, SessionInput)> {
        let Some(swarm) = &mut self.swarm else {
            return Vec::new();
        };
        let mut replies = Vec::new();
        for action in swarm.apply(self.now, event) {
            match action {
                SchedulerAction::Send(session, message) => {
                    let node = self.node_by_session[&session];
                    // A lease without ranges only tells the node to fetch from peers.
                    if let SchedulerMessage::Lease(lease) = &message
                        && !lease.ranges.is_empty()
                    {
                        let reader = &self.nodes[node].host.id;
                        let at = self.now;
                        self.wire
                            .leases
                            .push(format!("{at:?} {reader}: {}", lease.task));
                    }
                    replies.push((node, SessionInput::Received(scheduler(), message)));
                }
                SchedulerAction::Close(session, reason) => {
                    panic!("{session:?} was closed: {reason:?}")
                }
                SchedulerAction::Count(_) => {}
            }
        }
        replies
    }

    fn connect(&mut self, node: usize) {
        let now = self.now;
        let state = &mut self.nodes[node];
        if state.session.is_some() || now < state.retry_at {
            return;
        }
        if self.swarm.is_none() {
            state.retry_at = now + state.backoff;
            state.backoff = (state.backoff * 2).min(BACKOFF.1);
            return;
        }
        let session = SessionId(self.next_session);
        self.next_session += 1;
        state.session = Some(session);
        let (hello, keys) = (NodeMessage::hello(state.host.clone()), state.held.clone());
        self.node_by_session.insert(session, node);
        let replies = self.send(node, hello);
        let scheduler = scheduler();
        self.deliver(node, SessionInput::Up { scheduler, keys });
        for (node, input) in replies {
            self.deliver(node, input);
        }
    }

    fn step(&mut self) {
        self.now += STEP;
        let millis = self.now.as_millis();
        for node in 0..NODES {
            self.connect(node);
            // Stagger the nodes' timers.
            let local_millis = millis + node as u128 * 10;
            if local_millis.is_multiple_of(100) {
                self.deliver(node, SessionInput::Tick);
            }
            if local_millis.is_multiple_of(1000) {
                let replies = self.send(node, NodeMessage::Heartbeat);
                for (node, input) in replies {
                    self.deliver(node, input);
                }
            }
        }
        if millis.is_multiple_of(TICK.as_millis()) {
            for (node, input) in self.apply(SchedulerEvent::Tick) {
                self.deliver(node, input);
            }
        }
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }
}

#[test]
fn a_restarted_scheduler_recovers_in_seconds_without_upstream_reads() {
    let mut model = Model::new();
    model.start();
    model.run_for(Duration::from_secs(8));
    assert_eq!(model.known_holdings(), NODES * HELD);
    for pair in 0..HALF_HOLDER_PAIRS {
        for (node, pieces) in [
            (pair, 0..PIECES / 2),
            (NODES - 1 - pair, PIECES / 2..PIECES),
        ] {
            let mut held = PieceSet::empty(PIECES);
            held.insert_range(pieces);
            model.deliver(node, SessionInput::Join(join(half(pair), held)));
        }
    }
    model.stop();
    model.run_for(DOWNTIME);

    model.start();
    let restarted = model.now;
    // Clients keep requesting blobs meanwhile: some with fifty holders, some with only one.
    let requesters: Vec<_> = (100..300).collect();
    let mut recovery_time = None;
    for (nth, requester) in requesters.iter().copied().enumerate() {
        model.run_for(STEP * 2);
        let wanted = if nth % 2 == 0 {
            rare(requester + 150)
        } else {
            (requester..CONTENTS)
                .map(content)
                .find(|digest| !model.nodes[requester].held.contains(digest))
                .expect("no node holds every blob")
        };
        model.deliver(
            requester,
            SessionInput::Join(join(wanted, PieceSet::empty(PIECES))),
        );
        let recovered = model.known_holdings() * 100 >= NODES * HELD * 95;
        recovery_time = recovery_time.or(recovered.then_some(model.now - restarted));
    }
    while recovery_time.is_none() && model.now - restarted < RECOVERY_LIMIT * 2 {
        model.step();
        let recovered = model.known_holdings() * 100 >= NODES * HELD * 95;
        recovery_time = recovery_time.or(recovered.then_some(model.now - restarted));
    }
    let recovery_time = recovery_time.expect("the scheduler never recovered 95 % of the holdings");
    assert!(
        recovery_time <= RECOVERY_LIMIT,
        "recovering 95 % of the holdings took {recovery_time:?}"
    );
    model.run_for(Duration::from_secs(6));
    assert_eq!(
        model.known_holdings(),
        NODES * HELD,
        "after {recovery_time:?} 95 % were back"
    );

    // No node got a lease to read upstream, and every lookup found a holder.
    assert!(model.wire.leases.is_empty(), "{:?}", model.wire.leases);
    for requester in requesters {
        assert!(
            !model.nodes[requester].parents.is_empty(),
            "node {requester}"
        );
    }
    // Announcements are limited in size and spread over time.
    let peak_keys = model.wire.keys.values().max().copied().unwrap_or(0);
    let share = peak_keys as f64 / (NODES * HELD) as f64;
    println!(
        "95 % back after {recovery_time:?}; at most {share:.3} of all keys in a tenth of a second"
    );
    assert!(share <= MAX_BURST_SHARE, "{share} of all keys came at once");
    assert!(model.wire.largest <= 1024);
}
