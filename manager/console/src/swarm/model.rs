//! Joins records of pulls into a rollout: the pulls of one image that follow each other without a
//! long pause. Pure.
//!
//! A pause may last ten minutes. Pulls on a single node replace a rollout only after 300 of them.
//! The size of a running pull is an estimate, because a runtime does not say which layers it will
//! request.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use darner_manager::pulls::progress::SizedPull;
use darner_manager::sort;
use darner_proto::amounts::SourceBytes;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto_reports::pulls::{PullId, PullOutcome, PullRecord};

/// Pulls before a longer pause belong to an earlier rollout.
const MAX_PAUSE_MS: u64 = 10 * 60_000;
/// The smallest zones beyond this number are drawn as one.
const MAX_ZONES: usize = 6;

/// An image with all its platforms.
pub(super) type RolloutKey = (Repository, Digest);

/// What the roster says about the nodes.
#[derive(Debug, Default)]
pub(super) struct NodePlaces {
    pub(super) seeds: BTreeSet<String>,
    pub(super) zones: BTreeMap<String, String>,
}

/// Whether nodes hold leases to read the image upstream.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum UpstreamReading {
    /// Seeds send what they held before.
    #[default]
    Idle,
    AmongOthers,
    /// No other content is read, so this is the cluster's whole rate, in bytes per second.
    Alone(u64),
}

#[derive(Debug)]
pub(super) struct SwarmRollout {
    pub(super) name: String,
    pub(super) registry: String,
    pub(super) started_ms: u64,
    pub(super) ended_ms: u64,
    /// Records of its earlier pulls were not read, so it may have more nodes, and an earlier start.
    pub(super) is_partial: bool,
    /// The seeds that pull or preheat the image themselves.
    pub(super) seeds: Vec<PullingNode>,
    pub(super) zones: Vec<(String, Vec<PullingNode>)>,
}

#[derive(Debug, Clone)]
pub(super) struct PullingNode {
    pub(super) name: String,
    pub(super) pull: PullId,
    pub(super) outcome: PullOutcome,
    pub(super) duration_ms: u64,
    /// The wait of its pod, once the kubelet has reported it.
    pub(super) ready_ms: Option<u64>,
    pub(super) size_bytes: u64,
    pub(super) bytes: SourceBytes,
    /// Bytes per second; zero unless the pull runs.
    pub(super) rates: SourceBytes,
}

fn key_of(record: &PullRecord) -> Option<RolloutKey> {
    use PullOutcome::{Cancelled, Complete, Failed, Running, Unknown};
    let digest = record.index.or(record.digest)?;
    matches!(
        record.outcome,
        Running | Complete | Cancelled | Failed | Unknown
    )
    .then(|| (record.repository.clone(), digest))
}

fn end_of(record: &PullRecord) -> u64 {
    record.started_ms.saturating_add(record.duration_ms)
}

/// The rollout to show, and the start of its latest pull: the largest that runs, else the last. A
/// pull on a single node does not displace a rollout to several.
pub(super) fn choose<'a>(pulls: impl Iterator<Item = &'a SizedPull>) -> Option<(RolloutKey, u64)> {
    let images = sort::groups(pulls.filter_map(|it| Some((key_of(&it.view.record)?, it))));
    let ranked = images.into_iter().filter_map(|(key, pulls)| {
        let pulls = since_last_pause(pulls);
        let nodes = sort::distinct(pulls.iter().map(|it| &it.view.node)).len();
        let running = pulls.iter().any(|it| it.is_running()).then_some(nodes);
        Some((
            nodes > 1,
            running,
            pulls.last()?.view.record.started_ms,
            key,
        ))
    });
    ranked.max().map(|(.., started_ms, key)| (key, started_ms))
}

/// The earliest first.
fn since_last_pause(mut pulls: Vec<&SizedPull>) -> Vec<&SizedPull> {
    sort::by_key(&mut pulls, |it| it.view.record.started_ms);
    let (mut first, mut busy_until) = (0, 0);
    for (at, pull) in pulls.iter().enumerate() {
        if pull.view.record.started_ms.saturating_sub(busy_until) > MAX_PAUSE_MS {
            first = at;
        }
        busy_until = end_of(&pull.view.record).max(busy_until);
    }
    pulls.split_off(first)
}

impl SwarmRollout {
    /// Rates are those since `before`, or else since the start of each pull.
    pub(super) fn new(
        key: &RolloutKey,
        pulls: &[SizedPull],
        places: &NodePlaces,
        before: Option<&Self>,
    ) -> Option<Self> {
        let own = pulls
            .iter()
            .filter(|it| key_of(&it.view.record).as_ref() == Some(key));
        let pulls = since_last_pause(own.collect());
        let named = pulls.iter().max_by_key(|it| it.view.record.tag.is_some())?;
        let mut by_node = BTreeMap::new();
        for pull in &pulls {
            // A later pull from the node's store does not say how the image got there.
            let is_warm =
                pull.view.total_bytes > 0 && pull.view.record.bytes.store == pull.view.total_bytes;
            let shown = by_node
                .entry((pull.view.node.len(), &pull.view.node))
                .or_insert(*pull);
            if !is_warm || shown.view.record.outcome != PullOutcome::Complete {
                *shown = *pull;
            }
        }
        let before: HashMap<_, _> = before
            .into_iter()
            .flat_map(Self::nodes)
            .map(|it| (it.pull, it))
            .collect();
        let (mut seeds, mut zones) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        for pull in by_node.values() {
            let node = PullingNode::new(pull, before.get(&pull.view.record.id).copied());
            if places.seeds.contains(&node.name) {
                seeds.push(node);
            } else {
                zones
                    .entry(places.zones.get(&node.name))
                    .or_default()
                    .push(node);
            }
        }
        // Without mirrors, as on a single host, the seeds are where the image goes.
        if zones.is_empty() {
            zones.insert(None, std::mem::take(&mut seeds));
        }
        let records = || by_node.values().map(|it| &it.view.record);
        Some(Self {
            name: named.view.name.clone(),
            registry: key.0.registry.to_string(),
            started_ms: records().map(|it| it.started_ms).min()?,
            ended_ms: records().map(end_of).max()?,
            is_partial: false,
            seeds,
            zones: named_zones(zones),
        })
    }

    /// `dropped_ms` is the start of the latest pull whose record was not read.
    pub(super) fn after_dropping(self, dropped_ms: Option<u64>) -> Self {
        let is_near = |dropped_ms| self.started_ms.saturating_sub(dropped_ms) <= MAX_PAUSE_MS;
        Self {
            is_partial: dropped_ms.is_some_and(is_near),
            ..self
        }
    }

    pub(super) fn mirrors(&self) -> impl Iterator<Item = &PullingNode> {
        self.zones.iter().flat_map(|(_, nodes)| nodes)
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &PullingNode> {
        self.seeds.iter().chain(self.mirrors())
    }

    pub(super) fn is_running(&self) -> bool {
        self.nodes().any(|it| it.outcome == PullOutcome::Running)
    }

    pub(super) fn rate_to_seeds(&self, reading: UpstreamReading) -> u64 {
        let estimate = self.through_seeds(|it| it.rates);
        let direct = sum(self.mirrors().map(|it| it.rates)).registry;
        match reading {
            UpstreamReading::Idle => sum(self.seeds.iter().map(|it| it.rates)).registry,
            UpstreamReading::AmongOthers => estimate,
            // The cluster's rate lags by some seconds.
            UpstreamReading::Alone(rate) => rate.saturating_sub(direct).max(estimate),
        }
    }

    /// The bytes or the rate of the one copy that passes through the seeds. A seed keeps no record
    /// of what it reads for mirrors, but it is at least as far as the furthest of them.
    pub(super) fn through_seeds(&self, amount: fn(&PullingNode) -> SourceBytes) -> u64 {
        let furthest = self.mirrors().max_by_key(|it| from_nodes(it.bytes));
        let passed_on = furthest.map_or(0, |it| from_nodes(amount(it)));
        let sent = from_seeds(sum(self.mirrors().map(amount)));
        passed_on
            .min(sent)
            .max(sum(self.seeds.iter().map(amount)).registry)
    }
}

fn named_zones(
    zones: BTreeMap<Option<&String>, Vec<PullingNode>>,
) -> Vec<(String, Vec<PullingNode>)> {
    let unnamed = if zones.len() == 1 { "Nodes" } else { "No zone" };
    let name = |zone: Option<&String>| zone.map_or(unnamed.to_owned(), |it| format!("Zone {it}"));
    let mut zones = Vec::from_iter(zones.into_iter().map(|(zone, nodes)| (name(zone), nodes)));
    if zones.len() > MAX_ZONES {
        sort::by_key(&mut zones, |(_, nodes)| Reverse(nodes.len()));
        let rest = zones.split_off(MAX_ZONES - 1);
        zones.push((
            format!("{} more zones", rest.len()),
            rest.into_iter().flat_map(|it| it.1).collect(),
        ));
    }
    zones
}

impl PullingNode {
    fn new(pull: &SizedPull, before: Option<&Self>) -> Self {
        let record = &pull.view.record;
        let (earlier, earlier_ms, last_rates) = before
            .map(|it| (it.bytes, it.duration_ms, it.rates))
            .unwrap_or_default();
        let added = record.bytes.total().saturating_sub(earlier.total());
        let rate = added
            .saturating_mul(1000)
            .checked_div(record.duration_ms.saturating_sub(earlier_ms));
        Self {
            name: pull.view.node.clone(),
            pull: record.id,
            outcome: record.outcome,
            duration_ms: record.duration_ms,
            ready_ms: pull.view.pod_wait.as_ref().map(|wait| wait.ready_ms),
            size_bytes: pull.size_bytes,
            bytes: record.bytes,
            rates: match rate {
                _ if !pull.is_running() => SourceBytes::default(),
                Some(rate) => record.bytes.since(&earlier).scaled_to(rate),
                None => last_rates,
            },
        }
    }
}

pub(super) fn sum(amounts: impl Iterator<Item = SourceBytes>) -> SourceBytes {
    let mut sum = SourceBytes::default();
    amounts.for_each(|amount| sum += amount);
    sum
}

pub(super) fn from_seeds(bytes: SourceBytes) -> u64 {
    bytes.seed.saturating_add(bytes.seed_other_zone)
}

fn from_nodes(bytes: SourceBytes) -> u64 {
    from_seeds(bytes)
        .saturating_add(bytes.same_zone)
        .saturating_add(bytes.other_zone)
}
