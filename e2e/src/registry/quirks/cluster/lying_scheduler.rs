//! A scheduler that keeps its sessions alive, and never helps.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use darner_proto::id::{Host, Role};
use darner_proto::scheduler::{Join, Lease, NodeMessage, Parent, ReturnReason, SchedulerMessage};
use darner_proto::wire;
use darner_proto::wire::scheduler_server::{Scheduler, SchedulerServer};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use parking_lot::Mutex;
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Request, Response, Status, Streaming};

use crate::cluster::in_plain_text;
use crate::darner::{Darner, TestSettings};
use crate::scene::Scene;
use crate::{machine, wait};

/// How often a lie is renewed, and for how long.
const PAUSE: Duration = Duration::from_millis(500);
const RENEWALS: u64 = 30;

/// What a node that joins a task is told.
#[derive(Debug, Clone, Copy)]
pub enum SchedulerLie {
    Nothing,
    NoSource,
    /// Ever new parents that do not exist.
    Parents,
    /// Ever new leases without pieces.
    Leases,
}

impl SchedulerLie {
    fn message(self, join: &Join, number: u64) -> Option<SchedulerMessage> {
        let task = join.task;
        Some(match self {
            Self::Nothing => return None,
            Self::NoSource => SchedulerMessage::NoSource {
                task,
                reason: ReturnReason::Refused,
            },
            Self::Parents => {
                let host = Host {
                    id: format!("nobody-{number}").parse().ok()?,
                    address: "127.0.0.1:9".to_owned(),
                    role: Role::Seed,
                    labels: Default::default(),
                    signing_key: None,
                    upload_slots: 8,
                };
                let complete = true;
                SchedulerMessage::Parents {
                    task,
                    parents: vec![Parent { host, complete }],
                    signers: Vec::new(),
                    mirrors_only: false,
                }
            }
            Self::Leases => SchedulerMessage::Lease(Lease {
                task,
                size: join.size,
                lease: number + 1,
                ranges: Vec::new(),
                expires_ms: 4000,
                trial_bytes: None,
                repositories: Vec::new(),
            }),
        })
    }
}

/// Clones share the received messages.
#[derive(Debug, Clone)]
pub struct LyingScheduler {
    lie: SchedulerLie,
    url: String,
    received: Arc<Mutex<Vec<NodeMessage>>>,
}

#[tonic::async_trait]
impl Scheduler for LyingScheduler {
    type AttendStream = BoxStream<'static, Result<wire::SchedulerMessage, Status>>;

    async fn attend(
        &self,
        request: Request<Streaming<wire::NodeMessage>>,
    ) -> Result<Response<Self::AttendStream>, Status> {
        let (lie, received) = (self.lie, self.received.clone());
        let messages = request.into_inner();
        let joins = messages
            .filter_map(async |message| NodeMessage::try_from(message.ok()?).ok())
            .inspect(move |message| received.lock().push(message.clone()))
            .filter_map(async |message| match message {
                NodeMessage::Join(join) => Some(join),
                _ => None,
            });
        let lies = joins.flat_map_unordered(None, move |join| {
            let renewals = (0..RENEWALS)
                .filter_map(move |number| Some((number > 0, lie.message(&join, number)?)));
            let paced = stream::iter(renewals).then(async |(is_renewal, message)| {
                tokio::time::sleep(PAUSE * u32::from(is_renewal)).await;
                message
            });
            paced.boxed()
        });
        let scheduler = "liar".parse()?;
        let messages = stream::iter([SchedulerMessage::welcome(scheduler)]).chain(lies);
        let messages = messages.map(|message| Ok((&message).into()));
        Ok(Response::new(messages.boxed()))
    }
}

impl LyingScheduler {
    /// The scheduler ends with the test's runtime.
    pub async fn start(lie: SchedulerLie) -> Result<Self> {
        let listener = machine::listener().await?;
        let scheduler = Self {
            lie,
            url: format!("http://{}", listener.local_addr()?),
            received: Arc::default(),
        };
        let server = Server::builder().add_service(SchedulerServer::new(scheduler.clone()));
        #[allow(clippy::disallowed_methods, reason = "the runtime of the test owns it")]
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        Ok(scheduler)
    }

    /// Starts a mirror, and waits for its session with this scheduler.
    pub async fn add_mirror(
        &self,
        scene: &Scene,
        name: &str,
        settings: TestSettings,
    ) -> Result<Darner> {
        let settings = in_plain_text(settings.set("scheduler.addresses", vec![self.url.as_str()]));
        let mirror = Darner::start(scene, name, "mirror", &settings).await?;
        wait::until("a session with the scheduler", async || {
            let (_, state) = mirror.admin("/readyz").await.ok()?;
            (!state.contains("schedulers")).then_some(())
        })
        .await?;
        Ok(mirror)
    }

    pub fn received(&self) -> Vec<NodeMessage> {
        self.received.lock().clone()
    }
}
