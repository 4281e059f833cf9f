//! Decides which answer of the registry a request gets: the one for anonymous clients, which the cluster shares, or the one
//! to the client's own request. Pure.
//!
//! While the registry answers, a client gets what the registry gives that client. So the anonymous answer stands for a
//! client only in these cases:
//!
//! - The client has shown the mirror's token service that it has no login.
//! - The client would send the mirror no credentials: it reads with `GET`, or the registry does not challenge it.
//! - The registry is known to give all accounts the same, or `tag_ttl` caches the tag.
//! - The client reads public content by digest with `GET`.
//!
//! Otherwise a runtime gets a challenge, and the registry gets the runtime's credentials. Whether the content is
//! public then decides only how it is shared, and which clients get it in an outage. A login that fails or is slow is no outage.
//!
//! [`Resolution::decide`] reads like the sequence of requests. It stops at the first answer that it lacks, and the driver
//! supplies that one. No answer is needed twice, so a request takes at most the steps of [`Need`].
//!
//! # Requests
//!
//! A runtime first resolves a name with `HEAD`, and sends credentials only after a challenge. A registry may answer
//! each credential and each method differently. So the mirror asks as the client would, and guesses from no other
//! request.
//!
//! | the client sends | the mirror answers with |
//! |---|---|
//! | `GET` without credentials | the anonymous look-up |
//! | the same by digest, within ten seconds after a `HEAD` has named private content | a challenge: containerd fetches with a second token |
//! | `HEAD` of a manifest without credentials | a challenge; where the registry has none, the anonymous look-up |
//! | the mirror's token for a client without a login | the anonymous look-up; if that finds the repository private, the registry's answer to this node |
//! | credentials, for a tag or with `HEAD` | the registry's answer to the same request with those credentials |
//! | credentials, with `GET` by digest | public content if the repository has it; else the registry's answer |
//!
//! The Hub and the registries with `public_registry` are known to give all accounts the same. The answer of a registry
//! cache also stands for a runtime. Under a rate limit the client is challenged all the same, since its account may
//! succeed. A repository is remembered as private for a minute after the last anonymous refusal or private pull, which
//! saves the look-up.
//!
//! Content that upstream has removed is served only with `keep_removed`, and only if it was public when upstream last
//! answered for it. Credentials that the client sends are checked upstream first.
//!
//! # Outages
//!
//! Only silence, 5xx, 429 and invalid responses are outages. A node that cannot reach the registry serves all clients
//! what is public, except under a name for which the registry has shown credentials another digest on this node.
//! Private content needs an earlier grant.
//!
//! A refused, failed or slow login never becomes an anonymous request. It gets a held public image only if the token
//! service fails anonymous clients too.

use darner_mirror_upstream::{LoginFailure, UpstreamRefusal};
use darner_proto::digest::Digest;
use darner_proto::oci::manifest_digest;
use darner_proto::peer::FailureCause;
use http::StatusCode;

use super::ResolveError;
use crate::content::access::checker::{GrantedContent, OwnAnswer};
use crate::content::access::is_basic;
use crate::content::names::{LookupAnswer, PublicContent, RefusalKind};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum ClientView {
    /// A client without credentials that would not follow a challenge.
    #[default]
    Anonymous,
    /// A runtime that resolves a name with `HEAD`, or goes on with a private image. It sends credentials only after a challenge.
    BeforeChallenge,
    /// A client that has followed the mirror's challenge without a login. Its own request has an anonymous token.
    WithoutLogin,
    Credentials,
    /// This node on the operator's order. It takes no stale tag.
    Operator,
}

/// What the node knows when a request arrives.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ResolutionFacts {
    pub(super) view: ClientView,
    /// The request is for a tag, or a `HEAD` for a manifest: with these a pull begins.
    pub(super) resolves_name: bool,
    /// The client's connection cannot be read by other machines.
    pub(super) may_send_passwords: bool,
    /// A challenge sends the client to the mirror's token service.
    pub(super) issues_tokens: bool,
    pub(super) is_same_for_all: bool,
    /// The caller asks the registry itself before it uses a stale answer.
    pub(super) confirms_stale: bool,
    /// The registry has challenged this node before.
    pub(super) expects_challenge: bool,
    /// The registry has failed a moment ago.
    pub(super) is_unreachable: bool,
    pub(super) keeps_removed: bool,
    pub(super) has_public_record: bool,
    pub(super) is_cached_tag: bool,
    /// Anonymous clients were refused the repository a moment ago.
    pub(super) is_known_private: bool,
    /// Clients with credentials were given this name before, as private content.
    pub(super) has_private_record: bool,
    /// What the tag last meant for them.
    pub(super) private_digest: Option<Digest>,
}

/// An answer that the driver must get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// The cluster's anonymous look-up.
    LookUp,
    /// The same, but not from a fresh record.
    Recheck,
    /// The last known public answer, without a request to the registry.
    LastKnown,
    /// The client's own request, until the registry counts as slow.
    Own,
    /// The rest of that request.
    LateOwn,
    /// What a grant gives the client in an outage.
    Grant,
    /// Whether the token service works for anonymous clients.
    TokenService,
}

#[derive(Debug, Clone)]
pub(super) enum OwnReply {
    Answer(OwnAnswer),
    /// The registry's last challenge, from memory.
    KnownChallenge(UpstreamRefusal),
    /// There are no credentials to send, or none that may be sent.
    NoCredentials(Option<ResolveError>),
    LoginFailed(LoginFailure),
    Slow,
}

/// The anonymous answer, and whether the registry has by then challenged this node for the repository.
#[derive(Debug, Clone)]
pub(super) struct SharedAnswer {
    pub(super) answer: LookupAnswer,
    pub(super) was_challenged: bool,
    /// The node that has just asked the registry needed a token.
    pub(super) needed_token: bool,
    /// This node can connect to the registry, but not to its token service.
    pub(super) lacks_token_service: bool,
}

#[derive(Debug, Clone)]
pub(super) enum Resolved {
    Public(PublicContent),
    /// Upstream has removed it; this is the last public version.
    Removed(PublicContent),
    Private(Box<GrantedContent>),
    /// Under an earlier grant, since upstream is unreachable.
    PrivateInOutage(Box<GrantedContent>),
    Failed(ResolveError),
}

/// The facts of one request, and the answers so far: one field for each [`Need`].
#[derive(Debug, Default)]
pub(super) struct Resolution {
    pub(super) facts: ResolutionFacts,
    /// How the name of this request's pull has failed; see [`super::failed_names`].
    pub(super) failed_name: Option<ResolveError>,
    /// For [`Need::LookUp`] or [`Need::Recheck`].
    pub(super) shared: Option<SharedAnswer>,
    pub(super) last_known: Option<Option<PublicContent>>,
    pub(super) own: Option<OwnReply>,
    pub(super) late_own: Option<OwnReply>,
    pub(super) grant: Option<Option<Box<GrantedContent>>>,
    pub(super) token_service_works: Option<bool>,
}

type Decision<T = Resolved> = Result<T, Need>;

impl Resolution {
    pub(super) fn decide(&self) -> Decision {
        if let Some(error) = &self.failed_name {
            let held = match error {
                ResolveError::Unavailable(_) => self.last_known()?,
                _ => None,
            };
            return Ok(held.unwrap_or_else(|| Resolved::Failed(error.clone())));
        }
        if self.facts.view == ClientView::Anonymous {
            return self.anonymous_view();
        }
        if self.facts.is_unreachable
            && let Some(granted) = self.grant()?
        {
            return Ok(granted);
        }
        if self.looks_up_first()
            && let Some(resolved) = self.by_shared_answer()?
        {
            return Ok(resolved);
        }
        match self.own.as_ref().ok_or(Need::Own)? {
            OwnReply::Slow => match self.held_in_outage(FailureCause::TimedOut)? {
                Some(held) => Ok(held),
                None => self.by_own_reply(self.late_own.as_ref().ok_or(Need::LateOwn)?),
            },
            reply => self.by_own_reply(reply),
        }
    }

    /// Whether the registry has refused the content itself to a client without credentials, while the look-up still finds it.
    pub(super) fn contradicts_record(&self) -> bool {
        let is_refused = matches!(
            self.late_own.as_ref().or(self.own.as_ref()),
            Some(OwnReply::Answer(OwnAnswer::Refused(refusal)))
                if !matches!(refusal.status.as_u16(), 401 | 403)
        );
        let answer = self.shared.as_ref().map(|shared| &shared.answer);
        matches!(
            self.facts.view,
            ClientView::BeforeChallenge | ClientView::WithoutLogin
        ) && is_refused
            && matches!(answer, Some(LookupAnswer::Found(_)))
    }

    /// Whether the anonymous answer is likely to stand for this client. Otherwise it would only add requests.
    fn looks_up_first(&self) -> bool {
        let facts = &self.facts;
        let may_stand = !facts.resolves_name
            || facts.is_same_for_all
            || facts.is_cached_tag
            || facts.is_unreachable;
        self.may_be_public()
            && match facts.view {
                ClientView::Anonymous | ClientView::WithoutLogin | ClientView::Operator => true,
                ClientView::BeforeChallenge => may_stand || !facts.expects_challenge,
                ClientView::Credentials => may_stand,
            }
    }

    fn may_be_public(&self) -> bool {
        self.facts.has_public_record
            || !(self.facts.is_known_private || self.facts.has_private_record)
    }

    /// `None` if the client's own request must decide.
    fn by_shared_answer(&self) -> Decision<Option<Resolved>> {
        let (facts, shared) = (&self.facts, self.shared.as_ref().ok_or(Need::LookUp)?);
        let is_before_challenge = facts.view == ClientView::BeforeChallenge;
        let has_no_login = facts.view == ClientView::WithoutLogin;
        let is_runtime = is_before_challenge || has_no_login;
        // A limit on anonymous requests may not apply to the client's account.
        let is_down = |cause| cause != Some(FailureCause::RateLimited);
        let stands = match &shared.answer {
            LookupAnswer::Found(_) if !facts.resolves_name => true,
            LookupAnswer::Found(found) if found.stale => {
                facts.confirms_stale
                    || is_runtime && is_down(found.outage) && !self.has_meant_another(found)
            }
            LookupAnswer::Found(found) => {
                let is_unchallenged = found.unchallenged
                    && !shared.was_challenged
                    && facts.view != ClientView::Credentials;
                has_no_login
                    || facts.is_same_for_all
                    || is_unchallenged
                    || facts.is_cached_tag && !self.has_meant_another(found)
            }
            // The registry may let this node read what it refuses the owner.
            LookupAnswer::Refused(refusal) if refusal.kind == RefusalKind::Repository => false,
            LookupAnswer::Refused(_) | LookupAnswer::Removed(_) if has_no_login => true,
            LookupAnswer::Refused(refusal) => {
                // A 403 may hide a private repository.
                let is_for_all = refusal.kind == RefusalKind::NotFound
                    || refusal
                        .response
                        .as_ref()
                        .is_some_and(|response| response.status != StatusCode::FORBIDDEN);
                is_runtime && (!shared.was_challenged || facts.is_same_for_all && is_for_all)
            }
            LookupAnswer::Removed(_) => {
                is_runtime && (!shared.was_challenged || facts.is_same_for_all)
            }
            LookupAnswer::Unavailable(_) if is_before_challenge && shared.lacks_token_service => {
                false
            }
            LookupAnswer::Unavailable(failure) => is_runtime && is_down(Some(failure.cause)),
        };
        if !stands && is_before_challenge && facts.issues_tokens && shared.needed_token {
            let challenge = UpstreamRefusal::of_status(StatusCode::UNAUTHORIZED);
            return self.challenge(&challenge).map(Some);
        }
        stands.then(|| self.anonymous_view()).transpose()
    }

    fn anonymous_view(&self) -> Decision {
        let is_operator = self.facts.view == ClientView::Operator;
        let error = match &self.shared.as_ref().ok_or(Need::LookUp)?.answer {
            LookupAnswer::Found(found)
                if found.stale && is_operator && self.facts.resolves_name =>
            {
                ResolveError::Unavailable(
                    FailureCause::Other
                        .with_detail("cannot resolve the tag: upstream is unavailable"),
                )
            }
            LookupAnswer::Found(found) => return Ok(Resolved::Public(found.clone())),
            LookupAnswer::Removed(_) if is_operator && self.facts.resolves_name => {
                ResolveError::NotFound
            }
            LookupAnswer::Removed(last) => return Ok(Resolved::Removed(last.clone())),
            LookupAnswer::Refused(refusal) => match (&refusal.response, refusal.kind) {
                (Some(response), _)
                    if !(is_operator && response.status == StatusCode::FORBIDDEN) =>
                {
                    ResolveError::Refused(response.clone())
                }
                (_, RefusalKind::NotFound) => ResolveError::NotFound,
                (_, RefusalKind::Target | RefusalKind::Repository) => ResolveError::NotPublic,
            },
            LookupAnswer::Unavailable(failure) => ResolveError::Unavailable(failure.clone()),
        };
        Ok(Resolved::Failed(error))
    }

    fn by_own_reply(&self, reply: &OwnReply) -> Decision {
        let is_runtime = self.facts.view == ClientView::BeforeChallenge;
        match reply {
            OwnReply::NoCredentials(error) => self.without_credentials(error.as_ref()),
            OwnReply::KnownChallenge(challenge) => self.challenge(challenge),
            OwnReply::Answer(OwnAnswer::Refused(refusal))
                if is_runtime && refusal.demands_token() =>
            {
                self.challenge(refusal)
            }
            OwnReply::Answer(OwnAnswer::Refused(refusal))
                if is_runtime && self.cannot_follow(refusal) =>
            {
                self.without_credentials(Some(&ResolveError::Refused(refusal.clone())))
            }
            OwnReply::Answer(OwnAnswer::Refused(refusal)) => self.refused(refusal),
            // The registry has answered without credentials, so the content is public.
            OwnReply::Answer(OwnAnswer::Granted(_) | OwnAnswer::Undescribed) if is_runtime => {
                self.anonymous_view()
            }
            OwnReply::Answer(OwnAnswer::Granted(granted)) => self.granted(granted),
            OwnReply::Answer(OwnAnswer::Undescribed) => {
                Ok(Resolved::Failed(ResolveError::Undescribed))
            }
            OwnReply::Answer(OwnAnswer::Outage(cause)) => self.outage(*cause),
            OwnReply::LoginFailed(failure) => self.failed_login(*failure),
            OwnReply::Slow => self.outage(FailureCause::TimedOut),
        }
    }

    /// Whether it is a 401 without a challenge that this client may be given.
    fn cannot_follow(&self, refusal: &UpstreamRefusal) -> bool {
        let may_log_in = self.facts.may_send_passwords && refusal.challenges.iter().any(is_basic);
        refusal.status == StatusCode::UNAUTHORIZED && !may_log_in
    }

    /// The anonymous view. `error` says why there is no other, and takes the place of a refusal.
    fn without_credentials(&self, error: Option<&ResolveError>) -> Decision {
        Ok(match (self.anonymous_view()?, error) {
            (Resolved::Failed(ResolveError::NotPublic), Some(error)) => {
                Resolved::Failed(error.clone())
            }
            (resolved, _) => resolved,
        })
    }

    /// A runtime that goes to the registry's token service would meet an outage there, where the mirror cannot help.
    fn challenge(&self, challenge: &UpstreamRefusal) -> Decision {
        if !self.facts.issues_tokens
            && let Some(held) = self.held_without_tokens()?
        {
            return Ok(held);
        }
        Ok(Resolved::Failed(ResolveError::Refused(challenge.clone())))
    }

    /// The account may be shown another image than anonymous clients. So their answer serves only in an outage that they share.
    fn failed_login(&self, failure: LoginFailure) -> Decision {
        let unknown = |cause| Resolved::Failed(ResolveError::AccessUnknown(Some(cause)));
        match failure {
            LoginFailure::Refused(status) => Ok(Resolved::Failed(ResolveError::Refused(
                UpstreamRefusal::of_status(status),
            ))),
            LoginFailure::Registry(cause) => self.outage(cause),
            LoginFailure::TokenService(cause) => match self.grant()? {
                Some(granted) => Ok(granted),
                None => Ok(self.held_without_tokens()?.unwrap_or(unknown(cause))),
            },
            LoginFailure::Slow => Ok(unknown(FailureCause::TimedOut)),
        }
    }

    /// The last known public answer, if the token service is down for all clients.
    fn held_without_tokens(&self) -> Decision<Option<Resolved>> {
        let answer = self.shared.as_ref().map(|shared| &shared.answer);
        let may_be_held =
            self.may_be_public() && matches!(answer, None | Some(LookupAnswer::Found(_)));
        if !may_be_held || self.token_service_works.ok_or(Need::TokenService)? {
            return Ok(None);
        }
        self.last_known()
    }

    fn last_known(&self) -> Decision<Option<Resolved>> {
        let found = self.last_known.clone().ok_or(Need::LastKnown)?;
        Ok(found
            .filter(|found| !self.has_meant_another(found))
            .map(Resolved::Public))
    }

    fn granted(&self, granted: &GrantedContent) -> Decision {
        let facts = &self.facts;
        let may_be_public = facts.has_public_record
            || facts.view == ClientView::WithoutLogin
            || !(facts.is_known_private || granted.was_linked);
        if (self.shared.is_some() || facts.resolves_name && may_be_public)
            && let LookupAnswer::Found(found) = &self.shared.as_ref().ok_or(Need::LookUp)?.answer
            && [
                found.digest,
                manifest_digest(found.digest, &found.media_type, &found.content),
            ]
            .contains(&granted.known.digest)
        {
            return Ok(Resolved::Public(PublicContent {
                stale: false,
                ..found.clone()
            }));
        }
        Ok(Resolved::Private(Box::new(granted.clone())))
    }

    /// The refusal may be for anonymous clients too. The look-up then keeps the public record from being served.
    fn refused(&self, refusal: &UpstreamRefusal) -> Decision {
        let may_be_kept = self.facts.keeps_removed && refusal.is_not_found();
        if self.shared.is_some() || self.facts.has_public_record || may_be_kept {
            match &self.shared.as_ref().ok_or(Need::Recheck)?.answer {
                LookupAnswer::Removed(_) if may_be_kept => return self.anonymous_view(),
                // The operator's account may have expired.
                LookupAnswer::Found(_) if self.facts.view == ClientView::Operator => {
                    return self.anonymous_view();
                }
                _ => {}
            }
        }
        Ok(Resolved::Failed(ResolveError::Refused(refusal.clone())))
    }

    fn outage(&self, cause: FailureCause) -> Decision {
        let error = match self.facts.view {
            ClientView::Credentials | ClientView::Operator => {
                ResolveError::AccessUnknown(Some(cause))
            }
            ClientView::Anonymous | ClientView::BeforeChallenge | ClientView::WithoutLogin => {
                ResolveError::Unavailable(cause.into())
            }
        };
        Ok(self
            .held_in_outage(cause)?
            .unwrap_or(Resolved::Failed(error)))
    }

    /// What the client gets while the registry gives it no answer.
    fn held_in_outage(&self, cause: FailureCause) -> Decision<Option<Resolved>> {
        if let Some(granted) = self.grant()? {
            return Ok(Some(granted));
        }
        if !self.may_be_public() {
            return Ok(None);
        }
        let found = match &self.shared {
            Some(SharedAnswer {
                answer: LookupAnswer::Found(found),
                ..
            }) => Some(found),
            Some(_) => None,
            // A look-up would wait for the silent registry again.
            None if cause == FailureCause::TimedOut => {
                self.last_known.as_ref().ok_or(Need::LastKnown)?.as_ref()
            }
            None => return Err(Need::LookUp),
        };
        let is_operator = self.facts.view == ClientView::Operator;
        let found =
            found.filter(|found| !(self.has_meant_another(found) || is_operator && found.stale));
        Ok(found.cloned().map(Resolved::Public))
    }

    fn grant(&self) -> Decision<Option<Resolved>> {
        if self.facts.view != ClientView::Credentials {
            return Ok(None);
        }
        Ok(self
            .grant
            .clone()
            .ok_or(Need::Grant)?
            .map(Resolved::PrivateInOutage))
    }

    /// Whether the registry has shown credentials another digest under this name.
    fn has_meant_another(&self, public: &PublicContent) -> bool {
        self.facts
            .private_digest
            .is_some_and(|private| private != public.digest)
    }
}

#[cfg(test)]
mod tests;
