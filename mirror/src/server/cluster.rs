//! This node's part in the cluster: how it describes itself, how it finds the schedulers, and how
//! they learn what it holds.

use std::net::SocketAddr;
use std::sync::Arc;

use darner_proto::gossip::MemberPlace;
use darner_proto::id::{DEFAULT_WEIGHT, Host, WEIGHT_LABEL, repository_key};
use darner_proto::piece_map::PieceSigner;
use darner_service::directory::Directory;
use darner_service::gossip::{self, Gossip, GossipMetrics};
use darner_service::health::Health;
use darner_service::identity::Identity;
use darner_service::metrics::Metrics;
use darner_service::settings::Settings;
use darner_service::shutdown::Shutdown;
use tokio::sync::broadcast::error::RecvError;

use super::StartError;
use crate::content::store::{Store, StoreEvent};
use crate::control::figures;
use crate::frontends::peers::PiecesMetrics;
use crate::sources::swarm::sessions::Input;
use crate::sources::swarm::{Inventory, Schedulers, Swarm};

pub(super) fn host(
    settings: &Settings,
    bound: SocketAddr,
    signer: &PieceSigner,
) -> Result<Host, StartError> {
    let address = match &settings.pieces.advertise {
        Some(advertise) => advertise.clone(),
        None if bound.ip().is_unspecified() => return Err(StartError::Advertise(bound)),
        None => bound.to_string(),
    };
    let mut labels = settings.node.labels.clone();
    if settings.mirror.weight != DEFAULT_WEIGHT {
        labels.insert(WEIGHT_LABEL.to_owned(), settings.mirror.weight.to_string());
    }
    Ok(Host {
        id: settings.node.id.clone(),
        address: darner_proto::id::parse_address(address).map_err(StartError::BadAdvertise)?,
        role: settings.mirror.role,
        labels,
        signing_key: Some(signer.public()),
        upload_slots: settings.pieces.upload_slots,
    })
}

/// Finds the schedulers through the manager, or through this node's settings.
pub(super) async fn directory(
    settings: &Settings,
    me: &Host,
    identity: &Identity,
    shutdown: &Shutdown,
) -> Result<Directory, StartError> {
    match &settings.manager.address {
        Some(manager) => {
            let me = me.clone();
            let directory = Directory::managed(manager, me, &settings.data_dir, identity, shutdown);
            let directory = directory.map_err(StartError::Directory)?;
            directory.wait_until_complete().await;
            Ok(directory)
        }
        None => Ok(Directory::fixed(&settings.scheduler.addresses)),
    }
}

/// Membership in a cluster without servers; `None` if it is not enabled.
pub(super) fn gossip(
    settings: &Settings,
    me: &Host,
    identity: &Identity,
    metrics: &Metrics,
    shutdown: &Shutdown,
) -> Option<Gossip> {
    if !settings.gossip.enabled {
        return None;
    }
    let scheduler = &settings.scheduler;
    let advertised = scheduler.advertise.as_ref();
    let advertised = advertised.and_then(|address| address.rsplit_once(':')?.1.parse().ok());
    let options = gossip::GossipOptions {
        id: me.id.clone(),
        place: MemberPlace {
            address: me.address.clone(),
            scheduler_port: advertised.unwrap_or(scheduler.listen.port()),
            role: me.role,
            labels: me.labels.clone(),
        },
        join: settings.gossip.join.clone(),
        service: gossip::KubernetesService::of(&settings.gossip),
    };
    let metrics = GossipMetrics::new(metrics);
    Some(Gossip::start(options, identity, metrics, shutdown))
}

/// The configured schedulers, and those of mirrors in a cluster without servers.
pub(super) fn schedulers(directory: &Directory, gossip: Option<&Gossip>) -> Schedulers {
    Schedulers {
        named: directory.watch(),
        keepers: gossip.map(Gossip::keepers),
    }
}

/// Reports this node's counters to the manager, and its problems to the manager and the admin
/// listener.
pub(super) fn report_state(
    (health, metrics): (&Health, &Metrics),
    store: &Store,
    directory: &Directory,
    gossip: &Option<Gossip>,
    swarm: &Swarm,
) {
    figures::tell(directory.orders(), metrics);
    directory.orders().tell_health(health);
    health.add_check("store", store.watch());
    let asked = directory.clone();
    health.add_check("membership", move || asked.problem());
    if let Some(gossip) = gossip.clone() {
        health.add_check("gossip", move || gossip.problem());
    }
    let asked = swarm.clone();
    health.add_check("schedulers", move || asked.trouble());
}

pub(super) fn inventory(store: &Store, pieces: PiecesMetrics) -> Inventory {
    let (listed, asked) = (store.clone(), store.clone());
    Inventory {
        sending: Arc::new(move || pieces.sending()),
        keys: Arc::new(move || {
            let mut keys = listed.keys();
            keys.extend(listed.sources().iter().map(repository_key));
            keys
        }),
        holds: Arc::new(move |key| {
            asked.size_of(key).is_some()
                || asked
                    .sources()
                    .iter()
                    .any(|source| repository_key(source) == *key)
        }),
    }
}

/// Announces content to the schedulers when the store gains or loses it. It follows the store's
/// events, so that every way to fill the store is covered.
pub(super) async fn announce(store: &Store, swarm: &Swarm, shutdown: &Shutdown) {
    let mut events = store.events();
    loop {
        let event = tokio::select! {
            event = events.recv() => event,
            () = shutdown.draining() => break,
        };
        match event {
            Ok(StoreEvent::Held(digest)) => swarm.tell(Input::Held(vec![digest])).await,
            Ok(StoreEvent::Withdrawn(digest)) => swarm.tell(Input::Withdrawn(vec![digest])).await,
            // A separate event withdraws the content.
            Ok(StoreEvent::Damaged(..)) => {}
            // The missed events may have added or removed content.
            Err(RecvError::Lagged(_)) => swarm.tell(Input::Inventory(Vec::new())).await,
            Err(RecvError::Closed) => break,
        }
    }
    // The node is stopping: withdraw everything.
    swarm.tell(Input::Withdrawn(store.keys())).await;
}
