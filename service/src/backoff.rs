//! Exponential back-off. Pure: the caller passes the time.

use std::time::Duration;

use tokio::time::Instant;

/// Pauses between attempts, each twice as long as the one before.
#[derive(Debug, Clone, Copy)]
pub struct Pauses {
    pub first: Duration,
    pub longest: Duration,
}

impl Pauses {
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest }
    }

    /// The pause that follows `pause`.
    pub fn after(self, pause: Duration) -> Duration {
        pause.saturating_mul(2).clamp(self.first, self.longest)
    }
}

/// The back-off state of one target.
#[derive(Debug, Default)]
pub struct Backoff {
    length: Duration,
    until: Option<Instant>,
}

impl Backoff {
    /// Whether the next attempt may be made.
    pub fn is_over(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| until <= now)
    }

    /// Notes a failure at `now`: the next attempt waits for the next of `pauses`. Attempts that
    /// fail together count as one failure.
    pub fn failed(&mut self, now: Instant, pauses: Pauses) {
        if self.is_over(now) {
            self.length = pauses.after(self.length);
            self.until = Some(now + self.length);
        }
    }
}
