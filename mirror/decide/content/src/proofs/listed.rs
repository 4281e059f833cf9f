//! Proves what a public manifest lists while the registry still answers, so that a later outage
//! finds the proofs in the cluster.
//!
//! A runtime does not request content that it has from another image, so no download proves that
//! for this registry. The node of the pull proves it, and so does each owner of the repository and
//! each node that renews the name. Those also record the proofs of content that only other nodes
//! hold. So a proof outlasts the node that made it.

use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_name_lookup::names::{Asker, LookupAnswer, background_budget, links};
use darner_mirror_name_lookup::senders::is_manifest_proved;
use darner_mirror_store::Senders;
use darner_mirror_upstream::serves_models;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{ResolveMode, ResolveRequest, ResolveTarget};
use futures_util::FutureExt as _;
use futures_util::future::join_all;

use super::ProofDemand;
use super::excerpts::ProofFailure;
use crate::{ContentService, Descriptor};

/// An index, an index in it, and an image.
const MAX_DEPTH: usize = 3;
const MAX_VISITED: u64 = 10_000;
/// All nodes of a rollout report the same manifest to its owners within this time.
const VISITED_FOR: Duration = Duration::from_secs(10 * 60);
/// The holders of a blob that are asked to prove it.
const MAX_PROVERS: usize = 2;

/// Why a node proves the content of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ProofOccasion {
    /// The registry has just confirmed the manifest for a client of this node.
    Pull,
    /// This node owns the repository, or renews the name. It spends nothing of the registry's
    /// quota.
    Upkeep,
}

#[derive(Debug)]
pub(super) struct VisitedManifests(LazyCache<(Repository, Digest, ProofOccasion), ()>);

impl Default for VisitedManifests {
    fn default() -> Self {
        Self(LazyCache::expiring(MAX_VISITED, VISITED_FOR))
    }
}

impl ContentService {
    /// Proves the held content below a manifest of the repository. It stops when the registry does
    /// not answer.
    pub(crate) async fn prove_listed(
        &self,
        repository: &Repository,
        root: Digest,
        occasion: ProofOccasion,
    ) {
        let (visited, mut level) = (&self.0.proofs.visited.0, vec![root]);
        for _ in 0..MAX_DEPTH {
            for manifest in std::mem::take(&mut level) {
                let key = (repository.clone(), manifest, occasion);
                if visited.contains_key(&key) {
                    continue;
                }
                visited.insert(key.clone(), ()).await;
                match self
                    .prove_entries(repository, manifest, occasion)
                    .boxed()
                    .await
                {
                    Some(manifests) => level.extend(manifests),
                    None => return visited.invalidate(&key).await,
                }
            }
        }
    }

    /// Returns the held manifests among the entries; `None` if another attempt may get further.
    async fn prove_entries(
        &self,
        repository: &Repository,
        manifest: Digest,
        occasion: ProofOccasion,
    ) -> Option<Vec<Digest>> {
        let store = &self.0.public.parts().store;
        if !self
            .is_public_manifest(repository, manifest, occasion)
            .await
        {
            return None;
        }
        let mut manifests = Vec::new();
        for (digest, link) in links(&self.read_held_manifest(&manifest).await?) {
            if link.manifest {
                manifests.extend(
                    store
                        .size_of(&digest)
                        .or(self.private_size_of(&digest))
                        .map(|_| digest),
                );
            } else if self
                .prove_entry(repository, digest, link.size, occasion)
                .await
                == Err(ProofFailure::Unavailable)
            {
                return None;
            }
        }
        Some(manifests)
    }

    /// The runtime may have a platform's manifest from another registry, and then does not request
    /// that either.
    async fn is_public_manifest(
        &self,
        repository: &Repository,
        digest: Digest,
        occasion: ProofOccasion,
    ) -> bool {
        let (store, resolver) = (&self.0.public.parts().store, &self.0.resolver);
        let target = ResolveTarget::Manifest(Reference::Digest(digest));
        if !resolver.has_record(repository, &target) {
            return false;
        }
        is_manifest_proved(store, repository, &digest)
            || store.senders(&digest).is_presumed()
            || occasion == ProofOccasion::Pull
                && matches!(
                    resolver
                        .look_up(repository, &target, Asker::Client, &background_budget())
                        .await,
                    LookupAnswer::Found(_)
                )
    }

    async fn prove_entry(
        &self,
        repository: &Repository,
        digest: Digest,
        size: u64,
        occasion: ProofOccasion,
    ) -> Result<(), ProofFailure> {
        let parts = self.0.public.parts();
        let Some(blob) = self.provable_blob(repository, digest, size) else {
            return Ok(());
        };
        let is_stored = parts.store.size_of(&digest) == Some(size);
        // Other nodes get private content only with its key. So it needs a public copy, even if
        // this node has a proof.
        if !is_stored && self.private_size_of(&digest) == Some(size) {
            return self
                .fetch(&blob, None)
                .boxed()
                .await
                .or(Err(ProofFailure::Unavailable));
        }
        if !self.lacks_proof(&blob) {
            return Ok(());
        }
        if is_stored {
            return self
                .prove_blob(&blob, &parts.store.senders(&digest))
                .boxed()
                .await;
        }
        // A download names its sender, and the files of a model are not shared with other
        // registries.
        if occasion == ProofOccasion::Pull
            || self.0.public.running(&digest).is_some()
            || serves_models(&repository.registry)
        {
            return Ok(());
        }
        let holders = parts.swarm.find(&digest).await;
        if holders.is_empty() {
            return Ok(());
        }
        if self.is_proved_at_holders(repository, &digest).await {
            parts
                .store
                .add_senders(&digest, &Senders::only(&repository.registry));
        } else {
            let name =
                ResolveRequest::new(repository, &ResolveTarget::Blob(digest), ResolveMode::Held);
            join_all(
                holders
                    .iter()
                    .take(MAX_PROVERS)
                    .map(|holder| parts.peers.protect(holder, &name)),
            )
            .await;
        }
        Ok(())
    }

    /// Proves a stored blob, which another node has found in a manifest of the repository.
    pub(crate) async fn prove_stored(&self, repository: &Repository, digest: Digest) {
        let store = &self.0.public.parts().store;
        if let Some(blob) = store
            .size_of(&digest)
            .and_then(|size| self.provable_blob(repository, digest, size))
            .filter(|blob| self.lacks_proof(blob))
        {
            // The next renewal tries again.
            let _ = self
                .prove_blob(&blob, &store.senders(&digest))
                .boxed()
                .await;
        }
    }

    /// `None` if runtimes need no proof for it, or it is blocked.
    fn provable_blob(
        &self,
        repository: &Repository,
        digest: Digest,
        size: u64,
    ) -> Option<Descriptor> {
        let blob = Descriptor {
            proof: Some(ProofDemand::new(false)),
            ..Descriptor::public(digest, size, Some(repository.clone().into()))
        };
        let is_presumed = self.0.public.parts().store.senders(&digest).is_presumed();
        (!is_presumed && self.check(&blob).is_ok()).then_some(blob)
    }
}
