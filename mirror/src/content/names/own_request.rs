//! The last step of a look-up: a node that can reach the registry asks it, whatever the owners do.
//!
//! An owner may have no way to the registry, or be treated differently by it. So its failures are checked, and an owner that
//! takes long is overtaken if the registry is quick for this node. A registry that is slow for all sends its manifest once.

use std::convert::Infallible;

use darner_proto::id::Host;
use darner_proto::name::Repository;
use darner_proto::peer::{
    FailureCause, RESOLVE_DEADLINE, RESOLVE_TIMEOUT, ResolveMode, ResolveTarget,
};
use darner_proto::timeouts;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::answer::{LookupAnswer, digest_of};
use super::{Resolver, plan};
use crate::sources::swarm::{COSTLY_WAIT, ClusterService};
use crate::sources::upstream::{Access, UpstreamErrorKind};

/// One look-up of a client of this node.
#[derive(Clone, Copy)]
pub(super) struct OwnerLookup<'a> {
    pub(super) resolver: &'a Resolver,
    pub(super) repository: &'a Repository,
    pub(super) target: &'a ResolveTarget,
    pub(super) since: Instant,
}

impl OwnerLookup<'_> {
    /// The answer of `owner`, or upstream's own if that is better. `None` if the owner gives none.
    pub(super) async fn ask(self, owner: &Host) -> Option<LookupAnswer> {
        let resolver = self.resolver;
        let request = resolver.request(self.repository, self.target, ResolveMode::Owner);
        let answer = tokio::select! {
            answer = resolver.ask_node(owner, &request, RESOLVE_TIMEOUT) => answer?,
            never = self.ping_owners() => match never {},
        };
        if self.is_doubtful(&answer) {
            return Some(self.ask_briefly().await.unwrap_or(answer));
        }
        if !matches!(answer, LookupAnswer::Unavailable(_)) {
            let failures = resolver.inner.swarm.failures();
            failures.delivered(ClusterService::Lookups, Some(&self.repository.registry));
        }
        Some(answer)
    }

    /// Pings all owners of the repository when one is slow, so that two silent ones cost one wait.
    async fn ping_owners(self) -> Infallible {
        let (swarm, peers) = (&self.resolver.inner.swarm, &self.resolver.inner.peers);
        let trusted = plan::trusted(self.target, swarm.owners());
        let owners = plan::owners(self.repository, &trusted, &swarm.me().id);
        join_all(
            owners
                .iter()
                .map(|owner| peers.reachability().until_silent(owner)),
        )
        .await;
        std::future::pending().await
    }

    /// Whether the client would get an error or an old tag. A refusal of the repository is not doubtful: the front ends then
    /// let upstream decide.
    fn is_doubtful(self, answer: &LookupAnswer) -> bool {
        let is_tag = digest_of(self.target).is_none();
        match answer {
            LookupAnswer::NotFound => true,
            LookupAnswer::Found(found) => is_tag && found.stale,
            LookupAnswer::Unavailable(failure) => is_tag && failure.cause != FailureCause::Pending,
            _ => false,
        }
    }

    /// Leaves time for an old answer, since mirrors may have no way to the registry.
    async fn ask_briefly(self) -> Option<LookupAnswer> {
        let (resolver, now) = (self.resolver, Instant::now());
        let upstream = resolver.inner.upstreams.get(&self.repository.registry)?;
        let deadline = (now + timeouts::OWNER_LOOKUP.get()).min(self.since + RESOLVE_DEADLINE);
        if now >= deadline || upstream.all_endpoints_down() {
            return None;
        }
        let answer = timeout_at(deadline, self.ask_upstream()).await;
        answer
            .inspect_err(|_| upstream.record_abandoned(now))
            .ok()?
    }

    /// Runs beside the requests to the owners, and returns upstream's answer if they take too long.
    pub(super) async fn overtake(self) -> Option<LookupAnswer> {
        let registry = Some(&self.repository.registry);
        let failures = self.resolver.inner.swarm.failures();
        let head_start = match failures.has_failed(ClusterService::Lookups, registry) {
            true => timeouts::FAILING_CLUSTER,
            false => timeouts::OWNER_LOOKUP,
        };
        sleep_until(self.since + head_start.get()).await;
        let sent_at = Instant::now();
        self.probe().await?;
        // An owner that is as fast as this node has its `HEAD` answered by now, and its `GET` after as long again.
        sleep(sent_at.elapsed()).await;
        let answer = self.ask_upstream().await?;
        if sent_at >= self.since + COSTLY_WAIT {
            failures.failed(ClusterService::Lookups, registry);
        }
        Some(answer)
    }

    /// Sends a `HEAD` for the target, which registries do not count as a pull. `None` if upstream gives no verdict.
    async fn probe(self) -> Option<()> {
        let upstreams = &self.resolver.inner.upstreams;
        let upstream = upstreams.get(&self.repository.registry)?;
        let (name, access) = (&self.repository.name, Access::Anonymous);
        let error = match self.target {
            ResolveTarget::Manifest(reference) => {
                upstream.head_manifest(name, reference, access).await.err()
            }
            ResolveTarget::Blob(digest) => upstream.head_blob(name, digest, access).await.err(),
        };
        match error.map(|error| error.kind()) {
            Some(UpstreamErrorKind::Unavailable | UpstreamErrorKind::Invalid) => None,
            _ => Some(()),
        }
    }

    /// `None` if upstream fails.
    async fn ask_upstream(self) -> Option<LookupAnswer> {
        loop {
            match self
                .resolver
                .ask_upstream(self.repository, self.target, self.since)
                .await
            {
                LookupAnswer::Unavailable(failure) if failure.cause == FailureCause::Pending => {}
                LookupAnswer::Unavailable(_) => return None,
                answer => return Some(answer),
            }
        }
    }
}
