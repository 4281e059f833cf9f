//! Downloads an image's small layers before the client asks for them.
//!
//! Runtimes pull three layers at a time. A small layer spends most of its time in round trips to the scheduler, the seed
//! and the registry, so the links are idle. A runtime that lacks a layer needs all later ones too, because each is
//! unpacked on top of those before it. So once a client has requested two missing layers of a manifest, the later small
//! ones are downloaded in the background. A client that wants a single layer, or ranges of layers, starts nothing.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::peer::ResolveTarget;
use darner_service::shutdown::ProcessShutdown;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;

use crate::content::names::links;
use crate::content::service::{Caller, ContentService, Descriptor};

/// Larger layers keep the links busy by themselves.
const MAX_LAYER: u64 = 4 << 20;
/// The most bytes that are wasted for a client that cancels its pull.
const MAX_BYTES: u64 = 64 << 20;
/// Prefetches of one image at a time. With fewer, nodes drift apart and take more layers from the seed; more cost memory.
const CONCURRENCY: usize = 32;
/// Manifests that are remembered; a node pulls a few images at a time.
const MAX_MANIFESTS: usize = 16;
/// Enough for the 127 layers that runtimes allow, with annotations.
const MAX_MANIFEST_BYTES: usize = 128 << 10;
/// A client requests its first layers within this time after the manifest.
const MANIFEST_LIFETIME: Duration = Duration::from_secs(60);
const LAYER_TYPES: [&str; 2] = [
    "application/vnd.oci.image.layer.",
    "application/vnd.docker.image.rootfs.",
];

#[derive(Debug)]
pub(crate) struct Prefetcher {
    content: ContentService,
    recent: RecentManifests,
    shutdown: ProcessShutdown,
}

/// The manifests that clients have fetched lately, the newest first.
#[derive(Debug, Default)]
struct RecentManifests(Mutex<VecDeque<RecentManifest>>);

#[derive(Debug)]
struct RecentManifest {
    repository: Repository,
    /// Parsed only when a blob of the repository is missing, which keeps warm pulls cheap.
    content: Bytes,
    fetched_at: Instant,
    /// The position of the first missing layer that was requested.
    first_missing: Option<usize>,
}

impl RecentManifests {
    fn fetched(&self, now: Instant, repository: &Repository, content: &Bytes) {
        if content.len() > MAX_MANIFEST_BYTES {
            return;
        }
        let mut recent = self.0.lock();
        recent.retain(|one| one.content != *content || one.repository != *repository);
        recent.truncate(MAX_MANIFESTS - 1);
        recent.push_front(RecentManifest {
            repository: repository.clone(),
            content: content.clone(),
            fetched_at: now,
            first_missing: None,
        });
    }

    /// Records a request for a blob that the store lacks. Returns the layers to prefetch, once for each manifest.
    fn missed(
        &self,
        now: Instant,
        repository: &Repository,
        digest: &Digest,
    ) -> Option<Vec<(Digest, u64)>> {
        let mut recent = self.0.lock();
        recent.retain(|one| now < one.fetched_at + MANIFEST_LIFETIME);
        let mut manifests = recent.iter().enumerate();
        let (at, layers, position) = manifests.find_map(|(at, one)| {
            let layers = (one.repository == *repository).then(|| layers(&one.content))?;
            let position = layers.iter().position(|(layer, _)| layer == digest)?;
            Some((at, layers, position))
        })?;
        let first = *recent[at].first_missing.get_or_insert(position);
        if first == position {
            return None;
        }
        recent.remove(at);
        let mut left = MAX_BYTES;
        let later = layers.into_iter().skip(first.min(position) + 1);
        let small = later.filter(|(_, size)| *size <= MAX_LAYER);
        let within_budget = small.map_while(|(layer, size)| {
            left = left.checked_sub(size)?;
            Some((layer, size))
        });
        Some(within_budget.collect())
    }
}

/// The file system layers of an image's manifest, with their sizes.
fn layers(manifest: &[u8]) -> Vec<(Digest, u64)> {
    let is_layer = |media_type: &str| LAYER_TYPES.iter().any(|kind| media_type.starts_with(kind));
    let links = links(manifest).into_iter();
    links
        .filter(|(_, link)| is_layer(&link.media_type))
        .map(|(digest, link)| (digest, link.size))
        .collect()
}

impl Prefetcher {
    pub(crate) fn new(content: ContentService, shutdown: ProcessShutdown) -> Self {
        Self {
            content,
            recent: RecentManifests::default(),
            shutdown,
        }
    }

    /// Called when a client gets a manifest, or only its headers: a runtime that has the manifest may still lack layers.
    pub(crate) fn manifest_served(&self, manifest: &Descriptor) {
        if let Some(repository) = manifest.repository().filter(|_| !manifest.is_private()) {
            self.recent
                .fetched(Instant::now(), repository, &manifest.manifest_bytes());
        }
    }

    /// Called when a client requests all of a blob.
    pub(crate) fn blob_requested(&self, blob: &Descriptor) {
        let is_missing = !blob.is_private() && !self.content.is_stored(blob);
        let Some(repository) = blob.repository().filter(|_| is_missing).cloned() else {
            return;
        };
        let Some(layers) = self
            .recent
            .missed(Instant::now(), &repository, &blob.digest)
        else {
            return;
        };
        let layers = layers
            .into_iter()
            .map(|(digest, size)| blob.listed_blob(digest, size));
        let layers: Vec<_> = layers
            .filter(|layer| !self.content.is_stored(layer))
            .collect();
        let (content, shutdown) = (self.content.clone(), self.shutdown.clone());
        self.shutdown.spawn(async move {
            let prefetch = |layer| prefetch(&content, &repository, layer);
            tokio::select! {
                () = stream::iter(layers).for_each_concurrent(CONCURRENCY, prefetch) => {}
                () = shutdown.draining() => {}
            }
        });
    }
}

/// Failures are ignored: the client's own request meets them again, and reports them.
async fn prefetch(content: &ContentService, repository: &Repository, layer: Descriptor) {
    let caller = Caller::anonymous((Instant::now() + MANIFEST_LIFETIME).into());
    let target = ResolveTarget::Blob(layer.digest);
    if let Ok(found) = content.resolve(repository, &target, caller).await
        && found.size == layer.size
    {
        let _ = content.fetch(&found, None).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(number: u8) -> Digest {
        Digest::sha256(&[number])
    }

    /// Remembers a manifest of 100 layers of 1 MiB.
    fn fetched(now: Instant) -> (RecentManifests, Repository) {
        let layers = (0..100).map(|number| {
            let (media_type, digest) = (LAYER_TYPES[1], layer(number).to_string());
            serde_json::json!({"mediaType": media_type, "digest": digest, "size": 1 << 20})
        });
        let manifest =
            serde_json::json!({"schemaVersion": 2, "layers": layers.collect::<Vec<_>>()});
        let repository = Repository {
            registry: "reg.test".parse().unwrap(),
            name: "a".parse().unwrap(),
        };
        let recent = RecentManifests::default();
        recent.fetched(now, &repository, &manifest.to_string().into());
        (recent, repository)
    }

    #[test]
    fn a_manifest_starts_one_prefetch_of_bounded_size() {
        let now = Instant::now();
        let (recent, repository) = fetched(now);
        assert_eq!(recent.missed(now, &repository, &layer(0)), None);
        let expected: Vec<_> = (1..=64).map(|number| (layer(number), 1 << 20)).collect();
        assert_eq!(recent.missed(now, &repository, &layer(1)), Some(expected));
        assert_eq!(recent.missed(now, &repository, &layer(2)), None);
    }

    #[test]
    fn manifests_that_are_old_or_of_another_repository_start_none() {
        let now = Instant::now();
        let (recent, repository) = fetched(now);
        let other = Repository {
            name: "b".parse().unwrap(),
            ..repository.clone()
        };
        for (now, repository) in [(now, &other), (now + MANIFEST_LIFETIME, &repository)] {
            assert_eq!(recent.missed(now, repository, &layer(0)), None);
            assert_eq!(recent.missed(now, repository, &layer(1)), None);
        }
    }
}
