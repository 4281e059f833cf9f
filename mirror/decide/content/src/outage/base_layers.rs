//! Links the held parts of a listed image to its repository, while the registry answers.
//!
//! A runtime does not request a layer that it has from another image, and without a link that layer
//! stays closed in an outage. So this node requests it as the client would. The registry then sends
//! the layer's sample, or refuses it: a manifest can list anything.

use std::time::Duration;

use bytes::Bytes;
use darner_mirror_name_lookup::names::{MAX_MANIFEST, links};
use darner_mirror_upstream::RequestBudget;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::inline_config;
use darner_proto::peer::ResolveTarget;
use futures_util::FutureExt as _;
use tokio::time::Instant;

use super::holder::HolderRules;
use crate::{Caller, ContentService, Descriptor};

/// An index, an index in it, and an image.
const MAX_DEPTH: usize = 3;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

impl ContentService {
    /// `caller` has just been granted `content`, in a listed repository. Works in the background.
    pub(crate) fn link_held_layers(&self, content: &Descriptor, caller: Caller) {
        if content.is_private && content.manifest.is_some() {
            let (service, manifest) = (self.clone(), content.clone());
            self.in_background(async move {
                service.link_below(&manifest, caller).await;
            });
        }
    }

    /// Ends at the first failure, and the next pull tries again.
    async fn link_below(&self, root: &Descriptor, caller: Caller) -> Option<()> {
        let (rules, repository) = (HolderRules::of(self)?, root.repository()?);
        let mut level = vec![root.manifest_bytes()];
        for _ in 0..MAX_DEPTH {
            let manifests = std::mem::take(&mut level);
            // A runtime does not request a config that its manifest contains either.
            let is_inline = |digest: &Digest| {
                manifests
                    .iter()
                    .filter_map(|it| inline_config(it))
                    .any(|it| digest.matches(&it))
            };
            let entries = manifests.iter().flat_map(|it| links(it));
            for (digest, link) in
                Vec::from_iter(entries.filter(|it| rules.has_bytes(&it.0) || is_inline(&it.0)))
            {
                let target = if link.manifest {
                    ResolveTarget::Manifest(Reference::Digest(digest))
                } else {
                    ResolveTarget::Blob(digest)
                };
                if rules.private.links().get(repository, &digest).is_none() {
                    self.link(root, (repository, &target), &caller).await?;
                }
                if link.manifest {
                    level.extend(rules.stored_manifest(&digest).await);
                }
            }
        }
        Some(())
    }

    async fn link(
        &self,
        root: &Descriptor,
        (repository, target): (&Repository, &ResolveTarget),
        caller: &Caller,
    ) -> Option<()> {
        let caller = Caller {
            is_head: false,
            budget: RequestBudget::until(Instant::now() + REQUEST_TIMEOUT),
            ..caller.clone()
        };
        let content = self.resolve_listed(root, target, caller).await.ok()?;
        // A copy from another registry opens only once this one has sent all of it.
        if content.manifest.is_none()
            && HolderRules::of(self)?.holding(repository, target).is_none()
        {
            self.fetch(&content, None).boxed().await.ok()?;
        }
        Some(())
    }
}

impl HolderRules<'_> {
    fn has_bytes(&self, digest: &Digest) -> bool {
        self.runtime.has(digest)
            || self
                .public
                .size_of(digest)
                .or(self.private.store().size_of(digest))
                .is_some()
    }

    async fn stored_manifest(&self, digest: &Digest) -> Option<Bytes> {
        let stored = self.private.store().get_without_use(digest)?;
        if stored.size() > MAX_MANIFEST {
            return None;
        }
        stored.read_verified().await.ok()
    }
}
