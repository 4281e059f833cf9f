//! `darner cluster`: groups hosts with their schedulers and seeds. The settings for their nodes are in
//! [`super::rules`].

use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use reqwest::header::HeaderValue;
use reqwest::{Method, StatusCode, header};
use serde_json::{Value, json};

use super::client::{ClientError, ManagerApiClient};
use super::people::{print, segment};
use super::rules;
use super::table::{self, string};
use super::triggers::remove;
use super::{ClusterFlags, Output};

const CLUSTERS: &str = "/api/v1/clusters";

/// Clusters of one manager.
#[derive(Debug, Args)]
pub(crate) struct ClustersCommand {
    #[command(subcommand)]
    what: ClusterSubcommand,
}

#[derive(Debug, Subcommand)]
enum ClusterSubcommand {
    /// List all clusters; hosts that match no other are in `default`
    List {
        #[command(flatten)]
        common: ClusterFlags,
    },
    /// Create a cluster, or replace the rule for its hosts
    ///
    /// A host must match every kind of option that is given: one of the networks, one of the ids, and all of the
    /// labels. `*` matches anything.
    Set {
        #[command(flatten)]
        common: ClusterFlags,
        /// Name of the cluster
        name: String,
        /// Hosts with an address in this network, such as 10.1.0.0/16
        #[arg(long = "network", value_name = "NETWORK")]
        networks: Vec<String>,
        /// The host with this id
        #[arg(long = "host", value_name = "ID")]
        hosts: Vec<String>,
        /// Hosts with this label
        #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
        labels: Vec<(String, String)>,
        /// A host that matches several clusters is in the one with the lowest position
        #[arg(long, default_value_t = 0)]
        position: u32,
    },
    Show(rules::Show),
    Limit(rules::ClusterLimitArgs),
    Block(rules::Block),
    Registry(rules::ClusterRegistryArgs),
    /// Remove a cluster; its hosts move to the next one that they match. `default` stays, without settings
    Remove {
        #[command(flatten)]
        common: ClusterFlags,
        name: String,
    },
}

impl ClustersCommand {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        match self.what {
            ClusterSubcommand::List { common } => {
                let client = common.client()?;
                let clusters = client.list(CLUSTERS).await?;
                print(&common, COLUMNS, clusters);
                let overview = client.get("/api/v1/overview").await?;
                let unscheduled = overview["unscheduled"].as_array().into_iter().flatten();
                for name in unscheduled.filter_map(Value::as_str) {
                    crate::run::say(format_args!(
                        "{name} has nodes and no scheduler of its own: they go on with those they knew"
                    ));
                }
            }
            ClusterSubcommand::Set {
                common,
                name,
                networks,
                hosts,
                labels,
                position,
            } => {
                let labels: BTreeMap<_, _> = labels.into_iter().collect();
                let members = json!({ "networks": networks, "hosts": hosts, "labels": labels });
                let client = common.client()?;
                let set = set(&client, &name, |cluster| {
                    cluster["position"] = json!(position);
                    cluster["members"] = members;
                });
                let set = set.await?;
                match common.output {
                    Output::Json => table::print_json(&set),
                    Output::Table => table::print(COLUMNS, &[set]),
                }
            }
            ClusterSubcommand::Show(show) => return show.run().await,
            ClusterSubcommand::Limit(limit) => return limit.run().await,
            ClusterSubcommand::Block(block) => return block.run().await,
            ClusterSubcommand::Registry(registry) => return registry.run().await,
            ClusterSubcommand::Remove { common, name } => remove(&common, CLUSTERS, &name).await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

const COLUMNS: &[table::CliTableColumn] = &[
    ("NAME", |item| string(item, "name")),
    ("POSITION", |item| item["position"].to_string()),
    ("NETWORKS", |item| {
        table::words(&item["members"]["networks"])
    }),
    ("HOSTS", |item| table::words(&item["members"]["hosts"])),
    ("LABELS", |item| table::labels(&item["members"])),
];

pub(super) fn path(name: &str) -> Result<String, ClientError> {
    Ok(format!("{CLUSTERS}/{}", segment(name)?))
}

/// Creates the cluster, or changes it as [`edit`] does.
async fn set(
    client: &ManagerApiClient,
    name: &str,
    change: impl FnOnce(&mut Value),
) -> Result<Value, ClientError> {
    match found(client, name).await? {
        Some(found) => put(client, name, found, change).await,
        None => {
            let mut cluster = json!({ "name": name });
            change(&mut cluster);
            let request = client.request(Method::POST, CLUSTERS).json(&cluster);
            client.json(request).await
        }
    }
}

/// Reads, changes and writes back a cluster. Fails if it was modified in between.
pub(super) async fn edit(
    client: &ManagerApiClient,
    name: &str,
    change: impl FnOnce(&mut Value),
) -> Result<Value, ClientError> {
    match found(client, name).await? {
        Some(found) => put(client, name, found, change).await,
        None => Err(ClientError::Refused {
            status: StatusCode::NOT_FOUND,
            detail: format!("there is no cluster {name}; make it with darner cluster set"),
        }),
    }
}

/// A cluster as the API returns it, and its `ETag`.
type VersionedClusterJson = (Value, Option<HeaderValue>);

async fn found(
    client: &ManagerApiClient,
    name: &str,
) -> Result<Option<VersionedClusterJson>, ClientError> {
    let request = client.request(Method::GET, &path(name)?);
    let shown = match client.send(request).await {
        Ok(shown) => shown,
        Err(ClientError::Refused { status, .. }) if status == StatusCode::NOT_FOUND => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    let version = shown.headers().get(header::ETAG).cloned();
    let cluster = client.read(shown).await?;
    Ok(Some((cluster, version)))
}

async fn put(
    client: &ManagerApiClient,
    name: &str,
    (found, version): VersionedClusterJson,
    change: impl FnOnce(&mut Value),
) -> Result<Value, ClientError> {
    let parts = ["position", "members", "rules"];
    let parts = parts.map(|part| (part.to_owned(), found[part].clone()));
    let mut cluster = Value::Object(parts.into_iter().collect());
    change(&mut cluster);
    let mut request = client.request(Method::PUT, &path(name)?).json(&cluster);
    if let Some(version) = version {
        request = request.header(header::IF_MATCH, version);
    }
    client.json(request).await
}

pub(super) fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("is not KEY=VALUE".to_owned()),
    }
}
