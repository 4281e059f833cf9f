//! Reads the tags and content that this node [may give](super::holder) to others in an outage.
//!
//! Content and digests need this node's verdict that the registry is down. What keeps another node
//! from serving an image does not: that node may lack a route to a registry that works.

use darner_mirror_name_lookup::names::MAX_MANIFEST;
use darner_mirror_name_lookup::sample::MIN_SHARED_SIZE;
use darner_mirror_store::StoredContent;
use darner_mirror_upstream::{PrivateOpening, declared_media_type};
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{ResolveRequest, ResolveTarget};
use darner_proto::wire;
use darner_proto_reports::outage::answer::OutageAnswer;
use darner_proto_reports::outage::choice::{ClaimedRecord, RecordWeight, TagClaim, unknown_image};
use darner_proto_reports::outage::claims::ClaimQuestion;
use darner_service::clock::now_ms;
use futures_util::future::BoxFuture;

use super::holder::{ContentPlace, HolderRules, OpenContent, OutageHolding};
use crate::ContentService;

#[derive(Debug, Clone)]
pub(crate) enum HolderAnswer {
    Message(OutageAnswer),
    /// A large blob in the private store. This node's clients need no key for it.
    Stored(StoredContent),
}

impl ContentService {
    /// Tells another node what this one knows of a name.
    pub fn answer_claims<'a>(&'a self, question: &'a ClaimQuestion) -> BoxFuture<'a, wire::Claims> {
        let (arrived_ms, repository) = (now_ms(), &question.repository);
        Box::pin(async move {
            let (mut claims, declined) = self.0.resolver.answer_claims(question).await;
            if let (true, Reference::Tag(tag)) = (question.wants_private, &question.reference) {
                let private = self.private_claims(repository, tag);
                // A name that is not held costs the registry no probe.
                if !private.is_empty() && self.opens_to_peers(repository).await {
                    claims.extend(private);
                } else if self.opens_in_outage(repository) {
                    claims.extend(private.into_iter().map(without_digest));
                }
            }
            wire::Claims {
                declined,
                ..darner_proto_reports::outage::claims::claims_to_wire(&claims, arrived_ms)
            }
        })
    }

    /// Gives another node content by digest.
    pub fn answer_in_outage<'a>(
        &'a self,
        name: &'a ResolveRequest,
    ) -> BoxFuture<'a, Option<OutageAnswer>> {
        Box::pin(async move {
            let (rules, repository) = (HolderRules::of(self)?, &name.repository);
            if !self.opens_in_outage(repository) {
                return None;
            }
            if let OutageHolding::Objection(objection) = rules.holding(repository, &name.target)? {
                return Some(objection);
            }
            if !self.opens_to_peers(repository).await {
                return None;
            }
            let answer = match rules.give(repository, &name.target).await? {
                HolderAnswer::Message(answer) => answer,
                HolderAnswer::Stored(blob) => OutageAnswer::Key {
                    size: blob.size(),
                    secret: rules
                        .private
                        .sharing
                        .give_key(&repository.registry, &blob)
                        .await?
                        .secret(),
                },
            };
            self.0.outage.count("node");
            Some(answer)
        })
    }

    /// Whether the repository is listed and shared, and this node finds its registry down.
    async fn opens_to_peers(&self, repository: &Repository) -> bool {
        let is_shared = self
            .0
            .private
            .as_ref()
            .is_some_and(|it| it.sharing.is_shared(&repository.registry));
        let upstream = self.0.resolver.upstreams().get(&repository.registry);
        let Some(upstream) = upstream.filter(|_| is_shared && self.opens_in_outage(repository))
        else {
            return false;
        };
        let (health, may_give) =
            tokio::join!(upstream.probe(), self.may_give_out(&upstream, repository));
        may_give && health.opens_private() != PrivateOpening::Closed
    }
}

/// The claim as it can only withhold a tag. A record keeps its time, which outranks the records of
/// older images.
fn without_digest(claim: TagClaim) -> TagClaim {
    match claim {
        TagClaim::Record(record) => TagClaim::Record(ClaimedRecord {
            digest: unknown_image(),
            weight: RecordWeight::Expired,
            ..record
        }),
        withdrawal @ TagClaim::Withdrawal { .. } => withdrawal,
    }
}

impl HolderRules<'_> {
    pub(super) async fn give(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<HolderAnswer> {
        match self.holding(repository, target)? {
            OutageHolding::Objection(objection) => Some(HolderAnswer::Message(objection)),
            OutageHolding::Content(content) => self.give_content(repository, target, content).await,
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
        let bytes = (size <= MAX_MANIFEST)
            .then_some(stored)?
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

    /// The private store takes containerd's file only now, so the setting changes nothing while the
    /// registry answers.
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
