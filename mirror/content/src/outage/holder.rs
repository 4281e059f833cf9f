//! What this node may give out in an outage. Answers, announcements and the report for the manager all follow these rules.
//!
//! A manifest can list any digest, so that opens nothing. Content opens for the listed repositories of one registry if:
//!
//! - that registry has linked it to one of them, or
//! - a named image of one of them in containerd lists it, and all its source labels name listed repositories.
//!
//! A blob that is proved public opens for any repository. Another registry's link never counts: with `["*"]`, a client could
//! bring its own registry, and stop it.

use std::sync::Arc;

use darner_mirror_store::{ContentStore, TagRecord};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RegistryName, Repository, Tag};
use darner_proto::outage::answer::OutageAnswer;
use darner_proto::outage::tags::{TagChoice, TagClaim, choose_tag};
use darner_proto::peer::{ResolveMode, ResolveRequest, ResolveTarget};

use super::RuntimeView;
use crate::{ContentService, PrivateContent};

/// Callers pass records in, since a look-up in a store counts as a use of its repository.
pub(super) struct HolderRules<'a> {
    pub(super) service: &'a ContentService,
    pub(super) public: &'a ContentStore,
    pub(super) private: &'a PrivateContent,
    pub(super) runtime: Arc<RuntimeView>,
}

/// What this node has for one name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutageHolding {
    /// A tag's record, or an objection to a manifest.
    Claim(TagClaim),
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

    /// As [`HolderRules::holding`], unless the request is for an earlier image of a tag.
    pub(super) fn holding_for(&self, name: &ResolveRequest) -> Option<OutageHolding> {
        let (repository, holding) = (
            &name.repository,
            self.holding(&name.repository, &name.target)?,
        );
        let (
            ResolveMode::OtherThan(newest),
            ResolveTarget::Manifest(Reference::Tag(tag)),
            OutageHolding::Claim(TagClaim::Confirmed { .. }),
        ) = (name.mode, &name.target, holding)
        else {
            return Some(holding);
        };
        let record = self
            .private
            .store()
            .other_tag_record(repository, tag, &newest);
        let record = record.map(|it| TagClaim::of_record(it.digest, it.checked_ms, false));
        let named = || self.runtime.tag(repository, tag).map(TagClaim::Named);
        record.or_else(named).map(OutageHolding::Claim)
    }

    pub(super) fn holding(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<OutageHolding> {
        let store = self.private.store();
        let content = |digest| {
            let links = store.links_to(digest);
            self.content(
                &repository.registry,
                digest,
                links.iter().map(|link| &link.0),
            )
        };
        match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => {
                let (private, public) =
                    (store.tag(repository, tag), self.public.tag(repository, tag));
                let claim = self.tag(repository, tag, private, public);
                claim.map(OutageHolding::Claim)
            }
            ResolveTarget::Manifest(Reference::Digest(digest)) | ResolveTarget::Blob(digest) => {
                match (self.objection(repository, target), content(digest)) {
                    (Some(TagClaim::Public), Some(linked)) if linked.is_linked => {
                        Some(OutageHolding::Content(linked))
                    }
                    (Some(objection), _) => Some(OutageHolding::Claim(objection)),
                    (None, content) => content.map(OutageHolding::Content),
                }
            }
        }
    }

    pub(super) fn tag(
        &self,
        repository: &Repository,
        tag: &Tag,
        private: Option<TagRecord>,
        public: Option<TagRecord>,
    ) -> Option<TagClaim> {
        let objection = self.objection(
            repository,
            &ResolveTarget::Manifest(Reference::Tag(tag.clone())),
        );
        let public = public.filter(|_| self.public.public_since(repository).is_some());
        let public = public.map(|it| TagClaim::PublicTag {
            digest: it.digest,
            at_ms: it.checked_ms,
        });
        let hides_public = self.private.store().tag_hides_public(repository, tag);
        match (
            objection,
            private.map(|it| TagClaim::of_record(it.digest, it.checked_ms, hides_public)),
        ) {
            _ if !self.serves_stale_tags(repository) => None,
            (Some(withdrawn @ TagClaim::Withdrawn { .. }), _) => Some(withdrawn),
            (_, Some(confirmed @ TagClaim::Confirmed { .. }))
                if choose_tag(public.into_iter().chain([confirmed])) != TagChoice::Public =>
            {
                Some(confirmed)
            }
            _ if public.is_some() || objection.is_some() => public.or(objection),
            (_, received) => self
                .runtime
                .tag(repository, tag)
                .map(TagClaim::Named)
                .or(received),
        }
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

    /// Anonymous clients are refused every private name, so their refusal counts only in a public repository.
    pub(super) fn objection(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<TagClaim> {
        if let Some(at_ms) = self.private.store().withdrawn_at(repository, Some(target)) {
            return Some(TagClaim::Withdrawn { at_ms });
        }
        let is_public = matches!(target, ResolveTarget::Manifest(_))
            && self.public.public_since(repository).is_some();
        (is_public && self.public.withdrawn_at(repository, Some(target)).is_some())
            .then_some(TagClaim::Public)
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
    /// The answer for a blob that this node holds with the proof that it is public. A repository that has turned private since
    /// does not count.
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
