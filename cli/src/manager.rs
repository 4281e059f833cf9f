//! `darner manager`: runs the manager (membership and API), or backs up its database.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;
use darner_cli_client::output;
use darner_cli_client::output::OutputFormat;
use darner_manager::database::DatabaseLocation;
use darner_manager::database::backup::backup;
use darner_manager_server::ManagerInstance;
use darner_service_settings::config::ProcessCommand;
use serde_json::json;

mod authority;
mod password;

use crate::run::{self, RoleArgs, RoleProcess};

// What to run, or what to do with the manager's data.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct Manage {
    #[command(flatten)]
    run: RoleArgs,
    #[command(subcommand)]
    task: Option<ManagerSubcommand>,
}

#[derive(Debug, Subcommand)]
enum ManagerSubcommand {
    /// Copy the manager's database to a new file while the manager runs
    Backup {
        #[command(flatten)]
        settings: RoleArgs,
        /// The copy; this file must not exist yet
        #[arg(value_name = "FILE")]
        to: PathBuf,
        /// Output format
        #[arg(long, short, value_name = "FORM", default_value = "text")]
        output: OutputFormat,
    },
    /// Replace a lost password; the new one is read from standard input
    ResetPassword(password::ResetPassword),
    /// Create, list and remove join tokens
    #[command(subcommand, alias = "tokens")]
    Token(authority::ManagerTokenSubcommand),
    /// Revoke a node's certificates; every process refuses them within a minute
    Revoke(authority::Revoke),
    /// Replace the cluster's CA; certificates of the old one stay valid until they expire
    RotateAuthority(authority::Rotate),
}

/// Runs the manager until a signal, or does what was asked.
pub(crate) async fn run(manage: Manage) -> ExitCode {
    match manage.task {
        None => serve(manage.run).await,
        Some(ManagerSubcommand::Backup {
            settings,
            to,
            output,
        }) => copy(settings, to, output).await,
        Some(ManagerSubcommand::ResetPassword(reset)) => reset.run().await,
        Some(ManagerSubcommand::Token(token)) => authority::token(token).await,
        Some(ManagerSubcommand::Revoke(revoke)) => authority::revoke(revoke).await,
        Some(ManagerSubcommand::RotateAuthority(rotate)) => authority::rotate(rotate).await,
    }
}

async fn serve(args: RoleArgs) -> ExitCode {
    let start = async |process: &mut RoleProcess| {
        let RoleProcess {
            settings,
            metrics,
            identity,
            health,
            shutdown,
            ..
        } = process;
        let manager = ManagerInstance::bind(settings, metrics, health, identity, shutdown).await?;
        let bound = manager.addresses();
        print_setup_link(&manager);
        manager.serve();
        Ok(bound)
    };
    run::role(ProcessCommand::Manager, args, start).await
}

/// Prints the link to standard error and not to the log, which other users may read.
pub(crate) fn print_setup_link(manager: &ManagerInstance) {
    if let Some(link) = manager.setup_link() {
        output::say(format_args!(
            "Make the first administrator, within a day: run darner login --setup and paste this link, or open it in a browser on this host: {}",
            link.reveal()
        ));
    }
}

async fn copy(args: RoleArgs, to: PathBuf, output: OutputFormat) -> ExitCode {
    let settings = match run::settings(ProcessCommand::Manager, args) {
        Ok(settings) => settings,
        Err(exit_code) => return exit_code,
    };
    match backup(&DatabaseLocation::of(&settings), &to).await {
        Ok(bytes) => match output {
            OutputFormat::Text => output::result(format_args!("{}: {bytes} bytes\n", to.display())),
            OutputFormat::Json => {
                let copy = json!({ "file": to.to_string_lossy(), "bytes": bytes });
                output::result(format_args!("{copy}\n"))
            }
        },
        Err(error) => {
            output::say(format_args!("error: {:#}", anyhow::Error::from(error)));
            ExitCode::FAILURE
        }
    }
}
