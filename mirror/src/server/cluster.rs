//! This node's part in the cluster: how it describes itself, how it finds the schedulers, and how
//! they learn what it holds.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;

use darner_mirror_content::outage::OutageCover;
use darner_mirror_download::sharing::offers::PrivateOffers;
use darner_mirror_imports::{KnownImports, announced_keys};
use darner_mirror_peer_client::sessions::SessionInput;
use darner_mirror_peer_client::{InventoryCallbacks, Schedulers, SwarmHandle};
use darner_mirror_store::{ContentStore, StoreEvent};
use darner_proto::gossip::MemberDetails;
use darner_proto::id::{DEFAULT_WEIGHT, Host, WEIGHT_LABEL, registry_key, repository_key};
use darner_proto::piece_map::PieceSigner;
use darner_service::health::ProcessHealth;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::Directory;
use darner_service_directory::own_address::AdvertisedHost;
use darner_service_gossip::{GossipHandle, GossipMetrics};
use darner_service_identity::ProcessIdentity;
use darner_service_kubernetes::KubernetesService;
use darner_service_settings::Settings;
use tokio::sync::broadcast::error::RecvError;

use super::MirrorStartError;
use crate::control::figures;

pub(super) fn host(
    settings: &Settings,
    bound: SocketAddr,
    signer: &PieceSigner,
) -> Result<AdvertisedHost, MirrorStartError> {
    let advertise = settings.pieces.advertise.clone();
    let address = advertise.unwrap_or_else(|| bound.to_string());
    let mut labels = settings.node.labels.clone();
    if settings.mirror.weight != DEFAULT_WEIGHT {
        labels.insert(WEIGHT_LABEL.to_owned(), settings.mirror.weight.to_string());
    }
    Ok(AdvertisedHost::from(Host {
        id: settings.node.id.clone(),
        address: darner_proto::id::parse_address(address)
            .map_err(MirrorStartError::BadAdvertise)?,
        role: settings.mirror.role,
        labels,
        signing_key: Some(signer.public()),
        upload_slots: settings.pieces.upload_slots,
    }))
}

/// Finds the schedulers through the manager, or through this node's settings.
pub(super) async fn directory(
    settings: &Settings,
    me: &AdvertisedHost,
    identity: &ProcessIdentity,
    shutdown: &ProcessShutdown,
) -> Result<Directory, MirrorStartError> {
    match &settings.manager.address {
        Some(manager) => {
            let me = me.clone();
            let directory = Directory::managed(manager, me, &settings.data_dir, identity, shutdown);
            let directory = directory.map_err(MirrorStartError::Directory)?;
            directory.wait_until_complete().await;
            Ok(directory)
        }
        None => Ok(Directory::fixed(&settings.scheduler.addresses)),
    }
}

/// Membership in a cluster without servers; `None` if it is not enabled.
pub(super) fn gossip(
    settings: &Settings,
    me: &AdvertisedHost,
    identity: &ProcessIdentity,
    metrics: &MetricsRegistry,
    shutdown: &ProcessShutdown,
) -> Option<GossipHandle> {
    if !settings.gossip.enabled {
        return None;
    }
    let scheduler = &settings.scheduler;
    let advertised = scheduler.advertise.as_ref();
    let advertised = advertised.and_then(|address| address.rsplit_once(':')?.1.parse().ok());
    let (own, mut me) = (me.clone(), me.current(None));
    let options = darner_service_gossip::GossipOptions {
        id: me.id.clone(),
        details: MemberDetails {
            address: me.address.clone(),
            scheduler_port: advertised.unwrap_or(scheduler.listen.port()),
            role: me.role,
            labels: me.labels.clone(),
        },
        join: settings.gossip.join.clone(),
        service: KubernetesService::of(&settings.gossip).map(|service| Arc::new(service) as _),
    };
    let metrics = GossipMetrics::registered(metrics);
    let gossip = GossipHandle::start(options, identity, metrics, shutdown);
    let (handle, ending) = (gossip.clone(), shutdown.clone());
    shutdown.spawn(async move {
        loop {
            tokio::select! {
                () = own.until_moved(&me, None) => me = own.current(None),
                () = ending.draining() => return,
            }
            handle.move_to(me.address.clone()).await;
        }
    });
    Some(gossip)
}

/// The configured schedulers, and those of mirrors in a cluster without servers.
pub(super) fn schedulers(directory: &Directory, gossip: Option<&GossipHandle>) -> Schedulers {
    Schedulers {
        named: directory.watch(),
        keepers: gossip.map(GossipHandle::keepers),
    }
}

/// Reports this node's counters to the manager, and its problems to the manager and the admin
/// listener.
pub(super) fn report_state(
    health: &ProcessHealth,
    metrics: &MetricsRegistry,
    store: &ContentStore,
    directory: &Directory,
    gossip: &Option<GossipHandle>,
    swarm: &SwarmHandle,
) {
    figures::report(directory.orders(), metrics);
    directory.orders().report_health(health);
    health.add_check("store", store.watch());
    health.add_check("disk", store.watch_disk());
    let handle = directory.clone();
    health.add_check("membership", move || handle.problem());
    if let Some(gossip) = gossip.clone() {
        health.add_check("gossip", move || gossip.problem());
    }
    let handle = swarm.clone();
    health.add_check("schedulers", move || handle.current_problem());
}

pub(super) fn inventory(
    store: &ContentStore,
    offers: &PrivateOffers,
    imports: &KnownImports,
    outage: &OutageCover,
    me: &AdvertisedHost,
) -> InventoryCallbacks {
    let (listed, handle) = (store.clone(), store.clone());
    let (listed_offers, offers) = (offers.clone(), offers.clone());
    let (listed_outage, outage) = (outage.clone(), outage.clone());
    let imports = imports.clone();
    let me = me.configured().id.clone();
    let of_imports = move || announced_keys(&imports, &me);
    let listed_imports = of_imports.clone();
    InventoryCallbacks {
        keys: Arc::new(move || {
            let mut keys = listed.keys();
            let repositories = listed.repository_names();
            let registries: HashSet<_> = repositories.iter().map(|it| &it.registry).collect();
            keys.extend(repositories.iter().map(repository_key));
            keys.extend(registries.into_iter().map(registry_key));
            keys.extend(listed.tag_keys());
            keys.extend(listed_offers.stored_tasks());
            keys.extend(listed_imports());
            keys.extend(listed_outage.keys());
            keys
        }),
        holds: Arc::new(move |key| {
            handle.size_of(key).is_some()
                || handle.has_tag_key(key)
                || offers.is_stored(key)
                || outage.has_key(key)
                || of_imports().contains(key)
                || handle.repository_names().iter().any(|source| {
                    repository_key(source) == *key || registry_key(&source.registry) == *key
                })
        }),
    }
}

/// Announces content to the schedulers when the store gains or loses it. It follows the store's
/// events, so that every way to fill the store is covered.
pub(super) async fn announce(
    store: &ContentStore,
    swarm: &SwarmHandle,
    shutdown: &ProcessShutdown,
) {
    let mut events = store.events();
    loop {
        let event = tokio::select! {
            event = events.recv() => event,
            () = shutdown.draining() => break,
        };
        match event {
            Ok(StoreEvent::Held(digest)) => {
                swarm.send_input(SessionInput::Held(vec![digest])).await
            }
            Ok(StoreEvent::Withdrawn(digest)) => {
                swarm
                    .send_input(SessionInput::Withdrawn(vec![digest]))
                    .await
            }
            // A separate event withdraws the content.
            Ok(StoreEvent::Damaged(..)) => {}
            // The missed events may have added or removed content.
            Err(RecvError::Lagged(_)) => {
                swarm.send_input(SessionInput::Inventory(Vec::new())).await
            }
            Err(RecvError::Closed) => break,
        }
    }
    // The node is stopping: withdraw everything.
    swarm
        .send_input(SessionInput::Withdrawn(store.keys()))
        .await;
}
