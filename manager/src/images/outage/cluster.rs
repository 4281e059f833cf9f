//! Groups the reports of one cluster by repository, and derives the settings of a new node from
//! those of the mirrors. Pure.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use darner_proto::id::{HostId, Role};
use darner_proto::name::{RegistryName, Repository};
use darner_proto_reports::outage::choice::TagTrust;
use darner_proto_reports::outage::report::OutageReport;
use darner_proto_reports::outage::runtimes::RuntimeCover;
use darner_proto_reports::outage::scope::is_listed;

use super::kept::KeptStanding;
use super::repository::RepositoryReports;
use super::{ForecastNode, NameForecast, Obstacle};

/// A record that expires this soon counts as expired, since clocks differ and a pull takes time.
const EXPIRY_MARGIN_MS: u64 = 60_000;

pub(super) type NodeStanding<'a> = (&'a ForecastNode, &'a KeptStanding);

pub(super) struct ClusterReports<'a> {
    nodes: Vec<&'a ForecastNode>,
    /// Reports with each set of settings that a new node may have.
    settings: Vec<&'a OutageReport>,
    /// A node that is up for each way in which runtimes are set up. Under `darner up`, a seed has
    /// runtimes too.
    runtimes: Vec<(&'a HostId, &'a OutageReport)>,
    /// The nodes that are up, and may know more than the manager has heard.
    silent: Vec<&'a ForecastNode>,
    pub(super) has_seeds: bool,
    /// The number of mirrors that are up.
    pub(super) mirrors: usize,
    /// False if a node has neither a scheduler nor gossip.
    pub(super) finds_holders: bool,
    /// A record must last beyond this time.
    pub(super) horizon_ms: u64,
}

/// The settings of a new node for one repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NewNode {
    /// Its `open_in_outage` covers the repository.
    pub(super) lists: bool,
    pub(super) trust: TagTrust,
}

impl ForecastNode {
    pub(super) fn is_seed(&self) -> bool {
        self.key.role == Role::Seed
    }

    fn settings(&self) -> Option<&OutageReport> {
        self.report.as_ref().map(|it| &it.head)
    }

    /// A node of 0.6.0 follows other rules, so its report only names its images.
    fn follows_these_rules(&self) -> bool {
        self.settings().is_some_and(|it| it.answers_claims)
    }

    pub(super) fn has_reported_all(&self) -> bool {
        self.follows_these_rules() && self.settings().is_some_and(|it| !it.is_truncated)
    }
}

impl<'a> ClusterReports<'a> {
    pub(super) fn new(nodes: Vec<&'a ForecastNode>, now_ms: u64) -> Self {
        let up = || nodes.iter().copied().filter(|it| it.is_up);
        let mirrors = || up().filter(|it| !it.is_seed());
        let mut settings = Vec::from_iter(mirrors().filter_map(ForecastNode::settings));
        if settings.is_empty() {
            settings.extend(nodes.iter().copied().filter_map(ForecastNode::settings));
        }
        settings.dedup_by_key(|&mut it| {
            (
                &it.open_in_outage,
                &it.assume_down,
                it.takes_tags_from_mirrors,
            )
        });
        let mut runtimes = Vec::from_iter(up().filter_map(|it| Some((&it.key.id, it.settings()?))));
        runtimes.dedup_by_key(|&mut (_, it)| (&it.runtime_covers, &it.assume_down));
        Self {
            settings,
            runtimes,
            silent: up().filter(|it| !it.has_reported_all()).collect(),
            has_seeds: nodes.iter().any(|it| it.is_seed()),
            mirrors: mirrors().count(),
            finds_holders: up()
                .all(|it| it.has_scheduler || it.settings().is_some_and(|it| it.has_gossip)),
            horizon_ms: now_ms + EXPIRY_MARGIN_MS,
            nodes,
        }
    }

    /// Covers the repositories with `part` in their names. If that is empty, it also covers the
    /// images without a name.
    pub(super) fn forecast(&self, part: &str) -> Vec<NameForecast> {
        let mut repositories = HashMap::<&Repository, Vec<NodeStanding<'_>>>::new();
        let (mut has_part, mut unnamed) = (HashMap::new(), BTreeSet::new());
        for &node in &self.nodes {
            let Some(report) = &node.report else { continue };
            for standing in &report.repositories {
                let repository = standing.repository();
                let has_part = has_part.entry(Arc::as_ptr(&standing.shared));
                if *has_part.or_insert_with(|| repository.to_string().contains(part)) {
                    let standings = repositories.entry(repository).or_default();
                    standings.push((node, standing));
                }
            }
            if part.is_empty() {
                unnamed.extend(report.head.unnamed.iter().copied());
            }
        }
        let mut found = Vec::new();
        for (repository, standings) in repositories {
            found.extend(RepositoryReports::new(self, repository, standings).forecast());
        }
        let named: HashSet<_> = found.iter().filter_map(|it| it.digest).collect();
        unnamed.retain(|digest| !named.contains(digest));
        found.extend(unnamed.into_iter().map(|digest| NameForecast {
            digest: Some(digest),
            ..NameForecast::failing(digest.to_string(), Obstacle::Unnamed)
        }));
        found
    }

    /// A truncated report has each repository whole or not at all.
    pub(super) fn has_silent_node(&self, standings: &[NodeStanding<'_>]) -> bool {
        let is_heard = |node: &ForecastNode| {
            node.follows_these_rules() && standings.iter().any(|it| it.0.key == node.key)
        };
        !self.silent.iter().all(|node| is_heard(node))
    }

    /// The least cover that any runtime has for the registry, with its node.
    pub(super) fn worst_runtime(
        &self,
        registry: &RegistryName,
    ) -> Option<(RuntimeCover, &'a HostId)> {
        let of_node = |&(node, report): &(&'a HostId, &OutageReport)| match report
            .runtime_covers
            .of(registry)
        {
            cover @ (RuntimeCover::OwnLogin | RuntimeCover::Bypassed) => (cover, node),
            _ if report.assume_down.contains(registry) => (RuntimeCover::HeldTags, node),
            cover => (cover, node),
        };
        self.runtimes.iter().map(of_node).max()
    }

    /// There are several only while the mirrors' settings differ.
    pub(super) fn new_nodes(&self, repository: &Repository, seeds_decline: bool) -> Vec<NewNode> {
        let new_node = |report: &&OutageReport| {
            let lists = is_listed(&report.open_in_outage, repository);
            let trust = TagTrust {
                takes_one_word: lists || report.assume_down.contains(&repository.registry),
                ignores_mirrors: !report.takes_tags_from_mirrors
                    && self.has_seeds
                    && !seeds_decline,
            };
            NewNode { lists, trust }
        };
        let mut new_nodes = Vec::from_iter(self.settings.iter().map(new_node));
        new_nodes.dedup();
        new_nodes
    }
}
