//! The scheduler's decisions, as a state machine. Pure: [`SchedulerState::apply`] takes an event
//! and returns actions, and the driver does the I/O.
//!
//! ```text
//! session: --(Hello)--> listing --(Inventory listed)--> listed
//!          any state --(Closed, keep-alive timeout, newer session)--> removed
//!
//! task:  unknown --(Join)--> searching --(all nodes asked, no holder)--> read under leases
//!           ^                   |                                            |
//!           |                   +--(holder found)--> exchanged <-------------+
//!           |                                            |                   |
//!           +--(no participant, no lease)----------------+           exhausted (NoSource)
//! ```
//!
//! - [`hosts`]: connected nodes.
//! - [`inventory`]: which node holds which content.
//! - [`tasks`]: downloads and their participants.
//! - [`leases`]: which node reads upstream.
//! - [`trials`]: whether another node would read faster.
//! - [`windows`]: sources for pieces that nodes without a copy have dropped.
//! - [`overlay`]: which nodes of a task are neighbours.
//! - [`parents`]: sends children their neighbours as parents.
//! - [`search`]: queries to nodes whose inventory is incomplete.
//! - [`reputation`]: failure reports and bans.
//! - [`numbers`]: compact ids for hosts and tasks.
//!
//! Work on many nodes is done in batches, so that no event takes long.

mod failing_readers;
mod hosts;
mod inventory;
mod leases;
mod numbers;
mod overlay;
mod parents;
mod pings;
mod reputation;
mod search;
mod tasks;
mod trials;
mod view;
mod windows;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use darner_proto::id::{HostId, Role, TaskId};
use darner_proto::scheduler::{NodeMessage, SchedulerMessage};
use darner_proto::timeouts;

use failing_readers::FailingReaders;
use hosts::{ConnectedNode, Hosts};
use inventory::HolderIndex;
use numbers::Digests;
use parents::ParentUpdates;
use reputation::Reputation;
use search::HolderSearches;
use tasks::ScheduledTask;
use trials::Trials;

/// The interval between ticks, and so the resolution of all timers.
pub const TICK: Duration = Duration::from_millis(100);
/// The longest interval between ticks. They go on while nothing is due, to notice a pause of the
/// process.
const IDLE_TICK: Duration = Duration::from_millis(1500);
/// While [`SchedulerState::is_behind`], the driver sends [`SchedulerEvent::CatchUp`] after this
/// long without another event.
pub const CATCH_UP_DELAY: Duration = Duration::from_millis(1);
/// Further nodes are refused, which bounds all per-node state.
const MAX_HOSTS: usize = 20_000;
/// A gap this long between ticks means that this process was paused, so keep-alive timers are
/// reset.
const PROCESS_PAUSE_THRESHOLD: Duration = Duration::from_millis(2500);
/// An overloaded scheduler sees heartbeats late. It extends the keep-alive timeout by its lag, up
/// to this limit.
const MAX_LAG: Duration = Duration::from_secs(30);

/// One stream of one node. Numbers are never used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionId(pub u64);

/// An input of the state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum SchedulerEvent {
    /// A message from a node. The first message of a session is its Hello.
    Message(SessionId, NodeMessage),
    Closed(SessionId),
    /// Messages wait this long in the driver's queue.
    Lagged(Duration),
    /// No other event has arrived, and children are waiting for their parents.
    CatchUp,
    Tick,
}

/// An output of the state machine, for the driver to carry out.
#[derive(Debug, Clone, PartialEq)]
pub enum SchedulerAction {
    Send(SessionId, SchedulerMessage),
    /// Close the session. Its state is already removed.
    Close(SessionId, CloseReason),
    Count(SchedulerMetricEvent),
}

/// Why the scheduler closes a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CloseReason {
    /// The session did not begin with a Hello, or sent a second one.
    Protocol,
    /// Only mirrors and seeds may connect.
    NotANode,
    /// The limit of nodes is reached.
    Full,
    /// The same host has begun another session, from this address.
    Superseded(String),
    /// The keep-alive timed out.
    Silent,
    /// The node exceeded its message rate limit.
    Flooding,
}

/// An event that the metrics count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SchedulerMetricEvent {
    /// A lease was granted, or adopted, to a host of this role.
    LeaseGranted(Role),
    /// A lease timed out without progress.
    LeaseExpired,
    LeaseReturned,
    /// A lease, or a claim to one, was revoked.
    LeaseRevoked,
    /// The holder has all leased pieces.
    LeaseDone,
    /// A child was assigned this many new parents.
    ParentsAssigned(u32),
    /// A host was banned as a parent.
    Banned,
}

/// Start-up parameters of the state machine.
#[derive(Debug, Clone)]
pub struct SchedulerOptions {
    /// This scheduler.
    pub scheduler: HostId,
    /// No lease is granted before this long after the start.
    pub settle: Duration,
    /// The first lease number. It must exceed all numbers granted before a restart, which are not
    /// stored. Unix milliseconds work, because no scheduler sustains a thousand leases a second.
    pub first_lease: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SchedulerTotals {
    /// Live mirrors.
    pub mirrors: usize,
    /// Live seeds.
    pub seeds: usize,
    /// Tasks known.
    pub tasks: usize,
    /// Nodes taking part, over all tasks.
    pub participants: usize,
    /// Complete contents held, summed over all nodes.
    pub holdings: usize,
    /// Leases running.
    pub leases: usize,
}

#[derive(Debug)]
pub struct SchedulerState {
    options: SchedulerOptions,
    /// The time of the current event; `settled` uses the same clock.
    now: Duration,
    settled: Duration,
    last_tick: Duration,
    lag: Duration,
    hosts: Hosts,
    owners: Vec<SessionId>,
    inventory: HolderIndex,
    tasks: BTreeMap<TaskId, ScheduledTask>,
    /// The pieces of all tasks together.
    task_pieces: u64,
    numbers: Digests,
    searches: HolderSearches,
    reputation: Reputation,
    failing_readers: FailingReaders,
    trials: Trials,
    updates: ParentUpdates,
    next_lease: u64,
    out: Vec<SchedulerAction>,
}

impl SchedulerState {
    /// An empty swarm, at `now` on the clock that [`SchedulerState::apply`] is given.
    pub fn new(now: Duration, options: SchedulerOptions) -> Self {
        Self {
            now,
            settled: now + options.settle,
            last_tick: now,
            lag: Duration::ZERO,
            hosts: Hosts::default(),
            owners: Vec::new(),
            inventory: HolderIndex::default(),
            tasks: BTreeMap::new(),
            task_pieces: 0,
            numbers: Digests::default(),
            searches: HolderSearches::default(),
            reputation: Reputation::default(),
            failing_readers: FailingReaders::default(),
            trials: Trials::default(),
            updates: ParentUpdates::default(),
            next_lease: options.first_lease,
            options,
            out: Vec::new(),
        }
    }

    /// Processes one event and returns the actions to carry out.
    pub fn apply(&mut self, now: Duration, event: SchedulerEvent) -> Vec<SchedulerAction> {
        self.now = self.now.max(now);
        match event {
            SchedulerEvent::Message(session, NodeMessage::Hello { host, max_size }) => {
                self.hello(session, host, max_size)
            }
            SchedulerEvent::Message(session, message) => self.handle_message(session, message),
            SchedulerEvent::Closed(session) => self.remove_session(session),
            SchedulerEvent::Lagged(lag) => self.lag = self.lag.max(lag).min(MAX_LAG),
            SchedulerEvent::CatchUp => {}
            SchedulerEvent::Tick => self.tick(),
        }
        self.run_updates();
        std::mem::take(&mut self.out)
    }

    /// Whether ticks are needed only for keep-alive timeouts.
    pub fn is_idle(&self) -> bool {
        self.tasks.is_empty() && self.searches.is_empty()
    }

    /// The time from one tick to the next.
    pub fn tick_interval(&self) -> Duration {
        if !self.is_idle() {
            return TICK;
        }
        let timeout_at = self
            .hosts
            .oldest_message()
            .map(|at| at + timeouts::KEEP_ALIVE);
        timeout_at.map_or(IDLE_TICK, |at| {
            at.saturating_sub(self.now).clamp(TICK, IDLE_TICK)
        })
    }

    /// Whether children are waiting to be sent their parents.
    pub fn is_behind(&self) -> bool {
        !self.updates.is_empty()
    }

    pub fn totals(&self) -> SchedulerTotals {
        let seeds = self.hosts.seed_count();
        SchedulerTotals {
            seeds,
            mirrors: self.hosts.len() - seeds,
            tasks: self.tasks.len(),
            participants: self
                .tasks
                .values()
                .map(|task| task.participants.len())
                .sum(),
            holdings: self.inventory.len(),
            leases: self.tasks.values().map(|task| task.leases.len()).sum(),
        }
    }

    fn hello(&mut self, session: SessionId, host: darner_proto::id::Host, max_size: u64) {
        if self.hosts.get(session).is_some() {
            return self.close(session, CloseReason::Protocol);
        }
        if host.role == Role::Scheduler {
            return self.close(session, CloseReason::NotANode);
        }
        if let Some(older) = self.hosts.session_of(&host.id) {
            self.close(older, CloseReason::Superseded(host.address.clone()));
        }
        if self.hosts.len() >= MAX_HOSTS {
            return self.close(session, CloseReason::Full);
        }
        if self.hosts.len() == 0 {
            // With no node connected we know as little as after a restart: settle again.
            self.settled = self.settled.max(self.now + self.options.settle);
        }
        let reputation = &self.reputation;
        let number = self.hosts.number(&host.id, |one| reputation.knows(one));
        let node = ConnectedNode::new(session, host, max_size, number, self.now);
        self.hosts.insert(node);
        let scheduler = self.options.scheduler.clone();
        self.send(session, SchedulerMessage::welcome(scheduler));
        if !self.members_changed() {
            let owners = self.owner_hosts();
            self.send(session, SchedulerMessage::Members(owners));
        }
        self.query_new_session(session);
    }

    fn handle_message(&mut self, session: SessionId, message: NodeMessage) {
        let now = self.now;
        match self
            .hosts
            .get_mut(session)
            .map(|node| node.admit_message(now))
        {
            None => return self.close(session, CloseReason::Protocol),
            Some(false) => return self.close(session, CloseReason::Flooding),
            Some(true) => {}
        }
        match message {
            // `apply` handles Hello; a heartbeat, with or without a load, only resets the
            // keep-alive timer.
            NodeMessage::Hello { .. } | NodeMessage::Heartbeat => {}
            NodeMessage::Inventory { keys, listed } => self.holds(session, &keys, listed),
            NodeMessage::Withdraw(keys) => self.withdrawn(session, &keys),
            NodeMessage::Join(join) => self.join(session, join),
            NodeMessage::Progress(progress) => self.progress(session, &progress),
            NodeMessage::Leave { task, outcome } => self.leave(session, &task, outcome),
            NodeMessage::ParentFailed { task, parent, kind } => {
                self.parent_failed(session, &task, parent, kind);
            }
            NodeMessage::LeaseReturn {
                task,
                lease,
                reason,
            } => self.lease_returned(session, &task, lease, reason),
            NodeMessage::Find {
                request,
                key,
                wanted,
            } => self.find(session, request, key, wanted),
            NodeMessage::PingMe { round } => self.order_pings(session, round),
            NodeMessage::Pinged { host, failure } => self.pinged(session, &host, failure),
        }
    }

    fn remove_session(&mut self, session: SessionId) {
        let Some(node) = self.hosts.remove(session) else {
            return;
        };
        self.searches.forget(session);
        self.searches.drop_finds(session);
        self.trials.forget(session);
        let tasks = &self.tasks;
        let held = self
            .inventory
            .forget(session, |key| tasks.contains_key(key));
        let part = self.numbers.of(node.tasks.iter().copied());
        for task in part.iter().chain(&held) {
            self.unlink(task, node.overlay_node);
        }
        for task in &part {
            self.drop_participant(task, session);
        }
        for task in &node.leases {
            self.orphan(task, session);
        }
        let mut touched: BTreeSet<_> = part.into_iter().chain(held).collect();
        touched.extend(node.leases);
        for task in &touched {
            self.wait_for_reconnect(task);
        }
        for task in touched {
            self.maintain_task(&task);
        }
        self.members_changed();
    }

    /// Ends a session from this side.
    fn close(&mut self, session: SessionId, reason: CloseReason) {
        self.out.push(SchedulerAction::Close(session, reason));
        self.remove_session(session);
    }

    fn tick(&mut self) {
        if self.now.saturating_sub(self.last_tick) > PROCESS_PAUSE_THRESHOLD {
            self.hosts.reset_keep_alives(self.now);
        }
        let passed = self
            .now
            .saturating_sub(std::mem::replace(&mut self.last_tick, self.now));
        let silence = timeouts::KEEP_ALIVE + self.lag;
        for session in self.hosts.silent_since(self.now.saturating_sub(silence)) {
            self.close(session, CloseReason::Silent);
        }
        self.lag = self.lag.saturating_sub(passed);
        self.reputation.prune(self.now);
        self.tick_searches();
        self.tick_leases();
        // The pieces of a challenger whose lease has expired go back to the reader, before they are
        // leased anew.
        self.tick_trials();
        self.maintain_tasks();
    }

    /// Broadcasts the repository owners if they have changed. Returns whether they have.
    fn members_changed(&mut self) -> bool {
        let owners = self.hosts.owners();
        if owners == self.owners {
            return false;
        }
        self.owners = owners;
        let message = SchedulerMessage::Members(self.owner_hosts());
        let sessions: Vec<_> = self.hosts.sessions().collect();
        for session in sessions {
            self.send(session, message.clone());
        }
        // The trusted signers have changed with the seeds.
        for task in self.tasks.keys().copied().collect::<Vec<_>>() {
            self.queue_all(&task);
        }
        true
    }

    fn owner_hosts(&self) -> Vec<darner_proto::id::Host> {
        let owners = self.owners.iter();
        owners
            .filter_map(|session| Some(self.hosts.get(*session)?.host.clone()))
            .collect()
    }

    fn send(&mut self, session: SessionId, message: SchedulerMessage) {
        if self.hosts.get(session).is_some() {
            self.out.push(SchedulerAction::Send(session, message));
        }
    }

    fn count(&mut self, counted: SchedulerMetricEvent) {
        self.out.push(SchedulerAction::Count(counted));
    }
}

/// A deterministic hash for breaking ties (the finaliser of splitmix64).
fn mix(left: u64, right: u64) -> u64 {
    let mut bits = left
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .wrapping_add(right)
        .wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

fn mix_digest(start: u64, digest: &TaskId) -> u64 {
    let bytes = digest.hash().iter();
    bytes.fold(start, |bits, byte| mix(bits, u64::from(*byte)))
}

#[cfg(test)]
mod tests;
