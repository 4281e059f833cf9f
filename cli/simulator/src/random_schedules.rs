//! Random clusters, links and faults, with the timeouts that users have, against two properties:
//!
//! - While nodes and scheduler stay in contact, upstream sends one copy and a few pieces.
//! - Every node that can reach upstream finishes.
//!
//! Each schedule runs twice: with room at all nodes, and with some or all of them downloading into
//! windows. Both run with a public and with a private image.
//!
//! `DARNER_RANDOM_RUNS` is the number of seeds. A failure prints the flags for `darner simulate`.

use std::fmt::Write as _;

use darner_proto::geometry::Geometry;

use crate::queue::SimRng;
use crate::tests::{number, run};

const DEFAULT_RUNS: u64 = 12;
/// Each has found a fault, and is part of every run.
const TELLING_SEEDS: [u64; 5] = [226, 227, 259, 351, 446];
/// The pieces that may be read twice. A trial cancels several parallel requests, and each loses a
/// part of a piece.
const SPARE_PIECES_PER_LAYER: u64 = 4;
const SPARE_PIECES_PER_FAULT: u64 = 2;
/// Without ranges a trial cannot split a layer, and 1/N of the image may be read twice.
const SPARE_SHARE_WITHOUT_RANGES: u64 = 8;

struct Schedule {
    rng: SimRng,
    flags: String,
    size: u64,
    layers: u64,
    faults: u64,
    peers: u64,

    /// About how long the pull takes without faults.
    seconds: u64,
}

impl Schedule {
    fn new(seed: u64) -> Self {
        let mut rng = SimRng::new(seed);
        let rate = [250_000, 1_000_000, 4_000_000][rng.below(3) as usize];
        let seconds = 8 + rng.below(40);
        let (size, layers) = (rate * seconds, 1 + rng.below(4));
        let (peers, seeds) = (2 + rng.below(9), rng.below(3));
        let flags = format!(
            "--seed {seed} --in-order --peers {peers} --seeds {seeds} --size {size} --layers {layers} --upstream {rate}B/s \
             --upstream-latency {}ms --upstream-queue {}ms --join {}s",
            20 + rng.below(400),
            rng.below(1500),
            rng.below(3) * 4,
        );
        let mut schedule = Self {
            rng,
            flags,
            size,
            layers,
            faults: 0,
            peers,

            seconds,
        };
        if schedule.rng.below(5) == 0 {
            schedule.flags.push_str(" --no-ranges");
        }
        write!(schedule.flags, " --zones {}", (1 + seed % 3).min(peers)).unwrap();
        schedule
    }

    fn with_windows(seed: u64) -> Self {
        let mut schedule = Self::new(seed);
        let percent = [25, 50, 100, 100][schedule.rng.below(4) as usize];
        write!(schedule.flags, " --fault full={percent}%").unwrap();

        if schedule.rng.below(2) == 0 {
            schedule.flags.push_str(" --containerd");
        }
        if schedule.rng.below(3) == 0 {
            write!(
                schedule.flags,
                " --fault slow-clients=30%*{}B/s",
                schedule.size / schedule.seconds / 3
            )
            .unwrap();
        }
        if percent < 100 && schedule.rng.below(2) == 0 {
            schedule.add("full=50%", 0);
        }
        schedule
    }

    fn private(mut self) -> Self {
        self.flags.push_str(" --private");
        self
    }

    /// Without a seed, a node may fall behind all windows, or need what a cancelled download had.
    /// It then reads that again.
    fn copies(&self) -> u64 {
        let has = |flag| self.flags.contains(flag);
        let seed_stores = !has("--seeds 0") && !has("--private");
        let stay_together = has("--join 0s") && self.faults == 0 && !has("slow-clients");
        // Without ranges, the successor of a reader with a slow client begins at the first byte.
        let is_kept = has("--containerd")
            && !has("full=50%@")
            && !(has("--no-ranges") && has("slow-clients"));
        if !has("full=") || seed_stores || stay_together || is_kept {
            1
        } else {
            self.peers + u64::from(has("full=50%@"))
        }
    }

    /// Adds a fault that begins during the pull, and lasts up to `longest` milliseconds.
    fn add(&mut self, fault: &str, longest: u64) {
        let from = self.rng.below(self.seconds * 1000);
        write!(self.flags, " --fault {fault}@{from}ms").unwrap();
        if longest > 0 {
            write!(self.flags, "..{}ms", from + self.rng.below(longest)).unwrap();
        }
        self.faults += 1;
    }

    fn add_some(&mut self, faults: &[(&str, u64)], count: u64) {
        for _ in 0..count {
            let (fault, longest) = faults[self.rng.below(faults.len() as u64) as usize];
            self.add(fault, longest);
        }
    }
}

/// Faults after which all processes still hear from each other in time.
const WAITS: [(&str, u64); 4] = [
    ("pause", 90_000),
    ("disk", 10_000),
    ("disk=50%", 10_000),
    ("freeze", 1_500),
];
const BREAKS: [(&str, u64); 9] = [
    ("freeze", 30_000),
    ("freeze=50%", 30_000),
    ("disk", 60_000),
    ("restart", 0),
    ("restart=50%", 0),
    ("scheduler", 0),
    ("seed", 0),
    ("die=30%", 5_000),
    ("leave=30%", 5_000),
];

/// Returns what is wrong, for each seed that fails `check`.
#[expect(
    clippy::disallowed_methods,
    reason = "the length of a test is no setting"
)]
fn failures(check: impl Fn(Schedule) -> Result<(), String>) -> String {
    let runs =
        std::env::var("DARNER_RANDOM_RUNS").map_or(DEFAULT_RUNS, |runs| runs.parse().unwrap());
    let schedules = (1..=runs).chain(TELLING_SEEDS).flat_map(|seed| {
        [
            Schedule::new(seed),
            Schedule::with_windows(seed),
            Schedule::new(seed).private(),
            Schedule::with_windows(seed).private(),
        ]
    });
    let failed = schedules.filter_map(|schedule| check(schedule).err());
    failed.collect::<Vec<_>>().join("\n")
}

#[test]
fn while_contact_holds_upstream_sends_one_copy() {
    let failures = failures(|mut schedule| {
        let count = schedule.rng.below(4);
        schedule.add_some(&WAITS, count);
        let report = run(&schedule.flags);
        let piece = Geometry::of(schedule.size / schedule.layers).piece_length();
        let extra = (number(&report, "/bytes_from/upstream")
            - (schedule.size * schedule.copies()) as f64)
            / piece as f64;
        let of_trials = if schedule.flags.contains("--no-ranges") {
            schedule.size / SPARE_SHARE_WITHOUT_RANGES / piece
        } else {
            0
        };
        let allowed = SPARE_PIECES_PER_LAYER * schedule.layers
            + SPARE_PIECES_PER_FAULT * schedule.faults
            + of_trials;
        if report.is_complete() && extra <= allowed as f64 {
            Ok(())
        } else {
            Err(format!(
                "{extra:.1} more pieces, {} unfinished: {}",
                number(&report, "/unfinished"),
                schedule.flags
            ))
        }
    });
    assert!(failures.is_empty(), "{failures}");
}

#[test]
fn a_slow_or_dead_zone_fails_no_pull() {
    let failures = failures(|mut schedule| {
        let (holders, kind) = (schedule.rng.below(2), schedule.rng.below(3));
        write!(schedule.flags, " --holders {holders}").unwrap();
        if kind != 0 {
            // The zone's nodes send at half of upstream's rate.
            let part = (schedule.size / schedule.seconds) as f64 / 2e8;
            write!(
                schedule.flags,
                " --up-link 100MB/s --fault slow-zone={part}"
            )
            .unwrap();
        }
        if kind != 1 {
            schedule.add("zone", 0);
        }
        let breaks = schedule.rng.below(2);
        schedule.add_some(&BREAKS, breaks);
        let is_complete = run(&schedule.flags).is_complete();
        is_complete.then_some(()).ok_or(schedule.flags)
    });
    assert!(failures.is_empty(), "{failures}");
}

#[test]
fn every_node_that_can_reach_upstream_finishes() {
    let failures = failures(|mut schedule| {
        let (waits, breaks) = (schedule.rng.below(3), 1 + schedule.rng.below(3));
        schedule.add_some(&WAITS, waits);
        schedule.add_some(&BREAKS, breaks);
        if schedule.rng.below(4) == 0 {
            schedule.flags.push_str(" --fault route=20kB/s");
        }
        if run(&schedule.flags).is_complete() {
            Ok(())
        } else {
            Err(schedule.flags)
        }
    });
    assert!(failures.is_empty(), "{failures}");
}
