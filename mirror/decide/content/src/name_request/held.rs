//! Finds what the cluster holds under a name, after the registry has failed the request.
//!
//! [`choose_tag`] turns a tag into a digest. The client then gets that content if it is public, if
//! [`open_in_outage`](crate::outage) opens it, or if the registry has resolved it for the same
//! credential within the hour. A private tag needs that setting in any case, because without it no
//! node tells another that the tag has moved.

use darner_mirror_name_lookup::access::checker::GrantedContent;
use darner_mirror_name_lookup::names::{Claims, LookupAnswer, MAX_STALE_AGE, PublicContent};
use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_upstream::{RegistryHealth, UpstreamRefusal};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto_reports::outage::choice::{
    ClaimSource, ClaimedRecord, RecordWeight, TagClaim, TagGap, choose_tag, unknown_image,
};
use darner_proto_reports::outage::claims::ClaimQuestion;
use darner_service::clock::now_ms;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join};
use http::{StatusCode, header};
use tokio::time::Instant;

use super::RegistryFailure;
use super::call::ResolveCall;
use super::describe::{Decision, Resolved};
use super::request::LookupPurpose;
use super::view::ClientView;
use crate::outage::ListedSearch;
use crate::{ContentService, ResolutionReason, ResolveError};

/// Content that stands in for the registry's response, and for a tag the record that has been
/// chosen.
type Held = (Decision, Option<ClaimedRecord>);

impl ResolveCall<'_> {
    /// Held content, or else the error for the failure.
    pub(super) async fn cover(&self, failure: &RegistryFailure) -> Decision {
        let (resolver, cause) = (&self.service.0.resolver, failure.cause());
        if cause == FailureCause::Pending {
            return self.uncovered(failure, TagGap::Unknown).await;
        }

        if self.facts.may_be_public() {
            // An owner may reach the registry, and its answer is then the newest record.
            let deadline = if failure.is_hang() {
                Instant::now()
            } else {
                self.deadline_after_response()
            };
            if self
                .look_up(LookupPurpose::BesideOwn, deadline)
                .await
                .needed_token
                && !self.facts.avoids_challenges
            {
                let challenge = UpstreamRefusal::of_status(StatusCode::UNAUTHORIZED);
                return (
                    Resolved::Failed(ResolveError::Refused(challenge)),
                    ResolutionReason::ChallengeOfOwner,
                );
            }
            if cause == FailureCause::Unreachable && self.is_tag() {
                resolver
                    .have_mirrors_look_up(self.repository, self.target)
                    .await;
            }
        }
        let held = self.find_held(failure).await;
        // The runtime may resolve the tag by a route of its own. Without a failed probe, its layers
        // would then wait for this node's.
        if held.is_ok() || cause == FailureCause::Unreachable && self.is_tag() {
            self.service
                .probe_after_failure(&self.repository.registry, cause);
        }
        let (decision, record) = match held {
            Ok(held) => held,
            Err(gap) => return self.uncovered(failure, gap).await,
        };
        match (record, self.target) {
            (Some(record), ResolveTarget::Manifest(Reference::Tag(tag))) if record.is_private => {
                self.service.keep_private_tag(self.repository, tag, &record)
            }
            (Some(record), ResolveTarget::Manifest(Reference::Tag(tag))) => {
                resolver.keep_chosen(self.repository, tag, &record)
            }
            _ => {}
        }
        decision
    }

    async fn uncovered(&self, failure: &RegistryFailure, gap: TagGap) -> Decision {
        let cause = failure.cause();
        // The pull has begun, so it outlasts the outage.
        if (self.status().is_cut_off() || failure.is_hang())
            && let Some((request, size)) = self.unchecked_blob().await
        {
            return (
                Resolved::Unchecked(request, size),
                ResolutionReason::CheckPending,
            );
        }
        let error = match &failure.refusal {
            Some(refusal) => ResolveError::Refused(refusal.clone()),
            None if self.facts.has_account() => ResolveError::AccessUnknown(Some(cause)),
            None => ResolveError::Unavailable(failure.lookup.clone()),
        };
        let reason = match gap {
            TagGap::Withdrawn if self.is_listed() || self.facts.may_be_public() => {
                ResolutionReason::WithdrawnBeforeOutage
            }
            TagGap::Superseded => ResolutionReason::HoldersDisagree,
            TagGap::Unvouched => ResolutionReason::OnlyOneHolder,
            _ if !self.facts.has_account() => ResolutionReason::NotHeld(cause.outage()),
            _ if cause == FailureCause::Pending && !self.status().is_silent => {
                ResolutionReason::LoginOrQueueSlow
            }
            _ => ResolutionReason::OwnRequestFailed,
        };
        (Resolved::Failed(error), reason)
    }

    /// It changes no record of a tag, since the registry may still respond.
    pub(super) async fn find_held(&self, failure: &RegistryFailure) -> Result<Held, TagGap> {
        if self.facts.view == ClientView::Operator && self.facts.resolves_name {
            return Err(TagGap::Unknown);
        }
        let listed = ListedSearch::new(self.service, &self.upstream, self.repository, failure);
        let listed = self.is_listed().then_some(&listed);
        let ResolveTarget::Manifest(Reference::Tag(tag)) = self.target else {
            return Ok((
                self.find_content(self.target, None, listed, failure)
                    .boxed()
                    .await?,
                None,
            ));
        };
        let claims = self.collect_claims(tag, listed).boxed().await;
        tracing::debug!(source = %self.repository, %tag, ?claims, "the nodes' claims about a tag");
        let record = match self.choose(claims).await {
            Err(TagGap::Unknown) => {
                return self
                    .of_registry_cache(tag)
                    .boxed()
                    .await
                    .ok_or(TagGap::Unknown);
            }
            chosen => chosen?,
        };
        let by_digest = self.target.by_digest(record.digest);
        Ok((
            self.find_content(&by_digest, Some(&record), listed, failure)
                .boxed()
                .await?,
            Some(record),
        ))
    }

    /// Whether the nodes' newest record of the requested tag has another digest. If the registry
    /// has never answered this node, a private record may only be a cache's earlier answer, and
    /// does not count.
    pub(super) async fn knows_other_image(
        &self,
        digest: Digest,
        failure: &RegistryFailure,
    ) -> bool {
        let ResolveTarget::Manifest(Reference::Tag(tag)) = self.target else {
            return false;
        };
        let listed = ListedSearch::new(self.service, &self.upstream, self.repository, failure);
        let listed = self.is_listed().then_some(&listed);
        let claims = self.collect_claims(tag, listed).boxed().await;
        let has_answered = self.status().has_answered;
        let records = claims.into_iter().filter_map(|(_, claim)| match claim {
            TagClaim::Record(record) if has_answered || !record.is_private => Some(record),
            _ => None,
        });
        let newest = records.max_by_key(|it| it.seen_ms);
        newest.is_some_and(|it| it.digest != digest)
    }

    /// Other nodes' private claims count only while the registry is down.
    async fn collect_claims(&self, tag: &Tag, listed: Option<&ListedSearch<'_>>) -> Claims {
        let (service, repository) = (self.service, self.repository);
        let holders = match listed {
            Some(listed) => listed.holders_of_tag(tag).await,
            None => Vec::new(),
        };
        let me = &service.0.public.parts().swarm.me().id;
        let has_other_holders = holders.iter().any(|it| it.id != *me);
        let question = ClaimQuestion {
            wants_private: !holders.is_empty(),
            ..ClaimQuestion::new(repository, &Reference::Tag(tag.clone()))
        };
        let is_open = async {
            question.wants_private && listed.expect("it has found the holders").is_open().await
        };
        let (mut claims, is_open) =
            join(service.0.resolver.search_tag(&question, holders), is_open).await;
        claims.retain(|it| is_open || !it.1.is_private());
        if listed.is_some() || self.facts.may_have_account() {
            // Another node may have pulled a newer image, and does not say so now.
            let may_be_outdated = listed.is_none() || has_other_holders && !is_open;
            for mut claim in service.private_claims(repository, tag) {
                if let TagClaim::Record(record) = &mut claim
                    && may_be_outdated
                {
                    record.weight = RecordWeight::Expired;
                }
                claims.push((ClaimSource::Own, claim));
            }
        }
        claims
    }

    /// A registry may show an account another image than anonymous clients. So a client without an
    /// account prefers the public record, and one with an account gets it only in a failure that
    /// anonymous clients share.
    async fn choose(&self, claims: Claims) -> Result<ClaimedRecord, TagGap> {
        let (service, facts) = (self.service, &self.facts);
        let takes_one_word =
            service.opens_in_outage(self.repository) || service.is_assumed_down(&self.upstream);
        let trust = service
            .0
            .resolver
            .tag_trust(self.repository, takes_one_word);
        if !facts.may_have_account() {
            let public = Vec::from_iter(claims.iter().copied().filter(|it| !it.1.is_private()));
            return choose_tag(&public, trust).or_else(|_| choose_tag(&claims, trust));
        }
        let chosen = choose_tag(&claims, trust)?;
        let has_meant_another = facts.private_digest.is_some_and(|it| it != chosen.digest);
        let works_anonymously = self
            .shared
            .get()
            .is_some_and(|it| matches!(it.answer, LookupAnswer::Found(_)));
        // An anonymous token from before an outage may still work, and an owner may have a route
        // that this node lacks.
        let is_of_account = async || {
            facts.has_account()
                && !facts.is_same_for_all
                && works_anonymously
                && service.0.resolver.health(self.repository).await == RegistryHealth::Healthy
        };
        if !chosen.is_private && (has_meant_another || is_of_account().await) {
            return Err(TagGap::Superseded);
        }
        Ok(chosen)
    }

    /// `record` is that of the requested tag, and `target` names its digest.
    async fn find_content(
        &self,
        target: &ResolveTarget,
        record: Option<&ClaimedRecord>,
        listed: Option<&ListedSearch<'_>>,
        failure: &RegistryFailure,
    ) -> Result<Decision, TagGap> {
        if (record.is_some_and(|it| !it.is_private) || self.facts.may_be_public())
            && let Some(found) = self.service.0.resolver.held(self.repository, target).await
            && self
                .may_serve_after(
                    record.map_or(found.age_ms, |it| now_ms().saturating_sub(it.seen_ms)),
                    failure,
                )
                .await
        {
            let reason = match self.shared.get().map(|it| &it.answer) {
                Some(LookupAnswer::Found(fresh)) if fresh.digest == found.digest => {
                    ResolutionReason::PublicInPlaceOfOwn
                }
                _ if failure.refusal.is_some()
                    && !failure.is_at_content
                    && !self.has_followed_challenge() =>
                {
                    ResolutionReason::TokenServiceFails
                }
                _ => ResolutionReason::Stale(failure.cause().outage()),
            };
            let stale = reason != ResolutionReason::PublicInPlaceOfOwn;
            return Ok((Resolved::Public(PublicContent { stale, ..found }), reason));
        }
        if let Some(listed) = listed
            && let Some(opened) = listed.find(target).await?
        {
            return Ok((Resolved::Opened(opened), ResolutionReason::OpenedInOutage));
        }
        let granted = self
            .earlier_grant()
            .filter(|it| record.is_none_or(|record| record.digest == it.known.digest));
        Ok((
            Resolved::Private(granted.ok_or(TagGap::Unknown)?),
            ResolutionReason::EarlierGrant,
        ))
    }

    /// Without `tag_stale`, some failures end the cover after a day, since they may be the
    /// registry's intention.
    async fn may_serve_after(&self, age_ms: u64, failure: &RegistryFailure) -> bool {
        match failure.cause() {
            _ if u128::from(age_ms) < MAX_STALE_AGE.as_millis()
                || self.upstream.tag_stale().is_some() =>
            {
                true
            }
            FailureCause::RefusesAll => false,
            FailureCause::TimedOut | FailureCause::RateLimited => true,
            _ => !self
                .service
                .0
                .resolver
                .health(self.repository)
                .await
                .limits_stale_content(),
        }
    }

    pub(super) fn earlier_grant(&self) -> Option<Box<GrantedContent>> {
        let request = self
            .sent
            .get()
            .cloned()
            .unwrap_or_else(|| self.access_request(None));
        let may_send = request
            .headers
            .get(header::AUTHORIZATION)
            .is_none_or(|it| self.may_send(it));
        if self.facts.view != ClientView::Credentials || !may_send {
            return None;
        }
        self.checker()?
            .in_outage(request, |it| self.service.0.resolver.is_public(it))
    }

    /// A tag that a registry cache has marked as stale. A cache does not say how old that is, so
    /// the nodes' records come first.
    async fn of_registry_cache(&self, tag: &Tag) -> Option<Held> {
        let (resolver, repository) = (&self.service.0.resolver, self.repository);
        let is_known = [Some(self.target), None]
            .into_iter()
            .any(|it| resolver.withdrawn_at(repository, it).is_some());
        if is_known || self.facts.has_account() || resolver.has_record(repository, self.target) {
            return None;
        }
        let old = self
            .upstream
            .stale_manifest(&repository.name, &Reference::Tag(tag.clone()))
            .await?;
        let found = PublicContent::new(old.digest, 0, ServedFrom::Upstream, 0)
            .with_manifest(old.media_type, old.bytes);
        Some((
            (
                Resolved::Public(PublicContent {
                    stale: true,
                    ..found
                }),
                ResolutionReason::Stale(None),
            ),
            None,
        ))
    }
}

impl ContentService {
    /// Whether this node has seen the manifest in the repository, or an index that lists it. While
    /// the registry works for them, holders show this node no listed image, so those count by their
    /// announcements.
    pub fn knows_manifest<'a>(
        &'a self,
        repository: &'a Repository,
        digest: Digest,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let target = ResolveTarget::Manifest(Reference::Digest(digest));
            let private = self.0.private.as_ref();
            self.0.resolver.is_linked(repository, &digest)
                || private.is_some_and(|it| it.checker.knows(repository, &target))
                || self.has_listed_holder(repository, &digest).await
        })
    }

    /// The runtime has resolved the tag at the registry, to an image that the cluster does not
    /// hold. No held image may stand for the tag from now on.
    pub fn record_moved_tag(&self, repository: &Repository, tag: &Tag, is_private: bool) {
        tracing::info!(source = %repository, %tag, "the runtime has pulled another image past this mirror, so no held image stands for the tag");
        if is_private {
            self.keep_private_tag(
                repository,
                tag,
                &ClaimedRecord::new(unknown_image(), now_ms()),
            );
        } else {
            self.0
                .resolver
                .keep_named(repository, tag, unknown_image(), now_ms());
        }
    }
}
