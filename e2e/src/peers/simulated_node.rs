//! A simulated node: a session with a scheduler in which a test sends and receives the messages.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_proto::id::{Host, Role};
use darner_proto::piece_map::PieceSigner;
use darner_proto::scheduler::{NodeMessage, SchedulerMessage};
use darner_proto::wire;
use darner_proto::wire::scheduler_client::SchedulerClient;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

use crate::wait::WAIT_LIMIT;

/// The heartbeat interval of a node.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// The number of messages that can wait in each direction.
const QUEUE_CAPACITY: usize = 1024;

/// A session. Ends when dropped.
#[derive(Debug)]
pub struct SimulatedNode {
    /// Has the key that the scheduler knows.
    pub signer: PieceSigner,
    sender: mpsc::Sender<NodeMessage>,
    receiver: mpsc::Receiver<SchedulerMessage>,
    _tasks: JoinSet<()>,
}

impl SimulatedNode {
    /// Opens a session with the scheduler at `url` as a mirror with this name and address. Returns
    /// once the scheduler has accepted it.
    pub async fn open_session(url: &str, name: &str, address: SocketAddr) -> Result<Self> {
        let endpoint = Endpoint::from_shared(url.to_owned())?;
        Self::open_session_over(endpoint.connect().await?, name, address).await
    }

    /// As [`SimulatedNode::open_session`], on an existing connection.
    pub async fn open_session_over(
        channel: Channel,
        name: &str,
        address: SocketAddr,
    ) -> Result<Self> {
        let signer = PieceSigner::from_pkcs8(name.parse()?, &PieceSigner::generate()?)?;
        let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
        sender
            .send(NodeMessage::hello(host(&signer, address)))
            .await?;
        let outgoing = ReceiverStream::new(queue).map(|message| wire::NodeMessage::from(&message));
        let mut incoming = SchedulerClient::new(channel)
            .attend(outgoing)
            .await?
            .into_inner();
        let (inbox, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let mut tasks = JoinSet::new();
        let heartbeat_sender = sender.clone();
        tasks.spawn(async move {
            let mut heartbeat = tokio::time::interval(HEARTBEAT);
            loop {
                heartbeat.tick().await;
                if heartbeat_sender.send(NodeMessage::Heartbeat).await.is_err() {
                    return;
                }
            }
        });
        tasks.spawn(async move {
            while let Ok(Some(message)) = incoming.message().await {
                let Ok(message) = SchedulerMessage::try_from(message) else {
                    return;
                };
                if inbox.send(message).await.is_err() {
                    return;
                }
            }
        });
        let mut new = Self {
            signer,
            sender,
            receiver,
            _tasks: tasks,
        };
        let first = new.receive().await?;
        ensure!(
            matches!(first, SchedulerMessage::Welcome { .. }),
            "{first:?}"
        );
        Ok(new)
    }

    pub async fn send(&self, message: NodeMessage) -> Result<()> {
        let sent = self.sender.send(message).await;
        sent.context("the session is closed")
    }

    /// The scheduler's next message.
    pub async fn receive(&mut self) -> Result<SchedulerMessage> {
        let received = tokio::time::timeout(WAIT_LIMIT, self.receiver.recv()).await;
        received
            .context("timed out waiting for a message from the scheduler")?
            .context("the session is closed")
    }

    /// Receives and ignores all messages until the session ends.
    pub async fn ignore(mut self) {
        while self.receiver.recv().await.is_some() {}
    }
}

fn host(signer: &PieceSigner, address: SocketAddr) -> Host {
    Host {
        id: signer.host().clone(),
        address: address.to_string(),
        role: Role::Mirror,
        labels: BTreeMap::new(),
        signing_key: Some(signer.public()),
        upload_slots: 16,
    }
}
