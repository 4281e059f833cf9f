//! `darner simulate`: runs [`darner_simulator`] and prints its result.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use darner_cli_client::output;
use darner_cli_client::output::say;
use darner_simulator::{SimReport, SimScenario, draw, simulate};

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = include_str!("simulate/help.txt"))]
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
        SimulateOutputFormat::Table => output::show(format_args!("{report}")),
        SimulateOutputFormat::Json => {
            let json = serde_json::to_string_pretty(report)?;
            output::show(format_args!("{json}\n"))
        }
    }
    .context("the result cannot be printed")?;
    let Some(file) = &args.plot else {
        return Ok(());
    };
    let written = std::fs::write(file, draw(report, &args.scenario.title()));
    written.with_context(|| format!("{} cannot be written", file.display()))
}
