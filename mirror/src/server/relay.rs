//! Assembles either end of the link between a relay and its sites.

use std::path::Path;

use darner_mirror_listeners::HttpListener;
use darner_mirror_relay::client::RelayClient;
use darner_mirror_relay::ledger::SiteLedger;
use darner_mirror_relay::patches::Patches;
use darner_mirror_relay::routes::SitesFront;
use darner_mirror_relay::service::RelayService;
use darner_service::health::ProcessHealth;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::Directory;
use darner_service_identity::relay::RelayKeys;
use darner_service_settings::Settings;

use super::{MirrorStartError, NodeServices};

/// `None` unless this mirror is a relay.
pub(super) async fn bind(
    settings: &Settings,
    node: &NodeServices,
    directory: &Directory,
) -> Result<Option<HttpListener>, MirrorStartError> {
    let (Some(listen), Some(file)) = (settings.relay.listen, &settings.relay.key_file) else {
        return Ok(None);
    };
    let public = node.downloads.parts();
    let keys = keys(settings, file, &node.health, &public.shutdown);
    let sites = SiteLedger::new(keys.clone(), node.pulls.clone(), directory, &node.metrics);
    let patches = Patches::new(&settings.data_dir, &public.shutdown);
    let service = RelayService::new(
        node.content.clone(),
        public,
        node.private.clone(),
        patches,
        sites,
    );
    let bound = SitesFront::new(service, keys, &node.metrics)
        .server()
        .bind(listen)
        .await;
    bound
        .map(Some)
        .map_err(|source| MirrorStartError::Relay { listen, source })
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
