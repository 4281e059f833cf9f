//! Common moments for periodic work, so that the process wakes once for all of it.
//!
//! A timer costs two or three wake-ups, however little its task does. So periodic tasks end their
//! pauses a little early, on a *beat*: a multiple of one of a few intervals since the start of the
//! process.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{self, Instant, Sleep};

use crate::simulation;

/// Each is a multiple of the next. The first is the interval of an idle node's heartbeats to its
/// schedulers.
const INTERVALS: [Duration; 3] = [
    Duration::from_millis(1500),
    Duration::from_millis(500),
    Duration::from_millis(100),
];

/// The first beat.
pub fn epoch() -> Instant {
    #[expect(
        clippy::disallowed_methods,
        reason = "runtimes with paused clocks share it"
    )]
    static EPOCH: LazyLock<std::time::Instant> = LazyLock::new(std::time::Instant::now);
    simulation::host().map_or_else(|| Instant::from_std(*EPOCH), |host| host.started_at())
}

/// The last beat that is at most `pause` away.
pub fn within(pause: Duration) -> Instant {
    let now = Instant::now();
    now + shortened(now.saturating_duration_since(epoch()), pause)
}

/// Sleeps until [`within`].
pub fn sleep_within(pause: Duration) -> Sleep {
    time::sleep_until(within(pause))
}

fn shortened(now: Duration, pause: Duration) -> Duration {
    let interval = INTERVALS.into_iter().find(|interval| *interval <= pause);
    let past_beat = interval.map_or(0, |interval| (now + pause).as_nanos() % interval.as_nanos());
    pause - Duration::from_nanos(past_beat as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_ends_on_a_beat_and_is_neither_longer_nor_empty() {
        for (pause, interval) in [
            (100, 100),
            (1000, 500),
            (1500, 1500),
            (2000, 1500),
            (5000, 1500),
            (20, 1),
        ] {
            for now in (0..4000).step_by(37) {
                let shortened = shortened(Duration::from_millis(now), Duration::from_millis(pause))
                    .as_millis() as u64;
                assert_eq!((now + shortened) % interval, 0);
                assert!((pause - interval + 1..=pause).contains(&shortened));
            }
        }
    }
}
