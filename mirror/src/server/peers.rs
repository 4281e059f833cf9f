//! Assembles the listener for other nodes.

use std::net::SocketAddr;
use std::sync::Arc;

use darner_mirror_download::DownloadDependencies;
use darner_mirror_imports::peer_routes::ImportPeerFront;
use darner_mirror_listeners::HttpServer;
use darner_mirror_peer_api::hold_requests::MAX_HOLDS;
use darner_mirror_peer_api::upload_queue::UploadQueue;
use darner_mirror_peer_api::{PeerServerState, PiecesMetrics};
use darner_mirror_relay::bases::held::peer_routes;
use darner_service::tcp::TcpPort;
use darner_service_identity::{ProcessIdentity, listener};
use darner_service_settings::Settings;
use tokio::sync::Semaphore;

use super::{MirrorStartError, NodeServices};

/// The socket is bound first, because the node announces its address.
pub(super) async fn bind(settings: &Settings) -> Result<(TcpPort, SocketAddr), MirrorStartError> {
    let listen = settings.pieces.listen;
    let failed = |source| MirrorStartError::Pieces { listen, source };
    let listener = listener::bind(listen).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    Ok((listener, address))
}

pub(super) fn server(
    settings: &Settings,
    identity: ProcessIdentity,
    node: &NodeServices,
    metrics: PiecesMetrics,
) -> HttpServer {
    let DownloadDependencies {
        store,
        upstreams,
        bandwidth,
        shutdown,
        ..
    } = node.downloads.parts();
    let serving = PeerServerState {
        store: store.clone(),
        downloads: node.downloads.clone(),
        resolver: node.resolver.clone(),
        content: node.content.clone(),
        files: upstreams.files().clone(),
        role: settings.mirror.role,
        upload_queue: UploadQueue::open(settings.pieces.upload_slots, shutdown),
        holds: Arc::new(Semaphore::new(MAX_HOLDS)),
        bandwidth: bandwidth.clone(),
        metrics,
        gossip: node.imports.spreader().gossip.clone(),
        shutdown: shutdown.clone(),
    };
    let imports = ImportPeerFront {
        imports: node.imports.clone(),
        store: store.clone(),
        blocked: node.blocked.clone(),
        bandwidth: bandwidth.clone(),
    };
    let mut extras = imports.routes();
    if node.relay.is_some() {
        extras = extras.merge(peer_routes(store.clone(), node.private_store().cloned()));
    }
    darner_mirror_peer_api::server(identity, serving, node.private.as_ref(), extras)
}
