//! The schedulers of the model, and the sessions that hosts have with them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use darner_mirror_peer_client::sessions::{SessionInput, SessionOutput};
use darner_mirror_piece_planner::download::DownloadEvent as TaskEvent;
use darner_proto::id::HostId;
use darner_proto::invalid::Invalid;
use darner_proto::scheduler::{NodeMessage, SchedulerMessage, split_owners};
use darner_scheduler::swarm::{self, SchedulerOptions, SchedulerState, SessionId};
use tokio::time::Instant;

use crate::queue::{Time, nanos};
use crate::world::{SimEvent, SimPendingWork, World};

/// The interval between a node's heartbeats.
const HEARTBEAT: Time = 1_000_000_000;
/// Leases are numbered from the milliseconds that have passed, as in the scheduler's process.
const MILLISECOND: Time = 1_000_000;
/// A host whose session was ended dials again after this.
const REDIAL: Time = 50_000_000;

/// The index of a scheduler.
pub(crate) type SchedulerNumber = u16;

#[derive(Debug)]
pub(crate) struct SimSchedulers {
    schedulers: Vec<SimScheduler>,
    /// The host and scheduler of each live session.
    live: BTreeMap<SessionId, (u32, SchedulerNumber)>,
    /// The number of sessions opened so far.
    sessions: u64,
    /// Messages to and from the schedulers, and wall time spent in them.
    pub(crate) messages: u64,
    pub(crate) events: u64,
    pub(crate) spent: Duration,
}

#[derive(Debug)]
struct SimScheduler {
    id: HostId,
    /// `None` while it is down.
    swarm: Option<SchedulerState>,
    /// A `SchedulerCatchUp` event is already queued.
    catch_up_due: bool,
}

impl SimSchedulers {
    /// Creates `count` schedulers, all down.
    pub(crate) fn new(count: SchedulerNumber) -> Result<Self, Invalid> {
        let schedulers = (0..count).map(|number| {
            Ok(SimScheduler {
                id: format!("scheduler-{number}").parse()?,
                swarm: None,
                catch_up_due: false,
            })
        });
        Ok(Self {
            schedulers: schedulers.collect::<Result<_, Invalid>>()?,
            live: BTreeMap::new(),
            sessions: 0,
            messages: 0,
            events: 0,
            spent: Duration::ZERO,
        })
    }

    pub(crate) fn numbers(&self) -> Range<SchedulerNumber> {
        0..SchedulerNumber::try_from(self.schedulers.len()).unwrap_or(SchedulerNumber::MAX)
    }

    /// The list of schedulers that nodes are given.
    pub(crate) fn view(&self) -> Vec<(HostId, String)> {
        let ids = self.schedulers.iter().map(|one| one.id.clone());
        ids.map(|id| (id, String::new())).collect()
    }

    fn id(&self, number: SchedulerNumber) -> HostId {
        self.schedulers[usize::from(number)].id.clone()
    }

    fn number_of(&self, id: &HostId) -> Option<SchedulerNumber> {
        let at = self.schedulers.iter().position(|one| one.id == *id)?;
        SchedulerNumber::try_from(at).ok()
    }

    fn is_up(&self, number: SchedulerNumber) -> bool {
        self.schedulers[usize::from(number)].swarm.is_some()
    }
}

impl World {
    /// Starts a scheduler with empty state.
    pub(crate) fn scheduler_starts(&mut self, number: SchedulerNumber) {
        let now = self.queue.now;
        let options = SchedulerOptions {
            scheduler: self.control_plane.id(number),
            settle: self.plan.settle,
            first_lease: now / MILLISECOND + 1,
        };
        let swarm = SchedulerState::new(Duration::from_nanos(now), options);
        self.control_plane.schedulers[usize::from(number)].swarm = Some(swarm);
    }

    /// Stops a scheduler and ends all its sessions.
    pub(crate) fn scheduler_stops(&mut self, number: SchedulerNumber) {
        self.control_plane.schedulers[usize::from(number)].swarm = None;
        let scheduler = self.control_plane.id(number);
        for host in 0..self.upstream() {
            let session = self.nodes[host as usize].sessions_with[usize::from(number)].take();
            if let Some(session) = session {
                self.control_plane.live.remove(&session);
                let down = SessionInput::Down(scheduler.clone());
                self.todo.push_back(SimPendingWork::Input(host, down));
            }
        }
    }

    /// Opens the host's session, and sends its Hello and inventory.
    pub(crate) fn connect_to_scheduler(&mut self, host: u32, number: SchedulerNumber) {
        let is_open = self.nodes[host as usize].sessions_with[usize::from(number)].is_some();
        if is_open || self.is_gone(host) || !self.control_plane.is_up(number) {
            return;
        }
        let session = SessionId(self.control_plane.sessions);
        self.control_plane.sessions += 1;
        self.control_plane.live.insert(session, (host, number));
        let node = &mut self.nodes[host as usize];
        node.sessions_with[usize::from(number)] = Some(session);
        node.last_heartbeat = self.queue.now;
        let hello = NodeMessage::hello(node.host.clone());
        let keys = node.stored.iter();
        let keys = keys.map(|content| self.contents[usize::from(*content)].task);
        let up = SessionInput::Up {
            scheduler: self.control_plane.id(number),
            keys: keys.collect(),
        };
        self.send_to_scheduler(host, number, hello);
        self.todo.push_back(SimPendingWork::Input(host, up));
    }

    /// The host's sessions end, and the schedulers notice.
    pub(crate) fn close_sessions(&mut self, host: u32) {
        for number in self.control_plane.numbers() {
            let session = self.nodes[host as usize].sessions_with[usize::from(number)].take();
            if let Some(session) = session {
                self.control_plane.live.remove(&session);
                self.scheduler_event(number, swarm::SchedulerEvent::Closed(session));
            }
        }
    }

    pub(crate) fn heartbeat(&mut self, host: u32) {
        let now = self.queue.now;
        let node = &mut self.nodes[host as usize];
        if now - node.last_heartbeat >= HEARTBEAT {
            node.last_heartbeat = now;
            for number in self.control_plane.numbers() {
                self.send_to_scheduler(host, number, NodeMessage::Heartbeat);
            }
        }
    }

    fn send_to_scheduler(&mut self, host: u32, number: SchedulerNumber, message: NodeMessage) {
        if let Some(session) = self.nodes[host as usize].sessions_with[usize::from(number)] {
            let event = SimEvent::ToScheduler(session, Box::new(message));
            self.queue.after(self.plan.latency.1, event);
        }
    }

    pub(crate) fn scheduler_receives(&mut self, session: SessionId, message: NodeMessage) {
        if let Some((_, number)) = self.control_plane.live.get(&session).copied() {
            self.control_plane.messages += 1;
            self.scheduler_event(number, swarm::SchedulerEvent::Message(session, message));
        }
    }

    pub(crate) fn scheduler_tick(&mut self, number: SchedulerNumber) {
        self.scheduler_event(number, swarm::SchedulerEvent::Tick);
        let tick = SimEvent::SchedulerTick(number);
        self.queue.after(nanos(swarm::TICK), tick);
    }

    /// Lets the scheduler work off pending parent evaluations, as its driver does.
    pub(crate) fn scheduler_catch_up(&mut self, number: SchedulerNumber) {
        self.control_plane.schedulers[usize::from(number)].catch_up_due = false;
        self.scheduler_event(number, swarm::SchedulerEvent::CatchUp);
    }

    fn scheduler_event(&mut self, number: SchedulerNumber, event: swarm::SchedulerEvent) {
        let scheduler = &mut self.control_plane.schedulers[usize::from(number)];
        let Some(swarm) = &mut scheduler.swarm else {
            return;
        };
        let started_at = Instant::now();
        let actions = swarm.apply(Duration::from_nanos(self.queue.now), event);
        self.control_plane.spent += started_at.elapsed();
        self.control_plane.events += 1;
        if swarm.is_behind() && !std::mem::replace(&mut scheduler.catch_up_due, true) {
            let catch_up = SimEvent::SchedulerCatchUp(number);
            self.queue.after(nanos(swarm::CATCH_UP_DELAY), catch_up);
        }
        for action in actions {
            match action {
                swarm::SchedulerAction::Send(session, message) => {
                    self.control_plane.messages += 1;
                    let event = SimEvent::FromScheduler(session, Box::new(message));
                    self.queue.after(self.plan.latency.1, event);
                }
                swarm::SchedulerAction::Close(session, _) => self.closed(session),
                swarm::SchedulerAction::Count(_) => {}
            }
        }
    }

    /// The scheduler has ended the session; a host that lives dials again.
    fn closed(&mut self, session: SessionId) {
        let Some((host, number)) = self.control_plane.live.remove(&session) else {
            return;
        };
        let open = &mut self.nodes[host as usize].sessions_with[usize::from(number)];
        if *open == Some(session) && !self.is_gone(host) {
            self.nodes[host as usize].sessions_with[usize::from(number)] = None;
            self.counts.sessions_closed += 1;
            let down = SessionInput::Down(self.control_plane.id(number));
            self.todo.push_back(SimPendingWork::Input(host, down));
            self.queue
                .after(REDIAL, SimEvent::OpenSession(host, number));
        }
    }

    pub(crate) fn node_receives(&mut self, session: SessionId, message: SchedulerMessage) {
        let Some((host, number)) = self.control_plane.live.get(&session).copied() else {
            return;
        };
        if !self.is_gone(host) {
            let received = SessionInput::Received(self.control_plane.id(number), message);
            self.todo.push_back(SimPendingWork::Input(host, received));
        }
    }

    /// Carries out what a host's sessions decide.
    pub(crate) fn do_session(&mut self, host: u32, output: SessionOutput) {
        match output {
            SessionOutput::Send(scheduler, message) => {
                if let Some(number) = self.control_plane.number_of(&scheduler) {
                    self.send_to_scheduler(host, number, message);
                }
            }
            SessionOutput::Notify(task, event) => {
                if let Some(content) = self.content_of(&task) {
                    self.note_signers(host, content, &event);
                    self.task_event(host, content, TaskEvent::Scheduler(event));
                }
            }
            SessionOutput::Begin(scheduler, lease) => self.take_lease(host, scheduler, lease),
            SessionOutput::Check(scheduler, key) => {
                let Some(number) = self.control_plane.number_of(&scheduler) else {
                    return;
                };
                let held = self.content_of(&key);
                let stored = &self.nodes[host as usize].stored;
                let holds = held.is_some_and(|content| stored.contains(&content));
                let keys = holds.then_some(key).into_iter().collect();
                let holds = NodeMessage::Inventory { keys, listed: true };
                self.send_to_scheduler(host, number, holds);
            }
            SessionOutput::Owners(members) if self.plan.has_windows => {
                self.nodes[host as usize].owners = split_owners(&members).0
            }
            // The model's hosts find each other and the schedulers by themselves.
            SessionOutput::Connect(..)
            | SessionOutput::Disconnect(_)
            | SessionOutput::Owners(_)
            | SessionOutput::Found(..)
            | SessionOutput::Ping(..) => {}
        }
    }
}
