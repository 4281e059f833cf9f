//! `darner nodes`.

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use serde_json::json;

use super::cells;
use super::client::ClientError;
use super::cluster_document::cluster_names;
use super::clusters::parse_label;
use super::collection::{ApiCollection, ApiSession};
use super::table::ColumnFit::{Below, Omit};
use super::table::{CliTable, column, formatted};
use super::{live_names, paths};

/// Mirrors and seeds.
const NODES: ApiCollection = ApiCollection {
    path: paths::NODES,
    table: CliTable {
        id: "id",
        columns: &[
            column("ID", "/id"),
            column("ROLE", "/role"),
            column("STATE", "/state"),
            column("CLUSTER", "/cluster").or(Omit),
            column("ADDRESS", "/address").or(Omit),
            column("VERSION", "/version").or(Omit),
            formatted("LAST HEARD", "/last_seen_ms", cells::ago),
            formatted("LABELS", "/labels", cells::labels).or(Below),
        ],
    },
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum MemberRoleArg {
    Mirror,
    Seed,
    Scheduler,
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct NodesArgs {
    #[command(subcommand)]
    command: Option<NodesSubcommand>,
    /// Only members with this role
    #[arg(long)]
    role: Option<MemberRoleArg>,
    /// Only members in this state
    #[arg(long, value_parser = ["up", "away", "down"])]
    state: Option<String>,
    #[command(flatten)]
    selection: NodeSelection,
    /// Only members whose id starts with this
    #[arg(long, value_name = "PREFIX", add = live_names::members())]
    id: Option<String>,
}

#[derive(Debug, Subcommand)]
enum NodesSubcommand {
    /// Remove nodes that have left for good; they count again if they return
    #[command(alias = "remove")]
    Rm {
        /// Nodes that are away or down
        #[arg(required = true, value_name = "ID", add = live_names::nodes())]
        ids: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub(super) struct NodeSelection {
    /// Only members of this cluster
    #[arg(long, value_name = "NAME", add = cluster_names())]
    pub(super) cluster: Option<String>,
    /// Only members with this label, such as zone=a; repeat it to require several
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label, add = live_names::labels())]
    labels: Vec<(String, String)>,
}

impl NodeSelection {
    /// The API's parameter `label`.
    pub(super) fn label(&self) -> Option<String> {
        let labels = self.labels.iter();
        let labels: Vec<_> = labels
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        (!labels.is_empty()).then(|| labels.join(","))
    }
}

impl NodesArgs {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        if let Some(NodesSubcommand::Rm { ids }) = &self.command {
            for id in ids {
                api.remove(&NODES, id).await?;
            }
            return Ok(());
        }
        let filter = json!({ "cluster": self.selection.cluster, "label": self.selection.label(), "id": self.id });
        let mut members = Vec::new();
        if self.role != Some(MemberRoleArg::Scheduler) {
            let mut filter = filter.clone();
            filter["role"] = json!(self.role);
            members.extend(api.client.list(NODES.path, &filter).await?);
        }
        if matches!(self.role, None | Some(MemberRoleArg::Scheduler)) {
            members.extend(api.client.list(paths::SCHEDULERS, &filter).await?);
        }
        if let Some(state) = &self.state {
            members.retain(|member| member["state"].as_str().unwrap_or("up") == state);
        }
        api.output.list(&NODES.table, members);
        Ok(())
    }
}
