//! Keeps one record for each pull of an image or model, and totals of the node's traffic.
//!
//! [`request`] measures one request, and [`meter`] one download. [`grouping`] (pure) joins requests
//! into pulls. [`PullRecorder`] gives it the time, and passes ended pulls on to the log, the
//! metrics and the manager.
//!
//! The log's target is `pull`. Bytes count as from the store only if the node held them before the
//! pull began. Bytes to clients and bytes from registries count together, every second and before
//! each report, so the saving is right while pulls run and after a crash. All of this is in memory,
//! so a node that stops loses what it could not report.

mod grouping;
mod meter;
mod metrics;
mod peer_bytes;
mod request;
mod starvation;
mod totals;
mod unpack;

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_download::waits::{NamedWaits, micros};
use darner_mirror_limits::records::{MAX_KEPT, MAX_LOG_LINES};
use darner_proto::amounts::{ByteSource, SourceBytes, WaitCause};
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto_reports::pulls::{
    HOUR_MS, MAX_RECORDS, MAX_TOTALS, NodePulls, PullId, PullOutcome, PullRecord, PullsReport,
};
use darner_service::beat;
use darner_service::clock::now_ms;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service::thread_times::ThreadSampler;
use darner_service_directory::pulls::PullsSource;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use grouping::{EndedPull, ManifestListing, NewlyServed, PullGrouping};
pub use meter::PreheatedContent;
use meter::RecentMeters;
use metrics::PullMetrics;
use request::OpenRequest;
use starvation::CpuStarvation;
use totals::NodeTotals;
pub use unpack::RecordedUnpack;
use unpack::UnpackMetrics;

/// The name in the log filter.
const LOG_TARGET: &str = "pull";
const TICK: Duration = Duration::from_secs(1);
/// Without pulls, the process wakes this often anyway.
const IDLE_TICK: Duration = Duration::from_millis(1500);
const STOPPING_TICK: Duration = Duration::from_millis(100);

/// Clones share the records.
#[derive(Debug, Clone)]
pub struct PullRecorder(Arc<PullRecorderInner>);

#[derive(Debug)]
struct PullRecorderInner {
    /// Locked before any request, and that before `meters`.
    state: Mutex<RecordedPulls>,
    meters: Mutex<RecentMeters>,
    listings: Mutex<HashMap<Digest, Arc<ManifestListing>>>,
    starvation: Arc<Mutex<CpuStarvation>>,
    metrics: PullMetrics,
    unpack_metrics: UnpackMetrics,
    hasher: RandomState,
    epoch: Instant,
}

#[derive(Debug, Default)]
struct RecordedPulls {
    grouping: PullGrouping,
    open: HashMap<u64, Arc<Mutex<OpenRequest>>>,
    /// For each layer with open ranges that may overlap: what the counter of served bytes has of
    /// them already.
    counted_ranges: HashMap<(PullId, Digest), u64>,
    last_request: u64,
    kept: RecordQueue,
    unlogged: Vec<Arc<PullRecord>>,
    unreported: RecordQueue,
    totals: NodeTotals,
    unreported_totals: NodeTotals,
}

/// The latest records, the oldest first.
#[derive(Debug, Default)]
struct RecordQueue {
    records: VecDeque<Arc<PullRecord>>,
    dropped: u64,
}

impl RecordQueue {
    fn push(&mut self, record: Arc<PullRecord>, is_update: bool) {
        if is_update {
            self.records.retain(|earlier| earlier.id != record.id);
        }
        if self.records.len() == MAX_KEPT {
            // Checks of tags are frequent, and say little.
            let is_check = |record: &Arc<PullRecord>| record.outcome == PullOutcome::Checked;
            let check = self.records.iter().position(is_check);
            self.records.remove(check.unwrap_or(0));
            self.dropped += 1;
        }
        self.records.push_back(record);
    }
}

impl RecordedPulls {
    /// Calls `add` for both sets of totals, with the present hour.
    fn add_to_totals(&mut self, add: impl Fn(&mut NodeTotals, u64)) {
        let hour = now_ms() / HOUR_MS;
        add(&mut self.totals, hour);
        add(&mut self.unreported_totals, hour);
    }
}

impl PullRecorder {
    pub fn new(metrics: &MetricsRegistry) -> Self {
        Self(Arc::new(PullRecorderInner {
            state: Mutex::default(),
            meters: Mutex::default(),
            listings: Mutex::default(),
            starvation: Arc::default(),
            metrics: PullMetrics::new(metrics),
            unpack_metrics: UnpackMetrics::registered(metrics),
            hasher: RandomState::new(),
            epoch: Instant::now(),
        }))
    }

    /// Ends and logs pulls until the process drains and its last pull has ended.
    pub async fn run(self, shutdown: ProcessShutdown) {
        let mut threads = ThreadSampler::default();
        // The start of the process delays no pull.
        threads.sample();
        while timeout_at(beat::within(self.tick()), shutdown.draining())
            .await
            .is_err()
        {
            let times = threads.sample();
            self.0.starvation.lock().add_sample(self.now(), times);
            self.end_quiet_pulls(self.now());
            self.count_running();
            self.log_ended();
        }
        self.end_idle_pulls();
        self.log_ended();
        while self.has_running_pulls()
            && timeout(STOPPING_TICK, shutdown.cancelled()).await.is_err()
        {
            self.end_quiet_pulls(self.now());
            self.log_ended();
        }
    }

    fn tick(&self) -> Duration {
        if self.0.state.lock().grouping.is_empty() {
            IDLE_TICK
        } else {
            TICK
        }
    }

    /// A function that reports a lack of CPU time.
    pub fn watch_cpu(&self) -> impl Fn() -> Option<String> + Send + Sync + use<> {
        let starvation = self.0.starvation.clone();
        move || {
            starvation
                .lock()
                .problem(darner_service::kubernetes::is_in_pod())
        }
    }

    /// All records, private ones included, and the totals since the start.
    pub fn list(&self) -> NodePulls {
        self.end_quiet_pulls(self.now());
        self.count_running();
        let state = self.0.state.lock();
        let mut items = self.running(&state);
        let running: Vec<_> = items.iter().map(|record| record.id).collect();
        let ended = state.kept.records.iter().rev();
        let ended = ended.filter(|record| !running.contains(&record.id));
        items.extend(ended.map(|record| PullRecord::clone(record)));
        let (traffic, problems) = state.totals.clone().take(usize::MAX);
        items.sort_by_key(|record| std::cmp::Reverse(record.started_ms));
        NodePulls {
            items,
            traffic,
            problems,
            ..NodePulls::default()
        }
    }

    /// Counts bytes of a layer that a site got from this relay, and so did not read from the
    /// registry.
    pub fn served_to_site(&self, repository: &Repository, is_private: bool, bytes: u64) {
        self.0.metrics.served(bytes);
        let served = SourceBytes::of(ByteSource::Store, bytes);
        self.0.state.lock().add_to_totals(|totals, hour| {
            totals.add_served(hour, Some((repository.clone(), is_private)), served);
        });
    }

    /// Microseconds since the start.
    fn now(&self) -> u64 {
        micros(self.0.epoch.elapsed())
    }

    fn hash(&self, value: impl Hash) -> u64 {
        self.0.hasher.hash_one(value)
    }

    fn running(&self, state: &RecordedPulls) -> Vec<PullRecord> {
        let (now, open) = (self.now(), state.open.values());
        let open: Vec<_> = open.map(|open| open.lock().summary(self, now)).collect();
        state.grouping.running(now, &open)
    }

    /// Counts what running downloads have fetched, and what running pulls have sent.
    fn count_running(&self) {
        self.add_running_downloads();
        let state = &mut *self.0.state.lock();
        let now = self.now();
        let (open, counters): (Vec<_>, Vec<_>) = (state.open.values())
            .map(|open| open.lock())
            .map(|open| (open.summary(self, now), open.served.clone()))
            .unzip();
        let (served, added) = state.grouping.take_served(now, &open);
        served.iter().for_each(|it| self.count_served(state, it));

        let mut ranges = HashMap::new();
        for ((request, counter), added) in open.iter().zip(counters).zip(added) {
            if let Some((layer, counter)) = request.layer.as_ref().zip(counter) {
                let key = (request.pull, layer.digest);
                ranges.entry(key).or_insert((counter, 0)).1 += added;
            }
        }
        let before = std::mem::take(&mut state.counted_ranges);
        for (key, (counter, sent)) in ranges {
            let counted = before.get(&key).copied().unwrap_or(0);
            counter.inc_by(sent.saturating_sub(counted));
            state.counted_ranges.insert(key, sent.max(counted));
        }
    }

    fn count_served(&self, state: &mut RecordedPulls, served: &NewlyServed) {
        self.0.metrics.served_in_pull(served.bytes);
        state.add_to_totals(|totals, hour| totals.add_pulled(hour, served));
    }

    fn end_quiet_pulls(&self, now: u64) {
        let mut state = self.0.state.lock();
        for ended in state.grouping.end_quiet_pulls(now) {
            self.keep(&mut state, ended);
        }
    }

    fn keep(&self, state: &mut RecordedPulls, ended: EndedPull) {
        self.0.metrics.count(&ended);
        self.count_served(state, &ended.served);
        state.add_to_totals(|totals, hour| totals.add_problem(hour, &ended));
        let record = Arc::new(ended.record);
        if state.unlogged.len() < MAX_LOG_LINES {
            state.unlogged.push(record.clone());
        }
        state.kept.push(record.clone(), ended.is_update);
        state.unreported.push(record, ended.is_update);
    }

    fn log_ended(&self) {
        let records = std::mem::take(&mut self.0.state.lock().unlogged);
        records.iter().for_each(|record| log(record));
    }
}

impl PullsSource for PullRecorder {
    fn take_report(&self) -> PullsReport {
        self.count_running();
        let mut state = self.0.state.lock();
        let (traffic, problems) = state.unreported_totals.take(MAX_TOTALS);
        let running = self.running(&state);
        let RecordQueue { records, dropped } = &mut state.unreported;
        let ended = records.drain(..records.len().min(MAX_RECORDS));
        PullsReport {
            ended: ended.map(Arc::unwrap_or_clone).collect(),
            running,
            dropped: std::mem::take(dropped),
            traffic,
            problems,
            ..PullsReport::default()
        }
    }

    fn end_idle_pulls(&self) {
        self.end_quiet_pulls(u64::MAX);
    }

    fn has_running_pulls(&self) -> bool {
        self.0.state.lock().grouping.has_running()
    }
}

fn log(record: &PullRecord) {
    let any = |bytes: u64| (bytes > 0).then_some(bytes);
    let (bytes, unpack) = (record.bytes, record.fast_unpack.as_ref());
    tracing::info!(
        target: LOG_TARGET,
        image = record.name(),
        seconds = record.duration_ms as f64 / 1000.0,
        waited_for = record.waits_ms.largest().map(WaitCause::as_str),
        waited_for_unpacking_seconds = record.unpacking_wait_ms().map(|ms| ms as f64 / 1000.0),
        from_store = any(bytes.store),
        from_same_zone = any(bytes.same_zone),
        from_other_zone = any(bytes.other_zone),
        from_seed = any(bytes.seed),
        from_seed_other_zone = any(bytes.seed_other_zone),
        from_registry = any(bytes.registry),
        saved_by_patch = any(bytes.patch),
        unpacked_layers = unpack.map(|it| it.layers),
        left_to_containerd = unpack.map(|it| it.reason.as_str()).filter(|it| !it.is_empty()),
        problem = record.problem.map(|problem| problem.as_str()),
        detail = Some(record.detail.as_str()).filter(|detail| !detail.is_empty()),
        remedy = (record.outcome == PullOutcome::Bypassed).then_some("see darner pulls bypassed"),
        id = %record.id,
        "{} {}",
        record.kind.as_str(),
        record.outcome.as_str()
    );
}
