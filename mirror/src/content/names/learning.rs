//! Has registries confirm the images that the container runtime holds. That takes `HEAD` requests, which no registry counts
//! as pulls. Only a tag that has moved costs a `GET`.

use std::time::Duration;

use bytes::Bytes;
use darner_mirror_upstream::declared_media_type;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::{ImageName, Manifest};
use darner_proto::peer::ResolveTarget;
use tokio::time::sleep;

use super::{Asker, LookupAnswer, Resolver, children};

/// How often, and at what interval, an owner is asked whether it has fetched a manifest from this node.
const HOLD_TRIES: u32 = 10;
const HOLD_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a question about an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LearnImageOutcome {
    /// No request was needed: it is no image, or its registry is not mirrored.
    Known,
    Public,
    /// The registry refuses the image to anonymous clients, or does not have it.
    NotPublic,
    /// The registry cannot be reached now; a retry may succeed.
    Unanswered,
}

impl Resolver {
    /// Records that the image with this `manifest` is part of a repository, if its configuration is public there: the
    /// configuration names the content of every layer. Registries do not count this request as a pull.
    pub(crate) async fn learn_image(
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
        match self
            .look_up(repository, &ResolveTarget::Blob(config), Asker::Client)
            .await
        {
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
    pub(crate) async fn learn_name(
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
        // With the manifest at hand, neither this node nor the owner sends a `GET`.
        if records.store.put(digest, manifest.clone()).await.is_err() {
            return LearnImageOutcome::Unanswered;
        }
        if let Some(owner) = self.nodes.owners(repository, &target).first() {
            let size = manifest.len() as u64;
            for _ in 0..HOLD_TRIES {
                match self.nodes.peers.hold(owner, digest, size, None).await {
                    Ok(held) if held < size => sleep(HOLD_INTERVAL).await,
                    _ => break,
                }
            }
        }
        match self.look_up(repository, &target, Asker::Client).await {
            LookupAnswer::Found(found) if !found.stale => LearnImageOutcome::Public,
            LookupAnswer::Found(_) | LookupAnswer::Unavailable(_) => LearnImageOutcome::Unanswered,
            LookupAnswer::Refused(_) | LookupAnswer::Removed(_) => LearnImageOutcome::NotPublic,
        }
    }
}
