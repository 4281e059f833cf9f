//! Decides why a registry refuses anonymous access to a repository that was public: the repository may be private now,
//! or the registry may have an outage. Docker Hub has refused all requests for hours (September 2025).
//!
//! The mirror probes another public repository. It believes the refusal only if the probe succeeds, or if there is no
//! repository to probe.
//!
//! This applies to registries that always have public content (`public_registry`).

use std::time::Duration;

use darner_proto::name::Repository;
use darner_service::clock::now_ms;
use tokio::time::timeout;

use super::freshness;
use super::records::{Records, public_stale_for};

/// A registry that has just answered also answers the probe quickly, unless it has an outage.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl Records {
    pub(super) async fn refuses_all(&self, repository: &Repository) -> bool {
        let registry = &repository.registry;
        let upstream = self.upstream(repository);
        let Some(upstream) = upstream.filter(|upstream| upstream.is_public()) else {
            return false;
        };
        let lasts = public_stale_for(&upstream).max(upstream.keep_removed());
        let mut known = self.public(registry);
        let now = now_ms();
        known.retain(|(_, since)| now.saturating_sub(*since) < freshness::millis(lasts));
        let Some(witness) = probe_target(repository, &known) else {
            return false;
        };
        if timeout(
            PROBE_TIMEOUT,
            Box::pin(upstream.allows_anonymous_reads(&witness.name)),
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
/// first. `None` if `refused` is not among the `known` public repositories.
fn probe_target<'a>(
    refused: &Repository,
    known: &'a [(Repository, u64)],
) -> Option<&'a Repository> {
    if known.iter().all(|(known, _)| known != refused) {
        return None;
    }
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
            // It was not known as public, so the refusal is believed.
            (&["b/1", "c/1"], None),
        ] {
            let known = known(names);
            let chosen = probe_target(&repository("a/1"), &known);
            assert_eq!(chosen, expected.map(repository).as_ref(), "{names:?}");
        }
    }
}
