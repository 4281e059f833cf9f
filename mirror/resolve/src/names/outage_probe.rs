//! Decides whether a refusal of something that was public is the registry's answer, or shows an outage.
//!
//! | the refusal | it is an outage if |
//! |---|---|
//! | 404 | `/v2/` gets 404 too, as from a gateway without a route |
//! | 403 | `/v2/` gets 403 too, as for an address that a firewall refuses |
//! | 401 or 403, at a registry with `public_registry` | a [probe](darner_mirror_upstream::Upstream::probe) finds that it refuses everyone, or is down |
//! | 401 | `assume_down` names the registry |
//!
//! Any other 401 causes a probe too, after which the [check](super::registry) may repeat its request.
//!
//! Each probe costs requests, so a node sends one only if the cluster has something to lose. A 403 for content is always checked, since its
//! withdrawal would outrank the records of other nodes.

use darner_mirror_upstream::{DownCause, RegistryHealth};
use darner_proto::id::{Role, repository_key};
use darner_proto::name::Repository;
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto::timeouts;
use tokio::time::timeout;

use super::answer::RefusalKind;
use super::nodes::OtherNodes;
use super::records::StalenessLimit;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RefusedRequest {
    OfSeed,
    Forbidden,
    /// Some registries respond so for every private repository.
    TokenForbidden,
    /// A renewal has got 404, so some node holds the name.
    MissingInRenewal,
    /// This node's request has got another status.
    Other,
}

impl OtherNodes {
    /// `kind` is `NotFound` for a 404. Any other stands for a refusal of access.
    pub(super) async fn outage_behind(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        kind: RefusalKind,
        request: RefusedRequest,
    ) -> Option<FailureCause> {
        let upstream = self.records.upstream(repository)?;
        let asks_cluster = self.asks_cluster(repository);
        if kind == RefusalKind::NotFound {
            // A mirror that has overtaken a slow seed lacks that seed's view, but has probed meanwhile.
            let is_in_doubt = request == RefusedRequest::MissingInRenewal
                || upstream.status(None).health == RegistryHealth::Down(DownCause::NoRoute)
                || self.is_held(repository, target, asks_cluster).await;
            return (is_in_doubt && upstream.check_route().await.is_err())
                .then_some(FailureCause::NO_ROUTE);
        }
        let is_assumed_down =
            upstream.status(None).health == RegistryHealth::Down(DownCause::Assumed);
        if (is_assumed_down || upstream.is_public())
            && self.was_public(repository, asks_cluster).await
        {
            let is_login = kind == RefusalKind::Repository && request != RefusedRequest::Forbidden;
            return match self.health(repository).await {
                RegistryHealth::Down(DownCause::Assumed) => {
                    is_login.then_some(FailureCause::RefusesWhileDown)
                }
                RegistryHealth::RefusingEveryone | RegistryHealth::Down(_) => {
                    Some(FailureCause::RefusesAll)
                }
                RegistryHealth::RefusingNode if request != RefusedRequest::OfSeed => {
                    Some(FailureCause::RefusesNode)
                }
                _ => None,
            };
        }
        if kind == RefusalKind::Repository
            && request == RefusedRequest::Other
            && self.was_public(repository, asks_cluster).await
        {
            // The caller reads the verdict from the registry's status, and repeats its request after a failure.
            self.health(repository).await;
        }
        let may_be_address = request == RefusedRequest::Forbidden
            || request == RefusedRequest::TokenForbidden && self.was_public(repository, true).await;
        (may_be_address && upstream.refuses_node().await).then_some(FailureCause::RefusesNode)
    }

    /// Whether this refusal would withdraw a record. An owner's refusal outranks the records of other nodes, so those count too.
    pub(super) async fn would_withdraw(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        kind: RefusalKind,
    ) -> bool {
        let asks_cluster = self.asks_cluster(repository);
        self.records.has_record(repository, target)
            || match kind {
                RefusalKind::Repository => self.was_public(repository, asks_cluster).await,
                _ => self.is_held(repository, target, asks_cluster).await,
            }
    }

    /// Whether this node searches for the records of other nodes. A mirror leaves that to the seeds, if there are any.
    fn asks_cluster(&self, repository: &Repository) -> bool {
        self.swarm.me().role == Role::Seed || !self.has_seeds(repository)
    }

    /// Whether this node or another may have a record of `target` that a 404 would withdraw.
    pub(super) async fn is_held(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        asks_cluster: bool,
    ) -> bool {
        if self
            .records
            .store
            .withdrawn_at(repository, Some(target))
            .is_some()
        {
            return self.records.moved_to(repository, target).is_some();
        }
        let kept = self
            .records
            .held(repository, target, StalenessLimit::Removed);
        if self.records.keeps_removed(repository) && kept.await.is_some() {
            return false;
        }
        // Clients ask for each blob before they push it, and a pull has got its links from the manifest.
        let asks_cluster = asks_cluster && matches!(target, ResolveTarget::Manifest(_));
        self.records.has_record(repository, target)
            || asks_cluster
                && timeout(
                    timeouts::HOLDER_SEARCH,
                    self.find_holders(repository, target),
                )
                .await
                .map_or(true, |(holders, _)| !holders.is_empty())
    }

    async fn was_public(&self, repository: &Repository, asks_cluster: bool) -> bool {
        let store = &self.records.store;
        store.public_since(repository).is_some()
            || asks_cluster
                && store.withdrawn_at(repository, None).is_none()
                && timeout(
                    timeouts::HOLDER_SEARCH,
                    self.swarm.find(&repository_key(repository)),
                )
                .await
                .is_ok_and(|holders| !holders.is_empty())
    }
}
