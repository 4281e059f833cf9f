//! Puts the scheduler together: binds the listener, registers with the manager, and stops in order.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use darner_proto::id::{Host, Role, parse_address};
use darner_proto::invalid::Invalid;
use darner_proto::wire::scheduler_server::SchedulerServer;
use darner_proto::wire::swarms_server::SwarmsServer;
use darner_proto_reports::figures::Figures;
use darner_service::clock::now_ms;
use darner_service::health::{HealthPart, ProcessHealth};
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::own_address::ColocatedRoles;
use darner_service_directory::{Directory, DirectoryError};
use darner_service_identity::listener::{AcceptPolicy, Listener};
use darner_service_identity::{AcceptedCallers, PeerRole, ProcessIdentity};
use darner_service_settings::Settings;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::driver::SchedulerService;
use crate::metrics::SchedulerMetrics;
use crate::swarm::{SchedulerOptions, SchedulerState};

/// Each node has one connection, and a second one while it replaces the first.
const MAX_CONNECTIONS: usize = 40_000;
/// An inventory part of 4096 keys takes 300 KiB; a task's sources and pieces take less.
const MAX_MESSAGE: usize = 1 << 20;
/// Sessions on one connection: a node has one, and another while it replaces that.
const MAX_STREAMS: u32 = 4;
/// Silent connections are probed at this interval, and closed when a probe is not answered within
/// the same time.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Headers of one request; Darner's own take some hundred bytes.
const MAX_HEADER_LIST: u32 = 16 << 10;

/// Nodes open sessions; the manager reads what is in progress.
const CALLERS: &[PeerRole] = &[
    PeerRole::Member(Role::Mirror),
    PeerRole::Member(Role::Seed),
    PeerRole::Manager,
];

/// A scheduler that is bound to its address.
#[derive(Debug)]
pub struct BoundScheduler {
    listener: Listener,
    identity: ProcessIdentity,
    service: SchedulerService,
    directory: Option<Directory>,
    part: HealthPart,
    shutdown: ProcessShutdown,
}

#[derive(Debug, thiserror::Error)]
pub enum SchedulerStartError {
    #[error("the scheduler cannot be bound to {listen}; set [scheduler] listen to a free address")]
    Listen {
        listen: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("[scheduler] advertise cannot be used")]
    BadAdvertise(#[source] Invalid),
    #[error("the scheduler cannot be registered with the manager")]
    Directory(#[source] DirectoryError),
}

impl BoundScheduler {
    /// Binds the listener, and registers with the manager if there is one.
    pub async fn bind(
        settings: &Settings,
        metrics: &MetricsRegistry,
        health: &ProcessHealth,
        identity: ProcessIdentity,
        shutdown: &ProcessShutdown,
    ) -> Result<Self, SchedulerStartError> {
        let mut scheduler =
            Self::bind_embedded(settings, metrics, health, identity, shutdown).await?;
        let bound = scheduler.listener.address();
        scheduler.directory = directory(settings, bound, &scheduler.identity, shutdown)?;
        if let Some(directory) = scheduler.directory.clone() {
            directory.orders().report_health(health);
            health.add_check("membership", move || directory.problem());
        }
        Ok(scheduler)
    }

    /// Binds the listener of a scheduler that runs beside a mirror and shares its identity. Nodes
    /// find it through membership, so it does not register with a manager.
    pub async fn bind_embedded(
        settings: &Settings,
        metrics: &MetricsRegistry,
        health: &ProcessHealth,
        identity: ProcessIdentity,
        shutdown: &ProcessShutdown,
    ) -> Result<Self, SchedulerStartError> {
        let part = health.part("scheduler");
        let listen = settings.scheduler.listen;
        let listener = Listener::bind(listen, MAX_CONNECTIONS).await;
        let listener = listener.map_err(|source| SchedulerStartError::Listen { listen, source })?;
        let options = SchedulerOptions {
            scheduler: settings.node.id.clone(),
            settle: settings.scheduler.settle,
            // Above all numbers given out before the last restart. If the clock was set back, nodes
            // that still hold an old lease get a new number when they claim it.
            first_lease: now_ms().max(1),
        };
        let metrics = SchedulerMetrics::new(metrics);
        let service = SchedulerService::start(
            SchedulerState::new(Duration::ZERO, options),
            metrics,
            shutdown,
        );
        Ok(Self {
            listener,
            identity,
            service,
            directory: None,
            part,
            shutdown: shutdown.clone(),
        })
    }

    /// Sets the roles that share this process with the manager.
    pub fn beside(mut self, colocated: ColocatedRoles) -> Self {
        self.service.colocated = colocated;
        self
    }

    /// What it listens on, by name.
    pub fn addresses(&self) -> Vec<(&'static str, SocketAddr)> {
        vec![("scheduler", self.listener.address())]
    }

    /// Serves until the process ends.
    pub fn serve(self) {
        let Self {
            listener,
            identity,
            service,
            directory,
            part,
            shutdown,
        } = self;
        let swarms = SwarmsServer::new(service.clone());
        let service = SchedulerServer::new(service).max_decoding_message_size(MAX_MESSAGE);
        let server = Server::builder()
            .http2_keepalive_interval(Some(PROBE_INTERVAL))
            .http2_keepalive_timeout(Some(PROBE_INTERVAL))
            .http2_max_header_list_size(MAX_HEADER_LIST)
            .max_concurrent_streams(MAX_STREAMS);
        let routes = Routes::new(service).add_service(swarms);
        let address = listener.address();
        let policy = AcceptPolicy {
            identity,
            callers: AcceptedCallers::Known,
            roles: CALLERS,
        };
        let serving = listener.serve_grpc(server, routes, policy, &shutdown);
        shutdown.spawn(async move {
            part.ready();
            if let Err(error) = serving.await {
                tracing::error!(%address, %error, "the scheduler's listener has ended");
            }
            part.not_ready("stopping");
            // Dropping this withdraws the registration, which has to last as long as the service.
            drop(directory);
        });
    }
}

/// Registers the scheduler with the manager; `None` without one.
fn directory(
    settings: &Settings,
    bound: SocketAddr,
    identity: &ProcessIdentity,
    shutdown: &ProcessShutdown,
) -> Result<Option<Directory>, SchedulerStartError> {
    let Some(manager) = &settings.manager.address else {
        return Ok(None);
    };
    let advertise = settings.scheduler.advertise.clone();
    let address = advertise.unwrap_or_else(|| bound.to_string());
    let host = Host {
        id: settings.node.id.clone(),
        address: parse_address(address).map_err(SchedulerStartError::BadAdvertise)?,
        role: Role::Scheduler,
        labels: settings.node.labels.clone(),
        signing_key: None,
        upload_slots: 0,
    };
    let directory = Directory::managed(manager, host, &settings.data_dir, identity, shutdown);
    let directory = directory.map_err(SchedulerStartError::Directory)?;
    // The manager shows only the version of a scheduler.
    directory.orders().count(|| {
        Some(Figures {
            version: darner_service::version::full(),
            ..Figures::default()
        })
    });
    Ok(Some(directory))
}

#[cfg(test)]
mod tests;
