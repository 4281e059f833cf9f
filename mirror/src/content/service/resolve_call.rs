//! Gets the answers that a [`Resolution`] needs, until it has decided.

use darner_proto::name::Repository;
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto::timeouts;
use darner_service::telemetry::with_causes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, ready};
use http::{HeaderMap, HeaderValue, header};
use tokio::time::{Instant, timeout_at};

use super::resolution::{
    ClientView, Need, OwnReply, Resolution, ResolutionFacts, Resolved, SharedAnswer,
};
use super::{Caller, CallerKind, ContentService, ResolveError};
use crate::content::access::checker::{AccessChecker, AccessRequest};
use crate::content::access::is_basic;
use crate::content::names::{Asker, LookupAnswer, RefusalKind, digest_of};
use crate::sources::upstream::{MANIFEST_TYPES, Upstream};

/// One request that is being resolved.
pub(super) struct ResolveCall<'a> {
    service: &'a ContentService,
    pub(super) upstream: Upstream,
    pub(super) repository: &'a Repository,
    pub(super) target: &'a ResolveTarget,
    pub(super) kind: CallerKind,
    pub(super) is_head: bool,
    headers: Shared<BoxFuture<'a, HeaderMap>>,
    may_send_passwords: bool,
    pub(super) deadline: Instant,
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
        caller: Caller<'a>,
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
            is_head: caller.is_head,
            headers: caller.headers.shared(),
            may_send_passwords: caller.may_send_passwords,
            deadline: caller.deadline,
            is_listed_as_private,
        })
    }

    pub(super) async fn run(&self) -> CallOutcome {
        let began_at = Instant::now();
        let mut resolution = Resolution {
            facts: self.facts().await,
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
                Need::OutageRecord => {
                    let has_record =
                        self.in_time(resolver.could_answer_in_outage(repository, target));
                    resolution.outage_record = Some(has_record.await.unwrap_or_default());
                }
                Need::TokenService => {
                    resolution.token_service = Some(Box::pin(self.check_token_service()).await)
                }
                Need::Grant => {
                    let is_public = |repository: &Repository| resolver.is_public(repository);
                    let grant = self.with_request(|checker, request| {
                        ready(checker.in_outage(request, is_public))
                    });
                    resolution.grant =
                        Some(self.in_time(grant).await.and_then(Result::ok).flatten());
                }
                Need::Own => {
                    let (mut own, sent_at) = (self.ask().boxed(), Instant::now());
                    let reply = timeout_at(
                        self.deadline.min(sent_at + timeouts::SLOW_REGISTRY),
                        &mut own,
                    )
                    .await;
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
                        Some((own, _)) => timeout_at(self.deadline, own).await.ok(),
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
        CallOutcome::Resolved(resolved)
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
            CallerKind::Anonymous
                if self.is_head && is_manifest && self.checker().is_some()
                    || self.continues_private_pull() =>
            {
                ClientView::BeforeChallenge
            }
            CallerKind::Anonymous => return ResolutionFacts::default(),
            CallerKind::WithCredentials | CallerKind::OfOpenRepository => ClientView::Credentials,
            CallerKind::Operator => ClientView::Operator,
        };
        let facts = ResolutionFacts {
            view,
            resolves_name: is_manifest && (self.is_head || digest_of(target).is_none()),
            is_unreachable: self.upstream.is_unreachable(),
            is_known_private: true,
            ..ResolutionFacts::default()
        };
        if self.is_listed_as_private {
            return facts;
        }
        // The operator's orders follow a repository that has just turned public.
        let uses_memory = view != ClientView::Operator;
        let checker = self.checker().filter(|_| uses_memory);
        ResolutionFacts {
            may_send_passwords: self.may_send_passwords,
            is_same_for_all: self.upstream.is_same_for_all(),
            confirms_stale: self.upstream.is_hub() && uses_memory,
            expects_challenge: self.upstream.usually_challenges()
                || self.upstream.challenges(&repository.name).await,
            keeps_removed: !self.upstream.keep_removed().is_zero(),
            asks_itself: view == ClientView::BeforeChallenge && !resolver.has_seeds(),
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
        // The client's own `GET` has been answered, or the hub answers both methods alike.
        let is_get = !self.is_head && resolution.own.is_none() && !self.upstream.is_hub();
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
            } else {
                resolver.look_up(repository, target, asker).await
            }
        };
        let left = self.deadline.saturating_duration_since(Instant::now());
        // Leaves time for the client's own request, or for its manifest.
        let reserved = if facts.view == ClientView::Credentials {
            left / 4
        } else {
            Default::default()
        };
        let answer = timeout_at(self.deadline - reserved, answer).await;
        let answer = answer.unwrap_or_else(|_| FailureCause::Pending.into());
        if matches!(&answer, LookupAnswer::Refused(refusal) if refusal.kind == RefusalKind::Repository)
        {
            self.service.remember_private(repository, self.kind).await;
        }
        let was_challenged =
            facts.view != ClientView::Anonymous && self.upstream.challenges(&repository.name).await;
        SharedAnswer {
            answer,
            was_challenged,
        }
    }

    async fn ask(&self) -> OwnReply {
        if self.kind == CallerKind::Anonymous
            && !self.upstream.is_unreachable()
            && let Some(challenge) = self.upstream.token_challenge(&self.repository.name).await
        {
            return OwnReply::KnownChallenge(challenge);
        }
        let answer = self
            .with_request(|checker, request| checker.ask(request))
            .await;
        answer.map_or_else(OwnReply::NoCredentials, OwnReply::Answer)
    }

    /// Calls `send` with the client's or the operator's credentials. Fails if there are none to send, with the reason if
    /// that is a fault.
    async fn with_request<T, F: Future<Output = T>>(
        &self,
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
                    is_head: self.is_head,
                },
            )
        };
        if matches!(
            self.kind,
            CallerKind::Operator | CallerKind::OfOpenRepository
        ) {
            let accept = (header::ACCEPT, HeaderValue::from_static(MANIFEST_TYPES));
            let send = |credential| {
                send(HeaderMap::from_iter([
                    accept.clone(),
                    (header::AUTHORIZATION, credential),
                ]))
            };
            let sent = Box::pin(self.upstream.as_operator(
                &self.repository.name,
                self.deadline,
                send,
            ))
            .await;
            let sent = sent.map_err(|error| {
                ResolveError::Unavailable(error.failure_cause().with_detail(with_causes(&error)))
            });
            return sent?.ok_or(None);
        }
        let headers = self.headers.clone().await;
        match headers.get(header::AUTHORIZATION) {
            Some(credential) if is_basic(credential) && !self.may_send_passwords => {
                Err(Some(ResolveError::AccessUnknown(None)))
            }
            // The registry has refused an account that the client has stored for the mirror.
            None if self.kind == CallerKind::WithCredentials => Err(None),
            _ => Ok(send(headers).await),
        }
    }

    async fn check_token_service(&self) -> Result<(), FailureCause> {
        let sent_at = Instant::now();
        let check = self.upstream.check_token_service(&self.repository.name);
        let Ok(checked) =
            timeout_at(self.deadline.min(sent_at + timeouts::SLOW_REGISTRY), check).await
        else {
            self.upstream.record_abandoned(sent_at);
            return Err(FailureCause::TimedOut);
        };
        checked.map_err(|error| {
            tracing::warn!(source = %self.repository, error = %with_causes(&error), "the registry's token service does not answer");
            error.failure_cause()
        })
    }

    /// Some caches send no byte of a layer before they have all of it. A client waits for that if it has the headers.
    async fn unchecked_blob(&self) -> Option<CallOutcome> {
        let ResolveTarget::Blob(digest) = *self.target else {
            return None;
        };
        if self.is_head || self.kind == CallerKind::Operator {
            return None;
        }
        let sized = self.with_request(|checker, request| async move {
            let size = checker.expected_size(&request, digest).await?;
            Some(CallOutcome::Unchecked(Box::new(request), size))
        });
        self.in_time(sized).await?.ok()?
    }

    /// Boxed, since few requests take these steps.
    async fn in_time<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        timeout_at(self.deadline, Box::pin(step)).await.ok()
    }
}
