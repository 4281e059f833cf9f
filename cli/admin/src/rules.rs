//! `darner cluster show|limit|block|registry`: the settings for the nodes of a cluster.

use clap::{ArgGroup, Args};
use darner_api::clusters::{RegistryRule, StoredCluster};
use darner_cli_client::flags;
use darner_cli_client::output::say;
use darner_proto::blocked::Blocked;
use darner_service_settings::values::show_rate;
use serde_json::json;

use super::cells::{self, printable};
use super::client::{ClientError, bad_request};
use super::cluster_document::{CLUSTERS, cluster_names, edit};
use super::collection::ApiSession;
use super::login::read_password;
use super::output::print_line;
use super::registry_flags::RegistryFlags;
use super::table::ColumnFit::Keep;
use super::table::{ApiTable, CliTable, column};
use super::with_json::{WithJson, set_field};

const REGISTRIES: ApiTable<RegistryRule> = CliTable {
    id: |it| it.registry.clone(),
    columns: &[
        column("REGISTRY", Keep, |it| it.registry.clone()),
        column("URL", Keep, |it| cells::optional(&it.url)),
        column("MIRRORS", Keep, |it| it.mirrors.join(" ")),
        column("TAGS FRESH", Keep, |it| cells::seconds(it.tag_ttl_seconds)),
        column("STALE", Keep, |it| cells::seconds(it.tag_stale_seconds)),
        column("REMOVED KEPT", Keep, |it| {
            cells::seconds(it.keep_removed_seconds)
        }),
        column("CONNECTIONS", Keep, |it| {
            cells::optional(&it.max_connections)
        }),
        column("USER", Keep, |it| cells::optional(&it.username)),
        column("CA", Keep, |it| cells::text_if(it.ca.is_some(), "given")),
        column("PRIVATE", Keep, |it| {
            cells::text_if(it.keep_private_on_node, "kept on the node")
        }),
    ],
};

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("limits").args(["upload", "download", "upstream"]).required(true).multiple(true))]
pub struct ClusterLimitArgs {
    /// The cluster
    #[arg(add = cluster_names())]
    name: String,
    /// Limit for what a node sends to other nodes, such as 50MB/s or 400Mbit/s
    #[arg(long, value_name = "RATE|none", value_parser = parse_rate)]
    upload: Option<Rate>,
    /// Limit for what a node receives, from other nodes and from registries
    #[arg(long, value_name = "RATE|none", value_parser = parse_rate)]
    download: Option<Rate>,
    /// Limit for what a node receives from registries
    #[arg(long, value_name = "RATE|none", value_parser = parse_rate)]
    upstream: Option<Rate>,
}

#[derive(Debug, Args)]
pub struct ClusterBlockArgs {
    /// The cluster
    #[arg(add = cluster_names())]
    name: String,
    /// Digests, images or models, such as nginx:1.27, ghcr.io/team/* or hf://team/model; without a
    /// tag, all tags
    #[arg(required = true)]
    what: Vec<String>,
    /// Remove the block
    #[arg(long)]
    undo: bool,
}

#[derive(Debug, Args)]
pub struct ClusterRegistryArgs {
    /// The cluster
    #[arg(add = cluster_names())]
    name: String,
    /// Name of the registry, as in the names of images
    registry: String,
    #[command(flatten)]
    settings: RegistryFlags,
    /// Reset the settings that are not given; alone, that is enough for a pattern such as
    /// *.dkr.ecr.us-east-1.amazonaws.com
    #[arg(long)]
    defaults: bool,
    /// Remove its settings
    #[arg(long)]
    remove: bool,
}

/// `None` for no limit.
type Rate = Option<u64>;

impl ClusterLimitArgs {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        let limits = [
            ("upload", self.upload),
            ("download", self.download),
            ("upstream", self.upstream),
        ];
        let edited = edit(api, &self.name, |_, cluster| {
            for (direction, given) in limits {
                if let Some(rate) = given {
                    set_field(cluster, &format!("/rules/limits/{direction}"), json!(rate));
                }
            }
        });
        print(api, &edited.await?);
        Ok(())
    }
}

impl ClusterBlockArgs {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        // Blocks are compared in their normal form.
        let added = self.what.iter().filter(|_| !self.undo);
        let normal = added.map(|what| what.parse().map(|it: Blocked| it.to_string()));
        let normal: Result<Vec<_>, _> = normal.collect();
        let normal = normal.map_err(bad_request)?;
        let edited = edit(api, &self.name, |stored, cluster| {
            let mut blocked = stored.settings.rules.blocked.clone();
            for what in &self.what {
                let count = blocked.len();
                blocked.retain(|known| !Blocked::is_same(known, what));
                if self.undo && blocked.len() == count {
                    say(format_args!(
                        "warning: {what} is not among the blocks of {}",
                        self.name
                    ));
                }
            }
            blocked.extend(normal);
            set_field(cluster, "/rules/blocked", json!(blocked));
        });
        print(api, &edited.await?);
        Ok(())
    }
}

impl ClusterRegistryArgs {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        let rule = match (self.remove, self.rule()?) {
            (true, _) => None,
            (false, Some(rule)) => Some(rule),
            (false, None) => return self.show(api).await,
        };
        let user = rule.as_ref().and_then(|it| it.username.as_ref());
        let password = user.map(|_| read_password("Password")).transpose()?;
        let edited = edit(api, &self.name, |stored, cluster| {
            let mut upstreams = registries(stored);
            let known = upstreams.iter_mut().find(|known| self.is_about(known));
            // The stored password belongs to the stored spelling of the name.
            let registry = known
                .as_ref()
                .map_or(&self.registry, |it| &it.registry)
                .clone();
            match (
                rule.map(|rule| RegistryRule {
                    registry: registry.clone(),
                    ..rule
                }),
                known,
            ) {
                (None, _) => upstreams.retain(|known| !self.is_about(known)),
                (Some(rule), None) => upstreams.push(WithJson::of(rule)),
                (Some(rule), Some(known)) if self.defaults => *known = WithJson::of(rule),
                (Some(rule), Some(known)) => {
                    // A rule's JSON has only the settings that are given.
                    for (key, value) in json!(rule).as_object().into_iter().flatten() {
                        known.json[key] = value.clone();
                    }
                }
            }
            set_field(cluster, "/rules/upstreams", json!(upstreams));
            if let Some(password) = password.filter(|password| !password.reveal().is_empty()) {
                cluster["passwords"] = json!({ registry: password.reveal() });
            }
        });
        print(api, &edited.await?);
        Ok(())
    }

    fn is_about(&self, rule: &RegistryRule) -> bool {
        rule.registry.eq_ignore_ascii_case(&self.registry)
    }

    async fn show(&self, api: &ApiSession) -> Result<(), ClientError> {
        let cluster = api.get(&CLUSTERS, &self.name).await?;
        let mut upstreams = registries(&cluster);
        upstreams.retain(|known| self.is_about(known));
        if upstreams.is_empty() && api.output.is_text() {
            say(format_args!(
                "nothing is set for {}: each node uses its own settings",
                self.registry
            ));
            return Ok(());
        }
        api.output.list(&REGISTRIES, upstreams);
        Ok(())
    }

    /// The given settings, without the registry's name; `None` if only that name was given.
    fn rule(&self) -> Result<Option<RegistryRule>, ClientError> {
        let rule = self.settings.rule()?;
        Ok((self.defaults || rule != RegistryRule::default()).then_some(rule))
    }
}

/// Prints the settings for the nodes of a cluster.
pub(super) fn print(api: &ApiSession, cluster: &WithJson<StoredCluster>) {
    api.output
        .custom(cluster, &cluster.name, || print_text(cluster));
}

fn registries(cluster: &WithJson<StoredCluster>) -> Vec<WithJson<RegistryRule>> {
    cluster.parts("/rules/upstreams", &cluster.settings.rules.upstreams)
}

fn print_text(cluster: &WithJson<StoredCluster>) {
    // A later manager may have more kinds of limit.
    let limits = cluster.json["rules"]["limits"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    let blocks = &cluster.settings.rules.blocked;
    let registries = registries(cluster);
    if limits.is_empty() && blocks.is_empty() && registries.is_empty() {
        print_line("nothing is set: each node uses its own settings");
        return;
    }
    for (direction, rate) in limits {
        let rate = show_rate(rate.as_u64().unwrap_or(0));
        print_line(&format!("{direction} of each node: {rate}"));
    }
    for blocked in blocks {
        print_line(&format!("blocked: {}", printable(blocked)));
    }
    if !registries.is_empty() {
        REGISTRIES.print(&registries);
    }
}

fn parse_rate(text: &str) -> Result<Rate, String> {
    if text == "none" {
        return Ok(None);
    }
    match flags::rate(text)? {
        0 => Err("is 0: write none for no limit".to_owned()),
        rate => Ok(Some(rate)),
    }
}
