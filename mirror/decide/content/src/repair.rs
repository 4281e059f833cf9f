//! Fetches corrupt or missing content again, from other nodes or upstream, before a client asks for
//! it. The store reports the damage. Content that cannot be fetched now is fetched on demand.
//!
//! No client waits, so private content is fetched with the operator's credentials, as in a preheat.
//! Without them, the next client that requests it fetches it.

use std::time::Duration;

use darner_mirror_store::{ContentStore, LinkRecord, StoreEvent};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::ResolveTarget;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use futures_util::future::join_all;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::{Caller, ContentService, Descriptor, ResolveError};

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
pub struct Repair {
    public: ContentStore,
    private: Option<ContentStore>,
    content: ContentService,
    repairs: Family<RepairOutcomeLabel, Counter>,
}

#[derive(Debug)]
struct DamagedContent<'a> {
    store: &'a ContentStore,
    is_private: bool,
    digest: Digest,
    size: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RepairOutcomeLabel {
    outcome: &'static str,
}

impl Repair {
    /// Repairs the stores of `content`.
    pub fn new(
        public: &ContentStore,
        private: Option<&ContentStore>,
        content: &ContentService,
        metrics: &MetricsRegistry,
    ) -> Self {
        let repairs: Family<RepairOutcomeLabel, Counter> = metrics.add(
            "store_repairs",
            "Corrupt or missing blobs, by whether they could be fetched again",
        );
        // Both are there from the start, so that a first failure shows as a change.
        for outcome in ["repaired", "failed"] {
            drop(repairs.get_or_create(&RepairOutcomeLabel { outcome }));
        }
        Self {
            public: public.clone(),
            private: private.cloned(),
            content: content.clone(),
            repairs,
        }
    }

    /// Repairs until the process drains.
    pub async fn run(self, shutdown: ProcessShutdown) {
        let (lost, waiting) = mpsc::channel(QUEUE_LENGTH);
        let private = self.private.iter().map(|store| (store, true));
        let stores = [(&self.public, false)].into_iter().chain(private);
        let listening = stores.map(|(store, is_private)| listen(store, is_private, lost.clone()));
        tokio::select! {
            _ = join_all(listening) => {}
            () = self.work(waiting) => {}
            () = shutdown.draining() => {}
        }
    }

    async fn work(&self, mut waiting: mpsc::Receiver<DamagedContent<'_>>) {
        while let Some(damaged) = waiting.recv().await {
            let DamagedContent { digest, size, .. } = damaged;
            if self.is_blocked(&damaged) {
                tracing::info!(%digest, size, "not fetching corrupt or missing content again: the rules block it");
                continue;
            }
            let repaired = self.repair(&damaged).await;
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

    /// Whether the rules block the content, by its digest or in all its repositories.
    fn is_blocked(&self, damaged: &DamagedContent<'_>) -> bool {
        let links = damaged.store.links_to(&damaged.digest);
        let repositories = links.iter().map(|(repository, _)| repository);
        self.content
            .is_blocked_in_all(&damaged.digest, repositories)
    }

    async fn repair(&self, damaged: &DamagedContent<'_>) -> bool {
        let mut repositories = damaged.repositories();
        for delay in [Duration::ZERO].into_iter().chain(RETRY_DELAYS) {
            if repositories.is_empty() {
                break;
            }
            tokio::time::sleep(delay).await;
            for (repository, link) in std::mem::take(&mut repositories) {
                let fetched = self.fetch(damaged, &repository, &link).await;
                if damaged.store.size_of(&damaged.digest).is_some() {
                    return true;
                }
                if let Err(error) = &fetched {
                    tracing::debug!(digest = %damaged.digest, source = %repository, ?error, "cannot resolve lost content");
                }
                // A refusal will not change within minutes, and other repairs wait meanwhile.
                if !fetched.is_err_and(|error| {
                    error.is_about_credentials() || matches!(error, ResolveError::Blocked)
                }) {
                    repositories.push((repository, link));
                }
            }
        }
        false
    }

    async fn fetch(
        &self,
        damaged: &DamagedContent<'_>,
        repository: &Repository,
        link: &LinkRecord,
    ) -> Result<(), ResolveError> {
        let DamagedContent { digest, size, .. } = *damaged;
        let target = if link.manifest {
            ResolveTarget::Manifest(Reference::Digest(digest))
        } else {
            ResolveTarget::Blob(digest)
        };
        let mut content = Descriptor::public(digest, size, Some(repository.clone().into()));
        self.content
            .check(&content)
            .map_err(|_| ResolveError::Blocked)?;
        // Resolving a manifest stores it.
        if damaged.is_private {
            let (private, operator) = (content.into_private(), Caller::operator());
            content = self
                .content
                .resolve_listed(&private, &target, operator)
                .await?;
        } else if link.manifest {
            let caller = Caller::anonymous(Instant::now() + MANIFEST_TIMEOUT);
            content = self.content.resolve(repository, &target, caller).await?;
        }
        if !link.manifest
            && let Err(error) = self.content.fetch(&content, None).await
        {
            tracing::debug!(%digest, source = %repository, %error, "cannot fetch lost content");
        }
        Ok(())
    }
}

impl DamagedContent<'_> {
    /// The repositories to fetch it from, the most recently public first.
    fn repositories(&self) -> Vec<(Repository, LinkRecord)> {
        let mut links = self.store.links_to(&self.digest);
        let public = |repository: &Repository| self.store.public_since(repository).unwrap_or(0);
        links.sort_by_key(|(repository, _)| std::cmp::Reverse(public(repository)));
        links.truncate(MAX_SOURCES);
        links
    }
}

/// Queues damaged content, also while a repair is running.
async fn listen<'a>(
    store: &'a ContentStore,
    is_private: bool,
    lost: mpsc::Sender<DamagedContent<'a>>,
) {
    let mut events = store.events();
    loop {
        match events.recv().await {
            Ok(StoreEvent::Damaged(digest, size)) => {
                // If the queue is full, the content is fetched on demand.
                let _ = lost.try_send(DamagedContent {
                    store,
                    is_private,
                    digest,
                    size,
                });
            }
            Ok(StoreEvent::Held(_) | StoreEvent::Withdrawn(_)) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}
