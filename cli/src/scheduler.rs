//! `darner scheduler`: tracks which node holds what, and decides which node reads upstream.

use std::process::ExitCode;

use darner_proto::id::Role;
use darner_scheduler::server::BoundScheduler;
use darner_service::config::ProcessCommand;
use darner_service::identity::ProcessIdentity;

use crate::run::{self, NamedListenAddress, RoleArgs, RoleProcess};

/// Runs until a signal.
pub(crate) async fn run(args: RoleArgs) -> ExitCode {
    run::role(ProcessCommand::Scheduler, args, start).await
}

pub(crate) async fn start(process: &mut RoleProcess) -> anyhow::Result<Vec<NamedListenAddress>> {
    let RoleProcess {
        settings,
        metrics,
        identity,
        health,
        shutdown,
        ..
    } = process;
    let identity = ProcessIdentity::open(settings, Role::Scheduler, identity, shutdown).await?;
    let scheduler = BoundScheduler::bind(settings, metrics, health, identity, shutdown).await?;
    let bound = scheduler.addresses();
    scheduler.serve();
    Ok(bound)
}
