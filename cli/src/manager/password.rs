//! `darner manager reset-password`: replaces a password directly in the manager's database, also
//! while the manager runs.

use std::process::ExitCode;

use darner_api::name::Name;
use darner_cli_admin::read_new_password;
use darner_cli_client::output;
use darner_manager::database::{DatabaseLocation, ManagerDatabase};
use darner_manager::users::local::reset_password;
use darner_service_settings::config::ProcessCommand;
use prometheus_client::metrics::counter::Counter;

use super::authority::AUDIT_ACTOR;
use crate::run::{self, RoleArgs};

#[derive(Debug, clap::Args)]
pub(super) struct ResetPassword {
    #[command(flatten)]
    settings: RoleArgs,
    /// The account
    #[arg(value_name = "NAME", default_value = "admin")]
    account: Name,
}

impl ResetPassword {
    pub(super) async fn run(self) -> ExitCode {
        let settings = match run::settings(ProcessCommand::Manager, self.settings) {
            Ok(settings) => settings,
            Err(exit_code) => return exit_code,
        };
        match reset(DatabaseLocation::of(&settings), self.account).await {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                output::say(format_args!("error: {error:#}"));
                ExitCode::FAILURE
            }
        }
    }
}

async fn reset(location: DatabaseLocation, name: Name) -> anyhow::Result<()> {
    // Opening would create an empty database.
    if let DatabaseLocation::File(path) = &location {
        anyhow::ensure!(
            path.exists(),
            "there is no database at {}; run this as the manager's user, with its --config and --set",
            path.display()
        );
    }
    let password = read_new_password()?;
    let database = ManagerDatabase::open(location, Counter::default()).await?;
    let outcome = reset_password(&database, AUDIT_ACTOR, name.clone(), &password).await;
    database.close().await;
    outcome?;
    output::say(format_args!(
        "{name} has the new password; its sessions have ended, and its API tokens stay valid"
    ));
    Ok(())
}
