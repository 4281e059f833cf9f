//! Finds out what anonymous clients get for a tag or a digest, and so whether content is public.
//!
//! Only content that upstream serves anonymously is recorded and shared. Whether such an answer
//! stands for a client is decided by the content service. One node, the repository's first *owner*,
//! asks upstream for the whole cluster.
//!
//! A look-up uses this node's record if it is fresh. By default a tag's record never is: each
//! look-up has upstream checked, and [`coalescing`] keeps that to about one request at a time. A
//! request goes on however long it takes; each caller has its own timeout. If the look-up fails,
//! the caller may [`search`] for what the cluster holds.
//!
//! | module | its job |
//! |---|---|
//! | [`lookup`] | asks the owners and the registry |
//! | [`registry`] | the requests of one check at the registry |
//! | [`search`] | collects the nodes' records after a failure |
//! | [`renewal`], [`learning`] | keep the names of held images ready for an outage |
//! | [`knowledge`] | gives probes their manifests |
//! | [`nodes`], [`owners`] | other nodes, and which of them are trusted |
//! | [`records`], [`freshness`], [`withdrawals`] | this node's store |

mod answer;
mod children;
mod coalescing;
mod freshness;
mod knowledge;

mod learning;
mod lookup;
mod nodes;

mod owners;
mod records;

mod registry;
mod renewal;
mod search;
#[cfg(test)]
mod tests;

mod withdrawals;

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_peer_client::{Peers, SwarmHandle};
use darner_mirror_store::{ContentStore, TagRecord};
use darner_mirror_upstream::{RequestBudget, Upstreams};
use darner_proto::digest::Digest;
use darner_proto::id::Role;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{FailureCause, ResolveMode, ResolveReply, ResolveRequest, ResolveTarget};
use darner_proto::timeouts;
use darner_proto_reports::outage::choice::ClaimedRecord;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::flights::Flights;
pub use answer::digest_of;
pub use answer::{LookupAnswer, LookupRefusal, PublicContent, RefusalKind};
pub use children::links;
use coalescing::NODE_PACING;
pub use freshness::MAX_STALE_AGE;
use knowledge::NodeKnowledge;
pub use learning::{LearnImageOutcome, RuntimeManifest};
use nodes::OtherNodes;
use records::{Records, StalenessLimit};
use registry::{CheckMethod, RegistryChecks};
use renewal::RenewalChecks;
pub use renewal::{HeldName, RENEWAL_INTERVAL, RenewalOutcome};
pub use search::Claims;

/// As a size in the store.
pub const MAX_MANIFEST: u64 = darner_proto::oci::MAX_MANIFEST as u64;
/// After this time a node that has just started has found a scheduler and other nodes.
const STARTUP_GRACE: Duration = Duration::from_secs(2);

/// The node's resolver. Clones share it.
#[derive(Debug, Clone)]
pub struct Resolver {
    nodes: Arc<OtherNodes>,
    registry: RegistryChecks,
    lookups: Arc<Flights<(Repository, ResolveTarget, Asker), LookupAnswer>>,
    renewals: Arc<RenewalChecks>,
    knowledge: Arc<NodeKnowledge>,
    starting_until: Instant,
}

/// The program that a look-up is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Asker {
    /// A client of this node, or the node itself: the repository's owners are asked first.
    Client,
    /// A client that has sent `GET`, which the registry may answer differently from `HEAD`.
    ClientWithGet,
    /// A client whose own request decides if anonymous clients are refused. So an owner's refusal
    /// needs no check.
    ClientWithOwnRequest,
    /// Another node, which takes this one for an owner.
    Peer,
}

impl Resolver {
    /// A resolver over the store's records.
    pub fn new(
        store: &ContentStore,
        upstreams: &Upstreams,
        swarm: &SwarmHandle,
        peers: Peers,
        takes_tags_only_from_seeds: bool,
        shutdown: &ProcessShutdown,
    ) -> Self {
        let records = Records::new(store, upstreams, swarm);
        let nodes = OtherNodes {
            records,
            swarm: swarm.clone(),
            peers,
            shutdown: shutdown.clone(),
            takes_tags_only_from_seeds,
        };
        let knowledge = Arc::new(NodeKnowledge {
            nodes: nodes.clone(),
            listed: Default::default(),
        });
        upstreams.probe_manifests_of(Arc::downgrade(&knowledge) as _);
        Self {
            knowledge,
            registry: RegistryChecks::new(&nodes),
            nodes: Arc::new(nodes),
            lookups: Arc::new(Flights::new(shutdown)),
            renewals: Arc::default(),
            starting_until: Instant::now() + STARTUP_GRACE,
        }
    }

    /// Resolves `target` in `repository`. The answer includes where it came from.
    pub fn look_up<'a>(
        &'a self,
        repository: &'a Repository,
        target: &'a ResolveTarget,
        asker: Asker,
        budget: &'a RequestBudget,
    ) -> BoxFuture<'a, LookupAnswer> {
        Box::pin(async move {
            let records = &self.nodes.records;
            if let Some(found) = records
                .held(repository, target, StalenessLimit::Fresh)
                .await
            {
                return LookupAnswer::Found(found);
            }
            let answer = self.join(repository, target, asker, budget).await;
            // A tag is checked with `HEAD`, and the registry may refuse only the `GET` that this
            // client has sent.
            if let LookupAnswer::Found(found) = &answer
                && asker == Asker::ClientWithGet
                && digest_of(target).is_none()
                && records
                    .confirmed_for(repository, &found.digest)
                    .await
                    .is_none()
                && let LookupAnswer::Refused(refusal) = self
                    .join(repository, &target.by_digest(found.digest), asker, budget)
                    .await
                && refusal.kind != RefusalKind::NotFound
            {
                return LookupAnswer::Refused(refusal);
            }
            answer
        })
    }

    /// Like [`Resolver::look_up`], but no record counts as fresh.
    pub fn look_up_now<'a>(
        &'a self,
        repository: &'a Repository,
        target: &'a ResolveTarget,
        asker: Asker,
        budget: &'a RequestBudget,
    ) -> BoxFuture<'a, LookupAnswer> {
        Box::pin(async move {
            // A mirror may be unable to reach upstream itself, but a seed must not take the answer
            // from another's cache.
            let is_seed = self.nodes.swarm.me().role == Role::Seed;
            let owners = if is_seed {
                Vec::new()
            } else {
                self.nodes.owners(repository, target)
            };
            self.look_up_at(&owners, (repository, target), asker, budget)
                .await
        })
    }

    /// Like [`Resolver::look_up_now`], but without the owners.
    pub fn look_up_alone<'a>(
        &'a self,
        repository: &'a Repository,
        target: &'a ResolveTarget,
        asker: Asker,
        budget: &'a RequestBudget,
    ) -> BoxFuture<'a, LookupAnswer> {
        Box::pin(self.look_up_at(&[], (repository, target), asker, budget))
    }

    /// Records that the registry has named `digest` for an anonymous request of the tag.
    pub fn keep_named(&self, repository: &Repository, tag: &Tag, digest: Digest, at_ms: u64) {
        self.nodes
            .records
            .keep_tag(repository, tag, &ClaimedRecord::new(digest, at_ms));
    }

    /// Without seeds a look-up asks no other node about a tag, although the owners may have a route
    /// that this node lacks.
    pub fn have_mirrors_look_up<'a>(
        &'a self,
        repository: &'a Repository,
        target: &'a ResolveTarget,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if !self.has_seeds(repository) {
                self.nodes.have_owners_recheck(repository, target).await;
            }
        })
    }

    pub fn takes_tags_only_from_seeds(&self) -> bool {
        self.nodes.takes_tags_only_from_seeds
    }

    /// Whether a seed has a part in the repository.
    pub fn has_seeds(&self, repository: &Repository) -> bool {
        self.nodes.has_seeds(repository)
    }

    /// Whether this node's records say that `target` was public, however long ago.
    pub fn has_record(&self, repository: &Repository, target: &ResolveTarget) -> bool {
        self.nodes.records.has_record(repository, target)
    }

    /// Whether this node or another may have a public record of `target`.
    pub fn may_be_held<'a>(
        &'a self,
        repository: &'a Repository,
        target: &'a ResolveTarget,
    ) -> BoxFuture<'a, bool> {
        Box::pin(self.nodes.is_held(repository, target, RefusalKind::Target))
    }

    /// Whether anonymous clients were given any content of the repository, and have not been
    /// refused it since.
    pub fn is_public(&self, repository: &Repository) -> bool {
        self.nodes.records.store.public_since(repository).is_some()
    }

    /// Whether `target` is a tag that `tag_ttl` lets this node answer alone.
    pub async fn is_cached_tag(&self, repository: &Repository, target: &ResolveTarget) -> bool {
        let records = &self.nodes.records;
        digest_of(target).is_none()
            && records.fresh_for_ms(repository) > 0
            && records
                .held(repository, target, StalenessLimit::Fresh)
                .await
                .is_some()
    }

    /// Whether the registry or a public manifest has ever placed the digest in the repository.
    pub fn is_linked(&self, repository: &Repository, digest: &Digest) -> bool {
        self.nodes.records.store.link(repository, digest).is_some()
    }

    /// Asks upstream now. A refusal is recorded, so the next look-up sees it.
    pub fn check<'a>(
        &'a self,
        repository: &'a Repository,
        target: &'a ResolveTarget,
    ) -> BoxFuture<'a, LookupAnswer> {
        Box::pin(async move {
            self.registry
                .ask(
                    (repository.clone(), target.clone(), CheckMethod::Head),
                    &background_budget(),
                )
                .await
        })
    }

    /// Handles the manager's report that a tag now means `digest`. Only upstream and seeds are
    /// trusted with tags, so a differing record is just marked stale. A seed, or a node that knows
    /// one, then looks the tag up in the background.
    pub fn expect_tag(&self, repository: &Repository, tag: &Tag, digest: &Digest) {
        let records = &self.nodes.records;
        let latest = now_ms().saturating_sub(records.fresh_for_ms(repository));
        records.age_tag(repository, tag, digest, latest);
        // A look-up of a fresh record would only answer later callers with it, also after the next
        // report.
        let record = records.store.tag(repository, tag);
        let is_fresh = record.is_some_and(|record| record.checked_ms > latest);
        if self.nodes.has_seeds(repository) && !is_fresh {
            let key = (
                repository.clone(),
                ResolveTarget::Manifest(Reference::Tag(tag.clone())),
                Asker::Client,
            );
            let lookup = self.clone().run(key.clone(), background_budget());
            drop(
                self.lookups
                    .join(key, Some(Instant::now()), NODE_PACING, lookup),
            );
        }
    }

    /// Answers another node, as the repository's owner or only from this node's records.
    pub fn answer(&self, request: ResolveRequest) -> BoxFuture<'_, ResolveReply> {
        Box::pin(async move {
            let (repository, target) = (&request.repository, &request.target);
            let deadline = Instant::now() + timeouts::OWNER_DEADLINE;
            let budget = match request.attempts {
                Some(attempts) => RequestBudget::of_share(deadline, attempts),
                None => RequestBudget::until(deadline),
            };
            let key = (repository.clone(), target.clone(), Asker::Peer);
            let running = self
                .lookups
                .latest(&key)
                .filter(|_| request.attempts == Some(0));
            let answer = match (request.mode, running) {
                (ResolveMode::Owner, Some(running)) => running.boxed(),
                (ResolveMode::Owner, None) => {
                    self.join(repository, target, Asker::Peer, &budget).boxed()
                }
                (ResolveMode::Held, _) => self
                    .nodes
                    .held_here(repository, target, StalenessLimit::Stretched)
                    .boxed(),
                (ResolveMode::Removed, _) => self
                    .nodes
                    .held_here(repository, target, StalenessLimit::Removed)
                    .boxed(),
                (ResolveMode::Recheck, _) => {
                    self.look_up_alone(repository, target, Asker::Peer, &budget)
                }
            };
            let answer = timeout_at(deadline, answer).await;
            let mut reply = answer.unwrap_or(FailureCause::Pending.into()).into();
            if let ResolveReply::Unavailable { withdrawal, .. } = &mut reply {
                *withdrawal = self.nodes.records.withdrawal(repository, target);
            }
            reply
        })
    }

    /// Withdraws a manifest that upstream has refused in a request which began at `since`, unless
    /// upstream has sent it since. A look-up cannot find that out while a rate limit stops its
    /// requests.
    pub fn withdraw_unless_sent<'a>(
        &'a self,
        repository: &'a Repository,
        target: &'a ResolveTarget,
        since: Instant,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let records = &self.nodes.records;
            let age = match target {
                ResolveTarget::Manifest(Reference::Digest(digest)) => {
                    records.confirmed_for(repository, digest).await
                }
                ResolveTarget::Manifest(Reference::Tag(_)) => None,
                ResolveTarget::Blob(_) => return,
            };
            if age.is_none_or(|age| age > since.elapsed())
                && records
                    .withdraw(
                        repository,
                        target,
                        now_ms().saturating_sub(freshness::millis(since.elapsed())),
                    )
                    .await
            {
                self.nodes.have_owners_recheck(repository, target).await;
            }
        })
    }

    /// When upstream withdrew `target`, or with `None` the repository, if that keeps it from being
    /// served.
    pub fn withdrawn_at(
        &self,
        repository: &Repository,
        target: Option<&ResolveTarget>,
    ) -> Option<u64> {
        self.nodes.records.withdrawn_at(repository, target)
    }

    /// The Unix milliseconds at which this node stops serving a public repository in an outage, or
    /// a tag of it; 0 if it has.
    pub fn served_until_ms(&self, repository: &Repository, tag: Option<(&Tag, &TagRecord)>) -> u64 {
        self.nodes
            .records
            .served_until_ms(repository, tag, StalenessLimit::Stretched)
            .unwrap_or(0)
    }

    pub fn upstreams(&self) -> &Upstreams {
        &self.nodes.records.upstreams
    }

    /// A look-up that concurrent callers share.
    async fn join(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        asker: Asker,
        budget: &RequestBudget,
    ) -> LookupAnswer {
        let may_be_old =
            digest_of(target).is_some() || self.nodes.records.fresh_for_ms(repository) > 0;
        let key = (repository.clone(), target.clone(), asker);
        let lookup = self.clone().run(key.clone(), budget.clone());
        coalescing::join(
            &self.lookups,
            (key, Instant::now()),
            (NODE_PACING, may_be_old),
            lookup,
        )
        .await
    }

    fn run(
        self,
        (repository, target, asker): (Repository, ResolveTarget, Asker),
        budget: RequestBudget,
    ) -> BoxFuture<'static, LookupAnswer> {
        Box::pin(async move {
            // Another look-up may just have ended.
            if let Some(found) = self
                .nodes
                .records
                .held(&repository, &target, StalenessLimit::Fresh)
                .await
            {
                return LookupAnswer::Found(found);
            }
            // Two nodes that each take the other for the owner would loop.
            let owners = if asker == Asker::Peer {
                Vec::new()
            } else {
                self.nodes.owners(&repository, &target)
            };
            self.look_up_at(&owners, (&repository, &target), asker, &budget)
                .await
        })
    }
}

/// For a look-up that no client waits for.
pub fn background_budget() -> RequestBudget {
    RequestBudget::until(Instant::now() + timeouts::SILENT_REGISTRY)
}

/// The earliest time, in Unix milliseconds, at which `repository` must have been public for its
/// content to be served in an outage.
pub fn public_horizon_ms(upstreams: &Upstreams, repository: &Repository) -> u64 {
    let upstream = upstreams.get(&repository.registry);
    let tag_stale = upstream.map_or(Some(MAX_STALE_AGE), |upstream| upstream.tag_stale());
    tag_stale.map_or(0, |it| {
        now_ms().saturating_sub(freshness::millis(it.max(MAX_STALE_AGE)))
    })
}
