//! Thousands of simulated nodes on one real manager process. Measures how fast a configuration
//! change reaches all of them, and the manager's steady-state CPU use and peak memory.
//!
//! ```text
//! e2e/bench manager [nodes=5000] [changes=5] [seconds=60] [images=0]
//! ```
//! The manager has one thread and uses SQLite. Each node behaves like a real one: it joins with a
//! token, has its own certificate and mutual TLS 1.3 connection, registers, sends keep-alives with
//! statistics, and watches the configuration with the mirror's code. The nodes run on the same
//! machine, so the manager's cost is reported as its CPU time.

mod fleet;
mod images;

use std::time::Duration;

use anyhow::{Context as _, Result};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::scene::{self, Scene};
use darner_proto::id::Role;
use darner_service_settings::join_token::JoinToken;
use tokio::time::Instant;

use fleet::Fleet;

/// The size of the benchmark.
#[derive(Debug, Clone, Copy)]
struct Shape {
    nodes: usize,
    changes: usize,
    seconds: u64,
    /// Of each node.
    images: usize,
}

/// The project's targets for 5,000 nodes. That for memory is with `images=300`.
const TARGETS: [(&str, f64); 3] = [
    ("a change is with every node after, seconds", 2.0),
    // The nodes send 1,250 keep-alives a second, and each takes about 0.2 ms. With fewer, a dead
    // node would be found later. Two thirds of a core must remain for the API and for jobs.
    ("steady, hundredths of a core", 33.0),
    ("memory at its peak, MiB", 400.0),
];
/// The time for the manager's deferred writes to finish before a measurement.
const SETTLE: Duration = Duration::from_secs(10);

fn main() {
    let shape = shape().unwrap_or_else(|usage| {
        eprintln!("{usage}");
        std::process::exit(2);
    });
    scene::run_for("bench_manager", Duration::from_secs(1800), async |scene| {
        let figures = measure(scene, shape).await?;
        println!("\n{:<52} {:>12} {:>12}", "", "measured", "bar");
        for ((what, target), figure) in TARGETS.iter().zip(figures) {
            let verdict = if figure <= *target { "met" } else { "MISSED" };
            println!("{what:<52} {figure:>12.2} {target:>12.2} {verdict}");
        }
        Ok(())
    });
}

/// Parses `name=value` arguments. Skips cargo's own, which begin with a dash.
fn shape() -> Result<Shape, String> {
    let mut shape = Shape {
        nodes: 5000,
        changes: 5,
        seconds: 60,
        images: 0,
    };
    for argument in std::env::args().skip(1).filter(|one| !one.starts_with('-')) {
        let usage =
            || format!("{argument}: expected nodes=, changes=, seconds= or images= and a number");
        let (name, value) = argument.split_once('=').ok_or_else(usage)?;
        let value: usize = value.parse().map_err(|_| usage())?;
        match name {
            "nodes" => shape.nodes = value,
            "changes" => shape.changes = value,
            "seconds" => shape.seconds = value as u64,
            "images" => shape.images = value,
            _ => return Err(usage()),
        }
    }
    Ok(shape)
}

/// The figures, in the order of [`TARGETS`].
async fn measure(scene: &Scene, shape: Shape) -> Result<[f64; 3]> {
    let manager = start(scene).await?;
    let started = Instant::now();
    let cpu = processor_seconds(&manager)?;
    let fleet = Fleet::join(scene, &manager, shape.nodes).await?;
    print_figure(
        "all nodes have joined and follow, seconds",
        started.elapsed().as_secs_f64(),
    );
    print_figure(
        "and cost the manager, CPU seconds",
        processor_seconds(&manager)? - cpu,
    );

    if shape.images > 0 {
        images::measure(scene, &manager, &fleet, shape.images).await?;
    }

    let mut slowest: f64 = 0.0;
    for number in 0..shape.changes {
        tokio::time::sleep(SETTLE).await;
        let cpu = processor_seconds(&manager)?;
        let took = fleet.change(number).await?;
        slowest = slowest.max(took.as_secs_f64());
        print_figure(
            "a change is with every node after, seconds",
            took.as_secs_f64(),
        );
        print_figure(
            "and cost the manager, CPU seconds",
            processor_seconds(&manager)? - cpu,
        );
    }

    tokio::time::sleep(SETTLE).await;
    let (cpu, started) = (processor_seconds(&manager)?, Instant::now());
    tokio::time::sleep(Duration::from_secs(shape.seconds)).await;
    let steady = (processor_seconds(&manager)? - cpu) / started.elapsed().as_secs_f64();
    let registered = registered(&manager).await?;
    anyhow::ensure!(
        registered as usize >= shape.nodes,
        "only {registered} nodes are registered"
    );
    Ok([
        slowest,
        steady * 100.0,
        peak_memory(&manager)? / f64::from(1 << 20),
    ])
}

async fn start(scene: &Scene) -> Result<Darner> {
    // Tokens with unlimited uses, so that the benchmark does not measure their creation.
    let tokens = [Role::Mirror, Role::Seed].map(JoinToken::generate);
    let tokens: Result<Vec<_>, _> = tokens.into_iter().collect();
    let tokens = tokens.ok().context("no randomness")?;
    let lines = tokens.iter().map(|token| token.reveal() + "\n");
    std::fs::write(scene.path("tokens"), lines.collect::<String>())?;
    for token in &tokens {
        std::fs::write(
            scene.path(format!("{}.token", token.role())),
            token.reveal(),
        )?;
    }
    let settings = TestSettings::new(&scene.path("data-manager"))
        .set("node.id", "manager")
        .set("manager.listen", "127.0.0.1:0")
        .set("manager.api_listen", "127.0.0.1:0")
        .set(
            "manager.join_tokens_file",
            scene.path("tokens").display().to_string(),
        )
        .set("log.filter", "warn,darner=info,darner_manager::rpc=warn");
    let environment = [("TOKIO_WORKER_THREADS", "1")];
    Darner::start_in(scene, "manager", "manager", &settings, &environment).await
}

async fn registered(manager: &Darner) -> Result<f64> {
    let metrics = manager.metrics().await?;
    Ok(metrics.sum("darner_manager_hosts", "role=\"mirror\""))
}

fn print_figure(what: &str, figure: f64) {
    println!("{what:<60} {figure:>10.3}");
}

/// Clock ticks per second in `/proc/<pid>/stat`: the same on every Linux that Rust runs on.
const TICKS_PER_SECOND: f64 = 100.0;

fn processor_seconds(process: &Darner) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.id()))?;
    // The name, in brackets, may have spaces; utime and stime are the 12th and 13th after it.
    let (_, fields) = stat.rsplit_once(')').context("no name")?;
    let fields: Vec<_> = fields.split_whitespace().collect();
    let ticks: f64 = fields[11].parse::<f64>()? + fields[12].parse::<f64>()?;
    Ok(ticks / TICKS_PER_SECOND)
}

fn peak_memory(process: &Darner) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.id()))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.and_then(|line| line.split_whitespace().next());
    let kib: f64 = kib.context("no VmHWM")?.parse()?;
    Ok(kib * 1024.0)
}
