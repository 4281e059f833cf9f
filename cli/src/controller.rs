//! `darner controller`: the work in Kubernetes that needs no manager.

use std::process::ExitCode;

use anyhow::ensure;
use darner_manager_controller::start_controller;
use darner_service_settings::config::ProcessCommand;

use crate::run::{self, RoleArgs, RoleProcess};

/// Runs until a signal.
pub(crate) async fn run(args: RoleArgs) -> ExitCode {
    let start = async |process: &mut RoleProcess| {
        let kubernetes = &process.settings.kubernetes;
        ensure!(
            kubernetes.startup_taint.is_some() || kubernetes.follow_rollouts,
            "the controller has nothing to do; set [kubernetes] startup_taint or follow_rollouts"
        );
        start_controller(&process.settings, &process.health, &process.shutdown)?;
        Ok(Vec::new())
    };
    run::role(ProcessCommand::Controller, args, start).await
}
