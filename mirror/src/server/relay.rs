//! Assembles either end of the link between a relay and its sites.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use darner_mirror_http::ListenMetrics;
use darner_service::directory::Directory;
use darner_service::health::ProcessHealth;
use darner_service::identity::relay::RelayKeys;
use darner_service::listener;
use darner_service::metrics::MetricsRegistry;
use darner_service::settings::Settings;
use darner_service::shutdown::ProcessShutdown;
use tokio::net::TcpListener;

use super::MirrorStartError;
use crate::content::patches::Patches;
use crate::content::service::ContentService;
use crate::content::service::relay::RelayService;
use crate::content::sites::SiteLedger;
use crate::frontends::sites::SitesFront;
use crate::relay::RelayClient;

#[derive(Debug)]
pub(super) struct RelayListener {
    pub(super) address: SocketAddr,
    listener: TcpListener,
    front: SitesFront,
}

impl RelayListener {
    /// `None` unless this mirror is a relay.
    pub(super) async fn bind(
        settings: &Settings,
        content: &ContentService,
        directory: &Directory,
        health: &ProcessHealth,
        metrics: &MetricsRegistry,
        shutdown: &ProcessShutdown,
    ) -> Result<Option<Self>, MirrorStartError> {
        let (Some(listen), Some(file)) = (settings.relay.listen, &settings.relay.key_file) else {
            return Ok(None);
        };
        let failed = |source| MirrorStartError::Relay { listen, source };
        let listener = listener::bind(listen).await.map_err(failed)?;
        let keys = keys(settings, file, health, shutdown);
        let sites = SiteLedger::new(keys.clone(), content.pulls().clone(), directory, metrics);
        let service = RelayService::new(
            content.clone(),
            Patches::new(&settings.data_dir, shutdown),
            sites,
        );
        Ok(Some(Self {
            address: listener.local_addr().map_err(failed)?,
            front: SitesFront::new(service, keys, metrics),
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
pub(super) fn client(
    settings: &Settings,
    health: &ProcessHealth,
    metrics: &MetricsRegistry,
    shutdown: &ProcessShutdown,
) -> Option<RelayClient> {
    let address = settings.relay.address.clone()?;
    let keys = keys(
        settings,
        settings.relay.key_file.as_ref()?,
        health,
        shutdown,
    );
    let client = RelayClient::start(address, keys, metrics, shutdown);
    let checked = client.clone();
    health.add_check("relay", move || checked.problem());
    Some(client)
}

fn keys(
    settings: &Settings,
    file: &Path,
    health: &ProcessHealth,
    shutdown: &ProcessShutdown,
) -> RelayKeys {
    let keys = RelayKeys::follow(file, settings.node.id.clone(), shutdown);
    let checked = keys.clone();
    health.add_check("relay_keys", move || checked.problem());
    keys
}
