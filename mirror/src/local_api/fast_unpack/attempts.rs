//! Tells whether fast unpacking mostly gives up for lack of CPU time. Pure.

use std::collections::VecDeque;

use darner_service::fast_unpack::{LayerCounts, UnpackObstacle};

const KEPT: usize = 10;
/// Fewer may be one busy moment.
const MIN_STARVED: usize = 3;

/// For each of the last attempts, whether it was starved.
#[derive(Debug, Default)]
pub(super) struct RecentAttempts(VecDeque<bool>);

impl RecentAttempts {
    /// An image whose layers the node has is no attempt. A starved process may give up before it
    /// has counted the layers.
    pub(super) fn add(&mut self, counts: Option<LayerCounts>, obstacle: UnpackObstacle) {
        let is_starved = obstacle == UnpackObstacle::Cpu;
        if counts.map_or(is_starved, |it| it.unpacked + it.left > 0) {
            self.0.push_front(is_starved);
            self.0.truncate(KEPT);
        }
    }

    pub(super) fn are_mostly_starved(&self) -> bool {
        let starved = self.0.iter().filter(|it| **it).count();
        starved >= MIN_STARVED && 2 * starved > self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn over_half_of_the_last_ten_attempts_must_be_starved() {
        for (history, expected) in [
            ("cc", false),
            ("ccc", true),
            (".....ccccc", false),
            (".....cccccc", true),
            ("cccccccccc.....", false),
            ("ccc----------", true),
        ] {
            let mut attempts = RecentAttempts::default();
            for attempt in history.chars() {
                let (left, obstacle) = match attempt {
                    'c' => (1, UnpackObstacle::Cpu),
                    _ => (0, UnpackObstacle::Shared),
                };
                let unpacked = u64::from(attempt == '.');
                attempts.add(Some(LayerCounts { unpacked, left }), obstacle);
            }
            assert_eq!(attempts.are_mostly_starved(), expected, "{history}");
        }
    }
}
