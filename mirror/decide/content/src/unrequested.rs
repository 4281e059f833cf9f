//! Keeps the blobs of a public image that its runtime never requests, since a new node needs them
//! in an outage.
//!
//! - A manifest may contain its config. The node stores it from there.
//! - A runtime skips the layers that it has unpacked for another image, also if that image has them
//!   compressed differently. If no node has such a blob, the repository's first owner fetches it.
//! - containerd fetches tar layers only to unpack them, so it skips those of an artifact. The owner
//!   fetches them too.

use std::collections::HashSet;
use std::time::Duration;

use darner_mirror_name_lookup::names::MAX_MANIFEST;
use darner_mirror_store::{ContentStore, Senders};
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::oci::media_type::{DOCKER_CONFIG, OCI_CONFIG};
use darner_proto::oci::{DescriptorKind, Manifest, diff_ids, inline_config};
use darner_proto::peer::{ResolveMode, ResolveRequest, ResolveTarget};
use tokio::time::{Instant, sleep};

use crate::{Caller, ContentService};

/// By then the runtime has requested the config and its first missing layers.
const PULL_BEGUN_AFTER: Duration = Duration::from_secs(1);
/// A slow registry may take this many of those periods for the config.
const CONFIG_WAITS: usize = 30;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The blobs of an image's layers, each with its diffID.
type Layers = Vec<(Digest, Digest)>;

impl ContentService {
    /// A client of this node has just got the manifest from the registry.
    pub(crate) async fn keep_unrequested(
        &self,
        repository: &Repository,
        manifest: Digest,
    ) -> Option<()> {
        let parts = self.0.public.parts();
        let bytes = self.read_held_manifest(&manifest).await?;
        let image = Manifest::parse(&bytes).ok()?;
        let config = image.config()?.digest;
        if let Some(data) = inline_config(&bytes).filter(|_| !self.is_blocked(&config)) {
            if parts.store.size_of(&config).is_none() {
                parts.store.put(&config, data.into()).await.ok()?;
            }
            parts
                .store
                .add_senders(&config, &Senders::only(&repository.registry));
        }
        for _ in 0..CONFIG_WAITS {
            sleep(PULL_BEGUN_AFTER).await;
            if parts.store.size_of(&config).is_some() {
                break;
            }
        }
        let missing = self.layers_on_no_node(&image).await;
        if missing.is_empty() {
            return None;
        }
        let is_artifact = ![OCI_CONFIG, DOCKER_CONFIG].contains(&&*image.config()?.media_type);
        let (store, in_runtime) = (parts.store.clone(), self.0.outage.runtime().path(&manifest));
        let skipped = tokio::task::spawn_blocking(move || {
            // Other clients may only look at an artifact's manifest.
            if is_artifact && in_runtime.is_some_and(|it| it.exists()) {
                missing
            } else {
                &repacked_layers(&store, manifest) & &missing
            }
        });
        for layer in skipped.await.ok()? {
            let name =
                ResolveRequest::new(repository, &ResolveTarget::Blob(layer), ResolveMode::Held);
            match self.owners_of(repository).first() {
                Some(owner) if owner.id != parts.swarm.me().id => {
                    parts.peers.protect(owner, &name).await;
                }
                _ => drop(self.fetch_unless_held(repository, layer).await),
            }
        }
        Some(())
    }

    /// Those before the first layer that is arriving. The runtime needs all later ones.
    async fn layers_on_no_node(&self, image: &Manifest) -> HashSet<Digest> {
        let layers = image.blobs().filter(|it| it.kind == DescriptorKind::Layer);
        let mut missing = HashSet::new();
        for layer in layers.take_while(|it| self.0.public.running(&it.digest).is_none()) {
            if !self.is_on_some_node(&layer.digest).await {
                missing.insert(layer.digest);
            }
        }
        missing
    }

    async fn is_on_some_node(&self, blob: &Digest) -> bool {
        let parts = self.0.public.parts();
        parts.store.size_of(blob).is_some() || !parts.swarm.find(blob).await.is_empty()
    }

    /// After a failure, a later pull of the image tries again.
    pub(crate) async fn fetch_unless_held(
        &self,
        repository: &Repository,
        blob: Digest,
    ) -> Option<()> {
        if self.is_on_some_node(&blob).await {
            return None;
        }
        let (target, caller) = (
            ResolveTarget::Blob(blob),
            Caller::anonymous(Instant::now() + LOOKUP_TIMEOUT),
        );
        let blob = self.resolve(repository, &target, caller).await.ok()?;
        self.fetch(&blob, None).await.ok()
    }
}

/// The image's layers that another image in the store has under another digest, on top of the same
/// layers. Blocks.
fn repacked_layers(store: &ContentStore, manifest: Digest) -> HashSet<Digest> {
    let Some(own) = layers_of(store, &manifest) else {
        return HashSet::new();
    };
    let others = store.repositories().into_iter().flat_map(|it| it.manifests);
    let others = others.filter_map(|it| layers_of(store, &it));
    others.flat_map(|other| repacked(&own, &other)).collect()
}

fn repacked(own: &Layers, other: &Layers) -> Vec<Digest> {
    let common = own
        .iter()
        .zip(other)
        .take_while(|(own, other)| own.1 == other.1);
    common
        .filter(|(own, other)| own.0 != other.0)
        .map(|(own, _)| own.0)
        .collect()
}

fn layers_of(store: &ContentStore, manifest: &Digest) -> Option<Layers> {
    let image = Manifest::parse(&store.peek(manifest, MAX_MANIFEST)?).ok()?;
    let unpacked = diff_ids(&store.peek(&image.config()?.digest, MAX_MANIFEST)?)?;
    let layers = image.entries.iter().skip(1).map(|it| it.digest);
    Some(layers.zip(unpacked).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_is_skipped_only_on_top_of_the_same_layers() {
        let digest = |name: &str| Digest::sha256(name.as_bytes());
        let image = |layers: &[(&str, &str)]| {
            Vec::from_iter(layers.iter().map(|it| (digest(it.0), digest(it.1))))
        };
        let own = image(&[("a.gz", "a"), ("b.zst", "b"), ("c.gz", "c"), ("d.zst", "d")]);
        let other = image(&[("a.gz", "a"), ("b.gz", "b"), ("x.gz", "x"), ("d.gz", "d")]);
        assert_eq!(repacked(&own, &other), [digest("b.zst")]);
        assert_eq!(repacked(&own, &own), []);
    }
}
