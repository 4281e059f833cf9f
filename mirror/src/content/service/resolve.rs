//! Turns a name into a [`Descriptor`]: anonymously first, then with the caller's credentials.
//!
//! For private content upstream is asked first, whether the content is held or not, so that a refusal tells nothing
//! about the store.

use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::oci::manifest_digest;
use darner_proto::peer::{FailureCause, LookupFailure, ResolveTarget};
use darner_service::metrics::MetricsRegistry;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, ready};
use http::{HeaderMap, header};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::time::{Instant, timeout_at};

use super::{ContentService, Descriptor, Freshness, ManifestBytes};
use crate::content::access::checker::{AccessDecision, AccessRequest};
use crate::content::access::grants::AccessStep;
use crate::content::access::manifests::ManifestError;
use crate::content::names::{LookupAnswer, PublicContent};
use crate::sources::upstream::hub::listing::present_name;

/// The program that asks for content.
pub(crate) struct Caller<'a> {
    pub(crate) kind: CallerKind,
    /// Its `Accept` and `Authorization` for upstream. Awaited only for private content, since a token may cost a request.
    pub(crate) headers: BoxFuture<'a, Result<HeaderMap, ResolveError>>,
    /// Whether it may use a password: its connection cannot be read by other machines.
    pub(crate) may_send_passwords: bool,
    /// The time by which there must be an answer.
    pub(crate) deadline: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallerKind {
    Anonymous,
    /// A client that sends credentials. Upstream may have content for it that anonymous clients do not find.
    WithCredentials,
    /// This node on the operator's order. It needs the current meaning of a tag, and uses its credentials only where
    /// anonymous requests are refused.
    Operator,
}

#[derive(Debug)]
pub(crate) enum ResolveError {
    Blocked,
    /// Upstream answers "not found" to anonymous clients.
    NotFound,
    /// Anonymous clients are refused, and this node has no store for private content or no credentials.
    NotPublic,
    /// Upstream did not grant this caller access. Its own response says why.
    Denied,
    /// Upstream granted access, but did not describe the content.
    Undescribed,
    /// Like [`ResolveError::Denied`], for content that upstream has removed. If upstream says "not found" to this caller
    /// too, the caller may have the last public version.
    Removed(Box<Descriptor>),
    /// Upstream cannot say now whether the caller has access.
    AccessUnknown(Option<FailureCause>),
    /// The caller has access, but the manifest could not be read.
    Manifest(ManifestError),
    /// Upstream cannot be asked, and nothing is held.
    Unavailable(LookupFailure),
}

impl CallerKind {
    /// The kind of a client that sends these headers.
    pub(crate) fn of_client(headers: &HeaderMap) -> Self {
        match headers.contains_key(header::AUTHORIZATION) {
            true => Self::WithCredentials,
            false => Self::Anonymous,
        }
    }
}

impl Caller<'_> {
    pub(crate) fn anonymous(deadline: Instant) -> Self {
        Self {
            kind: CallerKind::Anonymous,
            headers: ready(Ok(HeaderMap::new())).boxed(),
            may_send_passwords: false,
            deadline,
        }
    }
}

impl ContentService {
    /// Checks blocks and access, and describes the content. A manifest comes with its bytes.
    pub(crate) async fn resolve(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        caller: Caller<'_>,
    ) -> Result<Descriptor, ResolveError> {
        self.refuse_blocked(repository, target)?;
        let is_anonymous = caller.kind == CallerKind::Anonymous;
        let must_log_in = is_anonymous && self.opening_upstream(repository).is_none();
        let resolve = |caller| self.resolve_public_or_private(repository, target, caller);
        let resolved = self.resolve_opened(repository, caller, resolve).await;
        let ResolveTarget::Manifest(Reference::Tag(tag)) = target else {
            return resolved;
        };
        if let Ok(manifest) = &resolved
            && let Some(present) = present_name(repository, &manifest.manifest_bytes())
        {
            self.0.blocked.record_rename(repository, present);
        }
        match resolved {
            // The client is to log in, so that this node learns which digest to refuse after the tag.
            Err(ResolveError::NotPublic | ResolveError::Denied) if must_log_in => resolved,
            _ if self.0.blocked.tag(repository, tag) => Err(ResolveError::Blocked),
            _ => resolved,
        }
    }

    async fn resolve_public_or_private(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        caller: Caller<'_>,
    ) -> Result<Descriptor, ResolveError> {
        let has_credentials = caller.kind == CallerKind::WithCredentials;
        if has_credentials && self.is_known_private(repository) {
            return self.resolve_private(repository, target, caller).await;
        }
        let failure = match self
            .look_up_anonymously(repository, target, caller.kind, caller.deadline)
            .await
        {
            LookupAnswer::Found(found) => return self.public(repository, target, found),
            LookupAnswer::Removed(found) => {
                let last = self.public(repository, target, found)?;
                return self.resolve_removed(repository, target, caller, last).await;
            }
            LookupAnswer::NotPublic => {
                self.remember_private(repository, caller.kind).await;
                return self.resolve_private(repository, target, caller).await;
            }
            LookupAnswer::TargetRefused => {
                return self.resolve_private(repository, target, caller).await;
            }
            // The content may exist for this client; and if upstream cannot be reached, the client may have an earlier
            // grant.
            _ if has_credentials => return self.resolve_private(repository, target, caller).await,
            LookupAnswer::NotFound => return Err(ResolveError::NotFound),
            LookupAnswer::Unavailable(failure) => failure,
        };
        Err(ResolveError::Unavailable(failure))
    }

    /// Like [`ContentService::resolve`], for content that `manifest` lists. It goes to the same store.
    pub(crate) async fn resolve_listed(
        &self,
        manifest: &Descriptor,
        target: &ResolveTarget,
        caller: Caller<'_>,
    ) -> Result<Descriptor, ResolveError> {
        let repository = manifest.repository().ok_or(ResolveError::NotFound)?;
        if !manifest.is_private {
            return self.resolve(repository, target, caller).await;
        }
        self.refuse_blocked(repository, target)?;
        let resolve = |caller| self.resolve_private(repository, target, caller);
        self.resolve_opened(repository, caller, resolve).await
    }

    /// The manager has resolved `tag` to `digest`. Drops another meaning that this node remembers, and learns the tag,
    /// which allows pulls by tag while the registry is unreachable.
    pub(crate) fn expect_tag(
        &self,
        repository: &Repository,
        tag: &Tag,
        digest: &Digest,
    ) -> Result<(), ResolveError> {
        let target = ResolveTarget::Manifest(Reference::Tag(tag.clone()));
        self.refuse_resolved(repository, &target, digest)?;
        self.0.resolver.mark_tag_stale(repository, tag, digest);
        self.0.resolver.learn(repository, tag);
        Ok(())
    }

    /// Asks upstream about a public blob that no source delivered. The request goes on after `deadline`, for the next
    /// client. Returns the blob with upstream's size if a manifest has stated another, or else how upstream fails, if it does.
    pub(crate) async fn remeasure(
        &self,
        blob: &Descriptor,
        deadline: Instant,
    ) -> Result<Descriptor, Option<FailureCause>> {
        let is_certain = blob.is_private || self.is_stored(blob);
        let repository = blob
            .repository()
            .filter(|_| !is_certain)
            .ok_or(None)?
            .clone();
        let (resolver, digest) = (self.0.resolver.clone(), blob.digest);
        let shutdown = &self.0.public.parts().shutdown;
        let measured = shutdown.spawn(async move { resolver.measure(&repository, &digest).await });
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
    }

    /// Whether upstream has last refused anonymous clients the repository, or this manifest of it. Front ends must then
    /// not use what they have cached.
    pub(crate) fn is_withdrawn(
        &self,
        repository: &Repository,
        manifest: Option<Reference>,
    ) -> bool {
        let target = manifest.map(ResolveTarget::Manifest);
        self.0
            .resolver
            .withdrawn_at(repository, target.as_ref())
            .is_some()
    }

    /// Refuses what is blocked before upstream is asked. A tag is [resolved first](crate::content::blocked).
    fn refuse_blocked(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Result<(), ResolveError> {
        match target {
            _ if self.is_repository_blocked(repository) => Err(ResolveError::Blocked),
            ResolveTarget::Blob(digest) | ResolveTarget::Manifest(Reference::Digest(digest)) => {
                self.refuse_resolved(repository, target, digest)
            }
            ResolveTarget::Manifest(Reference::Tag(_)) => Ok(()),
        }
    }

    /// Refuses what is blocked, now that `target` is known to mean `digest`.
    fn refuse_resolved(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        digest: &Digest,
    ) -> Result<(), ResolveError> {
        let is_blocked = match target {
            ResolveTarget::Manifest(reference) => {
                self.0.blocked.manifest(repository, reference, digest)
            }
            ResolveTarget::Blob(_) => self.is_blocked(digest),
        };
        match is_blocked {
            true => Err(ResolveError::Blocked),
            false => Ok(()),
        }
    }

    async fn look_up_anonymously(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        caller: CallerKind,
        deadline: Instant,
    ) -> LookupAnswer {
        let resolver = &self.0.resolver;
        let left = deadline.saturating_duration_since(Instant::now());
        let answer = match (caller, target) {
            (CallerKind::Operator, ResolveTarget::Manifest(Reference::Tag(tag))) => {
                timeout_at(deadline, resolver.manifest_now(repository, tag)).await
            }
            // Leaves time to check the credentials, or an earlier grant.
            (CallerKind::WithCredentials, _) => {
                timeout_at(
                    deadline - left / 4,
                    resolver.look_up(repository, target.clone()),
                )
                .await
            }
            _ => timeout_at(deadline, resolver.look_up(repository, target.clone())).await,
        };
        answer.unwrap_or_else(|_| FailureCause::Pending.into())
    }

    fn public(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        found: PublicContent,
    ) -> Result<Descriptor, ResolveError> {
        let digest = manifest_digest(found.digest, &found.media_type, &found.content);
        self.refuse_resolved(repository, target, &digest)?;
        let manifest = ManifestBytes {
            media_type: found.media_type,
            bytes: found.content,
            from: found.from,
        };
        Ok(Descriptor {
            manifest: matches!(target, ResolveTarget::Manifest(_)).then_some(manifest),
            freshness: freshness(target, found.stale),
            ..Descriptor::public(found.digest, found.size, Some(repository.clone().into()))
        })
    }

    /// Upstream may still have it for this client, whose own access takes precedence over the `last` public version.
    async fn resolve_removed(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        caller: Caller<'_>,
        mut last: Descriptor,
    ) -> Result<Descriptor, ResolveError> {
        last.freshness = Freshness::Removed;
        if caller.kind != CallerKind::WithCredentials {
            return Ok(last);
        }
        match self.resolve_private(repository, target, caller).await {
            Err(ResolveError::NotPublic | ResolveError::Denied | ResolveError::Undescribed) => {
                Err(ResolveError::Removed(Box::new(last)))
            }
            own => own,
        }
    }

    async fn resolve_private(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        caller: Caller<'_>,
    ) -> Result<Descriptor, ResolveError> {
        let private = self.0.private.as_ref().ok_or(ResolveError::NotPublic)?;
        let request = AccessRequest {
            repository,
            target,
            headers: &caller.headers.await?,
            passwords: caller.may_send_passwords,
            deadline: caller.deadline,
        };
        let AccessDecision {
            step,
            known,
            failure,
        } = private.checker.decide(&request).await;
        let is_operator = caller.kind == CallerKind::Operator;
        if !is_operator {
            self.0.decisions.count(step);
        }
        let freshness = match step {
            AccessStep::Serve { stale } => freshness(target, stale),
            AccessStep::Relay | AccessStep::Prove => return Err(ResolveError::Denied),
            AccessStep::FallBackToRegistry => return Err(ResolveError::AccessUnknown(failure)),
        };
        if is_operator && freshness == Freshness::Stale {
            return Err(ResolveError::AccessUnknown(failure));
        }
        self.remember_private(repository, caller.kind).await;
        let known = known.ok_or(ResolveError::Undescribed)?;
        self.refuse_resolved(repository, target, &known.digest)?;
        let manifest = match target {
            ResolveTarget::Manifest(_) => {
                let manifest = private.checker.manifest(&request, &known).await;
                Some(manifest.map_err(ResolveError::Manifest)?)
            }
            ResolveTarget::Blob(_) => None,
        };
        let size = manifest
            .as_ref()
            .map(|manifest| manifest.bytes.len() as u64);
        Ok(Descriptor {
            digest: known.digest,
            size: size.unwrap_or(known.link.size),
            manifest,
            freshness,
            origin: Some(repository.clone().into()),
            is_private: true,
        })
    }

    /// Spares later clients with credentials the anonymous look-up.
    async fn remember_private(&self, repository: &Repository, caller: CallerKind) {
        if caller != CallerKind::Operator {
            self.0.not_public.insert(repository.clone(), ()).await;
        }
    }
}

/// Content that is requested by digest cannot be outdated.
fn freshness(target: &ResolveTarget, is_stale: bool) -> Freshness {
    match target {
        ResolveTarget::Manifest(Reference::Tag(_)) if is_stale => Freshness::Stale,
        _ => Freshness::Current,
    }
}

#[derive(Debug)]
pub(super) struct DecisionMetrics {
    decisions: Family<DecisionLabel, Counter>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DecisionLabel {
    decision: &'static str,
}

impl DecisionMetrics {
    pub(super) fn new(metrics: &MetricsRegistry) -> Self {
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

    fn count(&self, step: AccessStep) {
        let decision = match step {
            AccessStep::Serve { stale: false } => "served",
            AccessStep::Serve { stale: true } => "served_stale",
            AccessStep::Relay | AccessStep::Prove => "upstream",
            AccessStep::FallBackToRegistry => "aside",
        };
        self.decisions
            .get_or_create(&DecisionLabel { decision })
            .inc();
    }
}
