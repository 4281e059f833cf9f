//! `darner helm-test`: the containers of the chart's test that do not pull. Helm waits only for
//! pods and jobs, so one pod waits for the DaemonSet that runs `darner verify` on every node.

use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use darner_cli_client::output::{result, say};
use darner_service::printable::printable;
use darner_service::telemetry::with_causes;
use darner_service_kubernetes::{KubernetesApi, TestProgress, test_progress};
use darner_service_settings::config::{self, ProcessCommand, Sources};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_secs(1);
/// Below Helm's five minutes, so that the log names the nodes.
const TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Debug, clap::Args)]
pub(crate) struct HelmTestArgs {
    #[command(subcommand)]
    command: HelmTestCommand,
}

#[derive(Debug, Subcommand)]
enum HelmTestCommand {
    /// Wait until all pods of the test's DaemonSet are ready, or one has failed
    Wait { daemon_set: String },
    /// Do nothing until SIGTERM, since the pods of a DaemonSet must not end
    Idle,
}

pub(crate) async fn run(args: HelmTestArgs) -> ExitCode {
    let outcome = match args.command {
        HelmTestCommand::Wait { daemon_set } => wait(&daemon_set).await,
        HelmTestCommand::Idle => idle().await,
    };
    match outcome {
        Ok(output) => result(format_args!("{output}\n")),
        Err(lines) => {
            for line in lines {
                say(format_args!("error: {}", printable(&line)));
            }
            ExitCode::FAILURE
        }
    }
}

async fn idle() -> Result<String, Vec<String>> {
    let terminate = signal(SignalKind::terminate());
    terminate
        .map_err(|error| vec![error.to_string()])?
        .recv()
        .await;
    Ok("ended".to_owned())
}

async fn wait(daemon_set: &str) -> Result<String, Vec<String>> {
    let settings = config::load(
        ProcessCommand::Controller,
        &Sources::of_process(None, Vec::new()),
    );
    let api = KubernetesApi::of(&settings.map_err(|error| vec![with_causes(&error)])?.gossip);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut waiting = match test_progress(&api, daemon_set).await {
            Ok(TestProgress::Passed(nodes)) => {
                return Ok(format!("nodes that have passed: {nodes} of {nodes}"));
            }
            Ok(TestProgress::Failed(lines)) => return Err(lines),
            Ok(TestProgress::Waiting(lines)) => lines,
            // The pod's permissions are new, and may not have taken effect.
            Err(error) => vec![with_causes(&error)],
        };
        if Instant::now() >= deadline {
            waiting.push(format!(
                "the pods of the DaemonSet {daemon_set} were not ready after {TIMEOUT:?}"
            ));
            return Err(waiting);
        }
        sleep(INTERVAL).await;
    }
}
