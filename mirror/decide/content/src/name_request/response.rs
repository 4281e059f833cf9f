//! Passes the registry's response on. A success always stands, and [`judge_refusal`] says whether a
//! refusal does.
//!
//! Content that upstream has removed is served only with `keep_removed`, and only if it was public
//! when upstream last answered for it. Credentials that the client sends are checked upstream
//! first.

mod rules;

use darner_mirror_name_lookup::access::checker::GrantedContent;
use darner_mirror_name_lookup::judge::{Judgement, RefusedSender, judge_refusal};
use darner_mirror_name_lookup::names::{LookupAnswer, PublicContent};
use darner_mirror_upstream::UpstreamRefusal;
use darner_proto::name::Reference;
use darner_proto::oci::manifest_digest;
use darner_proto::peer::{FailureCause, ResolveTarget};
use futures_util::FutureExt as _;
use http::StatusCode;

use super::RegistryFailure;
use super::call::ResolveCall;
use super::describe::{Decision, Resolved};
use super::request::{LookupPurpose, RegistryResponse};
use super::view::ClientView;
use crate::{ResolutionReason, ResolveError};
use rules::{AfterRefusal, RefusalDoubt, WithoutPublicCopy};

impl ResolveCall<'_> {
    pub(super) async fn pass_on(
        &self,
        response: RegistryResponse,
    ) -> Result<Decision, RegistryFailure> {
        match response {
            RegistryResponse::Anonymous(error) => self.anonymous_answer(error).await,
            RegistryResponse::Challenge(challenge, reason) => {
                // Such a client may have no way to show that it has no login, and `assume_down`
                // opens the image to it too.
                if self.is_listed() && !self.facts.issues_tokens {
                    self.judge(&challenge, true).boxed().await?;
                }
                Ok((Resolved::Failed(ResolveError::Refused(challenge)), reason))
            }
            RegistryResponse::Granted(granted) => Ok(self.granted(granted).boxed().await),
            RegistryResponse::Undescribed => Ok((
                Resolved::Failed(ResolveError::Undescribed),
                ResolutionReason::Undescribed,
            )),
            RegistryResponse::Refused(refusal) => self.refused(refusal).boxed().await,
            RegistryResponse::Unchecked(request, size) => Ok((
                Resolved::Unchecked(request, size),
                ResolutionReason::CheckPending,
            )),
        }
    }

    /// The look-up has judged a refusal as far as public records go.
    async fn anonymous_answer(
        &self,
        in_place_of_refusal: Option<ResolveError>,
    ) -> Result<Decision, RegistryFailure> {
        let is_operator = self.facts.view == ClientView::Operator;
        let (error, status) = match self.anonymous(LookupPurpose::BesideOwn).await {
            LookupAnswer::Found(found) => {
                self.forget_private_record(found);
                return Ok((Resolved::Public(found.clone()), ResolutionReason::Public));
            }
            LookupAnswer::Unavailable(failure) => {
                return Err(RegistryFailure::new(failure.clone(), true));
            }
            LookupAnswer::Removed(_) if is_operator && self.facts.resolves_name => {
                (ResolveError::NotFound, StatusCode::NOT_FOUND)
            }
            LookupAnswer::Removed(last) => {
                return Ok((
                    Resolved::Removed(last.clone()),
                    ResolutionReason::KeptAfterRemoval,
                ));
            }
            LookupAnswer::Refused(refusal) => {
                self.facts.error_of_lookup(refusal, in_place_of_refusal)
            }
        };
        if self.is_listed() || self.facts.has_private_record {
            let refusal = match &error {
                ResolveError::Refused(refusal) => refusal.clone(),
                _ => UpstreamRefusal::of_status(status),
            };
            self.judge(&refusal, true).boxed().await?;
        }
        Ok((Resolved::Failed(error), ResolutionReason::AnonymousRefused))
    }

    /// Whether the content is public decides only how it is shared.
    pub(super) async fn granted(&self, mut granted: Box<GrantedContent>) -> Decision {
        let (facts, digest) = (&self.facts, granted.known.digest);
        // The registry has answered a runtime without credentials.
        let is_public = facts.view == ClientView::BeforeChallenge;
        if !(self.shared.initialized() || facts.grant_may_be_public(granted.was_linked)) {
            return (Resolved::Private(granted), ResolutionReason::GrantedPrivate);
        }
        let (resolver, answer) = (
            &self.service.0.resolver,
            self.anonymous(LookupPurpose::BesideOwn).await,
        );
        let public = match answer {
            LookupAnswer::Found(found) if is_public || is_same_image(found, &granted) => {
                Some(found.clone())
            }
            // The look-up may have met a rate limit that the client's request has not.
            LookupAnswer::Unavailable(_) => {
                resolver
                    .held(self.repository, &self.target.by_digest(digest))
                    .await
            }
            _ => None,
        };
        // The public record must not bring back the previous image, if anonymous clients get the
        // same as this one.
        if let ResolveTarget::Manifest(Reference::Tag(tag)) = self.target
            && answer.failure().is_some()
            && facts.grant_is_for_all()
        {
            resolver.keep_named(self.repository, tag, digest, self.began_ms);
        }
        if let Some(found) = public {
            self.outdate_private_record(&found).await;
            let reason = if is_public {
                ResolutionReason::Public
            } else {
                ResolutionReason::GrantedPublic
            };
            return (
                Resolved::Public(PublicContent {
                    stale: false,
                    ..found
                }),
                reason,
            );
        }
        if let WithoutPublicCopy::Private { hides_public } = facts.without_public_copy(answer) {
            granted.hides_public = hides_public;
            return (Resolved::Private(granted), ResolutionReason::GrantedPrivate);
        }
        let error = match answer {
            LookupAnswer::Unavailable(failure) => ResolveError::Unavailable(failure.clone()),
            _ => ResolveError::NotPublic,
        };
        (
            Resolved::Failed(error),
            ResolutionReason::NotHeld(answer.failure().and_then(FailureCause::outage)),
        )
    }

    async fn refused(&self, refusal: UpstreamRefusal) -> Result<Decision, RegistryFailure> {
        let (resolver, facts, sent) = (&self.service.0.resolver, &self.facts, self.sent.get());
        let request = sent.cloned().unwrap_or_else(|| self.access_request(None));
        let is_held = self.is_listed()
            || match facts.doubt_of(&refusal, self.is_tag()) {
                RefusalDoubt::Always => true,
                RefusalDoubt::IfHeldAsPublic => {
                    resolver.may_be_held(self.repository, self.target).await
                }
                RefusalDoubt::Never => false,
            };
        let judgement = self.judge(&refusal, is_held).await;
        // A registry that refuses this node's address still works, and so may one under
        // `assume_down`. It means its refusal.
        let is_meant = match &judgement {
            Ok(_) => true,
            Err(failure) => {
                failure.cause() == FailureCause::RefusesNode
                    || self.service.is_assumed_down(&self.upstream)
            }
        };
        if let Some(checker) = self.checker().filter(|_| is_meant) {
            checker.revoke(
                &request,
                if sent.is_some() {
                    refusal.status
                } else {
                    StatusCode::UNAUTHORIZED
                },
            );
        }
        let withdraws = judgement? == Judgement::Withdraw && sent.is_some();
        if let Some(checker) = self.checker().filter(|_| withdraws && facts.has_account()) {
            checker.withdraw(&request, &refusal, self.began_ms).await;
        }
        // The refusal may be for anonymous clients too. The look-up then withdraws the public
        // record.
        let may_be_kept = refusal.is_not_found() && !self.upstream.keep_removed().is_zero();
        if self.shared.initialized() || facts.has_public_record || may_be_kept {
            let anonymous = self.anonymous(LookupPurpose::Recheck).await;
            match facts.after_refusal(anonymous, may_be_kept, withdraws) {
                AfterRefusal::ServeAnonymousAnswer => return self.anonymous_answer(None).await,
                AfterRefusal::WithdrawPublicRecord => {
                    resolver
                        .withdraw_unless_sent(self.repository, self.target, self.began_at)
                        .await;
                }
                AfterRefusal::PassOn => {}
            }
        }
        let refusal = match request.credential() {
            Some(credential) if sent.is_some() && request.is_head => refusal.final_for(credential),
            _ => refusal,
        };
        let reason = if sent.is_some() {
            ResolutionReason::OwnRequestRefused
        } else {
            ResolutionReason::LoginRefused
        };
        Ok((Resolved::Failed(ResolveError::Refused(refusal)), reason))
    }

    async fn judge(
        &self,
        refusal: &UpstreamRefusal,
        is_held: bool,
    ) -> Result<Judgement, RegistryFailure> {
        let is_of_login = self.sent.get().is_none() && self.facts.has_account();
        let sender = if is_of_login && !self.facts.has_private_record && !self.is_listed() {
            RefusedSender::LoginForPublic
        } else {
            RefusedSender::Client
        };
        match judge_refusal(&self.upstream, refusal, sender, is_held).await {
            Judgement::Failure(cause) => Err(RegistryFailure {
                refusal: (!refusal.is_not_found()).then(|| refusal.clone()),
                ..RegistryFailure::new(
                    cause,
                    self.sent.get().is_some() || !self.facts.has_account(),
                )
            }),
            judgement => Ok(judgement),
        }
    }

    async fn anonymous(&self, purpose: LookupPurpose) -> &LookupAnswer {
        &self
            .look_up(purpose, self.deadline_after_response())
            .await
            .answer
    }

    fn forget_private_record(&self, public: &PublicContent) {
        if let Some(checker) = self.checker() {
            checker.tag_is_public(&self.upstream, self.repository, self.target, public.digest);
        }
    }

    /// The account is shown the public image, so an outage must not bring back the private one that
    /// it had under the tag.
    async fn outdate_private_record(&self, public: &PublicContent) {
        self.forget_private_record(public);
        if let Some(checker) = self.checker()
            && let Some(old) = checker.tagged(self.repository, self.target)
            && self.earlier_grant().is_some()
        {
            checker
                .outdate_tag(&self.upstream, (self.repository, self.target), old)
                .boxed()
                .await;
        }
    }
}

fn is_same_image(found: &PublicContent, granted: &GrantedContent) -> bool {
    let signed = manifest_digest(found.digest, &found.media_type, &found.content);
    [found.digest, signed].contains(&granted.known.digest)
}
