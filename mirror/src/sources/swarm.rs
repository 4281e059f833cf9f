//! The way to the rest of the cluster: sessions with the schedulers, and requests to other peers.
//!
//! [`sessions`] decides what each scheduler is told and [`keepers`] who counts as one (both pure),
//! [`link`] keeps one connection, [`peers`] fetches from other nodes, [`apart`] stands in for the
//! schedulers where they are to hear of nothing. This file is the driver that joins them. What is
//! done with pieces, parents and leases is the task's business; the store is not known here.

mod apart;
pub mod keepers;
mod link;
pub mod peers;
pub mod sessions;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::gossip::Member;
use darner_proto::id::{Host, HostId, TaskId};
use darner_proto::scheduler::{Join, Lease, NodeMessage};
use darner_service::directory::Membership;
use darner_service::identity::{Connector, Identity, PeerRole, Protocol};
use darner_service::shutdown::Shutdown;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use apart::Seeds;
use keepers::Table;
use link::{LinkEvent, Session};
pub use peers::{Credential, PeerError, Peers};
use sessions::{Input, Output, Sessions, TaskEvent};

/// Inputs that wait for the driver. It only routes, so a longer queue would only hide a stall.
const INPUTS: usize = 4096;
/// What a task has not yet taken of what its scheduler said. A task that lets this many wait is
/// stuck; its lease then lapses by itself.
const TASK_EVENTS: usize = 256;
/// Leases for tasks that this node does not have yet.
const BEGINNINGS: usize = 1024;
/// Parts of what the node holds go out at this pace.
const TURN: Duration = Duration::from_millis(100);
/// A search that has no answer by then has none.
const FIND_TIMEOUT: Duration = Duration::from_secs(2);

/// What the node holds, as the swarm needs to know it.
#[derive(Clone)]
pub struct Inventory {
    /// Every key held.
    pub keys: Arc<dyn Fn() -> Vec<Digest> + Send + Sync>,
    /// Whether this one is.
    pub holds: Arc<dyn Fn(&Digest) -> bool + Send + Sync>,
    /// Runs of pieces being sent now, and the bytes of pieces sent so far.
    pub sending: Arc<dyn Fn() -> (u32, u64) + Send + Sync>,
}

/// Two machines with one id hear of each other at least this often.
const TWIN_FOR: Duration = Duration::from_secs(180);

/// Who schedules.
#[derive(Debug)]
pub struct Schedulers {
    /// By a manager's word, or a list.
    pub named: watch::Receiver<Arc<Membership>>,
    /// The members that keep the table when none of those can be reached; `None` without gossip.
    pub keepers: Option<watch::Receiver<Vec<Arc<Member>>>>,
}

/// Handle to the node's part in the swarm. Clones share it.
#[derive(Debug, Clone)]
pub struct Swarm {
    me: Arc<Host>,
    inputs: mpsc::Sender<Input>,
    owners: watch::Receiver<Vec<Host>>,
    tasks: Arc<Mutex<HashMap<TaskId, mpsc::Sender<TaskEvent>>>>,
    finds: Arc<Mutex<HashMap<u64, oneshot::Sender<Vec<Host>>>>>,
    next_find: Arc<AtomicU64>,
    stopped: CancellationToken,
    /// The schedulers that are dialled, if none of them has answered.
    silent: Arc<Mutex<Vec<String>>>,
    /// When a scheduler last said that another machine has this node's id, and its words.
    twin: Twin,
}

type Twin = Arc<Mutex<Option<(Instant, String)>>>;

impl Swarm {
    /// Attends the schedulers as `me`. Leases for tasks that are not running come
    /// out of the receiver, each with the scheduler that gave it.
    pub fn start(
        me: Host,
        schedulers: Schedulers,
        inventory: Inventory,
        identity: &Identity,
        shutdown: &Shutdown,
    ) -> (Self, mpsc::Receiver<(HostId, Lease)>) {
        let (inputs, incoming) = mpsc::channel(INPUTS);
        let (begin, beginnings) = mpsc::channel(BEGINNINGS);
        let seeds = schedulers.named.borrow().seeds.clone();
        let (owners, owners_seen) = watch::channel(seeds);
        let swarm = Self {
            me: Arc::new(me),
            inputs,
            owners: owners_seen,
            tasks: Arc::default(),
            finds: Arc::default(),
            next_find: Arc::default(),
            stopped: CancellationToken::new(),
            silent: Arc::default(),
            twin: Arc::default(),
        };
        let driver = Driver {
            swarm: swarm.clone(),
            sessions: Sessions::of(&swarm.me.id),
            links: HashMap::new(),
            table: Table::new(identity.scheme()),
            owners,
            begin,
            inventory,
            identity: identity.clone(),
            shutdown: shutdown.clone(),
            epoch: Instant::now(),
        };
        shutdown.spawn(driver.run(schedulers, incoming));
        (swarm, beginnings)
    }

    /// Ends the sessions: this node is gone for its schedulers. What is told afterwards is lost.
    pub fn stop(&self) {
        self.stopped.cancel();
    }

    /// Whether another machine has this node's id, or none of the schedulers can be reached, and which those are.
    pub fn trouble(&self) -> Option<String> {
        let twin = self.twin.lock().clone();
        if let Some((_, words)) = twin.filter(|(heard, _)| heard.elapsed() < TWIN_FOR) {
            return Some(words);
        }
        let silent = self.silent.lock();
        let all = silent.join(", ");
        (!silent.is_empty()).then(|| format!("no scheduler can be reached: {all}"))
    }

    /// This node.
    pub fn me(&self) -> &Host {
        &self.me
    }

    /// Among whom repositories find their owner: the seeds, or without seeds some mirrors. May
    /// include this node; empty while no scheduler or manager has ever said.
    pub fn owners(&self) -> Vec<Host> {
        self.owners.borrow().clone()
    }

    /// Who holds `key`, as its schedulers know within two seconds; empty when nobody answers.
    pub async fn find(&self, key: &Digest) -> Vec<Host> {
        let request = self.next_find.fetch_add(1, Ordering::Relaxed);
        let (answer, answered) = oneshot::channel();
        self.finds.lock().insert(request, answer);
        self.tell(Input::Find { request, key: *key }).await;
        let found = tokio::time::timeout(FIND_TIMEOUT, answered).await;
        self.finds.lock().remove(&request);
        found.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Tells the schedulers of further keys this node holds.
    pub fn announce(&self, keys: Vec<Digest>) {
        // Losing one announcement under overload is repaired by the next session's full listing.
        if self.inputs.try_send(Input::Held(keys)).is_err() {
            tracing::warn!("an announcement was dropped: the swarm driver is overloaded");
        }
    }

    /// Registers a task; what its scheduler says comes out of the receiver.
    pub async fn join(&self, join: Join) -> mpsc::Receiver<TaskEvent> {
        let (events, received) = mpsc::channel(TASK_EVENTS);
        self.tasks.lock().insert(join.task, events);
        self.tell(Input::Join(join)).await;
        received
    }

    /// Passes on what happened to a task.
    pub async fn tell(&self, input: Input) {
        if let Input::Leave(task, _) = &input {
            self.tasks.lock().remove(task);
        }
        // The driver ends only with the process.
        let _ = self.inputs.send(input).await;
    }
}

struct Driver {
    swarm: Swarm,
    sessions: Sessions,
    links: HashMap<HostId, Connection>,
    table: Table,
    owners: watch::Sender<Vec<Host>>,
    begin: mpsc::Sender<(HostId, Lease)>,
    inventory: Inventory,
    identity: Identity,
    shutdown: Shutdown,
    /// When it began.
    epoch: Instant,
}

struct Connection {
    url: String,
    stop: CancellationToken,
    session: Option<Session>,
}

impl Driver {
    async fn run(mut self, schedulers: Schedulers, mut inputs: mpsc::Receiver<Input>) {
        let (events, mut heard) = mpsc::channel(INPUTS);
        let Schedulers { mut named, keepers } = schedulers;
        let known = named.borrow_and_update().clone();
        self.members_changed(&known);
        // Without gossip nobody is there to say anything.
        let mut keepers = keepers.unwrap_or_else(|| watch::channel(Vec::new()).1);
        self.table.keep(&keepers.borrow_and_update());
        let mut turns = tokio::time::interval(TURN);
        turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // A fixed list has nobody behind it who could change it: what it said holds.
        let (mut may_change, mut may_pass) = (true, true);
        let mut waited = false;
        // At once: a node is to know of its schedulers when its first client comes.
        self.take(Input::Turn, &events);
        loop {
            // Most of the time nothing is to be told little by little, and a node that has nothing to do
            // sleeps.
            let waits = self.table.waits() || self.sessions.waits();
            if waits && !waited {
                turns.reset();
            }
            waited = waits;
            let input = tokio::select! {
                () = self.shutdown.cancelled() => break,
                () = self.swarm.stopped.cancelled() => break,
                changed = named.changed(), if may_change => {
                    may_change = changed.is_ok();
                    let now = named.borrow_and_update().clone();
                    self.members_changed(&now);
                    continue;
                }
                changed = keepers.changed(), if may_pass => {
                    may_pass = changed.is_ok();
                    self.table.keep(&keepers.borrow_and_update());
                    continue;
                }
                Some(event) = heard.recv() => self.link_event(event),
                Some(input) = inputs.recv() => input,
                _ = turns.tick(), if waits => Input::Turn,
            };
            self.take(input, &events);
        }
        for link in self.links.values() {
            link.stop.cancel();
        }
    }

    fn take(&mut self, input: Input, events: &mpsc::Sender<LinkEvent>) {
        for input in self.table.apply(input) {
            let input = self.with_keys(input);
            for output in self.sessions.apply(input) {
                self.carry_out(output, events);
            }
        }
    }

    /// After a session has begun or ended, or another scheduler is dialled.
    fn tell_silence(&self) {
        let is_heard = self.links.values().any(|link| link.session.is_some());
        let urls = self.links.values().map(|link| link.url.clone());
        *self.swarm.silent.lock() = match is_heard {
            true => Vec::new(),
            false => urls.collect(),
        };
    }

    /// A scheduler that counts from now on is told what is held now, as all are when something was missed.
    fn with_keys(&self, mut input: Input) -> Input {
        if let Input::Up { keys, .. } | Input::Inventory(keys) = &mut input {
            *keys = (self.inventory.keys)();
        }
        input
    }

    /// The manager's word on seeds counts until a scheduler, which knows who lives, has spoken.
    fn members_changed(&mut self, membership: &Membership) {
        if self.owners.borrow().is_empty() && !membership.seeds.is_empty() {
            self.owners.send_replace(membership.seeds.clone());
        }
        self.sessions.presume(&membership.seeds);
        let schedulers = membership.schedulers.iter();
        let schedulers = schedulers.map(|entry| (entry.id.clone(), entry.url.clone()));
        self.table.name(schedulers.collect());
    }

    fn link_event(&mut self, event: LinkEvent) -> Input {
        match event {
            LinkEvent::Up(scheduler, session) => {
                if let Some(link) = self.links.get_mut(&scheduler) {
                    link.session = Some(session);
                }
                self.tell_silence();
                Input::Up {
                    // Filled in when it counts.
                    keys: Vec::new(),
                    scheduler,
                }
            }
            LinkEvent::Received(scheduler, message) => Input::Received(scheduler, message),
            LinkEvent::Down(scheduler) => {
                if let Some(link) = self.links.get_mut(&scheduler) {
                    link.session = None;
                }
                self.tell_silence();
                Input::Down(scheduler)
            }
        }
    }

    fn carry_out(&mut self, output: Output, events: &mpsc::Sender<LinkEvent>) {
        match output {
            Output::Connect(scheduler, url) => {
                let stop = self.shutdown.cancellation().child_token();
                let me = link::Node {
                    host: self.swarm.me.as_ref().clone(),
                    sending: self.inventory.sending.clone(),
                    connector: self.connector(&scheduler),
                    epoch: self.epoch,
                    twin: self.swarm.twin.clone(),
                };
                self.shutdown.spawn(link::run(
                    scheduler.clone(),
                    url.clone(),
                    me,
                    events.clone(),
                    stop.clone(),
                ));
                self.links.insert(
                    scheduler,
                    Connection {
                        url,
                        stop,
                        session: None,
                    },
                );
                self.tell_silence();
            }
            Output::Disconnect(scheduler) => {
                if let Some(link) = self.links.remove(&scheduler) {
                    link.stop.cancel();
                }
                self.tell_silence();
            }
            Output::Send(scheduler, message) => self.send(&scheduler, message),
            Output::Notify(task, event) => self.notify(&task, event),
            Output::Begin(scheduler, lease) => {
                if self.begin.try_send((scheduler, lease)).is_err() {
                    tracing::warn!("a lease was left to lapse: too many tasks begin at once");
                }
            }
            Output::Owners(owners) => {
                self.owners.send_replace(owners);
            }
            Output::Check(scheduler, key) => {
                let answer = if (self.inventory.holds)(&key) {
                    NodeMessage::Inventory {
                        keys: vec![key],
                        listed: false,
                    }
                } else {
                    NodeMessage::Withdraw(vec![key])
                };
                self.send(&scheduler, answer);
            }
            Output::Found(request, holders) => {
                if let Some(answer) = self.swarm.finds.lock().remove(&request) {
                    let _ = answer.send(holders);
                }
            }
        }
    }

    /// To a scheduler; where the table is kept among members, to that very member.
    fn connector(&self, scheduler: &HostId) -> Connector {
        match self.table.member(scheduler) {
            Some(member) => {
                let any = self.identity.connector(Protocol::Grpc, PeerRole::NODES);
                any.only(member.clone())
            }
            None => self.identity.connector(Protocol::Grpc, PeerRole::SCHEDULER),
        }
    }

    fn send(&self, scheduler: &HostId, message: NodeMessage) {
        let link = self.links.get(scheduler);
        let Some(session) = link.and_then(|link| link.session.as_ref()) else {
            return;
        };
        if let Err(TrySendError::Full(_)) = session.outgoing.try_send(message)
            && !session.overrun.is_cancelled()
        {
            tracing::warn!(%scheduler, "the scheduler does not keep up with what it is told: the session begins anew");
            session.overrun.cancel();
        }
    }

    fn notify(&self, task: &TaskId, event: TaskEvent) {
        let tasks = self.swarm.tasks.lock();
        // One that has just ended hears nothing, and need not.
        if let Some(events) = tasks.get(task)
            && let Err(TrySendError::Full(_)) = events.try_send(event)
        {
            tracing::warn!(%task, "a task does not take what its scheduler says");
        }
    }
}

impl std::fmt::Debug for Inventory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Inventory")
    }
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
