//! Groups the reports of one cluster by repository, with what is known of the nodes' settings. Pure.

use std::collections::{BTreeSet, HashMap, HashSet};

use darner_api::outage::OutageCause;
use darner_proto::id::Role;
use darner_proto::name::{RegistryName, Repository};
use darner_proto::outage::report::{OutageReport, RepositoryStanding};
use darner_proto::outage::scope::{RepositoryPattern, is_listed};

use super::repository::{NodeStanding, RepositoryReports};
use super::{ForecastNode, NameForecast};

pub(super) struct ClusterReports<'a> {
    nodes: Vec<&'a ForecastNode>,
    /// The distinct values of `open_in_outage`, each with whether a mirror has it.
    scopes: Vec<(&'a [RepositoryPattern], bool)>,
    /// Each standing comes with the index of its node's scope.
    repositories: HashMap<&'a Repository, Vec<(&'a ForecastNode, usize, &'a RepositoryStanding)>>,
    /// The registries of which a seed has public records.
    seeded: HashSet<&'a RegistryName>,
}

fn is_seed(node: &ForecastNode) -> bool {
    node.key.role == Role::Seed
}

impl<'a> ClusterReports<'a> {
    pub(super) fn new(nodes: Vec<&'a ForecastNode>) -> Self {
        let mut cluster = Self {
            nodes: nodes.clone(),
            scopes: Vec::new(),
            repositories: HashMap::new(),
            seeded: HashSet::new(),
        };
        for node in nodes {
            node.report
                .as_deref()
                .inspect(|report| cluster.add(node, report));
        }
        cluster
    }

    fn add(&mut self, node: &'a ForecastNode, report: &'a OutageReport) {
        let patterns = &report.open_in_outage[..];
        let scope = self
            .scopes
            .iter()
            .position(|scope| scope.0 == patterns)
            .unwrap_or_else(|| {
                self.scopes.push((patterns, false));
                self.scopes.len() - 1
            });
        self.scopes[scope].1 |= !is_seed(node);
        for standing in &report.repositories {
            self.repositories
                .entry(&standing.repository)
                .or_default()
                .push((node, scope, standing));
            if is_seed(node) && standing.public_ms > 0 {
                self.seeded.insert(&standing.repository.registry);
            }
        }
    }

    pub(super) fn forecast(self, now_ms: u64) -> Vec<NameForecast<'a>> {
        let is_partial =
            |node: &&ForecastNode| node.report.as_ref().is_none_or(|it| it.is_truncated);
        let partial = Vec::from_iter(self.nodes.iter().copied().filter(is_partial));
        let (has_seeds, has_mirrors) = (
            self.nodes.iter().any(|it| is_seed(it)),
            self.scopes.iter().any(|it| it.1),
        );
        let mut of_mirrors = self
            .nodes
            .iter()
            .filter(|it| !is_seed(it) || !has_mirrors)
            .filter_map(|it| it.report.as_deref());
        let takes_tags_from_mirrors = of_mirrors.all(|it| it.takes_tags_from_mirrors);
        let mirrors = self.nodes.iter().filter(|it| !is_seed(it)).count();
        let mut found = Vec::new();
        for (repository, standings) in &self.repositories {
            let lists = Vec::from_iter(
                self.scopes
                    .iter()
                    .map(|scope| is_listed(scope.0, repository)),
            );
            // A new node has the settings of the present mirrors.
            let of_mirrors = || {
                lists
                    .iter()
                    .zip(&self.scopes)
                    .filter(|it| it.1.1 || !has_mirrors)
                    .map(|it| *it.0)
            };
            let reporting = standings.iter().map(|it| it.0).filter(is_partial);
            let reporting: HashSet<_> = reporting.map(|node| &node.key).collect();
            let silent = || partial.iter().filter(|node| !reporting.contains(&node.key));
            let standings = standings
                .iter()
                .map(|&(node, scope, standing)| NodeStanding {
                    standing,
                    is_seed: is_seed(node),
                    lists: lists[scope],
                });
            let reports = RepositoryReports {
                repository,
                standings: standings.collect(),
                is_listed_anywhere: of_mirrors().any(|lists| lists),
                is_listed_everywhere: of_mirrors().all(|lists| lists),
                has_seeds,
                mirrors,
                takes_tags_from_mirrors,
                seeds_know_registry: self.seeded.contains(&repository.registry),
                has_silent_node: silent().next().is_some(),
                has_silent_seed: silent().any(|node| is_seed(node)),
                now_ms,
            };
            found.extend(reports.forecast());
        }
        let has_gossip = |node: &ForecastNode| node.report.as_ref().is_some_and(|it| it.has_gossip);
        if self
            .nodes
            .iter()
            .any(|node| !node.has_scheduler && !has_gossip(node))
        {
            found
                .iter_mut()
                .for_each(|it| it.outcome = it.outcome.and(Err(OutageCause::NoScheduler)));
        }
        let named: HashSet<_> = found.iter().filter_map(|it| it.digest).collect();
        let unnamed = self
            .nodes
            .iter()
            .filter_map(|node| node.report.as_deref())
            .flat_map(|it| &it.unnamed);
        let unnamed: BTreeSet<_> = unnamed.filter(|digest| !named.contains(digest)).collect();
        found.extend(unnamed.into_iter().map(|digest| NameForecast {
            name: None,
            digest: Some(*digest),
            is_private: true,
            is_in_use: true,
            is_deleted: false,
            has_seeds,
            outcome: Err(OutageCause::Unnamed),
            detail: None,
        }));
        found
    }
}
