//! Checks a name at the registry, anonymously and for the whole cluster, and records the answer.
//!
//! | target | requests |
//! |---|---|
//! | a tag | `HEAD`; then `GET` by digest if no node has the manifest, and by tag if the registry lacks that digest |
//! | a manifest by digest | `GET`, as runtimes send it; `HEAD` if it is held and the registry counts `GET` against a quota |
//! | a blob | `HEAD`; then `GET` for a byte if that is refused, or a node holds the blob for another repository |
//!
//! Any successful anonymous request for content also confirms that the repository is public.
//!
//! A refusal is [judged](crate::judge). A registry that has just returned passes the probe,
//! although its gateway has refused the request a moment earlier. So a refusal withdraws a held
//! name only if the registry repeats it. A slow refusal is no gateway's, and stands at once: its
//! repetition could outlast the wait for a held name, and the client would get the deleted image.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_upstream::{
    Access, DownCause, FetchedManifest, ManifestHead, RegistryHealth, RequestBudget, Upstream,
    UpstreamError, UpstreamErrorKind, UpstreamRefusal, declared_media_type,
};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{FailureCause, LookupFailure, ResolveMode, ResolveTarget};
use darner_proto::timeouts;
use darner_proto_reports::outage::choice::ClaimedRecord;
use darner_service::clock::now_ms;
use darner_service::telemetry::with_causes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use http::StatusCode;
use tokio::time::Instant;

use super::answer::{LookupAnswer, LookupRefusal, PublicContent, RefusalKind, digest_of};
use super::coalescing::{self, UPSTREAM_PACING};
use super::nodes::OtherNodes;
use super::records::{Records, StalenessLimit};
use super::renewal::HeldName;
use crate::flights::Flights;
use crate::judge::{Judgement, RefusedSender, judge_refusal};
use crate::served_from::ServedFrom;

/// How long upstream's "not found" for kept content is cached; the registry's `tag_ttl` applies if
/// it is shorter.
const NOT_FOUND_TTL: Duration = Duration::from_secs(10);
/// A 404 this soon after another response needs no probe, as for the signature of an image that has
/// just been resolved.
const ROUTED_FOR: Duration = Duration::from_secs(2);
/// The maximum number of cached "not found" answers.
const MAX_NOT_FOUND: u64 = 10_000;

type CheckKey = (Repository, ResolveTarget, CheckMethod);
type CheckResult = Result<PublicContent, CheckFailure>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum CheckMethod {
    /// The requests of the table.
    Head,
    /// Only the `GET` that a client has sent.
    Get,
}

#[derive(Debug, Clone)]
enum CheckFailure {
    Refused(UpstreamRefusal),
    /// The token service has refused, with this status.
    LoginDemanded(StatusCode),
    Failed(LookupFailure),
}

/// Clones share the state.
#[derive(Debug, Clone)]
pub(super) struct RegistryChecks(Arc<SharedChecks>);

#[derive(Debug)]
struct SharedChecks {
    nodes: OtherNodes,
    checks: Flights<CheckKey, LookupAnswer>,
    /// Checks of a digest, and of all tags that mean it, share one `GET`.
    reads: Flights<(Repository, Digest), CheckResult>,
    /// When upstream last answered "not found" for content that may be kept.
    missing: LazyCache<CheckKey, Instant>,
}

/// One check in progress.
#[derive(Clone)]
struct RunningCheck {
    shared: Arc<SharedChecks>,
    /// Its requests count against the first caller's budget.
    upstream: Upstream,
    repository: Repository,
    target: ResolveTarget,
    requested_ms: u64,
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
    pub(super) async fn join(
        &self,
        key: CheckKey,
        since: Instant,
        budget: &RequestBudget,
    ) -> LookupAnswer {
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

        let (checks, own_key, budget) = (self.clone(), key.clone(), budget.clone());
        let check = async move { checks.ask(own_key, &budget).await };
        coalescing::join(
            &self.0.checks,
            (key, since),
            (UPSTREAM_PACING, may_be_old),
            check.boxed(),
        )
        .await
    }

    /// Asks upstream now, even if a fresh record exists.
    pub(super) async fn ask(&self, key: CheckKey, budget: &RequestBudget) -> LookupAnswer {
        let check = match self.begin(&key.0, &key.1, budget).await {
            Ok(check) => check,
            Err(failure) => return failure,
        };
        if self
            .0
            .missing
            .get(&key)
            .await
            .is_some_and(|missed| missed.elapsed() < check.upstream.tag_ttl())
        {
            return RefusalKind::NotFound.into();
        }
        match check
            .judged(key.2, || check.request(key.2).boxed())
            .boxed()
            .await
        {
            Ok(found) => check.found(found).await,
            Err(answer) => answer,
        }
    }

    /// The digest that a `HEAD` gets for a name. Only a refusal is recorded, and no manifest is
    /// read.
    pub(super) async fn head(
        &self,
        repository: &Repository,
        reference: &Reference,
        budget: &RequestBudget,
    ) -> Result<Option<Digest>, LookupAnswer> {
        let check = self
            .begin(
                repository,
                &ResolveTarget::Manifest(reference.clone()),
                budget,
            )
            .await?;
        let head = || {
            let head = check
                .upstream
                .head_manifest(&repository.name, reference, Access::Anonymous);
            head.map_err(|error| check.failure_of(&error)).boxed()
        };
        Ok(check.judged(CheckMethod::Head, head).boxed().await?.digest)
    }

    async fn begin(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        budget: &RequestBudget,
    ) -> Result<RunningCheck, LookupAnswer> {
        let nodes = &self.0.nodes;
        let Some(mut upstream) = nodes.records.upstream(repository) else {
            let detail = format!(
                "{} is not configured on the node that was asked",
                repository.registry
            );
            return Err(LookupAnswer::Unavailable(
                FailureCause::NotContacted.with_detail(detail),
            ));
        };
        let status = upstream.status(None);
        if status.is_cut_off()
            && status.responded_at.is_none()
            && nodes
                .is_held(repository, target, RefusalKind::Target)
                .boxed()
                .await
        {
            upstream = upstream.with_substitute();
        }
        Ok(RunningCheck {
            shared: self.0.clone(),
            upstream: upstream.within(budget),
            repository: repository.clone(),
            target: target.clone(),
            requested_ms: now_ms(),
        })
    }
}

impl RunningCheck {
    /// Sends the request, and records a refusal that withdraws the name.
    async fn judged<'a, T>(
        &self,
        method: CheckMethod,
        request: impl Fn() -> BoxFuture<'a, Result<T, CheckFailure>>,
    ) -> Result<T, LookupAnswer> {
        let (nodes, repository, target) = (&self.shared.nodes, &self.repository, &self.target);
        let (was_served, mut is_repeat) = (nodes.records.has_record(repository, target), false);
        loop {
            let sent_at = Instant::now();
            let (refusal, demands_login) = match request().await {
                Ok(answer) => return Ok(answer),
                Err(CheckFailure::Failed(failure)) => {
                    return Err(LookupAnswer::Unavailable(failure));
                }
                Err(CheckFailure::Refused(refusal)) => (refusal, false),
                Err(CheckFailure::LoginDemanded(status)) => {
                    (UpstreamRefusal::of_status(status), true)
                }
            };
            let was_quick = sent_at.elapsed() < timeouts::SLOW_REGISTRY;
            let kind = if demands_login {
                RefusalKind::Repository
            } else {
                nodes.records.refusal_kind(repository, &refusal, was_served)
            };
            let is_held = !is_repeat && nodes.is_held(repository, target, kind).await;
            let is_in_doubt =
                is_held || !is_repeat && !demands_login && self.may_be_of_gateway(&refusal);
            match judge_refusal(&self.upstream, &refusal, RefusedSender::Lookup, is_in_doubt).await
            {
                Judgement::Failure(cause) => return Err(cause.into()),
                Judgement::Withdraw if is_held && was_quick => is_repeat = true,
                Judgement::Withdraw | Judgement::PassOn => {
                    self.record_refusal(kind, method).await;
                    let response = (!demands_login).then_some(refusal);
                    return Err(LookupAnswer::Refused(LookupRefusal { kind, response }));
                }
            }
        }
    }

    /// Whether a firewall, or a gateway without a route, may have sent the refusal. Its withdrawal
    /// would outrank the records of nodes that are down at the moment.
    fn may_be_of_gateway(&self, refusal: &UpstreamRefusal) -> bool {
        let (repository, target) = (&self.repository, &self.target);
        let registry = self.upstream.status(None);
        let is_routed = registry
            .routed_at
            .is_some_and(|at| at.elapsed() < ROUTED_FOR);
        match refusal.status {
            StatusCode::NOT_FOUND => {
                let withdrawn_at = self.records().store.withdrawn_at(repository, Some(target));
                // A gateway refuses all names alike, so its 404 must not show which were refused
                // before.
                let lacks_route = registry.health == RegistryHealth::Down(DownCause::NoRoute);
                !is_routed
                    && matches!(target, ResolveTarget::Manifest(_))
                    && (withdrawn_at.is_none() || lacks_route)
            }
            status => status == StatusCode::FORBIDDEN,
        }
    }

    async fn request(&self, method: CheckMethod) -> CheckResult {
        match &self.target {
            ResolveTarget::Blob(digest) => self.head_blob(digest).await,
            ResolveTarget::Manifest(reference) if method == CheckMethod::Get => {
                self.get_for_client(reference).await
            }
            ResolveTarget::Manifest(Reference::Digest(digest))
                if !(self.records().holds_manifest(digest) && self.upstream.is_same_for_all()) =>
            {
                self.get_by_digest(*digest).await
            }
            ResolveTarget::Manifest(reference) => self.head_first(reference).await,
        }
    }

    /// Reads the manifest only if no node has the one that a `HEAD` names.
    async fn head_first(&self, reference: &Reference) -> CheckResult {
        let head = self
            .upstream
            .head_manifest(&self.repository.name, reference, Access::Anonymous)
            .await;
        let head = match head.map_err(|error| self.failure_of(&error))? {
            ManifestHead {
                manifest: Some(manifest),
                ..
            } => return self.keep(manifest).await,
            head => head,
        };
        self.records()
            .keep_public(&self.repository, self.requested_ms);
        let Some(digest) = head.digest else {
            return self.get(reference).await;
        };
        if let Some(held) = self.held_manifest(digest, head.media_type).await {
            return Ok(held);
        }
        let Reference::Tag(tag) = reference else {
            return self.get_by_digest(digest).await;
        };
        // The manifest may never arrive, and the tag's previous image must not stand in for it.
        let (nodes, repository) = (&self.shared.nodes, &self.repository);
        nodes.records.keep_tag(
            repository,
            tag,
            &ClaimedRecord::new(digest, self.requested_ms),
        );
        if let Some(found) = nodes.manifest_from_mirror(repository, &digest).await {
            return Ok(self.fresh(&found));
        }
        match self.get_by_digest(digest).await {
            // Some registries name a digest that they do not have.
            Err(CheckFailure::Refused(refusal)) if refusal.is_not_found() => {
                self.get(reference).await
            }
            Err(failure @ CheckFailure::Failed(_)) => {
                let held = nodes
                    .ask_holders(
                        repository,
                        &self.target.by_digest(digest),
                        ResolveMode::Held,
                    )
                    .boxed()
                    .await;
                held.map(|it| self.fresh(&it)).ok_or(failure)
            }
            result => result,
        }
    }

    async fn get_by_digest(&self, digest: Digest) -> CheckResult {
        let (check, key) = (self.clone(), (self.repository.clone(), digest));
        let read = async move { check.get(&Reference::Digest(digest)).await };
        // An older read may wait on a connection that an outage has left behind.
        let since = Instant::now().checked_sub(timeouts::SILENT_READER);
        self.shared
            .reads
            .join(key, since, Duration::ZERO, read.boxed())
            .await
    }

    async fn get_for_client(&self, reference: &Reference) -> CheckResult {
        let read = self
            .upstream
            .manifest_or_refusal(&self.repository.name, reference)
            .await;
        match read.map_err(|error| self.failure_of(&error))? {
            Ok(manifest) => self.keep(manifest).await,
            Err(refusal) if refusal.status == StatusCode::UNAUTHORIZED => {
                Err(CheckFailure::LoginDemanded(refusal.status))
            }
            Err(refusal) => Err(CheckFailure::Refused(refusal)),
        }
    }

    async fn head_blob(&self, digest: &Digest) -> CheckResult {
        let (records, repository) = (self.records(), &self.repository);
        let size = match self
            .upstream
            .head_blob(&repository.name, digest, Access::Anonymous)
            .await
        {
            Ok(Ok(size)) => size,
            Ok(Err(refusal)) => return Err(CheckFailure::Refused(refusal)),
            Err(error) => return Err(self.failure_of(&error)),
        };
        // Some registries find any blob with `HEAD`. For a blob that no node holds, the download is
        // the `GET` that decides.
        if records.linked(repository, digest).is_none()
            && !self.upstream.head_proves_access()
            && (records.store.size_of(digest).is_some()
                || !self.shared.nodes.swarm.find(digest).await.is_empty())
            && let Err(error) = self
                .upstream
                .blob(&repository.name, digest, 0..size.min(1), size)
                .await
            && let refused @ (CheckFailure::Refused(_) | CheckFailure::LoginDemanded(_)) =
                self.failure_of(&error)
        {
            return Err(refused);
        }
        records.keep_public(repository, self.requested_ms);
        if records
            .linked(repository, digest)
            .is_none_or(|link| link.size != size)
        {
            records.keep_blob(repository, digest, size);
        }
        Ok(PublicContent::new(
            *digest,
            size,
            ServedFrom::Upstream,
            self.age_ms(),
        ))
    }

    async fn get(&self, reference: &Reference) -> CheckResult {
        match self
            .upstream
            .manifest(&self.repository.name, reference, Access::Anonymous)
            .await
        {
            Ok(manifest) => self.keep(manifest).await,
            Err(error) => Err(self.failure_of(&error)),
        }
    }

    /// Records a manifest that upstream has just sent.
    async fn keep(&self, manifest: FetchedManifest) -> CheckResult {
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
        Ok(found.with_manifest(media_type, bytes))
    }

    /// Held bytes that upstream says are a manifest of this repository.
    async fn held_manifest(&self, digest: Digest, named_type: String) -> Option<PublicContent> {
        let content = self.records().bytes(&self.repository, &digest).await?;
        let media_type =
            declared_media_type(&content).or(Some(named_type).filter(|named| !named.is_empty()))?;
        self.records()
            .keep_manifest(&self.repository, &digest, &media_type, &content)
            .await;
        let found = PublicContent::new(digest, 0, ServedFrom::Store, self.age_ms());
        Some(found.with_manifest(media_type, content))
    }

    /// The registry has just named the digest, so the age of the other node's record does not
    /// matter.
    fn fresh(&self, manifest: &PublicContent) -> PublicContent {
        let found = PublicContent::new(manifest.digest, 0, manifest.from, self.age_ms());
        found.with_manifest(manifest.media_type.clone(), manifest.content.clone())
    }

    fn failure_of(&self, error: &UpstreamError) -> CheckFailure {
        let status = error
            .status()
            .and_then(|status| StatusCode::from_u16(status).ok());
        match error.kind() {
            UpstreamErrorKind::NotFound => {
                CheckFailure::Refused(UpstreamRefusal::of_status(StatusCode::NOT_FOUND))
            }
            UpstreamErrorKind::Denied => match status {
                Some(status) if !error.demands_login() => {
                    CheckFailure::Refused(UpstreamRefusal::of_status(status))
                }
                status => CheckFailure::LoginDemanded(status.unwrap_or(StatusCode::UNAUTHORIZED)),
            },
            UpstreamErrorKind::Unavailable | UpstreamErrorKind::Invalid => {
                tracing::warn!(source = %self.repository, error = %with_causes(error), "upstream cannot be asked about a repository");
                CheckFailure::Failed(error.failure_cause().with_detail(error.to_string()))
            }
        }
    }

    async fn found(&self, mut found: PublicContent) -> LookupAnswer {
        let (records, repository) = (self.records(), &self.repository);
        found.unchallenged = !self.upstream.challenges(&repository.name).await;

        records.reinstate(repository, &self.target, &found.digest, self.requested_ms);
        if matches!(self.target, ResolveTarget::Manifest(_)) && self.upstream.is_same_for_all() {
            records
                .confirm(repository, found.digest, self.age_ms())
                .await;
        }
        if let ResolveTarget::Manifest(reference @ Reference::Tag(tag)) = &self.target {
            let (digest, pulled_ms) = (found.digest, self.requested_ms);
            records.keep_tag(repository, tag, &ClaimedRecord::new(digest, pulled_ms));
            self.shared.nodes.tell_owners(HeldName {
                repository: repository.clone(),
                reference: reference.clone(),
                digest,
                pulled_ms,
            });
        }
        LookupAnswer::Found(PublicContent {
            age_ms: self.age_ms(),
            ..found
        })
    }

    async fn record_refusal(&self, kind: RefusalKind, method: CheckMethod) {
        let (nodes, records) = (&self.shared.nodes, self.records());
        let (repository, target) = (&self.repository, &self.target);
        if kind == RefusalKind::NotFound && self.is_kept() {
            let key = (repository.clone(), target.clone(), method);
            self.shared.missing.insert(key, Instant::now()).await;
        }
        if records
            .record_refusal(repository, target, kind, self.requested_ms)
            .await
        {
            nodes.have_owners_recheck(repository, target).await;
        }
    }

    /// Whether the target may still be served after upstream has removed it. Then "not found" is
    /// cached, or every pull on every node would ask again. It is not cached for an unknown tag: a
    /// client may be waiting for its push.
    fn is_kept(&self) -> bool {
        !self.upstream.keep_removed().is_zero()
            && (digest_of(&self.target).is_some()
                || self.records().has_record(&self.repository, &self.target))
    }

    fn records(&self) -> &Records {
        &self.shared.nodes.records
    }

    fn age_ms(&self) -> u64 {
        now_ms().saturating_sub(self.requested_ms)
    }
}
