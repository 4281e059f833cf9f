//! Load on a real scheduler process over real connections. Measures message throughput, the speed
//! of parent selection, and memory use.
//!
//! ```text
//! e2e/bench scheduler [hosts=10000] [tasks=1000] [held=1000] [seconds=20]
//! ```
//! The scheduler has one thread. The load generator runs on the same machine, so throughput is
//! reported per second of the scheduler's CPU time, which does not depend on other load.

mod fleet;
mod scheduler;

use std::time::Duration;

use anyhow::{Context as _, Result};
use darner_e2e::scene;
use tokio::time::Instant;

use fleet::{Fleet, Latencies};
use scheduler::Scheduler;

/// The size of the benchmark.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shape {
    /// Connected hosts.
    hosts: usize,
    /// Active tasks; every host downloads one.
    tasks: usize,
    /// Additional complete blobs that every host holds.
    held: usize,
    /// How long each load lasts.
    seconds: u64,
}

/// The number of pieces of each task.
pub(crate) const PIECES: u32 = 2000;
/// Completed pieces per progress message. Each host sends two messages per second.
const PIECES_PER_MESSAGE: u32 = 10;
/// Hosts per second that leave and rejoin their task. Each causes a parent selection for itself and
/// for each of its children.
const JOINS_PER_SECOND: u64 = 500;
/// Downloads per host in the memory measurement. The first is not counted, since it also grows the
/// connection's buffers.
const DOWNLOADS: usize = 5;
/// The project's targets. Those for the memory of a holding and of a download are in
/// `scheduler/tests/memory.rs`, which counts allocations. Resident memory also grows with the
/// connections' buffers, and gives ten times as much in some runs.
const TARGETS: [(&str, f64, bool); 4] = [
    ("piece completions per second of CPU time", 200_000.0, true),
    ("selections per second of CPU time", 5_000.0, true),
    ("p99 of a decision, ms", 2.0, false),
    // Up to 72 KB have been measured.
    ("resident bytes per connected host", 80_000.0, false),
];

fn main() {
    let shape = shape().unwrap_or_else(|usage| {
        eprintln!("{usage}");
        std::process::exit(2);
    });
    scene::run_for("bench_scheduler", Duration::from_secs(900), async |scene| {
        let figures = measure(&Scheduler::start(scene).await?, shape).await?;
        println!("\n{:<52} {:>12} {:>12}", "", "measured", "bar");
        for ((what, target, at_least), figure) in TARGETS.iter().zip(figures) {
            let met = if *at_least {
                figure >= *target
            } else {
                figure <= *target
            };
            let verdict = if met { "met" } else { "MISSED" };
            println!("{what:<52} {figure:>12.1} {target:>12.1} {verdict}");
        }
        Ok(())
    });
}

/// Parses `name=value` arguments. Skips cargo's own, which begin with a dash.
fn shape() -> Result<Shape, String> {
    let mut shape = Shape {
        hosts: 10_000,
        tasks: 1000,
        held: 1000,
        seconds: 20,
    };
    for argument in std::env::args().skip(1).filter(|one| !one.starts_with('-')) {
        let usage =
            || format!("{argument}: expected hosts=, tasks=, held= or seconds= and a number");
        let (name, value) = argument.split_once('=').ok_or_else(usage)?;
        let value: usize = value.parse().map_err(|_| usage())?;
        match name {
            "hosts" => shape.hosts = value,
            "tasks" => shape.tasks = value,
            "held" => shape.held = value,
            "seconds" => shape.seconds = value as u64,
            _ => return Err(usage()),
        }
    }
    Ok(shape)
}

/// The figures, in the order of [`TARGETS`].
async fn measure(scheduler: &Scheduler, shape: Shape) -> Result<[f64; 4]> {
    let empty = scheduler.memory()?;
    let mut fleet = Fleet::open_session(scheduler.url()?, shape).await?;
    scheduler
        .wait_for("darner_scheduler_hosts", shape.hosts)
        .await?;
    let per_host = (scheduler.memory()? - empty) / shape.hosts as f64;

    let started = Instant::now();
    // The first half is not counted, since it also grows the connections' buffers.
    let half = shape.hosts * (shape.held / 2);
    fleet.list_held(0..shape.held / 2, scheduler).await?;
    scheduler
        .wait_for("darner_scheduler_holdings", half)
        .await?;
    let listed = scheduler.memory()?;
    fleet
        .list_held(shape.held / 2..shape.held, scheduler)
        .await?;
    let holdings = shape.hosts * shape.held;
    scheduler
        .wait_for("darner_scheduler_holdings", holdings)
        .await?;
    let per_holding = (scheduler.memory()? - listed) / (holdings - half).max(1) as f64;
    print_figure("a complete holding, bytes", per_holding);
    print_figure(
        "all holdings listed, seconds",
        started.elapsed().as_secs_f64(),
    );

    fleet.hold_tasks().await?;
    fleet.join_all(0, scheduler).await?;
    fleet.settle(scheduler).await?;
    // Let the scheduler send all pending messages.
    tokio::time::sleep(DRAIN_TIME).await;
    let one = scheduler.memory()?;
    for round in 1..DOWNLOADS {
        fleet.join_all(round, scheduler).await?;
        fleet.settle(scheduler).await?;
    }
    tokio::time::sleep(DRAIN_TIME).await;
    let downloads = (DOWNLOADS - 1) * shape.hosts;
    let per_download =
        (scheduler.memory()? - one) / downloads as f64 - f64::from(PIECES).div_euclid(8.0);
    print_figure(
        "an active download without its piece set, bytes",
        per_download,
    );
    for round in 1..DOWNLOADS {
        fleet.leave_all(round, scheduler).await?;
    }
    fleet.settle(scheduler).await?;

    let progress = load(scheduler, &mut fleet, shape, true, false).await?;
    print_figure("under completions alone, processors", progress.processors);
    let selections = load(scheduler, &mut fleet, shape, false, true).await?;
    print_figure("under selections alone, processors", selections.processors);
    selections
        .latencies
        .print("answer to a join, under selections alone");
    let both = load(scheduler, &mut fleet, shape, true, true).await?;
    print_figure("under both, processors", both.processors);
    both.latencies.print("answer to a join, under both");
    let p99 = scheduler.decision_quantile(0.99).await?;
    Ok([
        progress.completions / progress.processor_seconds,
        selections.selections / selections.processor_seconds,
        p99 * 1000.0,
        per_host,
    ])
}

struct Load {
    completions: f64,
    selections: f64,
    processor_seconds: f64,
    processors: f64,
    latencies: Latencies,
}

/// Runs for `shape.seconds`. With `completions` every host reports pieces; with `selections` some
/// hosts leave and rejoin.
async fn load(
    scheduler: &Scheduler,
    fleet: &mut Fleet,
    shape: Shape,
    completions: bool,
    selections: bool,
) -> Result<Load> {
    const STEP: Duration = Duration::from_millis(10);
    let steps = shape.seconds * 100;
    let (cpu, started) = (scheduler.processor_seconds()?, Instant::now());
    let mut reported = 0;
    let answered = fleet.answered();
    let mut clock = tokio::time::interval(STEP);
    clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Burst);
    for step in 0..steps {
        clock.tick().await;
        if completions {
            // Every host twice a second, evenly spread.
            let (from, to) = (step % 50, step % 50 + 1);
            let hosts = from * shape.hosts as u64 / 50..to * shape.hosts as u64 / 50;
            reported += fleet.complete(hosts, PIECES_PER_MESSAGE).await?;
        }
        if selections {
            fleet.select(JOINS_PER_SECOND / 100).await?;
        }
    }
    fleet.settle(scheduler).await?;
    let processor_seconds = scheduler.processor_seconds()? - cpu;
    let elapsed = started.elapsed().as_secs_f64();
    let answered = fleet.answered() - answered;
    println!(
        "{elapsed:.1} s: {:.0} completions/s, {:.0} selections/s",
        reported as f64 / elapsed,
        answered as f64 / elapsed
    );
    Ok(Load {
        completions: reported as f64,
        selections: answered as f64,
        processor_seconds,
        processors: processor_seconds / elapsed,
        latencies: fleet.take_latencies().context("no latencies")?,
    })
}

/// The longest that the scheduler keeps sending after many hosts have joined.
const DRAIN_TIME: Duration = Duration::from_secs(5);

fn print_figure(what: &str, figure: f64) {
    println!("{what:<60} {figure:>10.3}");
}
