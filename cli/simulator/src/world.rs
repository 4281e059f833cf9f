//! The event loop: dispatches the next event and carries out the actions of the production state
//! machines. It makes no decision about the swarm.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use darner_mirror_peer_client::sessions::{SessionInput, SessionOutput};
use darner_mirror_piece_planner::download::{
    DownloadAction, DownloadEvent as TaskEvent, RequestEnd,
};
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{FailureKind, NodeMessage, SchedulerMessage};
use darner_scheduler::swarm::SessionId;

use crate::control_plane::{SchedulerNumber, SimSchedulers};
use crate::count::SimCounters;
use crate::exchange::{ExchangeId, Exchanges};
use crate::fault::SimFaultEvent;
use crate::network::{Network, SimLinkEvent, SimTransferProgress};
use crate::node::{ContentId, SimContent, SimDeparture, SimNode};
use crate::offer::SimAvailabilityFrame;
use crate::plan::SimPlan;
use crate::queue::{Queue, Time, nanos};

#[derive(Debug)]
pub(crate) enum SimEvent {
    Link(SimLinkEvent),
    /// A host's clients ask for their images.
    Begin(u32),
    Tick(u32),
    /// A download has asked to be woken.
    Wake(u32, ContentId),
    /// A client has read a piece from its window.
    ClientRead(u32, ContentId),
    SchedulerTick(SchedulerNumber),
    /// A scheduler that is behind goes on.
    SchedulerCatchUp(SchedulerNumber),
    /// A host's session with a scheduler opens.
    OpenSession(u32, SchedulerNumber),
    ToScheduler(SessionId, Box<NodeMessage>),
    FromScheduler(SessionId, Box<SchedulerMessage>),
    /// A child's request for an availability stream arrives.
    Subscribe {
        child: u32,
        parent: u32,
        content: ContentId,
    },
    /// A frame is due for a host's children.
    Frame(u32, ContentId),
    /// A delayed frame arrives at a child.
    FrameArrived(u32, ContentId, Rc<SimAvailabilityFrame>),
    /// An availability stream ends at the child.
    Ended(u32, u32, ContentId, Option<FailureKind>),
    /// A request arrives at the parent.
    RequestArrived(ExchangeId),
    /// Its answer begins to arrive at the child.
    Answered(ExchangeId),
    /// The parent's refusal arrives.
    Refused(ExchangeId, RequestEnd),
    /// A request queued for an upload slot at this host may have timed out.
    UploadTimer(u32),
    /// The next piece of an exchange is verified and written.
    Written(ExchangeId, u32),
    /// Upstream's response, or its failure, arrives.
    ReadAnswered(ExchangeId),
    /// The byte for the probe with this number arrives.
    ProbeAnswered(u32, ContentId, u64),
    /// A host has checked the pieces that it wrote before a restart.
    Restored(u32, ContentId, Box<PieceSet>),
    /// An input that a frozen host has not seen yet.
    Input(u32, Box<SessionInput>),
    Fault(SimFaultEvent),
}

impl From<SimLinkEvent> for SimEvent {
    fn from(event: SimLinkEvent) -> Self {
        Self::Link(event)
    }
}

/// Actions and inputs that are queued until the current event is done.
#[derive(Debug)]
pub(crate) enum SimPendingWork {
    Task(u32, ContentId, DownloadAction),
    Window(u32, ContentId),
    Session(u32, SessionOutput),
    Input(u32, SessionInput),
}

/// The whole state of a simulation.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) plan: SimPlan,
    pub(crate) queue: Queue<SimEvent>,
    pub(crate) network: Network,
    pub(crate) nodes: Vec<SimNode>,
    pub(crate) contents: Vec<SimContent>,
    pub(crate) exchanges: Exchanges,
    pub(crate) control_plane: SimSchedulers,
    pub(crate) counts: SimCounters,
    pub(crate) upstream_off: bool,
    /// No host is frozen from then on.
    pub(crate) last_thaw: Time,
    pub(crate) todo: VecDeque<SimPendingWork>,
}

impl World {
    /// Runs until every host that is still there has what it wants, or has failed, or `limit` is
    /// over.
    pub(crate) fn run(&mut self, limit: Time) {
        while self.counts.unfinished > 0
            && let Some(event) = self.queue.take()
        {
            if self.queue.now > limit {
                break;
            }
            match self.thaw_for(&event) {
                Some(thaw) => self.queue.at(thaw, event),
                None => self.dispatch(event),
            }
            while let Some(todo) = self.todo.pop_front() {
                self.carry_out(todo);
            }
        }
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Link(event) => match self.network.apply(&mut self.queue, event) {
                Some(SimTransferProgress::BytesArrived(transfer, bytes)) => {
                    self.bytes_arrived(transfer, bytes)
                }
                Some(SimTransferProgress::Sent(transfer)) => self.sent(transfer),
                None => {}
            },
            SimEvent::Begin(host) => self.begin(host),
            SimEvent::ClientRead(host, content) => drop(self.client_read(host, content)),
            SimEvent::Tick(host) => self.tick(host),
            SimEvent::Wake(host, content) => self.wake(host, content),
            SimEvent::SchedulerTick(number) => self.scheduler_tick(number),
            SimEvent::SchedulerCatchUp(number) => self.scheduler_catch_up(number),
            SimEvent::OpenSession(host, number) => self.connect_to_scheduler(host, number),
            SimEvent::ToScheduler(session, message) => self.scheduler_receives(session, *message),
            SimEvent::FromScheduler(session, message) => self.node_receives(session, *message),
            SimEvent::Subscribe {
                child,
                parent,
                content,
            } => self.subscribed(child, parent, content),
            SimEvent::Frame(host, content) => self.frame(host, content, false),
            SimEvent::FrameArrived(child, content, frame) => {
                self.deliver_frame(child, content, frame)
            }
            SimEvent::Ended(child, parent, content, failure) => {
                self.stream_ended(child, parent, content, failure);
            }
            SimEvent::RequestArrived(id) => self.request_arrived(id),
            SimEvent::Answered(id) => self.answered(id),
            SimEvent::Refused(id, end) => self.end_exchange(id, end),
            SimEvent::UploadTimer(host) => self.upload_timer(host),
            SimEvent::Written(id, piece) => self.written(id, piece),
            SimEvent::ReadAnswered(id) => self.read_answered(id),
            SimEvent::ProbeAnswered(host, content, number) => {
                self.probe_answered(host, content, number)
            }
            SimEvent::Restored(host, content, pieces) => self.restored(host, content, &pieces),
            SimEvent::Input(host, input) => {
                self.todo.push_back(SimPendingWork::Input(host, *input))
            }
            SimEvent::Fault(failing) => self.fail(failing),
        }
    }

    fn carry_out(&mut self, todo: SimPendingWork) {
        match todo {
            SimPendingWork::Task(host, content, action) => self.do_task(host, content, action),
            SimPendingWork::Window(host, content) => drop(self.follow_window(host, content)),
            SimPendingWork::Session(host, output) => self.do_session(host, output),
            SimPendingWork::Input(host, input) if self.is_frozen(host) => {
                let thaw = self.nodes[host as usize].frozen_until;
                self.queue.at(thaw, SimEvent::Input(host, Box::new(input)));
            }
            SimPendingWork::Input(host, input) => {
                let outputs = self.nodes[host as usize].sessions.apply(input);
                let todo = outputs
                    .into_iter()
                    .map(|output| SimPendingWork::Session(host, output));
                self.todo.extend(todo);
            }
        }
    }

    /// Passes an event to a host's task.
    pub(crate) fn task_event(&mut self, host: u32, content: ContentId, event: TaskEvent) {
        self.catch_up(host, content);
        let now = self.queue.now;
        let Some(download) = self.nodes[host as usize].downloads.get_mut(&content) else {
            return;
        };
        let clock = download.clock(now);
        let actions = download.task.apply(clock, event);
        self.task_decided(host, content, actions);
        self.offer_pieces_with_states(host, content);
    }

    /// Queues a task's actions and updates its timer.
    pub(crate) fn task_decided(
        &mut self,
        host: u32,
        content: ContentId,
        actions: Vec<DownloadAction>,
    ) {
        let now = self.queue.now;
        let Some(download) = self.nodes[host as usize].downloads.get_mut(&content) else {
            return;
        };
        if let Some(wake) = download.task.wake_at() {
            let wake = (download.began + nanos(wake)).max(now + 1);
            if wake < download.wake {
                download.wake = wake;
                self.queue.at(wake, SimEvent::Wake(host, content));
            }
        }
        // When the timer is due, a busy parent can be asked again.
        let saturated_until = if !self.plan.has_windows && download.task.is_saturated() {
            download.wake
        } else {
            0
        };
        if let Some(inbox) = self.contents[usize::from(content)]
            .inboxes
            .get_mut(host as usize)
        {
            inbox.saturated_until = saturated_until;
        }
        let todo = actions.into_iter();
        self.todo
            .extend(todo.map(|action| SimPendingWork::Task(host, content, action)));
        if self.is_window(host, content) {
            self.todo.push_back(SimPendingWork::Window(host, content));
        }
    }

    /// Fires the download's timer. Superseded timers are ignored.
    fn wake(&mut self, host: u32, content: ContentId) {
        let now = self.queue.now;
        if let Some(download) = self.nodes[host as usize].downloads.get_mut(&content)
            && download.wake <= now
        {
            download.wake = Time::MAX;
            self.task_event(host, content, TaskEvent::Tick);
        }
    }

    pub(crate) fn latency(&self, one: u32, other: u32) -> Time {
        if self.plan.latency.0 == self.plan.latency.1 {
            return self.plan.latency.0;
        }
        let zone = |host: u32| self.nodes[host as usize].zone;
        if zone(one) == zone(other) {
            self.plan.latency.0
        } else {
            self.plan.latency.1
        }
    }

    pub(crate) fn is_gone(&self, host: u32) -> bool {
        self.nodes[host as usize].gone.is_some()
    }

    pub(crate) fn departure_of(&self, host: u32) -> Option<SimDeparture> {
        self.nodes[host as usize].gone
    }

    /// The number of the host with this name; hosts are named by their number.
    pub(crate) fn number_of(&self, id: &darner_proto::id::HostId) -> Option<u32> {
        let (_, number) = id.as_str().rsplit_once('-')?;
        number.parse().ok()
    }

    pub(crate) fn content_of(&self, task: &darner_proto::id::TaskId) -> Option<ContentId> {
        let at = self.contents.iter().position(|one| one.task == *task)?;
        ContentId::try_from(at).ok()
    }

    /// The tick interval, the same as in the mirror's driver.
    pub(crate) const TICK: Time = Duration::from_millis(100).as_nanos() as Time;
}
