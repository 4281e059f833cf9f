//! Runs the commands of a mirror's pod, once or until the pod ends.

use std::time::Duration;

use anyhow::Context as _;
use darner_service::telemetry::with_causes;
use darner_setup::{NodeCommand, NodeError};
use tokio::signal::unix::{SignalKind, signal};

use super::mirror_upstreams;
use crate::run::{say, say_lines, show};

/// The interval of `--keep`.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The same until the mirror, which starts at the same time, has its CA. A new node waits for this.
const AUTHORITY_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the command's last output.
pub(super) async fn run(command: &NodeCommand) -> anyhow::Result<String> {
    if command.repeats() {
        repeat(command).await
    } else {
        Ok(run_once(command).await?)
    }
}

async fn run_once(command: &NodeCommand) -> Result<String, NodeError> {
    let warn = |error: &NodeError| say(format_args!("warning: {}", with_causes(error)));
    command.run(mirror_upstreams::ask, warn).await
}

/// Repeats the command until SIGTERM or a stale mount, and prints the output whenever it changes.
async fn repeat(command: &NodeCommand) -> anyhow::Result<String> {
    let mut terminate =
        signal(SignalKind::terminate()).context("signal handlers cannot be installed")?;
    let mut before = String::new();
    let mounts = command.mounts();
    loop {
        if command.mounts() != mounts {
            say(format_args!(
                "a mounted directory was replaced on the node; exiting so that the kubelet mounts it again"
            ));
            return Ok(command.end()?);
        }
        let done = tokio::select! {
            _ = terminate.recv() => return Ok(command.end()?),
            done = run_once(command) => done,
        };
        let interval = match done {
            Err(NodeError::WithoutAuthority(_)) => AUTHORITY_INTERVAL,
            _ => CHECK_INTERVAL,
        };
        let (output, failed) = match done {
            Err(waiting @ NodeError::WithoutAuthority(_)) => (waiting.to_string(), false),
            Ok(output) => (output, false),
            Err(error) => (with_causes(&error), true),
        };
        if output != before {
            if failed {
                say_lines(format_args!("error: {output}"));
            } else {
                drop(show(format_args!("{output}\n")));
            }
        }
        before = output;
        tokio::select! {
            _ = terminate.recv() => return Ok(command.end()?),
            () = tokio::time::sleep(interval) => {}
        }
    }
}
