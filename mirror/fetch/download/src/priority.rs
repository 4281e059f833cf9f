//! Decides how much background work may do while clients wait for other downloads of this node:
//! preheats, prefetches, repairs, a seed's copies, and the rest of a blob that a client reads in
//! ranges.
//!
//! All downloads share the node's link. So background work stops while a client waits, except for a
//! tenth of the time, which keeps it from starving on a busy node.
//!
//! An urgent range stops it until two seconds later. Other responses stop only the work on content
//! above 4 MiB.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_piece_planner::SMALL_CONTENT;
use darner_mirror_piece_planner::download::Leeway;
use darner_proto::peer::Priority;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::task_tracker::{TaskTracker, TaskTrackerToken};

/// A download renews its need at every tick. This bridges the ticks, and the gap between two layers
/// of a pull.
const AWAITED_FOR: Duration = Duration::from_millis(250);
/// A container that starts lazily reads, computes and reads again. Transfers that began in a gap
/// would delay the next read, and what its snapshotter reads past the mirror.
const QUIET_AFTER_URGENT: Duration = Duration::from_secs(2);
/// While clients wait without a break, background work has the last [`TURN`] of each such period.
const PERIOD: Duration = Duration::from_secs(10);
const TURN: Duration = Duration::from_secs(1);

/// How many downloads this node runs, and when clients wait for them. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct ClientActivity {
    busy: Arc<Mutex<Option<BusyPeriod>>>,
    running: TaskTracker,
}

#[derive(Debug)]
struct BusyPeriod {
    since: Instant,
    awaited_until: Instant,
    quiet_until: Instant,
}

impl ClientActivity {
    /// Counts a download until the result is dropped.
    pub(crate) fn begin_download(&self) -> TaskTrackerToken {
        self.running.token()
    }

    pub(crate) fn running_downloads(&self) -> u32 {
        u32::try_from(self.running.len()).unwrap_or(u32::MAX)
    }

    /// Records the need for one download of `size` bytes, and returns the leeway for its background
    /// work.
    pub(crate) fn update(&self, now: Instant, need: Priority, size: u64) -> Leeway {
        let mut period = self.busy.lock();
        period.take_if(|busy| now >= busy.awaited_until.max(busy.quiet_until));
        if period.is_none() && need == Priority::Background {
            return Leeway::Full;
        }
        let busy = period.get_or_insert(BusyPeriod {
            since: now,
            awaited_until: now,
            quiet_until: now,
        });
        match need {
            Priority::Urgent => busy.quiet_until = now + QUIET_AFTER_URGENT,
            Priority::Awaited => busy.awaited_until = now + AWAITED_FOR,
            Priority::Background => {}
        }
        let phase = now.duration_since(busy.since).as_millis() % PERIOD.as_millis();
        let has_turn = phase >= (PERIOD - TURN).as_millis();
        // Small content costs round trips and hardly any bandwidth. Prefetch exists to overlap
        // those with a pull.
        let is_cheap = size <= SMALL_CONTENT && now >= busy.quiet_until;
        if has_turn || is_cheap {
            Leeway::OneTransfer
        } else {
            Leeway::Paused
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: u64 = SMALL_CONTENT + 1;

    fn clock() -> impl Fn(u64) -> Instant {
        let start = Instant::now();
        move |ms| start + Duration::from_millis(ms)
    }

    #[test]
    fn a_pull_pauses_large_background_downloads_only() {
        let (node, at) = (ClientActivity::default(), clock());
        let leeway = |ms, size| node.update(at(ms), Priority::Background, size);
        assert_eq!(leeway(0, LARGE), Leeway::Full);
        node.update(at(0), Priority::Awaited, LARGE);
        assert_eq!(leeway(100, LARGE), Leeway::Paused);
        assert_eq!(leeway(100, SMALL_CONTENT), Leeway::OneTransfer);
        assert_eq!(leeway(250, LARGE), Leeway::Full);
    }

    #[test]
    fn a_short_range_pauses_all_background_downloads_beyond_its_end() {
        let (node, at) = (ClientActivity::default(), clock());
        node.update(at(0), Priority::Urgent, LARGE);
        let leeway = |ms| node.update(at(ms), Priority::Background, 1);
        assert_eq!(leeway(1999), Leeway::Paused);
        assert_eq!(leeway(2000), Leeway::Full);
    }

    #[test]
    fn background_downloads_have_a_tenth_of_the_time_on_a_busy_node() {
        let (node, at) = (ClientActivity::default(), clock());
        let turns = (0..30_000).step_by(100).filter(|ms| {
            node.update(at(*ms), Priority::Urgent, LARGE);
            node.update(at(*ms), Priority::Background, LARGE) == Leeway::OneTransfer
        });
        let turns: Vec<_> = turns.collect();
        assert_eq!((turns.len(), turns[0]), (30, 9000));
    }
}
