//! The manifests that this node knows to exist, for its own
//! [probes](darner_mirror_upstream::Upstream::probe) and for those of other nodes.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

use darner_mirror_peer_client::MAX_OWNERS;
use darner_mirror_upstream::{ManifestKnowledge, PrivateOpening, RegistryHealth, serves_models};
use darner_proto::id::{Host, Role, registry_key};
use darner_proto::name::{Reference, RegistryName, Repository};
use darner_proto::peer::ResolveTarget;
use darner_proto::timeouts;
use darner_proto_reports::outage::knowledge::{
    KnownManifest, PROBED_MANIFESTS, RegistryKnowledge, RegistryQuestion, choose_for_probe,
};
use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::Resolver;
use super::nodes::OtherNodes;

/// A probe that has a public name waits this long for slower nodes, since a hanging manifest then
/// takes five more seconds.
const FURTHER_NAMES: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct NodeKnowledge {
    pub(super) nodes: OtherNodes,
    /// Of the private repositories in `open_in_outage`.
    pub(super) listed: Mutex<HashMap<RegistryName, Vec<KnownManifest>>>,
}

impl NodeKnowledge {
    /// Pods can choose which unprotected records there are, so those come last.
    fn public(&self, registry: &RegistryName) -> Vec<KnownManifest> {
        let store = &self.nodes.records.store;
        let mut repositories = store.public_repositories(registry);
        repositories
            .sort_by_cached_key(|(it, since)| Reverse((store.is_protected(it, None), *since)));
        let (mut known, mut projects) = (Vec::new(), HashSet::new());
        for manifest in repositories
            .iter()
            .filter_map(|(it, _)| self.manifest_in(it))
        {
            if projects.insert(manifest.project().to_owned()) || known.len() < PROBED_MANIFESTS {
                known.push(manifest);
            }
            if projects.len() == PROBED_MANIFESTS {
                break;
            }
        }
        known
    }

    /// An index may list a manifest that the registry lacks, so only one that the store holds is
    /// known to exist. An owner may hold none, but has had the registry confirm its tags.
    fn manifest_in(&self, repository: &Repository) -> Option<KnownManifest> {
        let store = &self.nodes.records.store;
        let held = store
            .manifests_of(repository)
            .into_iter()
            .filter(|it| store.size_of(it).is_some());
        let confirmed = store
            .tags_checked_after(repository, 0)
            .into_iter()
            .filter(|(tag, _)| store.tag_vouches(repository, tag))
            .map(|(tag, _)| Reference::Tag(tag));
        let exists = |reference: &Reference| {
            let target = ResolveTarget::Manifest(reference.clone());
            store.withdrawn_at(repository, Some(&target)).is_none()
        };
        Some(KnownManifest {
            repository: repository.name.clone(),
            reference: held.map(Reference::Digest).chain(confirmed).find(exists)?,
            is_public: true,
        })
    }
}

impl ManifestKnowledge for NodeKnowledge {
    fn of_node(&self, registry: &RegistryName) -> Vec<KnownManifest> {
        let listed = self
            .listed
            .lock()
            .get(registry)
            .cloned()
            .unwrap_or_default();
        choose_for_probe(self.public(registry).into_iter().chain(listed))
    }

    fn of_holders<'a>(
        &'a self,
        registry: &'a RegistryName,
        may_hang: bool,
    ) -> BoxFuture<'a, Vec<KnownManifest>> {
        Box::pin(async move {
            let (swarm, peers, key) =
                (&self.nodes.swarm, &self.nodes.peers, registry_key(registry));
            let holders = timeout(timeouts::HOLDER_SEARCH, swarm.find(&key))
                .await
                .unwrap_or_default();
            let seeds = swarm
                .owners()
                .into_iter()
                .filter(|it| it.role == Role::Seed)
                .take(MAX_OWNERS);
            let mut asked = HashSet::from([swarm.me().id.clone()]);
            let hosts = Vec::from_iter(
                seeds
                    .chain(holders)
                    .filter(|it| asked.insert(it.id.clone())),
            );
            let question = RegistryQuestion {
                registry: registry.clone(),
                wants_probe: false,
            };
            let ask = |host| peers.ask_about_registry(host, &question);
            let mut replies: FuturesUnordered<_> = hosts.iter().map(ask).collect();
            let (mut told, mut until) = (Vec::new(), Instant::now() + timeouts::HELD_RECORD);
            while let Ok(Some(reply)) = timeout_at(until, replies.next()).await {
                told.extend(reply.into_iter().flat_map(|it| it.manifests));
                if may_hang && told.iter().any(|it| it.is_public) {
                    until = until.min(Instant::now() + FURTHER_NAMES);
                }
            }
            told
        })
    }
}

impl Resolver {
    /// Probes the repository's registry. The hub for models has no `/v2/`, and counts as healthy.
    pub async fn health(&self, repository: &Repository) -> RegistryHealth {
        match self.nodes.records.upstream(repository) {
            Some(upstream) if !serves_models(&repository.registry) => {
                Box::pin(upstream.probe()).await
            }
            _ => RegistryHealth::Healthy,
        }
    }

    /// Replaces the private manifests that probes may request.
    pub fn set_listed_manifests(&self, listed: HashMap<RegistryName, Vec<KnownManifest>>) {
        *self.knowledge.listed.lock() = listed;
    }

    /// Answers another node.
    pub async fn knowledge(&self, question: &RegistryQuestion) -> RegistryKnowledge {
        let upstream = self.upstreams().get(&question.registry);
        let is_down = match upstream.filter(|_| question.wants_probe) {
            Some(upstream) => {
                Box::pin(upstream.probe()).await.opens_private() != PrivateOpening::Closed
            }
            None => false,
        };
        RegistryKnowledge {
            manifests: self.knowledge.of_node(&question.registry),
            is_down,
        }
    }

    /// Whether an owning seed finds the registry down, and none finds otherwise.
    pub async fn seeds_find_down(&self, repository: &Repository) -> bool {
        let question = RegistryQuestion {
            registry: repository.registry.clone(),
            wants_probe: true,
        };
        let mut seeds = self.nodes.other_owners(repository);
        seeds.retain(|it| it.role == Role::Seed);
        let ask = async |seed: &Host| {
            let asked = self.nodes.peers.ask_about_registry(seed, &question);
            Some(
                timeout(timeouts::OWNER_ANSWER, asked)
                    .await
                    .ok()?
                    .ok()?
                    .is_down,
            )
        };
        let verdicts = join_all(seeds.iter().map(ask)).await;
        verdicts.contains(&Some(true)) && !verdicts.contains(&Some(false))
    }
}
