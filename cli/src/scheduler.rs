//! `darner scheduler`: tracks which node holds what, and decides which node reads upstream.

use std::process::ExitCode;

use darner_proto::id::Role;
use darner_scheduler::server::BoundScheduler;
use darner_service::config::ProcessCommand;
use darner_service::identity::ProcessIdentity;

use crate::run::{self, RoleArgs, RoleProcess};

/// Runs until a signal.
pub(crate) async fn run(args: RoleArgs) -> ExitCode {
    let start = async |process: &mut RoleProcess| {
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
    };
    run::role(ProcessCommand::Scheduler, args, start).await
}
