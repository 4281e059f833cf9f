//! How fast a lease holder reads, by its reports. Pure.

use std::time::Duration;

use darner_proto::amounts::WaitCause;
use darner_proto::timeouts;

/// The rate is that of the last one or two periods of this length.
const PERIOD: Duration = Duration::from_secs(4);
/// A reader counts as limited if it waited for a limit this shortly before its last byte. In an
/// outage it stays so.
const LIMITED_BEFORE_BYTE: Duration = Duration::from_secs(2);
/// A report shows one moment, so a reader whose disk is the bottleneck also reports waits for the
/// registry.
const BETWEEN_WAITS: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(in crate::swarm) struct ReaderPace {
    bytes: u64,
    /// When it last reported bytes, or got its lease.
    byte_at: Duration,
    /// The time and the bytes at the start of the last period and of this one. The first begins
    /// with the first bytes.
    periods: [(Duration, u64); 2],
    /// What it waits for. `None` if it has not said.
    wait: Option<WaitCause>,
    /// The first and the last report of a period in which its own disk, processors or children held
    /// it up.
    held_up: Option<(Duration, Duration)>,
    limited_at: Option<Duration>,
}

impl ReaderPace {
    pub(in crate::swarm) fn new(now: Duration) -> Self {
        Self {
            bytes: 0,
            byte_at: now,
            periods: [(now, 0); 2],
            wait: None,
            held_up: None,
            limited_at: None,
        }
    }

    pub(in crate::swarm) fn reported(
        &mut self,
        now: Duration,
        bytes: u64,
        wait: Option<WaitCause>,
    ) {
        let is_first = self.bytes == 0 && bytes > 0;
        self.bytes = self.bytes.saturating_add(bytes);
        if bytes > 0 {
            self.byte_at = now;
        }
        if is_first {
            self.periods = [(now, self.bytes); 2];
        } else if now >= self.periods[1].0 + PERIOD {
            self.periods = [self.periods[1], (now, self.bytes)];
        }
        self.wait = wait;
        match wait {
            None | Some(WaitCause::Registry) => {}
            Some(WaitCause::Limit) => self.limited_at = Some(now),
            Some(_) => self.held_up = Some((self.held_up_since(now).unwrap_or(now), now)),
        }
    }

    fn held_up_since(&self, now: Duration) -> Option<Duration> {
        let (first, last) = self.held_up?;
        (now < last + BETWEEN_WAITS).then_some(first)
    }

    /// Whether the way to upstream is not what the reader waits for, or the reader does not say.
    pub(super) fn is_excused(&self, now: Duration) -> bool {
        let was_limited = self.bytes > 0
            && self
                .limited_at
                .is_some_and(|at| at + LIMITED_BEFORE_BYTE >= self.byte_at);
        was_limited
            || matches!(self.wait, None | Some(WaitCause::Limit))
            || self
                .held_up_since(now)
                .is_some_and(|since| now < since + timeouts::STALLED_DISK)
    }

    /// Bytes per second. `None` if the reports are too few, or the reader is excused.
    pub(super) fn rate(&self, now: Duration) -> Option<f64> {
        let (since, before) = self.periods[0];
        let time = now.saturating_sub(since);
        let is_known = time >= timeouts::PROGRESS_REPORT * if self.bytes == 0 { 1 } else { 3 };
        (is_known && !self.is_excused(now))
            .then(|| (self.bytes - before) as f64 / time.as_secs_f64())
    }

    pub(super) fn is_silent(&self, now: Duration) -> bool {
        self.bytes == 0 || now >= self.byte_at + timeouts::COMPLAINT
    }
}
