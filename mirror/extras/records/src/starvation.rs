//! Finds the times in which this process is starved of CPU time, by a CPU limit or by other
//! processes.

use std::collections::VecDeque;

use darner_service::thread_times::ThreadTimes;

/// Times are in microseconds.
const SECOND: u64 = 1_000_000;
/// The health has a note while the process has been starved for this long within [`HEALTH_PERIOD`].
const NOTED_AFTER: u64 = 8 * SECOND;
const HEALTH_PERIOD: u64 = 120 * SECOND;

#[derive(Debug, Default)]
pub(crate) struct CpuStarvation {
    sampled_at: u64,
    total: u64,
    /// Those that have ended within [`HEALTH_PERIOD`].
    recent: VecDeque<StarvedInterval>,
}

#[derive(Debug)]
struct StarvedInterval {
    end: u64,
    length: u64,
    running: u64,
}

impl CpuStarvation {
    /// Judges the interval since the last sample.
    pub(crate) fn add_sample(&mut self, now: u64, times: ThreadTimes) {
        let ThreadTimes { running, queued } = times;
        let length = now.saturating_sub(std::mem::replace(&mut self.sampled_at, now));
        self.recent
            .retain(|interval| now < interval.end + HEALTH_PERIOD);
        if times.is_starved(length) {
            self.total += queued.min(length);
            self.recent.push_back(StarvedInterval {
                end: now,
                length,
                running,
            });
        }
    }

    /// How long the process has been starved since its start.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    pub(crate) fn problem(&self, is_in_pod: bool) -> Option<String> {
        let starved: u64 = self.recent.iter().map(|interval| interval.length).sum();
        let running: u64 = self.recent.iter().map(|interval| interval.running).sum();
        (starved >= NOTED_AFTER).then(|| {
            let cores = running as f64 / starved as f64;
            let remedy = if is_in_pod {
                "raise the CPU request and any CPU limit in the chart's mirror.resources or seed.resources"
            } else {
                "raise the CPUWeight of its systemd slice or the CPU shares of its container, and any CPU limit"
            };
            format!(
                "the process is starved of CPU time, which slows pulls: it got {cores:.1} cores when it needed more; {remedy}"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(seconds: u64, running_ms: u64, queued_ms: u64) -> CpuStarvation {
        let mut starvation = CpuStarvation::default();
        let times =
            ThreadTimes::parse(&format!("{running_ms}000000 {queued_ms}000000 7\n")).unwrap();
        (1..=seconds).for_each(|second| starvation.add_sample(second * SECOND, times));
        starvation
    }

    #[test]
    fn an_idle_or_merely_busy_process_is_not_starved() {
        for (running, queued) in [(0, 0), (10, 300), (1800, 3000)] {
            assert_eq!(after(20, running, queued).total(), 0);
        }
    }

    #[test]
    fn lasting_starvation_is_noted_for_two_minutes() {
        let brief = after(3, 100, 2700);
        assert_eq!((brief.total(), brief.problem(false)), (3 * SECOND, None));
        let mut lasting = after(10, 100, 900);
        let [on_host, in_pod] = [false, true].map(|it| lasting.problem(it).unwrap());
        assert!(on_host.contains("0.1 cores") && on_host.contains("CPUWeight"));
        assert!(in_pod.contains("mirror.resources") && !in_pod.contains("systemd"));
        lasting.add_sample(130 * SECOND, ThreadTimes::default());
        assert_eq!(
            (lasting.total(), lasting.problem(false)),
            (9 * SECOND, None)
        );
    }
}
