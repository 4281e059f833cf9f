//! One request that is being resolved. [`ResolveCall::decide`] is the whole path of one
//! [round](super::rounds).

use std::sync::{Arc, OnceLock};

use darner_mirror_name_lookup::access::checker::{AccessChecker, AccessRequest};
use darner_mirror_name_lookup::access::logins::ClientLogin;
use darner_mirror_name_lookup::access::renewal::{RenewingAccount, WaitingLogin};
use darner_mirror_name_lookup::names::digest_of;
use darner_mirror_upstream::{MissingHost, RegistryStatus, RequestBudget, Upstream};
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto::timeouts;
use darner_service::clock::now_ms;
use futures_util::FutureExt as _;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::describe::{Decision, Resolved};
use super::view::{ClientView, RequestFacts, SharedAnswer};
use super::{Explained, RegistryFailure};
use crate::{
    Caller, CallerKind, ContentService, Descriptor, Freshness, ResolutionReason, ResolveError,
};

pub(super) struct ResolveCall<'a> {
    pub(super) service: &'a ContentService,
    /// Its requests count against `budget`.
    pub(super) upstream: Upstream,
    /// The caller's, with a deadline after the longest [wait](super::wait).
    pub(super) budget: RequestBudget,
    pub(super) repository: &'a Repository,
    pub(super) target: &'a ResolveTarget,
    pub(super) caller: Caller,
    /// What the caller counts as.
    pub(super) kind: CallerKind,
    pub(super) began_at: Instant,
    pub(super) began_ms: u64,
    /// A manifest that lists the target is private, so the target goes to the same store.
    is_listed_as_private: bool,
    pub(super) facts: RequestFacts,
    /// A round of requests has one look-up, for the first purpose that needs it.
    pub(super) shared: OnceCell<SharedAnswer>,
    /// The client's own request, once it has got past the login.
    pub(super) sent: OnceLock<AccessRequest>,
}

impl<'a> ResolveCall<'a> {
    pub(super) fn new(
        service: &'a ContentService,
        (repository, target): (&'a Repository, &'a ResolveTarget),
        caller: Caller,
        is_listed_as_private: bool,
    ) -> Result<Self, ResolveError> {
        let Some(upstream) = service.0.resolver.upstreams().get(&repository.registry) else {
            let detail = format!(
                "{} is not configured on the node that was asked",
                repository.registry
            );
            return Err(ResolveError::Unavailable(
                FailureCause::Other.with_detail(detail),
            ));
        };
        let began_at = Instant::now();
        let budget = beyond_longest_wait(&caller.budget, began_at);
        Ok(Self {
            service,
            upstream: upstream.within(&budget),
            budget,
            repository,
            target,
            kind: caller.kind,
            caller,
            began_at,
            began_ms: now_ms(),
            is_listed_as_private,
            facts: RequestFacts::default(),
            shared: OnceCell::new(),
            sent: OnceLock::new(),
        })
    }

    /// Makes this a new request of the same client.
    pub(super) fn begin_within(&mut self, budget: RequestBudget) {
        (self.began_at, self.began_ms) = (Instant::now(), now_ms());
        self.budget = beyond_longest_wait(&budget, self.began_at);
        self.upstream = self.upstream.within(&self.budget);
        self.caller.budget = budget;
    }

    /// In an open repository the operator's credentials come first. A client's own still count
    /// where those fail.
    pub(super) async fn answer_with_best_account(&mut self) -> Explained {
        let own_kind = self.caller.kind;
        if !matches!(own_kind, CallerKind::Operator | CallerKind::PublicOnly)
            && self.upstream.opens(&self.repository.name)
        {
            let answer = self.answer_as(CallerKind::OfOpenRepository).boxed().await;
            let may_do_better = |error: &ResolveError| {
                !matches!(error, ResolveError::Blocked | ResolveError::Withheld { .. })
                    && (own_kind == CallerKind::WithCredentials || error.is_about_credentials())
            };
            if !answer.0.as_ref().is_err_and(may_do_better) {
                return answer;
            }
        }
        self.answer_as(own_kind).await
    }

    async fn answer_as(&mut self, kind: CallerKind) -> Explained {
        self.kind = kind;
        self.facts = self.collect_facts().await;
        let (decision, failure) = self.decide_in_rounds().await;
        self.record_failed_name(&decision).await;
        if kind != CallerKind::Operator {
            self.service.0.decisions.count(&decision);
        }
        let content = match self.describe(decision.0).await {
            // Content that is requested by digest cannot be outdated.
            Ok(content)
                if failure.is_some()
                    && self.is_tag()
                    && decision.1 != ResolutionReason::PublicInPlaceOfOwn =>
            {
                Descriptor {
                    freshness: Freshness::Stale,
                    failure,
                    ..content
                }
            }
            Ok(content) => Descriptor { failure, ..content },
            Err(error) => return (Err(error), decision.1),
        };
        // The operator has no other source.
        let can_fall_back = kind != CallerKind::Operator && self.upstream.clients_fall_back();
        let reads_public_blob =
            content.manifest.is_none() && !content.is_private && !self.caller.is_head;
        if can_fall_back
            && reads_public_blob
            && self
                .service
                .lacks_storage_for(&self.upstream, &content)
                .await
        {
            return (
                Err(ResolveError::Unavailable(FailureCause::Unreachable.into())),
                ResolutionReason::StorageUnreachable,
            );
        }
        (Ok(content), decision.1)
    }

    /// The registry's response stands. Only after a failure may held content stand in, and the
    /// failure is then returned too.
    pub(super) async fn decide(&self) -> (Decision, Option<RegistryFailure>) {
        if let Some(error) = self.failed_name().await {
            return (
                (Resolved::Failed(error), ResolutionReason::ManifestFailed),
                None,
            );
        }
        let decision = match self.race_registry_and_time().boxed().await {
            Ok(response) => self.pass_on(response).await,
            Err(failure) => Err(failure),
        };
        if let Some(at_cache) = self.fall_back_to_caches(&decision).boxed().await {
            return (at_cache, None);
        }
        match decision {
            Ok(decision) => (decision, None),
            Err(failure) => (self.cover(&failure).boxed().await, Some(failure)),
        }
    }

    pub(super) async fn collect_facts(&self) -> RequestFacts {
        let (resolver, repository, target) =
            (&self.service.0.resolver, self.repository, self.target);
        let is_manifest = matches!(target, ResolveTarget::Manifest(_));
        let is_runtime = || {
            self.caller.is_head && is_manifest && self.checker().is_some()
                || self.continues_private_pull()
        };
        let view = match self.kind {
            CallerKind::Anonymous if self.login().is_some() => ClientView::WithoutLogin,
            CallerKind::Anonymous if is_runtime() => ClientView::BeforeChallenge,
            CallerKind::Anonymous | CallerKind::PublicOnly => ClientView::Anonymous,
            CallerKind::WithCredentials | CallerKind::OfOpenRepository => ClientView::Credentials,
            CallerKind::Operator => ClientView::Operator,
        };
        let facts = RequestFacts {
            view,
            resolves_name: is_manifest && (self.caller.is_head || self.is_tag()),
            avoids_challenges: self.caller.avoids_challenges && view == ClientView::BeforeChallenge,
            issues_tokens: self.caller.issues_tokens,
            is_known_private: view != ClientView::Anonymous,
            ..RequestFacts::default()
        };
        if view == ClientView::Anonymous || self.is_listed_as_private {
            return facts;
        }
        // The operator's orders follow a repository that has just turned public.
        let uses_memory = view != ClientView::Operator;
        let checker = self
            .checker()
            .filter(|_| uses_memory && view != ClientView::WithoutLogin);
        RequestFacts {
            is_same_for_all: self.upstream.is_same_for_all(),
            expects_challenge: self.status().missing_host != Some(MissingHost::TokenService)
                && (self.upstream.usually_challenges()
                    || self.upstream.challenges(&repository.name).await),
            has_public_record: resolver.has_record(repository, target),
            is_cached_tag: uses_memory && resolver.is_cached_tag(repository, target).await,
            is_known_private: uses_memory && self.service.is_known_private(repository)
                || view == ClientView::Credentials && self.continues_private_pull(),
            // The way that a request takes shows in its refusal, which must not tell a client
            // without credentials what is held.
            has_private_record: (self.is_tag() || view == ClientView::Credentials)
                && checker.is_some_and(|checker| checker.knows(repository, target)),
            private_digest: checker.and_then(|checker| checker.tagged(repository, target)),
            ..facts
        }
    }

    /// Whether the request fetches a private image that a runtime has just resolved. containerd
    /// begins that without credentials.
    fn continues_private_pull(&self) -> bool {
        let (service, repository) = (&self.service.0, self.repository);
        !self.is_tag()
            && self.checker().is_some()
            && service.private_heads.contains_key(repository)
            && !service.resolver.has_record(repository, self.target)
    }

    /// Spares later clients the anonymous look-up.
    pub(super) async fn remember_private(&self, repository: &Repository) {
        if self.kind != CallerKind::Operator {
            self.service
                .0
                .not_public
                .insert(repository.clone(), ())
                .await;
        }
    }

    /// The client's deadline. A response that has been worth a longer wait gets some time for the
    /// remaining steps.
    pub(super) fn deadline_after_response(&self) -> Instant {
        let (deadline, now) = (self.caller.budget.deadline(), Instant::now());
        if now < deadline {
            deadline
        } else {
            now + timeouts::PEER_MANIFEST
        }
    }

    pub(super) fn is_tag(&self) -> bool {
        digest_of(self.target).is_none()
    }

    /// Whether `open_in_outage` applies to the repository and to this client.
    pub(super) fn is_listed(&self) -> bool {
        self.caller.is_own_client && self.service.opens_in_outage(self.repository)
    }

    pub(super) fn status(&self) -> RegistryStatus {
        self.upstream.status(Some(&self.repository.name))
    }

    pub(super) fn checker(&self) -> Option<&'a AccessChecker> {
        Some(&self.service.0.private.as_ref()?.checker)
    }

    /// Whether the client has sent a token or a password, and this attempt uses it.
    pub(super) fn has_followed_challenge(&self) -> bool {
        self.kind == CallerKind::WithCredentials || self.login().is_some()
    }

    pub(super) fn uses_operators_account(&self) -> bool {
        matches!(
            self.kind,
            CallerKind::Operator | CallerKind::OfOpenRepository
        )
    }

    pub(super) fn login(&self) -> Option<&ClientLogin> {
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
}

fn beyond_longest_wait(budget: &RequestBudget, began_at: Instant) -> RequestBudget {
    let longest = budget.deadline().max(began_at + timeouts::HELD_NAME);
    budget.with_deadline(longest + timeouts::SLOW_REGISTRY)
}
