//! Keys that go from node to node, while the registry is down and sends no sample.
//!
//! A key is worth as much as the blob, so a holder sends it only where it would give out the bytes.
//! The receiver cannot check it before it has the blob. Until then the key opens nothing that the
//! receiver has from elsewhere, and the blob is linked to no repository.

use darner_mirror_peer_client::SwarmKey;
use darner_mirror_store::{LinkRecord, StoredContent};
use darner_proto::digest::Digest;
use darner_proto::geometry::Geometry;
use darner_proto::id::TaskId;
use darner_proto::name::{RegistryName, Repository};

use super::offers::SampleSource;
use super::{MIN_SHARED_SIZE, PrivateSharing, stored_sample};
use crate::DownloadScope;

impl PrivateSharing {
    /// Offers a stored blob, and returns its key.
    pub async fn give_key(
        &self,
        registry: &RegistryName,
        blob: &StoredContent,
    ) -> Option<SwarmKey> {
        let key = outage_key(registry, blob).await?;
        self.offer(blob.digest(), &key, SampleSource::Store(registry.clone()));
        self.announce_offers(&blob.digest()).await;
        Some(key)
    }

    /// The scope of a download under a key that a holder has sent.
    pub fn scope_of_received(
        &self,
        repository: &Repository,
        digest: Digest,
        key: &SwarmKey,
    ) -> DownloadScope {
        if self.offers.get(&key.task()).is_none() {
            self.offer(digest, key, SampleSource::Peer(repository.clone()));
        }
        DownloadScope::Private(key.clone())
    }

    /// Whether a download in this scope must not join the running one, since the key of one of them
    /// is unchecked.
    pub fn is_contested(&self, digest: &Digest, scope: &DownloadScope) -> bool {
        let is_unchecked = |task: &TaskId| self.offers.get(task).is_some_and(|it| it.is_of_peer());
        let task = scope.task(digest);
        let running = self.downloads.running_task(digest);
        running.is_some_and(|running| {
            running != task && (is_unchecked(&running) || is_unchecked(&task))
        })
    }

    /// Whether a received key is that of the stored blob.
    pub async fn opens_stored(&self, digest: Digest, key: &SwarmKey) -> bool {
        self.verify_received_keys(digest).await;
        let offer = self.offers.get(&key.task());
        offer.is_some_and(|offer| offer.digest == digest && !offer.is_of_peer())
    }

    /// Links a stored blob to the repositories whose keys were right, and drops the other received
    /// keys.
    pub(super) async fn verify_received_keys(&self, digest: Digest) {
        for offer in self.offers.of_peers(&digest) {
            let stored = self.downloads.parts().store.get_without_use(&digest);
            let (SampleSource::Peer(repository), Some(blob)) = (offer.sampled, stored) else {
                continue;
            };
            let own = outage_key(&repository.registry, &blob).await;
            if own.is_none_or(|own| own.task() != offer.key.task()) {
                self.offers.remove(&offer.key.task());
                continue;
            }
            let link = LinkRecord {
                manifest: false,
                media_type: String::new(),
                size: blob.size(),
            };
            self.links
                .add_received(&repository, &digest, &link, None)
                .await;
            self.offer(digest, &offer.key, SampleSource::Store(repository.registry));
        }
    }
}

/// The usual key. A blob without a usable sample has none, so all of its bytes stand in for the
/// sample.
async fn outage_key(registry: &RegistryName, blob: &StoredContent) -> Option<SwarmKey> {
    let (digest, size) = (blob.digest(), blob.size());
    if size < MIN_SHARED_SIZE {
        return None;
    }
    if let Some((offset, bytes)) = stored_sample(blob).await {
        return Some(SwarmKey::derive(
            registry,
            (&digest, size),
            (offset, &bytes),
        ));
    }
    let hashes = blob
        .hash_pieces((0..Geometry::of(size).pieces()).collect())
        .await
        .ok()?;
    Some(SwarmKey::derive(
        registry,
        (&digest, size),
        (size, hashes.as_flattened()),
    ))
}
