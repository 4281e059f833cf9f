//! Running downloads between nodes. Schedulers are asked when a user looks, at most once a second
//! for all users, and the answers are cached no longer. [`view`] merges them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::{Host, HostId, Role, TaskId};
use darner_proto::swarms::{MAX_REPLY, Swarms as SchedulerReply};
use darner_proto::wire;
use darner_proto::wire::swarms_client::SwarmsClient;
use darner_service::identity::{PeerRole, ProcessIdentity, Protocol};
use futures_util::future::join_all;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::members::Members;

pub mod view;

use view::{RunningTaskDetails, SwarmsView};

/// How long an answer is cached.
const CACHE_TIME: Duration = Duration::from_millis(900);
/// Timeout of a scheduler; without an answer it is left out.
const SCHEDULER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of schedulers that are asked; a cluster has a few.
const MAX_ASKED: usize = 64;
/// Maximum number of tasks whose last view is kept to compute their speed.
const MAX_WATCHED: usize = 64;
/// Older views are not used to compute the current speed.
const STALE: Duration = Duration::from_secs(30);

/// The running downloads. Clones share the cache.
#[derive(Debug, Clone)]
pub struct SwarmsCache {
    shared: Arc<SwarmsShared>,
}

#[derive(Debug)]
struct SwarmsShared {
    members: Members,
    identity: ProcessIdentity,
    state: Mutex<SwarmsState>,
}

#[derive(Debug, Default)]
struct SwarmsState {
    clients: BTreeMap<HostId, SchedulerClient>,
    all: Option<(Instant, Arc<SwarmsView>)>,
    tasks: BTreeMap<TaskId, (Instant, Arc<RunningTaskDetails>)>,
}

/// A cached client of one scheduler.
#[derive(Debug, Clone)]
struct SchedulerClient {
    address: String,
    client: SwarmsClient<Channel>,
}

impl SwarmsCache {
    /// Asks the schedulers among `members`.
    pub fn new(members: Members, identity: ProcessIdentity) -> Self {
        Self {
            shared: Arc::new(SwarmsShared {
                members,
                identity,
                state: Mutex::default(),
            }),
        }
    }

    /// An overview of all tasks.
    pub async fn all(&self) -> Arc<SwarmsView> {
        // Held during the request, so that concurrent users share one answer.
        let mut state = self.shared.state.lock().await;
        let before = state.all.take();
        if let Some((at, seen)) = &before
            && at.elapsed() < CACHE_TIME
        {
            let seen = seen.clone();
            state.all = before;
            return seen;
        }
        let (asked, replies) = self.ask(&mut state, Vec::new()).await;
        let before = before.as_ref().filter(|(at, _)| at.elapsed() < STALE);
        let before = before.map(|(at, seen)| (at.elapsed(), &**seen));
        let seen = Arc::new(SwarmsView::of(asked, replies, before));
        state.all = Some((Instant::now(), seen.clone()));
        seen
    }

    /// One task with its participants.
    pub async fn task(&self, id: &TaskId) -> Option<Arc<RunningTaskDetails>> {
        let mut state = self.shared.state.lock().await;
        let before = state.tasks.remove(id);
        if let Some((at, seen)) = &before
            && at.elapsed() < CACHE_TIME
        {
            let seen = seen.clone();
            state.tasks.extend(before.map(|before| (*id, before)));
            return Some(seen);
        }
        let (_, replies) = self.ask(&mut state, id.to_wire()).await;
        let before = before.as_ref().filter(|(at, _)| at.elapsed() < STALE);
        let before = before.map(|(at, seen)| (at.elapsed(), &**seen));
        let seen = Arc::new(RunningTaskDetails::of(id, replies, before)?);
        state.tasks.retain(|_, (at, _)| at.elapsed() < STALE);
        if state.tasks.len() < MAX_WATCHED {
            state.tasks.insert(*id, (Instant::now(), seen.clone()));
        }
        Some(seen)
    }

    /// Asks all schedulers; returns their number and the answers.
    async fn ask(&self, state: &mut SwarmsState, task: Vec<u8>) -> (usize, Vec<SchedulerReply>) {
        let schedulers: Vec<_> = self.shared.members.look(|members| {
            let records = members.of_role(Role::Scheduler, None).take(MAX_ASKED);
            records.map(|record| record.host.clone()).collect()
        });
        state.clients.retain(|id, way| {
            let mut known = schedulers.iter();
            known.any(|host| host.id == *id && host.address == way.address)
        });
        let asking = schedulers.iter().filter_map(|host| {
            let way = self.client(&mut state.clients, host)?;
            Some(look(way, task.clone()))
        });
        let asking: Vec<_> = asking.collect();
        let replies = join_all(asking).await;
        (schedulers.len(), replies.into_iter().flatten().collect())
    }

    fn client(
        &self,
        clients: &mut BTreeMap<HostId, SchedulerClient>,
        host: &Host,
    ) -> Option<SchedulerClient> {
        if let Some(way) = clients.get(&host.id) {
            return Some(way.clone());
        }
        let identity = &self.shared.identity;
        let url = format!("{}://{}", identity.scheme(), host.address);
        let endpoint = Endpoint::from_shared(url)
            .ok()?
            .connect_timeout(SCHEDULER_TIMEOUT);
        let connector = identity.connector(Protocol::Grpc, PeerRole::SCHEDULER);
        let channel = endpoint.connect_with_connector_lazy(connector);
        let way = SchedulerClient {
            address: host.address.clone(),
            client: SwarmsClient::new(channel).max_decoding_message_size(MAX_REPLY),
        };
        clients.insert(host.id.clone(), way.clone());
        Some(way)
    }
}

async fn look(mut way: SchedulerClient, task: Vec<u8>) -> Option<SchedulerReply> {
    let request = wire::SwarmsRequest { task: task.into() };
    let replies = match timeout(SCHEDULER_TIMEOUT, way.client.look(request)).await {
        Ok(Ok(reply)) => {
            SchedulerReply::try_from(reply.into_inner()).map_err(|error| error.to_string())
        }
        Ok(Err(status)) => Err(format!("{:?}: {}", status.code(), status.message())),
        Err(_) => Err("it timed out".to_owned()),
    };
    match replies {
        Ok(replies) => Some(replies),
        Err(error) => {
            tracing::debug!(
                scheduler = way.address,
                error,
                "a scheduler did not list its downloads"
            );
            None
        }
    }
}
