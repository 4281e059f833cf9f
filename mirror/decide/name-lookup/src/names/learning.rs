//! Has registries confirm the images that the container runtime has pulled without this node.
//!
//! A manifest is public once the registry has sent it, which costs the cluster one `GET`. Docker
//! Hub counts that as a pull. So at a registry with `public_registry`, a `HEAD` is enough for a
//! manifest that containerd has labelled with the repository.
//!
//! A tag that the runtime has pulled past this node has the time of the runtime's record. That
//! keeps older images from being served, and the tag's image is served once the owners have
//! confirmed it. Without such a time, a tag dates from before all pulls.

use bytes::Bytes;
use darner_mirror_upstream::declared_media_type;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::Manifest;
use darner_proto::peer::ResolveTarget;
use darner_proto_reports::outage::choice::{ClaimedRecord, RecordWeight};
use futures_util::future::BoxFuture;

use super::renewal::before_all_pulls;
use super::{
    Asker, HeldName, LookupAnswer, RefusalKind, RenewalOutcome, Resolver, background_budget,
    children,
};

/// The result of a question about an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LearnImageOutcome {
    /// No request was needed: it is no image, or its registry is not mirrored.
    Known,
    Public,
    /// The registry refuses the image to anonymous clients, or does not have it.
    NotPublic,
    /// It refuses them the whole repository.
    Private,
    /// The registry cannot be reached now; a retry may succeed.
    Unanswered,
}

/// A manifest or an index in the runtime's folder.
#[derive(Debug)]
pub struct RuntimeManifest {
    pub digest: Digest,
    pub bytes: Bytes,
    /// When the runtime wrote the file, in Unix milliseconds.
    pub pulled_ms: u64,
    /// The runtime has labelled it with the repository, and it is neither imported nor known as
    /// private.
    pub is_from_repository: bool,
}

impl From<RenewalOutcome> for LearnImageOutcome {
    fn from(outcome: RenewalOutcome) -> Self {
        match outcome {
            RenewalOutcome::Exists(_) => Self::Public,
            RenewalOutcome::Refused => Self::NotPublic,
            RenewalOutcome::Disputed | RenewalOutcome::Unanswered => Self::Unanswered,
        }
    }
}

impl RuntimeManifest {
    fn named(&self, repository: &Repository, reference: Reference) -> HeldName {
        HeldName {
            repository: repository.clone(),
            reference,
            digest: self.digest,
            pulled_ms: before_all_pulls(self.pulled_ms),
        }
    }
}

impl Resolver {
    /// Records that an image is part of a repository, if the registry has its manifest and its
    /// configuration there. That says nothing about its layers.
    pub fn learn_image<'a>(
        &'a self,
        repository: &'a Repository,
        manifest: &'a RuntimeManifest,
    ) -> BoxFuture<'a, LearnImageOutcome> {
        Box::pin(async move {
            let is_mirrored = self.nodes.records.upstreams.has(&repository.registry);
            let Some(config) = children::config(&manifest.bytes).filter(|_| is_mirrored) else {
                return LearnImageOutcome::Known;
            };
            match self.learn(repository, &ResolveTarget::Blob(config)).await {
                LearnImageOutcome::Public => self.learn_manifest(repository, manifest).await,
                other => other,
            }
        })
    }

    /// As [`Resolver::learn_image`], in a repository that has been [`LearnImageOutcome::Private`].
    /// It begins with a renewal, whose answer the owners share among all nodes.
    pub fn learn_private_image<'a>(
        &'a self,
        repository: &'a Repository,
        manifest: &'a RuntimeManifest,
    ) -> BoxFuture<'a, LearnImageOutcome> {
        Box::pin(async move {
            let name = manifest.named(repository, Reference::Digest(manifest.digest));
            match self.renew(&name).await.into() {
                LearnImageOutcome::Public => self.learn_image(repository, manifest).await,
                _ => LearnImageOutcome::Private,
            }
        })
    }

    /// Records a name under which the runtime has `manifest`, if [`Resolver::learn_image`] has
    /// found that manifest or one that it lists to be public. From then on it is
    /// [renewed](super::renewal) like any other. `pulled_ms` is the time of the runtime's record.
    pub fn learn_name<'a>(
        &'a self,
        repository: &'a Repository,
        reference: &'a Reference,
        manifest: &'a RuntimeManifest,
        pulled_ms: Option<u64>,
    ) -> BoxFuture<'a, LearnImageOutcome> {
        Box::pin(async move {
            let records = &self.nodes.records;
            let is_public = |it: Digest| records.has_record(repository, &by_digest(it));
            let mut outcome = LearnImageOutcome::Known;
            if !is_public(manifest.digest) {
                let index = Manifest::parse(&manifest.bytes);
                if !index.is_ok_and(|it| it.manifests().any(|it| is_public(it.digest))) {
                    return outcome;
                }
                outcome = self.learn_manifest(repository, manifest).await;
                if outcome != LearnImageOutcome::Public {
                    return outcome;
                }
            }
            let Reference::Tag(tag) = reference else {
                return outcome;
            };
            let mut name = manifest.named(repository, reference.clone());
            name.pulled_ms = pulled_ms.unwrap_or(name.pulled_ms);
            self.keep_runtime_tag(&name);
            // The tag may have returned to an image that this node has served, which only the
            // registry can tell.
            let known = records.store.tag(repository, tag);
            let may_be_news = known.is_none_or(|it| Some(it.checked_ms) < pulled_ms);
            if records.store.tag_vouches(repository, tag) && !may_be_news {
                return outcome;
            }
            self.renew(&name).await.into()
        })
    }

    /// Records a tag of the runtime without any request. The runtime may have given the image this
    /// name itself, so the record vouches only once the owners confirm it.
    ///
    /// The runtime's time is the end of a pull, which may have got a held tag. So it does not apply
    /// to an image that this node has served.
    pub fn keep_runtime_tag(&self, name: &HeldName) {
        let (records, repository) = (&self.nodes.records, &name.repository);
        let Reference::Tag(tag) = &name.reference else {
            return;
        };
        let is_served = records.store.tag(repository, tag).is_some_and(|known| {
            known.digest == name.digest || self.is_linked(repository, &name.digest)
        });
        let pulled_ms = if is_served {
            before_all_pulls(name.pulled_ms)
        } else {
            name.pulled_ms
        };
        let record = ClaimedRecord {
            weight: RecordWeight::Unvouched,
            ..ClaimedRecord::new(name.digest, pulled_ms)
        };
        records.keep_tag(repository, tag, &record);
    }

    async fn learn_manifest(
        &self,
        repository: &Repository,
        manifest: &RuntimeManifest,
    ) -> LearnImageOutcome {
        let (records, digest) = (&self.nodes.records, &manifest.digest);
        if !records.store.is_sent_by(&repository.registry, digest) {
            let has_quota = records
                .upstream(repository)
                .is_some_and(|it| it.is_public());
            let head_suffices = has_quota && manifest.is_from_repository;
            let outcome = if head_suffices {
                let name = manifest.named(repository, Reference::Digest(*digest));
                self.renew(&name).await.into()
            } else {
                self.learn(repository, &by_digest(*digest)).await
            };
            if outcome != LearnImageOutcome::Public {
                return outcome;
            }
            if head_suffices {
                records.keep_sent(repository, digest);
            }
        }
        if !records.store.may_be_sent_by(&repository.registry, digest) {
            return LearnImageOutcome::Unanswered;
        }
        let media_type = declared_media_type(&manifest.bytes).unwrap_or_default();
        records
            .keep_manifest(repository, digest, &media_type, &manifest.bytes)
            .await;
        LearnImageOutcome::Public
    }

    async fn learn(&self, repository: &Repository, target: &ResolveTarget) -> LearnImageOutcome {
        match self
            .look_up(repository, target, Asker::Client, &background_budget())
            .await
        {
            LookupAnswer::Found(_) => LearnImageOutcome::Public,
            LookupAnswer::Unavailable(_) => LearnImageOutcome::Unanswered,
            LookupAnswer::Refused(refusal) if refusal.kind == RefusalKind::Repository => {
                LearnImageOutcome::Private
            }
            LookupAnswer::Refused(_) | LookupAnswer::Removed(_) => LearnImageOutcome::NotPublic,
        }
    }
}

fn by_digest(digest: Digest) -> ResolveTarget {
    ResolveTarget::Manifest(Reference::Digest(digest))
}
