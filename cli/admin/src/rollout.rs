//! `darner rollout`: whether an image has reached all nodes. Exit status 1 if it has not.
//!
//! For a private tag that the nodes cannot resolve, it uses the digest of the tag's latest pull,
//! and says so.
//!
//! A `bypassed` node pulled directly from the registry. An `unconfirmed` node may have the image,
//! but its mirror no longer holds the layers; a pre-pull settles that.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use darner_api::images::{ImageRollout, RolloutAnswer, RolloutNode, RolloutQuery};
use darner_cli_client::output::say;
use darner_service::backoff::Pauses;
use darner_service_settings::values::show_duration;
use reqwest::Method;
use tokio::time::{Instant, sleep, timeout};

use super::cells::{milliseconds, printable};
use super::client::ClientError;
use super::collection::ApiSession;
use super::live_names;
use super::nodes::NodeSelection;
use super::output::print_line;
use super::table::ColumnFit::{Below, Keep};
use super::table::{ApiTable, CliTable, column};
use super::with_json::{WithJson, set_field};

/// Between requests. Each one for a tag makes nodes ask the registry.
const PAUSES: Pauses = Pauses::new(Duration::from_millis(500), Duration::from_secs(5));

const NODES: ApiTable<RolloutNode> = CliTable {
    id: |it| it.node.clone(),
    columns: &[
        column("NODE", Keep, |it| it.node.clone()),
        column("SEED", Keep, |it| it.seed.to_string()),
        column("STATE", Keep, |it| it.text("/state")),
    ],
};

/// For nodes of which some have a kubelet's event.
const NODES_WITH_PODS: ApiTable<RolloutNode> = CliTable {
    id: NODES.id,
    columns: &[
        column("NODE", Keep, |it| it.node.clone()),
        column("SEED", Keep, |it| it.seed.to_string()),
        column("STATE", Keep, |it| it.text("/state")),
        column("READY IN", Keep, |it| {
            milliseconds(it.pod_wait.as_ref().map(|it| it.ready_ms))
        }),
        column("QUEUED", Keep, |it| {
            milliseconds(it.pod_wait.as_ref().map(|it| it.queued_ms))
        }),
        column("DOWNLOAD", Keep, |it| {
            milliseconds(it.pod_wait.as_ref().and_then(|it| it.download_ms))
        }),
        column("AFTER IT", Keep, |it| {
            milliseconds(it.pod_wait.as_ref().and_then(|it| it.after_download_ms))
        }),
        column("POD", Below, |it| {
            it.pod_wait
                .as_ref()
                .map(|it| it.pod_name())
                .unwrap_or_default()
        }),
    ],
};

#[derive(Debug, Args)]
pub struct RolloutArgs {
    /// An image such as redis:7 or NAME@DIGEST, or a model such as hf://team/model
    #[arg(add = live_names::images())]
    image: String,
    /// List each node with its state
    #[arg(long)]
    nodes: bool,
    /// Wait until the rollout is done; a tag that the registry lacks fails at once
    #[arg(long)]
    wait: bool,
    /// How long to wait
    #[arg(long, value_name = "TIME", default_value = "10m", requires = "wait", value_parser = darner_cli_client::flags::nonzero_seconds)]
    timeout: Duration,
    #[command(flatten)]
    selection: NodeSelection,
}

impl RolloutArgs {
    pub(super) async fn run(self, api: &ApiSession) -> Result<ExitCode, ClientError> {
        let query = RolloutQuery {
            image: self.image,
            label: self.selection.label(),
            cluster: self.selection.cluster,
        };
        let mut rollout = if self.wait {
            wait(api, &query, self.timeout).await?
        } else {
            ask(api, &query).await?
        };
        let answer = rollout.answer;
        if rollout.json["answer"].is_null() {
            set_field(&mut rollout.json, "/answer", serde_json::json!(answer));
        }
        api.output.custom(&rollout, &rollout.done.to_string(), || {
            if self.nodes {
                let has_pods = rollout.items.iter().any(|it| it.pod_wait.is_some());
                let table = if has_pods { &NODES_WITH_PODS } else { &NODES };
                table.print(&rollout.parts("/items", &rollout.items));
            }
            print_line(&line(&rollout));
        });
        Ok(match answer {
            RolloutAnswer::Done => ExitCode::SUCCESS,
            _ => ExitCode::FAILURE,
        })
    }
}

async fn ask(
    api: &ApiSession,
    query: &RolloutQuery,
) -> Result<WithJson<ImageRollout>, ClientError> {
    let request = api.client.request(Method::GET, "/api/v1/rollout");
    api.client.json(request.query(query)).await
}

/// Asks until the answer is final, also while the manager restarts. After `limit` it returns the
/// last response, of which there is always one.
async fn wait(
    api: &ApiSession,
    query: &RolloutQuery,
    limit: Duration,
) -> Result<WithJson<ImageRollout>, ClientError> {
    let began = Instant::now();
    let (mut pause, mut shown) = (PAUSES.first, String::new());
    let mut last = ask(api, query).await;
    loop {
        let progress = match &last {
            Ok(rollout) => match rollout.answer {
                RolloutAnswer::Done | RolloutAnswer::NoSuchImage => return last,
                RolloutAnswer::NotDone | RolloutAnswer::NotKnown => line(rollout),
            },
            Err(error) if error.is_transient() => error.to_string(),
            Err(_) => return last,
        };
        if progress != shown {
            say(format_args!("waiting; {progress}"));
            shown = progress;
        }
        let next = async {
            sleep(pause).await;
            ask(api, query).await
        };
        let Ok(next) = timeout(limit.saturating_sub(began.elapsed()), next).await else {
            say(format_args!(
                "the wait has timed out after {}",
                show_duration(limit)
            ));
            return last;
        };
        (last, pause) = (next, PAUSES.after(pause));
    }
}

fn line(rollout: &ImageRollout) -> String {
    let answer = match rollout.answer {
        RolloutAnswer::Done => "done",
        RolloutAnswer::NotDone => "not done",
        RolloutAnswer::NoSuchImage => "no such image",
        RolloutAnswer::NotKnown => "not known",
    };
    format!("{answer}: {}", printable(&rollout.summary))
}
