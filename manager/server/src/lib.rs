//! Starts the manager: opens the database, binds the listeners, spawns the background tasks, and
//! stops them in order.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use darner_manager::api::listener::ApiListener;
use darner_manager::api::local_socket::LocalSocket;
use darner_manager::api::tls::{Tls, TlsError, TlsFiles};
use darner_manager::authority::join_address::JoinAddress;
use darner_manager::authority::seal::Seal;
use darner_manager::authority::{Authority, ClusterAuthorityError};
use darner_manager::clusters::ClusterError;
use darner_manager::database::members::{StoredMembers, departures};
use darner_manager::database::members_writer::MembersWriter;
use darner_manager::database::{DatabaseError, DatabaseLocation, ManagerDatabase};
use darner_manager::figures::history_file::HistoryFile;
use darner_manager::jobs::pins::{ConfiguredPins, Pins};
use darner_manager::members::Members;
use darner_manager::membership::Timing;
use darner_manager::metrics::ManagerMetrics;
use darner_manager::oidc::{OidcLogin, ProviderError};
use darner_manager::operations::{self, Api};
use darner_manager::pulls::metrics::PullReportMetrics;
use darner_manager::pulls::wait_writer::PodWaitWriter;
use darner_manager::pulls::writer::PullReportWriter;
use darner_manager::users::credentials;
use darner_manager::users::local::{LocalAccountError, create_first_admin};
use darner_manager::users::password::{PasswordError, PasswordHasher, check_length};
use darner_manager::{rpc, web};
use darner_proto::id::has_temporary_volume;
use darner_proto::invalid::Invalid;
use darner_service::access::check_file;
use darner_service::health::{HealthPart, ProcessHealth};
use darner_service::metrics::MetricsRegistry;
use darner_service::secret::Secret;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::own_address::ColocatedRoles;
use darner_service_identity::listener::Listener;
use darner_service_identity::{IdentityError, IdentityMetrics, PeerRole, ProcessIdentity};
use darner_service_settings::config::StartFault;
use darner_service_settings::{ManagerSettings, Settings};
use futures_util::future::{BoxFuture, join_all};
use tokio_util::sync::CancellationToken;

#[cfg(test)]
mod tests;

/// A manager whose listeners are bound; [`ManagerInstance::serve`] starts it.
#[derive(Debug)]
pub struct ManagerInstance {
    identity: ProcessIdentity,
    served: Arc<Api>,
    /// The secret in the setup link, which creates the first administrator; `None` once there is
    /// one.
    invitation: Option<Secret>,
    /// The API's certificate; `None` for plain HTTP.
    tls: Option<Tls>,
    history_file: Option<HistoryFile>,
    pulls_writer: PullReportWriter,
    members_writer: MembersWriter,
    colocated: ColocatedRoles,
    rpc: Listener,
    api: Listener,
    local_socket: Option<LocalSocket>,
    metrics: ManagerMetrics,
    part: HealthPart,
}

#[derive(Debug, thiserror::Error)]
pub enum ManagerStartError {
    #[error("the manager's database cannot be used")]
    Database(#[source] DatabaseError),
    /// The clusters cannot be read from the database.
    #[error("clusters cannot be read")]
    Clusters(#[source] ClusterError),
    #[error("[[pin]] cannot be used")]
    Pins(#[source] Invalid),
    /// The certificate authority cannot be opened.
    #[error("the cluster's CA cannot be used")]
    Authority(#[source] ClusterAuthorityError),
    /// The manager cannot get its own certificate.
    #[error("the manager has no identity")]
    Identity(#[source] IdentityError),
    #[error("passwords cannot be hashed")]
    PasswordHasher(#[source] PasswordError),
    #[error("the first administrator cannot be created from [manager] admin_password_file")]
    FirstAdmin(#[from] LocalAccountError),
    /// The listener for members cannot be bound.
    #[error("the manager cannot listen on {listen}; set [manager] listen to a free address")]
    Listen {
        /// The configured address.
        listen: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// The API's certificate or key cannot be used.
    #[error("[manager] api_certificate and api_key cannot be used")]
    Tls(#[source] TlsError),
    /// The OpenID Connect provider cannot be set up.
    #[error("[oidc] cannot be used")]
    Oidc(#[source] ProviderError),
    #[error("[kubernetes] cannot be used")]
    Kubernetes(#[from] darner_manager_controller::ControllerStartError),
    /// The listener of the API cannot be bound.
    #[error(
        "the manager's API cannot listen on {listen}; set [manager] api_listen to a free address"
    )]
    Api {
        /// The configured address.
        listen: SocketAddr,
        #[source]
        source: io::Error,
    },
}

impl ManagerInstance {
    /// Opens the database and binds both listeners.
    ///
    /// # Errors
    /// Why it cannot start, and which setting to change.
    pub fn bind<'a>(
        settings: &'a Settings,
        metrics: &'a MetricsRegistry,
        health: &'a ProcessHealth,
        identity: &'a IdentityMetrics,
        shutdown: &'a ProcessShutdown,
    ) -> BoxFuture<'a, Result<Self, ManagerStartError>> {
        Box::pin(async move {
            let part = health.part("manager");
            let identity_metrics = identity;
            let pull_metrics = PullReportMetrics::registered(metrics);
            let (registry, metrics) = (metrics, ManagerMetrics::registered(metrics));
            let manager = &settings.manager;
            let (rpc, api) = listen(manager).await?;
            let location = DatabaseLocation::of(settings);
            let shared = location.is_shared();
            let database = ManagerDatabase::open(location, metrics.database_errors.clone())
                .await
                .map_err(ManagerStartError::Database)?;
            let (stored_members, stored) = StoredMembers::read(&database)
                .await
                .map_err(ManagerStartError::Database)?;
            let members = Members::new(stored, shared, Timing::default(), metrics.clone());
            departures::load(&database, &members)
                .await
                .map_err(ManagerStartError::Database)?;
            let (identity, authority) =
                open_identity(&database, settings, identity_metrics, shutdown).await?;
            if let Some(authority) = &authority {
                members.trust(
                    authority
                        .trust()
                        .await
                        .map_err(ManagerStartError::Authority)?,
                );
            }
            let passwords = PasswordHasher::new().map_err(ManagerStartError::PasswordHasher)?;
            if let Some(password) = &manager.admin_password {
                create_first_admin(&database, &passwords, password).await?;
            }
            let invited = credentials::invite(&database).await;
            let invitation = invited.map_err(ManagerStartError::Database)?;
            let mut served = Api::new(
                database.clone(),
                members,
                identity.clone(),
                passwords,
                seal(manager)?,
                shutdown.clone(),
            );
            let privacy = served.images.load_privacy(&database).await;
            privacy.map_err(ManagerStartError::Database)?;
            let clusters = served.clusters.reload().await;
            clusters.map_err(ManagerStartError::Clusters)?;
            let configured =
                ConfiguredPins::new(&settings.pins).map_err(ManagerStartError::Pins)?;
            served.pins = Pins::new(database.clone(), served.jobs.clone(), configured);
            served
                .pins
                .reload()
                .await
                .map_err(ManagerStartError::Database)?;
            let oidc = settings.oidc.clone();
            let oidc = oidc.map(|oidc| OidcLogin::new(oidc, database.clone()));
            served.oidc = oidc.transpose().map_err(ManagerStartError::Oidc)?;
            served.authority = authority;
            served.join_address = JoinAddress::new(manager, rpc.address());
            served.is_temporary =
                manager.postgres_url.is_none() && has_temporary_volume(&settings.node.labels);
            served.mirror_image = settings.kubernetes.mirror_image.clone();
            let waits = PodWaitWriter::new(database.clone(), pull_metrics.clone());
            served.mirror_pods = darner_manager_controller::observe(settings, waits, shutdown);
            let served = Arc::new(served);
            operations::health::metrics::export(&served, registry);
            let tls = tls(manager)?;
            let Api {
                members,
                jobs,
                images,
                counters,
                ..
            } = &*served;
            darner_manager_controller::start_in_manager(
                settings, members, jobs, images, health, shutdown,
            )?;
            Ok(Self {
                history_file: HistoryFile::restore(
                    &settings.data_dir,
                    counters,
                    darner_manager::time::now(),
                ),
                pulls_writer: PullReportWriter::new(
                    database.clone(),
                    counters.clone(),
                    pull_metrics,
                ),
                served,
                invitation,
                tls,
                identity,
                members_writer: MembersWriter::new(
                    database,
                    stored_members,
                    health.part("database"),
                ),
                colocated: ColocatedRoles::default(),
                rpc,
                api,
                local_socket: LocalSocket::bind(&settings.data_dir).await,
                metrics,
                part,
            })
        })
    }

    /// Sets the roles that share this process.
    pub fn beside(self, colocated: ColocatedRoles) -> Self {
        Self { colocated, ..self }
    }

    /// The bound addresses, each with the listener's name.
    pub fn addresses(&self) -> Vec<(&'static str, SocketAddr)> {
        vec![("manager", self.rpc.address()), ("api", self.api.address())]
    }

    /// The manager's URL for other parts of this process, at the address where they reach it.
    pub fn url(&self, reachable: SocketAddr) -> String {
        format!("{}://{reachable}", self.identity.scheme())
    }

    /// The certificate authority, for other parts of this process; `None` in plain-text clusters.
    pub fn authority(&self) -> Option<&Authority> {
        self.served.authority.as_ref()
    }

    /// The setup link, which creates the first administrator and works once; `None` if there is
    /// one. Only the operator who started the process may see it.
    pub fn setup_link(&self) -> Option<Secret> {
        let secret = self.invitation.as_ref()?.reveal();
        let address = self.api.address();
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        Some(Secret::new(format!("{scheme}://{address}/setup#{secret}")))
    }

    /// Spawns the manager's tasks, which run until the process drains.
    pub fn serve(self) {
        let served = self.served;
        let (members, shutdown) = (&served.members, &served.shutdown);
        let service = rpc::ManagerService::new(served.clone(), self.colocated, self.metrics);
        let serving = service.serve(self.rpc, self.identity.clone(), self.pulls_writer.queue());
        if let Some(authority) = served.authority.clone() {
            shutdown.spawn(authority.follow(members.clone(), self.identity, shutdown.clone()));
        }
        // Cancelled when the gRPC service has ended and no member can change any more.
        let served_all = CancellationToken::new();
        let guard = served_all.clone().drop_guard();
        shutdown.spawn(async move {
            serving.await;
            drop(guard);
        });
        shutdown.spawn(served.schedules.clone().run(shutdown.clone()));
        shutdown.spawn(served.imports.clone().run(shutdown.clone()));
        shutdown.spawn(served.pins.clone().run(shutdown.clone()));
        shutdown.spawn(served.clusters.clone().run(shutdown.clone()));
        let api = match self.tls {
            Some(tls) => ApiListener::Tls(tls.listen(self.api, shutdown)),
            None => ApiListener::Plain(self.api),
        };
        // These tasks still write while the process stops, so the database closes after them.
        let mut writers = Vec::new();
        let pages = darner_manager_console::router(&served);
        for listener in [api]
            .into_iter()
            .chain(self.local_socket.map(ApiListener::Local))
        {
            // The metrics have only a weak reference.
            let (served, pages) = (served.clone(), pages.clone());
            let serving = async move { web::serve(listener, Api::clone(&served), pages).await };
            writers.push(shutdown.spawn(serving));
        }
        shutdown.spawn(members.clone().run_ticks(shutdown.clone()));
        shutdown.spawn(
            served
                .counters
                .clone()
                .run(members.clone(), shutdown.clone()),
        );
        if let Some(file) = self.history_file {
            shutdown.spawn(file.run(shutdown.clone()));
        }
        shutdown.spawn(served.images.clone().run(members.clone(), shutdown.clone()));
        shutdown.spawn(served.removals.clone().run(shutdown.clone()));
        let (images, database) = (served.images.clone(), served.database.clone());
        let privacy = images.sync_privacy(database.clone(), served_all.clone(), shutdown.clone());
        writers.extend([
            shutdown.spawn(served.jobs.clone().run(shutdown.clone())),
            shutdown.spawn(privacy),
            shutdown.spawn(self.pulls_writer.run(served_all.clone())),
            shutdown.spawn(
                self.members_writer
                    .run(members.clone(), served_all, shutdown.clone()),
            ),
        ]);
        let cancelled = shutdown.cancellation();
        shutdown.spawn(cancelled.run_until_cancelled_owned(async move {
            join_all(writers).await;
            database.close().await;
        }));
        let (part, ending) = (self.part, shutdown.clone());
        part.ready();
        shutdown.spawn(async move {
            ending.draining().await;
            part.not_ready("stopping");
        });
    }
}

/// The manager's own identity, and the authority that issued it; no authority in plain-text
/// clusters.
async fn open_identity(
    database: &ManagerDatabase,
    settings: &Settings,
    metrics: &IdentityMetrics,
    shutdown: &ProcessShutdown,
) -> Result<(ProcessIdentity, Option<Authority>), ManagerStartError> {
    if settings.identity.insecure {
        return Ok((ProcessIdentity::insecure(metrics), None));
    }
    let authority = Authority::open(database.clone(), settings).await;
    let authority = authority.map_err(ManagerStartError::Authority)?;
    let identity = match settings.identity.files {
        Some(_) => ProcessIdentity::open(settings, PeerRole::Manager, metrics, shutdown).await,
        None => {
            let issuer = authority.issuer(PeerRole::Manager, settings.node.id.clone());
            ProcessIdentity::issued(issuer, metrics, shutdown).await
        }
    };
    let identity = identity.map_err(ManagerStartError::Identity)?;
    Ok((identity, Some(authority)))
}

/// Binds the gRPC listener for members and the HTTP listener of the API.
async fn listen(manager: &ManagerSettings) -> Result<(Listener, Listener), ManagerStartError> {
    let listen = manager.listen;
    let rpc = Listener::bind(listen, rpc::MAX_CONNECTIONS);
    let rpc = rpc.await;
    let rpc = rpc.map_err(|source| ManagerStartError::Listen { listen, source })?;
    let listen = manager.api_listen;
    let api = Listener::bind(listen, web::MAX_CONNECTIONS);
    let api = api.await;
    let api = api.map_err(|source| ManagerStartError::Api { listen, source })?;
    Ok((rpc, api))
}

/// The key that encrypts secrets in the database, if one is configured.
fn seal(manager: &ManagerSettings) -> Result<Option<Arc<Seal>>, ManagerStartError> {
    let seal = manager.seal_key.as_ref().map(Seal::new).transpose();
    let seal = seal.map_err(|error| ManagerStartError::Authority(error.into()))?;
    Ok(seal.map(Arc::new))
}

/// Checks the files and directories that [`ManagerInstance::bind`] needs, without the database's
/// content.
pub fn start_faults(settings: &Settings) -> Vec<StartFault> {
    let (manager, identity) = (&settings.manager, &settings.identity);
    let database = match DatabaseLocation::of(settings) {
        DatabaseLocation::File(path) => StartFault::of("manager.database", check_file(&path)),
        DatabaseLocation::Postgres(_) => None,
    };
    // Without certificate files the manager issues its own certificate.
    let own = identity.files.as_ref().and_then(|_| {
        let checked = ProcessIdentity::check(settings, PeerRole::Manager);
        StartFault::of("identity.certificate", checked)
    });
    let faults = [
        database,
        own,
        StartFault::of("pin", ConfiguredPins::new(&settings.pins)),
        StartFault::of(
            "manager.admin_password_file",
            manager.admin_password.iter().try_for_each(check_length),
        ),
        StartFault::of("manager.seal_key_file", seal(manager)),
        StartFault::of("manager.api_certificate", tls(manager)),
    ];
    faults.into_iter().flatten().collect()
}

/// The API's certificate, if one is configured.
fn tls(manager: &ManagerSettings) -> Result<Option<Tls>, ManagerStartError> {
    let (certificate, key) = (&manager.api_certificate, &manager.api_key);
    let files = certificate.clone().zip(key.clone());
    let files = files.map(|(certificate, key)| TlsFiles { certificate, key });
    files
        .map(Tls::open)
        .transpose()
        .map_err(ManagerStartError::Tls)
}
