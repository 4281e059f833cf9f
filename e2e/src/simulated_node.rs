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
const WAITING: usize = 1024;

/// A session. Ends when dropped.
#[derive(Debug)]
pub struct SimulatedNode {
    say: mpsc::Sender<NodeMessage>,
    hear: mpsc::Receiver<SchedulerMessage>,
    _living: JoinSet<()>,
}

impl SimulatedNode {
    /// Opens a session with the scheduler at `url` as a mirror with this name and address. Returns
    /// once the scheduler has accepted it.
    pub async fn attend(url: &str, name: &str, address: SocketAddr) -> Result<Self> {
        let endpoint = Endpoint::from_shared(url.to_owned())?;
        Self::attend_over(endpoint.connect().await?, name, address).await
    }

    /// As [`SimulatedNode::attend`], on an existing connection.
    pub async fn attend_over(channel: Channel, name: &str, address: SocketAddr) -> Result<Self> {
        let (say, queue) = mpsc::channel(WAITING);
        say.send(NodeMessage::Hello(host(name, address)?)).await?;
        let said = ReceiverStream::new(queue).map(|message| wire::NodeMessage::from(&message));
        let mut incoming = SchedulerClient::new(channel)
            .attend(said)
            .await?
            .into_inner();
        let (heard, hear) = mpsc::channel(WAITING);
        let mut living = JoinSet::new();
        let alive = say.clone();
        living.spawn(async move {
            let mut heartbeat = tokio::time::interval(HEARTBEAT);
            loop {
                heartbeat.tick().await;
                if alive.send(NodeMessage::Heartbeat).await.is_err() {
                    return;
                }
            }
        });
        living.spawn(async move {
            while let Ok(Some(message)) = incoming.message().await {
                let Ok(message) = SchedulerMessage::try_from(message) else {
                    return;
                };
                if heard.send(message).await.is_err() {
                    return;
                }
            }
        });
        let mut new = Self {
            say,
            hear,
            _living: living,
        };
        let first = new.hear().await?;
        ensure!(
            matches!(first, SchedulerMessage::Welcome { .. }),
            "{first:?}"
        );
        Ok(new)
    }

    pub async fn say(&self, message: NodeMessage) -> Result<()> {
        let sent = self.say.send(message).await;
        sent.context("the session is over")
    }

    /// The scheduler's next message.
    pub async fn hear(&mut self) -> Result<SchedulerMessage> {
        let heard = tokio::time::timeout(WAIT_LIMIT, self.hear.recv()).await;
        heard
            .context("the scheduler says nothing")?
            .context("the session is over")
    }

    /// Receives and ignores all messages until the session ends.
    pub async fn ignore(mut self) {
        while self.hear.recv().await.is_some() {}
    }
}

fn host(name: &str, address: SocketAddr) -> Result<Host> {
    let signer = PieceSigner::from_pkcs8(name.parse()?, &PieceSigner::generate()?)?;
    Ok(Host {
        id: signer.host().clone(),
        address: address.to_string(),
        role: Role::Mirror,
        labels: BTreeMap::new(),
        signing_key: Some(signer.public()),
        upload_slots: 16,
    })
}
