//! Cluster membership without a manager: the nodes tell each other which members are alive, and so
//! agree on the keepers, which act as schedulers.
//!
//! [`members`] is the protocol, SWIM, without any I/O. [`client`] sends its packets over mutual TLS
//! to the pieces listeners of other members, and [`join`] finds the first members. This file drives
//! them. The owner of the pieces listener passes the packets that it receives to
//! [`GossipHandle::receive`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_proto::gossip::{Member, MemberDetails};
use darner_proto::id::HostId;
use darner_service::beat;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::{PeerCaller, ProcessIdentity};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

mod client;
mod join;
pub mod members;
mod metrics;
mod node;

use client::{ExchangeError, GossipClient, GossipReply};
pub use join::MemberSource;
use members::{GossipAction, GossipEvent, SwimMembers};
pub use metrics::GossipMetrics;

/// Inputs that wait for the driver. Beyond it, packets are refused.
const MAX_INPUTS: usize = 1024;
/// Packets in flight. More are dropped; the protocol tolerates lost packets.
const MAX_IN_FLIGHT: usize = 64;
/// How long a request waits for the driver.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long shutdown waits until other members know that this one leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// This process as a member. Clones share it.
#[derive(Debug, Clone)]
pub struct GossipHandle {
    inputs: mpsc::Sender<GossipInput>,
    keepers: watch::Receiver<Vec<Arc<Member>>>,
    problem: Arc<Mutex<Option<String>>>,
}

#[derive(Debug)]
enum GossipInput {
    /// A member sent a packet and waits for packets in return. The sender is `None` if it is not
    /// authenticated.
    Request(Option<HostId>, Bytes, oneshot::Sender<Vec<Bytes>>),
    /// A request for the live members.
    Listing(oneshot::Sender<Vec<Arc<Member>>>),
    /// A member replied to a packet.
    Answered(Arc<Member>, GossipReply),
    /// Connections to the member are refused or time out.
    Unreachable(Arc<Member>),
    /// The members that another member lists, itself first.
    Introduced(Vec<Arc<Member>>),
    /// This process has another address.
    Moved(String),
}

/// How this process joins the membership.
#[derive(Debug, Clone)]
pub struct GossipOptions {
    /// The node id of this process.
    pub id: HostId,
    /// The address of its pieces listener, and its role.
    pub details: MemberDetails,
    /// `host:port` of pieces listeners to join through; a name may have many addresses.
    pub join: Vec<String>,
    /// A Kubernetes service of which all members are endpoints.
    pub service: Option<Arc<dyn MemberSource>>,
}

impl GossipHandle {
    /// Joins the other members, and leaves them when the process drains.
    pub fn start(
        options: GossipOptions,
        identity: &ProcessIdentity,
        metrics: GossipMetrics,
        shutdown: &ProcessShutdown,
    ) -> Self {
        let (inputs, incoming) = mpsc::channel(MAX_INPUTS);
        let (now, epoch) = (beat::epoch().elapsed(), now_ms());
        let me = Member {
            id: options.id,
            generation: epoch,
            details: Some(options.details),
        };
        let members = SwimMembers::new(
            now,
            me,
            epoch.saturating_sub(now.as_millis() as u64),
            random(),
        );
        metrics.members(members.count());
        let (published, keepers) = watch::channel(members.keepers().to_vec());
        let gossip = Self {
            inputs,
            keepers,
            problem: Arc::default(),
        };
        let driver = GossipDriver {
            members,
            client: GossipClient::new(identity, metrics.clone()),
            in_flight: JoinSet::new(),
            published,
            metrics,
            shutdown: shutdown.clone(),
        };
        let joining = join::MemberDiscovery {
            addresses: options.join,
            service: options.service,
            client: driver.client.clone(),
            gossip: gossip.clone(),
        };
        shutdown.spawn(driver.run(incoming));
        let task_shutdown = shutdown.clone();
        shutdown.spawn(async move {
            tokio::select! {
                () = joining.run() => {}
                () = task_shutdown.draining() => {}
            }
        });
        gossip
    }

    /// The keepers, sorted by id, and every change of them.
    pub fn keepers(&self) -> watch::Receiver<Vec<Arc<Member>>> {
        self.keepers.clone()
    }

    /// Handles a packet of `from` and returns the packets for it; `None` when overloaded.
    pub async fn receive(&self, from: &PeerCaller, packet: Bytes) -> Option<Bytes> {
        let (answer, answered) = oneshot::channel();
        let input = GossipInput::Request(client::authenticated(from), packet, answer);
        self.inputs.try_send(input).ok()?;
        let packets = reply_with_timeout(answered).await?;
        Some(client::framed(&packets))
    }

    /// The live members in the wire format, this process first.
    pub async fn listing(&self) -> Option<Bytes> {
        Some(client::listed(&self.live().await?))
    }

    /// The live members, this process first.
    pub async fn live(&self) -> Option<Vec<Arc<Member>>> {
        let (answer, answered) = oneshot::channel();
        self.inputs.try_send(GossipInput::Listing(answer)).ok()?;
        reply_with_timeout(answered).await
    }

    /// Why this process has found no other member, though it is configured to join some.
    pub fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    /// Logs it once, when it begins.
    fn set_problem(&self, why: Option<String>) {
        let mut problem = self.problem.lock();
        if problem.is_none()
            && let Some(why) = &why
        {
            tracing::warn!(
                why,
                "no other member found; this node works alone and keeps trying"
            );
        }
        *problem = why.map(|why| format!("no other member found: {why}"));
    }

    /// Announces another address of this process's pieces listener.
    pub async fn move_to(&self, address: String) {
        // The driver stops only with the process.
        let _ = self.inputs.send(GossipInput::Moved(address)).await;
    }

    async fn introduce(&self, members: Vec<Arc<Member>>) {
        // The driver stops only with the process.
        let _ = self.inputs.send(GossipInput::Introduced(members)).await;
    }
}

async fn reply_with_timeout<T>(answered: oneshot::Receiver<T>) -> Option<T> {
    timeout(DRIVER_TIMEOUT, answered).await.ok()?.ok()
}

struct GossipDriver {
    members: SwimMembers,
    client: GossipClient,
    in_flight: JoinSet<Option<GossipInput>>,
    published: watch::Sender<Vec<Arc<Member>>>,
    metrics: GossipMetrics,
    shutdown: ProcessShutdown,
}

impl GossipDriver {
    async fn run(mut self, mut incoming: mpsc::Receiver<GossipInput>) {
        loop {
            let due = self.members.next_due().map(|due| beat::epoch() + due);
            tokio::select! {
                () = self.shutdown.draining() => break,
                Some(input) = incoming.recv() => self.handle(input),
                Some(outcome) = self.in_flight.join_next() => {
                    if let Ok(Some(input)) = outcome {
                        self.handle(input);
                    }
                }
                () = until(due) => self.apply(GossipEvent::Tick { unix_ms: now_ms() }, None),
            }
        }
        self.leave().await;
    }

    fn handle(&mut self, input: GossipInput) {
        match input {
            GossipInput::Request(from, packet, answer) => {
                let mut packets = Vec::new();
                let event = GossipEvent::Packet {
                    from: from.clone(),
                    packet,
                };
                match from {
                    Some(from) => self.apply(event, Some((&from, &mut packets))),
                    // The sender is not authenticated: replies go out as ordinary packets, not in
                    // this response.
                    None => self.apply(event, None),
                }
                // The request may have timed out.
                let _ = answer.send(packets);
            }
            GossipInput::Listing(answer) => {
                let _ = answer.send(self.members.live().cloned().collect());
            }
            GossipInput::Answered(member, GossipReply { from, packets }) => {
                self.apply(GossipEvent::Answered(member), None);
                for packet in packets {
                    let from = from.clone();
                    self.apply(GossipEvent::Packet { from, packet }, None);
                }
            }
            GossipInput::Unreachable(member) => self.apply(GossipEvent::Unreachable(member), None),
            GossipInput::Moved(address) => self.apply(GossipEvent::Moved(address), None),
            GossipInput::Introduced(members) => self.apply(GossipEvent::Introduced(members), None),
        }
    }

    /// Applies an event and carries out its actions. Packets for the member in `waiting` become its
    /// response.
    fn apply(&mut self, event: GossipEvent, mut waiting: Option<(&HostId, &mut Vec<Bytes>)>) {
        let actions = self.members.apply(beat::epoch().elapsed(), event);
        for action in actions {
            match action {
                GossipAction::Send { to, packet } => match &mut waiting {
                    Some((from, packets)) if to.id == **from => packets.push(packet),
                    _ => self.send(to, packet),
                },
                GossipAction::Keepers(keepers) => {
                    tracing::info!(
                        members = self.members.count(),
                        keepers = keepers.len(),
                        "the keepers have changed"
                    );
                    self.published.send_replace(keepers);
                }
            }
        }
        self.metrics.members(self.members.count());
        self.metrics.refused(self.members.refused());
    }

    fn send(&mut self, to: Arc<Member>, packet: Bytes) {
        if self.in_flight.len() >= MAX_IN_FLIGHT {
            return;
        }
        let client = self.client.clone();
        self.in_flight.spawn(async move {
            match client.exchange(&to, packet).await {
                Ok(answer) => Some(GossipInput::Answered(to, answer)),
                Err(ExchangeError::Unreachable) => Some(GossipInput::Unreachable(to)),
                Err(error) => {
                    tracing::trace!(member = %to.id, %error, "a membership packet was lost");
                    None
                }
            }
        });
    }

    async fn leave(mut self) {
        self.in_flight.shutdown().await;
        let now = beat::epoch().elapsed();
        for action in self.members.apply(now, GossipEvent::Leave) {
            if let GossipAction::Send { to, packet } = action {
                self.send(to, packet);
            }
        }
        let _ = timeout(LEAVE_TIMEOUT, self.in_flight.join_all()).await;
    }
}

/// Sleeps until `due`; never completes for `None`.
async fn until(due: Option<Instant>) {
    match due {
        Some(due) => sleep_until(due).await,
        None => std::future::pending().await,
    }
}

/// Makes members choose differently. No secret depends on it.
fn random() -> u64 {
    if let Some(host) = darner_service::simulation::host() {
        return host.random();
    }
    let mut bytes = [0; 8];
    match aws_lc_rs::rand::fill(&mut bytes) {
        Ok(()) => u64::from_be_bytes(bytes),
        Err(_) => now_ms(),
    }
}

/// Sleeps for `about` plus up to as much again.
async fn pause(about: Duration) {
    let share = (random() % 1000) as f64 / 1000.0;
    sleep(about + about.mul_f64(share)).await;
}
