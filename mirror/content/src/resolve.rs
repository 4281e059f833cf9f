//! Turns a name into a [`Descriptor`]. [`crate::resolution`] decides which answer of the registry the caller gets; this file
//! applies the operator's blocks, imports and open repositories to it.
//!
//! For private content upstream is asked first, whether the content is held or not, so that a refusal tells nothing
//! about the store.

use std::time::Duration;

use darner_mirror_resolve::access::checker::{GrantedContent, OwnAnswer};
use darner_mirror_resolve::access::logins::ClientLogin;
use darner_mirror_resolve::names::{LookupAnswer, PublicContent, digest_of};
use darner_mirror_resolve::served_from::ManifestBytes;
use darner_mirror_upstream::{RequestBudget, RequestedObject, UpstreamRefusal, present_name};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{FailureCause, LookupFailure, RegistryOutage, ResolveTarget};
use darner_service::clock::now_ms;
use darner_service::metrics::MetricsRegistry;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{HeaderMap, StatusCode, header};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::time::{Instant, timeout_at};

use crate::blocks::refuse_resolved;
use crate::own_request::OwnRequest;
use crate::resolution::{AnswerSources as _, Resolved};
use crate::resolve_call::ResolveCall;
use crate::{ContentService, Descriptor, Freshness, ResolutionReason};

/// No client waits for the operator's requests, so registries get more time.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(30);

/// The program that asks for content.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "its headers hold credentials")]
pub struct Caller {
    pub kind: CallerKind,
    /// Whether it has sent `HEAD`, which a registry may answer differently from `GET`.
    pub is_head: bool,
    /// Its `Accept` and `Authorization` for upstream.
    pub headers: HeaderMap,
    /// What it has shown the mirror's token service, in place of `Authorization`.
    pub login: Option<ClientLogin>,
    /// Whether a challenge would send it to the mirror's token service.
    pub issues_tokens: bool,
    /// Whether it gets public content without a challenge, since it may be unable to follow one.
    pub avoids_challenges: bool,
    /// Whether it may use a password: its connection cannot be read by other machines.
    pub may_send_passwords: bool,
    /// Whether it is a client of this node's own registry listener or proxy. Only those get private images in an outage.
    pub is_own_client: bool,
    pub budget: RequestBudget,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerKind {
    Anonymous,
    /// A client that gets only the registry's answer to anonymous clients: no challenge, import or open repository.
    PublicOnly,
    /// A client that sends credentials. Upstream may have content for it that anonymous clients do not find.
    WithCredentials,
    /// A client of a repository that the operator has opened. It counts as a client with the operator's credentials, so
    /// grants, links and the private store apply unchanged.
    OfOpenRepository,
    /// This node on the operator's order, with the operator's credentials. It needs the current meaning of a tag.
    Operator,
}

#[derive(Debug, Clone)]
pub enum ResolveError {
    Blocked,
    /// Upstream answers "not found" to anonymous clients, as another node reports.
    NotFound,
    /// Anonymous clients are refused, and there are no credentials or no store for private content.
    NotPublic,
    /// Upstream's own refusal of this caller, or its challenge.
    Refused(UpstreamRefusal),
    /// Upstream granted access, but did not describe the content.
    Undescribed,
    /// Upstream cannot say now whether the caller has access.
    AccessUnknown(Option<FailureCause>),
    /// Upstream cannot be asked, and nothing is held.
    Unavailable(LookupFailure),
}

type Explained = (Result<Descriptor, ResolveError>, ResolutionReason);

/// The result of one [`ResolveCall`]. The reason is only for logs and records.
pub(crate) struct CallAnswer {
    pub(crate) result: Result<Descriptor, ResolveError>,
    pub(crate) reason: ResolutionReason,
    pub(crate) basis: AnswerBasis,
}

/// On what ground a client gets content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AnswerBasis {
    /// The registry's answer, or a record that is still fresh.
    Current,
    /// The public answer, since the client's own request or the anonymous one has failed in this way.
    HeldPublic(Option<RegistryOutage>),
    EarlierGrant,
    OpenedInOutage,
}

impl AnswerBasis {
    fn of(resolved: &Resolved, own: OwnRequest) -> Self {
        match resolved {
            Resolved::PrivateInOutage(_) | Resolved::Unchecked(..) => Self::EarlierGrant,
            Resolved::Public(found) if found.stale => {
                Self::HeldPublic(found.outage.and_then(FailureCause::outage))
            }
            Resolved::Public(_) if !matches!(own, OwnRequest::NotSent | OwnRequest::Granted) => {
                Self::HeldPublic(None)
            }
            _ => Self::Current,
        }
    }
}

impl ResolveError {
    /// Whether the registry has failed the request, or has not answered it within the client's time.
    fn is_outage(&self) -> bool {
        match self {
            Self::Unavailable(LookupFailure { cause, .. }) | Self::AccessUnknown(Some(cause)) => {
                cause.outage().is_some() || *cause == FailureCause::Pending
            }
            _ => false,
        }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        match self {
            Self::Refused(refusal) => refusal.is_not_found(),
            error => matches!(error, Self::NotFound),
        }
    }

    /// Whether other credentials may succeed.
    pub fn is_about_credentials(&self) -> bool {
        match self {
            Self::Refused(refusal) => matches!(
                refusal.status,
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
            ),
            error => matches!(error, Self::NotPublic),
        }
    }
}

impl CallerKind {
    /// The kind of a client that sends these headers.
    pub fn of_client(headers: &HeaderMap) -> Self {
        if headers.contains_key(header::AUTHORIZATION) {
            Self::WithCredentials
        } else {
            Self::Anonymous
        }
    }
}

impl Caller {
    pub fn anonymous(deadline: Instant) -> Self {
        Self {
            kind: CallerKind::Anonymous,
            is_head: false,
            headers: HeaderMap::new(),
            login: None,
            issues_tokens: false,
            avoids_challenges: false,
            may_send_passwords: false,
            is_own_client: false,
            budget: RequestBudget::until(deadline),
        }
    }

    /// Private images go to the store for private content, and clients get them only if they may read them.
    pub fn operator() -> Self {
        Self {
            kind: CallerKind::Operator,
            ..Self::anonymous(Instant::now() + OPERATOR_TIMEOUT)
        }
    }
}

impl ContentService {
    /// Checks blocks and access, and describes the content. A manifest comes with its bytes.
    pub async fn resolve(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        caller: Caller,
    ) -> Result<Descriptor, ResolveError> {
        self.resolve_explained(repository, target, caller).await.0
    }

    /// Like [`ContentService::resolve`], with the reason for the answer.
    pub fn resolve_explained<'a>(
        &'a self,
        repository: &'a Repository,
        target: &'a ResolveTarget,
        caller: Caller,
    ) -> BoxFuture<'a, (Result<Descriptor, ResolveError>, ResolutionReason)> {
        Box::pin(async move {
            let (kind, is_head) = (caller.kind, caller.is_head);
            let has_login = caller.login.as_ref().map(|it| it.account().is_some());
            let (resolved, mut why) = self.resolve_name(repository, target, caller).boxed().await;
            if matches!(resolved, Err(ResolveError::Blocked)) {
                why = ResolutionReason::Blocked;
            }
            let object = RequestedObject::from(target);
            tracing::debug!(source = %repository, %object, is_head, client = ?kind, has_login, served = resolved.is_ok(), reason = why.as_str(), "resolved a request");
            (resolved, why)
        })
    }

    async fn resolve_name(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        caller: Caller,
    ) -> Explained {
        if let Err(blocked) = self.refuse_blocked(repository, target) {
            return (Err(blocked), ResolutionReason::Blocked);
        }
        if caller.kind == CallerKind::PublicOnly {
            return Box::pin(self.resolve_upstream(repository, target, caller)).await;
        }
        let (name, deadline) = ((repository, target), caller.budget.deadline());
        let describe = async |imported: &Result<_, ResolveError>| {
            let imported = imported.as_ref().map_err(ResolveError::clone)?;
            Box::pin(self.describe_imported(name, imported, deadline)).await
        };
        if let Some(imported) = self.0.imports.find(repository, target) {
            return match (describe(&imported).await, imported) {
                (Err(ResolveError::Unavailable(_)), Ok(imported)) => {
                    let by_digest = target.by_digest(imported.digest);
                    Box::pin(self.resolve_upstream(repository, &by_digest, caller)).await
                }
                (described, _) => (described, ResolutionReason::Imported),
            };
        }
        let explained = self.resolve_upstream(repository, target, caller).await;
        // A node that has just started may have got the list of imports meanwhile.
        if let Err(ResolveError::Unavailable(_)) = explained.0
            && let Some(imported) = self.0.imports.find(repository, target)
        {
            return (describe(&imported).await, ResolutionReason::Imported);
        }
        explained
    }

    async fn resolve_upstream(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        caller: Caller,
    ) -> Explained {
        let call = match ResolveCall::new(self, (repository, target), caller, false) {
            Ok(call) => call,
            Err(error) => return (Err(error), ResolutionReason::NotMirrored),
        };
        let must_log_in =
            call.kind == CallerKind::Anonymous && !call.upstream.opens(&repository.name);
        let (kind, budget, progress) =
            (call.kind, call.caller.budget.clone(), call.progress.clone());
        let (asked_ms, is_listed) = (now_ms(), self.opens_in_outage(repository));
        let of_listed = is_listed.then(|| call.caller.clone());
        let answer = if call.caller.is_own_client && is_listed {
            self.resolve_or_open(call).boxed().await
        } else {
            self.resolve_opened(call).await
        };
        let (resolved, mut why) = (answer.result, answer.reason);
        match (&resolved, progress.get(), of_listed) {
            (Ok(_), _, _) if answer.basis != AnswerBasis::Current => {
                self.record_held_answer(repository)
            }
            (Ok(content), OwnRequest::Granted, Some(caller)) => {
                self.link_held_layers(content, caller)
            }
            (Err(ResolveError::Refused(refusal)), OwnRequest::Refused, _)
                if kind == CallerKind::WithCredentials =>
            {
                if let Some(private) = &self.0.private {
                    let recorded = private.checker.record_withdrawal(
                        (repository, target),
                        refusal.status,
                        asked_ms,
                    );
                    recorded.boxed().await;
                }
            }
            _ => {}
        }
        let resolved = match resolved {
            Ok(content) => {
                let proved = self.demand_proof(content, target, kind, &budget).await;
                proved.inspect_err(|_| why = ResolutionReason::Unproved)
            }
            failed => failed,
        };
        self.record_use((repository, target), kind, resolved.as_ref().ok())
            .await;
        let ResolveTarget::Manifest(Reference::Tag(tag)) = target else {
            return (resolved, why);
        };
        if let Ok(manifest) = &resolved {
            if answer.basis == AnswerBasis::Current {
                self.record_current_answer(repository);
            }
            if let Some(present) = present_name(repository, &manifest.manifest_bytes()) {
                self.0.blocked.record_rename(repository, present);
            }
        }
        let resolved = match &resolved {
            // The client is to log in, so that this node learns which digest to refuse after the tag.
            Err(error) if must_log_in && error.is_about_credentials() => resolved,
            _ if self.0.blocked.tag(repository, tag) => Err(ResolveError::Blocked),
            // CRI-O fails an unsigned image on any other error. A policy that requires the signature still refuses the image.
            Err(error) if error.is_outage() && is_signature_tag(tag) => Err(ResolveError::NotFound),
            _ => resolved,
        };
        (resolved, why)
    }

    /// Like [`ContentService::resolve`], for content that `manifest` lists. It goes to the same store.
    pub fn resolve_listed<'a>(
        &'a self,
        manifest: &'a Descriptor,
        target: &'a ResolveTarget,
        caller: Caller,
    ) -> BoxFuture<'a, Result<Descriptor, ResolveError>> {
        Box::pin(async move {
            let repository = manifest.repository().ok_or(ResolveError::NotFound)?;
            if !manifest.is_private {
                return self.resolve(repository, target, caller).await;
            }
            self.refuse_blocked(repository, target)?;
            let call = ResolveCall::new(self, (repository, target), caller, true)?;
            self.resolve_opened(call).await.result
        })
    }

    /// In an open repository the operator's credentials come first. A client's own still count where those fail.
    pub(crate) async fn resolve_opened(&self, mut call: ResolveCall<'_>) -> CallAnswer {
        let own_kind = call.kind;
        if !matches!(own_kind, CallerKind::Operator | CallerKind::PublicOnly)
            && call.upstream.opens(&call.repository.name)
        {
            call.kind = CallerKind::OfOpenRepository;
            let answer = Box::pin(self.answer(&call)).await;
            match &answer.result {
                Ok(_) | Err(ResolveError::Blocked) => return answer,
                Err(error)
                    if own_kind == CallerKind::WithCredentials || error.is_about_credentials() =>
                {
                    call.kind = own_kind
                }
                Err(_) => return answer,
            }
        }
        self.answer(&call).await
    }

    async fn answer(&self, call: &ResolveCall<'_>) -> CallAnswer {
        let (resolved, reason) = call.run().await;
        if call.kind != CallerKind::Operator {
            self.0.decisions.count(&resolved);
        }
        let basis = AnswerBasis::of(&resolved, call.progress.get());
        let result = self.describe(call, resolved).await;
        // The operator has no other source.
        let can_fall_back = call.kind != CallerKind::Operator && call.upstream.clients_fall_back();
        let public_blob = result
            .as_ref()
            .ok()
            .filter(|it| it.manifest.is_none() && !it.is_private);
        if let Some(blob) = public_blob.filter(|_| can_fall_back && !call.caller.is_head)
            && self.lacks_storage_for(&call.upstream, blob).await
        {
            return CallAnswer {
                result: Err(ResolveError::Unavailable(FailureCause::Unreachable.into())),
                reason: ResolutionReason::StorageUnreachable,
                basis,
            };
        }
        CallAnswer {
            result,
            reason,
            basis,
        }
    }

    async fn describe(
        &self,
        call: &ResolveCall<'_>,
        resolved: Resolved,
    ) -> Result<Descriptor, ResolveError> {
        let (repository, target) = (call.repository, call.target);
        let content = match resolved {
            Resolved::Public(found) => {
                if let Some(private) = self.0.private.as_ref().filter(|_| !found.stale) {
                    let (checker, upstream) = (&private.checker, &call.upstream);
                    checker.tag_is_public(upstream, repository, target, found.digest);
                    if call.progress.get() == OwnRequest::Granted
                        && let Some(old) = checker.tagged(repository, target)
                        && call.grant().await.is_some()
                    {
                        checker
                            .outdate_tag(upstream, (repository, target), old)
                            .boxed()
                            .await;
                    }
                }
                Self::public(repository, target, found)
            }
            Resolved::Removed(last) => Descriptor {
                freshness: Freshness::Removed,
                ..Self::public(repository, target, last)
            },
            Resolved::Private(granted) => Box::pin(self.private(call, granted)).await?,
            Resolved::PrivateInOutage(granted) => Descriptor {
                freshness: freshness(target, true),
                ..Box::pin(self.private(call, granted)).await?
            },
            Resolved::Unchecked(request, size) => {
                let digest = *digest_of(target).ok_or(ResolveError::Undescribed)?;
                Descriptor {
                    unchecked: Some(request),
                    _login: call.waiting_login(digest),
                    ..Descriptor::public(digest, size, Some(repository.clone().into()))
                        .into_private()
                }
            }
            Resolved::Failed(error) => return Err(error),
        };
        refuse_resolved(
            &self.0.blocked,
            repository,
            target,
            &content.registry_digest(),
        )?;
        Ok(content)
    }

    /// The manager has resolved `tag` to `digest`. Drops another meaning that this node remembers, and learns the tag,
    /// which allows pulls by tag while the registry is unreachable.
    pub fn expect_tag(
        &self,
        repository: &Repository,
        tag: &Tag,
        digest: &Digest,
    ) -> Result<(), ResolveError> {
        let target = ResolveTarget::Manifest(Reference::Tag(tag.clone()));
        refuse_resolved(&self.0.blocked, repository, &target, digest)?;
        self.0.resolver.expect_tag(repository, tag, digest);
        self.protect_in_cluster(repository, &target);
        Ok(())
    }

    /// Asks upstream about a public blob that no source delivered. The request goes on after `deadline`, for the next
    /// client. Returns the blob with upstream's size if a manifest has stated another, or else how upstream fails, if it does.
    pub fn remeasure<'a>(
        &'a self,
        blob: &'a Descriptor,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Descriptor, Option<FailureCause>>> {
        Box::pin(async move {
            let is_certain = blob.is_private || self.is_stored(blob);
            let repository = blob
                .repository()
                .filter(|_| !is_certain)
                .ok_or(None)?
                .clone();
            let (resolver, target) = (self.0.resolver.clone(), ResolveTarget::Blob(blob.digest));
            let shutdown = &self.0.public.parts().shutdown;
            let measured =
                shutdown.spawn(async move { resolver.check(&repository, &target).await });
            match timeout_at(deadline, measured).await {
                Ok(Ok(LookupAnswer::Found(PublicContent { size, .. }))) if size != blob.size => {
                    Ok(Descriptor {
                        size,
                        ..blob.clone()
                    })
                }
                Ok(Ok(LookupAnswer::Unavailable(failure))) => Err(Some(failure.cause)),
                _ => Err(None),
            }
        })
    }

    /// Whether upstream has last refused anonymous clients the repository, or this manifest of it. Front ends must then
    /// not use what they have cached.
    pub fn is_withdrawn(&self, repository: &Repository, manifest: Option<Reference>) -> bool {
        let target = manifest.map(ResolveTarget::Manifest);
        self.0
            .resolver
            .withdrawn_at(repository, target.as_ref())
            .is_some()
    }

    /// Refuses what is blocked before upstream is asked. A tag is [resolved first](darner_mirror_resolve::blocked).
    fn refuse_blocked(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Result<(), ResolveError> {
        match target {
            _ if self.is_repository_blocked(repository) => Err(ResolveError::Blocked),
            ResolveTarget::Blob(digest) | ResolveTarget::Manifest(Reference::Digest(digest)) => {
                refuse_resolved(&self.0.blocked, repository, target, digest)
            }
            ResolveTarget::Manifest(Reference::Tag(_)) => Ok(()),
        }
    }

    fn public(repository: &Repository, target: &ResolveTarget, found: PublicContent) -> Descriptor {
        let manifest = ManifestBytes {
            media_type: found.media_type,
            bytes: found.content,
            from: found.from,
        };
        Descriptor {
            manifest: matches!(target, ResolveTarget::Manifest(_)).then_some(manifest),
            freshness: freshness(target, found.stale),
            proof: Some(crate::proofs::ProofDemand::new(found.stale)),
            ..Descriptor::public(found.digest, found.size, Some(repository.clone().into()))
        }
    }

    async fn private(
        &self,
        call: &ResolveCall<'_>,
        granted: Box<GrantedContent>,
    ) -> Result<Descriptor, ResolveError> {
        let private = self.0.private.as_ref().ok_or(ResolveError::NotPublic)?;
        let (repository, digest) = (granted.request.repository.clone(), granted.known.digest);
        refuse_resolved(&self.0.blocked, call.repository, call.target, &digest)?;
        // Where accounts are shown different content, one private name says nothing about the others.
        if call.upstream.is_same_for_all() || self.is_known_private(&repository) {
            self.remember_private(&repository, call.kind).await;
        }
        let blob = Descriptor::public(digest, granted.known.link.size, Some(repository.into()))
            .into_private();
        if let ResolveTarget::Blob(_) = call.target {
            return Ok(Descriptor {
                _login: call.waiting_login(digest),
                ..blob
            });
        }
        if call.caller.is_head && call.has_followed_challenge() {
            self.0
                .private_heads
                .insert(call.repository.clone(), ())
                .await;
        }
        let manifest = timeout_at(
            call.deadline(),
            private.checker.private_manifest(&call.upstream, granted),
        )
        .await;
        match manifest.unwrap_or(Err(OwnAnswer::Outage(FailureCause::TimedOut))) {
            Ok(manifest) => Ok(Descriptor {
                size: if manifest.bytes.is_empty() {
                    blob.size
                } else {
                    manifest.bytes.len() as u64
                },
                manifest: Some(manifest),
                ..blob
            }),
            Err(OwnAnswer::Refused(refusal)) => Err(ResolveError::Refused(refusal)),
            Err(OwnAnswer::Outage(cause)) => Err(ResolveError::Unavailable(cause.into())),
            Err(OwnAnswer::Granted(_) | OwnAnswer::Undescribed) => Err(ResolveError::Undescribed),
        }
    }

    /// Spares later clients the anonymous look-up.
    pub(crate) async fn remember_private(&self, repository: &Repository, caller: CallerKind) {
        if caller != CallerKind::Operator {
            self.0.not_public.insert(repository.clone(), ()).await;
        }
    }
}

/// Whether Sigstore's clients keep a signature or an attestation under it.
fn is_signature_tag(tag: &Tag) -> bool {
    let parts = tag
        .as_str()
        .strip_prefix("sha256-")
        .and_then(|it| it.split_once('.'));
    parts.is_some_and(|(hex, kind)| {
        Digest::from_hex("sha256", hex).is_ok() && matches!(kind, "sig" | "att" | "sbom")
    })
}

/// Content that is requested by digest cannot be outdated.
fn freshness(target: &ResolveTarget, is_stale: bool) -> Freshness {
    match target {
        ResolveTarget::Manifest(Reference::Tag(_)) if is_stale => Freshness::Stale,
        _ => Freshness::Current,
    }
}

#[derive(Debug)]
pub(crate) struct DecisionMetrics {
    decisions: Family<DecisionLabel, Counter>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DecisionLabel {
    decision: &'static str,
}

impl DecisionMetrics {
    pub(crate) fn new(metrics: &MetricsRegistry) -> Self {
        let decisions = Family::default();
        metrics.register(|registry| {
            registry.register(
                "private_decisions",
                "Requests for private content, by decision: served, served under an earlier permission, answered by the registry, or sent to it",
                decisions.clone(),
            );
        });
        Self { decisions }
    }

    fn count(&self, resolved: &Resolved) {
        let decision = match resolved {
            Resolved::Private(_) => "served",
            Resolved::PrivateInOutage(_) => "served_stale",
            Resolved::Failed(ResolveError::NotPublic | ResolveError::Refused(_)) => "upstream",
            Resolved::Failed(ResolveError::AccessUnknown(_)) => "aside",
            Resolved::Public(_)
            | Resolved::Removed(_)
            | Resolved::Unchecked(..)
            | Resolved::Failed(_) => return,
        };
        self.decisions
            .get_or_create(&DecisionLabel { decision })
            .inc();
    }
}
