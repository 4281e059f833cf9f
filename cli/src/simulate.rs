//! `darner simulate`: runs the production state machines of scheduler and mirrors over a model network. It shows how
//! close a cluster of any size comes to the theoretical limit, and what faults cost.
//!
//! The model feeds events to `darner_scheduler::swarm` and to the mirror's sessions, downloads and uploads, and carries
//! out their actions as the drivers do. It decides nothing itself. Hashing, signing, TCP and disks are modelled only as
//! rates, windows and latencies, so a result rates the decisions and is not an exact forecast.
//!
//! All randomness comes from `--seed`: the same flags give the same result, bit for bit.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytesize::ByteSize;
use darner_service::rate::bytes_per_second;

mod attendance;
mod build;
mod count;
mod download;
mod exchange;
mod fault;
mod network;
mod node;
mod offer;
mod plan;
mod plot;
mod queue;
mod report;
mod transfer;
mod uploader;
mod world;

use fault::SimFault;
use plan::SimPlan;
use report::Report;
use world::World;

use crate::run::{self, say};

/// Stays within the scheduler's limit of nodes.
const MAX_PEERS: u64 = 19_000;
/// A run times out after this multiple of the theoretical limit, plus this duration.
const RUN_TIMEOUT: (f64, Duration) = (20.0, Duration::from_secs(120));

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "Faults; times count from the first pull:\n  \
    die=20%@0s..10s     20 % of the nodes fall silent, each at a random moment of that time\n  \
    leave=20%@0s..10s   20 % of the nodes end, and their connections close\n  \
    slow=5%*0.5         5 % of the nodes send at half of the rate\n  \
    liars=20%           20 % of the nodes send wrong bytes for every piece\n  \
    boasters=5%         5 % of the nodes announce all pieces and have none\n  \
    scheduler@4s        the first scheduler restarts without its state\n  \
    seed@4s             one seed falls silent\n  \
    upstream@4s         upstream becomes unreachable\n\n\
    The cluster of Kraken's published figures:\n  \
    darner simulate --peers 2600 --size 3GB --layers 2 --link 300MB/s --seeds 5 --upstream 1.5GB/s\n\n\
    Exit status: 0 every node that could get its image has it, 1 some have not, 2 wrong usage.")]
pub(crate) struct SimulateArgs {
    /// Nodes that pull, without seeds
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = parse_peers)]
    peers: usize,
    /// Size of an image
    #[arg(long, value_name = "BYTES", default_value = "1GB", value_parser = parse_size)]
    size: u64,
    /// Layers of an image, all of the same size
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=100))]
    layers: u16,
    /// Layers that a node pulls at the same time [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=100))]
    layers_at_once: Option<u16>,
    /// Images; each node pulls one of them
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=100))]
    images: u16,
    /// Downlink of each node and seed
    #[arg(long, value_name = "BYTES/s", default_value = "300MB/s", value_parser = parse_rate)]
    link: u64,
    /// Uplink of each node and seed [default: as --link]
    #[arg(long, value_name = "BYTES/s", value_parser = parse_rate)]
    up_link: Option<u64>,
    /// Seeds, which read from upstream for the others
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(0..=64))]
    seeds: u16,
    /// Schedulers, which divide the layers among them
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=16))]
    schedulers: u16,
    /// What upstream sends to all readers together
    #[arg(long, value_name = "BYTES/s", default_value = "1GB/s", value_parser = parse_rate)]
    upstream: u64,
    /// Upstream ignores range requests and sends whole layers
    #[arg(long)]
    no_ranges: bool,
    /// Zones, with the same number of nodes
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=100))]
    zones: u16,
    /// One-way latency within a zone, and between zones if that is higher
    #[arg(long, value_name = "TIME[,TIME]", default_value = "0.5ms", value_parser = parse_latency)]
    latency: (Duration, Duration),
    /// Time from a request to upstream to its response
    #[arg(long, value_name = "TIME", default_value = "20ms", value_parser = fault::parse_time)]
    upstream_latency: Duration,
    /// How fast a node verifies and writes [default: no limit]
    #[arg(long, value_name = "BYTES/s", value_parser = parse_rate)]
    store: Option<u64>,
    /// Pieces that a node sends at once
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1024))]
    upload_slots: u32,
    /// A client on every node reads its layers from the first byte on
    #[arg(long)]
    in_order: bool,
    /// Nodes start at random moments within this time [default: all at once]
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = fault::parse_time)]
    join: Duration,
    /// A fault, from the list below; may be given several times
    #[arg(long, value_name = "FAULT", value_parser = str::parse::<SimFault>)]
    fault: Vec<SimFault>,
    /// Seed of the random numbers
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Form of the result
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
    /// Draw the share of nodes that are done over time into this file
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

/// How a result is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Output {
    Table,
    Json,
}

/// Runs the simulation and prints its figures.
pub(crate) fn run(args: &SimulateArgs) -> ExitCode {
    let report = match simulate(args) {
        Ok(report) => report,
        Err(reason) => {
            say(format_args!("error: {reason}"));
            return ExitCode::from(2);
        }
    };
    if let Err(error) = show(args, &report) {
        say(format_args!("error: {error:#}"));
        return ExitCode::FAILURE;
    }
    if report.is_complete() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn simulate(args: &SimulateArgs) -> Result<Report, String> {
    let plan = SimPlan::new(args)?;
    let timeout = RUN_TIMEOUT.1 + args.join + Duration::from_secs_f64(plan.bound() * RUN_TIMEOUT.0);
    let began = Instant::now();
    let (mut world, begins) = World::new(plan).map_err(|invalid| invalid.to_string())?;
    world.run(begins.saturating_add(queue::nanos(timeout)));
    Ok(Report::new(&world, begins, args.seed, began.elapsed()))
}

fn show(args: &SimulateArgs, report: &Report) -> anyhow::Result<()> {
    match args.output {
        Output::Table => run::show(format_args!("{report}")),
        Output::Json => {
            let json = serde_json::to_string_pretty(report)?;
            run::show(format_args!("{json}\n"))
        }
    }
    .context("the result cannot be printed")?;
    let Some(file) = &args.plot else {
        return Ok(());
    };
    let title = format!(
        "{} hosts, {}, {} seeds",
        args.peers,
        ByteSize(args.size),
        args.seeds
    );
    let written = std::fs::write(file, plot::draw(report, &title));
    written.with_context(|| format!("{} cannot be written", file.display()))
}

fn parse_peers(text: &str) -> Result<usize, String> {
    let peers: u64 = text.parse().map_err(|_| "it is not a number".to_owned())?;
    let fits = (1..=MAX_PEERS).contains(&peers);
    let peers = usize::try_from(peers).ok().filter(|_| fits);
    peers.ok_or_else(|| format!("it must be from 1 to {MAX_PEERS}, a scheduler's limit"))
}

fn parse_size(text: &str) -> Result<u64, String> {
    let ByteSize(size) = text.parse()?;
    match size {
        1..=darner_proto::geometry::MAX_SIZE => Ok(size),
        _ => Err("an image is from 1 byte to 64GiB".to_owned()),
    }
}

fn parse_rate(text: &str) -> Result<u64, String> {
    let rate = bytes_per_second(text)?;
    if rate < 1000 {
        return Err("a rate is at least 1kB/s".to_owned());
    }
    Ok(rate)
}

fn parse_latency(text: &str) -> Result<(Duration, Duration), String> {
    let (near, far) = text.split_once(',').unwrap_or((text, text));
    let (near, far) = (fault::parse_time(near)?, fault::parse_time(far)?);
    if far < near {
        return Err("the latency between zones must be at least that within a zone".to_owned());
    }
    Ok((near, far))
}

#[cfg(test)]
mod tests;
