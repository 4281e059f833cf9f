//! Assembles the front ends for clients, and binds their listeners.

use std::net::SocketAddr;
use std::sync::Arc;

use darner_mirror_http::ListenMetrics;
use darner_service::config::ProcessCommand;
use darner_service::health::ProcessHealth;
use darner_service::identity::local::{DIRECTORY, LocalTlsServer};
use darner_service::metrics::MetricsRegistry;
use darner_service::settings::Settings;
use darner_service::shutdown::ProcessShutdown;

use super::MirrorStartError;
use crate::content::downloads::{DownloadDependencies, PartedFetches};
use crate::content::holdings::StoreScanner;
use crate::content::imports::{ImportReplicator, ImportUploads};
use crate::content::service::{ContentService, FileService, ImportService};
use crate::frontends::accounting::RequestAccounting;
use crate::frontends::clients::{AllRoutes, ClientListener, ModelRoutes};
use crate::frontends::diagnosis::{DiagnosisFront, HostSettings};
use crate::frontends::fast_unpack::FastUnpackFront;
use crate::frontends::files::FileFront;
use crate::frontends::imports::ImportsFront;
use crate::frontends::models::ModelsFront;
use crate::frontends::proxy::ForwardProxyListener;
use crate::frontends::records::{OperatorToken, RecordsFront};
use crate::frontends::registry::{
    ClusterHandles, PodFront, RegistryError, RegistryFront, RuntimeRequests,
};

#[derive(Debug)]
pub(super) struct ClientListeners {
    pub(super) runtime_requests: RuntimeRequests,
    parted: PartedFetches,
    grace: std::time::Duration,
    registry: ClientListener<AllRoutes>,
    proxy: Option<ForwardProxyListener>,
    models: Option<ClientListener<ModelRoutes>>,
    pods: Option<ClientListener<PodFront>>,
}

/// The services that the front ends call.
pub(super) struct ClientServices<'a> {
    pub(super) content: &'a ContentService,
    pub(super) files: &'a FileService,
    pub(super) imports: &'a ImportService,
    pub(super) health: &'a ProcessHealth,
}

impl ClientListeners {
    pub(super) async fn bind(
        command: ProcessCommand,
        settings: &Settings,
        services: ClientServices<'_>,
        parts: &DownloadDependencies,
        scanner: &StoreScanner,
        imports: &Arc<ImportReplicator>,
        metrics: &MetricsRegistry,
    ) -> Result<Self, MirrorStartError> {
        let content = services.content;
        let (listen, is_plain) = (settings.registry.listen, !settings.registry.tls);
        let accounting = Arc::new(RequestAccounting::new(&settings.registry, metrics));
        let (upstreams, shutdown) = (&parts.upstreams, &parts.shutdown);
        let new_front = || {
            let cluster = ClusterHandles {
                swarm: parts.swarm.clone(),
                peers: parts.peers.clone(),
            };
            RegistryFront::new(
                &settings.registry,
                content,
                upstreams,
                cluster,
                accounting.clone(),
                shutdown,
            )
            .map_err(MirrorStartError::Registry)
        };
        let images = Arc::new(new_front()?);
        let files = FileFront::new(content, services.files, upstreams, metrics);
        let models = Arc::new(ModelsFront::new(
            content,
            &files,
            upstreams,
            accounting.clone(),
            is_plain,
        ));
        let token = OperatorToken::write(&settings.data_dir);
        let fast_unpack = settings.runtimes.fast_unpack.clone().map(|socket| {
            FastUnpackFront::start(
                socket,
                images.clone(),
                content.pulls().clone(),
                services.health,
                shutdown,
            )
        });
        let routes = AllRoutes {
            registry: images.clone(),
            fast_unpack,
            models: models.clone(),
            files: files.clone(),
            diagnosis: DiagnosisFront::new(
                HostSettings::of(command, settings),
                upstreams,
                parts.relay.as_ref().map(|site| site.client.clone()),
                images.runtime_requests.clone(),
                token,
            ),
            records: Arc::new(RecordsFront::new(
                settings,
                token,
                content.pulls().clone(),
                scanner.clone(),
            )),
            imports: ImportsFront {
                service: services.imports.clone(),
                imports: imports.clone(),
                uploads: ImportUploads::new(imports),
                token,
            },
            accounting: accounting.clone(),
            tls: local_tls(settings)?,
            is_loopback: listen.ip().is_loopback(),
        };
        let registry = ClientListener::bind(listen, routes).await;
        let failed = |source| MirrorStartError::Registry(RegistryError::Bind { listen, source });
        let mut listeners = Self {
            runtime_requests: images.runtime_requests.clone(),
            registry: registry.map_err(failed)?,
            parted: parts.parted.clone(),
            grace: settings.shutdown.grace,
            proxy: None,
            models: None,
            pods: None,
        };
        if let Some(listen) = settings.proxy.listen {
            let bound = ForwardProxyListener::bind(
                listen,
                &settings.proxy,
                images,
                files,
                upstreams,
                shutdown,
            )
            .await;
            listeners.proxy = Some(bound.map_err(MirrorStartError::Proxy)?);
        }
        if let Some(listen) = settings.models.listen {
            let bound = ClientListener::bind(listen, ModelRoutes(models)).await;
            listeners.models =
                Some(bound.map_err(|source| MirrorStartError::Models { listen, source })?);
        }
        if let Some(listen) = settings.pods.listen {
            let bound = ClientListener::bind(listen, PodFront::new(new_front()?, settings)).await;
            listeners.pods =
                Some(bound.map_err(|source| MirrorStartError::Pods { listen, source })?);
        }
        Ok(listeners)
    }

    /// The addresses by the names of their listeners.
    pub(super) fn addresses(&self) -> Vec<(&'static str, SocketAddr)> {
        let mut addresses = vec![("registry", self.registry.address())];
        addresses.extend(self.proxy.as_ref().map(|proxy| ("proxy", proxy.address())));
        addresses.extend(
            self.models
                .as_ref()
                .map(|models| ("models", models.address())),
        );
        addresses.extend(self.pods.as_ref().map(|pods| ("pods", pods.address())));
        addresses
    }

    pub(super) fn serve(self, metrics: &ListenMetrics, shutdown: &ProcessShutdown) {
        shutdown.spawn(self.registry.serve(
            self.parted.clone(),
            self.grace,
            metrics.clone(),
            shutdown.clone(),
        ));
        if let Some(proxy) = self.proxy {
            shutdown.spawn(proxy.serve(metrics.clone()));
        }
        if let Some(pods) = self.pods {
            shutdown.spawn(pods.serve(self.parted, self.grace, metrics.clone(), shutdown.clone()));
        }
        if let Some(models) = self.models {
            shutdown.spawn(models.serve(
                PartedFetches::default(),
                self.grace,
                metrics.clone(),
                shutdown.clone(),
            ));
        }
    }
}

/// The certificate for programs on this machine, if they use TLS.
fn local_tls(settings: &Settings) -> Result<Option<LocalTlsServer>, MirrorStartError> {
    let registry = &settings.registry;
    let open = || LocalTlsServer::open(&settings.data_dir.join(DIRECTORY), registry.listen.ip());
    let local = registry.tls.then(open).transpose();
    local.map_err(MirrorStartError::Tls)
}
