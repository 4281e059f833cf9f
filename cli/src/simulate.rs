//! `darner simulate`: runs [`darner_simulator`] and prints its result.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use darner_simulator::{SimReport, SimScenario, draw, simulate};

use crate::run::{self, say};

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "Faults; times count from the first pull:\n  \
    die=20%@0s..10s     20 % of the nodes fall silent, each at a random moment of that time\n  \
    leave=20%@0s..10s   20 % of the nodes end, and their connections close\n  \
    slow=5%*0.5         5 % of the nodes send at half of the rate\n  \
    slow-zone=0.1       the nodes and seeds of one zone send at a tenth of the rate\n  \
    zone@4s             the nodes and seeds of that zone fall silent\n  \
    liars=20%           20 % of the nodes send wrong bytes for every piece\n  \
    boasters=5%         5 % of the nodes announce all pieces and have none\n  \
    full=20%            20 % of the nodes have no room, and pass their layers through\n  \
    full=20%@4s         their disks fill up during the pull\n  \
    slow-clients=20%    on 20 % of the nodes, clients read such layers at 1MB/s (20%*5MB/s for another rate)\n  \
    scheduler@4s        the first scheduler restarts without its state\n  \
    seed@4s             one seed falls silent\n  \
    upstream@4s         upstream becomes unreachable\n  \
    pause@4s..44s       upstream sends nothing during that time\n  \
    route=50kB/s        the seeds' way to upstream has this rate\n  \
    disk@4s..14s        the disk of a reader stalls; disk=20%@... for 20 % of the nodes\n  \
    freeze@4s..7s       the process of a reader stands still; also with a share\n  \
    restart@4s          a reader restarts with its store; also with a share\n\n\
    The cluster of Kraken's published figures, which takes about ten minutes:\n  \
    darner simulate --peers 2600 --size 3GB --layers 2 --link 300MB/s --seeds 5 --upstream 1.5GB/s\n\n\
    Exit status: 0 every node that could get its image has it, 1 some have not, 2 wrong usage.")]
pub(crate) struct SimulateArgs {
    #[command(flatten)]
    scenario: SimScenario,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: SimulateOutputFormat,
    /// Draw the share of nodes that are done over time into this file
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

/// How a result is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum SimulateOutputFormat {
    Table,
    Json,
}

/// Runs the simulation and prints its figures.
pub(crate) fn run(args: &SimulateArgs) -> ExitCode {
    let report = match simulate(&args.scenario) {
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

fn show(args: &SimulateArgs, report: &SimReport) -> anyhow::Result<()> {
    match args.output {
        SimulateOutputFormat::Table => run::show(format_args!("{report}")),
        SimulateOutputFormat::Json => {
            let json = serde_json::to_string_pretty(report)?;
            run::show(format_args!("{json}\n"))
        }
    }
    .context("the result cannot be printed")?;
    let Some(file) = &args.plot else {
        return Ok(());
    };
    let written = std::fs::write(file, draw(report, &args.scenario.title()));
    written.with_context(|| format!("{} cannot be written", file.display()))
}
