//! Invariants under random sequences of events. A failure prints its seed, which reproduces the
//! run.

use std::collections::{BTreeSet, HashMap};

use proptest::prelude::*;

use super::super::tests as scenario;
use super::*;

mod ending;

const HOSTS: u64 = 9;
const SEEDS: u64 = 3;
const TASKS: u64 = 3;
const PIECES: u32 = 150;
const STEPS: u32 = 400;
/// Steps per run in the tests with many cases.
const SHORT_RUN_STEPS: u32 = 50;

/// What the nodes know of a lease they hold.
#[derive(Debug, Clone)]
struct NodeSideLease {
    number: u64,
    ranges: PieceSet,
}

/// The nodes' side of the run.
struct World {
    swarm: SchedulerState,
    seed: u64,
    drawn: u64,
    now: Duration,
    next: u64,
    /// Live sessions and their hosts.
    sessions: BTreeMap<SessionId, HostId>,
    held: HashMap<(SessionId, TaskId), PieceSet>,
    leases: HashMap<(SessionId, TaskId), NodeSideLease>,
    parents: HashMap<(SessionId, TaskId), Vec<HostId>>,
    counted: Vec<SchedulerMetricEvent>,
    highest: u64,
    /// Nodes send only true reports.
    honest: bool,
    /// The complete content that each node has announced.
    complete: BTreeSet<(SessionId, TaskId)>,
    /// Nodes that got `NoSource` and have not left yet.
    failed: Vec<(SessionId, TaskId)>,
    rounds: u32,
}

impl World {
    fn new(seed: u64) -> Self {
        let options = SchedulerOptions {
            scheduler: id("scheduler"),
            settle: Duration::from_millis(mix(seed, 1) % 1000),
            first_lease: FIRST_LEASE,
        };
        Self {
            swarm: SchedulerState::new(Duration::ZERO, options),
            seed,
            drawn: 0,
            now: Duration::ZERO,
            next: 1,
            sessions: BTreeMap::new(),
            held: HashMap::new(),
            leases: HashMap::new(),
            parents: HashMap::new(),
            counted: Vec::new(),
            highest: FIRST_LEASE - 1,
            honest: false,
            complete: BTreeSet::new(),
            failed: Vec::new(),
            rounds: 0,
        }
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.drawn += 1;
        mix(self.seed, self.drawn) % below
    }

    fn some_session(&mut self) -> Option<SessionId> {
        let count = self.sessions.len() as u64;
        if count == 0 {
            return None;
        }
        let at = usize::try_from(self.draw(count)).expect("small");
        self.sessions.keys().nth(at).copied()
    }

    fn some_task(&mut self) -> TaskId {
        Digest::sha256(&[u8::try_from(self.draw(TASKS)).expect("small")])
    }

    fn some_host(&mut self) -> Host {
        let n = self.draw(HOSTS);
        let role = if n < SEEDS { Role::Seed } else { Role::Mirror };
        scenario::host(&format!("h-{n}"), role)
    }

    fn some_range(&mut self) -> Range<u32> {
        let first = u32::try_from(self.draw(u64::from(PIECES))).expect("small");
        let count = u32::try_from(self.draw(40)).expect("small") + 1;
        first..(first + count).min(PIECES)
    }

    fn step(&mut self) {
        let passed = self.draw(120);
        self.now += Duration::from_millis(passed);
        let kind = self.draw(16);
        if kind < 2 || self.sessions.is_empty() {
            let host = self.some_host();
            let session = SessionId(self.next);
            self.next += 1;
            self.sessions.insert(session, host.id.clone());
            return self.apply(SchedulerEvent::Message(session, NodeMessage::hello(host)));
        }
        if kind < 5 {
            return self.apply(SchedulerEvent::Tick);
        }
        let Some(session) = self.some_session() else {
            return;
        };
        if kind == 5 && self.draw(3) == 0 {
            self.forget(session);
            return self.apply(SchedulerEvent::Closed(session));
        }
        let message = self.some_message(session, kind);
        self.apply(SchedulerEvent::Message(session, message));
    }

    fn some_message(&mut self, session: SessionId, kind: u64) -> NodeMessage {
        let task = self.some_task();
        match kind {
            6..=8 => self.joining(session, task),
            9..=11 => self.progressing(session, task),
            12 => {
                let whole = self
                    .held
                    .get(&(session, task))
                    .is_some_and(PieceSet::is_full);
                let outcome = match self.draw(4) {
                    0 if whole || !self.honest => Outcome::Complete,
                    1 => Outcome::Failed,
                    _ => Outcome::Abandoned,
                };
                self.leaving(session, task, outcome)
            }
            13 => {
                let parent = self.some_host().id;
                let kind = match self.draw(4) {
                    _ if self.honest => FailureKind::Slow,
                    0 => FailureKind::WrongBytes,
                    1 => FailureKind::Slow,
                    _ => FailureKind::Unreachable,
                };
                NodeMessage::ParentFailed { task, parent, kind }
            }
            14 => match self.leases.remove(&(session, task)) {
                Some(known) => {
                    let reason = match self.draw(3) {
                        0 => ReturnReason::Unavailable,
                        1 => ReturnReason::Refused,
                        _ => ReturnReason::Reader,
                    };
                    let lease = known.number;
                    NodeMessage::LeaseReturn {
                        task,
                        lease,
                        reason,
                    }
                }
                None => NodeMessage::Find {
                    request: 1,
                    key: task,
                    wanted: darner_proto::scheduler::WantedNodes::Holders,
                },
            },
            _ if self.draw(2) == 0 => NodeMessage::Inventory {
                keys: Vec::new(),
                listed: true,
            },
            _ => {
                self.complete.remove(&(session, task));
                NodeMessage::Withdraw(vec![task])
            }
        }
    }

    fn leaving(&mut self, session: SessionId, task: TaskId, outcome: Outcome) -> NodeMessage {
        let key = (session, task);
        self.leases.remove(&key);
        self.held.remove(&key);
        self.parents.remove(&key);
        if outcome == Outcome::Complete {
            self.complete.insert(key);
        }
        NodeMessage::Leave { task, outcome }
    }

    /// Nodes that got `NoSource` leave the task.
    fn leave_failed(&mut self) {
        for (session, task) in std::mem::take(&mut self.failed) {
            if self.held.contains_key(&(session, task)) {
                let leave = self.leaving(session, task, Outcome::Failed);
                self.apply(SchedulerEvent::Message(session, leave));
            }
        }
    }

    fn joining(&mut self, session: SessionId, task: TaskId) -> NodeMessage {
        let mut held = self.held.get(&(session, task)).cloned();
        if held.is_none() {
            let range = self.some_range();
            let first = scenario::held(PIECES, &[range]);
            held = Some(if self.draw(2) == 0 {
                first
            } else {
                PieceSet::empty(PIECES)
            });
        }
        let held = held.expect("set");
        self.held.insert((session, task), held.clone());
        // Some come with a lease of another scheduler's.
        let known = self.leases.get(&(session, task)).cloned();
        let lease = match known {
            Some(known) => Some(LeaseClaim {
                lease: known.number,
                ranges: known.ranges.runs(),
            }),
            None if self.draw(6) == 0 => Some(LeaseClaim {
                lease: self.draw(FIRST_LEASE),
                ranges: vec![self.some_range()],
            }),
            None => None,
        };
        NodeMessage::Join(Join {
            task,
            size: u64::from(PIECES) * PIECE,
            repositories: vec![repository_named("a")],
            held,
            lease,
            window: None,
        })
    }

    fn progressing(&mut self, session: SessionId, task: TaskId) -> NodeMessage {
        let range = self.some_range();
        if let Some(held) = self.held.get_mut(&(session, task)) {
            held.insert_range(range.clone());
        }
        let ranged = match self.draw(4) {
            0 => Some(true),
            _ => None,
        };
        NodeMessage::Progress(Progress {
            task,
            gained: vec![range],
            upstream_bytes: self.draw(2),
            upstream_ranges: ranged,
            queued: false,
            wait: None,
            is_complaint: false,
            window: None,
            stuck_at: None,
        })
    }

    /// Drops all state of a closed session.
    fn forget(&mut self, session: SessionId) {
        self.sessions.remove(&session);
        self.held.retain(|(one, _), _| *one != session);
        self.leases.retain(|(one, _), _| *one != session);
        self.parents.retain(|(one, _), _| *one != session);
        self.complete.retain(|(one, _)| *one != session);
    }

    fn apply(&mut self, event: SchedulerEvent) {
        self.apply_unchecked(event);
        self.check();
    }

    fn apply_unchecked(&mut self, event: SchedulerEvent) {
        let actions = self.swarm.apply(self.now, event);
        for action in actions {
            match action {
                SchedulerAction::Close(session, _) => self.forget(session),
                SchedulerAction::Count(counted) => self.counted.push(counted),
                SchedulerAction::Send(session, message) => self.receive(session, message),
            }
        }
    }

    fn receive(&mut self, session: SessionId, message: SchedulerMessage) {
        assert!(
            self.sessions.contains_key(&session),
            "a message to a closed session"
        );
        match message {
            SchedulerMessage::Lease(lease) => {
                let key = (session, lease.task);
                let known = self.leases.get(&key).map(|known| known.number);
                assert!(
                    lease.lease > self.highest || known.is_none_or(|known| known <= lease.lease),
                    "a lease number went back"
                );
                self.highest = self.highest.max(lease.lease);
                assert!(lease.lease >= FIRST_LEASE && !lease.ranges.is_empty());
                let known = NodeSideLease {
                    number: lease.lease,
                    ranges: scenario::held(PIECES, &lease.ranges),
                };
                self.leases.insert(key, known);
            }
            SchedulerMessage::LeaseRevoked { task, lease } => {
                let key = (session, task);
                if self.leases.get(&key).is_some_and(|one| one.number == lease) {
                    self.leases.remove(&key);
                }
            }
            SchedulerMessage::Parents { task, parents, .. } => {
                let me = &self.sessions[&session];
                let parents: Vec<_> = parents.into_iter().map(|one| one.host.id).collect();
                assert!(parents.len() <= 2 * overlay::NEIGHBOURS);
                let distinct: BTreeSet<_> = parents.iter().collect();
                assert_eq!(distinct.len(), parents.len(), "a parent twice");
                for parent in &parents {
                    assert_ne!(parent, me, "a node is its own parent");
                    let live = self.swarm.hosts.session_of(parent);
                    assert!(live.is_some(), "{parent} is not there");
                    assert!(!self.swarm.is_banned(live.expect("checked")));
                }
                self.parents.insert((session, task), parents);
            }
            SchedulerMessage::NoSource { task, .. } => {
                let all = self.all_held(&task).is_full();
                assert!(!self.honest || !all, "no source, and everything is held");
                self.failed.push((session, task));
            }
            _ => {}
        }
    }

    /// What live nodes hold of a task between them.
    fn all_held(&self, task: &TaskId) -> PieceSet {
        if self.complete.iter().any(|(_, one)| one == task) {
            return PieceSet::full(PIECES);
        }
        let mut all = PieceSet::empty(PIECES);
        let held = self.held.iter().filter(|((_, one), _)| one == task);
        held.for_each(|(_, held)| all.union(held));
        all
    }

    fn check(&self) {
        let tasks: Vec<_> = self.swarm.tasks.keys().copied().collect();
        for task in &tasks {
            let mut read = PieceSet::empty(PIECES);
            let mut holders = BTreeSet::new();
            for (holder, missing) in self.swarm.leased(task) {
                assert!(holders.insert(holder), "two leases of one holder");
                let before = read.len();
                read.union(&missing);
                assert_eq!(read.len(), before + missing.len(), "two read the same");
            }
        }
        self.check_nodes();
        self.check_overlays();
    }

    /// From the nodes' point of view, too, no piece has two readers.
    fn check_nodes(&self) {
        let mut reading: HashMap<TaskId, PieceSet> = HashMap::new();
        for ((session, task), known) in &self.leases {
            let mut missing = known.ranges.clone();
            if let Some(held) = self.held.get(&(*session, *task)) {
                missing.subtract(held);
            }
            let all = reading
                .entry(*task)
                .or_insert_with(|| PieceSet::empty(PIECES));
            let before = all.len();
            all.union(&missing);
            assert_eq!(all.len(), before + missing.len(), "two nodes read the same");
        }
    }

    /// An overlay contains all participants, and beside them only holders.
    fn check_overlays(&self) {
        for (id, task) in &self.swarm.tasks {
            let mut members = 0;
            for session in self.swarm.hosts.sessions() {
                let node = self.swarm.hosts.get(session).expect("live");
                let is_member = task.overlay.contains(&node.overlay_node);
                let is_participant = task.participants.contains_key(&session);
                assert!(
                    is_member == is_participant
                        || (is_member && self.swarm.inventory.holds(session, id))
                );
                members += usize::from(is_member);
            }
            assert_eq!(task.overlay.len(), members, "a disconnected node is left");
        }
    }
}

// A seed that fails is printed, and kept in proptest-regressions for every later run.
proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    #[test]
    fn short_runs_keep_one_reader_per_piece_and_valid_parents(seed in any::<u64>()) {
        let mut world = World::new(seed);
        for _ in 0..SHORT_RUN_STEPS {
            world.step();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn long_runs_keep_one_reader_per_piece_and_valid_parents(seed in any::<u64>()) {
        let mut world = World::new(seed);
        for _ in 0..STEPS {
            world.step();
        }
    }

    /// The same events give the same actions: the state machine has no clock and no randomness.
    #[test]
    fn a_run_can_be_repeated(seed in any::<u64>()) {
        let run = || {
            let mut world = World::new(seed);
            for _ in 0..100 {
                world.step();
            }
            let mut leases: Vec<_> = world.leases.into_iter().map(|(key, one)| (key, one.number)).collect();
            let mut parents: Vec<_> = world.parents.into_iter().collect();
            leases.sort();
            parents.sort();
            (leases, parents)
        };
        prop_assert_eq!(run(), run());
    }
}

/// Guards the tests above: their runs must cover every outcome of a lease.
#[test]
fn random_runs_reach_every_kind_of_end() {
    let mut counted = Vec::new();
    for seed in 0..60 {
        let mut world = World::new(seed);
        (0..STEPS).for_each(|_| world.step());
        counted.extend(world.counted);
    }
    for kind in [
        SchedulerMetricEvent::LeaseGranted(Role::Seed),
        SchedulerMetricEvent::LeaseGranted(Role::Mirror),
        SchedulerMetricEvent::LeaseExpired,
        SchedulerMetricEvent::LeaseReturned,
        SchedulerMetricEvent::LeaseRevoked,
        SchedulerMetricEvent::LeaseDone,
        SchedulerMetricEvent::Banned,
    ] {
        assert!(counted.contains(&kind), "{kind:?} never happened");
    }
}
