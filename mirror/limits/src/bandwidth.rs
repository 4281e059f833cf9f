//! Bandwidth limits: one [`BandwidthLimit`] for each direction, shared by all transfers of the
//! node.
//!
//! A limit is a schedule of when the next byte is due. A transfer reserves a time slot and waits
//! for it, so transfers are served in order. Each reserves a little at a time, so all get equal
//! shares. A throttled transfer does not read from its socket, so the sender slows down too and
//! nothing is buffered here.
//!
//! When a limit is saturated, background transfers yield to those that clients wait for: see
//! [`SharedPriority`].
//!
//! When a limit changes, waiting transfers reserve new slots at the new rate.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use darner_proto::peer::Priority;
use darner_service::metrics::MetricsRegistry;
use darner_service_settings::LimitsSettings;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The burst allowance after a pause. A timer that fires late by less than this costs no bandwidth.
const BURST_ALLOWANCE: Duration = Duration::from_millis(20);
/// Slots are short, so that a transfer never waits long for others.
const SLOTS_PER_SECOND: u64 = 50;
/// The smallest slot in bytes: a call per packet would cost more than the packet.
const MIN_SLOT_BYTES: u64 = 16 << 10;

/// A limit counts as saturated for this long after an awaited transfer last had to wait.
const SATURATED_FOR: Duration = Duration::from_secs(1);
/// Background transfers get a tenth of a saturated limit, so that they do not starve.
const BACKGROUND_DIVISOR: u32 = 10;

/// Seconds that transfers have waited.
type ThrottledSeconds = Counter<f64, AtomicU64>;

/// The limits of a node. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Bandwidth {
    /// Uploads to other nodes.
    pub upload: BandwidthLimit,
    /// Everything that comes to the node, from other nodes and from registries.
    pub download: BandwidthLimit,
    /// Downloads from registries.
    pub upstream: BandwidthLimit,
    limits: Family<BandwidthDirectionLabel, Gauge>,
}

/// A rate limit in bytes per second; unlimited by default. Clones share the schedule.
#[derive(Debug, Clone, Default)]
pub struct BandwidthLimit {
    shared: Arc<BandwidthLimitState>,
    priority: SharedPriority,
}

/// The priority of a transfer, which may change while it runs. Clones share it.
#[derive(Debug, Clone)]
pub struct SharedPriority(Arc<(Mutex<Priority>, Notify)>);

impl Default for SharedPriority {
    fn default() -> Self {
        Self::new(Priority::Awaited)
    }
}

impl SharedPriority {
    pub fn new(priority: Priority) -> Self {
        Self(Arc::new((Mutex::new(priority), Notify::new())))
    }

    pub fn is_awaited(&self) -> bool {
        self.0.0.lock().is_awaited()
    }

    pub fn set(&self, priority: Priority) {
        if std::mem::replace(&mut *self.0.0.lock(), priority) != priority {
            self.0.1.notify_waiters();
        }
    }

    /// Completes at the first change after this call.
    pub fn changed(&self) -> impl Future<Output = ()> {
        self.0.1.notified()
    }
}

#[derive(Debug)]
struct BandwidthLimitState {
    /// Bytes per second; 0 for unlimited.
    rate: AtomicU64,
    changed: Notify,
    started_at: Instant,
    schedule: Mutex<BandwidthSchedule>,
    waited: ThrottledSeconds,
}

impl Default for BandwidthLimitState {
    fn default() -> Self {
        Self {
            rate: AtomicU64::new(0),
            changed: Notify::new(),
            started_at: Instant::now(),
            schedule: Mutex::default(),
            waited: ThrottledSeconds::default(),
        }
    }
}

/// When the next byte is due. Pure.
#[derive(Debug, Default)]
struct BandwidthSchedule {
    free_at: Duration,
    /// The limit counts as saturated until this time.
    saturated_until: Duration,
    /// The earliest start of the next background transfer while the limit is saturated.
    background_at: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BandwidthDirectionLabel {
    direction: &'static str,
}

impl Bandwidth {
    /// Creates the limits from `settings`; unset ones are unlimited.
    pub fn new(settings: &LimitsSettings, metrics: &MetricsRegistry) -> Self {
        let limits: Family<BandwidthDirectionLabel, Gauge> = metrics.add(
            "bandwidth_limit_bytes_per_second",
            "Bandwidth limit in bytes per second, where one is set",
        );
        let waits: Family<BandwidthDirectionLabel, Counter<f64, AtomicU64>> = metrics.add(
            "bandwidth_waited_seconds",
            "Total time that transfers have waited for a bandwidth limit",
        );
        let limit = |direction| {
            BandwidthLimit::new(
                0,
                waits.get_or_create_owned(&BandwidthDirectionLabel { direction }),
            )
        };
        let bandwidth = Self {
            upload: limit("upload"),
            download: limit("download"),
            upstream: limit("upstream"),
            limits,
        };
        bandwidth.set(settings);
        bandwidth
    }

    /// Changes the limits, also for running transfers.
    pub fn set(&self, settings: &LimitsSettings) {
        let set = |direction, limit: &BandwidthLimit, rate: Option<u64>| {
            limit.set(rate.map_or(0, |rate| rate.max(1)));
            let label = BandwidthDirectionLabel { direction };
            match rate {
                Some(rate) => {
                    let gauge = self.limits.get_or_create(&label);
                    gauge.set(i64::try_from(rate).unwrap_or(i64::MAX));
                }
                None => drop(self.limits.remove(&label)),
            }
        };
        set("upload", &self.upload, settings.upload);
        set("download", &self.download, settings.download);
        set("upstream", &self.upstream, settings.upstream);
    }

    pub fn priority(&self) -> &SharedPriority {
        &self.upstream.priority
    }

    /// The same limits, for a transfer of this priority.
    pub fn with_priority(&self, priority: &SharedPriority) -> Self {
        Self {
            upload: self.upload.with_priority(priority),
            download: self.download.with_priority(priority),
            upstream: self.upstream.with_priority(priority),
            limits: self.limits.clone(),
        }
    }
}

impl BandwidthLimit {
    /// A limit of `rate` bytes per second, without metrics.
    pub fn of(rate: u64) -> Self {
        Self::new(rate.max(1), ThrottledSeconds::default())
    }

    /// Changes the rate; 0 for unlimited.
    fn set(&self, rate: u64) {
        let shared = &self.shared;
        if shared.rate.swap(rate, Ordering::AcqRel) == rate {
            return;
        }
        // Discard slots reserved at the old rate.
        *shared.schedule() = BandwidthSchedule {
            free_at: shared.started_at.elapsed(),
            ..BandwidthSchedule::default()
        };
        shared.changed.notify_waiters();
    }

    fn new(rate: u64, waited: ThrottledSeconds) -> Self {
        Self {
            shared: Arc::new(BandwidthLimitState {
                rate: AtomicU64::new(rate),
                waited,
                ..BandwidthLimitState::default()
            }),
            priority: SharedPriority::default(),
        }
    }

    /// The same limit, for a transfer of this priority.
    pub fn with_priority(&self, priority: &SharedPriority) -> Self {
        Self {
            shared: self.shared.clone(),
            priority: priority.clone(),
        }
    }

    /// How many bytes to transfer between two calls of [`BandwidthLimit::take`]; at most `max`.
    pub fn slot_bytes(&self, max: u64) -> u64 {
        match self.shared.rate() {
            0 => max,
            rate => (rate / SLOTS_PER_SECOND).max(MIN_SLOT_BYTES).min(max),
        }
    }

    /// Whether the limit is what a transfer of `bytes` will wait for: it has a backlog, or
    /// stretches the transfer itself.
    pub fn delays(&self, bytes: u64) -> bool {
        const NOTICEABLE: Duration = Duration::from_millis(250);
        let (shared, rate) = (&self.shared, self.shared.rate());
        rate > 0
            && (cost(bytes, rate) >= NOTICEABLE
                || shared.schedule().free_at > shared.started_at.elapsed())
    }

    /// Waits until earlier reservations have passed, and reserves `bytes`.
    pub async fn take(&self, bytes: u64) {
        let shared = &self.shared;
        let awaited = self.priority.is_awaited();
        if !awaited {
            let until = |schedule: &mut BandwidthSchedule, now, cost| {
                let until = schedule.background_start(now, cost);
                until.unwrap_or(now)
            };
            shared.wait(bytes, until).await;
        }
        let due = |schedule: &mut BandwidthSchedule, now, cost| schedule.take(now, cost, awaited);
        shared.wait(bytes, due).await;
    }
}

impl BandwidthLimitState {
    fn rate(&self) -> u64 {
        self.rate.load(Ordering::Acquire)
    }

    fn schedule(&self) -> MutexGuard<'_, BandwidthSchedule> {
        self.schedule.lock()
    }

    /// Waits until the time that `find` computes from the schedule, the current time and the
    /// duration of `bytes`. Calls `find` again if the rate changes meanwhile.
    async fn wait(
        &self,
        bytes: u64,
        mut find: impl FnMut(&mut BandwidthSchedule, Duration, Duration) -> Duration,
    ) {
        loop {
            // Subscribe before reading the rate, so that no change is missed.
            let changed = self.changed.notified();
            let rate = self.rate();
            if rate == 0 {
                return;
            }
            let now = self.started_at.elapsed();
            let due = find(&mut self.schedule(), now, cost(bytes, rate));
            let wait = due.saturating_sub(now);
            if wait.is_zero() {
                return;
            }
            let waiting = tokio::time::timeout(wait, changed).await;
            let waited = self.started_at.elapsed().saturating_sub(now);
            self.waited.inc_by(waited.as_secs_f64());
            // The timeout means that the slot is due.
            if waiting.is_err() {
                return;
            }
        }
    }
}

fn cost(bytes: u64, rate: u64) -> Duration {
    let nanoseconds = u128::from(bytes) * 1_000_000_000 / u128::from(rate);
    Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(u64::MAX))
}

impl BandwidthSchedule {
    /// Reserves a slot of length `cost` and returns its start. `awaited` is whether a client waits
    /// for the transfer.
    fn take(&mut self, now: Duration, cost: Duration, awaited: bool) -> Duration {
        let due = self.free_at.max(now.saturating_sub(BURST_ALLOWANCE));
        self.free_at = due.saturating_add(cost);
        if awaited && due > now {
            self.saturated_until = due + SATURATED_FOR;
        }
        due
    }

    /// When a background transfer may start while awaited ones are throttled; `None` if it need not
    /// wait.
    fn background_start(&mut self, now: Duration, cost: Duration) -> Option<Duration> {
        if now >= self.saturated_until {
            return None;
        }
        let at = self.background_at.max(now);
        self.background_at = at.saturating_add(cost * BACKGROUND_DIVISOR);
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn throughput_matches_the_limit_in_every_second() {
        let limit = BandwidthLimit::of(10 * MIB);
        let started_at = Instant::now();
        let turn = limit.slot_bytes(MIB);
        let mut seconds = vec![0; 4];
        while started_at.elapsed() < Duration::from_secs(4) {
            seconds[usize::try_from(started_at.elapsed().as_secs()).unwrap()] += turn;
            limit.take(turn).await;
        }
        for bytes in seconds {
            let off = (bytes as f64 / (10 * MIB) as f64 - 1.0).abs();
            assert!(off <= 0.03, "{bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_get_equal_shares() {
        let limit = BandwidthLimit::of(8 * MIB);
        let transfer = |limit: BandwidthLimit| async move {
            let started_at = Instant::now();
            let mut moved = 0;
            while started_at.elapsed() < Duration::from_secs(3) {
                let turn = limit.slot_bytes(MIB);
                limit.take(turn).await;
                moved += turn;
            }
            moved
        };
        let moved = futures_util::future::join_all((0..7).map(|_| transfer(limit.clone()))).await;
        let (min, max) = (moved.iter().min().unwrap(), moved.iter().max().unwrap());
        // The first transfer also got the burst allowance.
        assert!(max - min <= 2 * limit.slot_bytes(MIB), "{moved:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn background_transfers_yield_when_saturated() {
        let limit = BandwidthLimit::of(8 * MIB);
        let ahead = SharedPriority::new(Priority::Background);
        let started_at = Instant::now();
        let transfer = |limit: BandwidthLimit| async move {
            let mut moved = 0;
            while started_at.elapsed() < Duration::from_secs(4) {
                let turn = limit.slot_bytes(MIB);
                limit.take(turn).await;
                moved += turn;
            }
            moved
        };
        let (pull, preheat) = (limit.clone(), limit.with_priority(&ahead));
        let (pull, preheat) = tokio::join!(transfer(pull), transfer(preheat));
        let all = 4 * 8 * MIB;
        assert!(pull > all * 8 / 10, "{pull} of {all}");
        assert!((all / 20..all * 2 / 10).contains(&preheat), "{preheat}");

        // Once the limit is no longer saturated, the background transfer gets all of it.
        tokio::time::sleep(SATURATED_FOR).await;
        let started_at = Instant::now();
        let alone = limit.with_priority(&ahead);
        for _ in 0..2 * SLOTS_PER_SECOND {
            alone.take(limit.slot_bytes(MIB)).await;
        }
        let took = started_at.elapsed();
        assert!((1900..2100).contains(&took.as_millis()), "{took:?}");
        // A client now waits for it.
        ahead.set(Priority::Awaited);
        assert!(alone.priority.is_awaited());
    }

    #[tokio::test(start_paused = true)]
    async fn a_rate_change_applies_to_waiting_transfers() {
        let limit = BandwidthLimit::of(MIB);
        limit.take(100 * MIB).await;
        let started_at = Instant::now();
        let waiting = async {
            limit.take(MIB).await;
            started_at.elapsed()
        };
        let changing = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            limit.set(10 * MIB);
        };
        let (waited, ()) = tokio::join!(waiting, changing);
        assert_eq!(waited, Duration::from_secs(1));
        assert_eq!(limit.slot_bytes(MIB), 10 * MIB / SLOTS_PER_SECOND);
        let started_at = Instant::now();
        limit.take(MIB).await;
        assert!(started_at.elapsed().as_millis().abs_diff(100) < 5);

        limit.take(1000 * MIB).await;
        let started_at = Instant::now();
        tokio::join!(limit.take(MIB), async { limit.set(0) });
        assert!(started_at.elapsed().is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn removed_limits_are_not_in_metrics() {
        let metrics = MetricsRegistry::default();
        let is_exported = || {
            let mut text = String::new();
            metrics
                .register(|registry| prometheus_client::encoding::text::encode(&mut text, registry))
                .unwrap();
            text.contains("bandwidth_limit_bytes_per_second{direction=\"upload\"} 7")
        };
        let some = LimitsSettings {
            upload: Some(7),
            ..LimitsSettings::default()
        };
        let bandwidth = Bandwidth::new(&some, &metrics);
        assert!(is_exported());
        bandwidth.set(&LimitsSettings::default());
        assert!(!is_exported());
        assert_eq!(bandwidth.upload.slot_bytes(MIB), MIB);
        bandwidth.set(&some);
        assert!(is_exported());
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_limit_nothing_waits() {
        let limit = BandwidthLimit::default();
        let started_at = Instant::now();
        limit.take(u64::MAX).await;
        assert!(started_at.elapsed().is_zero());
        assert_eq!(limit.slot_bytes(MIB), MIB);
    }

    proptest! {
        /// In any interval, no more passes than the rate, the credit and one slot allow.
        #[test]
        fn no_burst_is_longer_than_the_credit(
            takes in prop::collection::vec((0u64..200, 1u64..40, any::<bool>()), 1..60)
        ) {
            let mut schedule = BandwidthSchedule::default();
            let mut now = Duration::from_secs(1);
            let mut let_through = Vec::new();
            for (pause, cost, awaited) in takes {
                now += Duration::from_millis(pause);
                let cost = Duration::from_millis(cost);
                let_through.push((schedule.take(now, cost, awaited).max(now), cost));
            }
            for (at, (from, _)) in let_through.iter().enumerate() {
                let mut sum = Duration::ZERO;
                for (to, cost) in &let_through[at..] {
                    prop_assert!(sum <= *to - *from + BURST_ALLOWANCE, "{let_through:?}");
                    sum += *cost;
                }
            }
        }
    }
}
