//! `darner leave`: takes this host out of the cluster's count. It uses the node's certificate, so
//! that packages and shutdown scripts need no login.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use darner_cli_client::output;
use darner_service_directory::leave::leave;
use darner_service_settings::config::ProcessCommand;
use tokio::time::timeout;

use crate::run::{RoleArgs, RoleProcess};

/// Without a usable certificate, a process would try to join for ever.
const IDENTITY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(crate) struct LeaveArgs {
    /// The manager, as given to `darner join` [default: the one in the settings]
    manager: Option<String>,
    #[command(flatten)]
    settings: RoleArgs,
}

pub(crate) async fn run(
    LeaveArgs {
        manager,
        mut settings,
    }: LeaveArgs,
) -> ExitCode {
    if let Some(manager) = manager {
        settings = settings.with("manager.address", manager);
    }
    let process = match RoleProcess::new(ProcessCommand::Mirror, settings, |_| Ok(())) {
        Ok(process) => process,
        Err(exit_code) => return exit_code,
    };
    let id = &process.settings.node.id;
    if process.settings.manager.address.is_none() {
        return output::result(format_args!("{id} has no manager that counts it\n"));
    }
    match tell_manager(&process).await {
        Ok(()) => output::result(format_args!("{id} has left the cluster\n")),
        Err(error) => {
            output::say(format_args!("error: {error:#}"));
            output::say(format_args!(
                "An operator can remove the stopped node too: darner nodes rm {id}"
            ));
            ExitCode::FAILURE
        }
    }
}

async fn tell_manager(process: &RoleProcess) -> anyhow::Result<()> {
    let _lock = process
        .lock_data_dir()
        .await
        .context("the mirror must be stopped first")?;
    let settings = &process.settings;
    let identity = process.open_identity(settings.mirror.role);
    let identity = timeout(IDENTITY_TIMEOUT, identity).await;
    let identity = identity.context("this node has no valid certificate")??;
    Ok(leave(settings, &identity).await?)
}
