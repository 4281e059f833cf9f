//! How downloads start and end.

use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_peer_client::{InventoryCallbacks, Schedulers};
use darner_mirror_piece_planner::download::DownloadEvent;
use darner_mirror_store::StoreOptions;
use darner_mock::host;
use darner_proto::id::Role;
use darner_service::metrics::MetricsRegistry;
use darner_service_directory::ClusterView;
use darner_service_identity::ProcessIdentity;

use super::*;
use crate::observer::{DownloadObserver, ObservedDownload};

#[derive(Debug)]
struct Unobserved;

impl DownloadObserver for Unobserved {
    fn begin_download(
        &self,
        _: Digest,
        _: bool,
        _: Option<&ContentOrigin>,
    ) -> Box<dyn ObservedDownload> {
        Box::new(Self)
    }
}

impl ObservedDownload for Unobserved {
    fn observe(&self, _: Arc<waits::DownloadWaits>) {}
    fn received(&self, _: ByteSource, _: u64) {}
    fn peer_sent(&self, _: &darner_proto::id::HostId, _: u64) {}
    fn registry_sent(&self, _: u64) {}
    fn completed(&self) {}

    fn end(&self) {}
}

/// The downloads of a node without peers, with a 1 GiB store.
pub(crate) fn downloads(directory: &std::path::Path) -> Downloads {
    let (metrics, shutdown) = (MetricsRegistry::default(), ProcessShutdown::default());
    let options = StoreOptions::new(directory.join("store"), Some(1 << 30));
    let me = host("me", Role::Mirror);
    let inventory = InventoryCallbacks {
        keys: Arc::new(Vec::new),
        holds: Arc::new(|_| false),
    };
    let identity = ProcessIdentity::insecure(&Default::default());
    let (_, named) = tokio::sync::watch::channel(Arc::new(ClusterView::default()));
    let keepers = None;
    let schedulers = Schedulers { named, keepers };
    let (swarm, _) = SwarmHandle::start(me.clone(), schedulers, inventory, &identity, &shutdown);
    let key = PieceSigner::generate().unwrap();
    Downloads::new(DownloadDependencies {
        store: ContentStore::open(options, &metrics).unwrap(),
        upstreams: Upstreams::new(&[], &metrics, &shutdown).unwrap(),
        source: None,
        swarm,
        peers: Peers::new(&me.id, &identity, &shutdown).unwrap(),
        buffers: Buffers::new(&metrics),
        intake: Default::default(),
        parted: Default::default(),
        bandwidth: Bandwidth::default(),
        activity: ClientActivity::default(),
        kind: StoreKind::Public,
        signer: Arc::new(PieceSigner::from_pkcs8(me.id.clone(), &key).unwrap()),
        metrics: DownloadMetrics::new(&metrics),
        observer: Arc::new(Unobserved),
        shutdown,
    })
}

#[tokio::test]
async fn a_failed_start_does_not_hide_the_next_download() {
    let directory = tempfile::tempdir().unwrap();
    let downloads = downloads(directory.path());
    let digest = Digest::sha256(b"x");
    let open = |size| downloads.find_or_start(&digest, size, Vec::new(), None);
    // One manifest claims a size larger than the store.
    let (too_large, first) = tokio::join!(open(2 << 30), open(1 << 20));
    assert!(matches!(too_large, Ok(OpenedContent::Bypass)));
    assert!(matches!(first, Ok(OpenedContent::Arriving(_))));
    assert!(downloads.running(&digest).is_some());
    assert!(matches!(
        open(1 << 20).await,
        Ok(OpenedContent::Arriving(_))
    ));
    assert_eq!(downloads.inner.tracker.len(), 1);
}

#[tokio::test]
async fn a_lease_of_blocked_content_starts_no_download() {
    let directory = tempfile::tempdir().unwrap();
    let (downloads, blocked) = (downloads(directory.path()), Blocklist::default());
    let digest = |name: &str| Digest::sha256(name.as_bytes());
    let blocks = [digest("by digest").to_string(), "r.test/evil".to_owned()];
    blocked.set(Arc::new(darner_proto::rules::Rules {
        blocked: blocks.map(|text| text.parse().unwrap()).into(),
        ..Default::default()
    }));
    for (name, repositories, starts) in [
        ("by digest", &["good"][..], false),
        ("by repository", &["evil"], false),
        ("also elsewhere", &["evil", "good"], true),
        ("a file", &[], true),
    ] {
        let repositories = repositories
            .iter()
            .map(|name| darner_proto::name::Repository {
                registry: "r.test".parse().unwrap(),
                name: name.parse().unwrap(),
            });
        let lease = Lease {
            task: digest(name),
            size: 1 << 20,
            lease: 1,
            ranges: Vec::new(),
            expires_ms: 10_000,
            trial_bytes: None,
            repositories: repositories.collect(),
        };
        let scheduler = "scheduler".parse().unwrap();
        downloads.take_lease(scheduler, lease, &blocked).await;
        assert_eq!(downloads.running(&digest(name)).is_some(), starts, "{name}");
    }
}

#[tokio::test]
async fn a_read_ends_after_the_arrival_of_pieces_that_another_transfer_has_written() {
    let directory = tempfile::tempdir().unwrap();
    let downloads = downloads(directory.path());
    let (digest, scope) = (Digest::sha256(b"x"), DownloadScope::Public);
    let partial = downloads.parts().store.begin(&digest, 1).await.unwrap();
    let (_running, context, mut inbox) =
        downloads.prepare(&digest, &scope, None, partial, TraceParent::default());
    tokio::time::pause();
    let other_transfer = context.unannounced_writes.read().await;
    let announce = async {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        context.send(DownloadEvent::ReadPiece { index: 0 }).await;
        drop(other_transfer);
    };
    let request = read::ReadRequest {
        read: 1,
        pieces: 0..1,
        is_additional: false,
        is_parallel: false,
        is_plain: false,
        orders: tokio::sync::watch::channel(None).1,
    };
    let read = read::read(context.clone(), request, Vec::new());
    tokio::join!(announce, read);
    let mut events = std::iter::from_fn(|| inbox.events.try_recv().ok());
    assert!(events.any(|event| matches!(event, DownloadEvent::ReadPiece { .. })));
    assert!(events.any(|event| matches!(event, DownloadEvent::ReadEnded { .. })));
}

#[tokio::test]
async fn a_download_that_ends_before_its_client_reads_is_no_cache_hit() {
    let directory = tempfile::tempdir().unwrap();
    let downloads = downloads(directory.path());
    let (store, digest) = (&downloads.parts().store, Digest::sha256(b"x"));
    let shared = Arc::new(SharedDownload::new(
        digest,
        store.begin(&digest, 1).await.unwrap(),
    ));
    let mut follower = DownloadFollower::new(shared.clone(), mpsc::channel(1).0, 1);
    shared.note_source(0..1, ServedFrom::Upstream);
    store.put(&digest, "x".into()).await.unwrap();
    shared.change(|view| view.phase = SharedDownloadPhase::Stored(store.get(&digest).unwrap()));
    let source = follower.first_source(0..1, Instant::now()).await;
    assert_eq!(source.unwrap(), ServedFrom::Upstream);
}
