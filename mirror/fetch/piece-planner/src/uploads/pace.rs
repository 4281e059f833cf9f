//! Measures how fast this node sends, and derives the number of parallel uploads, the length of a
//! run, and how long a piece is reserved for one child.
//!
//! A node starts with eight slots, and adds one while that raises its throughput.

use std::time::Duration;

use darner_mirror_peer_client::peers::MAX_RUN;

/// The initial number of slots, unless fewer are configured. With few slots, each piece is complete
/// soon and can be passed on. Four do not keep a real link busy: a child's downlink gives each of
/// its connections only a share.
const INITIAL_SLOTS: u32 = 8;
/// The initial number of those that uploads to windows take at a time. With eight, windows of
/// twelve pieces take a fifth longer.
const INITIAL_WINDOW_SLOTS: u32 = 3;
/// The minimum length of a measurement, in time and runs.
const WINDOW: Duration = Duration::from_millis(500);
const WINDOW_RUNS: u32 = 32;
/// An additional slot is kept only if it increases throughput by this many percent.
const MIN_GAIN_PERCENT: u64 = 10;
/// After an unsuccessful trial, this many windows pass before the next.
const PAUSE_WINDOWS: u32 = 16;
/// The intended duration of a run: longer runs save requests, shorter ones make pieces available
/// sooner.
const RUN_TIME: Duration = Duration::from_millis(8);
/// The maximum length of a run, so that slots become free soon and a lost run costs little.
const RUN_BYTES: u128 = 4 << 20;
/// The duration up to which a run grows while no other child waits for its pieces or its slot.
const LONE_RUN_TIME: Duration = Duration::from_millis(128);
/// The assumed duration of a run before the first measurement.
const INITIAL_RUN_TIME: Duration = Duration::from_millis(10);
/// Bounds on the time for which a piece is reserved for one child.
const MIN_RESERVATION: Duration = Duration::from_millis(50);
const MAX_RESERVATION: Duration = Duration::from_secs(1);
/// On a slow link, a piece takes a second to arrive and another to be passed on.
const MAX_HOP_TIME: Duration = Duration::from_secs(4);
/// Bounds on the expected time until a queued request is served.
const EXPECTED_WAIT_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_millis(250);
/// Weight of a new measurement in the moving averages: one part in this many.
const SMOOTHING: u32 = 8;

#[derive(Debug)]
pub(super) struct UploadPace {
    max_slots: u32,
    slots: u32,
    /// The average duration of a run.
    average_run_time: Duration,
    /// The average time from when a child may be told of a piece until it is sent.
    reaction: Duration,
    /// The average throughput of one run in bytes per second.
    rate: u64,
    window: Window,
    /// Throughput before the current trial of an additional slot.
    before: Option<u64>,
    pause: u32,
}

#[derive(Debug, Default)]
struct Window {
    started_at: Option<Duration>,
    bytes: u64,
    runs: u32,
}

impl UploadPace {
    pub(super) fn new(max_slots: u32) -> Self {
        Self {
            max_slots,
            slots: max_slots.min(INITIAL_SLOTS),
            average_run_time: INITIAL_RUN_TIME,
            reaction: INITIAL_RUN_TIME,
            rate: 0,
            window: Window::default(),
            before: None,
            pause: 0,
        }
    }

    pub(super) fn slots(&self) -> u32 {
        self.slots
    }

    /// Each added slot counts for windows too.
    pub(super) fn window_slots(&self) -> u32 {
        INITIAL_WINDOW_SLOTS + self.slots.saturating_sub(INITIAL_SLOTS)
    }

    /// The number of pieces of this length in one run.
    pub(super) fn run(&self, piece_length: u64, is_lone: bool) -> u32 {
        let time = if is_lone { LONE_RUN_TIME } else { RUN_TIME };
        let bytes = (u128::from(self.rate) * time.as_micros() / 1_000_000).min(RUN_BYTES);
        let pieces = bytes / u128::from(piece_length);
        u32::try_from(pieces).unwrap_or(MAX_RUN).clamp(1, MAX_RUN)
    }

    /// How long a new piece is reserved for the child that it was assigned to.
    pub(super) fn exclusive(&self) -> Duration {
        (self.reaction * 4).clamp(MIN_RESERVATION, MAX_RESERVATION)
    }

    /// How long it takes a child to get a piece and pass it on. Both steps need a request and an
    /// upload, and both nodes may have others to serve.
    pub(super) fn hop_time(&self) -> Duration {
        // `reaction` grows with this node's backlog of unsent pieces, which the child does not
        // have. It is capped, because the whole swarm waits for the result if the child fails.
        let request = self.reaction.min(self.average_run_time * 2);
        ((self.average_run_time + request) * 8).clamp(MIN_RESERVATION, MAX_HOP_TIME)
    }

    /// Records the time from when a piece was assigned to a child until it was sent.
    pub(super) fn reacted(&mut self, after: Duration) {
        self.reaction = (self.reaction * (SMOOTHING - 1) + after) / SMOOTHING;
    }

    /// The expected time until the next queued request is served.
    pub(super) fn expected_wait(&self) -> Duration {
        (self.average_run_time / self.slots.max(1))
            .clamp(*EXPECTED_WAIT_RANGE.start(), *EXPECTED_WAIT_RANGE.end())
    }

    /// Records a finished run of `bytes`; `has_queue` says whether other requests were queued.
    pub(super) fn sent(&mut self, now: Duration, bytes: u64, took: Duration, has_queue: bool) {
        self.average_run_time = (self.average_run_time * (SMOOTHING - 1) + took) / SMOOTHING;
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1);
        let rate = bytes.saturating_mul(1_000_000) / micros;
        let smoothing = u64::from(SMOOTHING);
        self.rate = (self.rate / smoothing) * (smoothing - 1) + rate / smoothing;
        self.measure(now, bytes, has_queue);
    }

    /// Hill climbing: tries one more slot, and keeps it if throughput increases. Measures only
    /// while requests are queued, since otherwise the number of slots makes no difference.
    fn measure(&mut self, now: Duration, bytes: u64, has_queue: bool) {
        if !has_queue {
            self.window = Window::default();
            return;
        }
        let started_at = *self.window.started_at.get_or_insert(now);
        self.window.bytes += bytes;
        self.window.runs += 1;
        let lasted = now.saturating_sub(started_at);
        if lasted < WINDOW || self.window.runs < WINDOW_RUNS {
            return;
        }
        let millis = u64::try_from(lasted.as_millis()).unwrap_or(u64::MAX).max(1);
        let rate = self.window.bytes.saturating_mul(1000) / millis;
        self.window = Window::default();
        self.decide(rate);
    }

    fn decide(&mut self, rate: u64) {
        match self.before.take() {
            Some(before) if rate < before.saturating_add(before / 100 * MIN_GAIN_PERCENT) => {
                self.slots -= 1;
                self.pause = PAUSE_WINDOWS;
            }
            // It increased throughput: try another one immediately.
            Some(_) => self.try_more(rate),
            None if self.pause > 0 => self.pause -= 1,
            None => self.try_more(rate),
        }
    }

    fn try_more(&mut self, rate: u64) {
        if self.slots < self.max_slots {
            self.slots += 1;
            self.before = Some(rate);
        }
    }
}
