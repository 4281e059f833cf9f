//! `darner rollout`: whether an image has reached all nodes. Exit status 1 if it has not.

use std::process::ExitCode;

use clap::Args;
use reqwest::Method;

use super::cells::{elements, printable, text};
use super::client::ClientError;
use super::collection::ApiSession;
use super::live_names;
use super::nodes::NodeSelection;
use super::output::print_line;
use super::table::{CliTable, column};

const NODES: CliTable = CliTable {
    id: "node",
    columns: &[
        column("NODE", "/node"),
        column("SEED", "/seed"),
        column("STATE", "/state"),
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
        let query = [
            ("image", Some(self.image)),
            ("label", self.selection.label()),
            ("cluster", self.selection.cluster),
        ];
        let request = api.client.request(Method::GET, "/api/v1/rollout");
        let rollout = api.client.json(request.query(&query)).await?;
        let (answer, status) = if rollout["done"] == true {
            ("done", ExitCode::SUCCESS)
        } else if rollout["tag"] == "not_found" {
            ("no such image", ExitCode::FAILURE)
        } else if rollout["certain"] == false {
            ("not known", ExitCode::FAILURE)
        } else {
            ("not done", ExitCode::FAILURE)
        };
        api.output.custom(&rollout, "done", || {
            if self.nodes {
                NODES.print(elements(&rollout["items"]));
            }
            print_line(&format!(
                "{answer}: {}",
                printable(&text(&rollout["summary"]))
            ));
        });
        Ok(status)
    }
}
