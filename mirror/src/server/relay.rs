//! Assembles either end of the link between a relay and its sites.

use std::net::SocketAddr;
use std::sync::Arc;

use darner_mirror_http::ListenMetrics;
use darner_proto::id::Role;
use darner_service::health::ProcessHealth;
use darner_service::identity::ProcessIdentity;
use darner_service::listener;
use darner_service::metrics::MetricsRegistry;
use darner_service::secret::Secret;
use darner_service::settings::Settings;
use darner_service::shutdown::ProcessShutdown;
use tokio::net::TcpListener;

use super::MirrorStartError;
use crate::content::patches::Patches;
use crate::content::service::ContentService;
use crate::content::service::relay::RelayService;
use crate::frontends::sites::SitesFront;
use crate::relay::RelayClient;

#[derive(Debug)]
pub(super) struct RelayListener {
    pub(super) address: SocketAddr,
    pub(super) service: RelayService,
    listener: TcpListener,
    front: SitesFront,
}

impl RelayListener {
    /// `None` unless this mirror is a relay.
    pub(super) async fn bind(
        settings: &Settings,
        content: &ContentService,
        metrics: &MetricsRegistry,
        shutdown: &ProcessShutdown,
    ) -> Result<Option<Self>, MirrorStartError> {
        let (Some(listen), Some(key)) = (settings.relay.listen, &settings.relay.key) else {
            return Ok(None);
        };
        let failed = |source| MirrorStartError::Relay { listen, source };
        let listener = listener::bind(listen).await.map_err(failed)?;
        let service = RelayService {
            content: content.clone(),
            patches: Patches::new(&settings.data_dir, shutdown),
        };
        let identity = identity(settings, key, Role::Seed, shutdown).await?;
        Ok(Some(Self {
            address: listener.local_addr().map_err(failed)?,
            front: SitesFront::new(service.clone(), identity, metrics),
            service,
            listener,
        }))
    }

    pub(super) fn serve(self, metrics: &ListenMetrics, shutdown: &ProcessShutdown) {
        let front = Arc::new(self.front);
        shutdown.spawn(darner_mirror_http::accept(
            self.listener,
            front,
            metrics.clone(),
            shutdown.clone(),
        ));
    }
}

/// `None` unless this mirror is part of a site.
pub(super) async fn client(
    settings: &Settings,
    health: &ProcessHealth,
    metrics: &MetricsRegistry,
    shutdown: &ProcessShutdown,
) -> Result<Option<RelayClient>, MirrorStartError> {
    let (Some(address), Some(key)) = (&settings.relay.address, &settings.relay.key) else {
        return Ok(None);
    };
    let identity = identity(settings, key, Role::Mirror, shutdown).await?;
    let client = RelayClient::new(address.clone(), &identity, health.part("relay"), metrics);
    Ok(Some(client))
}

async fn identity(
    settings: &Settings,
    key: &Secret,
    role: Role,
    shutdown: &ProcessShutdown,
) -> Result<ProcessIdentity, MirrorStartError> {
    let identity = ProcessIdentity::of_relay_key(key, role, settings.node.id.clone(), shutdown);
    identity
        .await
        .map_err(|error| MirrorStartError::RelayKey(Box::new(error)))
}
