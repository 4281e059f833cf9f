//! The keys under which this node offers private blobs, by the ids of their tasks. They are in
//! memory only: the key of a stored blob is derived again from its bytes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_peer_client::SwarmKey;
use darner_proto::digest::Digest;
use darner_proto::id::TaskId;
use darner_proto::name::{RegistryName, Repository};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Offers that are left from failed downloads are searched for after this many new ones.
const PRUNE_EVERY: usize = 1024;
/// A younger offer may be for a download that is about to start.
const PRUNE_AFTER: Duration = Duration::from_secs(60);

/// Clones share the offers.
#[derive(Debug, Clone, Default)]
pub struct PrivateOffers(Arc<Mutex<OfferTable>>);

#[derive(Debug, Clone)]
pub(super) struct PrivateOffer {
    pub(super) digest: Digest,
    pub(super) key: SwarmKey,
    pub(super) sampled: SampleSource,
}

/// Where the sample in a key is from.
#[derive(Debug, Clone)]
pub(super) enum SampleSource {
    /// The stored blob, which this registry has sent.
    Store(RegistryName),
    /// The repository's registry, which may have invented it.
    Upstream(Repository),
    /// A peer has sent the key for this repository in an outage, and may have invented it.
    Peer(Repository),
}

#[derive(Debug, Default)]
struct OfferTable {
    by_task: HashMap<TaskId, (PrivateOffer, Instant)>,
    by_digest: HashMap<Digest, OfferedBlob>,
    added: usize,
}

#[derive(Debug, Default)]
struct OfferedBlob {
    tasks: Vec<TaskId>,
    is_stored: bool,
}

impl SampleSource {
    pub(super) fn registry(&self) -> &RegistryName {
        match self {
            Self::Store(registry) => registry,
            Self::Upstream(repository) | Self::Peer(repository) => &repository.registry,
        }
    }
}

impl PrivateOffer {
    pub(super) fn is_of_peer(&self) -> bool {
        matches!(self.sampled, SampleSource::Peer(_))
    }
}

impl PrivateOffers {
    /// The tasks of all stored blobs.
    pub fn stored_tasks(&self) -> Vec<TaskId> {
        let table = self.0.lock();
        let stored = table.by_digest.values().filter(|blob| blob.is_stored);
        stored.flat_map(|blob| &blob.tasks).copied().collect()
    }

    pub fn is_stored(&self, task: &TaskId) -> bool {
        let table = self.0.lock();
        let offer = table.by_task.get(task);
        let blob = offer.and_then(|(offer, _)| table.by_digest.get(&offer.digest));
        blob.is_some_and(|blob| blob.is_stored)
    }

    pub(super) fn get(&self, task: &TaskId) -> Option<PrivateOffer> {
        Some(self.0.lock().by_task.get(task)?.0.clone())
    }

    pub(super) fn remove(&self, task: &TaskId) {
        let table = &mut *self.0.lock();
        if let Some((offer, _)) = table.by_task.remove(task)
            && let Some(blob) = table.by_digest.get_mut(&offer.digest)
        {
            blob.tasks.retain(|other| other != task);
        }
    }

    /// The offers of a blob under keys that peers have sent.
    pub(super) fn of_peers(&self, digest: &Digest) -> Vec<PrivateOffer> {
        let table = self.0.lock();
        let tasks = table
            .by_digest
            .get(digest)
            .into_iter()
            .flat_map(|blob| &blob.tasks);
        let offers = tasks.filter_map(|task| Some(&table.by_task.get(task)?.0));
        offers.filter(|offer| offer.is_of_peer()).cloned().collect()
    }

    /// Adds or replaces an offer. Now and then it drops those of blobs that are neither stored nor
    /// `is_running`.
    pub(super) fn add(&self, offer: PrivateOffer, is_running: impl Fn(&Digest) -> bool) {
        let (task, digest, now) = (offer.key.task(), offer.digest, Instant::now());
        let table = &mut *self.0.lock();
        if table.by_task.insert(task, (offer, now)).is_some() {
            return;
        }
        table.by_digest.entry(digest).or_default().tasks.push(task);
        table.added += 1;
        if table.added.is_multiple_of(PRUNE_EVERY) {
            table.prune(now, is_running);
        }
    }

    /// Records that the blob is stored, and returns its tasks.
    pub(super) fn set_stored(&self, digest: &Digest) -> Vec<TaskId> {
        let mut table = self.0.lock();
        table
            .by_digest
            .get_mut(digest)
            .map_or_else(Vec::new, |blob| {
                blob.is_stored = true;
                blob.tasks.clone()
            })
    }

    /// Records that no blob is stored any more unless `is_stored`, and returns the tasks that this
    /// withdraws. Their offers stay, since a new download may have begun.
    pub(super) fn retain_stored(&self, is_stored: impl Fn(&Digest) -> bool) -> Vec<TaskId> {
        let mut table = self.0.lock();
        let blobs = table.by_digest.iter_mut();
        let gone = blobs.filter(|(digest, blob)| blob.is_stored && !is_stored(digest));
        gone.flat_map(|(_, blob)| blob.withdraw()).collect()
    }

    /// Like [`PrivateOffers::retain_stored`], for one blob.
    pub(super) fn withdraw(&self, digest: &Digest) -> Vec<TaskId> {
        let mut table = self.0.lock();
        let blob = table.by_digest.get_mut(digest);
        blob.map_or_else(Vec::new, OfferedBlob::withdraw)
    }
}

impl OfferedBlob {
    fn withdraw(&mut self) -> Vec<TaskId> {
        self.is_stored = false;
        self.tasks.clone()
    }
}

impl OfferTable {
    fn prune(&mut self, now: Instant, is_running: impl Fn(&Digest) -> bool) {
        let by_task = &mut self.by_task;
        self.by_digest.retain(|digest, blob| {
            let is_new = |task| {
                by_task
                    .get(task)
                    .is_some_and(|(_, added)| now < *added + PRUNE_AFTER)
            };
            let stays = blob.is_stored || is_running(digest) || blob.tasks.iter().any(is_new);
            for task in blob.tasks.iter().filter(|_| !stays) {
                by_task.remove(task);
            }
            stays
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(blob: &[u8]) -> PrivateOffer {
        let (registry, digest) = ("a.test".parse().unwrap(), Digest::sha256(blob));
        PrivateOffer {
            digest,
            key: SwarmKey::derive(&registry, (&digest, 9), (0, blob)),
            sampled: SampleSource::Store(registry),
        }
    }

    #[test]
    fn only_stored_blobs_are_announced_and_only_unused_offers_are_dropped() {
        let offers = PrivateOffers::default();
        let [stored, running, evicted] = [b"s", b"r", b"e"].map(|blob| offer(blob));
        for offer in [&stored, &running, &evicted] {
            offers.add(offer.clone(), |_| false);
        }
        assert_eq!(offers.set_stored(&stored.digest), [stored.key.task()]);
        offers.set_stored(&evicted.digest);
        let withdrawn = offers.retain_stored(|digest| *digest == stored.digest);
        assert_eq!(withdrawn, [evicted.key.task()]);
        assert_eq!(offers.stored_tasks(), [stored.key.task()]);
        let left_at = |now| {
            offers
                .0
                .lock()
                .prune(now, |digest| *digest == running.digest);
            [&stored, &running, &evicted].map(|offer| offers.get(&offer.key.task()).is_some())
        };
        assert_eq!(left_at(Instant::now()), [true; 3]);
        assert_eq!(left_at(Instant::now() + PRUNE_AFTER), [true, true, false]);
    }
}
