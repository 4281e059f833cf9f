//! Records the public tags that containerd has pulled while its mirror was not running. The
//! registry may be down by the time that the mirror is back, so this asks no registry.

use std::collections::HashSet;

use darner_mirror_name_lookup::names::HeldName;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::ResolveTarget;
use futures_util::future::BoxFuture;

use super::RuntimeImage;
use crate::ContentService;

impl ContentService {
    /// Other nodes must not learn private names, so the repository has to be known as public. If a
    /// look-up in it is among the `unanswered`, other nodes' public records of it will do.
    pub fn keep_runtime_tags<'a>(
        &'a self,
        images: &'a [RuntimeImage],
        unanswered: &'a [(Digest, Repository)],
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let (resolver, store) = (&self.0.resolver, &self.0.public.parts().store);
            let unanswered: HashSet<_> = unanswered.iter().map(|it| &it.1).collect();
            for name in images.iter().filter_map(pulled_tag) {
                let (repository, target) = (&name.repository, [name.target()]);
                if self.is_imported_or_private(&name.digest) {
                    continue;
                }
                if resolver.is_public(repository)
                    || unanswered.contains(repository)
                        && self.is_announced(repository, &target[0]).await
                {
                    resolver.keep_runtime_tag(&name);
                    store.protect(repository, &target);
                }
            }
        })
    }

    async fn is_announced(&self, repository: &Repository, target: &ResolveTarget) -> bool {
        let resolver = &self.0.resolver;
        resolver.withdrawn_at(repository, None).is_none()
            && resolver.has_holder(repository, target).await
    }
}

fn pulled_tag(image: &RuntimeImage) -> Option<HeldName> {
    if !matches!(image.name.reference, Reference::Tag(_)) {
        return None;
    }
    Some(HeldName {
        pulled_ms: image.pulled_ms?,
        repository: image.name.repository.clone(),
        reference: image.name.reference.clone(),
        digest: image.digest,
    })
}
