//! What this node may give out in an outage. Answers, announcements and the report for the manager
//! all follow these rules.
//!
//! A manifest can list any digest, so that opens nothing. Content opens for the listed repositories
//! of one registry if:
//!
//! - that registry has linked it to one of them, or
//! - a named image of one of them in containerd lists it, and all its source labels name listed
//!   repositories.
//!
//! A blob that is proved public opens for any repository. Another registry's link never counts:
//! with `["*"]`, a client could bring its own registry, and stop it.

use std::sync::Arc;

use darner_mirror_name_lookup::names::digest_of;
use darner_mirror_store::{ContentStore, TagRecord};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RegistryName, Repository, Tag};
use darner_proto::peer::ResolveTarget;
use darner_proto_reports::outage::answer::OutageAnswer;
use darner_proto_reports::outage::choice::{ClaimedRecord, RecordWeight, TagClaim};

use super::RuntimeView;
use crate::{ContentService, PrivateContent};

/// Callers pass records in, since a look-up in a store counts as a use of its repository.
pub(super) struct HolderRules<'a> {
    pub(super) service: &'a ContentService,
    pub(super) public: &'a ContentStore,
    pub(super) private: &'a PrivateContent,
    pub(super) runtime: Arc<RuntimeView>,
}

/// What this node has for one digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum OutageHolding {
    Objection(OutageAnswer),
    Content(OpenContent),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OpenContent {
    pub(super) digest: Digest,
    pub(super) place: ContentPlace,
    /// False if it opens only by containerd's labels.
    pub(super) is_linked: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ContentPlace {
    PublicStore,
    PrivateStore,
    Runtime,
}

impl<'a> HolderRules<'a> {
    /// `None` if the node keeps no private content.
    pub(super) fn of(service: &'a ContentService) -> Option<Self> {
        Some(Self {
            service,
            public: &service.0.public.parts().store,
            private: service.0.private.as_ref()?,
            runtime: service.0.outage.runtime(),
        })
    }

    pub(super) fn holding(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<OutageHolding> {
        let digest = digest_of(target)?;
        let links = self.private.store().links_to(digest);
        let content = self.content(
            &repository.registry,
            digest,
            links.iter().map(|link| &link.0),
        );
        match (self.objection(repository, target), content) {
            (Some(OutageAnswer::Public), Some(linked)) if linked.is_linked => {
                Some(OutageHolding::Content(linked))
            }
            (Some(objection), _) => Some(OutageHolding::Objection(objection)),
            (None, content) => content.map(OutageHolding::Content),
        }
    }

    /// The claims about a private tag. The registry has not confirmed containerd's name, so that
    /// vouches for nothing.
    pub(super) fn claims(
        &self,
        repository: &Repository,
        tag: &Tag,
        stored: Option<TagRecord>,
    ) -> Vec<TagClaim> {
        let (store, target) = (
            self.private.store(),
            ResolveTarget::Manifest(Reference::Tag(tag.clone())),
        );
        // What anonymous clients were refused in a public repository outranks containerd's names,
        // and no other record.
        let withdrawn_ms = store
            .withdrawn_at(repository, Some(&target))
            .or(self.objection(repository, &target).map(|_| 0));
        let withdrawal = withdrawn_ms.map(|at_ms| TagClaim::Withdrawal {
            at_ms,
            is_private: true,
        });
        let named = self.runtime.newer_tag((repository, tag), stored.as_ref());
        // The public record of the tag has the time of a public image.
        let named = named.filter(|it| !self.is_public(repository, &it.digest));
        let vouches = named.is_none() && store.tag_vouches(repository, tag);
        let record = named.or(stored).map(|record| {
            let weight = match (self.serves_stale_tags(repository), vouches) {
                (false, _) => RecordWeight::Expired,
                (true, false) => RecordWeight::Unvouched,
                (true, true) => RecordWeight::Vouching,
            };
            TagClaim::Record(ClaimedRecord {
                weight,
                is_private: true,
                hides_public: store.tag_hides_public(repository, tag),
                ..ClaimedRecord::new(record.digest, record.checked_ms)
            })
        });
        record.into_iter().chain(withdrawal).collect()
    }

    fn is_public(&self, repository: &Repository, manifest: &Digest) -> bool {
        let links = self.public.links_to(manifest);
        self.public.public_since(repository).is_some() && links.iter().any(|it| it.0 == *repository)
    }

    pub(super) fn serves_stale_tags(&self, repository: &Repository) -> bool {
        let upstream = self
            .service
            .0
            .resolver
            .upstreams()
            .get(&repository.registry);
        upstream.is_some_and(|upstream| upstream.tag_stale().is_none_or(|it| !it.is_zero()))
    }

    /// Anonymous clients are refused every private name, so their refusal counts only in a public
    /// repository.
    pub(super) fn objection(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<OutageAnswer> {
        if self
            .private
            .store()
            .withdrawn_at(repository, Some(target))
            .is_some()
        {
            return Some(OutageAnswer::Withdrawn);
        }
        let is_public = matches!(target, ResolveTarget::Manifest(_))
            && self.public.public_since(repository).is_some();
        (is_public && self.public.withdrawn_at(repository, Some(target)).is_some())
            .then_some(OutageAnswer::Public)
    }

    /// `links` are the repositories to which the private store has linked it.
    pub(super) fn content<'r>(
        &self,
        registry: &RegistryName,
        digest: &Digest,
        mut links: impl Iterator<Item = &'r Repository>,
    ) -> Option<OpenContent> {
        let (store, runtime) = (self.private.store(), &self.runtime);
        let is_listed = |repository: &Repository| self.service.opens_in_outage(repository);
        let is_wanted =
            |repository: &Repository| repository.registry == *registry && is_listed(repository);
        let (is_linked, is_labelled) = (
            links.any(is_wanted),
            runtime.vouches_for(digest, is_wanted, is_listed),
        );
        // A link to content that the store lacks may rest on the registry's word alone.
        let is_from_registry = || {
            store.is_sent_by(registry, digest)
                || runtime
                    .labels(digest)
                    .iter()
                    .any(|it| it.registry == *registry)
        };
        let place = if !is_linked && !is_labelled || self.service.is_blocked(digest) {
            return None;
        } else if self.public.size_of(digest).is_some() {
            ContentPlace::PublicStore
        } else if store.size_of(digest).is_some() {
            ContentPlace::PrivateStore
        } else if runtime.has(digest) && (is_labelled || is_from_registry()) {
            ContentPlace::Runtime
        } else {
            return None;
        };
        Some(OpenContent {
            digest: *digest,
            place,
            is_linked,
        })
    }
}

impl ContentService {
    pub(crate) fn private_claims(&self, repository: &Repository, tag: &Tag) -> Vec<TagClaim> {
        let claims = HolderRules::of(self)
            .map(|it| it.claims(repository, tag, it.private.store().tag(repository, tag)));
        claims.unwrap_or_default()
    }

    /// The answer for a blob that this node holds with the proof that it is public. A repository
    /// that has turned private since does not count.
    pub fn public_blob(&self, digest: &Digest) -> Option<OutageAnswer> {
        let store = &self.0.public.parts().store;
        if !store.senders(digest).has_registry() || self.is_blocked(digest) {
            return None;
        }
        let (size, links) = (store.size_of(digest)?, store.links_to(digest));
        let is_public = |repository: &Repository| {
            store.withdrawn_at(repository, None).is_none()
                && !self.is_repository_blocked(repository)
        };
        let mut proved = links
            .into_iter()
            .map(|link| link.0)
            .filter(|it| store.is_sent_by(&it.registry, digest))
            .peekable();
        // A seed has no link to a layer that it has only read for other nodes.
        let repository = match proved.peek() {
            Some(_) => Some(proved.find(is_public)?),
            None => None,
        };
        Some(OutageAnswer::PublicBlob { size, repository })
    }
}
