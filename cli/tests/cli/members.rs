//! Two thousand members without servers, in one process and on a clock of its own: the schedulers
//! beside the members that keep the table, and each member's own sessions with them, as they run in
//! production. Only what lies between is made up: the network, and after how long each member hears
//! of a change (as the model of membership itself shows in `darner-service`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_peer_client::keepers::SchedulerSelector;
use darner_mirror_peer_client::sessions::{SessionInput, SessionOutput, Sessions};
use darner_proto::digest::Digest;
use darner_proto::gossip::{Member, MemberDetails};
use darner_proto::id::{Host, HostId, Role};
use darner_proto::scheduler::{NodeMessage, SchedulerMessage};
use darner_scheduler::swarm::{
    SchedulerAction, SchedulerEvent, SchedulerOptions, SchedulerState, SessionId,
};
use darner_service_gossip::members::{KEEPERS, rank};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

const MEMBERS: u32 = 2000;
/// A tenth of the members is replaced every minute.
const CHURN_INTERVAL: Duration = Duration::from_millis(300);
/// At that rate a table keeper leaves every 15 minutes. The test removes one this often.
const KEEPER_LEAVE_INTERVAL: Duration = Duration::from_secs(6);
const CONTENTS: u32 = 500;
const HOLDERS: usize = 4;
const LOOKUP_INTERVAL: Duration = Duration::from_millis(25);
/// After this time no lookup may return a departed member.
const MAX_STALENESS: Duration = Duration::from_secs(5);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const TURN: Duration = Duration::from_millis(100);
const HEARTBEAT: Duration = Duration::from_millis(1500);
/// One-way latency, connection setup time, and reconnect delay.
const LATENCY: Duration = Duration::from_millis(2);
const CONNECT_TIME: Duration = Duration::from_millis(10);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// A session with a silent machine times out after this.
const KEEPALIVE: Duration = Duration::from_secs(5);
const SETTLE: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq)]
enum End {
    /// Its connections are closed.
    Known,
    /// Nothing comes from there any more.
    Silent,
}

enum SimEvent {
    Turn(u32),
    Heartbeat(u32),
    Tick(u32),
    LearnKeepers(u32, Arc<Vec<Arc<Member>>>),
    Connect(u32, u32),
    ToNode(u32, u32, SchedulerMessage),
    Lost(u32, u32, SessionId),
    Lookup,
    Overdue(u64),
    Change,
    KeeperLeaves,
}

struct Node {
    table: SchedulerSelector,
    sessions: Sessions,
    keys: BTreeSet<Digest>,
    /// The schedulers that this node wants a session with, and each session if open.
    links: BTreeMap<u32, Option<SessionId>>,
    swarm: SchedulerState,
    node_by_session: HashMap<SessionId, u32>,
}

struct MembershipSimulation {
    now: Duration,
    random: SmallRng,
    queue: BTreeMap<(Duration, u64), SimEvent>,
    queued: u64,
    next: u32,
    nodes: BTreeMap<u32, Node>,
    holders: BTreeMap<Digest, BTreeSet<u32>>,
    keepers: Vec<u32>,
    /// When each node left.
    gone: HashMap<u32, Duration>,
    sessions: u64,
    lookups: BTreeMap<u64, Digest>,
    lookup_count: u64,
    failed: Vec<String>,
}

fn id(name: u32) -> HostId {
    format!("node-{name}").parse().expect("valid")
}

fn number(id: &HostId) -> u32 {
    let text = id.as_str().trim_start_matches("node-");
    let text = text.trim_end_matches(".mirror");
    text.parse().expect("a number")
}

fn member(name: u32) -> Arc<Member> {
    Arc::new(Member {
        id: id(name),
        generation: 1,
        details: Some(MemberDetails {
            address: format!("node-{name}:7421"),
            scheduler_port: 7422,
            role: Role::Mirror,
            labels: BTreeMap::new(),
        }),
    })
}

fn host(name: u32) -> Host {
    Host {
        id: id(name),
        address: format!("node-{name}:7421"),
        role: Role::Mirror,
        labels: BTreeMap::new(),
        signing_key: None,
        upload_slots: 16,
    }
}

impl MembershipSimulation {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            now: Duration::ZERO,
            random: SmallRng::seed_from_u64(seed),
            queue: BTreeMap::new(),
            queued: 0,
            next: 0,
            nodes: BTreeMap::new(),
            holders: BTreeMap::new(),
            keepers: Vec::new(),
            gone: HashMap::new(),
            sessions: 0,
            lookups: BTreeMap::new(),
            lookup_count: 0,
            failed: Vec::new(),
        };
        (0..MEMBERS).for_each(|_| world.add_member());
        let names: Vec<_> = world.nodes.keys().copied().collect();
        for content in 0..CONTENTS {
            let key = Digest::sha256(&content.to_be_bytes());
            let holders: Vec<_> = names.sample(&mut world.random, HOLDERS).copied().collect();
            for holder in holders {
                world.holders.entry(key).or_default().insert(holder);
                let node = world.nodes.get_mut(&holder).expect("there");
                node.keys.insert(key);
            }
        }
        let keepers = world.first();
        let keeper_list = Arc::new(keepers.iter().map(|name| member(*name)).collect::<Vec<_>>());
        world.keepers = keepers;
        for name in names {
            world.at(
                Duration::ZERO,
                SimEvent::LearnKeepers(name, keeper_list.clone()),
            );
        }
        world
    }

    fn add_member(&mut self) {
        let name = self.next;
        self.next += 1;
        let options = SchedulerOptions {
            scheduler: id(name),
            settle: SETTLE,
            first_lease: 1,
        };
        let node = Node {
            table: SchedulerSelector::new("https"),
            sessions: Sessions::of(&id(name)),
            keys: BTreeSet::new(),
            links: BTreeMap::new(),
            swarm: SchedulerState::new(self.now, options),
            node_by_session: HashMap::new(),
        };
        self.nodes.insert(name, node);
        let first = self.up_to(TURN);
        self.at(first, SimEvent::Turn(name));
        let first = self.up_to(HEARTBEAT);
        self.at(first, SimEvent::Heartbeat(name));
        let first = self.up_to(TURN);
        self.at(first, SimEvent::Tick(name));
    }

    fn up_to(&mut self, limit: Duration) -> Duration {
        limit.mul_f64(self.random.random())
    }

    fn at(&mut self, after: Duration, event: SimEvent) {
        self.queued += 1;
        self.queue.insert((self.now + after, self.queued), event);
    }

    /// The members that should keep the table, given the true membership.
    fn first(&self) -> Vec<u32> {
        let mut names: Vec<_> = self.nodes.keys().copied().collect();
        names.sort_by_key(|name| std::cmp::Reverse(rank(&id(*name))));
        names.truncate(KEEPERS);
        names.sort_by_key(|name| id(*name));
        names
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(first) = self.queue.first_entry() {
            if first.key().0 > end {
                break;
            }
            let ((at, _), event) = first.remove_entry();
            self.now = at;
            self.handle(event);
        }
        self.now = end;
    }

    fn handle(&mut self, event: SimEvent) {
        match event {
            SimEvent::Turn(name) if self.nodes.contains_key(&name) => {
                self.input(name, SessionInput::Tick);
                self.at(TURN, SimEvent::Turn(name));
            }
            SimEvent::Heartbeat(name) => self.heartbeat(name),
            SimEvent::Tick(name) => self.tick(name),
            SimEvent::LearnKeepers(name, keepers) => {
                if let Some(node) = self.nodes.get_mut(&name) {
                    node.table.keep(&keepers);
                }
            }
            SimEvent::Connect(name, keeper) => self.connect(name, keeper),
            SimEvent::ToNode(name, keeper, message) => self.deliver_to_node(name, keeper, message),
            SimEvent::Lost(name, keeper, session) => self.lost(name, keeper, session),
            SimEvent::Lookup => self.lookup(),
            SimEvent::Overdue(request) => {
                if let Some(key) = self.lookups.remove(&request) {
                    self.failed.push(format!("{key}: no answer"));
                }
            }
            SimEvent::Change => {
                let names: Vec<_> = self.nodes.keys().copied().collect();
                let leaver = *names.choose(&mut self.random).expect("many");
                self.replace_member(leaver);
                self.at(CHURN_INTERVAL, SimEvent::Change);
            }
            SimEvent::KeeperLeaves => {
                let keepers = self.first();
                let leaver = *keepers.choose(&mut self.random).expect("five");
                self.replace_member(leaver);
                self.at(KEEPER_LEAVE_INTERVAL, SimEvent::KeeperLeaves);
            }
            SimEvent::Turn(_) => {}
        }
    }

    /// Removes a member and adds a new one.
    fn replace_member(&mut self, name: u32) {
        let end = if self.random.random_bool(0.7) {
            End::Known
        } else {
            End::Silent
        };
        let node = self.nodes.remove(&name).expect("lives");
        self.gone.insert(name, self.now);
        for key in &node.keys {
            if let Some(holders) = self.holders.get_mut(key) {
                holders.remove(&name);
            }
        }
        let after = if end == End::Known {
            LATENCY
        } else {
            KEEPALIVE
        };
        for (session, client) in node.node_by_session {
            self.at(after, SimEvent::Lost(client, name, session));
        }
        if end == End::Known {
            for (keeper, session) in node.links {
                if let (Some(keeper), Some(session)) = (self.nodes.get_mut(&keeper), session) {
                    keeper.node_by_session.remove(&session);
                    keeper
                        .swarm
                        .apply(self.now, SchedulerEvent::Closed(session));
                }
            }
        }
        self.add_member();
        self.membership(end);
    }

    /// Every member learns of the change after its own delay.
    fn membership(&mut self, end: End) {
        let newest = self.next - 1;
        let keepers = self.first();
        let keeper_list = Arc::new(keepers.iter().map(|name| member(*name)).collect::<Vec<_>>());
        self.at(LATENCY, SimEvent::LearnKeepers(newest, keeper_list.clone()));
        if keepers == self.keepers {
            return;
        }
        self.keepers = keepers;
        let (first, last) = match end {
            End::Known => (500, 8000),
            End::Silent => (4000, 15_000),
        };
        let names: Vec<_> = self
            .nodes
            .keys()
            .copied()
            .filter(|name| *name != newest)
            .collect();
        for name in names {
            let after = Duration::from_millis(self.random.random_range(first..last));
            self.at(after, SimEvent::LearnKeepers(name, keeper_list.clone()));
        }
    }

    fn input(&mut self, name: u32, input: SessionInput) -> Option<()> {
        let node = self.nodes.get_mut(&name)?;
        let mut outputs = Vec::new();
        for input in node.table.apply(input) {
            let input = match input {
                SessionInput::Up { scheduler, .. } => SessionInput::Up {
                    scheduler,
                    keys: node.keys.iter().copied().collect(),
                },
                input => input,
            };
            outputs.extend(node.sessions.apply(input));
        }
        for output in outputs {
            self.execute(name, output)?;
        }
        Some(())
    }

    fn execute(&mut self, name: u32, output: SessionOutput) -> Option<()> {
        match output {
            SessionOutput::Connect(scheduler, _) => {
                let keeper = number(&scheduler);
                self.nodes.get_mut(&name)?.links.insert(keeper, None);
                self.at(CONNECT_TIME, SimEvent::Connect(name, keeper));
            }
            SessionOutput::Disconnect(scheduler) => {
                let keeper = number(&scheduler);
                let link = self.nodes.get_mut(&name)?.links.remove(&keeper).flatten();
                if let (Some(session), Some(keeper)) = (link, self.nodes.get_mut(&keeper)) {
                    keeper.node_by_session.remove(&session);
                    keeper
                        .swarm
                        .apply(self.now, SchedulerEvent::Closed(session));
                }
            }
            SessionOutput::Send(scheduler, message) => {
                let keeper = number(&scheduler);
                let session = (*self.nodes.get(&name)?.links.get(&keeper)?)?;
                self.deliver_to_keeper(keeper, SchedulerEvent::Message(session, message));
            }
            SessionOutput::Check(scheduler, key) => {
                let keys = vec![key];
                let message = if self.nodes.get(&name)?.keys.contains(&key) {
                    NodeMessage::Inventory {
                        keys,
                        listed: false,
                    }
                } else {
                    NodeMessage::Withdraw(keys)
                };
                self.execute(name, SessionOutput::Send(scheduler, message));
            }
            SessionOutput::Found(request, holders) => self.found(request, &holders),
            SessionOutput::Notify(..)
            | SessionOutput::Begin(..)
            | SessionOutput::Owners(_)
            | SessionOutput::Ping(..) => {}
        }
        Some(())
    }

    fn connect(&mut self, name: u32, keeper: u32) {
        let wanted = self
            .nodes
            .get(&name)
            .and_then(|node| node.links.get(&keeper));
        if wanted.is_none_or(Option::is_some) {
            return;
        }
        if !self.nodes.contains_key(&keeper) {
            return self.at(RECONNECT_DELAY, SimEvent::Connect(name, keeper));
        }
        self.sessions += 1;
        let session = SessionId(self.sessions);
        if let Some(node) = self.nodes.get_mut(&name) {
            node.links.insert(keeper, Some(session));
        }
        if let Some(keeper) = self.nodes.get_mut(&keeper) {
            keeper.node_by_session.insert(session, name);
        }
        let hello = NodeMessage::hello(host(name));
        self.deliver_to_keeper(keeper, SchedulerEvent::Message(session, hello));
    }

    fn deliver_to_keeper(&mut self, name: u32, event: SchedulerEvent) {
        let Some(keeper) = self.nodes.get_mut(&name) else {
            return;
        };
        let actions = keeper.swarm.apply(self.now, event);
        let mut sent = Vec::new();
        for action in actions {
            match action {
                SchedulerAction::Send(session, message) => {
                    sent.extend(
                        keeper
                            .node_by_session
                            .get(&session)
                            .map(|to| (*to, message)),
                    );
                }
                SchedulerAction::Close(session, _) => {
                    if let Some(client) = keeper.node_by_session.remove(&session) {
                        self.at(LATENCY, SimEvent::Lost(client, name, session));
                        return;
                    }
                }
                SchedulerAction::Count(_) => {}
            }
        }
        for (to, message) in sent {
            self.at(LATENCY, SimEvent::ToNode(to, name, message));
        }
    }

    fn deliver_to_node(&mut self, name: u32, keeper: u32, message: SchedulerMessage) {
        let link = self
            .nodes
            .get(&name)
            .and_then(|node| node.links.get(&keeper));
        if link.is_none_or(Option::is_none) {
            return;
        }
        let scheduler: HostId = format!("node-{keeper}.mirror").parse().expect("valid");
        if matches!(message, SchedulerMessage::Welcome { .. }) {
            let up = SessionInput::Up {
                scheduler: scheduler.clone(),
                keys: Vec::new(),
            };
            self.input(name, up);
        }
        self.input(name, SessionInput::Received(scheduler, message));
    }

    fn lost(&mut self, name: u32, keeper: u32, session: SessionId) {
        let node = self.nodes.get_mut(&name);
        let Some(link) = node.and_then(|node| node.links.get_mut(&keeper)) else {
            return;
        };
        if *link != Some(session) {
            return;
        }
        *link = None;
        let scheduler = format!("node-{keeper}.mirror").parse().expect("valid");
        self.input(name, SessionInput::Down(scheduler));
        self.at(RECONNECT_DELAY, SimEvent::Connect(name, keeper));
    }

    fn heartbeat(&mut self, name: u32) {
        let Some(node) = self.nodes.get(&name) else {
            return;
        };
        let links = node.links.iter();
        let open: Vec<_> = links
            .filter_map(|(keeper, link)| Some((*keeper, (*link)?)))
            .collect();
        for (keeper, session) in open {
            let beat = NodeMessage::Heartbeat;
            self.deliver_to_keeper(keeper, SchedulerEvent::Message(session, beat));
        }
        self.at(HEARTBEAT, SimEvent::Heartbeat(name));
    }

    fn tick(&mut self, name: u32) {
        let Some(node) = self.nodes.get(&name) else {
            return;
        };
        if !node.node_by_session.is_empty() {
            self.deliver_to_keeper(name, SchedulerEvent::Tick);
        }
        self.at(TURN, SimEvent::Tick(name));
    }

    /// One member looks up content that another holds.
    fn lookup(&mut self) {
        self.at(LOOKUP_INTERVAL, SimEvent::Lookup);
        let held: Vec<_> = self
            .holders
            .iter()
            .filter(|(_, who)| !who.is_empty())
            .collect();
        let (key, holders) = *held.choose(&mut self.random).expect("some");
        let names: Vec<_> = self
            .nodes
            .keys()
            .copied()
            .filter(|name| !holders.contains(name))
            .collect();
        let (key, requester) = (*key, *names.choose(&mut self.random).expect("many"));
        // A member that has just started has no session yet, and does not read.
        if self.nodes[&requester].links.values().all(Option::is_none) {
            return;
        }
        self.lookup_count += 1;
        let request = self.lookup_count;
        self.lookups.insert(request, key);
        self.at(LOOKUP_TIMEOUT, SimEvent::Overdue(request));
        self.input(
            requester,
            SessionInput::Find {
                request,
                key,
                wanted: darner_proto::scheduler::WantedNodes::Holders,
            },
        );
    }

    fn found(&mut self, request: u64, holders: &[Host]) {
        let Some(key) = self.lookups.remove(&request) else {
            return;
        };
        let latest = self.now.saturating_sub(MAX_STALENESS);
        for host in holders.iter().map(|host| number(&host.id)) {
            if self
                .gone
                .get(&host)
                .is_some_and(|left_at| *left_at < latest)
            {
                self.failed.push(format!("{key}: {host} is long gone"));
            }
        }
        let right = &self.holders[&key];
        let lives = holders.iter().any(|host| right.contains(&number(&host.id)));
        if !lives && !right.is_empty() {
            let named: Vec<_> = holders.iter().map(|host| host.id.to_string()).collect();
            self.failed.push(format!(
                "{key}: {right:?} hold it, {named:?} were named at {:?}",
                self.now
            ));
        }
    }
}

#[test]
#[ignore = "./test extended: slow"]
fn lookups_among_two_thousand_churning_members_find_live_holders_only() {
    let mut world = MembershipSimulation::new(1);
    world.run(Duration::from_secs(8));
    world.at(Duration::ZERO, SimEvent::Lookup);
    world.at(CHURN_INTERVAL, SimEvent::Change);
    world.at(KEEPER_LEAVE_INTERVAL / 2, SimEvent::KeeperLeaves);
    world.run(Duration::from_secs(20));
    println!(
        "{} looked up, {} in vain",
        world.lookup_count,
        world.failed.len()
    );
    assert!(world.lookup_count > 500, "{}", world.lookup_count);
    assert!(world.failed.is_empty(), "{:#?}", world.failed);
}
