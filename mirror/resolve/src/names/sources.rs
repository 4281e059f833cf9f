//! Connects a [`Lookup`] to the other nodes and the registry.

use darner_mirror_swarm::{ClusterService, ClusterWait};
use darner_mirror_upstream::{RegistryReach, RequestBudget};
use darner_proto::id::Host;
use darner_proto::name::Repository;
use darner_proto::peer::{FailureCause, ResolveTarget};
use tokio::time::Instant;

use super::answer::{LookupAnswer, digest_of};
use super::last_known::FailedLookup;
use super::lookup::Lookup;
use super::registry::CheckMethod;
use super::{Asker, Resolver};
use crate::names::PublicContent;
use crate::names::lookup::LookupSources;

struct ClusterSources<'a> {
    resolver: &'a Resolver,
    repository: &'a Repository,
    target: &'a ResolveTarget,
    /// When the look-up began. It may share any check that began later.
    since: Instant,
    budget: &'a RequestBudget,
}

impl Resolver {
    pub(super) async fn search(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        asker: Asker,
        asks_owners: bool,
        budget: &RequestBudget,
    ) -> LookupAnswer {
        let has_failed = self
            .nodes
            .swarm
            .failures()
            .has_failed(ClusterService::Lookups, Some(&repository.registry));
        let lookup = Lookup {
            sources: ClusterSources {
                resolver: self,
                repository,
                target,
                since: Instant::now(),
                budget,
            },
            budget: budget.clone(),
            asker,
            is_tag: digest_of(target).is_none(),
            reads_manifest: asker == Asker::ClientWithGet
                && matches!(target, ResolveTarget::Manifest(_)),
            owners: if asks_owners {
                self.nodes.owners(repository, target)
            } else {
                Vec::new()
            },
            head_start: ClusterWait::head_start_of_owners(has_failed),
            starting_until: self.starting_until,
        };
        Box::pin(lookup.run()).await
    }
}

impl LookupSources for ClusterSources<'_> {
    async fn ask_owner(&self, owner: &Host) -> Option<LookupAnswer> {
        Box::pin(
            self.resolver
                .nodes
                .ask_owner(owner, self.repository, self.target, self.budget),
        )
        .await
    }

    async fn probe(&self, budget: RequestBudget) -> Result<(), FailureCause> {
        self.resolver
            .registry
            .probe(self.repository, self.target, &budget)
            .await
    }

    async fn check(&self, method: CheckMethod, budget: RequestBudget) -> LookupAnswer {
        let key = (self.repository.clone(), self.target.clone(), method);
        self.resolver.registry.join(key, self.since, &budget).await
    }

    fn reach(&self) -> RegistryReach {
        let upstream = self.resolver.nodes.records.upstream(self.repository);
        upstream.map_or(RegistryReach::Open, |it| it.status(None).reach)
    }

    async fn is_registry_silent(&self) -> bool {
        let nodes = &self.resolver.nodes;
        Box::pin(nodes.is_held(self.repository, self.target, true)).await
            && nodes.health(self.repository).await.is_silent()
    }

    async fn last_known(&self, lookup: FailedLookup) -> Option<PublicContent> {
        Box::pin(
            self.resolver
                .nodes
                .last_known(self.repository, self.target, lookup),
        )
        .await
    }

    async fn removed(&self) -> Option<PublicContent> {
        Box::pin(self.resolver.nodes.removed(self.repository, self.target)).await
    }

    fn record_owners(&self, have_failed: bool) {
        let (failures, registry) = (
            self.resolver.nodes.swarm.failures(),
            Some(&self.repository.registry),
        );
        if have_failed {
            failures.failed(ClusterService::Lookups, registry);
        } else {
            failures.delivered(ClusterService::Lookups, registry);
        }
    }
}
