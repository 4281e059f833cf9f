//! The gRPC service for members (`manager.proto`): checks and limits their requests.
//!
//! A member's id and role come from its certificate; in plain-text clusters, from what it says
//! itself.

use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::{Host, HostId, Role};
use darner_proto::manager::{Configuration, MAX_SCHEDULERS, MAX_SEEDS};
use darner_proto::wire::authority_server::AuthorityServer;
use darner_proto::wire::manager_server::{Manager, ManagerServer};
use darner_proto::{PROTOCOL, wire};
use darner_proto_reports::figures::Figures;
use darner_proto_reports::preheat::{MAX_ORDERS, OrderReport};
use darner_proto_reports::shortcoming;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::own_address::{CallerAddresses, ColocatedRoles};
use darner_service_identity::listener::{AcceptPolicy, Listener};
use darner_service_identity::{AcceptedCallers, PeerCaller, PeerRole, ProcessIdentity};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::authority;
use crate::members::{ConfigurationWatch, Members};
use crate::membership::{MAX_MIRRORS, MemberKey, MembershipRefusal};
use crate::metrics::ManagerMetrics;
use crate::operations::Api;
use crate::pulls::writer::PullReportQueue;

mod catalog;
mod pulls;

/// Maximum size of a request. It fits a host description of the largest size and a full keep-alive,
/// and is small enough that the longest configuration (every scheduler and seed of this size, and
/// the rules) stays below the 6 MiB that members accept.
const MAX_MESSAGE: usize = (5 << 20) / (MAX_SCHEDULERS + MAX_SEEDS);
/// Maximum number of subscribers to the configuration: every member has one, and some have
/// reconnected before the old stream was noticed as dead.
const MAX_WATCHERS: usize = MAX_MIRRORS + 2 * (MAX_SCHEDULERS + MAX_SEEDS);
/// Maximum number of connections: one for each subscriber, and some for members that are leaving.
pub const MAX_CONNECTIONS: usize = MAX_WATCHERS + 1024;
/// Concurrent requests on one connection: a Watch and a request or two for each role in the
/// process.
const STREAMS_PER_CONNECTION: u32 = 32;
/// Timeout of a request. All are answered from memory, so a slower one is lost.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval and timeout of the HTTP/2 pings on idle connections.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The roles that may call this service. Clients without a certificate may connect to join; every
/// other call refuses them.
const MEMBERS: &[PeerRole] = &[
    PeerRole::Member(Role::Mirror),
    PeerRole::Member(Role::Seed),
    PeerRole::Member(Role::Scheduler),
];

#[derive(Debug)]
pub struct ManagerService {
    api: Arc<Api>,
    colocated: ColocatedRoles,
    watchers: Arc<Semaphore>,
    metrics: ManagerMetrics,
}

impl ManagerService {
    pub fn new(api: Arc<Api>, colocated: ColocatedRoles, metrics: ManagerMetrics) -> Self {
        Self {
            api,
            colocated,
            watchers: Arc::new(Semaphore::new(MAX_WATCHERS)),
            metrics,
        }
    }

    /// Serves members with all gRPC services, until the process drains and running requests are
    /// done.
    pub async fn serve(
        self,
        listener: Listener,
        identity: ProcessIdentity,
        reports: PullReportQueue,
    ) {
        let api = self.api.clone();
        let (sites, images) = (api.sites.clone(), api.images.clone());
        let authority = AuthorityServer::new(authority::rpc::AuthorityService {
            authority: api.authority.clone(),
            members: api.members.clone(),
        });
        let routes = Routes::new(ManagerServer::new(self).max_decoding_message_size(MAX_MESSAGE))
            .add_service(authority.max_decoding_message_size(MAX_MESSAGE))
            .add_service(catalog::CatalogService(api.clone()).into_server())
            .add_service(
                pulls::PullsService {
                    reports,
                    sites,
                    images,
                }
                .into_server(),
            );
        let policy = AcceptPolicy {
            identity,
            callers: AcceptedCallers::Joining,
            roles: MEMBERS,
        };
        let server = Server::builder()
            .timeout(REQUEST_TIMEOUT)
            .max_concurrent_streams(STREAMS_PER_CONNECTION)
            .http2_keepalive_interval(Some(PROBE_INTERVAL))
            .http2_keepalive_timeout(Some(PROBE_INTERVAL));
        let serving = listener.serve_grpc(server, routes, policy, &api.shutdown);
        let ended = api
            .shutdown
            .cancellation()
            .run_until_cancelled_owned(serving);
        if let Some(Err(error)) = ended.await {
            tracing::error!(%error, "the manager's listener ended");
        }
    }

    /// Takes in a member's counters. Invalid ones are ignored; the member stays.
    fn count(&self, key: MemberKey, reported: wire::Figures) {
        match Figures::try_from(reported) {
            Ok(figures) => self.api.counters.report(key, figures),
            Err(error) => tracing::debug!(host = %key.id, %error, "invalid counters from a member"),
        }
    }
}

#[tonic::async_trait]
impl Manager for ManagerService {
    type WatchStream = BoxStream<'static, Result<wire::Configuration, Status>>;

    async fn register(
        &self,
        request: Request<wire::RegisterRequest>,
    ) -> Result<Response<wire::RegisterReply>, Status> {
        let caller = PeerCaller::of(&request);
        // Checked before anything in the request is read.
        caller.require(MEMBERS)?;
        let request = request.into_inner();
        check_protocol(request.protocol)?;
        let host = request
            .host
            .ok_or_else(|| Status::invalid_argument("host: is missing"))?;
        let host = Host::try_from(host)?;
        caller.require_host(&host)?;
        tracing::info!(host = %host.id, role = %host.role, address = host.address, "registered");
        self.api.jobs.registered(&MemberKey::of(&host));
        let interval = self.api.members.register(host).map_err(refused)?;
        Ok(Response::new(wire::RegisterReply {
            protocol: PROTOCOL,
            keep_alive_ms: ms(interval),
        }))
    }

    async fn keep_alive(
        &self,
        request: Request<wire::KeepAliveRequest>,
    ) -> Result<Response<wire::KeepAliveReply>, Status> {
        let caller = PeerCaller::of(&request);
        let request = request.into_inner();
        let key = member_key(&caller, &request.id, request.role())?;
        let reports = request.reports.into_iter().take(MAX_ORDERS);
        let reports: Result<Vec<_>, _> = reports.map(OrderReport::try_from).collect();
        let reports = reports?;
        let interval = self.api.members.keep_alive(key.clone());
        let known = interval.is_some();
        if let (true, Some(reported)) = (known, request.figures) {
            self.count(key.clone(), reported);
        }
        if known {
            let shortcomings = shortcoming::from_wire(request.shortcomings);
            self.api
                .counters
                .report_shortcomings(key.clone(), shortcomings);
        }
        for removed in self.api.removals.newly_removed(&key, request.removed) {
            self.api.jobs.repeat_pins_of(&key, removed);
        }
        let removals = if known {
            self.api.removals.keep_alive(&key, request.removed)
        } else {
            Vec::new()
        };
        let orders = if known {
            self.api.jobs.keep_alive(&key, reports).await
        } else {
            Vec::new()
        };
        Ok(Response::new(wire::KeepAliveReply {
            known,
            orders: orders.iter().map(Into::into).collect(),
            pins: self.api.jobs.pins_of(&key),
            imports: self
                .api
                .imports
                .keep_alive(&key, request.imports.filter(|_| known)),
            holdings: self.api.images.sequence(&key),
            removals: removals.iter().map(Into::into).collect(),
            keep_alive_ms: interval.map_or(0, ms),
        }))
    }

    async fn deregister(
        &self,
        request: Request<wire::DeregisterRequest>,
    ) -> Result<Response<wire::DeregisterReply>, Status> {
        let caller = PeerCaller::of(&request);
        let request = request.into_inner();
        let key = member_key(&caller, &request.id, request.role())?;
        tracing::info!(host = %key.id, role = %key.role, "deregistered");
        self.api.counters.mark_stopped(&key);
        self.api.members.deregister(key.clone());
        if request.for_good && key.role != Role::Scheduler {
            self.api.members.leave(key.id, "darner leave");
        }
        Ok(Response::new(wire::DeregisterReply {}))
    }

    async fn watch(
        &self,
        request: Request<wire::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        // Requires a certificate: passwords are never sent in plain-text clusters.
        let peer = PeerCaller::of(&request).require(MEMBERS)?.cloned();
        let is_seed = peer.is_some_and(|peer| peer.role == PeerRole::Member(Role::Seed));
        let addresses = self.colocated.for_caller_of(&request);
        let request = request.into_inner();
        check_protocol(request.protocol)?;
        let id: HostId = request.id.parse()?;
        let host = request.host.map(Host::try_from).transpose()?;
        let permit = self.watchers.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "{MAX_WATCHERS} members are subscribed to the configuration already"
            ))
        })?;
        let watching = self
            .api
            .members
            .watch(request.known_version)
            .map_err(refused)?;
        let (known, waits) = (request.known_version, watching.waits);
        tracing::debug!(host = %id, known, waits, "watching");
        let watcher = Watcher {
            watching,
            members: self.api.members.clone(),
            host,
            is_seed,
            addresses,
            first: true,
            shutdown: self.api.shutdown.clone(),
            _counted: CountedWatcher::new(self.metrics.watchers.clone(), permit),
        };
        Ok(Response::new(watcher.into_stream()))
    }
}

/// A subscriber's stream. It always sends the latest configuration, so a slow reader skips outdated
/// ones and nothing queues up.
struct Watcher {
    watching: ConfigurationWatch,
    members: Members,
    /// The subscriber's description, which decides its cluster.
    host: Option<Host>,
    /// Whether the subscriber reads upstream for others, by its certificate.
    is_seed: bool,
    addresses: CallerAddresses,
    first: bool,
    shutdown: ProcessShutdown,
    _counted: CountedWatcher,
}

impl Watcher {
    fn into_stream(self) -> BoxStream<'static, Result<wire::Configuration, Status>> {
        let messages = stream::unfold(self, |mut watcher| async move {
            let mut configuration = Arc::unwrap_or_clone(watcher.next().await?);
            watcher.addresses.apply(&mut configuration.schedulers);
            watcher.addresses.apply(&mut configuration.seeds);
            let message = wire::Configuration::from(&configuration);
            Some((Ok(message), watcher))
        });
        messages.boxed()
    }

    /// Waits for the next configuration. `None` when the process drains: the member reconnects,
    /// possibly to another manager.
    async fn next(&mut self) -> Option<Arc<Configuration>> {
        let ConfigurationWatch {
            settled,
            waits,
            published,
        } = &mut self.watching;
        let latest = async {
            if *waits {
                settled.wait_for(|settled| *settled).await.ok()?;
            } else if !self.first {
                published.changed().await.ok()?;
            }
            Some(published.borrow_and_update().clone())
        };
        let configuration = tokio::select! {
            latest = latest => latest,
            () = self.shutdown.draining() => None,
        };
        *waits = false;
        self.first = false;
        // Read after the configuration, so the clusters are never older: changed clusters publish a
        // new configuration.
        let clusters = self
            .members
            .with_state(|members| members.clusters().clone());
        Some(clusters.configuration_for(&configuration?, self.host.as_ref(), self.is_seed))
    }
}

struct CountedWatcher {
    gauge: Gauge,
    _permit: OwnedSemaphorePermit,
}

impl CountedWatcher {
    fn new(gauge: Gauge, permit: OwnedSemaphorePermit) -> Self {
        gauge.inc();
        Self {
            gauge,
            _permit: permit,
        }
    }
}

impl Drop for CountedWatcher {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}

fn ms(interval: Duration) -> u32 {
    u32::try_from(interval.as_millis()).unwrap_or(u32::MAX)
}

fn check_protocol(theirs: u32) -> Result<(), Status> {
    if theirs == PROTOCOL {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "protocol {theirs} is not supported, only {PROTOCOL}: run the same release of darner on both sides"
    )))
}

/// The member that a request names, if that is the caller.
fn member_key(caller: &PeerCaller, id: &str, role: wire::Role) -> Result<MemberKey, Status> {
    caller.require(MEMBERS)?;
    let key = MemberKey {
        role: role.try_into()?,
        id: id.parse()?,
    };
    caller.require_member(key.role, &key.id)?;
    Ok(key)
}

/// As [`member_key`], for a mirror or seed.
fn node_key(caller: &PeerCaller, id: &str, role: wire::Role) -> Result<MemberKey, Status> {
    caller.require(PeerRole::NODES)?;
    let key = member_key(caller, id, role)?;
    // Plain-text clusters have no certificate that gives the role.
    match key.role {
        Role::Scheduler => Err(Status::permission_denied(
            "a scheduler has no images or pulls",
        )),
        Role::Mirror | Role::Seed => Ok(key),
    }
}

fn refused(refusal: MembershipRefusal) -> Status {
    match &refusal {
        MembershipRefusal::Full { .. } => Status::resource_exhausted(refusal.to_string()),
        MembershipRefusal::Version(_) => Status::invalid_argument(refusal.to_string()),
    }
}
