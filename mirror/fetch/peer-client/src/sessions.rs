//! Decides what this node sends to each scheduler, and handles the schedulers' messages. Pure.
//!
//! Tasks and keys are assigned by rendezvous order among the connected schedulers. A task registers
//! with the first. A held key is announced to the first two ([`holdings`]), so the loss of one
//! needs no new announcement, and no scheduler needs memory for all keys.
//!
//! ```text
//! task:   alone --(a scheduler is up)--> attended --(it goes down, another is up)--> attended
//!           ^                               |
//!           +-------(none is up)------------+
//! ```
//! When a scheduler comes up that ranks before a task's present one, the task moves to it, and its
//! lease moves along as a claim. The download goes on meanwhile with the parents it knows.
//!
//! Nodes may see different schedulers for a while, so two schedulers may manage the same task. This
//! node obeys only the one that it registered the task with. A lease from another causes no second
//! upstream read: the node just reports its progress there too (as a *secondary*), so that the
//! nodes of that scheduler can fetch the pieces. Both schedulers pick the same seed. At worst, a
//! blob is read once more for each list of schedulers.

mod finds;
mod holdings;
mod leases;
mod size_limits;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use darner_proto::digest::Digest;
use darner_proto::id::{Host, HostId, SigningKey, TaskId};
use darner_proto::rendezvous;
use darner_proto::scheduler::{
    FailureKind, Join, Lease, LeaseClaim, NodeMessage, Outcome, Parent, Progress, ReturnReason,
    SchedulerMessage, WantedNodes, split_owners,
};

use finds::Finds;
use holdings::{KEEPERS, KeyAnnouncer};
use size_limits::SchedulerSizeLimits;

/// Nodes spread their announcements to a returning scheduler over this many ticks: two seconds, as
/// long as it waits before it grants a lease. It asks for keys that it needs earlier.
const JITTER_TICKS: u32 = 20;
/// After this many ticks without any scheduler, new downloads no longer wait for one. Longer than
/// the failover to the keepers, see [`super::keepers`].
const EXPECT_TICKS: u32 = 30;

/// The limit on tasks that move to another scheduler in one tick. A scheduler ends a session that
/// sends a thousand messages at once, and so does this node when as many are queued.
const MAX_JOINS_PER_TICK: usize = 256;

/// An input of the state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum SessionInput {
    /// The set of schedulers is now this: id and URL.
    Schedulers(Vec<(HostId, String)>),
    /// A session is open. `keys` is everything the node holds.
    Up {
        scheduler: HostId,
        /// Content held complete, and repository records.
        keys: Vec<Digest>,
    },
    Down(HostId),
    Received(HostId, SchedulerMessage),
    /// A task of this node begins.
    Join(Join),
    /// It has gained pieces, or read bytes.
    Gained(Progress),
    /// It does not have these pieces after all: they were on its disk, and are corrupt.
    Lost(TaskId, Vec<u32>),
    /// It reads these pieces upstream while it has no scheduler. The next one adopts that read as a
    /// lease, or ends it.
    Claim(TaskId, Vec<Range<u32>>),
    /// A task has ended.
    Leave(TaskId, Outcome),
    /// A task's parent failed.
    ParentFailed(TaskId, HostId, FailureKind),
    /// A task cannot use its lease.
    LeaseReturn(TaskId, u64, ReturnReason),
    /// The task for this scheduler's lease cannot start.
    Declined(HostId, Lease),
    /// The node holds further content or records.
    Held(Vec<Digest>),
    /// The node no longer holds these.
    Withdrawn(Vec<Digest>),
    /// The full set of held keys, after store events were missed. [`super::SwarmHandle`] fills it
    /// in, as for [`SessionInput::Up`].
    Inventory(Vec<Digest>),
    /// A tenth of a second has passed: the next batch of pending messages may be sent.
    Tick,
    /// Looks up the holders of a key.
    Find {
        /// Chosen by the caller.
        request: u64,
        key: Digest,
        wanted: WantedNodes,
    },
    /// Asks one of the schedulers to have this node pinged.
    PingMe {
        /// Selects the scheduler, and there the nodes.
        round: u32,
    },
    /// The reply to a message of this scheduler.
    Reply(HostId, NodeMessage),
}

/// An action for the driver.
#[derive(Debug, PartialEq)]
pub enum SessionOutput {
    /// Keep a session with this scheduler.
    Connect(HostId, String),
    /// End the session with this scheduler.
    Disconnect(HostId),
    Send(HostId, NodeMessage),
    Notify(TaskId, TaskEvent),
    /// A lease for a task that this node does not have. The node must start the task, and feed the
    /// lease in again once the task has joined.
    Begin(HostId, Lease),
    /// The candidates for owning a repository.
    Owners(Vec<Host>),
    /// A scheduler asks whether the node holds this.
    Check(HostId, Digest),
    /// A scheduler's message about pings.
    Ping(HostId, SchedulerMessage),
    /// The answer to [`SessionInput::Find`]; empty if there is no scheduler or no holder.
    Found(u64, Vec<Host>),
}

/// What a task hears from its scheduler.
#[derive(Debug, Clone, PartialEq)]
pub enum TaskEvent {
    /// The task is registered with a scheduler.
    Registered,
    NoScheduler {
        /// Hosts that may help, in the task's rendezvous order.
        owners: Vec<Host>,
        /// Whether there was a scheduler a moment ago, or one is dialled for the first time.
        expected: bool,
    },
    /// Where to fetch from.
    Parents {
        /// Best first.
        parents: Vec<Parent>,
        /// The hosts whose piece maps are trusted.
        signers: Vec<(HostId, SigningKey)>,
        /// Only mirrors hold the content and no node reads it, so no further host will sign its
        /// pieces.
        mirrors_only: bool,
    },
    /// Read from upstream.
    Lease(Lease),
    /// The lease with this number has passed to another node.
    LeaseRevoked(u64),
    /// No node holds the content or can read it upstream.
    NoSource(ReturnReason),
}

#[derive(Debug, Default)]
pub struct Sessions {
    schedulers: BTreeMap<HostId, String>,
    connected: BTreeSet<HostId>,
    size_limits: SchedulerSizeLimits,
    tasks: BTreeMap<TaskId, Registration>,
    /// Some tasks must move to another scheduler in the next tick.
    needs_reassignment: bool,
    holdings: KeyAnnouncer,
    finds: Finds,
    owners: Vec<Host>,
    /// Ticks without a connected scheduler, up to [`EXPECT_TICKS`].
    alone: u32,
}

#[derive(Debug)]
struct Registration {
    join: Join,
    scheduler: Option<HostId>,
    /// Further schedulers that wait for this node's pieces, and the leases they gave.
    secondary: BTreeMap<HostId, LeaseClaim>,
}

impl Sessions {
    /// Sessions of the node `me`. Each node delays its announcements to a returning scheduler by a
    /// different number of ticks, so that they do not all arrive at once.
    pub fn of(me: &HostId) -> Self {
        // Any fixed key will do.
        let rank = rendezvous::rank(&Digest::Sha256([0; 32]), me);
        let ticks = u32::try_from(rank % u64::from(JITTER_TICKS)).unwrap_or(0);
        Self {
            holdings: KeyAnnouncer::with_delay(ticks),
            ..Self::default()
        }
    }

    /// Uses the manager's list of owners until a scheduler, which knows which are alive, sends its
    /// own.
    pub fn set_initial_owners(&mut self, owners: &[Host]) {
        if self.owners.is_empty() {
            self.owners = owners.to_vec();
        }
    }

    /// Processes an input and returns the actions.
    pub fn apply(&mut self, input: SessionInput) -> Vec<SessionOutput> {
        let mut out = Vec::new();
        match input {
            SessionInput::Schedulers(schedulers) => self.set_schedulers(schedulers, &mut out),
            SessionInput::Up { scheduler, keys } => self.up(scheduler, keys, &mut out),
            SessionInput::Down(scheduler) => self.down(&scheduler, &mut out),
            SessionInput::Received(scheduler, message) => {
                self.received(scheduler, message, &mut out)
            }
            SessionInput::Join(join) => self.join(join, &mut out),
            SessionInput::Gained(progress) => self.gained(progress, &mut out),
            SessionInput::Lost(task, pieces) => self.join_again(&task, &mut out, |join| {
                for index in pieces {
                    join.held.remove(index);
                }
            }),
            SessionInput::Claim(task, ranges) => self.join_again(&task, &mut out, |join| {
                let lease = LeaseClaim::UNGRANTED;
                join.lease = Some(LeaseClaim { lease, ranges });
            }),
            SessionInput::Leave(task, outcome) => self.leave(task, outcome, &mut out),
            SessionInput::ParentFailed(task, parent, kind) => {
                self.to_scheduler(
                    &task,
                    NodeMessage::ParentFailed { task, parent, kind },
                    &mut out,
                );
            }
            SessionInput::LeaseReturn(task, lease, reason) => {
                self.lease_return(task, lease, reason, &mut out);
            }
            SessionInput::Declined(scheduler, lease) => {
                let returned = NodeMessage::LeaseReturn {
                    task: lease.task,
                    lease: lease.lease,
                    reason: ReturnReason::Reader,
                };
                out.push(SessionOutput::Send(scheduler, returned));
            }
            SessionInput::Held(keys) => self.holdings.held(&self.connected, keys, &mut out),
            SessionInput::Withdrawn(keys) => {
                self.holdings.withdrawn(&self.connected, keys, &mut out)
            }
            SessionInput::Inventory(keys) => self.holdings.replace(keys),
            SessionInput::Tick => {
                if self.expects() {
                    self.alone += 1;
                }
                if self.needs_reassignment {
                    self.assign_tasks(&mut out);
                }
                self.holdings.tick(&self.connected, &mut out);
                self.finds.tick(&self.connected, &mut out);
            }
            SessionInput::Find {
                request,
                key,
                wanted,
            } => {
                self.finds
                    .begin(&self.connected, request, key, wanted, &mut out);
            }
            SessionInput::PingMe { round } => {
                let index = (round as usize).checked_rem(self.connected.len());
                if let Some(scheduler) = index.and_then(|index| self.connected.iter().nth(index)) {
                    // Each scheduler gets consecutive numbers, so that it tries all nodes.
                    let round = round / self.connected.len() as u32;
                    let message = NodeMessage::PingMe { round };
                    out.push(SessionOutput::Send(scheduler.clone(), message));
                }
            }
            SessionInput::Reply(scheduler, message) => {
                out.push(SessionOutput::Send(scheduler, message));
            }
        }
        out
    }

    /// Whether anything waits for a tick; if not, ticks can be skipped.
    pub fn waits(&self) -> bool {
        self.needs_reassignment || self.holdings.waits() || self.finds.waits() || self.expects()
    }

    /// Whether no scheduler is connected, but one is expected soon.
    fn expects(&self) -> bool {
        !self.schedulers.is_empty() && self.connected.is_empty() && self.alone < EXPECT_TICKS
    }

    fn set_schedulers(&mut self, schedulers: Vec<(HostId, String)>, out: &mut Vec<SessionOutput>) {
        let new: BTreeMap<_, _> = schedulers.into_iter().collect();
        let gone: Vec<_> = self
            .schedulers
            .iter()
            .filter(|(id, url)| new.get(id) != Some(url))
            .map(|(id, _)| id.clone())
            .collect();
        for id in &gone {
            out.push(SessionOutput::Disconnect(id.clone()));
            self.schedulers.remove(id);
        }
        for (id, url) in new {
            if let Entry::Vacant(vacant) = self.schedulers.entry(id) {
                out.push(SessionOutput::Connect(vacant.key().clone(), url.clone()));
                vacant.insert(url);
                self.alone = 0;
            }
        }
        // This comes last, so that tasks that lose their scheduler are told to expect the new one.
        for id in &gone {
            self.down(id, out);
        }
    }

    fn up(&mut self, scheduler: HostId, keys: Vec<Digest>, out: &mut Vec<SessionOutput>) {
        if !self.schedulers.contains_key(&scheduler) {
            return;
        }
        self.holdings.up(&self.connected, &scheduler, keys, out);
        self.connected.insert(scheduler);
        self.alone = 0;
        self.assign_tasks(out);
    }

    fn down(&mut self, scheduler: &HostId, out: &mut Vec<SessionOutput>) {
        self.size_limits.forget(scheduler);
        if !self.connected.remove(scheduler) {
            return;
        }
        self.finds.down(&self.connected, scheduler, out);
        self.holdings.down(&self.connected, scheduler);
        for registration in self.tasks.values_mut() {
            registration.secondary.remove(scheduler);
            if registration.scheduler.as_ref() == Some(scheduler) {
                registration.scheduler = None;
            }
        }
        self.assign_tasks(out);
    }

    /// Moves every task to the scheduler it belongs to now, some at a time.
    fn assign_tasks(&mut self, out: &mut Vec<SessionOutput>) {
        let mut joins = 0;
        let expected = self.expects();
        for (task, registration) in &mut self.tasks {
            let first = self
                .size_limits
                .first_for(&registration.join, &self.connected);
            match first {
                Some(first) if registration.scheduler.as_ref() != Some(&first) => {
                    joins += 1;
                    if joins > MAX_JOINS_PER_TICK {
                        break;
                    }
                    registration.secondary.remove(&first);
                    if let Some(old) = registration.scheduler.replace(first.clone()) {
                        let leave = NodeMessage::Leave {
                            task: *task,
                            outcome: Outcome::Abandoned,
                        };
                        out.push(SessionOutput::Send(old, leave));
                    }
                    out.push(SessionOutput::Send(
                        first,
                        NodeMessage::Join(registration.join.clone()),
                    ));
                    out.push(SessionOutput::Notify(*task, TaskEvent::Registered));
                }
                None => out.push(SessionOutput::Notify(
                    *task,
                    alone(task, &self.owners, expected),
                )),
                Some(_) => {}
            }
        }
        self.needs_reassignment = joins > MAX_JOINS_PER_TICK;
    }

    fn received(
        &mut self,
        scheduler: HostId,
        message: SchedulerMessage,
        out: &mut Vec<SessionOutput>,
    ) {
        match message {
            SchedulerMessage::Welcome { max_size, .. } => {
                self.needs_reassignment |=
                    self.connected.contains(&scheduler) && !self.tasks.is_empty();
                self.size_limits.set(scheduler, max_size);
            }
            SchedulerMessage::Ping(_)
            | SchedulerMessage::PingsOrdered { .. }
            | SchedulerMessage::Pinged { .. } => out.push(SessionOutput::Ping(scheduler, message)),
            SchedulerMessage::Members(owners) => {
                self.owners = split_owners(&owners).0;
                out.push(SessionOutput::Owners(owners));
            }
            SchedulerMessage::Parents {
                task,
                parents,
                signers,
                mirrors_only,
            } => {
                if self.is_registered_with(&scheduler, &task) {
                    let event = TaskEvent::Parents {
                        parents,
                        signers,
                        mirrors_only,
                    };
                    out.push(SessionOutput::Notify(task, event));
                }
            }
            SchedulerMessage::Lease(lease) => self.lease(scheduler, lease, out),
            SchedulerMessage::LeaseRevoked { task, lease } => {
                self.revoked(&scheduler, task, lease, out);
            }
            SchedulerMessage::Ask(key) => match self.tasks.get(&key) {
                Some(registration) if self.size_limits.accepts(&scheduler, &registration.join) => {
                    let mut join = registration.join.clone();
                    if registration.scheduler.as_ref() != Some(&scheduler) {
                        join.lease = registration.secondary.get(&scheduler).cloned();
                    }
                    out.push(SessionOutput::Send(scheduler, NodeMessage::Join(join)));
                }
                _ => out.push(SessionOutput::Check(scheduler, key)),
            },
            SchedulerMessage::Found { request, holders } => {
                let connected = &self.connected;
                self.finds
                    .answered(connected, &scheduler, request, holders, out);
            }
            SchedulerMessage::NoSource { task, reason } => {
                if self.is_registered_with(&scheduler, &task) {
                    out.push(SessionOutput::Notify(task, TaskEvent::NoSource(reason)));
                }
            }
        }
    }

    /// Whether the task is registered with this scheduler.
    fn is_registered_with(&self, scheduler: &HostId, task: &TaskId) -> bool {
        let registration = self.tasks.get(task);
        registration.is_some_and(|one| one.scheduler.as_ref() == Some(scheduler))
    }

    fn join(&mut self, join: Join, out: &mut Vec<SessionOutput>) {
        let task = join.task;
        let first = self.size_limits.first_for(&join, &self.connected);
        match &first {
            Some(first) => {
                out.push(SessionOutput::Send(
                    first.clone(),
                    NodeMessage::Join(join.clone()),
                ));
                out.push(SessionOutput::Notify(task, TaskEvent::Registered));
            }
            None => {
                let expected = self.expects();
                out.push(SessionOutput::Notify(
                    task,
                    alone(&task, &self.owners, expected),
                ));
            }
        }
        let registration = Registration {
            join,
            scheduler: first,
            secondary: BTreeMap::new(),
        };
        self.tasks.insert(task, registration);
    }

    /// Changes what the task's schedulers are told of it, the present one and later ones.
    fn join_again(
        &mut self,
        task: &TaskId,
        out: &mut Vec<SessionOutput>,
        change: impl FnOnce(&mut Join),
    ) {
        if let Some(registration) = self.tasks.get_mut(task) {
            change(&mut registration.join);
            let join = NodeMessage::Join(registration.join.clone());
            self.to_scheduler(task, join, out);
        }
    }

    fn gained(&mut self, progress: Progress, out: &mut Vec<SessionOutput>) {
        let Some(registration) = self.tasks.get_mut(&progress.task) else {
            return;
        };
        registration.join.window = progress.window;
        for range in &progress.gained {
            registration.join.held.insert_range(range.clone());
        }
        for scheduler in registration.secondary.keys() {
            let message = NodeMessage::Progress(progress.clone());
            out.push(SessionOutput::Send(scheduler.clone(), message));
        }
        if let Some(scheduler) = registration.scheduler.clone() {
            out.push(SessionOutput::Send(
                scheduler,
                NodeMessage::Progress(progress),
            ));
        }
    }

    fn leave(&mut self, task: TaskId, outcome: Outcome, out: &mut Vec<SessionOutput>) {
        let Some(registration) = self.tasks.remove(&task) else {
            return;
        };
        let secondary = registration.secondary.into_keys();
        for scheduler in registration.scheduler.into_iter().chain(secondary) {
            let message = NodeMessage::Leave { task, outcome };
            out.push(SessionOutput::Send(scheduler, message));
        }
    }

    fn to_scheduler(&self, task: &TaskId, message: NodeMessage, out: &mut Vec<SessionOutput>) {
        if let Some(scheduler) = self.tasks.get(task).and_then(|task| task.scheduler.clone()) {
            out.push(SessionOutput::Send(scheduler, message));
        }
    }
}

impl Registration {
    /// Joins the task at a further scheduler, so that its nodes find the pieces here.
    fn join_secondary(
        &mut self,
        scheduler: HostId,
        claim: LeaseClaim,
        out: &mut Vec<SessionOutput>,
    ) {
        let join = Join {
            lease: Some(claim.clone()),
            ..self.join.clone()
        };
        out.push(SessionOutput::Send(
            scheduler.clone(),
            NodeMessage::Join(join),
        ));
        self.secondary.insert(scheduler, claim);
    }
}

fn alone(task: &TaskId, owners: &[Host], expected: bool) -> TaskEvent {
    let owners = rendezvous::order_by_weight(task, owners, |host| host);
    TaskEvent::NoScheduler {
        owners: owners.into_iter().cloned().collect(),
        expected,
    }
}

#[cfg(test)]
mod tests;
