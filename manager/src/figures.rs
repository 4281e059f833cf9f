//! The nodes' counters: the latest of each node, and the totals.
//!
//! A node's counters start at zero with its process. So that restarts and departures do not reduce
//! the totals, the increments are summed up here since this manager's start; the first report of a
//! node adds all it has counted by then. A node that returns continues from its last report. Only
//! nodes that this manager hears are included. [`CounterBoard`] is the pure state; [`NodeCounterTracker`]
//! gives it the clock and the members.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use darner_api::pulls::totals::TrafficSums;
use darner_proto::figures::failed_reads::FailedReads;
use darner_proto::figures::{BytesBySource, FailedRead, Figures, UpstreamFigures};
use darner_proto::id::{HostId, Role};
use darner_proto::pattern::RegistryPattern;
use darner_proto::shortcoming::Shortcoming;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;
use tokio::time::{MissedTickBehavior, interval};

use crate::members::Members;
use crate::membership::{MAX_MIRRORS, MemberKey};
use crate::time::now;

pub mod history;
pub(crate) mod history_file;
mod reads;

use history::{ChartSpan, History, Point};
pub use reads::REPORT_LAG_MS;
use reads::RegistryReads;

/// Interval between checks for nodes that have left, and between points of the history.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The number of values in [`ClusterTraffic`]. The history and its file keep them as an array.
pub const CLUSTER_TOTALS: usize = 7;
/// Steps of a chart of the whole cluster.
const CLUSTER_STEPS: i64 = 360;
/// Steps of a chart of one node or registry, of which there may be ten thousand.
const PART_STEPS: i64 = 60;
/// The throughput now is that of the last 10 s: nodes report every 2 to 4 s.
const RATE_WINDOW_MS: i64 = 10_000;
/// Maximum number of registries with totals; further ones are left out.
const MAX_REGISTRIES: usize = 256;
/// How many former nodes are remembered: all of them may return at once.
const MAX_FORMER_MEMBERS: usize = MAX_MIRRORS;

/// The traffic of the whole cluster: totals, or rates per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterTraffic {
    /// Bytes sent to clients.
    pub served: BytesBySource,
    pub upstream_bytes: u64,
    pub upstream_requests: u64,
    /// Bytes sent to other nodes.
    pub uploaded_bytes: u64,
}

impl From<[u64; CLUSTER_TOTALS]> for ClusterTraffic {
    fn from(values: [u64; CLUSTER_TOTALS]) -> Self {
        let [store, peer, seed, upstream, read, requests, uploaded] = values;
        Self {
            served: BytesBySource {
                store,
                peer,
                seed,
                upstream,
            },
            upstream_bytes: read,
            upstream_requests: requests,
            uploaded_bytes: uploaded,
        }
    }
}

/// The nodes' counters. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct NodeCounterTracker {
    board: Arc<Mutex<CounterBoard>>,
}

/// The nodes' counters: pure, without clock or network.
#[derive(Debug)]
pub struct CounterBoard {
    nodes: BTreeMap<MemberKey, CountedNode>,
    totals: CounterTotals,
    /// The totals without the first report of each node, as we do not know when that part was
    /// counted.
    totals_since_first_report: CounterTotals,
    /// Members from before this manager's start that have not reported yet.
    restored: BTreeSet<MemberKey>,
    /// The part of `totals` from the first reports of such members.
    totals_before_start: CounterTotals,
    series: History<CLUSTER_TOTALS>,
    /// The last totals of the history before this manager's start.
    series_at_start: [u64; CLUSTER_TOTALS],
    /// Bytes read from each registry.
    registries: BTreeMap<RegistryPattern, History<1>>,
    reads: BTreeMap<RegistryPattern, RegistryReads>,
    /// The latest error of each registry with the node that reported it. It outlasts that node's process.
    last_errors: BTreeMap<RegistryPattern, (HostId, FailedRead)>,
    /// The shortcomings that members report; those without any are left out.
    shortcomings_by_member: BTreeMap<MemberKey, Vec<Shortcoming>>,
}

/// A node that has reported.
#[derive(Debug)]
struct CountedNode {
    figures: Figures,
    /// Bytes sent to clients, sent to other nodes, and read from registries, since the first report.
    traffic: [u64; 3],
    series: History<3>,
    /// It deregistered, so its absence is no failure.
    stopped: bool,
    /// When it left the cluster, Unix time in ms; `None` for members.
    gone: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CounterTotals {
    /// Bytes sent to clients.
    pub served: BytesBySource,
    pub requests: u64,
    pub errors: u64,
    /// Bytes of pieces sent to peers.
    pub uploaded_bytes: u64,
    pub upstreams: BTreeMap<RegistryPattern, UpstreamTotals>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UpstreamTotals {
    /// Requests sent to it.
    pub requests: u64,
    /// Bytes received from it.
    pub bytes: u64,
    /// Reads that failed.
    pub errors: u64,
}

/// The rate limit of a registry, as nodes report it now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UpstreamQuota {
    /// How many nodes have sent requests to it.
    pub nodes: usize,
    /// The lowest limit of any node.
    pub limit: Option<u64>,
    /// The lowest remaining quota of any node.
    pub remaining: Option<u64>,
    /// Until when nodes back off, Unix time in seconds, or 0.
    pub quiet_until: u64,
    /// When the limit of the node with the lowest remaining quota resets, Unix time in seconds.
    pub resets_at: Option<u64>,
    /// The length of that limit's window.
    pub window_seconds: Option<u64>,
}

/// The current state of all nodes together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClusterGauges {
    /// Nodes that have reported.
    pub nodes: usize,
    pub running: u64,
    /// Bytes in the nodes' stores.
    pub held_bytes: u64,
    /// Bytes that nodes read from their container runtimes' files instead.
    pub shared_bytes: u64,
    /// Capacity of the stores in bytes.
    pub capacity_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerMember {
    pub key: MemberKey,
    /// When it left, Unix time in ms.
    pub since_ms: i64,
    /// It shut down cleanly.
    pub stopped: bool,
    pub version: String,
}

impl Default for CounterBoard {
    fn default() -> Self {
        Self {
            nodes: BTreeMap::new(),
            totals: CounterTotals::default(),
            totals_since_first_report: CounterTotals::default(),
            restored: BTreeSet::new(),
            totals_before_start: CounterTotals::default(),
            series: History::new(CLUSTER_STEPS),
            series_at_start: [0; CLUSTER_TOTALS],
            registries: BTreeMap::new(),
            reads: BTreeMap::new(),
            last_errors: BTreeMap::new(),
            shortcomings_by_member: BTreeMap::new(),
        }
    }
}

impl CounterBoard {
    pub fn report(&mut self, key: MemberKey, figures: Figures) {
        let known = self.nodes.remove(&key);
        let before = known.as_ref().map(|node| &node.figures);
        self.totals.add(before, &figures);
        if self.restored.remove(&key) {
            self.totals_before_start.add(before, &figures);
        } else {
            self.count_reads(&key.id, before, &figures);
        }
        self.keep_last_errors(&key.id, &figures);
        let mut traffic = [0; 3];
        if let Some(node) = &known {
            self.totals_since_first_report.add(before, &figures);
            let mut own = CounterTotals::default();
            own.add(before, &figures);
            let more = [own.served.total(), own.uploaded_bytes, own.upstream_bytes()];
            traffic = std::array::from_fn(|at| node.traffic[at].saturating_add(more[at]));
        }
        let node = CountedNode {
            figures,
            traffic,
            series: known.map_or_else(|| History::new(PART_STEPS), |node| node.series),
            stopped: false,
            gone: None,
        };
        self.nodes.insert(key, node);
    }

    /// The saving since this manager started. Earlier counts lack the reads of seeds that have restarted or left.
    pub fn saving(&self) -> TrafficSums {
        let (all, earlier) = (&self.totals, &self.totals_before_start);
        TrafficSums::of_bytes(
            all.served.total().saturating_sub(earlier.served.total()),
            all.upstream_bytes()
                .saturating_sub(earlier.upstream_bytes()),
        )
    }

    fn count_reads(&mut self, node: &HostId, before: Option<&Figures>, now: &Figures) {
        let before = before.filter(|before| before.run == now.run);
        for reported in &now.upstreams {
            let registry = &reported.registry;
            if self.totals.upstreams.contains_key(registry) {
                let reads = self.reads.entry(registry.clone()).or_default();
                reads.report(node, upstream_of(before, registry), reported);
            }
        }
    }

    fn keep_last_errors(&mut self, node: &HostId, figures: &Figures) {
        for UpstreamFigures {
            registry,
            last_error,
            ..
        } in &figures.upstreams
        {
            let known = self.last_error(registry).map(|(_, known)| known.at_ms);
            if let Some(error) = last_error
                && known < Some(error.at_ms)
                && self.totals.upstreams.contains_key(registry)
            {
                let latest = (node.clone(), error.clone());
                self.last_errors.insert(registry.clone(), latest);
            }
        }
    }

    /// The latest error of a registry, and the node that reported it.
    pub fn last_error(&self, registry: &RegistryPattern) -> Option<&(HostId, FailedRead)> {
        self.last_errors.get(registry)
    }

    /// Notes that a member shuts down.
    pub fn mark_stopped(&mut self, key: &MemberKey) {
        if let Some(node) = self.nodes.get_mut(key) {
            node.stopped = true;
        }
    }

    /// Replaces the shortcomings that a member reports.
    pub fn report_shortcomings(&mut self, key: MemberKey, shortcomings: Vec<Shortcoming>) {
        if shortcomings.is_empty() {
            drop(self.shortcomings_by_member.remove(&key))
        } else {
            drop(self.shortcomings_by_member.insert(key, shortcomings))
        }
    }

    pub fn shortcomings(&self, key: &MemberKey) -> &[Shortcoming] {
        self.shortcomings_by_member
            .get(key)
            .map_or(&[], Vec::as_slice)
    }

    /// All shortcomings with the members that report them.
    pub fn shortcomings_by_kind(&self) -> BTreeMap<&Shortcoming, Vec<&MemberKey>> {
        let mut shortcomings_by_member: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (key, shortcomings) in &self.shortcomings_by_member {
            for shortcoming in shortcomings {
                shortcomings_by_member
                    .entry(shortcoming)
                    .or_default()
                    .push(key);
            }
        }
        shortcomings_by_member
    }

    /// Notes members that have left, and adds a point to the history, at `now` (Unix time in ms).
    pub fn step(&mut self, now: i64, is_member: impl Fn(&MemberKey) -> bool) {
        for (key, node) in &mut self.nodes {
            if node.gone.is_none() && !is_member(key) {
                node.gone = Some(now);
            }
            node.series.push(now, node.traffic);
        }
        self.shortcomings_by_member.retain(|key, _| is_member(key));
        for forgotten in self.former_members().into_iter().skip(MAX_FORMER_MEMBERS) {
            self.nodes.remove(&forgotten.key);
        }
        let BytesBySource {
            store,
            peer,
            seed,
            upstream,
        } = self.totals_since_first_report.served;
        let read = [
            self.totals_since_first_report.upstream_bytes(),
            self.totals_since_first_report.upstream_requests(),
        ];
        let uploaded = self.totals_since_first_report.uploaded_bytes;
        let added = [store, peer, seed, upstream, read[0], read[1], uploaded];
        let point = std::array::from_fn(|at| self.series_at_start[at].saturating_add(added[at]));
        self.series.push(now, point);
        for (registry, totals) in &self.totals_since_first_report.upstreams {
            let history = self.registries.entry(registry.clone());
            let history = history.or_insert_with(|| History::new(PART_STEPS));
            history.push(now, [totals.bytes]);
        }
        for reads in self.reads.values_mut() {
            reads.step(now.unsigned_abs());
        }
    }

    /// The last report of a node.
    pub fn node(&self, key: &MemberKey) -> Option<&Figures> {
        self.nodes.get(key).map(|node| &node.figures)
    }

    pub fn totals(&self) -> &CounterTotals {
        &self.totals
    }

    /// The current state of all nodes together.
    pub fn gauges(&self) -> ClusterGauges {
        let mut present = ClusterGauges::default();
        for figures in self.members() {
            present.nodes += 1;
            present.running += figures.running;
            present.held_bytes = present.held_bytes.saturating_add(figures.held_bytes);
            present.shared_bytes = present.shared_bytes.saturating_add(figures.shared_bytes);
            present.capacity_bytes = present
                .capacity_bytes
                .saturating_add(figures.capacity_bytes);
        }
        present
    }

    /// How many nodes open each repository to all their clients, and the most that one node could not list.
    pub fn open_repositories(&self) -> (BTreeMap<&str, usize>, u32) {
        let mut nodes = BTreeMap::new();
        for name in self.members().flat_map(|node| &node.open_repositories) {
            *nodes.entry(name.as_str()).or_default() += 1;
        }
        let unlisted = self.members().map(|node| node.open_unlisted).max();
        (nodes, unlisted.unwrap_or_default())
    }

    /// The rate limits of registries.
    pub fn quotas(&self) -> BTreeMap<RegistryPattern, UpstreamQuota> {
        let mut quotas: BTreeMap<RegistryPattern, UpstreamQuota> = BTreeMap::new();
        for reported in self.members().flat_map(|node| &node.upstreams) {
            if !self.totals.upstreams.contains_key(&reported.registry) {
                continue;
            }
            let quota = quotas.entry(reported.registry.clone()).or_default();
            quota.nodes += 1;
            quota.limit = min_of(quota.limit, reported.limit);
            if min_of(quota.remaining, reported.remaining) == reported.remaining {
                quota.remaining = reported.remaining;
                quota.resets_at = reported.resets_at;
                quota.window_seconds = reported.window_seconds.or(quota.window_seconds);
            }
            quota.quiet_until = quota.quiet_until.max(reported.quiet_until);
        }
        quotas
    }

    /// Reads from a registry that failed since the last one that succeeded, if they are many.
    pub fn failed_reads(&self, registry: &RegistryPattern) -> Option<FailedReads> {
        Some(self.reads.get(registry)?.failed).filter(FailedReads::is_failing)
    }

    /// The cluster's history, oldest first: the [`ClusterTraffic`] since the first report of each node.
    pub fn history(&self, span: ChartSpan) -> Vec<Point<CLUSTER_TOTALS>> {
        self.series.points(span).collect()
    }

    /// The current rates per second of the values in [`Self::history`].
    pub fn rates(&self) -> ClusterTraffic {
        self.series.rate(RATE_WINDOW_MS).into()
    }

    /// A node's history: bytes sent to clients, sent to other nodes, and read from registries.
    pub fn node_history(&self, key: &MemberKey, span: ChartSpan) -> Vec<Point<3>> {
        let node = self.nodes.get(key);
        node.map_or_else(Vec::new, |node| node.series.points(span).collect())
    }

    /// A registry's history: bytes read from it.
    pub fn registry_history(&self, registry: &RegistryPattern, span: ChartSpan) -> Vec<Point<1>> {
        let history = self.registries.get(registry);
        history.map_or_else(Vec::new, |history| history.points(span).collect())
    }

    /// Former members, the most recent first.
    pub fn former_members(&self) -> Vec<FormerMember> {
        let nodes = self.nodes.iter();
        let gone = nodes.filter_map(|(key, node)| {
            Some(FormerMember {
                since_ms: node.gone?,
                key: key.clone(),
                stopped: node.stopped,
                version: node.figures.version.clone(),
            })
        });
        let mut gone: Vec<_> = gone.collect();
        gone.sort_by_key(|gone| Reverse(gone.since_ms));
        gone
    }

    /// The versions that current members run, each with the number of its processes.
    pub fn versions(&self) -> BTreeMap<String, usize> {
        let mut versions = BTreeMap::new();
        for node in self.nodes.values().filter(|node| node.gone.is_none()) {
            *versions.entry(node.figures.version.clone()).or_default() += 1;
        }
        versions
    }

    /// The reports of current mirrors and seeds; schedulers report only their version.
    fn members(&self) -> impl Iterator<Item = &Figures> {
        let members = self.nodes.iter();
        let members =
            members.filter(|(key, node)| key.role != Role::Scheduler && node.gone.is_none());
        members.map(|(_, node)| &node.figures)
    }
}

impl CounterTotals {
    /// Bytes received from all registries.
    pub fn upstream_bytes(&self) -> u64 {
        self.upstreams.values().map(|upstream| upstream.bytes).sum()
    }

    /// Requests sent to all registries.
    pub fn upstream_requests(&self) -> u64 {
        let upstreams = self.upstreams.values();
        upstreams.map(|upstream| upstream.requests).sum()
    }

    fn add(&mut self, before: Option<&Figures>, now: &Figures) {
        // Counters restart with each process.
        let before = before.filter(|before| before.run == now.run);
        let increment = |of: fn(&Figures) -> u64| more(before.map(of), of(now));
        grow(&mut self.served.store, increment(|node| node.served.store));
        grow(&mut self.served.peer, increment(|node| node.served.peer));
        grow(&mut self.served.seed, increment(|node| node.served.seed));
        grow(
            &mut self.served.upstream,
            increment(|node| node.served.upstream),
        );
        grow(&mut self.requests, increment(|node| node.requests));
        grow(&mut self.errors, increment(|node| node.errors));
        grow(
            &mut self.uploaded_bytes,
            increment(|node| node.uploaded_bytes),
        );
        for reported in &now.upstreams {
            self.add_upstream(upstream_of(before, &reported.registry), reported);
        }
    }

    fn add_upstream(&mut self, before: Option<&UpstreamFigures>, now: &UpstreamFigures) {
        let is_full = self.upstreams.len() >= MAX_REGISTRIES;
        if is_full && !self.upstreams.contains_key(&now.registry) {
            return;
        }
        let upstream = self.upstreams.entry(now.registry.clone()).or_default();
        let increment = |of: fn(&UpstreamFigures) -> u64| more(before.map(of), of(now));
        grow(&mut upstream.requests, increment(|one| one.requests));
        grow(&mut upstream.bytes, increment(|one| one.bytes));
        grow(&mut upstream.errors, increment(|one| one.errors));
    }
}

impl NodeCounterTracker {
    /// `restored` are the members in the database at the start.
    pub fn new(restored: BTreeSet<MemberKey>) -> Self {
        let tracker = Self::default();
        tracker.board.lock().restored = restored;
        tracker
    }

    pub fn report(&self, key: MemberKey, figures: Figures) {
        self.board.lock().report(key, figures);
    }

    /// Replaces the shortcomings that a member reports.
    pub fn report_shortcomings(&self, key: MemberKey, shortcomings: Vec<Shortcoming>) {
        self.board.lock().report_shortcomings(key, shortcomings);
    }

    /// Notes that a member shuts down.
    pub fn mark_stopped(&self, key: &MemberKey) {
        self.board.lock().mark_stopped(key);
    }

    /// Reads the counters under their lock: `read` must be quick.
    pub fn with_state<T>(&self, read: impl FnOnce(&CounterBoard) -> T) -> T {
        read(&self.board.lock())
    }

    /// Checks for members that have left until the process drains.
    pub async fn run(self, members: Members, shutdown: ProcessShutdown) {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.step(now(), &members),
                () = shutdown.draining() => return,
            }
        }
    }

    /// Notes members that have left, and adds to the history.
    pub fn step(&self, now: i64, members: &Members) {
        let present = members.keys();
        self.board.lock().step(now, |key| present.contains(key));
    }
}

fn upstream_of<'a>(
    figures: Option<&'a Figures>,
    registry: &RegistryPattern,
) -> Option<&'a UpstreamFigures> {
    figures?
        .upstreams
        .iter()
        .find(|one| one.registry == *registry)
}

/// The increment of a counter.
fn more(before: Option<u64>, now: u64) -> u64 {
    now.saturating_sub(before.unwrap_or(0))
}

fn grow(total: &mut u64, by: u64) {
    *total = total.saturating_add(by);
}

fn min_of(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.into_iter().chain(other).min()
}

#[cfg(test)]
mod tests {
    use darner_proto::figures::failed_reads::FAILED_READS_EXPIRE_MS;

    use super::*;

    fn key(id: &str) -> MemberKey {
        MemberKey {
            role: Role::Mirror,
            id: id.parse().unwrap(),
        }
    }

    fn reported_figures(store: u64, bytes: u64, remaining: Option<u64>) -> Figures {
        Figures {
            served: BytesBySource {
                store,
                ..BytesBySource::default()
            },
            running: 1,
            upstreams: vec![UpstreamFigures {
                requests: 1,
                bytes,
                limit: remaining,
                remaining,
                resets_at: remaining.map(|remaining| 1000 + remaining),
                ..UpstreamFigures::new("docker.io".parse().unwrap())
            }],
            ..Figures::default()
        }
    }

    #[test]
    fn totals_only_grow_whatever_nodes_do() {
        let mut board = CounterBoard::default();
        board.report(key("a"), reported_figures(10, 5, Some(40)));
        board.report(key("a"), reported_figures(12, 6, Some(30)));
        board.report(key("b"), reported_figures(100, 50, None));
        assert_eq!(board.totals().served.store, 112);
        assert_eq!(board.totals().upstream_bytes(), 56);
        // Its process restarted.
        let restarted = Figures {
            run: 2,
            ..reported_figures(20, 1, Some(20))
        };
        board.report(key("a"), restarted);
        assert_eq!(board.totals().served.store, 132);
        assert_eq!(board.gauges().running, 2);
        board.step(7, |of| *of == key("b"));
        assert_eq!(
            board.totals().served.store,
            132,
            "a departure does not reduce the totals"
        );
        assert_eq!(board.gauges().nodes, 1);
        let gone: Vec<_> = board
            .former_members()
            .into_iter()
            .map(|gone| gone.key)
            .collect();
        assert_eq!(gone, [key("a")]);
        board.report(key("a"), reported_figures(1, 1, None));
        assert_eq!(board.former_members().len(), 0, "it is back");
    }

    #[test]
    fn a_scheduler_reports_its_version_and_is_not_counted_as_a_node() {
        let mut board = CounterBoard::default();
        let scheduler = MemberKey {
            role: Role::Scheduler,
            ..key("a")
        };
        board.report(scheduler.clone(), reported_figures(0, 0, None));
        assert!(board.node(&scheduler).is_some());
        assert_eq!(Vec::from_iter(board.versions().into_values()), [1]);
        assert_eq!(board.gauges().nodes, 0);
    }

    #[test]
    fn a_returning_node_is_not_counted_twice_and_first_reports_do_not_affect_rates() {
        let mut board = CounterBoard::default();
        board.step(0, |_| true);
        board.report(key("a"), reported_figures(1000, 100, None));
        board.step(5000, |_| false);
        assert_eq!(board.gauges().nodes, 0);
        board.report(key("a"), reported_figures(1003, 100, None));
        board.step(10_000, |_| true);
        assert_eq!(board.totals().served.store, 1003);
        let series = board.history(ChartSpan::HalfHour);
        let series: Vec<_> = series.iter().map(|(_, totals)| totals[0]).collect();
        assert_eq!(series, [0, 0, 3]);
    }

    #[test]
    fn the_lowest_remaining_quota_of_a_registry_is_shown() {
        let mut board = CounterBoard::default();
        board.report(key("a"), reported_figures(0, 0, Some(40)));
        board.report(key("b"), reported_figures(0, 0, Some(7)));
        board.report(key("c"), reported_figures(0, 0, None));
        let quota = board.quotas()[&"docker.io".parse().unwrap()];
        assert_eq!((quota.nodes, quota.remaining), (3, Some(7)));
        assert_eq!(quota.resets_at, Some(1007));
    }

    #[test]
    fn the_latest_error_of_any_node_outlasts_that_node() {
        let mut board = CounterBoard::default();
        for (node, at_ms) in [("a", Some(1)), ("b", Some(3)), ("c", Some(2)), ("b", None)] {
            let mut figures = reported_figures(0, 0, None);
            let message = format!("error of {node}");
            figures.upstreams[0].last_error = at_ms.map(|at_ms| FailedRead { message, at_ms });
            board.report(key(node), figures);
        }
        board.step(1, |_| false);
        let (node, error) = board.last_error(&"docker.io".parse().unwrap()).unwrap();
        assert_eq!((node.as_str(), &*error.message), ("b", "error of b"));
    }

    #[test]
    fn failed_retries_do_not_count_as_successful_reads() {
        let mut board = CounterBoard::default();
        for reads in 0..=2 {
            let mut figures = reported_figures(0, 0, None);
            let upstream = &mut figures.upstreams[0];
            (upstream.requests, upstream.failed_requests) = (3 * reads, 3 * reads);
            (upstream.errors, upstream.errors_in_a_row) = (reads, reads);
            board.report(key("a"), figures);
            board.step(0, |_| true);
        }
        assert!(board.failed_reads(&"docker.io".parse().unwrap()).is_some());
    }

    #[test]
    fn shortcomings_are_shown_until_fixed_or_the_member_leaves() {
        let mut board = CounterBoard::default();
        let lack = |reason: &str| Shortcoming {
            part: "runtime".to_owned(),
            reason: reason.to_owned(),
        };
        board.report_shortcomings(key("a"), vec![lack("no hosts.toml")]);
        board.report_shortcomings(key("b"), vec![lack("no hosts.toml"), lack("another")]);
        let (a, b) = (key("a"), key("b"));
        assert_eq!(
            board.shortcomings_by_kind()[&lack("no hosts.toml")],
            [&a, &b]
        );
        board.report_shortcomings(key("a"), Vec::new());
        assert_eq!(board.shortcomings(&a), []);
        assert_eq!(board.shortcomings(&b).len(), 2);
        board.step(1, |_| false);
        assert!(board.shortcomings_by_kind().is_empty());
    }

    #[test]
    fn the_saving_leaves_out_what_nodes_served_before_the_start() {
        let counters = NodeCounterTracker::new([key("old")].into());
        counters.report(key("old"), reported_figures(900, 0, None));
        counters.report(key("new"), reported_figures(100, 100, None));
        counters.report(key("old"), reported_figures(1000, 0, None));
        assert_eq!(
            counters.with_state(CounterBoard::saving),
            TrafficSums::of_bytes(200, 100)
        );
    }

    #[test]
    fn a_registry_fails_when_no_read_succeeds() {
        let mut board = CounterBoard::default();
        let registry = "docker.io".parse().unwrap();
        let mut at = 0;
        let mut report = |board: &mut CounterBoard, successes, errors, errors_in_a_row| {
            let mut figures = reported_figures(0, 0, None);
            let upstream = &mut figures.upstreams[0];
            (
                upstream.successes,
                upstream.errors,
                upstream.errors_in_a_row,
            ) = (successes, errors, errors_in_a_row);
            board.report(key("a"), figures);
            at += 5000;
            board.step(at, |_| true);
            board.failed_reads(&registry)
        };
        assert_eq!(report(&mut board, 1, 5, 0), None, "that was before");
        assert_eq!(report(&mut board, 1, 6, 1), None, "one may be chance");
        let failed = report(&mut board, 1, 7, 2).unwrap();
        assert_eq!((failed.count, failed.since_ms), (2, 10_000));
        assert_eq!(report(&mut board, 2, 7, 0), None, "a request succeeded");
        assert!(report(&mut board, 2, 9, 2).is_some());
        board.step(10 * FAILED_READS_EXPIRE_MS.cast_signed(), |_| true);
        assert_eq!(board.failed_reads(&registry), None);
    }

    #[test]
    fn a_node_that_shuts_down_cleanly_has_not_failed() {
        let mut board = CounterBoard::default();
        for node in ["a", "b"] {
            board.report(key(node), reported_figures(1, 0, None));
        }
        board.mark_stopped(&key("a"));
        board.step(7, |_| false);
        let gone = board.former_members().into_iter();
        let gone: Vec<_> = gone.map(|gone| (gone.key, gone.stopped)).collect();
        assert_eq!(gone, [(key("a"), true), (key("b"), false)]);
        board.report(key("a"), reported_figures(2, 0, None));
        board.step(8, |of| *of != key("a"));
        assert!(board.former_members().iter().all(|gone| !gone.stopped));
    }

    #[test]
    fn a_nodes_history_goes_on_when_its_process_restarts() {
        let mut board = CounterBoard::default();
        board.report(key("a"), reported_figures(100, 10, None));
        board.step(0, |_| true);
        board.report(key("a"), reported_figures(130, 10, None));
        board.step(5000, |_| true);
        let restarted = Figures {
            run: 2,
            ..reported_figures(7, 1, None)
        };
        board.report(key("a"), restarted);
        board.step(10_000, |_| true);
        let series = board.node_history(&key("a"), ChartSpan::HalfHour);
        let served: Vec<_> = series
            .iter()
            .map(|(_, traffic)| (traffic[0], traffic[2]))
            .collect();
        assert_eq!(served.last(), Some(&(37, 1)));
        let registry = "docker.io".parse().unwrap();
        let series = board.registry_history(&registry, ChartSpan::HalfHour);
        assert_eq!(series.last(), Some(&(10_000, [1])));
    }
}
