//! Assembles the mirror: opens the store, binds the listeners, connects to the schedulers, and
//! stops everything in order.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use darner_mirror_content::outage::OutageCover;
use darner_mirror_content::repair::Repair;
use darner_mirror_content::{ContentService, PrivateContent};
use darner_mirror_download::buffers::Buffers;
use darner_mirror_download::metrics::DownloadMetrics;
use darner_mirror_download::sharing::offers::PrivateOffers;
use darner_mirror_download::{DownloadDependencies, Downloads, StoreKind};
use darner_mirror_files::proxy::ProxyError;
use darner_mirror_files::service::FileService;
use darner_mirror_imports::{
    ImportReplicator, ImportService, ImportSpreader, ImportsFile, ImportsFileError, KnownImports,
    listed_blobs,
};
use darner_mirror_limits::bandwidth::Bandwidth;
use darner_mirror_listeners::{HttpListener, ListenMetrics};
use darner_mirror_name_lookup::access::RandomKeyError;
use darner_mirror_name_lookup::blocked::Blocklist;
use darner_mirror_name_lookup::names::Resolver;
use darner_mirror_peer_api::PiecesMetrics;
use darner_mirror_peer_client::{PeerError, Peers, PortCheck, SwarmHandle};
use darner_mirror_records::PullRecorder;
use darner_mirror_registry_api::{RegistryError, RuntimeRequests};
use darner_mirror_relay::bases::SiteBases;
use darner_mirror_relay::client::RelayClient;
use darner_mirror_relay::source::SiteRelay;
use darner_mirror_store::{ContentStore, ScrubSchedule, StoreError, StoreOptions};
use darner_mirror_upstream::{RuntimeAuthorities, UpstreamError, Upstreams};
use darner_proto::id::HostId;
use darner_proto::invalid::Invalid;
use darner_proto::piece_map::PieceSigner;
use darner_proto::scheduler::Lease;
use darner_proto_reports::outage::report::OutageReport;
use darner_service::health::{HealthPart, ProcessHealth};
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::DirectoryError;
use darner_service_directory::orders::Orders;
use darner_service_identity::ProcessIdentity;
use darner_service_identity::local::LocalError;
use darner_service_identity::signer::{SignerError, piece_signer};
use darner_service_kubernetes::NodeCordon;
use darner_service_settings::Settings;
use darner_service_settings::config::ProcessCommand;
use futures_util::future::{BoxFuture, OptionFuture};
use tokio::sync::mpsc;

use crate::control::figures;
use crate::control::holdings::{HeldImagesReporter, StoreScanner};
use crate::control::preheat::Preheater;
use crate::control::removal::Remover;
use crate::control::rules::AppliedRules;
use crate::runtime::RuntimeContent;
use crate::runtime::images::RuntimeImageList;
use cluster::{announce, directory, gossip, host, inventory, report_state, schedulers};

mod check;
mod clients;
mod cluster;
mod keep_free;
mod outage_files;
mod peers;
mod private;
mod relay;

pub use crate::control::holdings::RuntimeSettings;
pub use check::{start_faults, start_warnings};

/// A mirror or seed that is bound to its addresses.
#[derive(Debug)]
pub struct MirrorServer {
    listeners: Vec<HttpListener>,
    runtime_requests: RuntimeRequests,
    content: ContentService,
    outage: OutageCover,
    downloads: Downloads,
    pulls: PullRecorder,
    leases: mpsc::Receiver<(HostId, Lease)>,
    store: ContentStore,
    private: Option<PrivateContent>,
    swarm: SwarmHandle,
    preheat: Preheater,
    rules: AppliedRules,
    repair: Repair,
    orders: Orders,
    held_images_reporter: HeldImagesReporter,
    runtime: Option<(RuntimeContent, RuntimeImageList, HealthPart)>,
    remover: Remover,
    imports: Arc<ImportReplicator>,
    listening: ListenMetrics,
    part: HealthPart,
    shutdown: ProcessShutdown,
}

/// What the listeners call.
struct NodeServices {
    content: ContentService,
    resolver: Resolver,
    /// Those of the public store.
    downloads: Downloads,
    private: Option<PrivateContent>,
    blocked: Blocklist,
    files: FileService,
    import_service: ImportService,
    imports: Arc<ImportReplicator>,
    /// `None` unless the node is part of a site.
    relay: Option<RelayClient>,
    pulls: PullRecorder,
    scanner: StoreScanner,
    health: ProcessHealth,
    metrics: MetricsRegistry,
}

impl NodeServices {
    fn private_store(&self) -> Option<&ContentStore> {
        self.private.as_ref().map(PrivateContent::store)
    }
}

/// What a mirror learns from the process that it is part of.
#[derive(Debug)]
pub struct MirrorProcess {
    pub command: ProcessCommand,
    pub authorities: Option<Arc<dyn RuntimeAuthorities>>,
}

impl Default for MirrorProcess {
    fn default() -> Self {
        Self {
            command: ProcessCommand::Mirror,
            authorities: None,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum MirrorStartError {
    #[error("cannot open the store in {path}")]
    Store {
        path: PathBuf,
        #[source]
        source: StoreError,
    },
    #[error("cannot open the list of imported images")]
    Imports(#[from] ImportsFileError),
    #[error("cannot set up an upstream")]
    Upstream(#[source] UpstreamError),
    #[error("private content cannot be served")]
    Access(#[source] RandomKeyError),
    #[error("the node cannot sign piece maps")]
    Identity(#[source] SignerError),
    #[error("cannot look up the cluster's members")]
    Directory(#[source] DirectoryError),
    #[error("cannot set up connections to peers")]
    Peers(#[from] PeerError),
    #[error("cannot bind the pieces listener to {listen}; set [pieces] listen to a free address")]
    Pieces {
        listen: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("cannot bind the registry front end; set [registry] listen to a free address")]
    Registry(#[source] RegistryError),
    #[error("cannot set up TLS for clients")]
    Tls(#[source] LocalError),
    #[error("cannot start the forward proxy")]
    Proxy(#[source] ProxyError),
    #[error("cannot serve models at {listen}; set [models] listen to a free address")]
    Models {
        listen: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("cannot serve pods at {listen}; set [pods] listen to a free address")]
    Pods {
        listen: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("cannot serve sites at {listen}; set [relay] listen to a free address")]
    Relay {
        listen: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("[pieces] advertise cannot be used")]
    BadAdvertise(#[source] Invalid),
}

impl MirrorServer {
    /// Opens the store, binds all listeners and starts to connect to the schedulers.
    pub fn bind<'a>(
        process: MirrorProcess,
        settings: &'a Settings,
        metrics: &'a MetricsRegistry,
        health: &'a ProcessHealth,
        identity: ProcessIdentity,
        shutdown: &'a ProcessShutdown,
    ) -> BoxFuture<'a, Result<Self, MirrorStartError>> {
        Box::pin(async move {
            let part = health.part("mirror");
            let (store, known_imports) = open_store(settings, metrics).await?;
            let bandwidth = Bandwidth::new(&settings.limits, metrics);
            let upstreams = upstreams(settings, process.authorities, metrics, shutdown)?
                .limited(bandwidth.clone());
            let signer = signer(settings)?;
            let (socket, pieces_address) = peers::bind(settings).await?;
            let me = host(settings, pieces_address, &signer)?;
            let directory = directory(settings, &me, &identity, shutdown).await?;
            let pieces_metrics = PiecesMetrics::new(metrics);
            let offers = PrivateOffers::default();
            let outage = OutageCover::new(settings, metrics);
            let checked = outage.clone();
            health.add_check("assume_down", move || checked.problem());
            outage_files::follow(
                settings,
                (outage.clone(), upstreams.clone()),
                health,
                shutdown,
            );
            let held = inventory(&store, &offers, &known_imports, &outage, &me);
            let gossip = gossip(settings, &me, &identity, metrics, shutdown);
            let schedulers = schedulers(&directory, gossip.as_ref());
            let rules = AppliedRules::begin(settings, &upstreams, &bandwidth, &directory);
            let (swarm, leases) = SwarmHandle::start(me, schedulers, held, &identity, shutdown);
            let peers = Peers::new(&settings.node.id, &identity, shutdown)?;
            let relay = relay::client(settings, health, metrics, shutdown);
            let site = relay.clone().map(|client| SiteRelay {
                client,
                bases: SiteBases::new(&store, &known_imports, &upstreams, &swarm, &peers),
                swarm: swarm.clone(),
                shutdown: shutdown.clone(),
            });
            let pulls = PullRecorder::new(metrics);
            let parts = DownloadDependencies {
                store: store.clone(),
                kind: StoreKind::Public,
                upstreams: upstreams.clone(),
                source: site.map(|site| Arc::new(site) as _),
                swarm: swarm.clone(),
                peers: peers.clone(),
                buffers: Buffers::new(metrics),
                intake: Default::default(),
                parted: Default::default(),
                bandwidth,
                activity: Default::default(),
                signer: signer.clone(),
                metrics: DownloadMetrics::new(metrics),
                observer: Arc::new(pulls.clone()),
                shutdown: shutdown.clone(),
            };
            report_state(health, metrics, &store, &directory, &gossip, &swarm);
            health.add_check("cpu", pulls.watch_cpu());
            health.add_check("upstreams", parts.upstreams.watch_connections());
            health.add_check("registry_caches", parts.upstreams.watch_caches());
            health.add_check("registry_storage", parts.upstreams.watch_downloads());
            if settings.manager.address.is_none() {
                health.add_check("registry_reads", parts.upstreams.watch_reads());
            }
            PortCheck::start(&swarm, &peers, health, shutdown);
            let private = private::open(settings, &identity, &parts, offers, metrics).await?;
            keep_answers(settings, &upstreams, &store, private.as_ref());
            let downloads = Downloads::new(parts.clone());
            let spreader = ImportSpreader {
                known: known_imports.clone(),
                copies: Default::default(),
                manager: directory.imports().cloned(),
                gossip,
                swarm: swarm.clone(),
                peers: peers.clone(),
            };
            let imports = ImportReplicator::new(
                spreader,
                &downloads,
                NodeCordon::of(settings),
                health,
                metrics,
            );
            let resolver = Resolver::new(
                &store,
                &upstreams,
                &swarm,
                peers,
                settings.registry.tags_only_from_seeds,
                shutdown,
            );
            let blocked = rules.blocked().clone();
            let import_service = ImportService::new(known_imports.clone(), &parts, blocked.clone());
            let content = ContentService::new(
                resolver.clone(),
                downloads.clone(),
                private.clone(),
                blocked.clone(),
                Arc::new(import_service.clone()),
                outage.clone(),
                metrics,
            );
            health.add_check("registry", content.watch_held_answers());
            directory.pulls().take_from(pulls.clone());
            let node = NodeServices {
                files: FileService::new(&downloads, private.as_ref(), blocked.clone()),
                scanner: StoreScanner::new(
                    &store,
                    private.as_ref().map(PrivateContent::store),
                    &known_imports,
                    &pulls,
                ),
                content,
                resolver,
                downloads,
                private,
                blocked,
                import_service,
                imports,
                relay,
                pulls,
                health: health.clone(),
                metrics: metrics.clone(),
            };
            let repair = Repair::new(&store, node.private_store(), &node.content, metrics);
            let (mut listeners, runtime_requests) =
                clients::bind(process.command, settings, &node).await?;
            let server = peers::server(settings, identity, &node, pieces_metrics);
            listeners.insert(
                1,
                HttpListener {
                    socket,
                    address: pieces_address,
                    server,
                },
            );
            listeners.extend(relay::bind(settings, &node, &directory).await?);
            Ok(Self {
                listeners,
                runtime_requests,
                leases,
                orders: directory.orders().clone(),
                remover: Remover::new(
                    store.clone(),
                    node.private_store().cloned(),
                    directory.orders().clone(),
                ),
                held_images_reporter: HeldImagesReporter::new(
                    node.scanner,
                    node.content.clone(),
                    &directory,
                ),
                runtime: runtime(
                    settings,
                    health,
                    &store,
                    node.private.as_ref(),
                    node.resolver,
                    &node.content,
                ),
                content: node.content.clone(),
                outage,
                preheat: Preheater::new(
                    node.content,
                    node.files,
                    node.pulls.clone(),
                    upstreams,
                    settings.runtimes.unpacker.clone(),
                ),
                downloads: node.downloads,
                pulls: node.pulls,
                imports: node.imports,
                private: node.private,
                store,
                swarm,
                rules,
                repair,
                listening: ListenMetrics::registered(metrics),
                part,
                shutdown: shutdown.clone(),
            })
        })
    }

    /// The addresses by the names of their listeners.
    pub fn addresses(&self) -> Vec<(&'static str, SocketAddr)> {
        self.listeners
            .iter()
            .map(|it| (it.server.name, it.address))
            .collect()
    }

    pub fn runtime_requests(&self) -> RuntimeRequests {
        self.runtime_requests.clone()
    }

    /// Without it, the forecast takes all clients of this node to use the plain address.
    pub fn report_runtimes(&mut self, runtimes: Arc<dyn RuntimeSettings>) {
        self.held_images_reporter.report_runtimes(runtimes);
    }

    /// Makes what this node would report to a manager for `darner images --outage`. The function
    /// blocks.
    pub fn outage_reporter(&self) -> Box<dyn Fn() -> OutageReport + Send + Sync> {
        self.held_images_reporter.outage_reporter()
    }

    pub fn serve(self) {
        let Self {
            listeners,
            content,
            outage,
            downloads,
            pulls,
            leases,
            store,
            private,
            swarm,
            preheat,
            rules,
            repair,
            orders,
            held_images_reporter,
            runtime,
            remover,
            imports,
            listening,
            part,
            shutdown,
            ..
        } = self;
        for listener in listeners {
            listener.serve(&listening, &shutdown);
        }
        let leased = downloads
            .clone()
            .take_leases(leases, rules.blocked().clone());
        let ending = shutdown.clone();
        shutdown.spawn(async move {
            tokio::select! {
                () = leased => {}
                () = ending.draining() => {}
            }
        });
        shutdown.spawn(pulls.run(shutdown.clone()));
        shutdown.spawn(rules.follow(shutdown.clone()));
        shutdown.spawn(repair.run(shutdown.clone()));
        shutdown.spawn(content.clone().announce_for_outages(shutdown.clone()));
        shutdown.spawn(content.renew_names(shutdown.clone()));
        shutdown.spawn(preheat.carry_out(orders, shutdown.clone()));
        let holdings = held_images_reporter.holdings();
        shutdown.spawn(held_images_reporter.report_changes(shutdown.clone()));
        shutdown.spawn(remover.carry_out(shutdown.clone()));
        let handed_over = shutdown.spawn(imports.run());
        if let Some((content, images, health)) = runtime {
            shutdown.spawn(content.follow(health, holdings, outage, shutdown.clone()));
            shutdown.spawn(images.learn(shutdown.clone()));
        }
        part.ready();
        let ending = shutdown.clone();
        shutdown.spawn(async move {
            let public = async {
                announce(&store, &swarm, &ending).await;
                part.not_ready("stopping");
                downloads.idle().await;
            };
            // Running downloads still need the scheduler and their parents.
            tokio::join!(public, OptionFuture::from(private.map(PrivateContent::run)));
            // So does the hand-over of imported content.
            let _ = handed_over.await;
            swarm.stop();
            store.flush().await;
        });
    }
}

/// Follows the container runtime's content, if the settings name its directory.
fn runtime(
    settings: &Settings,
    health: &ProcessHealth,
    store: &ContentStore,
    private: Option<&PrivateContent>,
    resolver: Resolver,
    service: &ContentService,
) -> Option<(RuntimeContent, RuntimeImageList, HealthPart)> {
    let folder = settings.store.runtime_content.as_ref()?;
    let private = private.map(|private| private.links().clone());
    let upstreams = resolver.upstreams().clone();
    let content = RuntimeContent::new(
        &settings.data_dir,
        folder,
        store.clone(),
        private,
        upstreams,
    );
    let images = RuntimeImageList::new(&content, resolver, service.clone());
    let part = health.part("runtime_content");
    part.ready();
    Some((content, images, part))
}

/// The registries of a mirror with these settings, before the manager adds its own.
pub fn upstreams(
    settings: &Settings,
    authorities: Option<Arc<dyn RuntimeAuthorities>>,
    metrics: &MetricsRegistry,
    shutdown: &ProcessShutdown,
) -> Result<Upstreams, MirrorStartError> {
    figures::report_open_repositories(&settings.upstreams, metrics);
    let upstreams = Upstreams::beside_runtime(&settings.upstreams, authorities, metrics, shutdown);
    let role = settings.mirror.role;
    let mut upstreams = upstreams.and_then(|all| all.with_clouds(role));
    if settings.registry.serves_unnamed(role) {
        upstreams = upstreams.and_then(|all| all.with_unnamed(role));
    }
    let routed = upstreams.and_then(|all| all.routed(&settings.routes));
    routed.map_err(MirrorStartError::Upstream)
}

fn keep_answers(
    settings: &Settings,
    upstreams: &Upstreams,
    store: &ContentStore,
    private: Option<&PrivateContent>,
) {
    let stores = [Some(store), private.map(PrivateContent::store)];
    let recorded = || {
        stores
            .into_iter()
            .flatten()
            .flat_map(ContentStore::registries)
            .collect()
    };
    let file = settings.data_dir.join("answered-registries");
    if let Err(error) = upstreams.keep_answers_in(file, recorded) {
        tracing::warn!(%error, "cannot save the list of registries that have answered");
    }
}

fn signer(settings: &Settings) -> Result<Arc<PieceSigner>, MirrorStartError> {
    let signer = piece_signer(&settings.data_dir, settings.node.id.clone());
    signer.map(Arc::new).map_err(MirrorStartError::Identity)
}

async fn open_store(
    settings: &Settings,
    metrics: &MetricsRegistry,
) -> Result<(ContentStore, KnownImports), MirrorStartError> {
    let file = ImportsFile::new(&settings.data_dir);
    let lists = file.read()?;
    let path = settings.data_dir.join("store");
    let options =
        options(settings, path, settings.store.capacity).with_imported(listed_blobs(&lists));
    let store = open_at(options, metrics.clone()).await?;
    let imports = KnownImports::new(file, lists, &store);
    Ok((store, imports))
}

pub(crate) fn options(settings: &Settings, path: PathBuf, capacity: Option<u64>) -> StoreOptions {
    let keep_free = keep_free::percent(settings, &path);
    let options = StoreOptions::new(path, capacity)
        .keeping_free(keep_free)
        .beside_runtime(settings.store.runtime_content.clone());
    let every = settings.store.scrub_every;
    if every.is_zero() {
        return options;
    }
    options.scrubbed(ScrubSchedule {
        every,
        share: settings.store.scrub_share,
    })
}

pub(crate) async fn open_at(
    options: StoreOptions,
    metrics: MetricsRegistry,
) -> Result<ContentStore, MirrorStartError> {
    let path = options.path().to_owned();
    let opened = tokio::task::spawn_blocking(move || ContentStore::open(options, &metrics)).await;
    match opened {
        Ok(opened) => opened.map_err(|source| MirrorStartError::Store { path, source }),
        Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
    }
}
