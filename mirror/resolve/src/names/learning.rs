//! Has registries confirm the images that the container runtime holds. Each manifest costs the cluster one `GET`, which
//! proves that it is public. Renewals take `HEAD` requests, which no registry counts as pulls.

use bytes::Bytes;
use darner_mirror_upstream::declared_media_type;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::{ImageName, Manifest};
use darner_proto::peer::ResolveTarget;

use super::{Asker, LookupAnswer, Resolver, children};

/// The result of a question about an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LearnImageOutcome {
    /// No request was needed: it is no image, or its registry is not mirrored.
    Known,
    Public,
    /// The registry refuses the image to anonymous clients, or does not have it.
    NotPublic,
    /// The registry cannot be reached now; a retry may succeed.
    Unanswered,
}

impl Resolver {
    /// Records that the image with this `manifest` is part of a repository, if the registry has sent that manifest and still
    /// has its configuration there. That says nothing about its layers.
    pub async fn learn_image(
        &self,
        repository: &Repository,
        digest: &Digest,
        manifest: &Bytes,
    ) -> LearnImageOutcome {
        let records = &self.nodes.records;
        let is_mirrored = records.upstreams.has(&repository.registry);
        let Some(config) = children::config(manifest).filter(|_| is_mirrored) else {
            return LearnImageOutcome::Known;
        };
        let mut answer = self
            .look_up(repository, &ResolveTarget::Blob(config), Asker::Client)
            .await;
        if matches!(answer, LookupAnswer::Found(_))
            && !records.store.is_sent_by(&repository.registry, digest)
        {
            answer = self
                .look_up(
                    repository,
                    &ResolveTarget::Manifest(Reference::Digest(*digest)),
                    Asker::Client,
                )
                .await;
        }
        match answer {
            LookupAnswer::Found(_)
                if !records.store.may_be_sent_by(&repository.registry, digest) =>
            {
                LearnImageOutcome::Unanswered
            }
            LookupAnswer::Found(_) => {
                let media_type = declared_media_type(manifest).unwrap_or_default();
                records
                    .keep_manifest(repository, digest, &media_type, manifest)
                    .await;
                LearnImageOutcome::Public
            }
            LookupAnswer::Unavailable(_) => LearnImageOutcome::Unanswered,
            LookupAnswer::Refused(_) | LookupAnswer::Removed(_) => LearnImageOutcome::NotPublic,
        }
    }

    /// Looks up a name under which the runtime has `manifest`, if [`Resolver::learn_image`] has found that manifest or one that
    /// it lists to be public. The answer is recorded here and at the owner, as that of any look-up is.
    pub async fn learn_name(
        &self,
        name: &ImageName,
        digest: &Digest,
        manifest: &Bytes,
    ) -> LearnImageOutcome {
        let (records, repository) = (&self.nodes.records, &name.repository);
        let target = ResolveTarget::Manifest(name.reference.clone());
        let is_public = |it: Digest| records.has_record(repository, &target.by_digest(it));
        let lists_public =
            Manifest::parse(manifest).is_ok_and(|it| it.manifests().any(|it| is_public(it.digest)));
        let is_by_digest = matches!(name.reference, Reference::Digest(_));
        let is_worth_asking = if is_public(*digest) {
            !is_by_digest
        } else {
            lists_public
        };
        if !is_worth_asking {
            return LearnImageOutcome::Known;
        }
        match self.look_up(repository, &target, Asker::Client).await {
            LookupAnswer::Found(found) if !found.stale => LearnImageOutcome::Public,
            LookupAnswer::Found(_) | LookupAnswer::Unavailable(_) => LearnImageOutcome::Unanswered,
            LookupAnswer::Refused(_) | LookupAnswer::Removed(_) => LearnImageOutcome::NotPublic,
        }
    }
}
