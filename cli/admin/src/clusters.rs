//! `darner cluster`: groups hosts with their schedulers and seeds. The settings for their nodes are
//! in [`super::rules`].

use std::path::PathBuf;

use clap::{Args, Subcommand};
use darner_api::clusters::{GivenPasswords, MemberRule, NewCluster, NodeRules};
use darner_api::overview::Overview;
use darner_cli_client::output::say;
use serde_json::{Value, json};

use super::cells::printable;
use super::client::{ClientError, NO_FILTER, parse_name};
use super::cluster_document::{CLUSTERS, apply, cluster_names, edit};
use super::collection::ApiSession;
use super::paths::OVERVIEW;
use super::with_json::WithJson;
use super::{live_names, rules};

#[derive(Debug, Subcommand)]
pub enum ClusterSubcommand {
    /// List all clusters; hosts that match no other are in `default`
    #[command(alias = "ls")]
    List,
    /// Create a cluster, or replace the rule for its hosts
    ///
    /// A host must match every kind of option that is given: one of the networks, one of the ids,
    /// and all of the labels. `*` matches anything.
    Set(ClusterSetArgs),
    /// Show the settings for the nodes of a cluster
    Show {
        /// The cluster; `default` has the hosts that match no other
        #[arg(add = cluster_names())]
        name: String,
    },
    /// Create or replace clusters from YAML or JSON, with the fields that `show -o json` prints
    Apply {
        /// The file, or - for standard input
        file: PathBuf,
    },
    /// Limit the bytes per second of each node, such as 50MiB; a limit that is not given stays as
    /// it is
    Limit(rules::ClusterLimitArgs),
    /// Block images and layers, so that no node serves them
    Block(rules::ClusterBlockArgs),
    /// Show the settings of a registry; with options, change only those
    Registry(Box<rules::ClusterRegistryArgs>),
    /// Remove a cluster; its hosts move to the next one that they match. `default` stays, without
    /// settings
    #[command(visible_alias = "rm", alias = "delete")]
    Remove {
        /// The cluster
        #[arg(add = cluster_names())]
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct ClusterSetArgs {
    /// Name of the cluster
    #[arg(add = cluster_names())]
    name: String,
    /// Hosts with an address in this network, such as 10.1.0.0/16
    #[arg(long = "network", value_name = "NETWORK")]
    networks: Vec<String>,
    /// The host with this id
    #[arg(long = "host", value_name = "ID", add = live_names::members())]
    hosts: Vec<String>,
    /// Hosts with this label
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label, add = live_names::labels())]
    labels: Vec<(String, String)>,
    /// A host that matches several clusters is in the one with the lowest position
    #[arg(long, default_value_t = 0)]
    position: u32,
}

impl ClusterSubcommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        match self {
            Self::List => list(api).await,
            Self::Set(set) => set.run(api).await,
            Self::Show { name } => {
                rules::print(api, &api.get(&CLUSTERS, &name).await?);
                Ok(())
            }
            Self::Apply { file } => apply(api, &file).await,
            Self::Limit(limit) => limit.run(api).await,
            Self::Block(block) => block.run(api).await,
            Self::Registry(registry) => registry.run(api).await,
            Self::Remove { name } => api.remove(&CLUSTERS, &name).await,
        }
    }
}

async fn list(api: &ApiSession) -> Result<(), ClientError> {
    api.print_list(&CLUSTERS, NO_FILTER).await?;
    let overview: WithJson<Overview> = api.client.get(OVERVIEW).await?;
    for name in &overview.unscheduled {
        say(format_args!(
            "{} has nodes and no scheduler of its own: they keep using the schedulers that they last had",
            printable(name)
        ));
    }
    Ok(())
}

impl ClusterSetArgs {
    async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        let members = MemberRule {
            networks: self.networks,
            hosts: self.hosts,
            labels: self.labels.into_iter().collect(),
        };
        let change = |_: &_, cluster: &mut Value| {
            cluster["position"] = json!(self.position);
            cluster["members"] = json!(members);
        };
        let cluster = match edit(api, &self.name, change).await {
            Err(error) if error.is_not_found() => {
                let cluster = NewCluster {
                    name: parse_name(&self.name)?,
                    by: None,
                    position: self.position,
                    members,
                    rules: NodeRules::default(),
                    passwords: GivenPasswords::default(),
                };
                api.create(&CLUSTERS, &cluster).await?
            }
            edited => edited?,
        };
        api.output.item(&CLUSTERS.table, &cluster);
        Ok(())
    }
}

pub(super) fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("is not KEY=VALUE".to_owned()),
    }
}
