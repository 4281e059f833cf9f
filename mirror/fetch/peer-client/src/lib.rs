//! Connects this node to the cluster: sessions with the schedulers, and requests to peers.
//!
//! [`sessions`] decides what to send to each scheduler and [`keepers`] which hosts act as
//! schedulers (both pure). [`link`] maintains one connection, [`peers`] fetches from other nodes,
//! and [`key`] has the proofs for private blobs. This file is the driver that connects them. Tasks
//! decide what to do with pieces, parents and leases; this module does not use the store.
//! [`failures`] and [`port_check`] notice a broken cluster.

mod failures;
pub mod keepers;
mod key;
mod last_step;
mod link;
pub mod peers;
mod port_check;
mod seed_scope;
pub mod sessions;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::gossip::Member;
use darner_proto::id::{Host, HostId, TaskId};
use darner_proto::scheduler::{
    Join, Lease, NodeMessage, SchedulerMessage, WantedNodes, split_owners,
};
use darner_proto::timeouts;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::ClusterView;
use darner_service_directory::own_address::AdvertisedHost;
use darner_service_identity::{Connector, PeerRole, ProcessIdentity, Protocol};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use failures::{ClusterFailures, ClusterService};
use keepers::SchedulerSelector;
pub use key::{Prover, SwarmKey};
pub use last_step::{ClusterCondition, ClusterFinding, ClusterWait, LastStep, Turn, WaitingNode};
use link::{SchedulerLinkEvent, SchedulerSession};
pub use peers::{PeerError, Peers};
pub use port_check::PortCheck;
pub use seed_scope::MAX_OWNERS;
use seed_scope::SeedScope;
use sessions::{SessionInput, SessionOutput, Sessions, TaskEvent};

/// The length of the driver's input queue. It only routes, so a longer queue would only hide a
/// stall.
const INPUTS: usize = 4096;
/// The length of a task's queue of scheduler events. A task that lets it fill is stuck, and its
/// lease expires.
const TASK_EVENTS: usize = 256;
/// The length of the queue of leases for tasks that this node does not have yet.
const NEW_LEASES: usize = 1024;
/// The length of the queue of messages about pings; a round has five.
const PING_MESSAGES: usize = 32;
/// The tick of the state machines, which paces announcements.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// Callbacks that tell the swarm what the node holds and sends.
#[derive(Clone)]
pub struct InventoryCallbacks {
    /// Every key held.
    pub keys: Arc<dyn Fn() -> Vec<Digest> + Send + Sync>,
    /// Whether a key is held.
    pub holds: Arc<dyn Fn(&Digest) -> bool + Send + Sync>,
}

/// Two machines with the same id take each other's session at least this often.
const DUPLICATE_ID_WARNING_FOR: Duration = Duration::from_secs(180);

/// The hosts that may act as schedulers.
#[derive(Debug)]
pub struct Schedulers {
    /// From the manager, or from a fixed list.
    pub named: watch::Receiver<Arc<ClusterView>>,
    /// The members that act as schedulers when no named one is reachable; `None` without gossip.
    pub keepers: Option<watch::Receiver<Vec<Arc<Member>>>>,
}

/// Handle to the node's part in the swarm. Clones share it.
#[derive(Debug, Clone)]
pub struct SwarmHandle {
    me: AdvertisedHost,
    inputs: mpsc::Sender<SessionInput>,
    owners: watch::Receiver<Vec<Host>>,
    seed_scope: Arc<Mutex<SeedScope>>,
    tasks: Arc<Mutex<HashMap<TaskId, mpsc::Sender<TaskEvent>>>>,
    finds: Arc<Mutex<HashMap<u64, oneshot::Sender<Vec<Host>>>>>,
    next_find: Arc<AtomicU64>,
    stopped: CancellationToken,
    /// The schedulers' URLs if none is connected; otherwise empty.
    unreachable_urls: Arc<Mutex<Vec<String>>>,
    /// When a scheduler last reported that another machine has this node's id, and its message.
    duplicate_id: DuplicateIdReport,
    failures: ClusterFailures,
    /// The schedulers' messages about pings.
    ping_messages: broadcast::Sender<(HostId, SchedulerMessage)>,
}

type DuplicateIdReport = Arc<Mutex<Option<(Instant, String)>>>;

impl SwarmHandle {
    /// Connects to the schedulers as `me`. The receiver yields leases for tasks that are not
    /// running, each with the scheduler that granted it.
    pub fn start(
        me: impl Into<AdvertisedHost>,
        schedulers: Schedulers,
        inventory: InventoryCallbacks,
        identity: &ProcessIdentity,
        shutdown: &ProcessShutdown,
    ) -> (Self, mpsc::Receiver<(HostId, Lease)>) {
        let (inputs, incoming) = mpsc::channel(INPUTS);
        let (begin, new_leases) = mpsc::channel(NEW_LEASES);
        let seeds = schedulers.named.borrow().seeds.clone();
        let (owners, owners_seen) = watch::channel(seeds);
        let swarm = Self {
            me: me.into(),
            inputs,
            owners: owners_seen,
            seed_scope: Arc::default(),
            tasks: Arc::default(),
            finds: Arc::default(),
            next_find: Arc::default(),
            stopped: CancellationToken::new(),
            unreachable_urls: Arc::default(),
            duplicate_id: Arc::default(),
            failures: ClusterFailures::default(),
            ping_messages: broadcast::Sender::new(PING_MESSAGES),
        };
        let driver = SwarmDriver {
            swarm: swarm.clone(),
            sessions: Sessions::of(&swarm.me().id),
            links: HashMap::new(),
            table: SchedulerSelector::new(identity.scheme()),
            owners,
            begin,
            inventory,
            identity: identity.clone(),
            shutdown: shutdown.clone(),
        };
        shutdown.spawn(driver.run(schedulers, incoming));
        (swarm, new_leases)
    }

    /// Ends the sessions with all schedulers. Later inputs are dropped.
    pub fn stop(&self) {
        self.stopped.cancel();
    }

    /// Describes a current problem: another machine has this node's id, or no scheduler is
    /// reachable.
    pub fn current_problem(&self) -> Option<String> {
        let duplicate_id = self.duplicate_id.lock().clone();
        if let Some((_, warning)) =
            duplicate_id.filter(|(received, _)| received.elapsed() < DUPLICATE_ID_WARNING_FOR)
        {
            return Some(warning);
        }
        let unreachable_urls = self.unreachable_urls.lock();
        let all = unreachable_urls.join(", ");
        (!unreachable_urls.is_empty()).then(|| format!("no scheduler can be reached: {all}"))
    }

    /// Whether the node has schedulers, and can reach none of them.
    pub fn has_lost_schedulers(&self) -> bool {
        !self.unreachable_urls.lock().is_empty()
    }

    /// This node. Its address may be a wildcard.
    pub fn me(&self) -> &Host {
        self.me.configured()
    }

    /// The candidates for owning a repository: the seeds, or without seeds some mirrors. May
    /// include this node; empty until a scheduler or manager has sent a list.
    pub fn owners(&self) -> Vec<Host> {
        self.owners.borrow().clone()
    }

    /// Changes whenever a scheduler lists the owners, which it also does for each new session.
    pub fn watch_owners(&self) -> watch::Receiver<Vec<Host>> {
        self.owners.clone()
    }

    /// Asks the schedulers for the holders of `key`; empty if none answers within two seconds.
    pub async fn find(&self, key: &Digest) -> Vec<Host> {
        self.find_nodes(key, WantedNodes::Holders).await
    }

    /// Like [`SwarmHandle::find`], for other nodes than just the holders.
    pub fn find_nodes<'a>(
        &'a self,
        key: &'a Digest,
        wanted: WantedNodes,
    ) -> BoxFuture<'a, Vec<Host>> {
        Box::pin(async move {
            let request = self.next_find.fetch_add(1, Ordering::Relaxed);
            let (answer, answered) = oneshot::channel();
            self.finds.lock().insert(request, answer);
            self.send_input(SessionInput::Find {
                request,
                key: *key,
                wanted,
            })
            .await;
            let found = tokio::time::timeout(timeouts::FIND_HOLDERS, answered).await;
            self.finds.lock().remove(&request);
            found.ok().and_then(Result::ok).unwrap_or_default()
        })
    }

    /// Announces further keys that this node holds.
    pub fn announce(&self, keys: Vec<Digest>) {
        // Losing one announcement under overload is repaired by the next session's full listing.
        if self.inputs.try_send(SessionInput::Held(keys)).is_err() {
            tracing::warn!("an announcement was dropped: the swarm driver is overloaded");
        }
    }

    /// Registers a task; the receiver yields its scheduler's events.
    pub async fn join(&self, join: Join) -> mpsc::Receiver<TaskEvent> {
        let (events, received) = mpsc::channel(TASK_EVENTS);
        self.tasks.lock().insert(join.task, events);
        self.send_input(SessionInput::Join(join)).await;
        received
    }

    /// Passes on what happened to a task.
    pub async fn send_input(&self, input: SessionInput) {
        if let SessionInput::Leave(task, _) = &input {
            self.tasks.lock().remove(task);
        }
        // The driver ends only with the process.
        let _ = self.inputs.send(input).await;
    }
}

struct SwarmDriver {
    swarm: SwarmHandle,
    sessions: Sessions,
    links: HashMap<HostId, SchedulerConnection>,
    table: SchedulerSelector,
    owners: watch::Sender<Vec<Host>>,
    begin: mpsc::Sender<(HostId, Lease)>,
    inventory: InventoryCallbacks,
    identity: ProcessIdentity,
    shutdown: ProcessShutdown,
}

struct SchedulerConnection {
    url: String,
    stop: CancellationToken,
    session: Option<SchedulerSession>,
}

impl SwarmDriver {
    async fn run(mut self, schedulers: Schedulers, mut inputs: mpsc::Receiver<SessionInput>) {
        let (events, mut received) = mpsc::channel(INPUTS);
        let Schedulers { mut named, keepers } = schedulers;
        let known = named.borrow_and_update().clone();
        self.members_changed(&known);
        // Without gossip the list stays empty.
        let mut keepers = keepers.unwrap_or_else(|| watch::channel(Vec::new()).1);
        self.table.keep(&keepers.borrow_and_update());
        let mut ticks = tokio::time::interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // A fixed list has no sender: its channel is closed, and its value stays valid.
        let (mut named_open, mut keepers_open) = (true, true);
        let mut waited = false;
        // Tick immediately, so that the node knows its schedulers before its first client arrives.
        self.take(SessionInput::Tick, &events);
        loop {
            // Tick only while something is pending, so that an idle node sleeps.
            let waits = self.table.waits() || self.sessions.waits();
            if waits && !waited {
                ticks.reset();
            }
            waited = waits;
            let input = tokio::select! {
                () = self.shutdown.cancelled() => break,
                () = self.swarm.stopped.cancelled() => break,
                changed = named.changed(), if named_open => {
                    named_open = changed.is_ok();
                    let now = named.borrow_and_update().clone();
                    self.members_changed(&now);
                    continue;
                }
                changed = keepers.changed(), if keepers_open => {
                    keepers_open = changed.is_ok();
                    self.table.keep(&keepers.borrow_and_update());
                    continue;
                }
                Some(event) = received.recv() => self.link_event(event),
                Some(input) = inputs.recv() => input,
                _ = ticks.tick(), if waits => SessionInput::Tick,
            };
            self.take(input, &events);
        }
        for link in self.links.values() {
            link.stop.cancel();
        }
    }

    fn take(&mut self, input: SessionInput, events: &mpsc::Sender<SchedulerLinkEvent>) {
        for input in self.table.apply(input) {
            let input = self.with_keys(input);
            for output in self.sessions.apply(input) {
                self.execute(output, events);
            }
        }
    }

    /// Updates the list of unreachable schedulers after a connection has changed.
    fn update_unreachable(&self) {
        let any_connected = self.links.values().any(|link| link.session.is_some());
        let urls = self.links.values().map(|link| link.url.clone());
        *self.swarm.unreachable_urls.lock() = if any_connected {
            Vec::new()
        } else {
            urls.collect()
        };
    }

    /// Fills in the held keys: for a newly connected scheduler, or for all after store events were
    /// missed.
    fn with_keys(&self, mut input: SessionInput) -> SessionInput {
        if let SessionInput::Up { keys, .. } | SessionInput::Inventory(keys) = &mut input {
            *keys = (self.inventory.keys)();
        }
        input
    }

    /// Uses the manager's list of seeds until a scheduler, which knows which are alive, sends its
    /// own.
    fn members_changed(&mut self, membership: &ClusterView) {
        if self.owners.borrow().is_empty() && !membership.seeds.is_empty() {
            self.owners.send_replace(membership.seeds.clone());
        }
        self.sessions.set_initial_owners(&membership.seeds);
        let schedulers = membership.schedulers.iter();
        let schedulers = schedulers.map(|entry| (entry.id.clone(), entry.url.clone()));
        self.table.name(schedulers.collect());
    }

    fn link_event(&mut self, event: SchedulerLinkEvent) -> SessionInput {
        match event {
            SchedulerLinkEvent::Up(scheduler, session) => {
                if let Some(link) = self.links.get_mut(&scheduler) {
                    link.session = Some(session);
                }
                self.update_unreachable();
                SessionInput::Up {
                    // Filled in by `with_keys`.
                    keys: Vec::new(),
                    scheduler,
                }
            }
            SchedulerLinkEvent::Received(scheduler, message) => {
                SessionInput::Received(scheduler, message)
            }
            SchedulerLinkEvent::Down(scheduler) => {
                if let Some(link) = self.links.get_mut(&scheduler) {
                    link.session = None;
                }
                self.update_unreachable();
                SessionInput::Down(scheduler)
            }
        }
    }

    fn execute(&mut self, output: SessionOutput, events: &mpsc::Sender<SchedulerLinkEvent>) {
        match output {
            SessionOutput::Connect(scheduler, url) => {
                let stop = self.shutdown.cancellation().child_token();
                let me = link::LinkLocalNode {
                    host: self.swarm.me.clone(),
                    connector: self.connector(&scheduler),
                    duplicate_id: self.swarm.duplicate_id.clone(),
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
                    SchedulerConnection {
                        url,
                        stop,
                        session: None,
                    },
                );
                self.update_unreachable();
            }
            SessionOutput::Disconnect(scheduler) => {
                if let Some(link) = self.links.remove(&scheduler) {
                    link.stop.cancel();
                }
                self.update_unreachable();
            }
            SessionOutput::Send(scheduler, message) => self.send(&scheduler, message),
            SessionOutput::Notify(task, event) => self.notify(&task, event),
            SessionOutput::Begin(scheduler, lease) => {
                if self.begin.try_send((scheduler, lease)).is_err() {
                    tracing::warn!("dropping a lease: too many tasks start at once");
                }
            }
            SessionOutput::Owners(members) => {
                let (owners, mirrors) = split_owners(&members);
                self.swarm.seed_scope.lock().mirrors = mirrors;
                self.owners.send_replace(owners);
            }
            SessionOutput::Check(scheduler, key) => {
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
            SessionOutput::Ping(scheduler, message) => {
                // Fails only if no port check runs.
                let _ = self.swarm.ping_messages.send((scheduler, message));
            }
            SessionOutput::Found(request, holders) => {
                if let Some(answer) = self.swarm.finds.lock().remove(&request) {
                    let _ = answer.send(holders);
                }
            }
        }
    }

    /// The connector for a scheduler. A keeper must present that particular member's certificate.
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
            tracing::warn!(%scheduler, "the send queue to the scheduler is full; restarting the session");
            session.overrun.cancel();
        }
    }

    fn notify(&self, task: &TaskId, event: TaskEvent) {
        let tasks = self.swarm.tasks.lock();
        // Events for a task that has just ended are dropped.
        if let Some(events) = tasks.get(task)
            && let Err(TrySendError::Full(_)) = events.try_send(event)
        {
            tracing::warn!(%task, "dropping a scheduler event: the task's queue is full");
        }
    }
}

impl std::fmt::Debug for InventoryCallbacks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Inventory")
    }
}

#[cfg(test)]
mod tests;
