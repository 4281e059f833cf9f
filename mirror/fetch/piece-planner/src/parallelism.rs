//! Finds the number of connections on which a node reads from one upstream host. Pure.
//!
//! Object stores limit each connection, so several are faster. Where the link is the limit, they
//! only cost requests and deliver bytes out of order. So more connections are tried for a moment,
//! and kept if the throughput rises with them: first twice as many, and after a success five times
//! as many. All downloads from the host share the measurement and the result, since each alone
//! would gain at the cost of the others.
//!
//! ```text
//! steady --(a probe is due)--> opening --(the new requests are answered)--> probing
//!   ^                             ^------(the throughput has kept step)--------|
//!   '------------------------------------(it has not: keep what has helped)----'
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use darner_mirror_limits::upstream::MAX_PARALLEL_READS;
use darner_proto::id::TaskId;

/// Time for a connection to get up to speed before it is measured.
const WARM_UP: Duration = Duration::from_millis(100);
/// The shortest measurement, and its bytes for each connection.
const SHORT_SAMPLE: Duration = Duration::from_millis(200);
const MIN_SAMPLE_BYTES: f64 = (192 << 10) as f64;
/// A probe fails only after a measurement of this length, since a busy CPU spoils a short one.
const LONG_SAMPLE: Duration = Duration::from_millis(700);
/// A short measurement shows a full link if the throughput has changed by less than this share. A
/// busy CPU would rarely cause that.
const UNCHANGED: f64 = 0.15;
/// Connections are given up after this many slow samples of that length in a row. A disk can hold
/// up all reads for a second.
const SLOW_SAMPLES: u32 = 3;
/// How long a probe waits for its requests to be answered. Connection slots may be lacking.
const OPENING_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time without a byte the search begins again, from its last result.
const SILENCE: Duration = Duration::from_secs(2);
/// After this time without a byte it begins with one connection.
const FORGET_AFTER: Duration = Duration::from_secs(5 * 60);
/// The pauses after probes that have gained nothing; the last one repeats.
const PAUSE_SECONDS: [u64; 4] = [0, 3, 12, 30];
/// Each new connection must add this share of an earlier one's throughput for the search to go on.
const KEEPS_STEP: f64 = 0.65;
/// Where each connection is known to be limited, the probe that fills the link must add this share
/// to the throughput.
const LAST_GAIN: f64 = 0.2;
/// A smaller rise of the throughput, or of the connections, may be chance.
const CLEAR_RISE: f64 = 1.4;
/// This many connections for each download are no result of chance.
const MANY_TIMES: usize = 4;
/// Connections are kept with this margin above what the throughput needs.
const MARGIN: f64 = 1.25;
/// No probe divides a link into shares below this many bytes per second, which would come close to
/// stalls.
const MIN_CONNECTION_RATE: f64 = (24 << 10) as f64;

/// One download's share of the connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadWidth {
    pub reads: usize,
    /// The connections of all downloads that are read in parallel.
    pub of_node: usize,
    pub limit: SpeedLimit,
}

/// What limits the throughput, where chance cannot explain the measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpeedLimit {
    Unknown,
    /// One connection for each download is enough.
    Link,
    /// Many connections are many times as fast.
    Connection,
}

impl ReadWidth {
    /// Before any measurement.
    pub const FIRST: Self = Self {
        reads: 1,
        of_node: 1,
        limit: SpeedLimit::Unknown,
    };
}

#[derive(Debug, Default)]
pub struct ReadParallelism {
    /// The last result; `None` for one connection for each download.
    found: Option<Throughput>,
    phase: ParallelismPhase,
    /// Probes in a row that have not kept step.
    failures: usize,
    next_probe_at: Duration,
    /// Since the last probe that has failed.
    peak: PeakRates,
    /// Long samples in a row with slow connections.
    slow_samples: u32,
    /// The host sends its blobs itself, so a probe without gain reads its bytes twice.
    are_probes_costly: bool,
    reads: usize,
    /// Reads above the last result, which must end before the next measurement.
    surplus: usize,
    /// The running reads of each download that can use several.
    parallel: BTreeMap<TaskId, usize>,
    sample: RunningSample,
    byte_at: Duration,
    now: Duration,
}

#[derive(Debug, Clone, Copy)]
struct Throughput {
    /// Bytes per second.
    rate: f64,
    reads: f64,
}

/// The highest rates of long samples, in bytes per second.
#[derive(Debug, Default, Clone, Copy)]
struct PeakRates {
    total: f64,
    of_each: f64,
}

#[derive(Debug, Default, Clone, Copy)]
enum ParallelismPhase {
    #[default]
    Steady,
    Opening {
        probe: ParallelismProbe,
        unanswered: usize,
        until: Duration,
    },
    Probing(ParallelismProbe),
}

#[derive(Debug, Clone, Copy)]
struct ParallelismProbe {
    before: Throughput,
    reads: usize,
}

/// A measurement begins and ends when bytes arrive, so that bursts do not distort it.
#[derive(Debug, Default, Clone, Copy)]
enum RunningSample {
    #[default]
    AwaitingBytes,
    WarmingUp {
        until: Duration,
    },
    Measuring {
        from: Duration,
        bytes: u64,
        read_seconds: f64,
    },
}

impl Throughput {
    fn of_each(self) -> f64 {
        self.rate / self.reads
    }

    /// The connections that this throughput needs if each is as fast as in `other`.
    fn needed(self, other: Self) -> Self {
        let reads = (MARGIN * self.rate / other.of_each()).round().max(1.0);
        Self { reads, ..self }
    }
}

impl PeakRates {
    fn with(self, measured: Throughput) -> Self {
        Self {
            total: self.total.max(measured.rate),
            of_each: self.of_each.max(measured.rate / measured.reads.max(1.0)),
        }
    }

    /// Raises a sample to nearly what its connections have lately achieved. Otherwise the end of a
    /// lull would pass for a gain.
    fn raise(self, sample: Throughput) -> Throughput {
        let achieved = self.total.min(self.of_each * sample.reads);
        Throughput {
            rate: sample.rate.max(achieved / MARGIN),
            ..sample
        }
    }
}

impl ReadParallelism {
    /// A read has begun. `parallel` is its download, if that can use several connections.
    pub fn began(&mut self, now: Duration, parallel: Option<TaskId>) {
        self.advance(now);
        self.reads += 1;
        if let Some(task) = parallel {
            *self.parallel.entry(task).or_default() += 1;
        }
    }

    /// Takes the same `parallel` as [`ReadParallelism::began`].
    pub fn ended(&mut self, now: Duration, parallel: Option<TaskId>) {
        self.advance(now);
        self.reads -= 1;
        self.surplus = self.surplus.saturating_sub(usize::from(parallel.is_some()));
        self.parallel.retain(|task, reads| {
            *reads -= usize::from(parallel == Some(*task));
            *reads > 0
        });
    }

    /// A read is the one plain `GET` of a download.
    pub fn saw_plain_read(&mut self) {
        self.are_probes_costly = true;
    }

    /// A read has got the headers of its response.
    pub fn answered(&mut self) {
        if let ParallelismPhase::Opening { unanswered, .. } = &mut self.phase {
            *unanswered = unanswered.saturating_sub(1);
        }
    }

    pub fn received(&mut self, now: Duration, bytes: u64) {
        self.advance(now);
        let silence = now.saturating_sub(std::mem::replace(&mut self.byte_at, now));
        self.found.take_if(|_| silence >= FORGET_AFTER);
        if silence >= SILENCE {
            (self.failures, self.next_probe_at) = (0, now);
            self.peak = PeakRates::default();
            self.enter(ParallelismPhase::Steady);
        }
        match self.phase {
            ParallelismPhase::Steady if self.parallel.is_empty() || self.surplus > 0 => {
                self.sample = RunningSample::AwaitingBytes;
            }
            ParallelismPhase::Steady => {
                if let Some((measured, took)) = self.measure(bytes) {
                    self.watch(measured, took);
                }
            }
            ParallelismPhase::Opening {
                probe,
                unanswered,
                until,
            } => {
                if unanswered == 0 || now >= until {
                    self.enter(ParallelismPhase::Probing(probe));
                }
            }
            ParallelismPhase::Probing(probe) => {
                if let Some((measured, took)) = self.measure(bytes) {
                    self.judge(probe, measured, took);
                }
            }
        }
    }

    pub fn width(&self) -> ReadWidth {
        let of_node = match self.phase {
            ParallelismPhase::Steady => self.steady_reads(),
            ParallelismPhase::Opening { probe, .. } | ParallelismPhase::Probing(probe) => {
                probe.reads
            }
        };
        ReadWidth {
            reads: of_node.div_ceil(self.parallel.len().max(1)),
            of_node,
            limit: match self.found {
                None if self.failures >= 2 => SpeedLimit::Link,
                Some(found) if found.reads as usize >= MANY_TIMES * self.parallel.len().max(2) => {
                    SpeedLimit::Connection
                }
                _ => SpeedLimit::Unknown,
            },
        }
    }

    fn steady_reads(&self) -> usize {
        let found = self.found.map_or(1, |found| found.reads as usize);
        found.max(self.parallel.len())
    }

    fn advance(&mut self, now: Duration) {
        let passed = now.saturating_sub(std::mem::replace(&mut self.now, now));
        if let RunningSample::Measuring { read_seconds, .. } = &mut self.sample {
            *read_seconds += self.reads as f64 * passed.as_secs_f64();
        }
    }

    fn enter(&mut self, phase: ParallelismPhase) {
        self.phase = phase;
        self.sample = RunningSample::AwaitingBytes;
    }

    /// The throughput so far and the time that it was measured for, once that is enough for a short
    /// sample.
    fn measure(&mut self, received: u64) -> Option<(Throughput, Duration)> {
        match &mut self.sample {
            RunningSample::AwaitingBytes => {
                self.sample = RunningSample::WarmingUp {
                    until: self.now + WARM_UP,
                };
                None
            }
            RunningSample::WarmingUp { until } => {
                if self.now >= *until {
                    self.sample = RunningSample::Measuring {
                        from: self.now,
                        bytes: 0,
                        read_seconds: 0.0,
                    };
                }
                None
            }
            RunningSample::Measuring {
                from,
                bytes,
                read_seconds,
            } => {
                *bytes += received;
                let took = self.now.saturating_sub(*from);
                let measured = Throughput {
                    rate: *bytes as f64 / took.as_secs_f64(),
                    reads: *read_seconds / took.as_secs_f64(),
                };
                (took >= SHORT_SAMPLE && *bytes as f64 >= MIN_SAMPLE_BYTES * measured.reads)
                    .then_some((measured, took))
            }
        }
    }

    /// Between probes: gives up connections that have become slow, or begins the next probe.
    fn watch(&mut self, measured: Throughput, took: Duration) {
        // Downloads that wait for their clients or children say nothing about the link.
        let is_busy = measured.reads * CLEAR_RISE >= self.steady_reads() as f64;
        if is_busy && self.now >= self.next_probe_at {
            return self.probe(measured, 2);
        }
        if took < LONG_SAMPLE {
            return;
        }
        self.peak = self.peak.with(measured);
        let faster = self
            .found
            .filter(|found| is_busy && 2.0 * measured.of_each() < found.of_each());
        self.slow_samples = faster.map_or(0, |_| self.slow_samples + 1);
        if let Some(found) = faster.filter(|_| self.slow_samples >= SLOW_SAMPLES) {
            self.keep(measured.needed(found), found.reads as usize);
            self.failures = 0;
            self.pause();
        }
        self.enter(ParallelismPhase::Steady);
    }

    fn probe(&mut self, before: Throughput, factor: usize) {
        let before = self.peak.raise(before);
        let steady = self.steady_reads();
        // The gain must show beside the reads of small blobs too.
        let wanted = (steady * factor).max(steady + (0.6 * before.reads).round() as usize);
        let reads = wanted
            .min(MAX_PARALLEL_READS)
            .min((before.rate / MIN_CONNECTION_RATE) as usize);
        if reads <= steady {
            return self.fail();
        }
        self.enter(ParallelismPhase::Opening {
            probe: ParallelismProbe { before, reads },
            // A few slow responses do not hold up the probe.
            unanswered: ((reads - steady) * 3).div_ceil(4),
            until: self.now + OPENING_TIMEOUT,
        });
    }

    fn judge(&mut self, probe: ParallelismProbe, measured: Throughput, took: Duration) {
        let gain = measured.rate / probe.before.rate;
        let scale = measured.reads / probe.before.reads;
        // The last step to the limit may be a small one.
        let has_opened = scale
            >= if probe.reads == MAX_PARALLEL_READS {
                1.1
            } else {
                CLEAR_RISE
            };
        if has_opened && gain - 1.0 >= KEEPS_STEP * (scale - 1.0) {
            let reads = (MARGIN * measured.reads).round();
            self.keep(
                Throughput {
                    reads,
                    rate: reads * measured.of_each(),
                },
                probe.reads,
            );
            self.failures = 0;
            self.probe(measured, 5);
        } else if self.are_probes_costly && has_opened && (gain - 1.0).abs() < UNCHANGED {
            // That counts as much as two failures which may be chance.
            self.failures = self.failures.max(2);
            self.peak = PeakRates::default().with(measured);
            self.fail();
        } else if took >= LONG_SAMPLE {
            let worth_keeping = match self.width().limit {
                SpeedLimit::Connection => LAST_GAIN,
                // Two connections also gain a little at the cost of other nodes on a shared link.
                SpeedLimit::Link | SpeedLimit::Unknown => KEEPS_STEP,
            };
            if gain - 1.0 >= worth_keeping {
                self.keep(measured.needed(probe.before), probe.reads);
            }
            self.peak = PeakRates::default().with(measured);
            self.fail();
        }
    }

    /// Makes `found` the result, with `most` connections at most.
    fn keep(&mut self, found: Throughput, most: usize) {
        let reads = found.reads.min(most as f64);
        let rate = reads * found.of_each();
        self.found = (reads >= 2.0).then_some(Throughput { rate, reads });
    }

    fn fail(&mut self) {
        self.pause();
        self.failures += 1;
        self.enter(ParallelismPhase::Steady);
    }

    fn pause(&mut self) {
        self.surplus = self
            .parallel
            .values()
            .sum::<usize>()
            .saturating_sub(self.steady_reads());
        let seconds = PAUSE_SECONDS[self.failures.min(PAUSE_SECONDS.len() - 1)];
        self.next_probe_at = self.now + Duration::from_secs(seconds);
    }
}
