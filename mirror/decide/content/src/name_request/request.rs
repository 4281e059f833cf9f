//! Sends the registry a client's request: as the cluster's anonymous look-up, or with the client's
//! own credentials.
//!
//! A challenge is repeated from memory for up to an hour. If the repository turns public in that
//! time, a runtime still sends its account, and so shares that account's outages. Checking for that
//! would double the requests to a failing registry.

use std::time::Duration;

use darner_mirror_name_lookup::access::checker::{AccessRequest, GrantedContent, OwnAnswer};
use darner_mirror_name_lookup::access::grants::GrantKey;
use darner_mirror_name_lookup::access::is_basic;
use darner_mirror_name_lookup::access::logins::LoginOutcome;
use darner_mirror_name_lookup::names::{Asker, LookupAnswer, RefusalKind};
use darner_mirror_upstream::{
    CacheTurn, LoginFailure, MANIFEST_TYPES, MissingHost, UpstreamRefusal,
};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto::timeouts;
use darner_service::clock::now_ms;
use darner_service::telemetry::with_causes;
use futures_util::FutureExt as _;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use tokio::time::{Instant, timeout, timeout_at};

use super::RegistryFailure;
use super::call::ResolveCall;
use super::view::{ClientView, SharedAnswer};
use crate::{CallerKind, ResolutionReason, ResolveError};

/// Also for a client that would wait for minutes: its own request may be answered at once.
const MAX_LOOKUP_BEFORE_OWN: Duration = Duration::from_secs(8);
/// The kubelet repeats a failed pull within this time at first.
const RETRIED_WITHIN: Duration = Duration::from_secs(60);
/// Stands for the operator's credentials, whose tokens change.
const OPERATORS_ACCOUNT: GrantKey = GrantKey([0xff; 32]);

#[derive(Debug)]
pub(super) enum RegistryResponse {
    /// The anonymous look-up stands for the client. The error says why there is no other answer,
    /// and takes the place of a refusal.
    Anonymous(Option<ResolveError>),
    Challenge(UpstreamRefusal, ResolutionReason),
    Granted(Box<GrantedContent>),
    Undescribed,
    /// The client's own request, or its login.
    Refused(UpstreamRefusal),
    /// The registry is slow to answer the check of a blob that a manifest lists with this size.
    Unchecked(Box<AccessRequest>, u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LookupPurpose {
    InPlaceOfOwn,
    BesideOwn,
    /// The client was refused, so no record counts as fresh.
    Recheck,
}

impl ResolveCall<'_> {
    /// Waits as long as the registry takes.
    pub(super) async fn ask_registry(&self) -> Result<RegistryResponse, RegistryFailure> {
        if self.facts.looks_up_first() {
            let shared = self
                .look_up(LookupPurpose::InPlaceOfOwn, self.end_of_first_lookup())
                .await;
            if self.facts.stands_for_client(shared) {
                return Ok(RegistryResponse::Anonymous(None));
            }
            if shared.needed_token {
                let challenge = UpstreamRefusal::of_status(StatusCode::UNAUTHORIZED);
                return Ok(RegistryResponse::Challenge(
                    challenge,
                    ResolutionReason::ChallengeOfOwner,
                ));
            }
        }
        let is_runtime = self.facts.view == ClientView::BeforeChallenge;
        let response = match self.send_own_request().boxed().await? {
            RegistryResponse::Refused(refusal) if is_runtime && refusal.demands_token() => {
                RegistryResponse::Challenge(refusal, ResolutionReason::ChallengeOfRegistry)
            }
            RegistryResponse::Refused(refusal) if is_runtime && self.cannot_follow(&refusal) => {
                RegistryResponse::Anonymous(Some(ResolveError::Refused(refusal)))
            }
            RegistryResponse::Undescribed if is_runtime => RegistryResponse::Anonymous(None),
            response => response,
        };
        match &response {
            RegistryResponse::Anonymous(_) => drop(
                self.look_up(LookupPurpose::BesideOwn, self.budget.deadline())
                    .await,
            ),
            RegistryResponse::Challenge(challenge, _) => {
                self.check_challenge(challenge).boxed().await?
            }
            _ => {}
        }
        Ok(response)
    }

    /// Leaves time for the request with the client's credentials.
    fn end_of_first_lookup(&self) -> Instant {
        let left = self
            .caller
            .budget
            .deadline()
            .saturating_duration_since(self.began_at);
        match self.facts.view {
            ClientView::Credentials => Instant::now() + (left * 3 / 4).min(MAX_LOOKUP_BEFORE_OWN),
            _ => self.budget.deadline(),
        }
    }

    /// The cluster's anonymous answer, or `Pending` at `deadline`.
    pub(super) async fn look_up(&self, purpose: LookupPurpose, deadline: Instant) -> &SharedAnswer {
        self.shared
            .get_or_init(|| self.run_lookup(purpose, deadline).boxed())
            .await
    }

    async fn run_lookup(&self, purpose: LookupPurpose, deadline: Instant) -> SharedAnswer {
        let (resolver, repository, target) =
            (&self.service.0.resolver, self.repository, self.target);
        let (facts, budget, began_at) = (&self.facts, &self.budget, Instant::now());
        // Otherwise the client's own `GET` has been answered, or a `HEAD` tells as much.
        let is_get = !self.caller.is_head
            && purpose == LookupPurpose::InPlaceOfOwn
            && !self.upstream.head_proves_access();
        let asker = if purpose == LookupPurpose::Recheck
            || facts.view == ClientView::Credentials && !(is_get && facts.resolves_name)
        {
            Asker::ClientWithOwnRequest
        } else if is_get {
            Asker::ClientWithGet
        } else {
            Asker::Client
        };
        let answer = if purpose == LookupPurpose::Recheck
            || facts.view == ClientView::Operator && facts.resolves_name
        {
            resolver.look_up_now(repository, target, asker, budget)
        } else if facts.view == ClientView::WithoutLogin && self.retries_refused_name() {
            // This node would check the owner's refusal again anyway.
            resolver.look_up_alone(repository, target, asker, budget)
        } else {
            resolver.look_up(repository, target, asker, budget)
        };
        let answer = timeout_at(deadline, answer)
            .await
            .unwrap_or(FailureCause::Pending.into());
        if matches!(&answer, LookupAnswer::Refused(refusal) if refusal.kind == RefusalKind::Repository)
        {
            self.remember_private(repository).await;
        }
        let is_runtime = facts.view == ClientView::BeforeChallenge;
        let was_challenged =
            facts.view != ClientView::Anonymous && self.upstream.challenges(&repository.name).await;
        // A record does not tell how its answer was got.
        let is_fresh = |age_ms| u128::from(age_ms) <= began_at.elapsed().as_millis() + 1;
        let was_just_challenged = matches!(
            &answer,
            LookupAnswer::Found(found) if !found.unchallenged && is_fresh(found.age_ms)
        );
        let is_uncached_tag = self.is_tag() && self.upstream.tag_ttl().is_zero();
        let needed_token =
            is_runtime && facts.issues_tokens && is_uncached_tag && was_just_challenged;
        if needed_token && !facts.is_same_for_all {
            self.upstream.expect_token_challenge(&repository.name).await;
        }
        let lacks_token_service =
            is_runtime && self.status().missing_host == Some(MissingHost::TokenService);
        SharedAnswer {
            answer,
            was_challenged,
            needed_token,
            lacks_token_service,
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
            && self.facts.resolves_name
            && is_recent(age)
            && is_recent(self.status().responded_at.map(|at| at.elapsed()))
    }

    async fn send_own_request(&self) -> Result<RegistryResponse, RegistryFailure> {
        if self.kind == CallerKind::Anonymous
            && self.login().is_none()
            && let Some(challenge) = self.known_challenge().await
        {
            return Ok(RegistryResponse::Challenge(
                challenge,
                ResolutionReason::ChallengeRemembered,
            ));
        }
        let credential = match self.sign_in().await {
            Ok(credential) => credential,
            Err(LoginFailure::Refused(status)) => {
                return Ok(RegistryResponse::Refused(UpstreamRefusal::of_status(
                    status,
                )));
            }
            Err(LoginFailure::Slow) => {
                return Err(RegistryFailure::new(FailureCause::Pending, false));
            }
            Err(LoginFailure::Registry(cause) | LoginFailure::TokenService(cause)) => {
                return Err(RegistryFailure::new(cause, false));
            }
        };
        let Some(checker) = self.checker() else {
            return Ok(RegistryResponse::Anonymous(None));
        };
        let send = |credential| async move {
            let request = self.access_request(credential);
            self.sent.get_or_init(|| request.clone());
            match checker.ask(request, &self.budget).await {
                OwnAnswer::Granted(granted) => Ok(RegistryResponse::Granted(granted)),
                OwnAnswer::Undescribed => Ok(RegistryResponse::Undescribed),
                OwnAnswer::Refused(refusal) => Ok(RegistryResponse::Refused(refusal)),
                OwnAnswer::Outage(cause) => Err(RegistryFailure::new(cause, true)),
            }
        };
        if self.uses_operators_account() {
            if !self.is_tag()
                && let Some(granted) = self.ask_caches(CacheTurn::BeforeRegistry).boxed().await
            {
                return Ok(RegistryResponse::Granted(granted));
            }
            let sent = self.upstream.as_operator(
                &self.repository.name,
                self.budget.deadline(),
                |header| send(Some(header)),
            );
            return match Box::pin(sent).await {
                Ok(response) => response.unwrap_or(Ok(RegistryResponse::Anonymous(None))),
                Err(error) if error.failure_cause().outage().is_some() => {
                    Err(RegistryFailure::new(
                        error.failure_cause().with_detail(with_causes(&error)),
                        false,
                    ))
                }
                Err(error) => {
                    let error = ResolveError::Unavailable(
                        error.failure_cause().with_detail(with_causes(&error)),
                    );
                    Ok(RegistryResponse::Anonymous(Some(error)))
                }
            };
        }
        match credential {
            Some(credential) if !self.may_send(&credential) => Ok(RegistryResponse::Anonymous(
                Some(ResolveError::AccessUnknown(None)),
            )),
            // The registry demands no credential that this client has.
            None if self.has_followed_challenge() => Ok(RegistryResponse::Anonymous(None)),
            credential => send(credential).await,
        }
    }

    /// The client's `Authorization` header for the registry. A slow login costs the layers of a
    /// pull one wait together.
    async fn sign_in(&self) -> LoginOutcome {
        let Some(login) = self.login() else {
            return Ok(self.caller.headers.get(header::AUTHORIZATION).cloned());
        };
        let budget = if self.facts.resolves_name {
            &self.budget
        } else {
            &self.caller.budget
        };
        self.service
            .logins()
            .authorization(
                &self.upstream,
                (self.repository, login),
                self.facts.resolves_name,
                budget,
            )
            .await
    }

    pub(super) fn may_send(&self, credential: &HeaderValue) -> bool {
        !is_basic(credential) || self.caller.may_send_passwords || self.uses_operators_account()
    }

    /// Without `credential` it serves only to look up the client's grants.
    pub(super) fn access_request(&self, credential: Option<HeaderValue>) -> AccessRequest {
        let (mut headers, mut account) = (
            self.caller.headers.clone(),
            self.login().map(|it| it.fingerprint()),
        );
        if self.uses_operators_account() {
            headers.insert(header::ACCEPT, HeaderValue::from_static(MANIFEST_TYPES));
            account = Some(OPERATORS_ACCOUNT);
        }
        if account.is_some() {
            headers.remove(header::AUTHORIZATION);
        }
        if let Some(credential) = credential {
            headers.insert(header::AUTHORIZATION, credential);
        }
        AccessRequest {
            repository: self.repository.clone(),
            target: self.target.clone(),
            headers,
            is_head: self.caller.is_head,
            account,
        }
    }

    async fn known_challenge(&self) -> Option<UpstreamRefusal> {
        match self.upstream.last_challenge(&self.repository.name).await {
            Some((challenge, demands_token)) => (demands_token
                && (self.caller.issues_tokens || challenge.demands_token()))
            .then_some(challenge),
            // A failure of the token service ends the memory of its challenge, and the client may
            // have a grant.
            None => (self.caller.issues_tokens
                && self.service.logins().has_any(self.repository)
                && self.checker()?.knows(self.repository, self.target))
            .then(|| UpstreamRefusal::of_status(StatusCode::UNAUTHORIZED)),
        }
    }

    /// Whether it is a 401 without a challenge that this client may be given.
    fn cannot_follow(&self, refusal: &UpstreamRefusal) -> bool {
        let may_log_in = self.caller.may_send_passwords && refusal.challenges.iter().any(is_basic);
        refusal.status == StatusCode::UNAUTHORIZED && !may_log_in
    }

    /// Fails if the challenge would lead the client into a failure where the mirror cannot help: at
    /// the registry's token service, or at one that it cannot reach.
    async fn check_challenge(&self, challenge: &UpstreamRefusal) -> Result<(), RegistryFailure> {
        let failed = |cause| RegistryFailure {
            refusal: Some(challenge.clone()),
            ..RegistryFailure::new(cause, false)
        };
        let (shared, name) = (self.shared.get(), &self.repository.name);
        if let Some(shared) =
            shared.filter(|it| self.facts.avoids_challenges || it.lacks_token_service)
            && let Some(cause) = shared.answer.failure()
        {
            return Err(failed(cause));
        }
        let may_be_public = self.facts.may_be_public()
            && !shared.is_some_and(|it| matches!(it.answer, LookupAnswer::Refused(_)));
        if !self.facts.issues_tokens && (may_be_public || self.is_listed()) {
            let checked = self.upstream.check_token_service(name).await;
            return checked.map_err(|error| failed(error.failure_cause()));
        }
        let headers: HeaderMap = challenge
            .challenges
            .iter()
            .map(|it| (header::WWW_AUTHENTICATE, it.clone()))
            .collect();
        // A client with a login must get its challenge, so this wait is short.
        let leaves_token = timeout(
            timeouts::PROBE_AFTER_WAIT,
            self.upstream.leaves_token_to_client(name, &headers),
        );
        if self.is_listed() && leaves_token.await.unwrap_or(true) {
            return Err(failed(FailureCause::Unreachable));
        }
        Ok(())
    }

    /// Some caches send no byte of a layer before they have all of it. A client waits for that if
    /// it has the headers.
    pub(super) async fn unchecked_blob(&self) -> Option<(Box<AccessRequest>, u64)> {
        let ResolveTarget::Blob(digest) = *self.target else {
            return None;
        };
        let request = self
            .sent
            .get()
            .filter(|_| !self.caller.is_head && self.kind != CallerKind::Operator)?;
        let size = self.checker()?.expected_size(request, digest).await?;
        Some((Box::new(request.clone()), size))
    }
}
