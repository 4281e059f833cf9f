//! Decides whether a refusal of something that was public is the registry's answer, or shows an outage.
//!
//! | the refusal | it is an outage if |
//! |---|---|
//! | 404 | `/v2/` gets 404 too, as from a gateway without a route |
//! | 401 or 403, at a registry with `public_registry` | another public repository is refused too, as at Docker Hub in September 2025 |
//!
//! Each probe costs requests, so a node sends one only if the cluster has something to lose. Without a repository to probe it
//! believes the refusal.

use std::time::Duration;

use darner_mirror_upstream::Upstream;
use darner_proto::id::{Role, repository_key};
use darner_proto::name::Repository;
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto::timeouts;
use darner_service::clock::now_ms;
use tokio::time::timeout;

use super::answer::RefusalKind;
use super::freshness;
use super::nodes::OtherNodes;
use super::records::{StalenessLimit, public_stale_for};

/// A registry that has just answered also answers the probe quickly, unless it has an outage.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl OtherNodes {
    /// `kind` is `NotFound` for a 404. Any other stands for a refusal of access.
    pub(super) async fn outage_behind(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        kind: RefusalKind,
    ) -> Option<FailureCause> {
        let upstream = self.records.upstream(repository)?;
        // A seed has looked at the rest of the cluster.
        let asks_cluster = self.swarm.me().role == Role::Seed || !self.has_seeds(repository);
        if kind == RefusalKind::NotFound {
            let is_held = self.is_held(repository, target, asks_cluster).await;
            (is_held && upstream.check_route().await.is_err()).then_some(FailureCause::NO_ROUTE)
        } else {
            let refuses_all = self.refuses_all(&upstream, repository, asks_cluster).await;
            refuses_all.then_some(FailureCause::RefusesAll)
        }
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
            return false;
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

    async fn refuses_all(
        &self,
        upstream: &Upstream,
        repository: &Repository,
        asks_cluster: bool,
    ) -> bool {
        let (registry, store) = (&repository.registry, &self.records.store);
        if !upstream.is_public() {
            return false;
        }
        let lasts = public_stale_for(upstream).max(upstream.keep_removed());
        let mut known = self.records.public(registry);
        let now = now_ms();
        known.retain(|(_, since)| now.saturating_sub(*since) < freshness::millis(lasts));
        let own = probe_target(repository, &known).map(|it| it.name.clone());
        let built_in = || {
            upstream
                .public_witness()
                .filter(|it| *it != repository.name)
        };
        let Some(witness) = own.or_else(built_in) else {
            return false;
        };
        let was_public = known.iter().any(|(known, _)| known == repository)
            || asks_cluster
                && store.withdrawn_at(repository, None).is_none()
                && timeout(
                    timeouts::HOLDER_SEARCH,
                    self.swarm.find(&repository_key(repository)),
                )
                .await
                .is_ok_and(|holders| !holders.is_empty());
        if !was_public
            || timeout(
                PROBE_TIMEOUT,
                Box::pin(upstream.allows_anonymous_reads(&witness)),
            )
            .await
                == Ok(true)
        {
            return false;
        }
        tracing::warn!(%registry, source = %repository, %witness, "the registry refuses access to public repositories; treating it as an outage");
        true
    }
}

/// Picks a repository to probe when `refused` is denied: in another namespace if possible, the most recently public
/// first.
fn probe_target<'a>(
    refused: &Repository,
    known: &'a [(Repository, u64)],
) -> Option<&'a Repository> {
    let others = known.iter().filter(|(other, _)| other != refused);
    let chosen =
        others.max_by_key(|(other, since)| (namespace(other) != namespace(refused), *since));
    chosen.map(|(witness, _)| witness)
}

fn namespace(repository: &Repository) -> Option<&str> {
    repository.name.as_str().split('/').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probe_prefers_another_namespace() {
        let repository = |name: &str| Repository {
            registry: "docker.io".parse().unwrap(),
            name: name.parse().unwrap(),
        };
        let known = |names: &[&str]| -> Vec<_> {
            let names = names.iter().zip(1..);
            names
                .map(|(name, since)| (repository(name), since))
                .collect()
        };
        for (names, expected) in [
            (&["a/1", "b/1", "c/1", "a/2"][..], Some("c/1")),
            (&["a/1", "a/2", "a/3"], Some("a/3")),
            (&["a/1"], None),
            // Only other nodes know it as public.
            (&["b/1", "c/1"], Some("c/1")),
        ] {
            let known = known(names);
            let chosen = probe_target(&repository("a/1"), &known);
            assert_eq!(chosen, expected.map(repository).as_ref(), "{names:?}");
        }
    }
}
