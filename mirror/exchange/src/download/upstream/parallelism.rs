//! Finds the best number of parallel upstream reads for one download. Pure.
//!
//! A single read delivers bytes in the order that clients and the whole-blob hash need. Parallel reads are faster only
//! if the registry or the network limits each connection. So one more read is tried for a while, and kept if the
//! throughput of the whole node rises enough. Measured per download, it would always seem to help, because it takes
//! bandwidth from the other downloads.
//!
//! ```text
//! warm up --> measure --(faster, or first measurement)--> add a read ---.
//!    ^           '------(not faster)--> remove a read, back off --------|
//!    '------------------------------------------------------------------'
//! ```

use std::time::Duration;

use super::super::NodeUpstreamTotals;

/// The most parallel reads: enough that a per-connection limit hardly matters.
pub(super) const MAX_PARALLEL_READS: usize = 4;
/// Time for a connection to get up to speed before it is measured.
const WARM_UP: Duration = Duration::from_millis(250);
/// The length of a measurement.
const MEASUREMENT_TIME: Duration = Duration::from_millis(250);
/// The backoff before one more read is tried again; it doubles.
const MIN_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The parallelism controller of one download.
#[derive(Debug)]
pub(super) struct ReadParallelism {
    allowed: usize,
    /// The baseline measurement, while one more read is being tried.
    before: Option<ReadThroughputSample>,
    phase: ReadParallelismPhase,
    backoff: Duration,
}

/// The upstream throughput of the whole node.
#[derive(Debug, Clone, Copy)]
struct ReadThroughputSample {
    /// Bytes per second.
    rate: f64,
    reads: u32,
}

#[derive(Debug, Clone, Copy)]
enum ReadParallelismPhase {
    /// Nothing has come yet.
    Idle,
    /// The measurement starts at `from`, when the node's total was `bytes`.
    Measuring { from: Duration, bytes: u64 },
    /// No additional read is tried before `until`.
    BackingOff { until: Duration },
}

impl ReadParallelism {
    pub(super) fn new() -> Self {
        Self {
            allowed: 1,
            before: None,
            phase: ReadParallelismPhase::Idle,
            backoff: MIN_BACKOFF,
        }
    }

    /// Reads that may be under way at once.
    pub(super) fn allowed(&self) -> usize {
        self.allowed
    }

    /// Bytes have come; `all` is whether as many reads as are allowed are under way.
    pub(super) fn received(&mut self, now: Duration, node: NodeUpstreamTotals, all: bool) {
        match &mut self.phase {
            ReadParallelismPhase::Idle => self.measure(now, node),
            ReadParallelismPhase::BackingOff { until } if now < *until => {}
            ReadParallelismPhase::BackingOff { .. } => self.measure(now, node),
            // Restart: a measurement with fewer reads than allowed is meaningless.
            ReadParallelismPhase::Measuring { .. } if !all => self.measure(now, node),
            ReadParallelismPhase::Measuring { from, bytes } if now < *from => *bytes = node.bytes,
            ReadParallelismPhase::Measuring { from, bytes } => {
                let took = now.saturating_sub(*from);
                if took >= MEASUREMENT_TIME {
                    let arrived = node.bytes.saturating_sub(*bytes);
                    let (rate, reads) = (arrived as f64 / took.as_secs_f64(), node.reads);
                    self.measured(now, node, ReadThroughputSample { rate, reads });
                }
            }
        }
    }

    fn measure(&mut self, now: Duration, node: NodeUpstreamTotals) {
        let (from, bytes) = (now + WARM_UP, node.bytes);
        self.phase = ReadParallelismPhase::Measuring { from, bytes };
    }

    fn measured(&mut self, now: Duration, node: NodeUpstreamTotals, sample: ReadThroughputSample) {
        if let Some(before) = self.before.take() {
            // Inconclusive if another download dropped a read meanwhile, so that the total did not rise.
            let inconclusive = sample.reads <= before.reads;
            if inconclusive || !is_faster(before, sample) {
                self.allowed -= 1;
                return if inconclusive {
                    self.measure(now, node)
                } else {
                    self.pause(now)
                };
            }
        }
        if self.allowed == MAX_PARALLEL_READS {
            return self.pause(now);
        }
        self.before = Some(sample);
        self.allowed += 1;
        self.measure(now, node);
    }

    fn pause(&mut self, now: Duration) {
        let until = now + self.backoff;
        self.phase = ReadParallelismPhase::BackingOff { until };
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
    }
}

/// Whether the added reads gained at least half of what linear scaling would. Other downloads may have added reads too.
fn is_faster(before: ReadThroughputSample, sample: ReadThroughputSample) -> bool {
    let added = sample.reads.saturating_sub(before.reads);
    let share = f64::from(added) / f64::from(before.reads.max(1));
    sample.rate >= before.rate * (1.0 + 0.5 * share)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Delivers bytes every 10 ms at a rate that depends on the number of reads. Returns how many reads are allowed
    /// after `ms`, and for how long there was more than one.
    fn run(
        streams: &mut ReadParallelism,
        from: u64,
        ms: u64,
        rate: impl Fn(usize) -> u64,
    ) -> (usize, u64) {
        run_all(std::slice::from_mut(streams), from, ms, rate)
    }

    /// The same with several downloads on the node; the numbers are those of all of them.
    fn run_all(
        all: &mut [ReadParallelism],
        from: u64,
        ms: u64,
        rate: impl Fn(usize) -> u64,
    ) -> (usize, u64) {
        let allowed =
            |all: &[ReadParallelism]| all.iter().map(ReadParallelism::allowed).sum::<usize>();
        let (mut several, mut bytes) = (0, 0);
        for now in (from..from + ms).step_by(10) {
            let reads = allowed(all);
            several += if reads > all.len() { 10 } else { 0 };
            bytes += rate(reads) / 100;
            let reads = u32::try_from(reads).expect("few");
            for one in &mut *all {
                one.received(
                    Duration::from_millis(now),
                    NodeUpstreamTotals { bytes, reads },
                    true,
                );
            }
        }
        (allowed(all), several)
    }

    #[test]
    fn a_saturated_link_gets_one_read() {
        let mut streams = ReadParallelism::new();
        let (allowed, several) = run(&mut streams, 0, 20_000, |_| 125_000_000);
        assert_eq!(allowed, 1);
        assert!(several < 2500, "{several} ms of trying");
    }

    #[test]
    fn a_per_connection_limit_gets_the_most_reads() {
        let mut streams = ReadParallelism::new();
        let (allowed, _) = run(&mut streams, 0, 2500, |open| 10_000_000 * open as u64);
        assert_eq!(allowed, MAX_PARALLEL_READS);
    }

    #[test]
    fn downloads_that_share_a_link_do_not_take_from_each_other() {
        let mut all = [
            ReadParallelism::new(),
            ReadParallelism::new(),
            ReadParallelism::new(),
        ];
        let (allowed, several) = run_all(&mut all, 0, 20_000, |_| 25_000_000);
        assert_eq!(allowed, 3);
        assert!(several < 2500, "{several} ms of trying");
    }

    #[test]
    fn concurrent_downloads_all_add_reads_that_help() {
        let mut all = [
            ReadParallelism::new(),
            ReadParallelism::new(),
            ReadParallelism::new(),
        ];
        let limited = |open: usize| 5_000_000 * open as u64;
        assert_eq!(
            run_all(&mut all, 0, 2500, limited).0,
            3 * MAX_PARALLEL_READS
        );
    }

    #[test]
    fn reads_are_added_only_while_throughput_rises() {
        let mut streams = ReadParallelism::new();
        let most = |open: usize| 10_000_000 * open.min(2) as u64;
        assert_eq!(run(&mut streams, 0, 3000, most).0, 2);
    }

    #[test]
    fn a_limit_that_comes_later_is_found() {
        let mut streams = ReadParallelism::new();
        assert_eq!(run(&mut streams, 0, 3000, |_| 50_000_000).0, 1);
        let limited = |open: usize| 5_000_000 * open as u64;
        assert_eq!(
            run(&mut streams, 3000, 12_000, limited).0,
            MAX_PARALLEL_READS
        );
    }

    #[test]
    fn a_measurement_with_too_few_reads_is_ignored() {
        let mut streams = ReadParallelism::new();
        for now in (0..5000).step_by(10) {
            let bytes = now << 20;
            streams.received(
                Duration::from_millis(now),
                NodeUpstreamTotals { bytes, reads: 1 },
                false,
            );
        }
        assert_eq!(streams.allowed(), 1);
    }

    proptest! {
        #[test]
        fn the_number_of_reads_stays_within_bounds(
            arrived in prop::collection::vec((0u64..400, 0u64..1 << 24, any::<bool>()), 1..200)
        ) {
            let mut streams = ReadParallelism::new();
            let (mut now, mut node) = (Duration::ZERO, NodeUpstreamTotals::default());
            for (pause, bytes, all) in arrived {
                now += Duration::from_millis(pause);
                node.bytes += bytes;
                node.reads = u32::from(all) * 3;
                streams.received(now, node, all);
                prop_assert!((1..=MAX_PARALLEL_READS).contains(&streams.allowed()));
            }
        }
    }
}
