//! Resolves tags and digests, and finds out whether a repository is public.
//!
//! Only content that upstream serves anonymously is recorded and shared; for all other content the front end lets
//! upstream decide for each client. One node, the repository's *owner*, asks upstream for the whole cluster. The other
//! nodes cache its answers, so that each can answer alone during an outage.
//!
//! A look-up uses this node's record if it is fresh, or else tries other sources in turn: [`plan::LookupPlan`] decides the
//! order and this file sends the requests, through [`nodes`] to other nodes and through [`upstream`] to the registry.
//! Content that upstream has removed is answered from the old records only with `keep_removed`: see [`withdrawals`].
//!
//! By default a tag's record is never fresh: each look-up has upstream checked, and [`coalescing`] keeps that to about one
//! request at a time. A request goes on however long it takes; each caller has its own timeout.
//!
//! [`crate::content::downloads`] fetches the bytes of blobs.

mod answer;
mod children;
mod coalescing;
mod flights;
mod freshness;
mod nodes;
mod outage_probe;
mod own_request;
mod plan;
mod records;
mod refusals;
#[cfg(test)]
pub(crate) mod tests;
mod upstream;
mod withdrawals;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::id::{Role, repository_key};
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{
    FailureCause, RESOLVE_DEADLINE, ResolveMode, ResolveReply, ResolveRequest, ResolveTarget,
};
use darner_service::shutdown::ProcessShutdown;
use futures_util::FutureExt as _;
use tokio::time::{Instant, timeout};

pub use answer::{LookupAnswer, PublicContent};
pub(crate) use children::links;
use coalescing::{Lookup, LookupKind};
use flights::Flights;
pub(crate) use freshness::MAX_STALE_AGE;
use freshness::PUBLIC_FOR;
use own_request::OwnerLookup;
use plan::{LookupPlan, LookupStep};
use records::{RecordLifetimes, Records, StalenessLimit};

use crate::cache::LazyCache;
use crate::content::store::ContentStore;
use crate::sources::swarm::{Peers, SwarmHandle};
use crate::sources::upstream::{Upstream, Upstreams, declared_media_type};

/// As a size in the store.
pub(crate) const MAX_MANIFEST: u64 = darner_proto::oci::MAX_MANIFEST as u64;
/// After this time without an answer from upstream, a stale answer is used if there is one.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time a node that has just started has found a scheduler and other nodes.
const STARTUP_GRACE: Duration = Duration::from_secs(2);
/// How long upstream's "not found" for kept content is cached; the registry's `tag_ttl` applies if it is shorter.
const NOT_FOUND_TTL: Duration = Duration::from_secs(10);
/// The maximum number of cached "not found" answers.
const MAX_NOT_FOUND: u64 = 10_000;

/// The node's resolver. Clones share it.
#[derive(Debug, Clone)]
pub struct Resolver {
    inner: Arc<ResolverInner>,
}

#[derive(Debug)]
struct ResolverInner {
    records: Records,
    upstreams: Upstreams,
    swarm: SwarmHandle,
    peers: Peers,
    flights: Flights<Lookup, LookupAnswer>,
    /// When upstream last answered "not found" for content that may be kept.
    missing: LazyCache<(Repository, ResolveTarget), Instant>,
    outages: outage_probe::RegistryOutages,
    started: Instant,
    shutdown: ProcessShutdown,
}

/// The result of [`Resolver::learn_image`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LearnImageOutcome {
    /// No request was needed: it is no image, or its registry is not mirrored.
    Known,
    Public,
    /// The registry refuses the image to anonymous clients, or does not have it.
    NotPublic,
    /// The registry cannot be reached now; a retry may succeed.
    Unanswered,
}

impl Resolver {
    /// A resolver over the store's records.
    pub fn new(
        store: &ContentStore,
        upstreams: &Upstreams,
        swarm: &SwarmHandle,
        peers: Peers,
        shutdown: &ProcessShutdown,
    ) -> Self {
        Self {
            inner: Arc::new(ResolverInner {
                records: Records::new(store.clone()),
                upstreams: upstreams.clone(),
                swarm: swarm.clone(),
                peers,
                flights: Flights::new(shutdown),
                missing: LazyCache::expiring(MAX_NOT_FOUND, NOT_FOUND_TTL),
                outages: outage_probe::outages(),
                started: Instant::now(),
                shutdown: shutdown.clone(),
            }),
        }
    }

    /// The manifest that a tag means right now, as the manager's orders need it: cached and stale answers are not used.
    /// A mirror asks the seeds if there are any, since it may be unable to reach upstream itself.
    pub async fn manifest_now(&self, repository: &Repository, tag: &Tag) -> LookupAnswer {
        let target = ResolveTarget::Manifest(Reference::Tag(tag.clone()));
        let swarm = &self.inner.swarm;
        let seeds = plan::trusted(&target, swarm.owners());
        let answer = match seeds.is_empty() || swarm.me().role == Role::Seed {
            true => upstream::ask(self, repository, &target).await,
            false => self.search(repository, &target, LookupKind::Client).await,
        };
        match answer {
            LookupAnswer::Found(found) if found.stale => LookupAnswer::Unavailable(
                FailureCause::Other.with_detail("cannot resolve the tag: upstream is unavailable"),
            ),
            answer => answer,
        }
    }

    /// Asks upstream about a blob, since a manifest may be wrong about its size. A refusal is recorded, so the next
    /// look-up of the blob sees it.
    pub async fn measure(&self, repository: &Repository, digest: &Digest) -> LookupAnswer {
        upstream::ask(self, repository, &ResolveTarget::Blob(*digest)).await
    }

    /// Resolves a tag in the background before a client asks, if this node is a seed or knows one.
    pub fn learn(&self, repository: &Repository, tag: &Tag) {
        let target = ResolveTarget::Manifest(Reference::Tag(tag.clone()));
        let swarm = &self.inner.swarm;
        let has_seeds = !plan::trusted(&target, swarm.owners()).is_empty();
        if has_seeds || swarm.me().role == Role::Seed {
            drop(self.start(LookupKind::Client.of(repository, &target), Instant::now()));
        }
    }

    /// Answers another node, as the repository's owner or only from this node's records. Never forwards the request to
    /// another owner: two nodes that each take the other for the owner would loop.
    pub async fn answer(&self, request: ResolveRequest) -> ResolveReply {
        let ResolveRequest {
            repository,
            target,
            mode,
            backoff,
        } = request;
        let upstream = self.inner.upstreams.get(&repository.registry);
        if let Some(upstream) = &upstream {
            upstream.record_peer_rate_limit(backoff);
        }
        let answer = match mode {
            ResolveMode::Owner => {
                let answer = self.join(LookupKind::Peer.of(&repository, &target), Instant::now());
                let answer = timeout(RESOLVE_DEADLINE, answer).await;
                answer.unwrap_or_else(|_| FailureCause::Pending.into())
            }
            ResolveMode::Held => {
                self.held_only(&repository, &target, StalenessLimit::Stretched)
                    .await
            }
            ResolveMode::Removed => {
                self.held_only(&repository, &target, StalenessLimit::Removed)
                    .await
            }
            ResolveMode::Learn => {
                drop(self.start(LookupKind::Replica.of(&repository, &target), Instant::now()));
                FailureCause::Pending.into()
            }
            ResolveMode::Recheck => {
                let search = self.search(&repository, &target, LookupKind::Client);
                drop(timeout(RESOLVE_DEADLINE, search).await);
                FailureCause::Pending.into()
            }
        };
        let mut reply = answer.into();
        if let (
            ResolveReply::Unavailable {
                backoff,
                withdrawal,
                ..
            },
            Some(upstream),
        ) = (&mut reply, upstream)
        {
            *backoff = upstream.rate_limit_left();
            *withdrawal = self.withdrawal(&repository, &target);
        }
        reply
    }

    async fn held_only(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        limit: StalenessLimit,
    ) -> LookupAnswer {
        let held = self.held(repository, target, limit).await;
        held.map_or_else(
            || LookupAnswer::Unavailable(FailureCause::Other.with_detail("nothing is held here")),
            LookupAnswer::Found,
        )
    }

    /// Records that the image with this `manifest` is part of a repository, if its configuration is public there: the
    /// configuration names the content of every layer. Registries do not count this request as a pull.
    pub(crate) async fn learn_image(
        &self,
        repository: &Repository,
        digest: &Digest,
        manifest: &Bytes,
    ) -> LearnImageOutcome {
        let records = &self.inner.records;
        let is_mirrored = self.inner.upstreams.has(&repository.registry);
        let Some(config) = children::config(manifest).filter(|_| is_mirrored) else {
            return LearnImageOutcome::Known;
        };
        match self.look_up(repository, ResolveTarget::Blob(config)).await {
            LookupAnswer::Found(_) => {
                let media_type = declared_media_type(manifest).unwrap_or_default();
                records
                    .keep_manifest(repository, digest, &media_type, manifest)
                    .await;
                LearnImageOutcome::Public
            }
            LookupAnswer::Unavailable(_) => LearnImageOutcome::Unanswered,
            LookupAnswer::NotPublic
            | LookupAnswer::TargetRefused
            | LookupAnswer::NotFound
            | LookupAnswer::Removed(_) => LearnImageOutcome::NotPublic,
        }
    }

    /// Resolves `target` in `repository`. The answer includes where it came from.
    pub async fn look_up(&self, repository: &Repository, target: ResolveTarget) -> LookupAnswer {
        match self.held(repository, &target, StalenessLimit::Fresh).await {
            Some(found) => LookupAnswer::Found(found),
            None => {
                let lookup = LookupKind::Client.of(repository, &target);
                self.join(lookup, Instant::now()).await
            }
        }
    }

    async fn held(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        limit: StalenessLimit,
    ) -> Option<PublicContent> {
        let upstream = self.inner.upstreams.get(&repository.registry)?;
        let records = &self.inner.records;
        let (tag, public) = match limit {
            StalenessLimit::Removed => (upstream.keep_removed(), upstream.keep_removed()),
            StalenessLimit::Fresh | StalenessLimit::Stretched => {
                (upstream.tag_stale(), public_stale_for(&upstream))
            }
        };
        let lifetimes = RecordLifetimes {
            tag: (upstream.tag_ttl(), tag),
            public: (PUBLIC_FOR, public),
        };
        let found = records
            .look_up_record(repository, target, limit, lifetimes)
            .await;
        found.filter(|found| !self.is_withdrawn(repository, target, &found.digest, None))
    }

    async fn resolve_uncached(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        by: LookupKind,
    ) -> LookupAnswer {
        // Another look-up may just have ended.
        if let Some(found) = self.held(repository, target, StalenessLimit::Fresh).await {
            return LookupAnswer::Found(found);
        }
        let answer = self.search(repository, target, by).await;
        match answer {
            LookupAnswer::NotFound if by == LookupKind::Client => {
                let removed = self.removed(repository, target).await;
                removed.map_or(LookupAnswer::NotFound, LookupAnswer::Removed)
            }
            answer => answer,
        }
    }

    /// Tries the sources in turn until one has an answer.
    async fn search(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        by: LookupKind,
    ) -> LookupAnswer {
        let swarm = &self.inner.swarm;
        let owners = match by {
            LookupKind::Client => {
                let trusted = plan::trusted(target, swarm.owners());
                plan::owners(repository, &trusted, &swarm.me().id)
            }
            LookupKind::Peer | LookupKind::Upstream | LookupKind::Replica => Vec::new(),
        };
        let since = Instant::now();
        let mut search = LookupPlan::new(owners);
        let at_owners = OwnerLookup {
            resolver: self,
            repository,
            target,
            since,
        };
        let mut overtaking = Box::pin(at_owners.overtake().fuse());
        while let Some(step) = search.next(self.all_endpoints_down(repository)) {
            let answer = match &step {
                LookupStep::Owner(host) => tokio::select! {
                    answer = at_owners.ask(host) => answer,
                    Some(answer) = &mut overtaking => Some(answer),
                },
                LookupStep::Upstream => Some(self.ask_upstream(repository, target, since).await),
                LookupStep::LastKnown => self
                    .last_known(repository, target)
                    .await
                    .map(LookupAnswer::Found),
            };
            match answer {
                None => {}
                Some(LookupAnswer::Unavailable(failure)) => search.failed(step, failure),
                Some(answer) => return answer,
            }
        }
        let started = self.inner.started + STARTUP_GRACE;
        if Instant::now() < started {
            tokio::time::sleep_until(started).await;
            if let Some(found) = self.last_known(repository, target).await {
                return LookupAnswer::Found(found);
            }
        }
        LookupAnswer::Unavailable(search.failure)
    }

    async fn ask_upstream(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        since: Instant,
    ) -> LookupAnswer {
        let started_at = Instant::now();
        let answer = timeout(
            UPSTREAM_TIMEOUT,
            self.join(LookupKind::Upstream.of(repository, target), since),
        )
        .await;
        answer.unwrap_or_else(|_| {
            if let Some(upstream) = self.inner.upstreams.get(&repository.registry) {
                upstream.record_abandoned(started_at);
            }
            FailureCause::Pending.into()
        })
    }

    pub(crate) fn upstreams(&self) -> &Upstreams {
        &self.inner.upstreams
    }

    fn all_endpoints_down(&self, repository: &Repository) -> bool {
        let upstream = self.inner.upstreams.get(&repository.registry);
        upstream.is_some_and(|upstream| upstream.all_endpoints_down())
    }

    fn keep_public(&self, repository: &Repository, since_ms: u64) {
        let records = &self.inner.records;
        if records.store.reinstate(repository, None, since_ms)
            && records.keep_public(repository, since_ms)
        {
            self.inner.swarm.announce(vec![repository_key(repository)]);
        }
    }
}

/// How long a repository counts as public while upstream is unreachable.
fn public_stale_for(upstream: &Upstream) -> Duration {
    MAX_STALE_AGE.max(upstream.tag_stale())
}

/// The earliest time, in Unix milliseconds, at which `repository` must have been public for its content to be served in an
/// outage.
pub(crate) fn public_horizon_ms(upstreams: &Upstreams, repository: &Repository) -> u64 {
    let upstream = upstreams.get(&repository.registry);
    let stale_for = upstream.map_or(MAX_STALE_AGE, |upstream| public_stale_for(&upstream));
    darner_service::clock::now_ms().saturating_sub(freshness::millis(stale_for))
}
