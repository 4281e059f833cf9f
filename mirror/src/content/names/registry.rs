//! Carries out [checks](super::check) at the registry, anonymously and for the whole cluster, and records their answers.
//!
//! Any successful anonymous request for content also confirms that the repository is public.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_upstream::{
    Access, FetchedManifest, Upstream, UpstreamError, UpstreamErrorKind, UpstreamRefusal,
    declared_media_type,
};
use darner_proto::digest::Digest;
use darner_proto::id::Role;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{FailureCause, LookupFailure, ResolveTarget};
use darner_service::clock::now_ms;
use darner_service::telemetry::with_causes;
use http::StatusCode;
use tokio::time::Instant;

use super::answer::{LookupAnswer, LookupRefusal, PublicContent, RefusalKind, digest_of};
use super::check::{CheckMethod, CheckResult, CheckStep, RegistryCheck, StepOutcome, refusal_kind};
use super::coalescing::{self, EarlierAnswers, UPSTREAM_PACING};
use super::nodes::OtherNodes;
use super::records::{Records, StalenessLimit};
use crate::content::downloads::ServedFrom;
use crate::content::flights::Flights;

/// How long upstream's "not found" for kept content is cached; the registry's `tag_ttl` applies if it is shorter.
const NOT_FOUND_TTL: Duration = Duration::from_secs(10);
/// The maximum number of cached "not found" answers.
const MAX_NOT_FOUND: u64 = 10_000;

type CheckKey = (Repository, ResolveTarget, CheckMethod);

/// Clones share the state.
#[derive(Debug, Clone)]
pub(super) struct RegistryChecks(Arc<SharedChecks>);

#[derive(Debug)]
struct SharedChecks {
    nodes: OtherNodes,
    checks: Flights<CheckKey, LookupAnswer>,
    /// Checks of a digest, and of all tags that mean it, share one `GET`.
    reads: Flights<(Repository, Digest), StepOutcome>,
    /// When upstream last answered "not found" for content that may be kept.
    missing: LazyCache<CheckKey, Instant>,
}

/// One check in progress.
#[derive(Clone)]
struct RunningCheck {
    shared: Arc<SharedChecks>,
    upstream: Upstream,
    repository: Repository,
    target: ResolveTarget,
    requested_ms: u64,
    /// From the response to `HEAD`.
    media_type: String,
}

impl RegistryChecks {
    pub(super) fn new(nodes: &OtherNodes) -> Self {
        Self(Arc::new(SharedChecks {
            nodes: nodes.clone(),
            checks: Flights::new(&nodes.shutdown),
            reads: Flights::new(&nodes.shutdown),
            missing: LazyCache::expiring(MAX_NOT_FOUND, NOT_FOUND_TTL),
        }))
    }

    /// Upstream's answer for a caller that arrived at `since`. Concurrent callers share a check.
    pub(super) async fn join(&self, key: CheckKey, since: Instant) -> LookupAnswer {
        let (records, (repository, target, _)) = (&self.0.nodes.records, &key);
        // The check of a tag may have read this manifest meanwhile.
        if let ResolveTarget::Manifest(Reference::Digest(digest)) = target
            && records
                .confirmed_for(repository, digest)
                .await
                .is_some_and(|age| age < since.elapsed())
            && let Some(found) = records
                .held(repository, target, StalenessLimit::Fresh)
                .await
        {
            return LookupAnswer::Found(found);
        }
        let may_be_old = digest_of(target).is_some() || records.fresh_for_ms(repository) > 0;
        let accepted = if may_be_old {
            EarlierAnswers::UnlessMissing
        } else {
            EarlierAnswers::Overdue
        };
        let (checks, own_key) = (self.clone(), key.clone());
        let run = || async move { checks.ask(own_key).await };
        coalescing::join(
            &self.0.checks,
            (key, since),
            (UPSTREAM_PACING, accepted),
            run,
        )
        .await
    }

    /// Asks upstream now, even if a fresh record exists.
    pub(super) async fn ask(&self, key: CheckKey) -> LookupAnswer {
        let (repository, target, method) = key.clone();
        let Some(upstream) = self.0.nodes.records.upstream(&repository) else {
            let detail = format!(
                "{} is not configured on the node that was asked",
                repository.registry
            );
            return LookupAnswer::Unavailable(FailureCause::NotContacted.with_detail(detail));
        };
        if self
            .0
            .missing
            .get(&key)
            .await
            .is_some_and(|missed| missed.elapsed() < upstream.tag_ttl())
        {
            return RefusalKind::NotFound.into();
        }
        let check = RunningCheck {
            shared: self.0.clone(),
            upstream,
            repository,
            target,
            requested_ms: now_ms(),
            media_type: String::new(),
        };
        let (upstream, nodes) = (check.upstream.clone(), &self.0.nodes);
        let was_cut_off = upstream.is_cut_off();
        let answer = Box::pin(check.run(method)).await;
        // The next seed owns other repositories, and would make their first client wait too.
        if !was_cut_off && upstream.is_cut_off() && nodes.swarm.me().role == Role::Seed {
            nodes.have_owners_recheck(&key.0, &key.1).await;
        }
        answer
    }

    /// Sends a `HEAD` for the target. Returns whether upstream gives a verdict.
    pub(super) async fn probe(&self, repository: &Repository, target: &ResolveTarget) -> bool {
        let Some(upstream) = self.0.nodes.records.upstream(repository) else {
            return false;
        };
        let (name, access) = (&repository.name, Access::Anonymous);
        let error = match target {
            ResolveTarget::Manifest(reference) => {
                upstream.head_manifest(name, reference, access).await.err()
            }
            ResolveTarget::Blob(digest) => upstream.head_blob(name, digest, access).await.err(),
        };
        error.is_none_or(|error| {
            matches!(
                error.kind(),
                UpstreamErrorKind::Denied | UpstreamErrorKind::NotFound
            )
        })
    }
}

impl RunningCheck {
    async fn run(mut self, method: CheckMethod) -> LookupAnswer {
        let (records, repository, target) = (self.records(), &self.repository, &self.target);
        let is_held = digest_of(target).is_some_and(|digest| records.holds_manifest(digest));
        let is_withdrawn = [Some(target), None]
            .into_iter()
            .any(|name| records.withdrawn_at(repository, name).is_some());
        let is_new = !is_withdrawn && !records.has_record(repository, target);
        let mut check = RegistryCheck::new(
            target,
            method,
            is_held && self.upstream.is_same_for_all(),
            is_new,
        );
        loop {
            let outcome = self.take(check.step()).await;
            match check.apply(outcome) {
                None => {}
                Some(CheckResult::Found(found)) => return self.found(found).await,
                Some(CheckResult::Refused(response)) => {
                    return self.refused(response, method).await;
                }
                Some(CheckResult::Failed(failure, named)) => {
                    return self.failed(failure, named).await;
                }
            }
        }
    }

    async fn take(&mut self, step: CheckStep) -> StepOutcome {
        let (nodes, repository) = (&self.shared.nodes, &self.repository);
        let (upstream, name, access) = (&self.upstream, &repository.name, Access::Anonymous);
        let reference = match &self.target {
            ResolveTarget::Manifest(reference) => reference,
            ResolveTarget::Blob(digest) => return self.head_blob(digest).await,
        };
        let of_other_node = |found: Option<PublicContent>| {
            // Upstream has just named the digest, so the age of the other node's record does not matter.
            found.map_or(StepOutcome::Nothing, |found| {
                StepOutcome::Found(self.fresh(&found, found.from))
            })
        };
        match step {
            CheckStep::Head => match upstream.head_manifest(name, reference, access).await {
                Ok(head) => {
                    self.records().keep_public(repository, self.requested_ms);
                    self.media_type = head.media_type;
                    StepOutcome::Named(head.digest)
                }
                Err(error) => self.outcome_of(&error),
            },
            CheckStep::TakeHeld(digest) => self
                .held_manifest(digest)
                .await
                .map_or(StepOutcome::Nothing, StepOutcome::Found),
            CheckStep::AskOwner(digest) => {
                of_other_node(nodes.manifest_from_mirror(repository, &digest).await)
            }
            CheckStep::AskHolders(digest) => {
                let target = self.target.by_digest(digest);
                of_other_node(
                    nodes
                        .ask_holders(repository, &target, StalenessLimit::Stretched)
                        .await,
                )
            }
            CheckStep::GetByDigest(digest) => {
                let check = self.clone();
                let read = async move { check.get(&Reference::Digest(digest)).await };
                self.shared
                    .reads
                    .join_any((repository.clone(), digest), read)
                    .await
            }
            CheckStep::GetByTag => self.get(reference).await,
            CheckStep::GetForClient => match upstream.manifest_or_refusal(name, reference).await {
                Ok(Ok(manifest)) => self.keep(manifest).await,
                Ok(Err(refusal)) => StepOutcome::Refused(
                    Some(refusal).filter(|one| one.status != StatusCode::UNAUTHORIZED),
                ),
                Err(error) => self.outcome_of(&error),
            },
            CheckStep::GetFromStaleCache => {
                upstream
                    .stale_manifest(name, reference)
                    .await
                    .map_or(StepOutcome::Nothing, |old| {
                        let found = PublicContent::new(old.digest, 0, ServedFrom::Upstream, 0);
                        StepOutcome::Found(PublicContent {
                            stale: true,
                            ..found.with_manifest(old.media_type, old.bytes)
                        })
                    })
            }
        }
    }

    async fn head_blob(&self, digest: &Digest) -> StepOutcome {
        let (records, repository) = (self.records(), &self.repository);
        let size = match self
            .upstream
            .head_blob(&repository.name, digest, Access::Anonymous)
            .await
        {
            Ok(Ok(size)) => size,
            Ok(Err(refusal)) => return StepOutcome::Refused(Some(refusal)),
            Err(error) => return self.outcome_of(&error),
        };
        // Some registries find any blob with `HEAD`. For a blob that no node holds, the download is the `GET` that decides.
        if records.linked(repository, digest).is_none()
            && !self.upstream.head_proves_access()
            && (records.store.size_of(digest).is_some()
                || !self.shared.nodes.swarm.find(digest).await.is_empty())
            && let Err(error) = self
                .upstream
                .blob(&repository.name, digest, 0..size.min(1), size)
                .await
            && let refused @ StepOutcome::Refused(_) = self.outcome_of(&error)
        {
            return refused;
        }
        records.keep_public(repository, self.requested_ms);
        if records
            .linked(repository, digest)
            .is_none_or(|link| link.size != size)
        {
            records.keep_blob(repository, digest, size);
        }
        StepOutcome::Found(PublicContent::new(
            *digest,
            size,
            ServedFrom::Upstream,
            self.age_ms(),
        ))
    }

    async fn get(&self, reference: &Reference) -> StepOutcome {
        match self
            .upstream
            .manifest(&self.repository.name, reference, Access::Anonymous)
            .await
        {
            Ok(manifest) => self.keep(manifest).await,
            Err(error) => self.outcome_of(&error),
        }
    }

    /// Records a manifest that upstream has just sent.
    async fn keep(&self, manifest: FetchedManifest) -> StepOutcome {
        let FetchedManifest {
            digest,
            media_type,
            bytes,
        } = manifest;
        let (records, repository) = (self.records(), &self.repository);
        records.keep_public(repository, self.requested_ms);
        records.keep_sent(repository, &digest);
        records
            .keep_manifest(repository, &digest, &media_type, &bytes)
            .await;
        records.confirm(repository, digest, 0).await;
        let found = PublicContent::new(digest, 0, ServedFrom::Upstream, self.age_ms());
        StepOutcome::Found(found.with_manifest(media_type, bytes))
    }

    /// Held bytes that upstream says are a manifest of this repository.
    async fn held_manifest(&self, digest: Digest) -> Option<PublicContent> {
        let content = self.records().bytes(&self.repository, &digest).await?;
        let media_type = declared_media_type(&content).unwrap_or_else(|| self.media_type.clone());
        self.records()
            .keep_manifest(&self.repository, &digest, &media_type, &content)
            .await;
        let found = PublicContent::new(digest, 0, ServedFrom::Store, self.age_ms());
        Some(found.with_manifest(media_type, content))
    }

    fn fresh(&self, manifest: &PublicContent, from: ServedFrom) -> PublicContent {
        let found = PublicContent::new(manifest.digest, 0, from, self.age_ms());
        found.with_manifest(manifest.media_type.clone(), manifest.content.clone())
    }

    fn outcome_of(&self, error: &UpstreamError) -> StepOutcome {
        let status = error
            .status()
            .and_then(|status| StatusCode::from_u16(status).ok());
        match error.kind() {
            UpstreamErrorKind::NotFound => {
                StepOutcome::Refused(Some(UpstreamRefusal::of_status(StatusCode::NOT_FOUND)))
            }
            UpstreamErrorKind::Denied => StepOutcome::Refused(
                status
                    .filter(|_| !error.demands_login())
                    .map(UpstreamRefusal::of_status),
            ),
            UpstreamErrorKind::Unavailable | UpstreamErrorKind::Invalid => {
                tracing::warn!(source = %self.repository, error = %with_causes(error), "upstream cannot be asked about a repository");
                StepOutcome::Failed(error.failure_cause().with_detail(error.to_string()))
            }
        }
    }

    async fn found(&self, mut found: PublicContent) -> LookupAnswer {
        let (records, repository) = (self.records(), &self.repository);
        found.unchallenged = !self.upstream.challenges(&repository.name).await;
        if found.stale {
            return LookupAnswer::Found(found);
        }
        records.reinstate(repository, &self.target, &found.digest, self.requested_ms);
        if matches!(self.target, ResolveTarget::Manifest(_)) && self.upstream.is_same_for_all() {
            records
                .confirm(repository, found.digest, self.age_ms())
                .await;
        }
        if let ResolveTarget::Manifest(Reference::Tag(tag)) = &self.target {
            records.keep_tag(repository, tag, found.digest, self.requested_ms);
            self.shared
                .nodes
                .replicate_to_next_seed(repository, &self.target);
        }
        LookupAnswer::Found(PublicContent {
            age_ms: self.age_ms(),
            ..found
        })
    }

    async fn refused(
        &self,
        response: Option<UpstreamRefusal>,
        method: CheckMethod,
    ) -> LookupAnswer {
        let (nodes, records) = (&self.shared.nodes, self.records());
        let (repository, target) = (&self.repository, &self.target);
        let is_about_access = response
            .as_ref()
            .is_none_or(|response| response.status == StatusCode::FORBIDDEN);
        if is_about_access && nodes.outages.refuses_all(repository).await {
            return FailureCause::RefusesAll.into();
        }
        let kind = refusal_kind(response.as_ref(), records.refused_name(repository, target));
        if kind == RefusalKind::NotFound && self.is_kept().await {
            let key = (repository.clone(), target.clone(), method);
            self.shared.missing.insert(key, Instant::now()).await;
        }
        if records
            .record_refusal(repository, target, kind, self.requested_ms)
            .await
        {
            nodes.have_owners_recheck(repository, target).await;
        }
        LookupAnswer::Refused(LookupRefusal { kind, response })
    }

    /// A digest that upstream has `named` outdates the tag's records, although its manifest cannot be had.
    async fn failed(&self, failure: LookupFailure, named: Option<Digest>) -> LookupAnswer {
        let (records, repository) = (self.records(), &self.repository);
        if let (Some(named), ResolveTarget::Manifest(Reference::Tag(tag))) = (named, &self.target) {
            if records
                .store
                .tag(repository, tag)
                .is_none_or(|known| known.digest != named)
            {
                // Other nodes hear of it as a withdrawal.
                records
                    .withdraw(repository, &self.target, self.requested_ms)
                    .await;
            }
            records.keep_tag(repository, tag, named, self.requested_ms);
        }
        LookupAnswer::Unavailable(failure)
    }

    /// Whether the target may still be served after upstream has removed it. Then "not found" is cached, or every pull on
    /// every node would ask again. It is not cached for an unknown tag: a client may be waiting for its push.
    async fn is_kept(&self) -> bool {
        let held = self
            .records()
            .held(&self.repository, &self.target, StalenessLimit::Removed);
        !self.upstream.keep_removed().is_zero()
            && (digest_of(&self.target).is_some() || held.await.is_some())
    }

    fn records(&self) -> &Records {
        &self.shared.nodes.records
    }

    fn age_ms(&self) -> u64 {
        now_ms().saturating_sub(self.requested_ms)
    }
}
