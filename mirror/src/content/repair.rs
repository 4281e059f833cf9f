//! Fetches corrupt or missing content again, from other nodes or upstream, before a client asks for it. The store
//! reports the damage. Content that cannot be fetched now is fetched on demand.
//!
//! Private content is only quarantined; the next client that requests it fetches it again.

use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::ResolveTarget;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::content::service::{Caller, ContentService, Descriptor};
use crate::content::store::{ContentStore, LinkRecord, StoreEvent};

/// The length of the repair queue; further damaged content is fetched on demand.
const QUEUE_LENGTH: usize = 1024;
/// Repositories that one content is tried from.
const MAX_SOURCES: usize = 4;
/// Delays before each retry, to wait for restarting nodes and unreachable registries.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(120)];
/// No client waits for a manifest, so its registry gets more time.
const MANIFEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Fetches damaged content again.
#[derive(Debug)]
pub(crate) struct Repair {
    store: ContentStore,
    content: ContentService,
    repairs: Family<RepairOutcomeLabel, Counter>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RepairOutcomeLabel {
    outcome: &'static str,
}

impl Repair {
    /// Repairs `store`, the public store of `content`.
    pub(crate) fn new(
        store: ContentStore,
        content: ContentService,
        metrics: &MetricsRegistry,
    ) -> Self {
        let repairs = Family::<RepairOutcomeLabel, Counter>::default();
        // Both are there from the start, so that a first failure shows as a change.
        for outcome in ["repaired", "failed"] {
            drop(repairs.get_or_create(&RepairOutcomeLabel { outcome }));
        }
        metrics.register(|registry| {
            registry.register(
                "store_repairs",
                "Corrupt or missing blobs, by whether they could be fetched again",
                repairs.clone(),
            );
        });
        Self {
            store,
            content,
            repairs,
        }
    }

    /// Repairs until the process drains.
    pub(crate) async fn run(self, shutdown: ProcessShutdown) {
        let (lost, waiting) = mpsc::channel(QUEUE_LENGTH);
        let listening = listen(self.store.clone(), lost);
        tokio::select! {
            () = listening => {}
            () = self.work(waiting) => {}
            () = shutdown.draining() => {}
        }
    }

    async fn work(&self, mut waiting: mpsc::Receiver<(Digest, u64)>) {
        while let Some((digest, size)) = waiting.recv().await {
            let repaired = self.repair(&digest, size).await;
            let outcome = if repaired { "repaired" } else { "failed" };
            self.repairs
                .get_or_create(&RepairOutcomeLabel { outcome })
                .inc();
            if repaired {
                tracing::info!(%digest, size, "fetched corrupt or missing content again");
            } else {
                tracing::warn!(%digest, size, "cannot fetch corrupt or missing content now; it will be fetched on demand");
            }
        }
    }

    async fn repair(&self, digest: &Digest, size: u64) -> bool {
        let repositories = self.repositories(digest);
        let attempts = 0..=RETRY_DELAYS.len();
        for attempt in attempts {
            if let Some(pause) = attempt
                .checked_sub(1)
                .and_then(|last| RETRY_DELAYS.get(last))
            {
                tokio::time::sleep(*pause).await;
            }
            for (repository, link) in &repositories {
                self.fetch(digest, size, repository, link.manifest).await;
                if self.store.size_of(digest).is_some() {
                    return true;
                }
            }
        }
        false
    }

    /// The repositories to fetch it from, the most recently public first.
    fn repositories(&self, digest: &Digest) -> Vec<(Repository, LinkRecord)> {
        let mut links = self.store.links_to(digest);
        let public = |repository: &Repository| self.store.public_since(repository).unwrap_or(0);
        links.sort_by_key(|(repository, _)| std::cmp::Reverse(public(repository)));
        links.truncate(MAX_SOURCES);
        links
    }

    async fn fetch(&self, digest: &Digest, size: u64, repository: &Repository, manifest: bool) {
        if manifest {
            let target = ResolveTarget::Manifest(Reference::Digest(*digest));
            let caller = Caller::anonymous(Instant::now() + MANIFEST_TIMEOUT);
            if let Err(error) = self.content.resolve(repository, &target, caller).await {
                tracing::debug!(%digest, source = %repository, ?error, "cannot fetch a lost manifest");
            }
            return;
        }
        let blob = Descriptor::public(*digest, size, Some(repository.clone().into()));
        if let Err(error) = self.content.fetch(&blob, None).await {
            tracing::debug!(%digest, source = %repository, %error, "cannot fetch lost content");
        }
    }
}

/// Queues damaged content, also while a repair is running.
async fn listen(store: ContentStore, lost: mpsc::Sender<(Digest, u64)>) {
    let mut events = store.events();
    loop {
        match events.recv().await {
            Ok(StoreEvent::Damaged(digest, size)) => {
                // If the queue is full, the content is fetched on demand.
                let _ = lost.try_send((digest, size));
            }
            Ok(StoreEvent::Held(_) | StoreEvent::Withdrawn(_)) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}
