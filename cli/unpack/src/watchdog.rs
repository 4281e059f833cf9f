//! Decides when a job gives up, because it is stuck or containerd would be faster. Pure.
//!
//! A job ends if nothing arrives for ten seconds, or if it gets fewer cores than the chart's `fastUnpack.minCores`. An
//! image may take an hour, or less if its config is below 450 bytes.

use std::time::Duration;

use anyhow::{Result, ensure};
use darner_service::thread_times::ThreadTimes;
use parking_lot::Mutex;

const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Syncing a large layer to a network disk shows no progress, and would take containerd as long.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(180);
/// A shorter lack of CPU time may be one other container's start.
const STARVATION_TIMEOUT: Duration = Duration::from_millis(700);

/// What a job's tasks and threads report.
#[derive(Debug, Default)]
pub(crate) struct JobProgress(Mutex<ProgressCounts>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ProgressCounts {
    steps: u64,
    running_commits: usize,
    pub(crate) committed_layers: u64,
    /// Compressed bytes.
    pub(crate) expected: u64,
    pub(crate) received: u64,
}

#[derive(Debug)]
pub(crate) struct RunningCommit<'a>(&'a JobProgress);

impl JobProgress {
    pub(crate) fn counts(&self) -> ProgressCounts {
        *self.0.lock()
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut ProgressCounts)) {
        change(&mut self.0.lock());
    }

    pub(crate) fn advance(&self) {
        self.update(|it| it.steps += 1);
    }

    pub(crate) fn begin_commit(&self) -> RunningCommit<'_> {
        self.update(|it| it.running_commits += 1);
        RunningCommit(self)
    }
}

impl Drop for RunningCommit<'_> {
    fn drop(&mut self) {
        self.0.update(|it| it.running_commits -= 1);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    /// With so many cores, a whole image takes as long as with containerd.
    min_cores: f64,
    last: ProgressCounts,
    stalled_for: Duration,
    starved_for: Duration,
}

impl Watchdog {
    pub(crate) fn new(min_cores: f64) -> Self {
        Self {
            min_cores,
            ..Self::default()
        }
    }

    /// Judges the interval since the last call.
    pub(crate) fn check(
        &mut self,
        interval: Duration,
        counts: ProgressCounts,
        threads: ThreadTimes,
    ) -> Result<()> {
        let is_stalled = std::mem::replace(&mut self.last, counts) == counts;
        self.stalled_for = if is_stalled {
            self.stalled_for + interval
        } else {
            Duration::ZERO
        };
        let limit = if counts.running_commits > 0 {
            COMMIT_TIMEOUT
        } else {
            STALL_TIMEOUT
        };
        ensure!(
            self.stalled_for < limit,
            "nothing has arrived or been unpacked for {} s",
            limit.as_secs()
        );

        // containerd would start again, so a job that is nearly done needs less to win.
        let remaining = 1.0 - counts.received as f64 / counts.expected.max(1) as f64;
        let microseconds = interval.as_micros() as u64;
        let cores = threads.running as f64 / microseconds as f64;
        let is_starved = threads.is_starved(microseconds) && cores < self.min_cores * remaining;
        self.starved_for = if is_starved {
            self.starved_for + interval
        } else {
            Duration::ZERO
        };
        ensure!(
            self.starved_for < STARVATION_TIMEOUT,
            "the process got only {cores:.2} CPU cores; raise its CPU request"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second in which the job gives up, if it does within five minutes.
    fn gives_up(running: u64, queued: u64, counts: impl Fn(u64) -> ProgressCounts) -> Option<u64> {
        let mut watchdog = Watchdog::new(0.5);
        (0..300).find(|&second| {
            watchdog
                .check(
                    Duration::from_secs(1),
                    counts(second),
                    ThreadTimes { running, queued },
                )
                .is_err()
        })
    }

    fn at_percent(received: u64) -> impl Fn(u64) -> ProgressCounts {
        move |steps| ProgressCounts {
            steps,
            expected: 100,
            received,
            ..ProgressCounts::default()
        }
    }

    #[test]
    fn a_stalled_job_gives_up_and_a_commit_gets_longer() {
        let stalled = at_percent(10)(0);
        assert_eq!(gives_up(0, 0, |_| stalled), Some(10));
        assert_eq!(
            gives_up(0, 0, |_| ProgressCounts {
                running_commits: 1,
                ..stalled
            }),
            Some(180)
        );
    }

    #[test]
    fn a_starved_job_gives_up_unless_it_is_nearly_done() {
        assert_eq!(gives_up(100_000, 3_000_000, at_percent(10)), Some(0));
        assert_eq!(gives_up(100_000, 3_000_000, at_percent(90)), None);
    }

    #[test]
    fn a_job_that_waits_for_the_network_or_for_its_own_threads_is_not_starved() {
        assert_eq!(gives_up(50_000, 10_000, at_percent(10)), None);
        assert_eq!(gives_up(1_500_000, 8_000_000, at_percent(10)), None);
    }
}
