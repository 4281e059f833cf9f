//! One look-up: the owners come first, then the registry. It ends with the registry's answer or
//! with a failure, and never with an old record.
//!
//! A node that can reach the registry gets its answer, whatever the owners do: an owner may have no
//! route to the registry, or be treated differently by it. So this node checks an owner's bad news,
//! and overtakes an owner that takes long.

use std::pin::pin;
use std::time::Duration;

use darner_mirror_peer_client::{ClusterService, ClusterWait};
use darner_mirror_upstream::RequestBudget;
use darner_proto::id::Host;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto::timeouts;
use darner_service::clock::now_ms;
use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep, timeout};

use super::answer::{LookupAnswer, LookupRefusal, RefusalKind};
use super::registry::CheckMethod;
use super::{Asker, Resolver};

struct Lookup<'a> {
    resolver: &'a Resolver,
    repository: &'a Repository,
    target: &'a ResolveTarget,
    asker: Asker,
    budget: &'a RequestBudget,
    /// It may share any check that begins later.
    began_at: Instant,
    began_ms: u64,
}

impl Resolver {
    /// A look-up that uses no record. `owners` are asked in turn.
    pub(super) async fn look_up_at(
        &self,
        owners: &[Host],
        (repository, target): (&Repository, &ResolveTarget),
        asker: Asker,
        budget: &RequestBudget,
    ) -> LookupAnswer {
        let lookup = Lookup {
            resolver: self,
            repository,
            target,
            asker,
            budget,
            began_at: Instant::now(),
            began_ms: now_ms(),
        };
        let answer = match owners {
            [] => lookup.ask_registry().boxed().await,
            owners => lookup.race_owners_and_registry(owners).boxed().await,
        };
        if answer.is_missing()
            && asker != Asker::Peer
            && let Some(last) = self.removed(repository, target).boxed().await
        {
            return LookupAnswer::Removed(last);
        }
        answer
    }
}

impl Lookup<'_> {
    /// The first answer stands. A failure on one side waits for the other.
    async fn race_owners_and_registry(&self, owners: &[Host]) -> LookupAnswer {
        let (failures, registry) = (
            self.resolver.nodes.swarm.failures(),
            Some(&self.repository.registry),
        );
        let head_start = ClusterWait::head_start_of_owners(
            failures.has_failed(ClusterService::Lookups, registry),
        );
        let mut asked = pin!(self.ask_owners(owners));
        let (of_owner, own_failure) = tokio::select! {
            biased;
            of_owner = &mut asked => (of_owner, None),
            own = self.overtake(head_start) => {
                if own.failure().is_none() {
                    if ClusterWait::is_costly(head_start) {
                        failures.failed(ClusterService::Lookups, registry);
                    }
                    return own;
                }
                (asked.await, Some(own))
            }
        };
        match (of_owner, own_failure) {
            (Some(LookupAnswer::Found(found)), _) => {
                failures.delivered(ClusterService::Lookups, registry);
                LookupAnswer::Found(found)
            }
            (Some(LookupAnswer::Refused(refusal)), _) => self.check_refusal_of_seed(refusal).await,
            (_, Some(own_failure)) => own_failure,
            (_, None) => self.ask_registry().await,
        }
    }

    /// The answer of the first owner that has one. The others would have the same.
    async fn ask_owners(&self, owners: &[Host]) -> Option<LookupAnswer> {
        let nodes = &self.resolver.nodes;
        for owner in owners {
            let answer = nodes
                .ask_owner(owner, self.repository, self.target, self.budget)
                .await;
            if answer.is_some() {
                return answer;
            }
        }
        None
    }

    /// Asks the registry after `head_start`. A `HEAD` comes first, so that a registry that is slow
    /// for all nodes sends its manifest once: an owner that is as fast as this node has its `GET`
    /// answered after as long again.
    async fn overtake(&self, head_start: Duration) -> LookupAnswer {
        sleep(head_start).await;
        if let ResolveTarget::Manifest(reference) = self.target {
            let (resolver, sent_at) = (self.resolver, Instant::now());
            match resolver
                .registry
                .head(self.repository, reference, self.budget)
                .await
            {
                Ok(named) => {
                    if let (Some(digest), Reference::Tag(tag)) = (named, reference) {
                        resolver.keep_named(self.repository, tag, digest, self.began_ms);
                    }
                    sleep(sent_at.elapsed()).await;
                }
                Err(refused @ LookupAnswer::Refused(_)) => {
                    return self.repeat_as_get(refused).await;
                }
                Err(failed) => return failed,
            }
        }
        self.ask_registry().await
    }

    async fn ask_registry(&self) -> LookupAnswer {
        self.repeat_as_get(self.check(CheckMethod::Head).await)
            .await
    }

    /// A refused `HEAD` decides nothing for a client that has sent `GET`.
    async fn repeat_as_get(&self, answer: LookupAnswer) -> LookupAnswer {
        let has_response = matches!(&answer, LookupAnswer::Refused(it) if it.response.is_some());
        if !has_response || self.method_of_client() != CheckMethod::Get {
            return answer;
        }
        Some(self.check(CheckMethod::Get).await)
            .filter(|it| it.failure().is_none())
            .unwrap_or(answer)
    }

    /// A seed's refusal stands if this node gets no response. It is not checked if the client's own
    /// request follows anyway, as for a private repository, unless it would withdraw a record.
    async fn check_refusal_of_seed(&self, refusal: LookupRefusal) -> LookupAnswer {
        use FailureCause::{RefusesAll, RefusesWhileDown, Status};
        let (records, repository) = (&self.resolver.nodes.records, self.repository);
        let would_withdraw = match refusal.kind {
            RefusalKind::Repository => self.resolver.is_public(repository),
            _ => records.has_record(repository, self.target),
        };
        if would_withdraw
            || refusal.kind != RefusalKind::Repository && self.asker != Asker::ClientWithOwnRequest
        {
            let own = timeout(timeouts::OWNER_LOOKUP, self.check(self.method_of_client())).await;
            // The seed may not know that the name is held, and has then not probed.
            let is_judged = |it: &LookupAnswer| {
                matches!(
                    it.failure(),
                    None | Some(RefusesAll | RefusesWhileDown | Status(404))
                )
            };
            if let Some(own) = own.ok().filter(is_judged) {
                return own;
            }
        }
        records
            .record_refusal(repository, self.target, refusal.kind, self.began_ms)
            .await;
        LookupAnswer::Refused(refusal)
    }

    fn method_of_client(&self) -> CheckMethod {
        match (self.asker, self.target) {
            (Asker::ClientWithGet, ResolveTarget::Manifest(_)) => CheckMethod::Get,
            _ => CheckMethod::Head,
        }
    }

    async fn check(&self, method: CheckMethod) -> LookupAnswer {
        let key = (self.repository.clone(), self.target.clone(), method);
        self.resolver
            .registry
            .join(key, self.began_at, self.budget)
            .boxed()
            .await
    }
}
