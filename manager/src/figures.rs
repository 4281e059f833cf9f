//! The nodes' counters: the latest of each node, and the charts and rates that follow from them.
//!
//! A node's counters start at zero with its process, so only their increments are used. The charts
//! have those of the nodes that this manager hears. Requests, errors and uploads also go to [the
//! stored traffic](crate::pulls::traffic_rows), which has every sum over a period. [`CounterBoard`]
//! is the pure state; [`NodeCounterTracker`] gives it the clock and the members.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::{HostId, Role};
use darner_proto::pattern::RegistryPattern;
use darner_proto_reports::figures::failed_reads::FailedReads;
use darner_proto_reports::figures::{BytesBySource, FailedRead, Figures, UpstreamFigures};
use darner_proto_reports::pulls::HOUR_MS;
use darner_proto_reports::shortcoming::Shortcoming;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;
use tokio::time::{MissedTickBehavior, interval};

use crate::members::Members;
use crate::membership::{MAX_MIRRORS, MemberKey};
use crate::pulls::traffic_rows::{NewTraffic, TrafficCounts};
use crate::sort;
use crate::time::now;

pub mod history;
pub mod history_file;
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
/// Maximum number of registries that are listed.
pub(crate) const MAX_REGISTRIES: usize = 256;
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
    /// Members whose earlier counts another manager has had, or this one before its start.
    counted_elsewhere: BTreeSet<MemberKey>,
    new_traffic: NewTraffic,
    /// The next point of `series`.
    charted: [u64; CLUSTER_TOTALS],
    series: History<CLUSTER_TOTALS>,
    registries: BTreeMap<RegistryPattern, CountedRegistry>,
    /// The shortcomings that members report; those without any are left out.
    shortcomings_by_member: BTreeMap<MemberKey, Vec<Shortcoming>>,
}

/// A node that has reported.
#[derive(Debug)]
struct CountedNode {
    figures: Figures,
    /// Bytes sent to clients, sent to other nodes, and read from registries, since the first
    /// report.
    traffic: [u64; 3],
    series: History<3>,
    /// It deregistered, so its absence is no failure.
    stopped: bool,
    /// When it left the cluster, Unix time in ms; `None` for members.
    gone: Option<i64>,
}

#[derive(Debug)]
struct CountedRegistry {
    /// The next point of `series`: bytes read from it.
    charted: u64,
    series: History<1>,
    reads: RegistryReads,
    /// With the node that reported it. It outlasts that node's process.
    last_error: Option<(HostId, FailedRead)>,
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
            counted_elsewhere: BTreeSet::new(),
            new_traffic: NewTraffic::default(),
            charted: [0; CLUSTER_TOTALS],
            series: History::new(CLUSTER_STEPS),
            registries: BTreeMap::new(),
            shortcomings_by_member: BTreeMap::new(),
        }
    }
}

impl CounterBoard {
    /// `hour` is the present, as Unix time in hours.
    pub fn report(&mut self, hour: u64, key: MemberKey, figures: Figures) {
        let known = self.nodes.remove(&key);
        let before = if self.counted_elsewhere.remove(&key) {
            Some(&figures)
        } else {
            // Counters restart with each process.
            let before = known.as_ref().map(|node| &node.figures);
            before.filter(|before| before.run == figures.run)
        };
        // The time of what a first report has counted is not known, so charts leave it out.
        let is_charted = known.is_some();
        let increment = |of: fn(&Figures) -> u64| more(before.map(of), of(&figures));
        let counts = TrafficCounts {
            requests: increment(|it| it.requests),
            errors: increment(|it| it.errors),
            uploaded_bytes: increment(|it| it.uploaded_bytes),
            ..TrafficCounts::default()
        };
        self.new_traffic.add(&key, hour, "", counts);
        let (mut read, mut requests) = (0, 0);
        for reported in &figures.upstreams {
            let before = upstream_of(before, &reported.registry);
            let increment = |of: fn(&UpstreamFigures) -> u64| more(before.map(of), of(reported));
            let counts = TrafficCounts {
                upstream_requests: increment(|it| it.requests),
                upstream_errors: increment(|it| it.errors),
                ..TrafficCounts::default()
            };
            let bytes = increment(|it| it.bytes) * u64::from(is_charted);
            grow(&mut read, bytes);
            grow(&mut requests, counts.upstream_requests);
            let mut name = "";
            if let Some(registry) = self.registry(&reported.registry) {
                name = reported.registry.as_str();
                grow(&mut registry.charted, bytes);
                registry.report(&key.id, before, reported);
            }
            self.new_traffic.add(&key, hour, name, counts);
        }
        let mut traffic = known.as_ref().map_or([0; 3], |node| node.traffic);
        if is_charted {
            let uploaded = counts.uploaded_bytes;
            let served = increment(|it| it.served.total());
            grow_each(&mut traffic, [served, uploaded, read]);
            let added = [
                increment(|it| it.served.store),
                increment(|it| it.served.peer),
                increment(|it| it.served.seed),
                increment(|it| it.served.upstream),
                read,
                requests,
                uploaded,
            ];
            grow_each(&mut self.charted, added);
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

    /// `None` beyond [`MAX_REGISTRIES`].
    fn registry(&mut self, name: &RegistryPattern) -> Option<&mut CountedRegistry> {
        if self.registries.len() < MAX_REGISTRIES && !self.registries.contains_key(name) {
            let registry = CountedRegistry {
                charted: 0,
                series: History::new(PART_STEPS),
                reads: RegistryReads::default(),
                last_error: None,
            };
            self.registries.insert(name.clone(), registry);
        }
        self.registries.get_mut(name)
    }

    /// The registries that nodes have reported to this manager.
    pub fn registries(&self) -> impl Iterator<Item = &RegistryPattern> {
        self.registries.keys()
    }

    /// When this manager last heard of a read from the registry that succeeded.
    pub fn last_success_ms(&self, registry: &RegistryPattern) -> Option<u64> {
        self.registries.get(registry)?.reads.succeeded_ms
    }

    /// The latest error of a registry, and the node that reported it.
    pub fn last_error(&self, registry: &RegistryPattern) -> Option<&(HostId, FailedRead)> {
        self.registries.get(registry)?.last_error.as_ref()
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
        if self.counted_elsewhere.len() > MAX_FORMER_MEMBERS {
            self.counted_elsewhere.retain(&is_member);
        }
        for forgotten in self.former_members().into_iter().skip(MAX_FORMER_MEMBERS) {
            self.nodes.remove(&forgotten.key);
        }
        self.series.push(now, self.charted);
        for registry in self.registries.values_mut() {
            registry.series.push(now, [registry.charted]);
            registry.reads.step(now.unsigned_abs());
        }
    }

    /// The last report of a node.
    pub fn node(&self, key: &MemberKey) -> Option<&Figures> {
        self.nodes.get(key).map(|node| &node.figures)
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

    /// How many nodes open each repository to all their clients, and the most that one node could
    /// not list.
    pub fn open_repositories(&self) -> (BTreeMap<&str, usize>, u32) {
        let mut nodes = BTreeMap::new();
        for name in self.members().flat_map(|node| &node.open_repositories) {
            *nodes.entry(name.as_str()).or_default() += 1;
        }
        let unlisted = self.members().map(|node| node.open_unlisted).max();
        (nodes, unlisted.unwrap_or_default())
    }

    /// The rate limits of registries.
    pub fn quotas(&self) -> HashMap<RegistryPattern, UpstreamQuota> {
        let mut quotas: HashMap<RegistryPattern, UpstreamQuota> = HashMap::new();
        for reported in self.members().flat_map(|node| &node.upstreams) {
            if !self.registries.contains_key(&reported.registry) {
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
        Some(self.registries.get(registry)?.reads.failed).filter(FailedReads::is_failing)
    }

    /// The cluster's history, oldest first: the [`ClusterTraffic`] since the first report of each
    /// node.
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
        let registry = self.registries.get(registry);
        registry.map_or_else(Vec::new, |it| it.series.points(span).collect())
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
        sort::by_key(&mut gone, |gone| Reverse(gone.since_ms));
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

impl CountedRegistry {
    /// `before` is the previous report of the same process.
    fn report(&mut self, node: &HostId, before: Option<&UpstreamFigures>, now: &UpstreamFigures) {
        self.reads.report(node, before, now);
        let known_ms = self.last_error.as_ref().map(|(_, known)| known.at_ms);
        if let Some(error) = &now.last_error
            && known_ms < Some(error.at_ms)
        {
            self.last_error = Some((node.clone(), error.clone()));
        }
    }
}

impl NodeCounterTracker {
    /// `restored` are the members in the database at the start.
    pub fn new(restored: BTreeSet<MemberKey>) -> Self {
        let tracker = Self::default();
        tracker.board.lock().counted_elsewhere = restored;
        tracker
    }

    pub fn report(&self, key: MemberKey, figures: Figures) {
        self.board.lock().report(now_ms() / HOUR_MS, key, figures);
    }

    /// What the counters have gained since the last call.
    pub(crate) fn take_new_traffic(&self) -> NewTraffic {
        std::mem::take(&mut self.board.lock().new_traffic)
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
        let elsewhere = members.with_state(|it| it.nodes_elsewhere());
        let mut board = self.board.lock();
        board.counted_elsewhere.extend(elsewhere);
        board.step(now, |key| present.contains(key));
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

fn grow_each<const N: usize>(totals: &mut [u64; N], by: [u64; N]) {
    for (total, by) in totals.iter_mut().zip(by) {
        grow(total, by);
    }
}

fn min_of(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.into_iter().chain(other).min()
}

#[cfg(test)]
mod tests {
    use darner_proto_reports::figures::failed_reads::FAILED_READS_EXPIRE_MS;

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
    fn a_node_that_leaves_is_a_former_member_until_it_returns() {
        let mut board = CounterBoard::default();
        board.report(0, key("a"), reported_figures(10, 5, Some(40)));
        board.report(0, key("b"), reported_figures(100, 50, None));
        assert_eq!(board.gauges().running, 2);
        board.step(7, |of| *of == key("b"));
        assert_eq!(board.gauges().nodes, 1);
        let gone: Vec<_> = board
            .former_members()
            .into_iter()
            .map(|gone| gone.key)
            .collect();
        assert_eq!(gone, [key("a")]);
        board.report(0, key("a"), reported_figures(1, 1, None));
        assert_eq!(board.former_members().len(), 0, "it is back");
    }

    #[test]
    fn a_scheduler_reports_its_version_and_is_not_counted_as_a_node() {
        let mut board = CounterBoard::default();
        let scheduler = MemberKey {
            role: Role::Scheduler,
            ..key("a")
        };
        board.report(0, scheduler.clone(), reported_figures(0, 0, None));
        assert!(board.node(&scheduler).is_some());
        assert_eq!(Vec::from_iter(board.versions().into_values()), [1]);
        assert_eq!(board.gauges().nodes, 0);
    }

    #[test]
    fn a_returning_node_is_not_counted_twice_and_first_reports_do_not_affect_rates() {
        let mut board = CounterBoard::default();
        board.step(0, |_| true);
        board.report(0, key("a"), reported_figures(1000, 100, None));
        board.step(5000, |_| false);
        assert_eq!(board.gauges().nodes, 0);
        board.report(0, key("a"), reported_figures(1003, 100, None));
        board.step(10_000, |_| true);
        let series = board.history(ChartSpan::HalfHour);
        let series: Vec<_> = series.iter().map(|(_, totals)| totals[0]).collect();
        assert_eq!(series, [0, 0, 3]);
    }

    #[test]
    fn the_lowest_remaining_quota_of_a_registry_is_shown() {
        let mut board = CounterBoard::default();
        board.report(0, key("a"), reported_figures(0, 0, Some(40)));
        board.report(0, key("b"), reported_figures(0, 0, Some(7)));
        board.report(0, key("c"), reported_figures(0, 0, None));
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
            board.report(0, key(node), figures);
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
            board.report(0, key("a"), figures);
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
            board.report(0, key("a"), figures);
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
            board.report(0, key(node), reported_figures(1, 0, None));
        }
        board.mark_stopped(&key("a"));
        board.step(7, |_| false);
        let gone = board.former_members().into_iter();
        let gone: Vec<_> = gone.map(|gone| (gone.key, gone.stopped)).collect();
        assert_eq!(gone, [(key("a"), true), (key("b"), false)]);
        board.report(0, key("a"), reported_figures(2, 0, None));
        board.step(8, |of| *of != key("a"));
        assert!(board.former_members().iter().all(|gone| !gone.stopped));
    }

    #[test]
    fn a_nodes_history_goes_on_when_its_process_restarts() {
        let mut board = CounterBoard::default();
        board.report(0, key("a"), reported_figures(100, 10, None));
        board.step(0, |_| true);
        board.report(0, key("a"), reported_figures(130, 10, None));
        board.step(5000, |_| true);
        let restarted = Figures {
            run: 2,
            ..reported_figures(7, 1, None)
        };
        board.report(0, key("a"), restarted);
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
