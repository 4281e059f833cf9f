//! Gets the answers that a [`Resolution`] needs, until it has decided.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_upstream::{LoginFailure, MANIFEST_TYPES, Upstream};
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto::timeouts;
use darner_service::telemetry::with_causes;
use futures_util::FutureExt as _;
use futures_util::future::ready;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::resolution::{
    ClientView, Need, OwnReply, Resolution, ResolutionFacts, Resolved, SharedAnswer,
};
use super::{Caller, CallerKind, ContentService, ResolveError};
use crate::content::access::checker::{AccessChecker, AccessRequest, GrantedContent};
use crate::content::access::is_basic;
use crate::content::access::logins::{ClientLogin, LoginOutcome};
use crate::content::access::renewal::{RenewingAccount, WaitingLogin};
use crate::content::names::{Asker, LookupAnswer, RefusalKind, digest_of};

/// When a sign-in has taken this long, a ping shows whether the registry as a whole is silent.
const PING_AFTER: Duration = Duration::from_secs(1);

/// One request that is being resolved.
pub(super) struct ResolveCall<'a> {
    service: &'a ContentService,
    pub(super) upstream: Upstream,
    pub(super) repository: &'a Repository,
    pub(super) target: &'a ResolveTarget,
    /// What the caller counts as.
    pub(super) kind: CallerKind,
    pub(super) caller: Caller,
    signed_in: OnceCell<LoginOutcome>,
    /// A manifest that lists the target is private, so the target goes to the same store.
    is_listed_as_private: bool,
}

pub(super) enum CallOutcome {
    Resolved(Resolved),
    /// The registry is slow to answer the check of a blob that a manifest lists with this size.
    Unchecked(Box<AccessRequest>, u64),
}

impl<'a> ResolveCall<'a> {
    pub(super) fn new(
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
            upstream,
            repository,
            target,
            kind: caller.kind,
            caller,
            signed_in: OnceCell::new(),
            is_listed_as_private,
        })
    }

    pub(super) async fn run(&self) -> CallOutcome {
        let began_at = Instant::now();
        let facts = self.facts().await;
        let mut resolution = Resolution {
            failed_name: self.failed_name(&facts).await,
            facts,
            ..Resolution::default()
        };
        // The client's own request, and when it was sent, if it is slow.
        let mut slow = None;
        let resolved = loop {
            let (resolver, repository, target) =
                (&self.service.0.resolver, self.repository, self.target);
            let need = match resolution.decide() {
                Ok(resolved) => break resolved,
                Err(need) => need,
            };
            match need {
                Need::LookUp | Need::Recheck => {
                    resolution.shared = Some(self.look_up(&resolution, need).await)
                }
                Need::LastKnown => {
                    resolution.last_known = Some(
                        self.in_time(resolver.last_known(repository, target))
                            .await
                            .flatten(),
                    )
                }
                Need::TokenService => {
                    resolution.token_service_works =
                        Some(Box::pin(self.token_service_works()).await)
                }
                Need::Grant => resolution.grant = Some(self.in_time(self.grant()).await.flatten()),
                Need::Own => {
                    let (mut own, sent_at) = (self.ask().boxed(), Instant::now());
                    let slow_at = Box::pin(self.wait_for_sign_in()).await;
                    let reply = timeout_at(self.caller.deadline.min(slow_at), &mut own).await;
                    // The sign-in has left the request too little time to show an outage.
                    if reply.is_err() && self.login().is_some() && self.caller.deadline < slow_at {
                        resolution.own = Some(OwnReply::LoginFailed(LoginFailure::Slow));
                        continue;
                    }
                    slow = reply.is_err().then_some((own, sent_at));
                    resolution.own = Some(reply.unwrap_or(OwnReply::Slow));
                    if slow.is_some() && matches!(target, ResolveTarget::Manifest(_)) {
                        self.upstream.record_abandoned(sent_at);
                    }
                }
                Need::LateOwn => {
                    if let Some(unchecked) = Box::pin(self.unchecked_blob()).await {
                        return unchecked;
                    }
                    let reply = match &mut slow {
                        Some((own, _)) => timeout_at(self.caller.deadline, own).await.ok(),
                        None => None,
                    };
                    resolution.late_own = Some(reply.unwrap_or(OwnReply::Slow));
                }
            }
        };
        slow.inspect(|(_, sent_at)| self.upstream.record_abandoned(*sent_at));
        if resolution.contradicts_record() {
            let resolver = &self.service.0.resolver;
            Box::pin(resolver.withdraw_unless_sent(self.repository, self.target, began_at)).await;
        }
        if resolution.failed_name.is_none() {
            self.record_name(&facts, &resolved).await;
        }
        // The pull has begun, so it outlasts the outage.
        if matches!(resolved, Resolved::Failed(ResolveError::AccessUnknown(_)))
            && self.upstream.is_cut_off()
            && let Some(unchecked) = Box::pin(self.unchecked_blob()).await
        {
            return unchecked;
        }
        CallOutcome::Resolved(resolved)
    }

    /// Whether the client has sent a token or a password, and this attempt uses it.
    pub(super) fn has_followed_challenge(&self) -> bool {
        self.kind == CallerKind::WithCredentials || self.login().is_some()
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
    pub(super) fn waiting_login(&self, digest: Digest) -> Option<Arc<WaitingLogin>> {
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
        (!service
            .resolver
            .is_linked(self.repository, digest_of(self.target)?))
        .then_some(error)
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
            is_unreachable: self.upstream.is_unreachable(),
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
        ResolutionFacts {
            may_send_passwords: self.caller.may_send_passwords,
            issues_tokens: self.caller.issues_tokens,
            is_same_for_all: self.upstream.is_same_for_all(),
            confirms_stale: self.upstream.callers_confirm_stale() && uses_memory,
            expects_challenge: !self.upstream.lacks_token_service()
                && (self.upstream.usually_challenges()
                    || self.upstream.challenges(&repository.name).await),
            keeps_removed: !self.upstream.keep_removed().is_zero(),
            has_public_record: resolver.has_record(repository, target),
            is_cached_tag: uses_memory && resolver.is_cached_tag(repository, target).await,
            is_known_private: uses_memory && self.service.is_known_private(repository)
                || view == ClientView::Credentials && self.continues_private_pull(),
            has_private_record: checker.is_some_and(|checker| checker.knows(repository, target)),
            private_digest: checker.and_then(|checker| checker.tagged(repository, target)),
            ..facts
        }
    }

    async fn look_up(&self, resolution: &Resolution, need: Need) -> SharedAnswer {
        let (resolver, repository, target) =
            (&self.service.0.resolver, self.repository, self.target);
        let facts = &resolution.facts;
        // The client's own `GET` has been answered, or a `HEAD` tells as much.
        let is_get =
            !self.caller.is_head && resolution.own.is_none() && !self.upstream.head_proves_access();
        let reads_tag = is_get && facts.resolves_name;
        let asker = if need == Need::Recheck || facts.view == ClientView::Credentials && !reads_tag
        {
            Asker::ClientWithOwnRequest
        } else if is_get {
            Asker::ClientWithGet
        } else {
            Asker::Client
        };
        let answer = async {
            if need == Need::Recheck || facts.view == ClientView::Operator && facts.resolves_name {
                Box::pin(resolver.look_up_now(repository, target, asker)).await
            } else if facts.view == ClientView::WithoutLogin && self.is_head_of_refused_name().await
            {
                // This node would check the owner's refusal again anyway.
                Box::pin(resolver.look_up_alone(repository, target, asker)).await
            } else {
                resolver.look_up(repository, target, asker).await
            }
        };
        let began_at = Instant::now();
        let left = self.caller.deadline.saturating_duration_since(began_at);
        // Leaves time for the client's own request, or for its manifest.
        let reserved = if facts.view == ClientView::Credentials {
            left / 4
        } else {
            Default::default()
        };
        let answer = timeout_at(self.caller.deadline - reserved, answer).await;
        let answer = answer.unwrap_or_else(|_| FailureCause::Pending.into());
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
                && self.upstream.lacks_token_service(),
        }
    }

    async fn is_head_of_refused_name(&self) -> bool {
        let names = &self.service.0.failed_names;
        self.caller.is_head && names.take_refusal(self.repository, self.target).await
    }

    /// The client's `Authorization` header for the registry.
    async fn credential(&self) -> LoginOutcome {
        let Some(login) = self.login() else {
            return Ok(self.caller.headers.get(header::AUTHORIZATION).cloned());
        };
        let (logins, client) = (self.service.logins(), (self.repository, login));
        let sign_in = || {
            logins.authorization(
                &self.upstream,
                client,
                self.resolves_name(),
                self.caller.deadline,
            )
        };
        self.signed_in.get_or_init(sign_in).await.clone()
    }

    /// The header under which the client may have grants. It costs no request.
    async fn last_credential(&self) -> Option<HeaderValue> {
        match self.login() {
            Some(login) => self.service.logins().last(self.repository, login).await,
            None => self.caller.headers.get(header::AUTHORIZATION).cloned(),
        }
    }

    /// Returns the time at which the registry counts as slow. A sign-in adds to that time, as long as the registry answers.
    async fn wait_for_sign_in(&self) -> Instant {
        let is_silent = async {
            sleep(PING_AFTER).await;
            timeout(timeouts::SLOW_REGISTRY, self.upstream.ping())
                .await
                .is_err()
                || self.upstream.is_cut_off()
        };
        tokio::select! {
            biased;
            _ = self.credential() => Instant::now() + timeouts::SLOW_REGISTRY,
            true = is_silent => Instant::now(),
        }
    }

    async fn ask(&self) -> OwnReply {
        if self.kind == CallerKind::Anonymous
            && self.login().is_none()
            && !self.upstream.is_unreachable()
            && let Some((challenge, true)) =
                self.upstream.last_challenge(&self.repository.name).await
            && (self.caller.issues_tokens || challenge.demands_token())
        {
            return OwnReply::KnownChallenge(challenge);
        }
        let credential = match self.credential().await {
            Ok(credential) => credential,
            Err(failure) => return OwnReply::LoginFailed(failure),
        };
        let answer = self.with_request(credential, |checker, request| checker.ask(request));
        answer
            .await
            .map_or_else(OwnReply::NoCredentials, OwnReply::Answer)
    }

    async fn grant(&self) -> Option<Box<GrantedContent>> {
        let is_public = |repository: &Repository| self.service.0.resolver.is_public(repository);
        let grant = self.with_request(self.last_credential().await, |checker, request| {
            ready(checker.in_outage(request, is_public))
        });
        grant.await.ok()?
    }

    /// Calls `send` with the client's `credential`, or with the operator's. Fails if there are none to send, with the reason if
    /// that is a fault.
    async fn with_request<T, F: Future<Output = T>>(
        &self,
        credential: Option<HeaderValue>,
        send: impl Fn(&'a AccessChecker, AccessRequest) -> F,
    ) -> Result<T, Option<ResolveError>> {
        let checker = self.checker().ok_or(None)?;
        let send = |headers| {
            let (repository, target) = (self.repository.clone(), self.target.clone());
            send(
                checker,
                AccessRequest {
                    repository,
                    target,
                    headers,
                    is_head: self.caller.is_head,
                },
            )
        };
        if self.uses_operators_account() {
            let accept = (header::ACCEPT, HeaderValue::from_static(MANIFEST_TYPES));
            let send = |credential| {
                send(HeaderMap::from_iter([
                    accept.clone(),
                    (header::AUTHORIZATION, credential),
                ]))
            };
            let sent = Box::pin(self.upstream.as_operator(
                &self.repository.name,
                self.caller.deadline,
                send,
            ))
            .await;
            let sent = sent.map_err(|error| {
                ResolveError::Unavailable(error.failure_cause().with_detail(with_causes(&error)))
            });
            return sent?.ok_or(None);
        }
        match credential {
            Some(credential) if is_basic(&credential) && !self.caller.may_send_passwords => {
                Err(Some(ResolveError::AccessUnknown(None)))
            }
            // The registry demands no credential that this client has.
            None if self.has_followed_challenge() => Err(None),
            credential => {
                let mut headers = self.caller.headers.clone();
                if let Some(credential) = credential {
                    headers.insert(header::AUTHORIZATION, credential);
                }
                Ok(send(headers).await)
            }
        }
    }

    async fn token_service_works(&self) -> bool {
        let sent_at = Instant::now();
        let check = self.upstream.check_token_service(&self.repository.name);
        match timeout_at(
            self.caller.deadline.min(sent_at + timeouts::SLOW_REGISTRY),
            check,
        )
        .await
        {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => {
                tracing::warn!(source = %self.repository, error = %with_causes(&error), "the registry's token service does not answer");
            }
            // The client's time is up, which says nothing about the service.
            Err(_) if sent_at.elapsed() < timeouts::SLOW_REGISTRY => return true,
            Err(_) => self.upstream.record_abandoned(sent_at),
        }
        false
    }

    /// Some caches send no byte of a layer before they have all of it. A client waits for that if it has the headers.
    async fn unchecked_blob(&self) -> Option<CallOutcome> {
        let ResolveTarget::Blob(digest) = *self.target else {
            return None;
        };
        if self.caller.is_head || self.kind == CallerKind::Operator {
            return None;
        }
        let sized = self.with_request(
            self.last_credential().await,
            |checker, request| async move {
                let size = checker.expected_size(&request, digest).await?;
                Some(CallOutcome::Unchecked(Box::new(request), size))
            },
        );
        self.in_time(sized).await?.ok()?
    }

    /// Boxed, since few requests take these steps.
    async fn in_time<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        timeout_at(self.caller.deadline, Box::pin(step)).await.ok()
    }
}
