//! Running downloads between nodes. Schedulers are asked when a user looks, at most once a second
//! for all users, and responses are cached for that second. [`view`] merges them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::{Host, HostId, Role, TaskId};
use darner_proto::wire;
use darner_proto::wire::swarms_client::SwarmsClient;
use darner_proto_reports::swarms::{MAX_REPLY, Swarms as SchedulerReply};
use darner_service_identity::{PeerRole, ProcessIdentity, Protocol};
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
const MAX_QUERIED_SCHEDULERS: usize = 64;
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
    clients: HashMap<HostId, SchedulerClient>,
    all: Option<(Instant, Arc<SwarmsView>)>,
    tasks: HashMap<TaskId, (Instant, Arc<RunningTaskDetails>)>,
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
        if let Some((at, snapshot)) = &before
            && at.elapsed() < CACHE_TIME
        {
            let snapshot = snapshot.clone();
            state.all = before;
            return snapshot;
        }
        let (queried, replies) = self.query_schedulers(&mut state, Vec::new()).await;
        let before = before.as_ref().filter(|(at, _)| at.elapsed() < STALE);
        let before = before.map(|(at, snapshot)| (at.elapsed(), &**snapshot));
        let snapshot = Arc::new(SwarmsView::of(queried, replies, before));
        state.all = Some((Instant::now(), snapshot.clone()));
        snapshot
    }

    /// One task with its participants.
    pub async fn task(&self, id: &TaskId) -> Option<Arc<RunningTaskDetails>> {
        let mut state = self.shared.state.lock().await;
        let before = state.tasks.remove(id);
        if let Some((at, snapshot)) = &before
            && at.elapsed() < CACHE_TIME
        {
            let snapshot = snapshot.clone();
            state.tasks.extend(before.map(|before| (*id, before)));
            return Some(snapshot);
        }
        let (_, replies) = self.query_schedulers(&mut state, id.to_wire()).await;
        let before = before.as_ref().filter(|(at, _)| at.elapsed() < STALE);
        let before = before.map(|(at, snapshot)| (at.elapsed(), &**snapshot));
        let snapshot = Arc::new(RunningTaskDetails::of(id, replies, before)?);
        state.tasks.retain(|_, (at, _)| at.elapsed() < STALE);
        if state.tasks.len() < MAX_WATCHED {
            state.tasks.insert(*id, (Instant::now(), snapshot.clone()));
        }
        Some(snapshot)
    }

    /// Asks all schedulers; returns their number and the answers.
    async fn query_schedulers(
        &self,
        state: &mut SwarmsState,
        task: Vec<u8>,
    ) -> (usize, Vec<SchedulerReply>) {
        let schedulers: Vec<_> = self.shared.members.with_state(|members| {
            let records = members
                .of_role(Role::Scheduler, None)
                .take(MAX_QUERIED_SCHEDULERS);
            records.map(|record| record.host.clone()).collect()
        });
        state.clients.retain(|id, scheduler_client| {
            let mut known = schedulers.iter();
            known.any(|host| host.id == *id && host.address == scheduler_client.address)
        });
        let queries = schedulers.iter().filter_map(|host| {
            let scheduler_client = self.client(&mut state.clients, host)?;
            Some(query_scheduler(scheduler_client, task.clone()))
        });
        let queries: Vec<_> = queries.collect();
        let replies = join_all(queries).await;
        (schedulers.len(), replies.into_iter().flatten().collect())
    }

    fn client(
        &self,
        clients: &mut HashMap<HostId, SchedulerClient>,
        host: &Host,
    ) -> Option<SchedulerClient> {
        if let Some(scheduler_client) = clients.get(&host.id) {
            return Some(scheduler_client.clone());
        }
        let identity = &self.shared.identity;
        let url = format!("{}://{}", identity.scheme(), host.address);
        let endpoint = Endpoint::from_shared(url)
            .ok()?
            .connect_timeout(SCHEDULER_TIMEOUT);
        let connector = identity.connector(Protocol::Grpc, PeerRole::SCHEDULER);
        let channel = endpoint.connect_with_connector_lazy(connector);
        let scheduler_client = SchedulerClient {
            address: host.address.clone(),
            client: SwarmsClient::new(channel).max_decoding_message_size(MAX_REPLY),
        };
        clients.insert(host.id.clone(), scheduler_client.clone());
        Some(scheduler_client)
    }
}

async fn query_scheduler(
    mut scheduler_client: SchedulerClient,
    task: Vec<u8>,
) -> Option<SchedulerReply> {
    let request = wire::SwarmsRequest { task: task.into() };
    let replies = match timeout(SCHEDULER_TIMEOUT, scheduler_client.client.look(request)).await {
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
                scheduler = scheduler_client.address,
                error,
                "a scheduler did not list its downloads"
            );
            None
        }
    }
}
