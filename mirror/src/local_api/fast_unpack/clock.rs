//! Measures how long an image waits for unpacking, and not for its download. Pure.
//!
//! Each moment is shared equally by the layers that are being sent to the process. A layer waits
//! for unpacking while the process takes none of its bytes. So does the image while no layer is
//! being sent.

use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct UnpackClock {
    changed_at: Duration,
    downloading: u32,
    writing: u32,
    waited: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum TransferStep {
    Downloading,
    Writing,
}

impl UnpackClock {
    pub(super) fn begin(&mut self, now: Duration, step: TransferStep) {
        *self.count(now, step) += 1;
    }

    pub(super) fn end(&mut self, now: Duration, step: TransferStep) {
        *self.count(now, step) -= 1;
    }

    pub(super) fn waited(&self, now: Duration) -> Duration {
        let passed = now.saturating_sub(self.changed_at);
        let share = (passed * self.writing).checked_div(self.downloading + self.writing);
        self.waited + share.unwrap_or(passed)
    }

    fn count(&mut self, now: Duration, step: TransferStep) -> &mut u32 {
        (self.waited, self.changed_at) = (self.waited(now), now);
        match step {
            TransferStep::Downloading => &mut self.downloading,
            TransferStep::Writing => &mut self.writing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::TransferStep::{Downloading, Writing};
    use super::*;

    #[test]
    fn layers_share_the_time_and_the_rest_after_the_last_byte_counts_whole() {
        let (mut clock, at) = (UnpackClock::default(), Duration::from_secs);
        clock.begin(at(0), Downloading);
        assert_eq!(clock.waited(at(2)), at(0));
        clock.begin(at(2), Writing);
        clock.end(at(6), Downloading);
        assert_eq!(clock.waited(at(6)), at(2));
        clock.end(at(7), Writing);
        assert_eq!(clock.waited(at(10)), at(6));
    }
}
