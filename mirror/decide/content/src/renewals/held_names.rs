//! Lists the names of the public images that this node holds.
//!
//! An image counts if the node has its manifest, and its config or its last layer. Other nodes may
//! have the rest, and a base layer alone may be there for another image. Its names are its tags, or
//! its digest if it has none.
//!
//! Names that only pods have asked for are left out, and so are models and lists of referrers.

use std::collections::{HashMap, HashSet};

use darner_mirror_name_lookup::names::{HeldName, MAX_MANIFEST};
use darner_mirror_store::{ContentStore, ProtectedNames};
use darner_mirror_upstream::{referrers_subject, serves_models};
use darner_proto::digest::Digest;
use darner_proto::name::Reference;
use darner_proto::peer::ResolveTarget;

use super::schedule::SeenName;
use crate::ContentService;
use crate::held_manifest::HeldManifest;

/// An index, an index in it, and an image.
const MAX_DEPTH: usize = 3;

/// What the node holds of the entries of a manifest.
#[derive(Debug, Default)]
struct HeldEntries {
    manifests: Vec<Digest>,
    has_blob: bool,
}

impl ContentService {
    pub(super) async fn held_names(&self) -> Vec<SeenName> {
        let service = self.clone();
        let listed = tokio::task::spawn_blocking(move || service.list_held_names());
        listed.await.unwrap_or_default()
    }

    /// Those of the runtime's images come first, then those of the most recently used repositories.
    /// Blocks.
    fn list_held_names(&self) -> Vec<SeenName> {
        let store = &self.0.public.parts().store;
        store.demote_future_tags();
        let mut all = Vec::new();
        for mut names in store.protected_names() {
            let repository = &names.repository;
            let Some(upstream) = self.0.resolver.upstreams().get(&repository.registry) else {
                continue;
            };
            if serves_models(&repository.registry) || self.is_repository_blocked(repository) {
                continue;
            }
            if upstream.tag_stale().is_some_and(|it| it.is_zero()) {
                names.tags.clear();
            }
            let held = names
                .manifests
                .iter()
                .filter(|it| store.size_of(it).is_some());
            let manifests = held.map(|it| (*it, self.held_entries(it))).collect();
            all.extend(names_of_images(store, &names, &manifests));
        }
        all.sort_by_cached_key(|(name, _)| !store.is_in_use(&name.digest));
        all
    }

    fn held_entries(&self, manifest: &Digest) -> HeldEntries {
        let store = &self.0.public.parts().store;
        let is_held = |digest: &Digest| {
            store
                .size_of(digest)
                .or_else(|| self.private_size_of(digest))
                .is_some()
        };
        let mut held = HeldEntries::default();
        match HeldManifest::read(
            manifest,
            &store.peek(manifest, MAX_MANIFEST).unwrap_or_default(),
        ) {
            HeldManifest::Index(entries) => held
                .manifests
                .extend(entries.iter().map(|(digest, _)| *digest).filter(is_held)),
            HeldManifest::Image(image) => {
                let config = image.blobs.iter().find(|blob| blob.config);
                let last_layer = image.blobs.iter().rfind(|blob| !blob.config);
                held.has_blob = config
                    .into_iter()
                    .chain(last_layer)
                    .any(|blob| is_held(&blob.digest));
            }
            HeldManifest::Other => {}
        }
        held
    }
}

fn names_of_images(
    store: &ContentStore,
    names: &ProtectedNames,
    manifests: &HashMap<Digest, HeldEntries>,
) -> Vec<SeenName> {
    let repository = &names.repository;
    let withdrawn_at = |reference: Reference| {
        store.withdrawn_at(repository, Some(&ResolveTarget::Manifest(reference)))
    };
    // Only an image that still runs is worth asking again after a refusal.
    let seen = |reference: Reference, digest: Digest, pulled_ms: u64, seen_ms: u64| {
        let withdrawn = [
            store.withdrawn_at(repository, None),
            withdrawn_at(reference.clone()),
            withdrawn_at(Reference::Digest(digest)),
        ];
        let withdrawn_ms = withdrawn.into_iter().flatten().max();
        let is_wanted = withdrawn_ms.is_none() || store.is_in_use(&digest);
        let name = HeldName {
            repository: repository.clone(),
            reference,
            digest,
            pulled_ms,
        };
        is_wanted.then(|| (name, seen_ms.max(withdrawn_ms.unwrap_or(0))))
    };
    let is_held = |digest: &Digest| has_blob(manifests, digest, MAX_DEPTH);
    let mut covered: HashSet<_> = manifests
        .values()
        .flat_map(|it| &it.manifests)
        .copied()
        .collect();
    let mut found = Vec::new();
    for record in &names.tags {
        let reference = Reference::Tag(record.tag.clone());
        // An image outlives its deleted tag. But while the whole repository is refused, one of its
        // names is enough to ask for.
        if withdrawn_at(reference.clone()).is_none()
            || store.withdrawn_at(repository, None).is_some()
        {
            covered.insert(record.digest);
        }
        if referrers_subject(&record.tag).is_none() && is_held(&record.digest) {
            let seen_ms = record.checked_ms.max(record.renewed_ms.unwrap_or(0));
            found.extend(seen(reference, record.digest, record.checked_ms, seen_ms));
        }
    }
    found.sort_by_key(|(name, _)| std::cmp::Reverse(name.pulled_ms));
    let public_ms = store.public_since(repository).unwrap_or(0);
    let untagged = names
        .manifests
        .iter()
        .filter(|it| !covered.contains(it) && is_held(it));
    found.extend(untagged.filter_map(|it| seen(Reference::Digest(*it), *it, public_ms, public_ms)));
    found
}

fn has_blob(manifests: &HashMap<Digest, HeldEntries>, digest: &Digest, depth: usize) -> bool {
    manifests.get(digest).is_some_and(|held| {
        held.has_blob
            || depth > 1
                && held
                    .manifests
                    .iter()
                    .any(|it| has_blob(manifests, it, depth - 1))
    })
}
