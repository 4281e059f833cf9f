//! Shares private blobs with the members to which the registry has given them too.
//!
//! A node that lacks a blob reads a [`sample`] of it from the registry, with its own client's
//! credentials, and derives the blob's [`SwarmKey`]. A node that holds the blob derives the same
//! key from its bytes. No credential is ever sent, and a key only in an [`outage`]. [`offers`] has
//! the keys under which this node serves.
//!
//! Each request and each response carries a proof of the key. A request without it gets 404. A
//! response without it counts as 404, and its piece hashes are not used. Proofs need TLS, so a
//! cluster in plain text shares nothing private. Manifests, blobs of up to 32 KiB and files with
//! credentials are never shared.
//!
//! Only nodes that have joined the task get leases. Each reads with its own client's credentials,
//! so the scheduler tries all of them. A reader cannot renew those credentials, so it sends one
//! request for all that it has leased.

pub mod offers;
mod outage;

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_name_lookup::access::credentials::CredentialCache;
use darner_mirror_name_lookup::access::links::{PrivateLinks, PrivateReadPermit};
use darner_mirror_name_lookup::sample::{self, MIN_SHARED_SIZE, SEARCHED_START};
use darner_mirror_peer_client::SwarmKey;
use darner_mirror_peer_client::sessions::SessionInput;
use darner_mirror_store::{ContentStore, StoreEvent, StoredContent};
use darner_mirror_upstream::Upstreams;
use darner_proto::digest::Digest;
use darner_proto::id::TaskId;
use darner_proto::name::{RegistryName, Repository};
use darner_service::telemetry::with_causes;
use futures_util::StreamExt as _;
use tokio::sync::broadcast::error::RecvError;

use crate::read::{self, ReadError};
use crate::{DownloadScope, Downloads};
use offers::{PrivateOffer, PrivateOffers, SampleSource};

/// How many keys of blobs are remembered, and for how long. With its key a node gets a blob during
/// an outage.
const MAX_KEYS: u64 = 10_000;
const KEY_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct PrivateSharing {
    downloads: Downloads,
    links: PrivateLinks,
    offers: PrivateOffers,
    /// By registry, digest and size; `None` for a blob that has no usable sample.
    keys: Arc<LazyCache<(RegistryName, Digest, u64), Option<SwarmKey>>>,
    /// Proofs need TLS.
    is_secure: bool,
}

/// A blob that a peer may read if it proves the key.
#[derive(Debug)]
pub struct SharedBlob {
    pub digest: Digest,
    pub key: SwarmKey,
    _permit: Option<PrivateReadPermit>,
}

impl PrivateSharing {
    /// `downloads` are those of the private store.
    pub fn new(
        downloads: Downloads,
        links: PrivateLinks,
        offers: PrivateOffers,
        is_secure: bool,
    ) -> Self {
        Self {
            downloads,
            links,
            offers,
            keys: Arc::new(LazyCache::expiring(MAX_KEYS, KEY_LIFETIME)),
            is_secure,
        }
    }

    /// With whom a download of the blob exchanges pieces. Upstream must have linked it to the
    /// repository.
    pub async fn scope(&self, repository: &Repository, digest: Digest, size: u64) -> DownloadScope {
        if size < MIN_SHARED_SIZE || !self.is_shared(&repository.registry) {
            return DownloadScope::Node;
        }
        let (sharing, from) = (self.clone(), repository.clone());
        // A slow registry is asked once: the request goes on when the client has left.
        let sampled = self.downloads.parts().shutdown.spawn(async move {
            let blob = (from.registry.clone(), digest, size);
            let parts = sharing.downloads.parts();
            let key = key_from_upstream(
                &parts.upstreams,
                parts.kind.client_credentials(),
                &from,
                &digest,
                size,
            );
            sharing.keys.try_get_with(blob, key).await
        });
        match sampled.await {
            Ok(Ok(Some(key))) => {
                self.offer(digest, &key, SampleSource::Upstream(repository.clone()));
                DownloadScope::Private(key)
            }
            Ok(Err(error)) => {
                tracing::warn!(source = %repository, %digest, error = %with_causes(&*error), "cannot read a sample of a private blob, so other nodes cannot send it");
                DownloadScope::Node
            }
            Ok(Ok(None)) | Err(_) => DownloadScope::Node,
        }
    }

    /// The blob of this task, if this node shares it.
    pub async fn shared(&self, task: &TaskId) -> Option<SharedBlob> {
        if let Some(offer) = self.offers.get(task).filter(PrivateOffer::is_of_peer) {
            Box::pin(self.verify_received_keys(offer.digest)).await;
        }
        let offer = self.offers.get(task);
        let offer = offer.filter(|offer| self.is_shared(offer.sampled.registry()))?;
        let permit = match &offer.sampled {
            SampleSource::Store(_) => None,
            // An invented sample must not open what another registry has sent.
            SampleSource::Upstream(repository) => Some(self.links.open(repository, &offer.digest)?),
            // An invented key must open only what has arrived under that key.
            SampleSource::Peer(_) => {
                let is_stored = self
                    .downloads
                    .parts()
                    .store
                    .size_of(&offer.digest)
                    .is_some();
                let is_other = self
                    .downloads
                    .running_task(&offer.digest)
                    .is_some_and(|it| it != *task);
                (!is_stored && !is_other).then_some(None)?
            }
        };
        Some(SharedBlob {
            digest: offer.digest,
            key: offer.key,
            _permit: permit,
        })
    }

    /// Announces the stored blobs to the schedulers, and their changes, until the process drains.
    pub async fn announce(self) {
        let parts = self.downloads.parts();
        tokio::select! {
            () = self.follow_store() => {}
            () = parts.shutdown.draining() => {}
        }
        self.withdraw(self.offers.retain_stored(|_| false)).await;
    }

    async fn follow_store(&self) {
        let store = &self.downloads.parts().store;
        let mut events = store.events();
        loop {
            match events.recv().await {
                Ok(StoreEvent::Held(digest)) => self.announce_stored(digest).await,
                Ok(StoreEvent::Withdrawn(digest)) => {
                    self.withdraw(self.offers.withdraw(&digest)).await;
                }
                // A separate event withdraws the content.
                Ok(StoreEvent::Damaged(..)) => {}
                Err(RecvError::Lagged(_)) => self.announce_all().await,
                Err(RecvError::Closed) => return,
            }
        }
    }

    async fn announce_all(&self) {
        let store = &self.downloads.parts().store;
        let stored = store.keys();
        let is_stored = stored.iter().collect::<HashSet<_>>();
        let gone = self
            .offers
            .retain_stored(|digest| is_stored.contains(digest));
        self.withdraw(gone).await;
        for digest in stored {
            self.announce_stored(digest).await;
        }
    }

    async fn announce_stored(&self, digest: Digest) {
        let parts = self.downloads.parts();
        self.links.resume(&digest);
        self.verify_received_keys(digest).await;
        self.links.keep_senders(&digest);
        let blob = parts.store.get_without_use(&digest);
        let Some(blob) = blob.filter(|blob| self.is_secure && blob.size() >= MIN_SHARED_SIZE)
        else {
            return;
        };
        let registries = self.links.senders_of_blob(&digest);
        if !registries.is_empty()
            && let Some((offset, bytes)) = stored_sample(&blob).await
        {
            for registry in registries {
                let key = SwarmKey::derive(&registry, (&digest, blob.size()), (offset, &bytes));
                self.offer(digest, &key, SampleSource::Store(registry));
            }
        }
        for (repository, link) in parts.store.links_to(&digest) {
            if link.media_type == sample::WITHOUT_RANGES
                && let Some(key) = key_of_stored(&parts.store, &repository, &blob).await
            {
                self.offer(digest, &key, SampleSource::Store(repository.registry));
            }
        }
        self.announce_offers(&digest).await;
    }

    async fn announce_offers(&self, stored: &Digest) {
        let tasks = self.offers.set_stored(stored);
        if !tasks.is_empty() {
            let swarm = &self.downloads.parts().swarm;
            swarm.send_input(SessionInput::Held(tasks)).await;
        }
    }

    async fn withdraw(&self, tasks: Vec<TaskId>) {
        if !tasks.is_empty() {
            let swarm = &self.downloads.parts().swarm;
            swarm.send_input(SessionInput::Withdrawn(tasks)).await;
        }
    }

    fn offer(&self, digest: Digest, key: &SwarmKey, sampled: SampleSource) {
        let offer = PrivateOffer {
            digest,
            key: key.clone(),
            sampled,
        };
        let is_running = |digest: &Digest| self.downloads.is_offering(digest);
        self.offers.add(offer, is_running);
    }

    /// Whether nodes exchange private content of the registry.
    pub fn is_shared(&self, registry: &RegistryName) -> bool {
        let upstream = self.downloads.parts().upstreams.get(registry);
        self.is_secure && upstream.is_some_and(|upstream| !upstream.keep_private_on_node())
    }
}

/// `None` for a blob that has no usable sample.
pub async fn key_from_upstream(
    upstreams: &Upstreams,
    credentials: Option<&CredentialCache>,
    repository: &Repository,
    digest: &Digest,
    size: u64,
) -> Result<Option<SwarmKey>, ReadError> {
    let derive =
        |sample: (u64, &[u8])| SwarmKey::derive(&repository.registry, (digest, size), sample);
    for window in sample::windows(size) {
        let (is_ranged, bytes) = read_window(
            upstreams,
            credentials,
            repository,
            digest,
            (window.clone(), size),
        )
        .await?;
        if !is_ranged {
            return Ok(sample::in_start(&bytes).map(derive));
        }
        if sample::is_usable(&bytes) {
            return Ok(Some(derive((window.start, &bytes))));
        }
    }
    Ok(None)
}

/// Returns whether upstream honours the range, and then its bytes; otherwise the start of the blob.
async fn read_window(
    upstreams: &Upstreams,
    credentials: Option<&CredentialCache>,
    repository: &Repository,
    digest: &Digest,
    (window, size): (Range<u64>, u64),
) -> Result<(bool, Vec<u8>), ReadError> {
    let part = (window.clone(), size);
    if let Some(credentials) = credentials
        && let Some(checked) = credentials.checked(repository, digest).await
        && !checked.is_ranged
    {
        return Ok((false, checked.bytes.into()));
    }
    let mut body = read::open_blob(upstreams, credentials, repository, digest, part).await?;
    let length = if body.ranged {
        window.end - window.start
    } else {
        SEARCHED_START
    } as usize;
    let mut bytes = Vec::new();
    while bytes.len() < length {
        let chunk = body.stream.next().await.ok_or(ReadError::NoProgress)?;
        bytes.extend_from_slice(&chunk.map_err(ReadError::Upstream)?);
    }
    // A body that is read to its end leaves its connection for the next request.
    if body.ranged {
        body.stream.next().await;
    }
    bytes.truncate(length);
    Ok((body.ranged, bytes))
}

/// The key that a node derives from the repository's sample of this stored blob.
pub async fn key_of_stored(
    store: &ContentStore,
    repository: &Repository,
    blob: &StoredContent,
) -> Option<SwarmKey> {
    let named = (&blob.digest(), blob.size());
    let link = store.link(repository, named.0);
    if link.is_some_and(|link| link.media_type == sample::WITHOUT_RANGES) {
        let start = blob.read(0..SEARCHED_START).await.ok()?;
        return Some(SwarmKey::derive(
            &repository.registry,
            named,
            sample::in_start(&start)?,
        ));
    }
    let (offset, bytes) = stored_sample(blob).await?;
    Some(SwarmKey::derive(
        &repository.registry,
        named,
        (offset, &bytes),
    ))
}

async fn stored_sample(blob: &StoredContent) -> Option<(u64, Bytes)> {
    for window in sample::windows(blob.size()) {
        let bytes = blob.read(window.clone()).await.ok()?;
        if sample::is_usable(&bytes) {
            return Some((window.start, bytes));
        }
    }
    None
}
