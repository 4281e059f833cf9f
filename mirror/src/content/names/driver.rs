//! Carries out the actions of one [`Lookup`], and waits for their events.

use darner_mirror_swarm::{ClusterService, ClusterWait};
use darner_proto::id::Role;
use darner_proto::name::Repository;
use darner_proto::peer::ResolveTarget;
use darner_proto::timeouts;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep_until};

use super::answer::{LookupAnswer, digest_of};
use super::lookup::{Lookup, LookupAction, LookupEvent, LookupPlan};
use super::{Asker, Resolver};

impl Resolver {
    pub(super) async fn search(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        asker: Asker,
        asks_owners: bool,
    ) -> LookupAnswer {
        let (since, upstream) = (Instant::now(), self.nodes.records.upstream(repository));
        let (failures, registry) = (self.nodes.swarm.failures(), Some(&repository.registry));
        let mut lookup = Lookup::new(self.plan(repository, target, asker, asks_owners));
        let (mut event, mut pending) = (LookupEvent::Time, FuturesUnordered::new());
        loop {
            let is_down = upstream
                .as_ref()
                .is_some_and(|upstream| upstream.all_endpoints_down());
            for action in lookup.apply(since.elapsed(), is_down, event) {
                match action {
                    LookupAction::Finish(answer) => return answer,
                    LookupAction::RecordOwners { have_failed: true } => {
                        failures.failed(ClusterService::Lookups, registry)
                    }
                    LookupAction::RecordOwners { have_failed: false } => {
                        failures.delivered(ClusterService::Lookups, registry)
                    }
                    LookupAction::RecordSilence(sent_at) => upstream
                        .iter()
                        .for_each(|one| one.record_abandoned(since + sent_at)),
                    request => pending.extend(self.send(request, repository, target, since)),
                }
            }
            let wake_at = lookup.wake_at();
            event = tokio::select! {
                biased;
                Some(event) = pending.next() => event,
                () = sleep_until(since + wake_at.unwrap_or_default()), if wake_at.is_some() => LookupEvent::Time,
            };
        }
    }

    fn plan(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        asker: Asker,
        asks_owners: bool,
    ) -> LookupPlan {
        let failures = self.nodes.swarm.failures();
        let has_failed = failures.has_failed(ClusterService::Lookups, Some(&repository.registry));
        let owners = if asks_owners {
            self.nodes.owners(repository, target)
        } else {
            Vec::new()
        };
        LookupPlan {
            is_tag: digest_of(target).is_none(),
            reads_manifest: asker == Asker::ClientWithGet
                && matches!(target, ResolveTarget::Manifest(_)),
            checks_refusals: asker != Asker::ClientWithOwnRequest,
            accepts_removed: asker != Asker::Peer && self.nodes.records.keeps_removed(repository),
            has_seeds: owners.iter().any(|owner| owner.role == Role::Seed),
            owners,
            is_for_peer: asker == Asker::Peer,
            head_start: ClusterWait::head_start_of_owners(has_failed),
            check_time: timeouts::OWNER_LOOKUP,
            starting_until: self
                .starting_until
                .saturating_duration_since(Instant::now()),
        }
    }

    /// The event that will follow `action`, if it is a request.
    fn send<'a>(
        &'a self,
        action: LookupAction,
        repository: &'a Repository,
        target: &'a ResolveTarget,
        since: Instant,
    ) -> Option<BoxFuture<'a, LookupEvent>> {
        let nodes = &self.nodes;
        Some(match action {
            LookupAction::AskOwner(owner) => {
                async move { LookupEvent::Owner(nodes.ask_owner(&owner, repository, target).await) }
                    .boxed()
            }
            LookupAction::Probe => self
                .registry
                .probe(repository, target)
                .map(LookupEvent::Probe)
                .boxed(),
            LookupAction::AskRegistry(method) => {
                let check = self
                    .registry
                    .join((repository.clone(), target.clone(), method), since);
                check.map(LookupEvent::Registry).boxed()
            }
            LookupAction::FindLastKnown => nodes
                .last_known(repository, target)
                .map(LookupEvent::LastKnown)
                .boxed(),
            LookupAction::FindRemoved => nodes
                .removed(repository, target)
                .map(LookupEvent::Removed)
                .boxed(),
            LookupAction::RecordOwners { .. }
            | LookupAction::RecordSilence(_)
            | LookupAction::Finish(_) => return None,
        })
    }
}
