//! Decides when a job gives up, because it is stuck or containerd would be faster. Pure.
//!
//! A job ends if it makes no progress for five minutes. It also ends if it gets fewer cores than
//! the chart's `fastUnpack.minCores`, unless containerd lacks CPU time too. An image may take an
//! hour, or less if its config is below 450 bytes.
//!
//! Giving up costs about a second if the node becomes busy during the pull. Only on a host can the
//! process see whether containerd has the same priority or lacks CPU time too; a pod cannot.

use std::time::Duration;

use anyhow::{Result, anyhow};
use darner_service::fast_unpack::{LayerCounts, UnpackObstacle, cpu_remedy};
use darner_service::thread_times::ThreadTimes;
use parking_lot::Mutex;

use crate::obstacle::Classify as _;

/// containerd's default for `image_pull_progress_timeout`. It would wait for the same download and
/// the same disk.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// A shorter lack of CPU time may be one other container's start.
const STARVATION_TIMEOUT: Duration = Duration::from_millis(700);
/// If containerd's threads get so many times the share of this process's, the node gives it
/// priority.
const PRIORITY_FACTOR: f64 = 8.0;

/// What a job's tasks and threads report.
#[derive(Debug, Default)]
pub(crate) struct JobProgress(Mutex<ProgressCounts>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ProgressCounts {
    steps: u64,
    awaited_downloads: usize,
    /// `None` until the job has looked at the node's snapshots.
    pub(crate) missing_layers: Option<u64>,
    pub(crate) committed_layers: u64,
    pub(crate) layers_of_other_jobs: u64,
    /// Compressed bytes of the job's own layers, and those that the pipelines have taken.
    pub(crate) expected: u64,
    pub(crate) received: u64,
}

/// Marks a wait for a download, until it is dropped.
#[derive(Debug)]
pub(crate) struct DownloadWait<'a>(&'a JobProgress);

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

    pub(crate) fn await_download(&self) -> DownloadWait<'_> {
        self.update(|it| it.awaited_downloads += 1);
        DownloadWait(self)
    }
}

impl ProgressCounts {
    /// By this job or another.
    pub(crate) fn unpacked_layers(self) -> u64 {
        self.committed_layers + self.layers_of_other_jobs
    }

    pub(crate) fn for_metrics(self) -> Option<LayerCounts> {
        Some(LayerCounts {
            unpacked: self.committed_layers,
            left: self.missing_layers?.saturating_sub(self.unpacked_layers()),
        })
    }
}

impl Drop for DownloadWait<'_> {
    fn drop(&mut self) {
        self.0.update(|it| it.awaited_downloads -= 1);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    /// With so many cores, a whole image takes as long as with a containerd that has enough CPU
    /// time.
    min_cores: f64,
    last: ProgressCounts,
    stalled_for: Duration,
    starved_for: Duration,
    own_share: CpuShare,
    containerd_share: CpuShare,
}

/// The part of a core that a process's threads get while they are runnable, as a moving average.
#[derive(Debug, Default)]
struct CpuShare {
    running: f64,
    runnable: f64,
}

impl CpuShare {
    const DECAY: f64 = 0.875;

    /// Returns the share; a whole core if nothing is known.
    fn add(&mut self, times: ThreadTimes) -> f64 {
        self.running = self.running * Self::DECAY + times.running as f64;
        self.runnable = self.runnable * Self::DECAY + (times.running + times.queued) as f64;
        if self.runnable > 0.0 {
            self.running / self.runnable
        } else {
            1.0
        }
    }
}

impl Watchdog {
    pub(crate) fn new(min_cores: f64) -> Self {
        Self {
            min_cores,
            ..Self::default()
        }
    }

    /// Judges the interval since the last call.
    pub(crate) fn check_progress(
        &mut self,
        interval: Duration,
        counts: ProgressCounts,
    ) -> Result<()> {
        let is_stalled = std::mem::replace(&mut self.last, counts) == counts;
        self.stalled_for = if is_stalled {
            self.stalled_for + interval
        } else {
            Duration::ZERO
        };
        if self.stalled_for >= STALL_TIMEOUT {
            let obstacle = match counts.awaited_downloads {
                0 => UnpackObstacle::Disk,
                _ => UnpackObstacle::Download,
            };
            return Err(anyhow!(
                "nothing has arrived or been unpacked for {} s",
                STALL_TIMEOUT.as_secs()
            )
            .classify(obstacle));
        }
        Ok(())
    }

    /// Judges the same interval. containerd answers the job's calls, so its threads show what it
    /// would get. Its times are zero if they cannot be read.
    pub(crate) fn check_cpu(
        &mut self,
        interval: Duration,
        counts: ProgressCounts,
        own: ThreadTimes,
        containerd: ThreadTimes,
    ) -> Result<()> {
        let microseconds = interval.as_micros() as u64;
        let cores = own.running as f64 / microseconds as f64;
        // containerd would unpack from the start, so a job that is nearly done needs less to win. A
        // job that only waits for another has nothing left: if it gave up, containerd would take
        // over the other job's layers too.
        let remaining =
            counts.expected.saturating_sub(counts.received) as f64 / counts.expected.max(1) as f64;
        let is_starved = own.is_starved(microseconds)
            && cores < self.min_cores * remaining * self.speed_of_containerd(own, containerd);
        self.starved_for = if is_starved {
            self.starved_for + interval
        } else {
            Duration::ZERO
        };
        if self.starved_for >= STARVATION_TIMEOUT {
            return Err(anyhow!(
                "the process got only {cores:.2} CPU cores; {}",
                cpu_remedy()
            )
            .classify(UnpackObstacle::Cpu));
        }
        Ok(())
    }

    /// As a part of its speed on an idle node.
    fn speed_of_containerd(&mut self, own: ThreadTimes, containerd: ThreadTimes) -> f64 {
        let (own, share) = (
            self.own_share.add(own),
            self.containerd_share.add(containerd),
        );
        // Threads that run only briefly wait longer than they run, even if they have priority.
        if share > own * PRIORITY_FACTOR {
            1.0
        } else {
            share
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second in which the job gives up, if it does within ten minutes.
    fn gives_up(running: u64, queued: u64, counts: impl Fn(u64) -> ProgressCounts) -> Option<u64> {
        gives_up_beside(
            ThreadTimes::default(),
            ThreadTimes { running, queued },
            counts,
        )
    }

    fn gives_up_beside(
        containerd: ThreadTimes,
        own: ThreadTimes,
        counts: impl Fn(u64) -> ProgressCounts,
    ) -> Option<u64> {
        let (mut watchdog, interval) = (Watchdog::new(0.5), Duration::from_secs(1));
        (0..600).find(|&second| {
            watchdog.check_progress(interval, counts(second)).is_err()
                || watchdog
                    .check_cpu(interval, counts(second), own, containerd)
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
    fn a_stalled_job_gives_up_after_five_minutes_whatever_it_waits_for() {
        for awaited_downloads in [0, 1] {
            let stalled = ProgressCounts {
                awaited_downloads,
                ..at_percent(10)(0)
            };
            assert_eq!(gives_up(0, 0, |_| stalled), Some(300));
        }
    }

    #[test]
    fn a_starved_job_gives_up_only_if_containerd_would_be_faster() {
        let times = |running, queued| ThreadTimes { running, queued };
        for (containerd, own, expected) in [
            (times(30_000, 400_000), times(150_000, 3_000_000), None),
            (times(30_000, 10_000), times(150_000, 3_000_000), Some(0)),
            (times(3_000, 60_000), times(15_000, 4_000_000), Some(0)),
        ] {
            assert_eq!(
                gives_up_beside(containerd, own, at_percent(10)),
                expected,
                "{containerd:?}"
            );
        }
    }

    #[test]
    fn a_starved_job_gives_up_unless_it_is_nearly_done() {
        assert_eq!(gives_up(100_000, 3_000_000, at_percent(10)), Some(0));
        assert_eq!(gives_up(100_000, 3_000_000, at_percent(90)), None);
        let without_layers = |steps| ProgressCounts {
            steps,
            ..ProgressCounts::default()
        };
        assert_eq!(gives_up(100_000, 3_000_000, without_layers), None);
    }

    #[test]
    fn a_job_that_waits_for_the_network_or_for_its_own_threads_is_not_starved() {
        assert_eq!(gives_up(50_000, 10_000, at_percent(10)), None);
        assert_eq!(gives_up(1_500_000, 8_000_000, at_percent(10)), None);
    }
}
