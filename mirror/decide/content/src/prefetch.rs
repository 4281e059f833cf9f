//! Downloads an image's small layers before the client asks for them.
//!
//! Runtimes pull three layers at a time. A small layer spends most of its time in round trips to
//! the scheduler, the seed and the registry, so the links are idle. A runtime that lacks a layer
//! needs all later ones too, because each is unpacked on top of those before it. So once a client
//! has requested two missing layers of a manifest, the later small ones are downloaded in the
//! background. A client that wants a single layer, or ranges of layers, starts nothing.
//!
//! A request for a layer does not name its image. Where several manifests list the layer, only the
//! later layers that all of them have are prefetched. Each layer is resolved as the requesting
//! client, so the registry decides about private ones.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_download::ClientKind;
use darner_mirror_name_lookup::names::links;
use darner_mirror_piece_planner::SMALL_CONTENT;
use darner_mirror_upstream::RequestBudget;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::peer::ResolveTarget;
use darner_service::shutdown::ProcessShutdown;
use futures_util::future::ready;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Caller, CallerKind, ContentService, Descriptor};

/// The most bytes that are wasted for a client that cancels its pull.
const MAX_BYTES: u64 = 64 << 20;
/// Prefetches of one image at a time. With fewer, nodes drift apart and take more layers from the
/// seed; more cost memory.
const CONCURRENCY: usize = 32;
/// The registry is asked about each private layer. A runtime asks for as many at a time.
const RESOLVE_CONCURRENCY: usize = 3;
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
pub struct Prefetcher {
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
    content: Bytes,
    /// Parsed only when a blob of the repository is missing, which keeps warm pulls cheap.
    layers: Option<Vec<Layer>>,
    fetched_at: Instant,
    /// The first missing layer that was requested.
    first_missing: Option<Digest>,
    /// The layers that were requested or prefetched.
    started: HashSet<Digest>,
    bytes_left: u64,
}

/// A digest and a size.
type Layer = (Digest, u64);

impl RecentManifest {
    /// The layers after the first that the client lacks; `None` if the manifest does not list
    /// `missing`.
    fn layers_after(&mut self, missing: &Digest) -> Option<Vec<Layer>> {
        let layers = self.layers.get_or_insert_with(|| layers(&self.content));
        let position = |digest: &Digest| layers.iter().position(|(layer, _)| layer == digest);
        let at = position(missing)?;
        let first = position(self.first_missing.get_or_insert(*missing))?;
        self.started.insert(*missing);
        Some(layers[first.min(at) + 1..].to_vec())
    }
}

impl RecentManifests {
    fn fetched(&self, now: Instant, repository: &Repository, content: &Bytes) {
        if !(1..=MAX_MANIFEST_BYTES).contains(&content.len()) {
            return;
        }
        let mut recent = self.0.lock();
        recent.retain(|one| one.content != *content || one.repository != *repository);
        recent.truncate(MAX_MANIFESTS - 1);
        recent.push_front(RecentManifest {
            repository: repository.clone(),
            content: content.clone(),
            layers: None,
            fetched_at: now,
            first_missing: None,
            started: HashSet::new(),
            bytes_left: MAX_BYTES,
        });
    }

    /// Records a request for a blob that the store lacks. Returns the layers to prefetch, each only
    /// once.
    fn missed(&self, now: Instant, repository: &Repository, digest: &Digest) -> Vec<Layer> {
        let mut recent = self.0.lock();
        recent.retain(|one| now < one.fetched_at + MANIFEST_LIFETIME);
        let of_repository = recent
            .iter_mut()
            .filter(|one| one.repository == *repository);
        let (later, mut candidates): (Vec<_>, Vec<_>) = of_repository
            .filter_map(|one| Some((one.layers_after(digest)?, one)))
            .unzip();
        if candidates
            .iter()
            .all(|one| one.first_missing == Some(*digest))
        {
            return Vec::new();
        }
        let common = later.first().into_iter().flatten();
        let common = common.filter(|layer| later.iter().all(|layers| layers.contains(layer)));
        let mut chosen = Vec::new();
        for &(layer, size) in common.filter(|(_, size)| *size <= SMALL_CONTENT) {
            if candidates.iter().any(|one| one.started.contains(&layer)) {
                continue;
            }
            if candidates.iter().any(|one| one.bytes_left < size) {
                break;
            }
            for one in &mut candidates {
                one.started.insert(layer);
                one.bytes_left -= size;
            }
            chosen.push((layer, size));
        }
        chosen
    }
}

/// The file system layers of an image's manifest, with their sizes.
fn layers(manifest: &[u8]) -> Vec<Layer> {
    let is_layer = |media_type: &str| LAYER_TYPES.iter().any(|kind| media_type.starts_with(kind));
    let links = links(manifest).into_iter();
    links
        .filter(|(_, link)| is_layer(&link.media_type))
        .map(|(digest, link)| (digest, link.size))
        .collect()
}

impl Prefetcher {
    pub fn new(content: ContentService, shutdown: ProcessShutdown) -> Self {
        Self {
            content,
            recent: RecentManifests::default(),
            shutdown,
        }
    }

    /// Called when a client gets a manifest, or only its headers: a runtime that has the manifest
    /// may still lack layers.
    pub fn manifest_served(&self, manifest: &Descriptor) {
        if let Some(repository) = manifest.repository() {
            self.recent
                .fetched(Instant::now(), repository, &manifest.manifest_bytes());
        }
    }

    /// Whether a manifest that a client has just fetched lists the digest.
    pub fn is_listed(&self, repository: &Repository, digest: &Digest) -> bool {
        let recent = self.recent.0.lock();
        recent
            .iter()
            .filter(|one| {
                one.repository == *repository && one.fetched_at.elapsed() < MANIFEST_LIFETIME
            })
            .any(|one| {
                links(&one.content)
                    .iter()
                    .any(|(listed, _)| listed == digest)
            })
    }

    /// Called when `caller` requests all of a blob.
    pub fn blob_requested(
        &self,
        blob: &Descriptor,
        caller: impl FnOnce() -> Caller,
        client: ClientKind,
    ) {
        let is_missing = !self.content.is_stored(blob);
        let Some(repository) = blob.repository().filter(|_| is_missing).cloned() else {
            return;
        };
        let layers = self
            .recent
            .missed(Instant::now(), &repository, &blob.digest);
        if layers.is_empty() {
            return;
        }
        let caller = caller();
        let caller = if blob.is_private() || caller.kind == CallerKind::PublicOnly {
            caller
        } else {
            Caller::anonymous(caller.budget.deadline())
        };
        let prefetch = ImagePrefetch {
            content: self.content.clone(),
            repository,
            caller,
            client,
        };
        let shutdown = self.shutdown.clone();
        self.shutdown.spawn(async move {
            tokio::select! {
                () = prefetch.run(layers) => {}
                () = shutdown.draining() => {}
            }
        });
    }
}

/// Prefetches layers for one client.
struct ImagePrefetch {
    content: ContentService,
    repository: Repository,
    caller: Caller,
    client: ClientKind,
}

impl ImagePrefetch {
    /// Failures are ignored: the client's own request meets them again, and reports them.
    async fn run(&self, layers: Vec<Layer>) {
        let resolved = stream::iter(layers).map(|layer| self.resolve(layer));
        let resolved = resolved.buffered(RESOLVE_CONCURRENCY);
        // After one refusal, more requests would only be refused too, or add to a rate limit.
        let allowed = resolved.take_while(|layer| ready(layer.is_some()));
        let fetch = |layer| async move {
            if self.client != ClientKind::Containerd || !self.content.needs_no_copy(&layer).await {
                let _ = self.content.fetch(&layer, None).await;
            }
        };
        let allowed = allowed.filter_map(ready);
        allowed.for_each_concurrent(CONCURRENCY, fetch).await;
    }

    async fn resolve(&self, (digest, size): Layer) -> Option<Descriptor> {
        let caller = Caller {
            budget: RequestBudget::until(Instant::now() + MANIFEST_LIFETIME),
            ..self.caller.clone()
        };
        let target = ResolveTarget::Blob(digest);
        let found = self.content.resolve(&self.repository, &target, caller);
        found.await.ok().filter(|found| found.size == size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(number: u8) -> Digest {
        Digest::sha256(&[number])
    }

    /// Remembers manifests with these layers of 1 MiB.
    fn fetched(now: Instant, manifests: &[&[u8]]) -> (RecentManifests, Repository) {
        let repository = Repository {
            registry: "reg.test".parse().unwrap(),
            name: "a".parse().unwrap(),
        };
        let recent = RecentManifests::default();
        for numbers in manifests {
            let layers = numbers.iter().map(|number| {
                let (media_type, digest) = (LAYER_TYPES[1], layer(*number).to_string());
                serde_json::json!({"mediaType": media_type, "digest": digest, "size": 1 << 20})
            });
            let manifest =
                serde_json::json!({"schemaVersion": 2, "layers": layers.collect::<Vec<_>>()});
            recent.fetched(now, &repository, &manifest.to_string().into());
        }
        (recent, repository)
    }

    fn sized(numbers: impl IntoIterator<Item = u8>) -> Vec<Layer> {
        let numbers = numbers.into_iter();
        numbers.map(|number| (layer(number), 1 << 20)).collect()
    }

    #[test]
    fn a_manifest_starts_one_prefetch_of_bounded_size() {
        let now = Instant::now();
        let (recent, repository) = fetched(now, &[&(0..100).collect::<Vec<_>>()]);
        let missed = |number| recent.missed(now, &repository, &layer(number));
        assert_eq!(missed(0), []);
        assert_eq!(missed(1), sized(2..66));
        assert_eq!(missed(2), []);
    }

    #[test]
    fn only_common_layers_are_prefetched_until_the_image_is_known() {
        let now = Instant::now();
        let (wanted, other): (&[u8], &[u8]) = (&[0, 1, 2, 10, 11, 12], &[0, 1, 2, 20, 21]);
        for manifests in [[wanted, other], [other, wanted]] {
            let (recent, repository) = fetched(now, &manifests);
            let missed = |number| recent.missed(now, &repository, &layer(number));
            assert_eq!(missed(0), []);
            assert_eq!(missed(1), sized([2]));
            assert_eq!(missed(10), sized([11, 12]));
        }
    }

    #[test]
    fn an_image_that_extends_the_pulled_one_is_not_prefetched() {
        let now = Instant::now();
        let (recent, repository) = fetched(now, &[&[0, 1], &[0, 1, 2, 3]]);
        for number in [0, 1] {
            assert_eq!(recent.missed(now, &repository, &layer(number)), []);
        }
    }

    #[test]
    fn manifests_that_are_old_or_of_another_repository_start_none() {
        let now = Instant::now();
        let (recent, repository) = fetched(now, &[&[0, 1, 2]]);
        let other = Repository {
            name: "b".parse().unwrap(),
            ..repository.clone()
        };
        for (now, repository) in [(now, &other), (now + MANIFEST_LIFETIME, &repository)] {
            assert_eq!(recent.missed(now, repository, &layer(0)), []);
            assert_eq!(recent.missed(now, repository, &layer(1)), []);
        }
    }
}
