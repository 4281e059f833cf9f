//! Moves messages between the nodes' streams and the state machine. No decision is made here.
//!
//! One task owns the state. Each stream has a reader, which feeds the state's input queue and is
//! slowed down when that is full, and an outgoing queue, on which the driver never waits: a node
//! that does not read its messages is disconnected.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use darner_proto::id::TaskId;
use darner_proto::scheduler::NodeMessage;
use darner_proto::wire::scheduler_server::Scheduler as SchedulerRpc;
use darner_proto::wire::swarms_server::Swarms as SwarmsRpc;
use darner_proto::{timeouts, wire};
use darner_proto_reports::swarms::Swarms;
use darner_service::beat;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::own_address::{CallerAddresses, ColocatedRoles};
use darner_service_identity::{PeerCaller, PeerRole};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::metrics::SchedulerMetrics;
use crate::swarm::{
    CATCH_UP_DELAY, CloseReason, SchedulerAction, SchedulerEvent, SchedulerState, SessionId, TICK,
};

/// Messages from nodes that the state has not processed yet; when it is full, the streams wait.
const EVENTS: usize = 4096;
/// Messages queued for one node. The longest burst follows a reconnect: one message for each task
/// of the node, and a few hundred `Ask`s.
const OUTGOING: usize = 2048;
/// A node of a later version may send a few messages that this version cannot read; one that sends
/// more is disconnected.
const MAX_UNREADABLE: u32 = 100;

type MessageQueue = mpsc::Sender<Result<wire::SchedulerMessage, Status>>;

/// What the driver task is sent.
#[derive(Debug)]
enum DriverInput {
    Opened(SessionId, NodeStream),
    /// A message, and when it was received.
    Message(SessionId, NodeMessage, Instant),
    Closed(SessionId),
    /// Show one task, or all.
    View(Option<TaskId>, oneshot::Sender<Swarms>),
}

#[derive(Debug)]
struct NodeStream {
    outgoing: MessageQueue,
    addresses: CallerAddresses,
    stop: CancellationToken,
}

#[derive(Debug, Clone)]
pub struct SchedulerService {
    incoming: mpsc::Sender<DriverInput>,
    next_session: Arc<AtomicU64>,
    pub(crate) colocated: ColocatedRoles,
    metrics: SchedulerMetrics,
    shutdown: ProcessShutdown,
}

impl SchedulerService {
    /// Starts the driver task for `swarm`.
    pub(crate) fn start(
        swarm: SchedulerState,
        metrics: SchedulerMetrics,
        shutdown: &ProcessShutdown,
    ) -> Self {
        let (incoming, received) = mpsc::channel(EVENTS);
        let driver = SchedulerDriver {
            swarm,
            started: Instant::now(),
            sessions: HashMap::new(),
            metrics: metrics.clone(),
            lag: Duration::ZERO,
        };
        shutdown.spawn(driver.run(received, shutdown.clone()));
        Self {
            incoming,
            next_session: Arc::new(AtomicU64::new(1)),
            colocated: ColocatedRoles::default(),
            metrics,
            shutdown: shutdown.clone(),
        }
    }
}

#[tonic::async_trait]
impl SchedulerRpc for SchedulerService {
    type AttendStream = ReceiverStream<Result<wire::SchedulerMessage, Status>>;

    async fn attend(
        &self,
        request: Request<Streaming<wire::NodeMessage>>,
    ) -> Result<Response<Self::AttendStream>, Status> {
        if self.shutdown.is_draining() {
            return Err(Status::unavailable("the scheduler is stopping"));
        }
        let caller = PeerCaller::of(&request);
        caller.require(PeerRole::NODES)?;
        let addresses = self.colocated.for_caller_of(&request);
        let mut messages = request.into_inner();
        let hello = tokio::time::timeout(timeouts::HELLO, messages.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no Hello was received within 5 s"))??
            .ok_or_else(|| Status::invalid_argument("the stream ended before its Hello"))?;
        let hello = NodeMessage::try_from(hello)
            .map_err(|invalid| Status::failed_precondition(invalid.to_string()))?;
        let NodeMessage::Hello { host, .. } = &hello else {
            return Err(Status::invalid_argument("the first message is not Hello"));
        };
        caller.require_host(host)?;
        let session = SessionId(self.next_session.fetch_add(1, Ordering::Relaxed));
        let (outgoing, queue) = mpsc::channel(OUTGOING);
        let stop = self.shutdown.cancellation().child_token();
        let opened = NodeStream {
            outgoing,
            addresses,
            stop: stop.clone(),
        };
        let stopping = |_| Status::unavailable("the scheduler is stopping");
        self.incoming
            .send(DriverInput::Opened(session, opened))
            .await
            .map_err(stopping)?;
        self.metrics.received();
        self.incoming
            .send(DriverInput::Message(session, hello, Instant::now()))
            .await
            .map_err(stopping)?;
        let (incoming, metrics) = (self.incoming.clone(), self.metrics.clone());
        self.shutdown.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = read(session, messages, &incoming, &metrics) => {}
            }
            // The driver ends only with the process.
            let _ = incoming.send(DriverInput::Closed(session)).await;
        });
        Ok(Response::new(ReceiverStream::new(queue)))
    }
}

#[tonic::async_trait]
impl SwarmsRpc for SchedulerService {
    async fn look(
        &self,
        request: Request<wire::SwarmsRequest>,
    ) -> Result<Response<wire::SwarmsReply>, Status> {
        PeerCaller::of(&request).require(PeerRole::MANAGER)?;
        let task = request.into_inner().task;
        let task = if task.is_empty() {
            None
        } else {
            Some(TaskId::from_wire(&task)?)
        };
        let stopping = || Status::unavailable("the scheduler is stopping");
        let (reply, swarms) = oneshot::channel();
        let sent = self.incoming.send(DriverInput::View(task, reply)).await;
        sent.map_err(|_| stopping())?;
        let swarms = swarms.await.map_err(|_| stopping())?;
        Ok(Response::new((&swarms).into()))
    }
}

/// Forwards a node's messages to the driver until the stream ends.
async fn read(
    session: SessionId,
    mut messages: Streaming<wire::NodeMessage>,
    incoming: &mpsc::Sender<DriverInput>,
    metrics: &SchedulerMetrics,
) {
    let mut unreadable = 0;
    loop {
        let message = match messages.message().await {
            Ok(Some(message)) => message,
            Ok(None) => return,
            Err(status) => {
                tracing::debug!(session = session.0, error = %status.message(), "a node's stream failed");
                return;
            }
        };
        metrics.received();
        let message = match NodeMessage::try_from(message) {
            Ok(message) => message,
            Err(invalid) => {
                tracing::debug!(session = session.0, error = %invalid, "ignoring a message that this version cannot read");
                unreadable += 1;
                if unreadable >= MAX_UNREADABLE {
                    return;
                }
                continue;
            }
        };
        let received = DriverInput::Message(session, message, Instant::now());
        if incoming.send(received).await.is_err() {
            return;
        }
    }
}

struct SchedulerDriver {
    swarm: SchedulerState,
    started: Instant,
    sessions: HashMap<SessionId, NodeStream>,
    metrics: SchedulerMetrics,
    /// The longest time that a message has waited in the queue since the last tick.
    lag: Duration,
}

impl SchedulerDriver {
    async fn run(mut self, mut incoming: mpsc::Receiver<DriverInput>, shutdown: ProcessShutdown) {
        let mut tick = std::pin::pin!(beat::sleep_within(TICK));
        let mut was_idle = true;
        loop {
            let is_idle = self.swarm.is_idle();
            if is_idle {
                // Ticks are too rare to keep the metrics current.
                self.metrics.set_totals(self.swarm.totals());
            } else if was_idle {
                tick.as_mut().reset(beat::within(TICK));
            }
            was_idle = is_idle;
            let event = tokio::select! {
                () = shutdown.draining() => break,
                () = &mut tick => {
                    self.metrics.set_totals(self.swarm.totals());
                    let lag = std::mem::take(&mut self.lag);
                    self.apply(SchedulerEvent::Lagged(lag));
                    self.apply(SchedulerEvent::Tick);
                    tick.as_mut().reset(beat::within(self.swarm.tick_interval()));
                    continue;
                }
                () = tokio::time::sleep(CATCH_UP_DELAY), if self.swarm.is_behind() => SchedulerEvent::CatchUp,
                received = incoming.recv() => match received {
                    Some(DriverInput::Opened(session, opened)) => {
                        self.sessions.insert(session, opened);
                        continue;
                    }
                    Some(DriverInput::Message(session, message, received)) => {
                        self.lag = self.lag.max(received.elapsed());
                        SchedulerEvent::Message(session, message)
                    }
                    Some(DriverInput::Closed(session)) => SchedulerEvent::Closed(session),
                    Some(DriverInput::View(task, reply)) => {
                        let swarms = match task {
                            Some(task) => self.swarm.view_of(&task),
                            None => self.swarm.view(),
                        };
                        // The manager may have hung up.
                        let _ = reply.send(swarms);
                        continue;
                    }
                    None => break,
                },
            };
            self.apply(event);
        }
        let sessions: Vec<_> = self.sessions.keys().copied().collect();
        for session in sessions {
            self.close(session, Status::unavailable("the scheduler is stopping"));
        }
    }

    /// Applies an event, and the events that follow from carrying out its actions.
    fn apply(&mut self, event: SchedulerEvent) {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            match &event {
                // Received before this side closed the session.
                SchedulerEvent::Message(session, _) if !self.sessions.contains_key(session) => {
                    continue;
                }
                SchedulerEvent::Closed(session) => drop(self.sessions.remove(session)),
                SchedulerEvent::Message(..)
                | SchedulerEvent::Lagged(_)
                | SchedulerEvent::CatchUp
                | SchedulerEvent::Tick => {}
            }
            let decision_start = Instant::now();
            let actions = self.swarm.apply(self.started.elapsed(), event);
            self.metrics.decided(decision_start.elapsed());
            for action in actions {
                events.extend(self.execute(action));
            }
        }
    }

    /// Carries out one action. Returns an event if the node cannot be reached.
    fn execute(&mut self, action: SchedulerAction) -> Option<SchedulerEvent> {
        match action {
            SchedulerAction::Send(session, mut message) => {
                let stream = self.sessions.get(&session)?;
                stream.addresses.apply(message.hosts_mut());
                let sent = stream
                    .outgoing
                    .try_send(Ok(wire::SchedulerMessage::from(&message)));
                if sent.is_ok() {
                    self.metrics.sent();
                    return None;
                }
                self.metrics.closed("stuck");
                let status = Status::resource_exhausted("the node does not read its messages");
                self.close(session, status);
                return Some(SchedulerEvent::Closed(session));
            }
            SchedulerAction::Close(session, reason) => {
                let (label, status) = explain(reason);
                self.metrics.closed(label);
                tracing::info!(
                    session = session.0,
                    reason = label,
                    "closing a node's session"
                );
                self.close(session, status);
            }
            SchedulerAction::Count(counted) => self.metrics.counted(counted),
        }
        None
    }

    fn close(&mut self, session: SessionId, status: Status) {
        if let Some(stream) = self.sessions.remove(&session) {
            // There is no room for the reason when the queue is full; the node then only sees the
            // stream end.
            let _ = stream.outgoing.try_send(Err(status));
            stream.stop.cancel();
        }
    }
}

/// The reason as a metric's label, and as the status that the node gets.
fn explain(reason: CloseReason) -> (&'static str, Status) {
    match reason {
        CloseReason::Protocol => (
            "protocol",
            Status::invalid_argument("a session begins with exactly one Hello"),
        ),
        CloseReason::NotANode => (
            "not_a_node",
            Status::permission_denied("only mirrors and seeds may connect to a scheduler"),
        ),
        CloseReason::Full => (
            "full",
            Status::resource_exhausted("this scheduler has reached its limit of nodes"),
        ),
        CloseReason::Superseded(by) => (
            "superseded",
            Status::aborted(format!(
                "a process at {by} has connected with the same node id: give each machine its own [node] id and data directory"
            )),
        ),
        CloseReason::Silent => (
            "silent",
            Status::deadline_exceeded("the node sent nothing for 5 s"),
        ),
        CloseReason::Flooding => (
            "flooding",
            Status::resource_exhausted("the node sends more messages than its tasks account for"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::id::{Host, Role};
    use darner_service::metrics::MetricsRegistry;

    use super::*;
    use crate::swarm::SchedulerOptions;

    #[test]
    fn a_node_that_does_not_take_its_messages_is_disconnected_and_forgotten() {
        let options = SchedulerOptions {
            scheduler: "scheduler".parse().unwrap(),
            settle: Duration::ZERO,
            first_lease: 1,
        };
        let mut driver = SchedulerDriver {
            swarm: SchedulerState::new(Duration::ZERO, options),
            started: Instant::now(),
            sessions: HashMap::new(),
            metrics: SchedulerMetrics::new(&MetricsRegistry::default()),
            lag: Duration::ZERO,
        };
        let session = SessionId(1);
        // There is room for the `Welcome` message, but not for `Members`, which follows.
        let (outgoing, mut queue) = mpsc::channel(1);
        let stop = CancellationToken::new();
        let stream = NodeStream {
            outgoing,
            addresses: CallerAddresses::default(),
            stop: stop.clone(),
        };
        driver.sessions.insert(session, stream);
        let hello = NodeMessage::hello(Host {
            id: "m-1".parse().unwrap(),
            address: "m-1:7421".to_owned(),
            role: Role::Mirror,
            labels: std::collections::BTreeMap::new(),
            signing_key: None,
            upload_slots: 8,
        });
        driver.apply(SchedulerEvent::Message(session, hello));
        assert!(stop.is_cancelled());
        assert_eq!(driver.swarm.totals().mirrors, 0);
        assert!(matches!(queue.try_recv(), Ok(Ok(_))));
        assert!(matches!(
            queue.try_recv(),
            Err(mpsc::error::TryRecvError::Disconnected)
        ));
    }
}
