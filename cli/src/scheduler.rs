//! `darner scheduler`: tracks which node holds what, and decides which node reads upstream.

use std::process::ExitCode;

use darner_proto::id::Role;
use darner_scheduler::server::BoundScheduler;
use darner_service_directory::own_address::ColocatedRoles;
use darner_service_identity::ProcessIdentity;
use darner_service_settings::config::ProcessCommand;

use crate::run::{self, NamedListenAddress, RoleArgs, RoleProcess};

/// Runs until a signal.
pub(crate) async fn run(args: RoleArgs) -> ExitCode {
    run::role(ProcessCommand::Scheduler, args, start).await
}

pub(crate) async fn start(process: &mut RoleProcess) -> anyhow::Result<Vec<NamedListenAddress>> {
    serve(process, process.open_identity(Role::Scheduler).await?).await
}

pub(crate) async fn serve(
    process: &RoleProcess,
    identity: ProcessIdentity,
) -> anyhow::Result<Vec<NamedListenAddress>> {
    let scheduler = BoundScheduler::bind(
        &process.settings,
        &process.metrics,
        &process.health,
        identity,
        &process.shutdown,
    )
    .await?
    .beside(ColocatedRoles::of(process.command, &process.settings));
    let bound = scheduler.addresses();
    scheduler.serve();
    Ok(bound)
}
