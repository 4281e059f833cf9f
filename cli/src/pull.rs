//! `darner pull`, with the names of the cluster's images for tab completion.

use std::process::ExitCode;

use darner_cli_admin::live_names;
use darner_cli_images::pull;

#[derive(Debug, clap::Args)]
#[command(mut_arg("images", |arg| arg.add(live_names::images())))]
#[group(skip)]
pub(crate) struct PullArgs {
    #[command(flatten)]
    args: pull::PullArgs,
}

pub(crate) async fn run(PullArgs { args }: PullArgs) -> ExitCode {
    pull::run(args).await
}
