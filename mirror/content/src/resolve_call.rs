//! Connects a [`Resolution`] to the cluster's look-ups, the client's login and the registry.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_resolve::access::checker::{
    AccessChecker, AccessRequest, GrantedContent, OwnAnswer,
};
use darner_mirror_resolve::access::is_basic;
use darner_mirror_resolve::access::logins::{ClientLogin, LoginEvidence, LoginOutcome};
use darner_mirror_resolve::access::renewal::{RenewingAccount, WaitingLogin};
use darner_mirror_resolve::names::{Asker, LookupAnswer, PublicContent, RefusalKind, digest_of};
use darner_mirror_upstream::{
    ForwardedResponse, LoginFailure, MANIFEST_TYPES, MissingHost, PrivateOpening, RegistryHealth,
    RegistryReach, RegistryRequest, RegistryStatus, RequestBudget, Upstream, UpstreamError,
    UpstreamRefusal, Watched,
};
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::peer::{FailureCause, LookupFailure, ResolveTarget};
use darner_service::clock::now_ms;
use darner_service::telemetry::with_causes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{HeaderValue, StatusCode, header};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::own_request::{OwnProgress, OwnRequest};
use crate::resolution::{
    AnswerSources, ClientView, Decision, LookupPurpose, OwnReply, Resolution, ResolutionFacts,
    Resolved, SharedAnswer,
};
use crate::{Caller, CallerKind, ContentService, ResolutionReason, ResolveError};

/// When a sign-in has taken this long, anonymous requests show whether the registry or its token service is silent for all.
const PING_AFTER: Duration = Duration::from_secs(1);

/// The last round of requests under a rate limit begins in this span after the first.
const LAST_ROUND: Range<Duration> = Duration::from_millis(3500)..Duration::from_millis(4500);
/// Follows the quick retries of the registry client.
const RATE_LIMIT_PAUSE: Duration = Duration::from_millis(800);
/// Also for a client that would wait for minutes: its own request may be answered at once.
const MAX_LOOKUP_BEFORE_OWN: Duration = Duration::from_secs(8);
/// The kubelet repeats a failed pull within this time at first.
const RETRIED_WITHIN: Duration = Duration::from_secs(60);
/// Enough to read this node's own record.
const LAST_KNOWN_WAIT: Duration = Duration::from_millis(200);

/// One request that is being resolved.
pub(crate) struct ResolveCall<'a> {
    service: &'a ContentService,
    /// Its requests count against the caller's budget.
    pub(crate) upstream: Upstream,
    pub(crate) repository: &'a Repository,
    pub(crate) target: &'a ResolveTarget,
    /// What the caller counts as.
    pub(crate) kind: CallerKind,
    pub(crate) caller: Caller,
    pub(crate) progress: OwnProgress,
    began_at: Instant,
    /// A manifest that lists the target is private, so the target goes to the same store.
    is_listed_as_private: bool,
    token_service_fails: OnceCell<bool>,
}

impl<'a> ResolveCall<'a> {
    pub(crate) fn new(
        service: &'a ContentService,
        (repository, target): (&'a Repository, &'a ResolveTarget),
        caller: Caller,
        is_listed_as_private: bool,
    ) -> Result<Self, ResolveError> {
        let upstream = service
            .0
            .resolver
            .upstreams()
            .get(&repository.registry)
            .ok_or_else(|| {
                let detail = format!(
                    "{} is not configured on the node that was asked",
                    repository.registry
                );
                ResolveError::Unavailable(FailureCause::Other.with_detail(detail))
            })?;
        Ok(Self {
            service,
            upstream: upstream.within(&caller.budget),
            repository,
            target,
            kind: caller.kind,
            caller,
            progress: OwnProgress::default(),
            began_at: Instant::now(),
            is_listed_as_private,
            token_service_fails: OnceCell::new(),
        })
    }

    pub(crate) async fn run(&self) -> Decision {
        let facts = self.facts().await;
        self.progress.set(OwnRequest::NotSent);
        if let Some(error) = self.failed_name(&facts).await {
            self.progress.set(OwnRequest::Skipped);
            return (Resolved::Failed(error), ResolutionReason::ManifestFailed);
        }
        let (resolved, reason) = loop {
            let decision = Resolution::new(facts, self, &self.caller.budget)
                .run()
                .await;
            match self.next_round_at(&decision.0) {
                Some(at) => sleep_until(at).await,
                None => break decision,
            }
        };
        self.record_name(&facts, &resolved).await;
        // The pull has begun, so it outlasts the outage.
        if matches!(resolved, Resolved::Failed(ResolveError::AccessUnknown(_)))
            && self.status().is_cut_off()
            && let Some(unchecked) = self.unchecked_blob().await
        {
            return (unchecked, ResolutionReason::CheckPending);
        }
        (resolved, reason)
    }

    /// A short rate limit on a manifest is outlasted only if nothing else serves the client, since containerd would fail on it.
    fn next_round_at(&self, resolved: &Resolved) -> Option<Instant> {
        let is_limited = matches!(
            resolved,
            Resolved::Failed(
                ResolveError::Unavailable(LookupFailure {
                    cause: FailureCause::RateLimited,
                    ..
                }) | ResolveError::AccessUnknown(Some(FailureCause::RateLimited)),
            )
        );
        if !is_limited
            || !matches!(self.target, ResolveTarget::Manifest(_))
            || !self.upstream.clients_fall_back()
        {
            return None;
        }
        let mut at = Instant::now() + self.status().limited_for.max(RATE_LIMIT_PAUSE);
        if self.caller.budget.next_round()? {
            at = at.max(self.began_at + LAST_ROUND.start);
        }
        (at < self.deadline().min(self.began_at + LAST_ROUND.end)).then_some(at)
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.caller.budget.deadline()
    }

    fn status(&self) -> RegistryStatus {
        self.upstream.status(Some(&self.repository.name))
    }

    /// Whether the client has sent a token or a password, and this attempt uses it.
    pub(crate) fn has_followed_challenge(&self) -> bool {
        self.kind == CallerKind::WithCredentials || self.login().is_some()
    }

    /// A runtime that resolves a name shows its account only after a challenge.
    pub(crate) fn may_have_account(&self) -> bool {
        self.kind == CallerKind::WithCredentials || self.caller.is_head && self.login().is_none()
    }

    fn uses_operators_account(&self) -> bool {
        matches!(
            self.kind,
            CallerKind::Operator | CallerKind::OfOpenRepository
        )
    }

    fn login(&self) -> Option<&ClientLogin> {
        self.caller
            .login
            .as_ref()
            .filter(|_| !self.uses_operators_account())
    }

    /// Offers the caller's login to the download of a private blob.
    pub(crate) fn waiting_login(&self, digest: Digest) -> Option<Arc<WaitingLogin>> {
        let account = if self.uses_operators_account() {
            RenewingAccount::Operator
        } else {
            RenewingAccount::Client(self.login()?.account().cloned())
        };
        let logins = self.checker()?.access().credentials().logins();
        Some(logins.add(self.repository, digest, account))
    }

    fn resolves_name(&self) -> bool {
        matches!(self.target, ResolveTarget::Manifest(_))
            && (self.caller.is_head || digest_of(self.target).is_none())
    }

    async fn failed_name(&self, facts: &ResolutionFacts) -> Option<ResolveError> {
        let (service, name) = (&self.service.0, (self.repository, self.target));
        if !matches!(facts.view, ClientView::Anonymous | ClientView::WithoutLogin)
            || self.resolves_name()
        {
            return None;
        }
        let error = service.failed_names.of(&self.upstream, name).await?;
        let needs_request = match self.upstream.status(None).health.opens_private() {
            PrivateOpening::Closed => false,
            // Listed content then opens only after its own request has failed.
            PrivateOpening::AfterFailedContent => true,
            // The refusal may be newer than the verdict, which would then open what the registry has just refused.
            PrivateOpening::AfterAnyFailure => matches!(error, ResolveError::NotPublic),
        };
        if needs_request && self.service.opens_in_outage(self.repository) {
            return None;
        }
        let is_held = service
            .resolver
            .is_linked(self.repository, digest_of(self.target)?)
            || matches!(error, ResolveError::Unavailable(_))
                && self
                    .in_time(service.resolver.last_known(
                        self.repository,
                        self.target,
                        FailureCause::Unreachable,
                    ))
                    .await
                    .flatten()
                    .is_some();
        (!is_held).then_some(error)
    }

    async fn record_name(&self, facts: &ResolutionFacts, resolved: &Resolved) {
        let (service, name) = (&self.service.0, (self.repository, self.target));
        let is_anonymous = matches!(self.kind, CallerKind::Anonymous | CallerKind::PublicOnly);
        let error = match resolved {
            _ if !is_anonymous || !self.upstream.clients_fall_back() => return,
            Resolved::Failed(ResolveError::Refused(refusal))
                if refusal.status == StatusCode::UNAUTHORIZED =>
            {
                // Public images are challenged too.
                if facts.view == ClientView::BeforeChallenge
                    && !self.service.is_known_private(self.repository)
                {
                    return;
                }
                Some(ResolveError::NotPublic)
            }
            Resolved::Failed(error) => Some(error.clone()),
            _ => None,
        };
        let is_public = || service.resolver.is_public(self.repository);
        service
            .failed_names
            .record(name, error.as_ref(), is_public)
            .await;
    }

    fn checker(&self) -> Option<&'a AccessChecker> {
        Some(&self.service.0.private.as_ref()?.checker)
    }

    /// Whether the request fetches a private image that a runtime has just resolved. containerd begins that without credentials.
    fn continues_private_pull(&self) -> bool {
        let (service, repository, target) = (&self.service.0, self.repository, self.target);
        digest_of(target).is_some()
            && self.checker().is_some()
            && service.private_heads.contains_key(repository)
            && !service.resolver.has_record(repository, target)
    }

    async fn facts(&self) -> ResolutionFacts {
        let (resolver, repository, target) =
            (&self.service.0.resolver, self.repository, self.target);
        let is_manifest = matches!(target, ResolveTarget::Manifest(_));
        let view = match self.kind {
            CallerKind::Anonymous if self.login().is_some() => ClientView::WithoutLogin,
            CallerKind::Anonymous
                if self.caller.is_head && is_manifest && self.checker().is_some()
                    || self.continues_private_pull() =>
            {
                ClientView::BeforeChallenge
            }
            CallerKind::Anonymous | CallerKind::PublicOnly => return ResolutionFacts::default(),
            CallerKind::WithCredentials | CallerKind::OfOpenRepository => ClientView::Credentials,
            CallerKind::Operator => ClientView::Operator,
        };
        let facts = ResolutionFacts {
            view,
            resolves_name: self.resolves_name(),
            is_tag: digest_of(target).is_none(),
            avoids_challenges: self.caller.avoids_challenges && view == ClientView::BeforeChallenge,
            is_known_private: true,
            ..ResolutionFacts::default()
        };
        if self.is_listed_as_private {
            return facts;
        }
        // The operator's orders follow a repository that has just turned public.
        let uses_memory = view != ClientView::Operator;
        let checker = self
            .checker()
            .filter(|_| uses_memory && view != ClientView::WithoutLogin);
        let status = self.status();
        ResolutionFacts {
            is_registry_silent: status.reach == RegistryReach::Hanging,
            may_send_passwords: self.caller.may_send_passwords,
            issues_tokens: self.caller.issues_tokens,
            is_same_for_all: self.upstream.is_same_for_all(),
            confirms_stale: self.upstream.callers_confirm_stale() && uses_memory,
            expects_challenge: status.missing_host != Some(MissingHost::TokenService)
                && (self.upstream.usually_challenges()
                    || self.upstream.challenges(&repository.name).await),
            keeps_removed: !self.upstream.keep_removed().is_zero(),
            has_public_record: resolver.has_record(repository, target),
            is_cached_tag: uses_memory && resolver.is_cached_tag(repository, target).await,
            is_known_private: uses_memory && self.service.is_known_private(repository)
                || view == ClientView::Credentials && self.continues_private_pull(),
            // The way that a request takes shows in its refusal, which must not tell a client without credentials what is held.
            has_private_record: (facts.is_tag || view == ClientView::Credentials)
                && checker.is_some_and(|checker| checker.knows(repository, target)),
            private_digest: checker.and_then(|checker| checker.tagged(repository, target)),
            ..facts
        }
    }

    async fn shared_answer(&self, facts: ResolutionFacts, purpose: LookupPurpose) -> SharedAnswer {
        let (resolver, repository, target) =
            (&self.service.0.resolver, self.repository, self.target);

        // The client's own `GET` has been answered, or a `HEAD` tells as much.
        let is_get = !self.caller.is_head
            && purpose == LookupPurpose::InPlaceOfOwn
            && !self.upstream.head_proves_access();
        let reads_tag = is_get && facts.resolves_name;
        let asker = if purpose == LookupPurpose::Recheck
            || facts.view == ClientView::Credentials && !reads_tag
        {
            Asker::ClientWithOwnRequest
        } else if is_get {
            Asker::ClientWithGet
        } else {
            Asker::Client
        };
        let budget = &self.caller.budget;
        let answer = async {
            if purpose == LookupPurpose::Recheck
                || facts.view == ClientView::Operator && facts.resolves_name
            {
                resolver
                    .look_up_now(repository, target, asker, budget)
                    .await
            } else if facts.view == ClientView::WithoutLogin && self.retries_refused_name() {
                // This node would check the owner's refusal again anyway.
                resolver
                    .look_up_alone(repository, target, asker, budget)
                    .await
            } else {
                resolver.look_up(repository, target, asker, budget).await
            }
        };
        let began_at = Instant::now();
        let left = self.deadline().saturating_duration_since(began_at);
        // Leaves time for the client's own request, or for its manifest.
        let reserved = if facts.view == ClientView::Credentials {
            left - (left * 3 / 4).min(MAX_LOOKUP_BEFORE_OWN)
        } else {
            Default::default()
        };
        let stands_for_own = purpose == LookupPurpose::InPlaceOfOwn
            && !matches!(facts.view, ClientView::Credentials | ClientView::Operator);
        if stands_for_own {
            self.progress.set(OwnRequest::SigningIn);
        }
        let answer = timeout_at(self.deadline() - reserved, answer).await;
        let answer = match answer {
            Ok(answer) => answer,
            Err(_) => Box::pin(self.held_at_deadline())
                .await
                .unwrap_or(FailureCause::Pending.into()),
        };
        if stands_for_own {
            self.progress.set(match answer.failure() {
                // The look-up may have waited for another node, a queue or a token, and not for the content.
                Some(FailureCause::TimedOut) => OwnRequest::SigningIn,
                Some(cause) => OwnRequest::Failed(cause),
                None => OwnRequest::NotSent,
            });
        }
        if matches!(&answer, LookupAnswer::Refused(refusal) if refusal.kind == RefusalKind::Repository)
        {
            self.service.remember_private(repository, self.kind).await;
        }
        let was_challenged =
            facts.view != ClientView::Anonymous && self.upstream.challenges(&repository.name).await;
        // A record does not tell how its answer was got.
        let needed_token = facts.view == ClientView::BeforeChallenge
            && digest_of(target).is_none()
            && self.upstream.tag_ttl().is_zero()
            && matches!(&answer, LookupAnswer::Found(found)
                if !found.unchallenged && !found.stale && u128::from(found.age_ms) <= began_at.elapsed().as_millis() + 1);
        if needed_token && facts.issues_tokens && !facts.is_same_for_all {
            self.upstream.expect_token_challenge(&repository.name).await;
        }
        SharedAnswer {
            answer,
            was_challenged,
            needed_token,
            lacks_token_service: facts.view == ClientView::BeforeChallenge
                && self.status().missing_host == Some(MissingHost::TokenService),
        }
    }

    /// Whether the name has just been refused, at a registry that answers this very node.
    fn retries_refused_name(&self) -> bool {
        let refused_ms = self
            .service
            .0
            .resolver
            .withdrawn_at(self.repository, Some(self.target));
        let age = refused_ms.map(|ms| Duration::from_millis(now_ms().saturating_sub(ms)));
        let is_recent = |age: Option<Duration>| age.is_some_and(|age| age < RETRIED_WITHIN);
        self.caller.is_head
            && self.resolves_name()
            && is_recent(age)
            && is_recent(self.status().responded_at.map(|at| at.elapsed()))
    }

    /// The client's time may be shorter than the registry's.
    async fn held_at_deadline(&self) -> Option<LookupAnswer> {
        if !self.is_silent() {
            return None;
        }
        let last_known = self.service.0.resolver.last_known(
            self.repository,
            self.target,
            FailureCause::TimedOut,
        );
        let found = timeout(LAST_KNOWN_WAIT, last_known).await.ok()??;
        Some(LookupAnswer::Found(PublicContent {
            stale: true,
            outage: Some(FailureCause::TimedOut),
            ..found
        }))
    }

    /// The client's `Authorization` header for the registry.
    async fn credential(&self) -> LoginOutcome {
        let Some(login) = self.login() else {
            return Ok(self.caller.headers.get(header::AUTHORIZATION).cloned());
        };
        let (logins, client) = (self.service.logins(), (self.repository, login));
        logins
            .authorization(
                &self.upstream,
                client,
                self.resolves_name(),
                &self.caller.budget.with_own_signal(),
            )
            .await
    }

    /// Signs in. A slow sign-in of one account is no outage, so it is overdue only if the registry or its token service does not
    /// answer anonymous requests either.
    async fn sign_in(&self, budget: &RequestBudget) -> LoginOutcome {
        let status = self.status();
        let is_known_silent = digest_of(self.target).is_some() && status.is_silent;
        let watch_registry = async {
            if !is_known_silent && status.reach != RegistryReach::Hanging {
                sleep(PING_AFTER).await;
            }
            let mut ping = self.forward_watched(self.head());
            if ping.in_time().await.is_none()
                || self.status().is_cut_off()
                || self.token_service_fails().await
            {
                budget.report_overdue();
            }
            std::future::pending().await
        };
        let outcome = tokio::select! {
            biased;
            outcome = Box::pin(self.credential()) => outcome,
            never = watch_registry => never,
        };
        match outcome {
            Err(LoginFailure::Slow) if is_known_silent => {
                Err(LoginFailure::Registry(FailureCause::TimedOut))
            }
            outcome => outcome,
        }
    }

    fn forward_watched(
        &self,
        request: RegistryRequest,
    ) -> Watched<'_, Result<ForwardedResponse, UpstreamError>> {
        Watched::new(&self.caller.budget, |budget| async move {
            self.upstream.within(&budget).forward(request).await
        })
    }

    /// A `HEAD` of the target without credentials.
    fn head(&self) -> RegistryRequest {
        RegistryRequest::get(&self.repository.name, self.target.into()).head()
    }

    /// Whether the repository's last request has got no answer. Only then does the end of the client's time show an outage.
    fn is_silent(&self) -> bool {
        self.status().is_silent
    }

    /// The request under which the client may have grants. It costs no sign-in.
    async fn last_request(&self) -> Option<AccessRequest> {
        let credential = match self.login() {
            Some(login) => self.service.logins().last(self.repository, login).await?,
            None if self.uses_operators_account() => {
                self.upstream
                    .last_operator_header(&self.repository.name)
                    .await?
            }
            None => self.caller.headers.get(header::AUTHORIZATION)?.clone(),
        };
        self.may_send(&credential)
            .then(|| self.request(Some(credential)))
    }

    fn may_send(&self, credential: &HeaderValue) -> bool {
        !is_basic(credential) || self.caller.may_send_passwords || self.uses_operators_account()
    }

    fn request(&self, credential: Option<HeaderValue>) -> AccessRequest {
        let mut headers = self.caller.headers.clone();
        if self.uses_operators_account() {
            headers.insert(header::ACCEPT, HeaderValue::from_static(MANIFEST_TYPES));
        }
        if let Some(credential) = credential {
            headers.insert(header::AUTHORIZATION, credential);
        }
        AccessRequest {
            repository: self.repository.clone(),
            target: self.target.clone(),
            headers,
            is_head: self.caller.is_head,
        }
    }

    async fn known_challenge(&self) -> Option<UpstreamRefusal> {
        match self.upstream.last_challenge(&self.repository.name).await {
            Some((challenge, demands_token)) => (demands_token
                && (self.caller.issues_tokens || challenge.demands_token()))
            .then_some(challenge),
            // A failure of the token service ends the memory of its challenge, and the client may have a grant.
            None => (self.caller.issues_tokens
                && self.service.logins().has_any(self.repository)
                && self.checker()?.knows(self.repository, self.target))
            .then(|| UpstreamRefusal::of_status(StatusCode::UNAUTHORIZED)),
        }
    }

    async fn own_reply(&self, budget: RequestBudget) -> OwnReply {
        self.progress.set(OwnRequest::SigningIn);
        let reply = self.send_own(budget).await;
        self.progress.set(match &reply {
            OwnReply::Answer(OwnAnswer::Granted(_) | OwnAnswer::Undescribed) => OwnRequest::Granted,
            OwnReply::Answer(OwnAnswer::Refused(_)) => OwnRequest::Refused,
            OwnReply::Answer(OwnAnswer::Outage(cause)) => OwnRequest::Failed(*cause),
            OwnReply::NoCredentials(_) => OwnRequest::NotSent,
            OwnReply::KnownChallenge(_) | OwnReply::LoginFailed(_) => OwnRequest::SigningIn,
        });
        reply
    }

    async fn send_own(&self, budget: RequestBudget) -> OwnReply {
        if self.kind == CallerKind::Anonymous
            && self.login().is_none()
            && let Some(challenge) = self.known_challenge().await
        {
            return OwnReply::KnownChallenge(challenge);
        }
        let credential = match self.sign_in(&budget).await {
            Ok(credential) => credential,
            Err(failure) => return OwnReply::LoginFailed(failure),
        };
        let Some(checker) = self.checker() else {
            return OwnReply::NoCredentials(None);
        };
        let budget = &budget;
        let send = |credential: Option<HeaderValue>| async move {
            self.progress.set(OwnRequest::Sent);
            let answer = self.in_time(async {
                match checker.ask(self.request(credential.clone()), budget).await {
                    OwnAnswer::Refused(refusal) if self.is_of_gateway(&refusal).await => {
                        OwnAnswer::Outage(FailureCause::NO_ROUTE)
                    }
                    answer => answer,
                }
            });
            let answer = answer.await;
            if let Some(login) = self.login()
                && let Some(evidence) = answer.as_ref().and_then(|it| self.evidence_of(it))
            {
                let logins = self.service.logins();
                logins
                    .record_answer(self.repository, login, credential, evidence)
                    .await;
            }
            let late = if self.is_silent() {
                FailureCause::TimedOut
            } else {
                FailureCause::Pending
            };
            OwnReply::Answer(answer.unwrap_or(OwnAnswer::Outage(late)))
        };
        if self.uses_operators_account() {
            let upstream = self.upstream.within(budget);
            let sent = upstream.as_operator(&self.repository.name, self.deadline(), |header| {
                send(Some(header))
            });
            return match Box::pin(sent).await {
                Ok(reply) => reply.unwrap_or(OwnReply::NoCredentials(None)),
                Err(error) => OwnReply::NoCredentials(Some(ResolveError::Unavailable(
                    error.failure_cause().with_detail(with_causes(&error)),
                ))),
            };
        }
        match credential {
            Some(credential) if !self.may_send(&credential) => {
                OwnReply::NoCredentials(Some(ResolveError::AccessUnknown(None)))
            }
            // The registry demands no credential that this client has.
            None if self.has_followed_challenge() => OwnReply::NoCredentials(None),
            credential => send(credential).await,
        }
    }

    fn evidence_of(&self, answer: &OwnAnswer) -> Option<LoginEvidence> {
        Some(match answer {
            OwnAnswer::Granted(_) if self.caller.is_head => LoginEvidence::Answered,
            OwnAnswer::Granted(_) => LoginEvidence::Read,
            // Clients ask for signatures and tags that do not exist.
            OwnAnswer::Refused(refusal)
                if refusal.status != StatusCode::UNAUTHORIZED
                    && !self.checker()?.knows(self.repository, self.target) =>
            {
                LoginEvidence::Answered
            }
            OwnAnswer::Refused(_) => LoginEvidence::Revoked,
            OwnAnswer::Undescribed | OwnAnswer::Outage(_) => return None,
        })
    }

    async fn is_of_gateway(&self, refusal: &UpstreamRefusal) -> bool {
        // The check of access has already done that for a digest.
        if !refusal.is_not_found() || digest_of(self.target).is_some() {
            return false;
        }
        // The refusal would withdraw a listed name on the nodes that hold it.
        if self.service.opens_in_outage(self.repository) {
            return self.upstream.check_route().boxed().await.is_err();
        }
        let resolver = &self.service.0.resolver;
        resolver
            .is_unrouted(self.repository, self.target)
            .boxed()
            .await
    }

    /// Boxed, since few requests take these steps.
    async fn in_time<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        timeout_at(self.deadline(), Box::pin(step)).await.ok()
    }
}

impl AnswerSources for ResolveCall<'_> {
    fn look_up(
        &self,
        facts: &ResolutionFacts,
        purpose: LookupPurpose,
    ) -> BoxFuture<'_, SharedAnswer> {
        Box::pin(self.shared_answer(*facts, purpose))
    }

    fn ask(&self, budget: RequestBudget) -> BoxFuture<'_, OwnReply> {
        Box::pin(self.own_reply(budget))
    }

    fn grant(&self) -> BoxFuture<'_, Option<Box<GrantedContent>>> {
        Box::pin(async {
            let is_public = |repository: &Repository| self.service.0.resolver.is_public(repository);
            let checker = self.checker()?;
            if let Some(granted) = checker.in_outage(self.last_request().await?, is_public) {
                return Some(granted);
            }
            let reader = self
                .service
                .logins()
                .last_reader(self.repository, self.login()?)
                .await?;
            self.may_send(&reader).then_some(())?;
            checker.in_outage(self.request(Some(reader)), is_public)
        })
    }

    fn token_service_fails(&self) -> BoxFuture<'_, bool> {
        let check = || async {
            let is_tag = digest_of(self.target).is_none();
            let checked = self
                .upstream
                .check_token_service(&self.repository.name, is_tag);
            // The end of the client's time says nothing about the service.
            let Some(Err(error)) = self.in_time(checked).await else {
                return false;
            };
            tracing::warn!(source = %self.repository, error = %with_causes(&error), "the registry's token service does not answer");
            true
        };
        Box::pin(async move { *self.token_service_fails.get_or_init(check).await })
    }

    fn anonymous_request_fails(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let mut head = self.forward_watched(self.head().anonymous());
            match self.in_time(head.in_time()).await {
                Some(Some(Err(error))) => {
                    !error.is_about_credentials() && error.failure_cause() != FailureCause::Pending
                }
                Some(None) => true,
                Some(Some(Ok(_))) | None => false,
            }
        })
    }

    /// Some caches send no byte of a layer before they have all of it. A client waits for that if it has the headers.
    fn unchecked_blob(&self) -> BoxFuture<'_, Option<Resolved>> {
        Box::pin(async {
            let ResolveTarget::Blob(digest) = *self.target else {
                return None;
            };
            if self.caller.is_head || self.kind == CallerKind::Operator {
                return None;
            }
            let request = self.last_request().await?;
            let size = self.checker()?.expected_size(&request, digest).await?;
            Some(Resolved::Unchecked(Box::new(request), size))
        })
    }

    fn health(&self) -> BoxFuture<'_, RegistryHealth> {
        let health = self.in_time(self.service.0.resolver.health(self.repository));
        Box::pin(health.map(|it| it.unwrap_or(RegistryHealth::Healthy)))
    }

    fn withdraw(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.service.0.resolver.withdraw_unless_sent(
            self.repository,
            self.target,
            self.began_at,
        ))
    }
}
