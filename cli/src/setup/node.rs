//! Runs the commands of a mirror's pod, once or until the pod ends.

use std::pin::pin;
use std::time::Duration;

use anyhow::Context as _;
use darner_cli_client::output::{say, say_lines, show};
use darner_proto::name::RegistryName;
use darner_service::telemetry::with_causes;
use darner_setup::{FailingRegistries, NodeCommand, NodeError};
use futures_util::{Stream, StreamExt as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use super::{failing_registries, mirror_upstreams};

/// The interval of `--keep`.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The same until the mirror, which starts at the same time, has its CA. A new node waits for this.
const AUTHORITY_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the command's last output.
pub(super) async fn run(command: &NodeCommand) -> anyhow::Result<String> {
    if command.repeats() {
        repeat(command).await
    } else {
        Ok(run_once(command, &[]).await?)
    }
}

async fn run_once(command: &NodeCommand, failing: &[RegistryName]) -> Result<String, NodeError> {
    let warn = |error: &NodeError| say(format_args!("warning: {}", with_causes(error)));
    command.run(failing, mirror_upstreams::ask, warn).await
}

/// Repeats the command until SIGTERM or a stale mount, and prints the output whenever it changes.
async fn repeat(command: &NodeCommand) -> anyhow::Result<String> {
    let mut terminate =
        signal(SignalKind::terminate()).context("signal handlers cannot be installed")?;
    let mut before = String::new();
    let mounts = command.mounts();
    let mut failing = FailingRegistries::default();
    failing.update(Some(&command.earlier_failing()), Instant::now());
    let mut lists = pin!(failing_registries::lists(command));
    loop {
        if command.mounts() != mounts {
            say(format_args!(
                "a mounted directory was replaced on the node; exiting so that the kubelet mounts it again"
            ));
            return Ok(command.end()?);
        }
        let names = failing.names();
        let done = tokio::select! {
            _ = terminate.recv() => return Ok(command.end()?),
            done = run_once(command, &names) => done,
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
            () = next_change(&mut failing, &mut lists) => {}
        }
    }
}

/// Ends when the mirror's lists have added or removed a registry. If it is cancelled, the open
/// request stays in `lists`.
async fn next_change(
    failing: &mut FailingRegistries,
    lists: &mut (impl Stream<Item = Option<Vec<String>>> + Unpin),
) {
    while let Some(listed) = lists.next().await {
        if failing.update(listed.as_deref(), Instant::now()) {
            return;
        }
    }
}
