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
//! A registry that is going down may refuse a token that it has just issued, and one that has just returned passes the probe after
//! a refusal. So around a failure, a refusal withdraws a held name only if the registry repeats it.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_upstream::{
    Access, FetchedManifest, ManifestHead, RequestBudget, Upstream, UpstreamError,
    UpstreamErrorKind, UpstreamRefusal, Watched, declared_media_type,
};
use darner_proto::digest::Digest;
use darner_proto::id::Role;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{FailureCause, HeldDigest, LookupFailure, ResolveTarget};
use darner_proto::timeouts;
use darner_service::clock::now_ms;
use darner_service::telemetry::with_causes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use http::StatusCode;
use tokio::time::Instant;

use super::answer::{LookupAnswer, LookupRefusal, PublicContent, RefusalKind, digest_of};
use super::coalescing::{self, UPSTREAM_PACING};
use super::nodes::OtherNodes;
use super::outage_probe::RefusedRequest;
use super::records::{Records, StalenessLimit};
use super::refusals::refusal_kind;
use crate::flights::Flights;
use crate::served_from::ServedFrom;

/// How long upstream's "not found" for kept content is cached; the registry's `tag_ttl` applies if it is shorter.
const NOT_FOUND_TTL: Duration = Duration::from_secs(10);
/// The maximum number of cached "not found" answers.
const MAX_NOT_FOUND: u64 = 10_000;

type CheckKey = (Repository, ResolveTarget, CheckMethod);
type CheckResult = Result<PublicContent, CheckFailure>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum CheckMethod {
    /// The requests of the table.
    Head,
    /// The same, after a seed has found that the registry refuses everyone. A refusal then withdraws nothing.
    HeadInRefusal,
    /// Only the `GET` that a client has sent.
    Get,
}

#[derive(Debug, Clone)]
enum CheckFailure {
    /// `None` if the registry demands a login.
    Refused(Option<UpstreamRefusal>),
    /// The token service has responded with 403.
    TokenForbidden,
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
    /// Its requests count against `budget`.
    upstream: Upstream,
    budget: RequestBudget,
    repository: Repository,
    target: ResolveTarget,
    requested_ms: u64,
    is_renewal: bool,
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

        let (checks, own_key) = (self.clone(), key.clone());
        let run = |budget| async move { checks.ask(own_key, &budget).await };
        coalescing::join(
            &self.0.checks,
            (key, since),
            (UPSTREAM_PACING, may_be_old),
            budget,
            run,
        )
        .await
    }

    /// Asks upstream now, even if a fresh record exists.
    pub(super) async fn ask(&self, key: CheckKey, budget: &RequestBudget) -> LookupAnswer {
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
        let before = upstream.status(None);
        let has_substitute = before.is_cut_off()
            && before.responded_at.is_none()
            && Box::pin(self.0.nodes.is_held(&repository, &target, true)).await;
        let upstream = if has_substitute {
            upstream.with_substitute()
        } else {
            upstream
        };
        let (check, nodes) = (
            self.begin(&upstream, &repository, &target, budget),
            &self.0.nodes,
        );
        let answer = Box::pin(check.run(method)).await;
        // The next seed owns other repositories, and would make their first client wait too.
        if !before.is_cut_off()
            && upstream.status(None).is_cut_off()
            && nodes.swarm.me().role == Role::Seed
        {
            nodes.have_owners_recheck(&key.0, &key.1).await;
        }
        answer
    }

    fn begin(
        &self,
        upstream: &Upstream,
        repository: &Repository,
        target: &ResolveTarget,
        budget: &RequestBudget,
    ) -> RunningCheck {
        RunningCheck {
            shared: self.0.clone(),
            upstream: upstream.within(budget),
            budget: budget.clone(),
            repository: repository.clone(),
            target: target.clone(),
            requested_ms: now_ms(),
            is_renewal: false,
        }
    }

    /// The digest that a renewal's `HEAD` gets for a name. Only a refusal is recorded, and no manifest is read.
    pub(super) async fn head(
        &self,
        repository: &Repository,
        reference: &Reference,
        budget: &RequestBudget,
    ) -> Result<Option<Digest>, LookupAnswer> {
        let upstream = self.0.nodes.records.upstream(repository);
        let upstream = upstream.ok_or(FailureCause::NotContacted)?;
        let target = ResolveTarget::Manifest(reference.clone());
        let check = RunningCheck {
            is_renewal: true,
            ..self.begin(&upstream, repository, &target, budget)
        };
        let head = || {
            let head = check
                .upstream
                .head_manifest(&repository.name, reference, Access::Anonymous);
            head.map_err(|error| check.failure_of(&error)).boxed()
        };
        Ok(check.until_certain(CheckMethod::Head, head).await?.digest)
    }

    /// Sends a `HEAD` for the target. Succeeds if upstream gives a verdict.
    pub(super) async fn probe(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        budget: &RequestBudget,
    ) -> Result<(), FailureCause> {
        let upstream = self
            .0
            .nodes
            .records
            .upstream(repository)
            .ok_or(FailureCause::NotContacted)?
            .within(budget);
        let (name, access) = (&repository.name, Access::Anonymous);
        let error = match target {
            ResolveTarget::Manifest(reference) => {
                upstream.head_manifest(name, reference, access).await.err()
            }
            ResolveTarget::Blob(digest) => upstream.head_blob(name, digest, access).await.err(),
        };
        match error {
            Some(error)
                if !matches!(
                    error.kind(),
                    UpstreamErrorKind::Denied | UpstreamErrorKind::NotFound
                ) =>
            {
                Err(error.failure_cause())
            }
            _ => Ok(()),
        }
    }
}

impl RunningCheck {
    async fn run(self, method: CheckMethod) -> LookupAnswer {
        match self
            .until_certain(method, || self.request(method).boxed())
            .await
        {
            Ok(found) => self.found(found).await,
            Err(answer) => answer,
        }
    }

    /// Sends the request, and records a refusal. Around a failure, one that would withdraw a held name must come twice.
    async fn until_certain<'a, T>(
        &self,
        method: CheckMethod,
        request: impl Fn() -> BoxFuture<'a, Result<T, CheckFailure>>,
    ) -> Result<T, LookupAnswer> {
        let is_failing = || self.upstream.status(None).is_failing;
        let mut is_repeat = false;
        loop {
            let was_failing = is_failing();
            let refusal = match request().await {
                Ok(answer) => return Ok(answer),
                Err(failure) => self.refusal_of(failure, method).await?,
            };
            let (nodes, is_near_failure) = (&self.shared.nodes, was_failing || is_failing());
            let would_withdraw = nodes.would_withdraw(&self.repository, &self.target, refusal.kind);
            if is_repeat || !is_near_failure || !Box::pin(would_withdraw).await {
                self.record_refusal(refusal.kind, method).await;
                return Err(LookupAnswer::Refused(refusal));
            }
            is_repeat = true;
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
                self.get_by_digest(*digest, self.budget.clone()).await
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
        let head = match head.map_err(|error| self.failure_of(&error)) {
            Ok(ManifestHead {
                manifest: Some(manifest),
                ..
            }) => return self.keep(manifest).await,
            Ok(head) => head,
            Err(failure @ CheckFailure::Failed(_)) => {
                return self.of_stale_cache(reference).await.ok_or(failure);
            }
            Err(refusal) => return Err(refusal),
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
            return self.get_by_digest(digest, self.budget.clone()).await;
        };
        if let Some(found) = self
            .shared
            .nodes
            .manifest_from_mirror(&self.repository, &digest)
            .await
        {
            return Ok(self.fresh(&found));
        }
        let of_holders = async { self.of_holders(tag, digest).await.map(Ok) };
        match Watched::new(&self.budget, |budget| self.get_by_digest(digest, budget))
            .or_substitute(of_holders)
            .await
        {
            // Some registries name a digest that they do not have.
            Err(CheckFailure::Refused(Some(refusal))) if refusal.is_not_found() => {
                self.get(reference).await
            }
            Err(failure @ CheckFailure::Failed(_)) => {
                self.of_holders(tag, digest).await.ok_or(failure)
            }
            result => result,
        }
    }

    /// The manifest that the registry has named for the tag and does not send. If no node has it either, the digest still outdates the
    /// tag's records.
    async fn of_holders(&self, tag: &Tag, named: Digest) -> Option<PublicContent> {
        let (records, repository, target) = (
            self.records(),
            &self.repository,
            self.target.by_digest(named),
        );
        if let Some(found) = Box::pin(self.shared.nodes.ask_holders(
            repository,
            &target,
            StalenessLimit::Stretched,
        ))
        .await
        {
            return Some(self.fresh(&found));
        }
        let known = records.store.tag(repository, tag);
        if known.is_some_and(|known| known.digest == named)
            && records
                .withdrawn_at(repository, Some(&self.target))
                .is_none()
        {
            records.keep_tag(repository, tag, named, self.requested_ms);
        } else {
            records
                .record_move(repository, tag, named, self.requested_ms)
                .await;
        }
        None
    }

    /// A tag that a registry cache has marked as stale. A cache does not say how old that is, so this node's records come first.
    async fn of_stale_cache(&self, reference: &Reference) -> Option<PublicContent> {
        let (records, repository, target) = (self.records(), &self.repository, &self.target);
        let is_withdrawn = [Some(target), None]
            .into_iter()
            .any(|name| records.withdrawn_at(repository, name).is_some());
        if digest_of(target).is_some() || is_withdrawn || records.has_record(repository, target) {
            return None;
        }
        let old = self
            .upstream
            .stale_manifest(&repository.name, reference)
            .await?;
        let found = PublicContent::new(old.digest, 0, ServedFrom::Upstream, 0);
        Some(PublicContent {
            stale: true,
            ..found.with_manifest(old.media_type, old.bytes)
        })
    }

    async fn get_by_digest(&self, digest: Digest, budget: RequestBudget) -> CheckResult {
        let read = |budget: RequestBudget| {
            let check = Self {
                upstream: self.upstream.within(&budget),
                budget,
                ..self.clone()
            };
            async move { check.get(&Reference::Digest(digest)).await }
        };
        let key = (self.repository.clone(), digest);
        // An older read may wait on a connection that an outage has left behind.
        let now = Instant::now();
        let since = now.checked_sub(timeouts::SILENT_READER).unwrap_or(now);
        let reads = &self.shared.reads;
        reads
            .join((key, since), Duration::ZERO, &budget, read)
            .await
    }

    async fn get_for_client(&self, reference: &Reference) -> CheckResult {
        let read = self
            .upstream
            .manifest_or_refusal(&self.repository.name, reference)
            .await;
        match read.map_err(|error| self.failure_of(&error))? {
            Ok(manifest) => self.keep(manifest).await,
            Err(refusal) => Err(CheckFailure::Refused(
                Some(refusal).filter(|one| one.status != StatusCode::UNAUTHORIZED),
            )),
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
            Ok(Err(refusal)) => return Err(CheckFailure::Refused(Some(refusal))),
            Err(error) => return Err(self.failure_of(&error)),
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
            && let refused @ (CheckFailure::Refused(_) | CheckFailure::TokenForbidden) =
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

    /// The registry has just named the digest, so the age of the other node's record does not matter.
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
                CheckFailure::Refused(Some(UpstreamRefusal::of_status(StatusCode::NOT_FOUND)))
            }
            UpstreamErrorKind::Denied
                if error.demands_login() && status == Some(StatusCode::FORBIDDEN) =>
            {
                CheckFailure::TokenForbidden
            }
            UpstreamErrorKind::Denied => CheckFailure::Refused(
                status
                    .filter(|_| !error.demands_login())
                    .map(UpstreamRefusal::of_status),
            ),
            UpstreamErrorKind::Unavailable | UpstreamErrorKind::Invalid => {
                tracing::warn!(source = %self.repository, error = %with_causes(error), "upstream cannot be asked about a repository");
                CheckFailure::Failed(error.failure_cause().with_detail(error.to_string()))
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
            let (nodes, known) = (&self.shared.nodes, records.store.tag(repository, tag));
            records.keep_tag(repository, tag, found.digest, self.requested_ms);
            nodes.replicate_to_next_seed(repository, &self.target);
            if known.is_none_or(|known| known.digest != found.digest) {
                let (digest, age_ms) = (found.digest, self.age_ms());
                nodes.report_move(repository, &self.target, HeldDigest { digest, age_ms });
            }
        }
        LookupAnswer::Found(PublicContent {
            age_ms: self.age_ms(),
            ..found
        })
    }

    /// Fails unless the registry has refused the target itself.
    async fn refusal_of(
        &self,
        failure: CheckFailure,
        method: CheckMethod,
    ) -> Result<LookupRefusal, LookupAnswer> {
        let (response, request) = match failure {
            CheckFailure::Failed(failure) => return Err(LookupAnswer::Unavailable(failure)),
            CheckFailure::TokenForbidden => (None, RefusedRequest::TokenForbidden),
            CheckFailure::Refused(Some(it)) if it.status == StatusCode::FORBIDDEN => {
                (Some(it), RefusedRequest::Forbidden)
            }
            CheckFailure::Refused(Some(it)) if it.is_not_found() && self.is_renewal => {
                (Some(it), RefusedRequest::MissingInRenewal)
            }
            CheckFailure::Refused(response) => (response, RefusedRequest::Other),
        };
        let (nodes, records) = (&self.shared.nodes, self.records());
        let (repository, target) = (&self.repository, &self.target);
        let is_about_access = response
            .as_ref()
            .is_none_or(|response| response.status == StatusCode::FORBIDDEN);
        if is_about_access && method == CheckMethod::HeadInRefusal {
            return Err(FailureCause::RefusesAll.into());
        }
        let kind = refusal_kind(response.as_ref(), records.refused_name(repository, target));
        if (is_about_access || kind == RefusalKind::NotFound)
            && let Some(cause) =
                Box::pin(nodes.outage_behind(repository, target, kind, request)).await
        {
            return Err(cause.into());
        }
        Ok(LookupRefusal { kind, response })
    }

    async fn record_refusal(&self, kind: RefusalKind, method: CheckMethod) {
        let (nodes, records) = (&self.shared.nodes, self.records());
        let (repository, target) = (&self.repository, &self.target);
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
