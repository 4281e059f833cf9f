//! `darner nodes`.

use clap::{Args, Subcommand, ValueEnum};
use darner_api::members::{JoiningRole, MemberInfo, MemberQuery, NodeQuery, NodeRole};
use darner_api::sites::SiteInfo;

use super::cells;
use super::client::{ClientError, NO_FILTER};
use super::cluster_document::cluster_names;
use super::clusters::parse_label;
use super::collection::{ApiCollection, ApiSession};
use super::output::print_line;
use super::table::ColumnFit::{Below, Keep, Omit};
use super::table::{CliTable, column};
use super::with_json::WithJson;
use super::{live_names, paths};

/// Mirrors and seeds.
const NODES: ApiCollection<MemberInfo> = ApiCollection {
    path: paths::NODES,
    table: CliTable {
        id: |it| it.id.clone(),
        columns: &[
            column("ID", Keep, |it| it.id.clone()),
            column("ROLE", Keep, |it| it.role.clone()),
            column("STATE", Keep, |it| it.text("/state")),
            column("CLUSTER", Omit, |it| it.cluster.clone()),
            column("ADDRESS", Omit, |it| it.address.clone()),
            column("VERSION", Omit, |it| cells::optional(&it.version)),
            column("LAST HEARD", Keep, |it| cells::ago(it.last_seen_ms)),
            column("LABELS", Below, |it| cells::labels(&it.labels)),
        ],
    },
};

const SCHEDULERS: ApiCollection<MemberInfo> = ApiCollection {
    path: paths::SCHEDULERS,
    table: NODES.table,
};

const SITES: ApiCollection<SiteInfo> = ApiCollection {
    path: "/api/v1/sites",
    table: CliTable {
        id: |it| it.name.clone(),
        columns: &[
            column("SITE", Keep, |it| it.name.clone()),
            column("LAST HEARD", Keep, |it| match it.last_contact_ms {
                None => "not yet".to_owned(),
                Some(at) => cells::ago(at),
            }),
            column("SENT", Keep, |it| cells::bytes(it.sent_bytes)),
            column("SAVED", Keep, |it| cells::bytes(it.saved_bytes)),
            column("REFUSALS", Keep, |it| it.refusals.to_string()),
            column("LAST REFUSAL", Below, |it| match it.last_refusal_ms {
                None => String::new(),
                Some(at) => format!("{}: {}", cells::ago(at), cells::optional(&it.last_refusal)),
            }),
        ],
    },
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum MemberRoleArg {
    Mirror,
    Seed,
    Scheduler,
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct NodesArgs {
    #[command(subcommand)]
    command: Option<NodesSubcommand>,
    #[command(flatten)]
    filter: NodeListArgs,
}

#[derive(Debug, Args)]
struct NodeListArgs {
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
    /// List the sites of this cluster's relay instead, with their traffic since the relay started
    #[arg(long, conflicts_with_all = ["role", "state", "cluster", "labels", "id"])]
    sites: bool,
}

#[derive(Debug, Subcommand)]
enum NodesSubcommand {
    /// List the mirrors, seeds and schedulers; this is the default
    #[command(alias = "ls")]
    List(NodeListArgs),
    /// Show a node, with the problems that it reports
    Show {
        /// A mirror, seed or scheduler
        #[arg(add = live_names::members())]
        id: String,
    },
    /// Remove nodes that have left for good; they count again if they return
    #[command(aliases = ["remove", "delete"])]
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
        match self.command.unwrap_or(NodesSubcommand::List(self.filter)) {
            NodesSubcommand::List(filter) => filter.run(api).await,
            NodesSubcommand::Show { id } => show(api, &id).await,
            NodesSubcommand::Rm { ids } => {
                for id in &ids {
                    api.remove(&NODES, id).await?;
                }
                Ok(())
            }
        }
    }
}

async fn show(api: &ApiSession, id: &str) -> Result<(), ClientError> {
    let node = match api.get(&NODES, id).await {
        Err(error) if error.is_not_found() => {
            return api.show_from_list(&SCHEDULERS, "node", id).await;
        }
        node => node?,
    };
    api.output.details(&NODES.table, &node);
    if api.output.is_text() {
        for problem in &node.degraded {
            print_line(&format!("degraded: {}", cells::printable(&problem.reason)));
        }
    }
    Ok(())
}

impl NodeListArgs {
    async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        if self.sites {
            return api.print_list(&SITES, NO_FILTER).await;
        }
        let filter = MemberQuery {
            label: self.selection.label(),
            cluster: self.selection.cluster,
            id: self.id,
            ..MemberQuery::default()
        };
        let mut members: Vec<WithJson<MemberInfo>> = Vec::new();
        if self.role != Some(MemberRoleArg::Scheduler) {
            let role = self.role.map(|role| match role {
                MemberRoleArg::Seed => NodeRole::Seed,
                _ => NodeRole::Mirror,
            });
            let filter = NodeQuery {
                role,
                cluster: filter.cluster.clone(),
                label: filter.label.clone(),
                id: filter.id.clone(),
                ..NodeQuery::default()
            };
            members.extend(api.client.list(NODES.path, &filter).await?);
        }
        if matches!(self.role, None | Some(MemberRoleArg::Scheduler)) {
            members.extend(api.client.list(SCHEDULERS.path, &filter).await?);
        }
        if let Some(state) = &self.state {
            members.retain(|member| member.json["state"].as_str().unwrap_or("up") == state);
        }
        api.output.list(&NODES.table, members);
        Ok(())
    }
}

impl From<MemberRoleArg> for JoiningRole {
    fn from(given: MemberRoleArg) -> Self {
        match given {
            MemberRoleArg::Mirror => Self::Mirror,
            MemberRoleArg::Seed => Self::Seed,
            MemberRoleArg::Scheduler => Self::Scheduler,
        }
    }
}
