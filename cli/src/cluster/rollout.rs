//! `darner rollout`: whether an image has reached all nodes. Exit status 1 if it has not.

use std::process::ExitCode;

use clap::Args;
use darner_api::ApiJson;
use darner_api::images::{ImageRollout, RolloutNode, RolloutQuery, RolloutTag};
use reqwest::Method;

use super::cells::printable;
use super::client::ClientError;
use super::collection::ApiSession;
use super::live_names;
use super::nodes::NodeSelection;
use super::output::print_line;
use super::table::ColumnFit::Keep;
use super::table::{ApiTable, CliTable, column};

const NODES: ApiTable<RolloutNode> = CliTable {
    id: |it| it.node().text(),
    columns: &[
        column("NODE", Keep, |it| it.node().text()),
        column("SEED", Keep, |it| it.seed().text()),
        column("STATE", Keep, |it| it.state().text()),
    ],
};

#[derive(Debug, Args)]
pub(crate) struct RolloutArgs {
    /// An image such as redis:7 or NAME@DIGEST, or a model such as hf://team/model
    #[arg(add = live_names::images())]
    image: String,
    /// List each node with its state
    #[arg(long)]
    nodes: bool,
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
        let request = api.client.request(Method::GET, "/api/v1/rollout");
        let rollout: ApiJson<ImageRollout> = api.client.json(request.query(&query)).await?;
        let (answer, status) = if rollout.done().is(true) {
            ("done", ExitCode::SUCCESS)
        } else if rollout.tag().is(RolloutTag::NotFound) {
            ("no such image", ExitCode::FAILURE)
        } else if rollout.certain().is(false) {
            ("not known", ExitCode::FAILURE)
        } else {
            ("not done", ExitCode::FAILURE)
        };
        api.output.custom(&rollout, &rollout.done().text(), || {
            if self.nodes {
                NODES.print(&rollout.items().elements());
            }
            print_line(&format!(
                "{answer}: {}",
                printable(&rollout.summary().text())
            ));
        });
        Ok(status)
    }
}
