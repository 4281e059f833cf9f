//! Simulated nodes, each with its own connection and session to the scheduler.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_proto::digest::Digest;
use darner_proto::id::{Host, Role, SigningKey, TaskId};
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Join, NodeMessage, Outcome, Progress};
use darner_proto::wire;
use darner_proto::wire::scheduler_client::SchedulerClient;
use darner_proto::wire::scheduler_message::Body;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use crate::scheduler::Scheduler;
use crate::{PIECES, Shape};

/// The capacity of a node's send queue.
const SEND_QUEUE: usize = 64;
/// The number of connections opened concurrently.
const CONNECT_BATCH: usize = 64;
const HEARTBEAT: Duration = Duration::from_secs(1);
/// The number of hosts that send before waiting for the scheduler to catch up.
const SEND_BATCH: usize = 256;
/// Keys per inventory message.
const INVENTORY_CHUNK: usize = 512;

/// All nodes.
pub(crate) struct Fleet {
    shape: Shape,
    nodes: Vec<Node>,
    counts: Arc<Counts>,
    next_selection: usize,
    running: JoinSet<()>,
}

struct Node {
    outgoing: mpsc::Sender<wire::NodeMessage>,
    pieces: u32,
    inbox: Arc<Mutex<FleetNodeInbox>>,
}

/// When a node's pending join was sent.
#[derive(Default)]
struct FleetNodeInbox {
    join_sent_at: Option<Instant>,
}

#[derive(Default)]
struct Counts {
    answered: AtomicU64,
    sent: AtomicU64,
    latencies: Mutex<Vec<Duration>>,
}

pub(crate) struct Latencies(Vec<Duration>);

impl Latencies {
    /// Prints p50, p99 and the longest.
    pub(crate) fn print(&self, what: &str) {
        let at = |share: usize| {
            let last = self.0.len().saturating_sub(1);
            self.0
                .get(last * share / 1000)
                .map_or(0.0, |one| one.as_secs_f64() * 1000.0)
        };
        println!(
            "{what}: p50 {:.2} ms, p99 {:.2} ms, max {:.2} ms",
            at(500),
            at(990),
            at(1000)
        );
    }
}

/// The key of a blob that all hosts hold and none downloads.
fn held_key(number: usize) -> Digest {
    Digest::sha256(format!("held {number}").as_bytes())
}

fn task(number: usize) -> TaskId {
    Digest::sha256(format!("task {number}").as_bytes())
}

impl Fleet {
    /// Connects all hosts.
    pub(crate) async fn open_session(url: String, shape: Shape) -> Result<Self> {
        let counts = Arc::new(Counts::default());
        let mut fleet = Self {
            shape,
            nodes: Vec::new(),
            counts: counts.clone(),
            next_selection: 0,
            running: JoinSet::new(),
        };
        let mut number = 0;
        while number < shape.hosts {
            let batch = number..(number + CONNECT_BATCH).min(shape.hosts);
            number = batch.end;
            let opening = batch.map(|number| open(&url, number, counts.clone()));
            for opened in futures_util::future::try_join_all(opening).await? {
                let (node, receiving, heartbeats) = opened;
                fleet.nodes.push(node);
                fleet.running.spawn(receiving);
                fleet.running.spawn(heartbeats);
            }
        }
        Ok(fleet)
    }

    async fn send(&self, node: usize, message: &NodeMessage) -> Result<()> {
        self.counts.sent.fetch_add(1, Ordering::Relaxed);
        let sent = self.nodes[node].outgoing.send(message.into()).await;
        sent.context("the scheduler has ended a session")
    }

    /// Sends in batches, so that no heartbeat queues behind the messages of all hosts.
    async fn pace(&self, node: usize, scheduler: &Scheduler) -> Result<()> {
        if node.is_multiple_of(SEND_BATCH) {
            self.settle(scheduler).await?;
        }
        Ok(())
    }

    /// Every host announces the same inventory.
    pub(crate) async fn list_held(
        &self,
        contents: Range<usize>,
        scheduler: &Scheduler,
    ) -> Result<()> {
        let keys: Vec<_> = contents.map(held_key).collect();
        for node in 0..self.nodes.len() {
            self.pace(node, scheduler).await?;
            for part in keys.chunks(INVENTORY_CHUNK) {
                let keys = part.to_vec();
                let listed = false;
                self.send(node, &NodeMessage::Inventory { keys, listed })
                    .await?;
            }
            let keys = Vec::new();
            self.send(node, &NodeMessage::Inventory { keys, listed: true })
                .await?;
        }
        Ok(())
    }

    /// Gives each task one complete holder, so that no host gets an upstream lease. The holder
    /// never downloads that task: its downloaders are `tasks` apart in every round.
    pub(crate) async fn hold_tasks(&self) -> Result<()> {
        for number in 0..self.shape.tasks {
            let holder = (number + self.shape.tasks / 2) % self.nodes.len();
            let keys = vec![task(number)];
            self.send(holder, &NodeMessage::Inventory { keys, listed: true })
                .await?;
        }
        Ok(())
    }

    fn task_of(&self, node: usize, round: usize) -> usize {
        (node + round * self.shape.tasks / 11) % self.shape.tasks
    }

    /// Every host joins a task, another one in every round.
    pub(crate) async fn join_all(&self, round: usize, scheduler: &Scheduler) -> Result<()> {
        for node in 0..self.nodes.len() {
            self.pace(node, scheduler).await?;
            self.join(node, self.task_of(node, round), 0).await?;
        }
        Ok(())
    }

    /// Every host leaves its task of that round.
    pub(crate) async fn leave_all(&self, round: usize, scheduler: &Scheduler) -> Result<()> {
        for node in 0..self.nodes.len() {
            self.pace(node, scheduler).await?;
            let task = task(self.task_of(node, round));
            let outcome = Outcome::Abandoned;
            self.send(node, &NodeMessage::Leave { task, outcome })
                .await?;
        }
        Ok(())
    }

    async fn join(&self, node: usize, number: usize, pieces: u32) -> Result<()> {
        let mut held = PieceSet::empty(PIECES);
        held.insert_range(0..pieces);
        let join = Join {
            task: task(number),
            size: u64::from(PIECES) << 20,
            repositories: Vec::new(),
            held,
            lease: None,
            window: None,
        };
        self.send(node, &NodeMessage::Join(join)).await
    }

    /// Each of `hosts` reports `run` more pieces. Returns the total number of pieces reported.
    pub(crate) async fn complete(&mut self, hosts: Range<u64>, run: u32) -> Result<u64> {
        let mut reported = 0;
        for node in hosts {
            let node = usize::try_from(node)?;
            let number = node % self.shape.tasks;
            let pieces = self.nodes[node].pieces;
            if pieces + run > PIECES {
                // The node starts over as if it were a new host.
                self.nodes[node].pieces = 0;
                let leave = NodeMessage::Leave {
                    task: task(number),
                    outcome: Outcome::Abandoned,
                };
                self.send(node, &leave).await?;
                self.join(node, number, 0).await?;
                continue;
            }
            let progress = Progress {
                task: task(number),
                gained: vec![pieces..pieces + run],
                upstream_bytes: 0,
                upstream_ranges: None,
                queued: false,
                wait: None,
                is_complaint: false,
                window: None,
                stuck_at: None,
            };
            self.send(node, &NodeMessage::Progress(progress)).await?;
            self.nodes[node].pieces += run;
            reported += u64::from(run);
        }
        Ok(reported)
    }

    /// `count` hosts leave their task and rejoin it, and each is assigned new parents.
    pub(crate) async fn select(&mut self, count: u64) -> Result<()> {
        for _ in 0..count {
            self.next_selection = (self.next_selection + 7919) % self.nodes.len();
            let node = self.next_selection;
            let number = node % self.shape.tasks;
            let leave = NodeMessage::Leave {
                task: task(number),
                outcome: Outcome::Abandoned,
            };
            self.send(node, &leave).await?;
            self.nodes[node].inbox.lock().join_sent_at = Some(Instant::now());
            self.join(node, number, self.nodes[node].pieces).await?;
        }
        Ok(())
    }

    /// Waits until the scheduler has received all messages sent so far.
    pub(crate) async fn settle(&self, scheduler: &Scheduler) -> Result<()> {
        let sent = self.counts.sent.load(Ordering::Relaxed) as f64;
        let started = Instant::now();
        while scheduler.received_messages().await? < sent {
            ensure!(
                started.elapsed() < Duration::from_secs(60),
                "the scheduler has not received all messages after a minute"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// The number of parent assignments received so far.
    pub(crate) fn answered(&self) -> u64 {
        self.counts.answered.load(Ordering::Relaxed)
    }

    /// The response times since the last call.
    pub(crate) fn take_latencies(&self) -> Option<Latencies> {
        let mut all = std::mem::take(&mut *self.counts.latencies.lock());
        all.sort_unstable();
        Some(Latencies(all))
    }
}

async fn open(
    url: &str,
    number: usize,
    counts: Arc<Counts>,
) -> Result<(
    Node,
    impl Future<Output = ()> + use<>,
    impl Future<Output = ()> + use<>,
)> {
    let channel = Endpoint::from_shared(url.to_owned())?.tcp_nodelay(true);
    let channel = channel.connect().await.context("connecting")?;
    let mut client = SchedulerClient::new(channel);
    let (outgoing, queue) = mpsc::channel(SEND_QUEUE);
    outgoing
        .send((&NodeMessage::hello(host(number)?)).into())
        .await?;
    counts.sent.fetch_add(1, Ordering::Relaxed);
    let mut incoming = client
        .attend(ReceiverStream::new(queue))
        .await?
        .into_inner();
    let inbox: Arc<Mutex<FleetNodeInbox>> = Arc::default();
    let (reader_inbox, reader_counts) = (inbox.clone(), counts.clone());
    let receiving = async move {
        while let Ok(Some(message)) = incoming.message().await {
            let Some(Body::Parents(_)) = message.body else {
                continue;
            };
            reader_counts.answered.fetch_add(1, Ordering::Relaxed);
            let mut inbox = reader_inbox.lock();
            if let Some(since) = inbox.join_sent_at.take() {
                reader_counts.latencies.lock().push(since.elapsed());
            }
        }
    };
    let heartbeat_sender = outgoing.clone();
    let heartbeats = async move {
        // Stagger the heartbeats.
        tokio::time::sleep(HEARTBEAT / 1000 * u32::try_from(number % 1000).unwrap_or(0)).await;
        let mut clock = tokio::time::interval(HEARTBEAT);
        loop {
            clock.tick().await;
            counts.sent.fetch_add(1, Ordering::Relaxed);
            if heartbeat_sender
                .send((&NodeMessage::Heartbeat).into())
                .await
                .is_err()
            {
                return;
            }
        }
    };
    let node = Node {
        outgoing,
        pieces: 0,
        inbox,
    };
    Ok((node, receiving, heartbeats))
}

fn host(number: usize) -> Result<Host> {
    let role = if number < 5 { Role::Seed } else { Role::Mirror };
    let mut key = [0; 32];
    key[..8].copy_from_slice(&(number as u64).to_be_bytes());
    Ok(Host {
        id: format!("node-{number:05}").parse()?,
        address: format!("10.0.{}.{}:7421", number / 250, number % 250),
        role,
        labels: [
            ("zone".to_owned(), format!("zone-{}", number % 3)),
            ("rack".to_owned(), format!("rack-{}", number % 120)),
        ]
        .into(),
        signing_key: Some(SigningKey(key)),
        upload_slots: 16,
    })
}
