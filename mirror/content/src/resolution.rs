//! Decides which answer of the registry a request gets: the one for anonymous clients, which the cluster shares, or the one
//! to the client's own request. [`Resolution::run`] is the whole sequence, and ends with a
//! [reason](ResolutionReason).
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
//! public then decides only how it is shared, and which clients get it in an outage.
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
//! Only silence, 5xx, 429 and invalid responses are outages, and only for the request that has met them. Private content then
//! needs an earlier grant. A client with a login gets a tag's public image only if this node's anonymous requests fail too, and
//! never if the registry has shown credentials another digest under that name. A refused or slow login is no outage,
//! unless the registry treats anonymous clients the same, or a probe finds it down.
//!
//! A challenge is repeated from memory for up to an hour. If the repository turns public in that time, a runtime still sends its
//! account, and so shares that account's outages. Checking for that would double the requests to a failing registry.

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use darner_mirror_resolve::access::checker::{AccessRequest, GrantedContent, OwnAnswer};
use darner_mirror_resolve::access::is_basic;
use darner_mirror_resolve::names::{LookupAnswer, PublicContent, RefusalKind};
use darner_mirror_upstream::{
    DownCause, LoginFailure, RegistryHealth, RequestBudget, UpstreamRefusal, Watched,
};
use darner_proto::digest::Digest;
use darner_proto::oci::manifest_digest;
use darner_proto::peer::FailureCause;
use darner_proto::timeouts;
use futures_util::future::BoxFuture;
use http::StatusCode;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{ResolutionReason, ResolveError};

/// After this wait for the client's own request, the anonymous ones begin beside it. So both can be overdue within the
/// client's time, with a quarter of a second left for the holders.
const ANONYMOUS_AFTER: Duration = Duration::from_millis(1250);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum ClientView {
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
pub(crate) struct ResolutionFacts {
    pub(crate) view: ClientView,
    /// The request is for a tag, or a `HEAD` for a manifest: with these a pull begins.
    pub(crate) resolves_name: bool,
    /// The client's connection cannot be read by other machines.
    pub(crate) may_send_passwords: bool,
    /// A challenge sends the client to the mirror's token service.
    pub(crate) issues_tokens: bool,
    pub(crate) is_same_for_all: bool,
    /// The caller asks the registry itself before it uses a stale answer.
    pub(crate) confirms_stale: bool,
    /// The registry has challenged this node before.
    pub(crate) expects_challenge: bool,
    pub(crate) is_tag: bool,
    /// The client may be unable to reach the mirror's token service, and has no login for it.
    pub(crate) avoids_challenges: bool,
    pub(crate) keeps_removed: bool,
    /// The registry as a whole gives this node no response.
    pub(crate) is_registry_silent: bool,
    pub(crate) has_public_record: bool,
    pub(crate) is_cached_tag: bool,
    /// Anonymous clients were refused the repository a moment ago.
    pub(crate) is_known_private: bool,
    /// Clients with credentials were given this name before, as private content.
    pub(crate) has_private_record: bool,
    /// What the tag last meant for them.
    pub(crate) private_digest: Option<Digest>,
}

/// Where a resolution gets answers. Each call ends by the client's deadline.
pub(crate) trait AnswerSources: Sync {
    /// The cluster's anonymous answer.
    fn look_up(
        &self,
        facts: &ResolutionFacts,
        purpose: LookupPurpose,
    ) -> BoxFuture<'_, SharedAnswer>;
    /// The client's own request. It reports to `budget` when it is overdue.
    fn ask(&self, budget: RequestBudget) -> BoxFuture<'_, OwnReply>;
    /// What an earlier grant gives the client.
    fn grant(&self) -> BoxFuture<'_, Option<Box<GrantedContent>>>;
    /// Whether the token service fails an anonymous client now.
    fn token_service_fails(&self) -> BoxFuture<'_, bool>;
    /// Whether the registry fails an anonymous request of this node now.
    fn anonymous_request_fails(&self) -> BoxFuture<'_, bool>;
    /// A blob whose headers the client can have before the registry has confirmed its access.
    fn unchecked_blob(&self) -> BoxFuture<'_, Option<Resolved>>;
    /// Probes the registry.
    fn health(&self) -> BoxFuture<'_, RegistryHealth>;
    /// Withdraws the public record, which a refusal has contradicted.
    fn withdraw(&self) -> BoxFuture<'_, ()>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LookupPurpose {
    InPlaceOfOwn,
    BesideOwn,
    /// The client was refused, so no record counts as fresh.
    Recheck,
}

#[derive(Debug, Clone)]
pub(crate) enum OwnReply {
    Answer(OwnAnswer),
    /// The registry's last challenge, from memory.
    KnownChallenge(UpstreamRefusal),
    /// There are no credentials to send, or none that may be sent.
    NoCredentials(Option<ResolveError>),
    LoginFailed(LoginFailure),
}

/// The anonymous answer, and whether the registry has by then challenged this node for the repository.
#[derive(Debug, Clone)]
pub(crate) struct SharedAnswer {
    pub(crate) answer: LookupAnswer,
    pub(crate) was_challenged: bool,
    /// The node that has just asked the registry needed a token.
    pub(crate) needed_token: bool,
    /// This node can connect to the registry, but not to its token service.
    pub(crate) lacks_token_service: bool,
}

#[derive(Debug, Clone)]
pub(crate) enum Resolved {
    Public(PublicContent),
    /// Upstream has removed it; this is the last public version.
    Removed(PublicContent),
    Private(Box<GrantedContent>),
    /// Under an earlier grant, since upstream is unreachable.
    PrivateInOutage(Box<GrantedContent>),
    /// The registry is slow to answer the check of a blob that a manifest lists with this size.
    Unchecked(Box<AccessRequest>, u64),
    Failed(ResolveError),
}

pub(crate) type Decision = (Resolved, ResolutionReason);

pub(crate) struct Resolution<'a> {
    facts: ResolutionFacts,
    budget: &'a RequestBudget,
    sources: &'a dyn AnswerSources,
    shared: OnceCell<SharedAnswer>,
    fails_anonymously: OnceCell<bool>,
    /// Whether the registry has granted or refused the client's own request.
    has_verdict: AtomicBool,
}

impl<'a> Resolution<'a> {
    pub(crate) fn new(
        facts: ResolutionFacts,
        sources: &'a dyn AnswerSources,
        budget: &'a RequestBudget,
    ) -> Self {
        Self {
            facts,
            budget,
            sources,
            shared: OnceCell::new(),
            fails_anonymously: OnceCell::new(),
            has_verdict: AtomicBool::new(false),
        }
    }

    pub(crate) async fn run(&self) -> Decision {
        if self.facts.view == ClientView::Anonymous || self.looks_up_first() {
            let shared = self.shared(LookupPurpose::InPlaceOfOwn).await;
            if self.stands_for_client(shared) {
                return self.anonymous_view(shared);
            }
            if let Some(challenge) = self.challenge_like_owner(shared) {
                return challenge;
            }
        }
        tokio::select! {
            biased;
            resolved = Box::pin(self.by_own_request()) => resolved,
            never = Box::pin(self.prepare_for_outage()) => match never {},
        }
    }

    async fn by_own_request(&self) -> Decision {
        let slow_at = Instant::now() + timeouts::SLOW_REGISTRY;
        let held = async {
            if let Some(held) = self.held_in_outage().await {
                return Some(ControlFlow::Break(held));
            }
            sleep_until(slow_at).await;
            let unchecked = self.sources.unchecked_blob().await?;
            Some(ControlFlow::Break((
                unchecked,
                ResolutionReason::CheckPending,
            )))
        };
        let own = Watched::new(self.budget, |budget| async {
            ControlFlow::Continue(self.sources.ask(budget).await)
        });
        let reply = match own.or_substitute(held).await {
            ControlFlow::Continue(reply) => reply,
            ControlFlow::Break(held) => return held,
        };
        let is_runtime = self.facts.view == ClientView::BeforeChallenge;
        match reply {
            OwnReply::NoCredentials(error) => self.without_credentials(error).await,
            OwnReply::KnownChallenge(challenge) => {
                self.challenge(challenge, ResolutionReason::ChallengeRemembered)
                    .await
            }
            OwnReply::Answer(OwnAnswer::Refused(refusal))
                if is_runtime && refusal.demands_token() =>
            {
                self.challenge(refusal, ResolutionReason::ChallengeOfRegistry)
                    .await
            }
            OwnReply::Answer(OwnAnswer::Refused(refusal))
                if is_runtime && self.cannot_follow(&refusal) =>
            {
                self.without_credentials(Some(ResolveError::Refused(refusal)))
                    .await
            }
            OwnReply::Answer(OwnAnswer::Refused(refusal)) => self.refused(refusal).await,
            // The registry has answered without credentials, so the content is public.
            OwnReply::Answer(OwnAnswer::Granted(granted)) if is_runtime => {
                self.granted_to_all(&granted).await
            }
            OwnReply::Answer(OwnAnswer::Undescribed) if is_runtime => {
                self.without_credentials(None).await
            }
            OwnReply::Answer(OwnAnswer::Granted(granted)) => self.granted(granted).await,
            OwnReply::Answer(OwnAnswer::Undescribed) => (
                Resolved::Failed(ResolveError::Undescribed),
                ResolutionReason::Undescribed,
            ),
            OwnReply::LoginFailed(LoginFailure::Refused(status)) => {
                let refusal = ResolveError::Refused(UpstreamRefusal::of_status(status));
                let refused = (Resolved::Failed(refusal), ResolutionReason::LoginRefused);
                self.public_despite(status).await.unwrap_or(refused)
            }
            // Neither a slow login nor a wait in this node's queue shows an outage.
            OwnReply::LoginFailed(
                LoginFailure::Slow | LoginFailure::Registry(FailureCause::Pending),
            )
            | OwnReply::Answer(OwnAnswer::Outage(FailureCause::Pending)) => (
                self.unanswered(FailureCause::TimedOut),
                ResolutionReason::LoginOrQueueSlow,
            ),
            OwnReply::Answer(OwnAnswer::Outage(cause))
            | OwnReply::LoginFailed(
                LoginFailure::Registry(cause) | LoginFailure::TokenService(cause),
            ) => self
                .held_in_outage()
                .await
                .unwrap_or_else(|| (self.unanswered(cause), ResolutionReason::OwnRequestFailed)),
        }
    }

    async fn granted(&self, mut granted: Box<GrantedContent>) -> Decision {
        self.has_verdict.store(true, Ordering::Relaxed);
        let facts = &self.facts;
        let may_be_public = facts.has_public_record
            || facts.view == ClientView::WithoutLogin
            || !(facts.is_known_private || granted.was_linked);
        if (self.shared.initialized() || facts.resolves_name && may_be_public)
            && let LookupAnswer::Found(found) = &self.shared(LookupPurpose::BesideOwn).await.answer
        {
            if is_same_image(found, &granted) {
                let confirmed = PublicContent {
                    stale: false,
                    ..found.clone()
                };
                return (Resolved::Public(confirmed), ResolutionReason::GrantedPublic);
            }
            granted.hides_public = !found.stale && !facts.is_same_for_all;
        }
        (Resolved::Private(granted), ResolutionReason::GrantedPrivate)
    }

    /// The look-up may have met a rate limit that the client's request has not. Its stale answer is then known to be old.
    async fn granted_to_all(&self, granted: &GrantedContent) -> Decision {
        match self.without_credentials(None).await {
            (Resolved::Public(found), _) if found.stale && !is_same_image(&found, granted) => {
                let cause = found.outage.unwrap_or(FailureCause::Other);
                let reason = ResolutionReason::NotHeld(cause.outage());
                (self.unanswered(cause), reason)
            }
            decision => decision,
        }
    }

    /// The refusal may be for anonymous clients too. The look-up then keeps the public record from being served.
    async fn refused(&self, refusal: UpstreamRefusal) -> Decision {
        self.has_verdict.store(true, Ordering::Relaxed);
        let may_be_kept = self.facts.keeps_removed && refusal.is_not_found();
        if self.shared.initialized() || self.facts.has_public_record || may_be_kept {
            let shared = self.shared(LookupPurpose::Recheck).await;
            match shared.answer {
                LookupAnswer::Removed(_) if may_be_kept => return self.anonymous_view(shared),
                // The operator's account may have expired.
                LookupAnswer::Found(_) if self.facts.view == ClientView::Operator => {
                    return self.anonymous_view(shared);
                }
                LookupAnswer::Found(_)
                    if !self.has_account() && !matches!(refusal.status.as_u16(), 401 | 403) =>
                {
                    self.sources.withdraw().await
                }
                _ => {}
            }
        }
        let public = match refusal.status.as_u16() {
            401 | 403 => self.public_despite(refusal.status).await,
            _ => None,
        };
        public.unwrap_or((
            Resolved::Failed(ResolveError::Refused(refusal)),
            ResolutionReason::OwnRequestRefused,
        ))
    }

    /// The public image for a refused client, if the refusal says nothing about that client.
    async fn public_despite(&self, status: StatusCode) -> Option<Decision> {
        self.has_verdict.store(true, Ordering::Relaxed);
        (self.shared.initialized() || self.may_be_public()).then_some(())?;
        let LookupAnswer::Found(found) = &self.shared(LookupPurpose::Recheck).await.answer else {
            return None;
        };
        let is_forbidden = status == StatusCode::FORBIDDEN;
        let is_failure = match found.outage {
            Some(FailureCause::RefusesAll) => true,
            None | Some(FailureCause::RateLimited) if !is_forbidden => false,
            failure => match self.sources.health().await {
                RegistryHealth::RefusingNode => is_forbidden,
                RegistryHealth::Down(DownCause::Assumed) => status == StatusCode::UNAUTHORIZED,
                health => health.is_down() && failure.is_some() && !is_forbidden,
            },
        };
        self.usable_in_outage(found).filter(|_| is_failure)
    }

    /// A runtime that goes to the registry's token service would meet an outage there, where the mirror cannot help.
    async fn challenge(&self, challenge: UpstreamRefusal, reason: ResolutionReason) -> Decision {
        let may_be_held = self.may_be_public()
            && self
                .shared
                .get()
                .is_none_or(|shared| matches!(shared.answer, LookupAnswer::Found(_)));
        if !self.facts.issues_tokens
            && may_be_held
            && self.sources.token_service_fails().await
            && let Some((public, _)) = self.public_in_outage().await
        {
            return (public, ResolutionReason::TokenServiceFails);
        }
        (Resolved::Failed(ResolveError::Refused(challenge)), reason)
    }

    /// The owner has just needed a token, so this node need not ask the registry for its challenge.
    fn challenge_like_owner(&self, shared: &SharedAnswer) -> Option<Decision> {
        let challenge = ResolveError::Refused(UpstreamRefusal::of_status(StatusCode::UNAUTHORIZED));
        (self.facts.view == ClientView::BeforeChallenge
            && self.facts.issues_tokens
            && shared.needed_token)
            .then_some((
                Resolved::Failed(challenge),
                ResolutionReason::ChallengeOfOwner,
            ))
    }

    /// The anonymous view. `error` says why there is no other, and takes the place of a refusal.
    async fn without_credentials(&self, error: Option<ResolveError>) -> Decision {
        self.has_verdict.store(true, Ordering::Relaxed);
        match (
            self.anonymous_view(self.shared(LookupPurpose::BesideOwn).await),
            error,
        ) {
            ((Resolved::Failed(ResolveError::NotPublic), reason), Some(error)) => {
                (Resolved::Failed(error), reason)
            }
            (decision, _) => decision,
        }
    }

    /// What the client gets while the registry gives it no answer.
    async fn held_in_outage(&self) -> Option<Decision> {
        if self.facts.view == ClientView::Credentials
            && let Some(granted) = self.sources.grant().await
        {
            return Some((
                Resolved::PrivateInOutage(granted),
                ResolutionReason::EarlierGrant,
            ));
        }
        if !self.may_be_public() || !self.may_take_public_answer().await {
            return None;
        }
        self.public_in_outage().await
    }

    /// The account may be shown another image than anonymous clients. So their answer serves only in an outage that they share.
    async fn may_take_public_answer(&self) -> bool {
        let fails = || async {
            self.sources.token_service_fails().await || self.sources.anonymous_request_fails().await
        };
        !self.has_account()
            || !self.facts.is_tag
            || self.facts.is_same_for_all
            || *self.fails_anonymously.get_or_init(fails).await
    }

    async fn public_in_outage(&self) -> Option<Decision> {
        let shared = self.shared(LookupPurpose::BesideOwn).await;
        let LookupAnswer::Found(found) = &shared.answer else {
            return None;
        };
        self.challenge_like_owner(shared)
            .or_else(|| self.usable_in_outage(found))
    }

    fn usable_in_outage(&self, found: &PublicContent) -> Option<Decision> {
        let is_usable = !(self.has_meant_another(found)
            || self.facts.view == ClientView::Operator && found.stale);
        let reason = match ResolutionReason::of_public(found) {
            ResolutionReason::Public => ResolutionReason::PublicInPlaceOfOwn,
            stale => stale,
        };
        is_usable.then(|| (Resolved::Public(found.clone()), reason))
    }

    async fn prepare_for_outage(&self) -> Infallible {
        if !self.facts.is_registry_silent {
            sleep(ANONYMOUS_AFTER).await;
        }
        if self.may_be_public() && !self.has_verdict.load(Ordering::Relaxed) {
            tokio::join!(
                // The look-up would wait another second before it probes.
                self.sources.health(),
                self.may_take_public_answer(),
                self.shared(LookupPurpose::BesideOwn)
            );
        }
        std::future::pending().await
    }

    fn unanswered(&self, cause: FailureCause) -> Resolved {
        Resolved::Failed(if self.has_account() {
            ResolveError::AccessUnknown(Some(cause))
        } else {
            ResolveError::Unavailable(cause.into())
        })
    }

    /// A request has one look-up, for the first purpose that needs it.
    async fn shared(&self, purpose: LookupPurpose) -> &SharedAnswer {
        self.shared
            .get_or_init(|| self.sources.look_up(&self.facts, purpose))
            .await
    }

    /// Whether the anonymous answer is likely to stand for this client. Otherwise it would only add requests.
    fn looks_up_first(&self) -> bool {
        let facts = &self.facts;
        let may_stand = !facts.resolves_name
            || facts.is_same_for_all
            || facts.is_cached_tag
            || facts.avoids_challenges;
        self.may_be_public()
            && match facts.view {
                ClientView::Anonymous | ClientView::WithoutLogin | ClientView::Operator => true,
                // A runtime that resolves no name has just resolved a private one, and now fetches its content.
                ClientView::BeforeChallenge => {
                    facts.resolves_name && (may_stand || !facts.expects_challenge)
                }
                ClientView::Credentials => may_stand,
            }
    }

    fn may_be_public(&self) -> bool {
        self.facts.has_public_record
            || !(self.facts.is_known_private || self.facts.has_private_record)
    }

    /// False if the client's own request must decide.
    fn stands_for_client(&self, shared: &SharedAnswer) -> bool {
        let facts = &self.facts;
        let is_before_challenge = facts.view == ClientView::BeforeChallenge;
        let has_no_login = facts.view == ClientView::WithoutLogin;
        let is_runtime = is_before_challenge || has_no_login;
        match &shared.answer {
            _ if facts.view == ClientView::Anonymous => true,
            LookupAnswer::Found(_) if !facts.resolves_name => true,
            LookupAnswer::Found(found) if facts.avoids_challenges => !self.has_meant_another(found),
            LookupAnswer::Found(found) if found.stale => {
                // What has failed for anonymous clients may work for the client's account.
                let may_spare_account = match found.outage {
                    Some(FailureCause::RateLimited) => true,
                    Some(FailureCause::Status(_)) => {
                        is_before_challenge && facts.issues_tokens && shared.was_challenged
                    }
                    _ => false,
                };
                facts.confirms_stale
                    || is_runtime && !may_spare_account && !self.has_meant_another(found)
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
            LookupAnswer::Unavailable(failure) => {
                is_runtime && failure.cause != FailureCause::RateLimited
            }
        }
    }

    fn anonymous_view(&self, shared: &SharedAnswer) -> Decision {
        let is_operator = self.facts.view == ClientView::Operator;
        let reason = match &shared.answer {
            LookupAnswer::Found(found) => ResolutionReason::of_public(found),
            LookupAnswer::Removed(_) => ResolutionReason::KeptAfterRemoval,
            LookupAnswer::Refused(_) => ResolutionReason::AnonymousRefused,
            LookupAnswer::Unavailable(failure) => ResolutionReason::NotHeld(failure.cause.outage()),
        };
        let error = match &shared.answer {
            LookupAnswer::Found(found)
                if found.stale && is_operator && self.facts.resolves_name =>
            {
                ResolveError::Unavailable(
                    FailureCause::Other
                        .with_detail("cannot resolve the tag: upstream is unavailable"),
                )
            }
            LookupAnswer::Found(found) => return (Resolved::Public(found.clone()), reason),
            LookupAnswer::Removed(_) if is_operator && self.facts.resolves_name => {
                ResolveError::NotFound
            }
            LookupAnswer::Removed(last) => return (Resolved::Removed(last.clone()), reason),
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
        (Resolved::Failed(error), reason)
    }

    fn has_account(&self) -> bool {
        matches!(
            self.facts.view,
            ClientView::Credentials | ClientView::Operator
        )
    }

    /// Whether it is a 401 without a challenge that this client may be given.
    fn cannot_follow(&self, refusal: &UpstreamRefusal) -> bool {
        let may_log_in = self.facts.may_send_passwords && refusal.challenges.iter().any(is_basic);
        refusal.status == StatusCode::UNAUTHORIZED && !may_log_in
    }

    /// Whether the registry has shown credentials another digest under this name.
    fn has_meant_another(&self, public: &PublicContent) -> bool {
        self.facts
            .private_digest
            .is_some_and(|private| private != public.digest)
    }
}

fn is_same_image(found: &PublicContent, granted: &GrantedContent) -> bool {
    let signed = manifest_digest(found.digest, &found.media_type, &found.content);
    [found.digest, signed].contains(&granted.known.digest)
}

#[cfg(test)]
mod tests;
