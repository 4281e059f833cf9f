//! Reads what the [rules](super::holder) let this node give out. The registry must be down.

use darner_mirror_resolve::names::MAX_MANIFEST;
use darner_mirror_resolve::sample::MIN_SHARED_SIZE;
use darner_mirror_store::StoredContent;
use darner_mirror_upstream::{PrivateOpening, declared_media_type};
use darner_proto::name::Repository;
use darner_proto::outage::answer::OutageAnswer;
use darner_proto::outage::tags::TagClaim;
use darner_proto::peer::{ResolveRequest, ResolveTarget};
use darner_service::clock::now_ms;
use futures_util::future::BoxFuture;

use super::holder::{ContentPlace, HolderRules, OpenContent, OutageHolding};
use crate::ContentService;

#[derive(Debug, Clone)]
pub(super) enum HolderAnswer {
    Message(OutageAnswer),
    /// With times by this node's clock.
    Claim(TagClaim),
    /// A large blob in the private store. This node's clients need no key for it.
    Stored(StoredContent),
}

impl HolderAnswer {
    /// Ages count from before the request, so a record never gets newer on its way from node to node.
    pub(super) fn received(answer: OutageAnswer, asked_ms: u64) -> Self {
        let at = |age_ms| asked_ms.saturating_sub(age_ms);
        Self::Claim(match answer {
            OutageAnswer::Confirmed {
                digest,
                age_ms,
                hides_public,
            } => TagClaim::of_record(digest, at(age_ms), hides_public),
            OutageAnswer::PublicTag { digest, age_ms } => TagClaim::PublicTag {
                digest,
                at_ms: at(age_ms),
            },
            OutageAnswer::Named(digest) => TagClaim::Named(digest),
            OutageAnswer::Withdrawn { age_ms } => TagClaim::Withdrawn { at_ms: at(age_ms) },
            OutageAnswer::Public => TagClaim::Public,
            content => return Self::Message(content),
        })
    }

    pub(super) fn claim(&self) -> Option<TagClaim> {
        match self {
            Self::Claim(claim) => Some(*claim),
            Self::Message(_) | Self::Stored(_) => None,
        }
    }
}

/// A holder's probe may take seconds, by which its record would seem older than those of quicker holders. So it tells the
/// age that the record had when the request arrived.
fn message_of(claim: TagClaim, arrived_ms: u64) -> OutageAnswer {
    let age = |at_ms| arrived_ms.saturating_sub(at_ms);
    match claim {
        TagClaim::Confirmed {
            digest,
            at_ms,
            hides_public,
        } => OutageAnswer::Confirmed {
            digest,
            age_ms: age(at_ms),
            hides_public,
        },
        TagClaim::PublicTag { digest, at_ms } => OutageAnswer::PublicTag {
            digest,
            age_ms: age(at_ms),
        },
        TagClaim::Named(digest) => OutageAnswer::Named(digest),
        TagClaim::Withdrawn { at_ms } => OutageAnswer::Withdrawn { age_ms: age(at_ms) },
        TagClaim::Public => OutageAnswer::Public,
    }
}

impl ContentService {
    /// Answers another node.
    pub fn answer_in_outage<'a>(
        &'a self,
        name: &'a ResolveRequest,
    ) -> BoxFuture<'a, Option<OutageAnswer>> {
        let (arrived_ms, repository) = (now_ms(), &name.repository);
        Box::pin(async move {
            let rules = HolderRules::of(self).filter(|_| self.opens_in_outage(repository))?;
            let (sharing, registry) = (&rules.private.sharing, &repository.registry);
            let upstream = self.0.resolver.upstreams().get(registry)?;
            // A name that is not held costs the registry no probe.
            rules
                .holding_for(name)
                .filter(|_| sharing.is_shared(registry))?;
            let (health, may_give) =
                tokio::join!(upstream.probe(), self.may_give_out(&upstream, repository));
            (may_give && health.opens_private() != PrivateOpening::Closed).then_some(())?;
            let answer = match rules.give(name).await? {
                HolderAnswer::Message(answer) => answer,
                HolderAnswer::Claim(claim) => message_of(claim, arrived_ms),
                HolderAnswer::Stored(blob) => OutageAnswer::Key {
                    size: blob.size(),
                    secret: sharing.give_key(registry, &blob).await?.secret(),
                },
            };
            if !matches!(
                answer,
                OutageAnswer::Withdrawn { .. }
                    | OutageAnswer::Public
                    | OutageAnswer::PublicTag { .. }
            ) {
                self.0.outage.count("node");
            }
            Some(answer)
        })
    }
}

impl HolderRules<'_> {
    pub(super) async fn give(&self, name: &ResolveRequest) -> Option<HolderAnswer> {
        match self.holding_for(name)? {
            OutageHolding::Claim(claim) => Some(HolderAnswer::Claim(claim)),
            OutageHolding::Content(content) => {
                self.give_content(&name.repository, &name.target, content)
                    .await
            }
        }
    }

    async fn give_content(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        content: OpenContent,
    ) -> Option<HolderAnswer> {
        let (stored, is_manifest) = (
            self.stored(repository, content).await?,
            matches!(target, ResolveTarget::Manifest(_)),
        );
        let size = stored.size();
        if !is_manifest && size >= MIN_SHARED_SIZE {
            return Some(match content.place {
                ContentPlace::PublicStore => {
                    HolderAnswer::Message(self.service.public_blob(&content.digest).unwrap_or(
                        OutageAnswer::PublicBlob {
                            size,
                            repository: None,
                        },
                    ))
                }
                ContentPlace::PrivateStore | ContentPlace::Runtime => HolderAnswer::Stored(stored),
            });
        }
        let bytes = Some(stored)
            .filter(|_| size <= MAX_MANIFEST)?
            .read_verified()
            .await
            .ok()?;
        let media_type = if is_manifest {
            let link = self
                .private
                .links()
                .get(repository, &content.digest)
                .filter(|it| it.manifest);
            link.map(|it| it.media_type)
                .or_else(|| declared_media_type(&bytes))?
        } else {
            String::new()
        };
        Some(HolderAnswer::Message(OutageAnswer::Content {
            media_type,
            bytes,
            is_linked: content.is_linked,
        }))
    }

    /// The private store takes containerd's file only now, so the setting changes nothing while the registry answers.
    async fn stored(&self, repository: &Repository, content: OpenContent) -> Option<StoredContent> {
        let digest = content.digest;
        if content.place == ContentPlace::Runtime {
            let (links, path) = (self.private.links().clone(), self.runtime.path(&digest)?);
            let registries = vec![repository.registry.clone()];
            let taken = tokio::task::spawn_blocking(move || {
                links.take_from_runtime(&digest, &path, registries)
            });
            // A concurrent request may have taken it.
            if let Ok(Err(error)) = taken.await {
                tracing::warn!(%digest, %error, "cannot read a file of the container runtime");
            }
        }
        match content.place {
            ContentPlace::PublicStore => self.public.get(&digest),
            ContentPlace::PrivateStore | ContentPlace::Runtime => self.private.store().get(&digest),
        }
    }
}
