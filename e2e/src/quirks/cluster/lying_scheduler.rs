//! A scheduler that keeps its sessions alive, and never helps.

use std::time::Duration;

use anyhow::Result;
use darner_proto::id::{Host, Role};
use darner_proto::scheduler::{Join, Lease, NodeMessage, Parent, ReturnReason, SchedulerMessage};
use darner_proto::wire;
use darner_proto::wire::scheduler_server::{Scheduler, SchedulerServer};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Request, Response, Status, Streaming};

use crate::machine;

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
                }
            }
            Self::Leases => SchedulerMessage::Lease(Lease {
                task,
                size: join.size,
                lease: number + 1,
                ranges: Vec::new(),
                expires_ms: 4000,
                repositories: Vec::new(),
            }),
        })
    }
}

#[tonic::async_trait]
impl Scheduler for SchedulerLie {
    type AttendStream = BoxStream<'static, Result<wire::SchedulerMessage, Status>>;

    async fn attend(
        &self,
        request: Request<Streaming<wire::NodeMessage>>,
    ) -> Result<Response<Self::AttendStream>, Status> {
        let lie = *self;
        let joins = request.into_inner().filter_map(async |message| {
            match NodeMessage::try_from(message.ok()?) {
                Ok(NodeMessage::Join(join)) => Some(join),
                _ => None,
            }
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
        let messages = stream::iter([SchedulerMessage::Welcome { scheduler }]).chain(lies);
        let messages = messages.map(|message| Ok((&message).into()));
        Ok(Response::new(messages.boxed()))
    }
}

/// Returns the scheduler's URL. It ends with the test's runtime.
pub(super) async fn start(lie: SchedulerLie) -> Result<String> {
    let listener = machine::listener().await?;
    let url = format!("http://{}", listener.local_addr()?);
    let server = Server::builder().add_service(SchedulerServer::new(lie));
    #[allow(clippy::disallowed_methods, reason = "the runtime of the test owns it")]
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    Ok(url)
}
