//! `darner cluster show|limit|block|registry`: the settings for the nodes of a cluster.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use darner_proto::blocked::Blocked;
use darner_service::values::show_rate;
use reqwest::StatusCode;
use serde_json::{Map, Value, json};

use super::cells::{self, elements, printable, text};
use super::client::ClientError;
use super::cluster_document::{CLUSTERS, cluster_names, edit};
use super::collection::ApiSession;
use super::login::read_password;
use super::output::print_line;
use super::table::{CliTable, column, formatted};
use crate::flags;
use crate::run::say;

const REGISTRIES: CliTable = CliTable {
    id: "registry",
    columns: &[
        column("REGISTRY", "/registry"),
        column("URL", "/url"),
        formatted("MIRRORS", "/mirrors", cells::with_spaces),
        formatted("TAGS FRESH", "/tag_ttl_seconds", cells::seconds),
        formatted("STALE", "/tag_stale_seconds", cells::seconds),
        formatted("REMOVED KEPT", "/keep_removed_seconds", cells::seconds),
        column("CONNECTIONS", "/max_connections"),
        column("USER", "/username"),
        formatted("CA", "/ca", |ca| match ca {
            Value::Null => String::new(),
            _ => "given".to_owned(),
        }),
        formatted("PRIVATE", "/keep_private_on_node", |flag| match flag {
            Value::Bool(true) => "kept on the node".to_owned(),
            _ => String::new(),
        }),
        formatted("PASSWORDS", "/seeds_see_passwords", |flag| match flag {
            Value::Bool(true) => "seen by seeds".to_owned(),
            _ => String::new(),
        }),
    ],
};

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("limits").args(["upload", "download", "upstream"]).required(true).multiple(true))]
pub(crate) struct ClusterLimitArgs {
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
pub(crate) struct ClusterBlockArgs {
    /// The cluster
    #[arg(add = cluster_names())]
    name: String,
    /// Digests, images or models, such as nginx:1.27, ghcr.io/team/* or hf://team/model; without a tag, all tags
    #[arg(required = true)]
    what: Vec<String>,
    /// Remove the block
    #[arg(long)]
    undo: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ClusterRegistryArgs {
    /// The cluster
    #[arg(add = cluster_names())]
    name: String,
    /// Name of the registry, as in the names of images
    registry: String,
    /// Its address: https://host[:port][/prefix]
    #[allow(rustdoc::broken_intra_doc_links, reason = "help text")]
    #[arg(long)]
    url: Option<String>,
    /// A registry with the same content, which is asked first; several are asked in this order
    #[arg(long = "mirror", value_name = "URL")]
    mirrors: Vec<String>,
    /// Address of its token service, if that is on another host
    #[arg(long, value_name = "URL")]
    token_service: Option<String>,
    /// File with the certificate authorities to trust instead of the system's (PEM)
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// How long the registry's answer for a tag is fresh, such as 60s; 0s asks every time
    #[arg(long, value_name = "TIME", value_parser = flags::seconds)]
    tag_ttl: Option<Duration>,
    /// How long a tag is served while the registry cannot be reached
    #[arg(long, value_name = "TIME", value_parser = flags::seconds)]
    tag_stale: Option<Duration>,
    /// How long nodes serve what they have after the registry has removed it, such as 30d
    #[arg(long, value_name = "TIME", value_parser = flags::seconds)]
    keep_removed: Option<Duration>,
    /// Maximum number of connections of each node
    #[arg(long, value_name = "COUNT")]
    max_connections: Option<u32>,
    /// Account that seeds use; its password is read from standard input, and an empty line keeps the stored one
    #[arg(long, value_name = "NAME")]
    username: Option<String>,
    /// Keep its private content on the node that read it
    #[arg(long)]
    keep_private_on_node: bool,
    /// Only for nodes of earlier versions: send clients' passwords to a seed
    #[arg(long)]
    seeds_see_passwords: bool,
    /// Add it with default settings, which is enough for a pattern such as *.dkr.ecr.us-east-1.amazonaws.com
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
        let rates = [
            ("upload", self.upload),
            ("download", self.download),
            ("upstream", self.upstream),
        ];
        let edited = edit(api, &self.name, |cluster| {
            let mut limits = object(&mut cluster["rules"]["limits"]);
            for (direction, rate) in rates {
                match rate {
                    None => {}
                    Some(Some(rate)) => drop(limits.insert(direction.to_owned(), json!(rate))),
                    Some(None) => drop(limits.remove(direction)),
                }
            }
            cluster["rules"]["limits"] = limits.into();
        });
        print(api, &edited.await?);
        Ok(())
    }
}

impl ClusterBlockArgs {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        // A manager of an earlier version stores any text, so the normal form is sent.
        let added = self.what.iter().filter(|_| !self.undo);
        let normal = added.map(|what| what.parse().map(|it: Blocked| json!(it.to_string())));
        let normal: Result<Vec<_>, _> = normal.collect();
        let normal = normal.map_err(|invalid| ClientError::Refused {
            status: StatusCode::BAD_REQUEST,
            detail: invalid.to_string(),
        })?;
        let edited = edit(api, &self.name, |cluster| {
            let mut blocked = list(&mut cluster["rules"]["blocked"]);
            for what in &self.what {
                let count = blocked.len();
                blocked.retain(|known| !Blocked::is_same(&text(known), what));
                if self.undo && blocked.len() == count {
                    say(format_args!(
                        "warning: {what} is not among the blocks of {}",
                        self.name
                    ));
                }
            }
            blocked.extend(normal);
            cluster["rules"]["blocked"] = blocked.into();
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
        let password = match &self.username {
            Some(_) if !self.remove => Some(read_password("Password")?),
            _ => None,
        };
        let edited = edit(api, &self.name, |cluster| {
            let mut upstreams = list(&mut cluster["rules"]["upstreams"]);
            upstreams.retain(|known| !self.is_about(known));
            upstreams.extend(rule);
            cluster["rules"]["upstreams"] = upstreams.into();
            if let Some(password) = password.filter(|password| !password.reveal().is_empty()) {
                cluster["passwords"] = json!({ &self.registry: password.reveal() });
            }
        });
        print(api, &edited.await?);
        Ok(())
    }

    fn is_about(&self, rule: &Value) -> bool {
        text(&rule["registry"]).eq_ignore_ascii_case(&self.registry)
    }

    async fn show(&self, api: &ApiSession) -> Result<(), ClientError> {
        let mut cluster = api.get(&CLUSTERS, &self.name).await?;
        let mut upstreams = list(&mut cluster["rules"]["upstreams"]);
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

    /// The rule to set; `None` if only the registry's name was given.
    fn rule(&self) -> Result<Option<Value>, ClientError> {
        let read = |path: &PathBuf| {
            let read = darner_service::pem::read(path);
            read.map_err(|error| ClientError::Usage(format!("{} {error}", path.display())))
        };
        let ca = self.ca.as_ref().map(read).transpose()?;
        let seconds = |time: Option<Duration>| time.map(|time| time.as_secs());
        let rule = json!({
            "registry": self.registry,
            "url": self.url,
            "token_service": self.token_service,
            "mirrors": Some(&self.mirrors).filter(|mirrors| !mirrors.is_empty()),
            "ca": ca,
            "tag_ttl_seconds": seconds(self.tag_ttl),
            "tag_stale_seconds": seconds(self.tag_stale),
            "keep_removed_seconds": seconds(self.keep_removed),
            "max_connections": self.max_connections,
            "username": self.username,
            "keep_private_on_node": self.keep_private_on_node.then_some(true),
            "seeds_see_passwords": self.seeds_see_passwords.then_some(true),
        });
        let mut rule = object(&mut { rule });
        rule.retain(|_, value| !value.is_null());
        Ok((self.defaults || rule.len() > 1).then(|| rule.into()))
    }
}

/// Prints the settings for the nodes of a cluster.
pub(super) fn print(api: &ApiSession, cluster: &Value) {
    api.output
        .custom(cluster, "name", || print_text(&cluster["rules"]));
}

fn print_text(rules: &Value) {
    let is_empty = |part: &str| {
        let part = &rules[part];
        part.as_array().is_none_or(Vec::is_empty) && part.as_object().is_none_or(Map::is_empty)
    };
    if ["limits", "blocked", "upstreams"].into_iter().all(is_empty) {
        print_line("nothing is set: each node uses its own settings");
        return;
    }
    let limits = rules["limits"].as_object().into_iter().flatten();
    for (direction, rate) in limits {
        let rate = show_rate(rate.as_u64().unwrap_or(0));
        print_line(&format!("{direction} of each node: {rate}"));
    }
    for blocked in elements(&rules["blocked"]) {
        print_line(&format!("blocked: {}", printable(&text(blocked))));
    }
    let registries = elements(&rules["upstreams"]);
    if !registries.is_empty() {
        REGISTRIES.print(registries);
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

/// Takes the object out of `value`; empty if it is not an object. The caller must put it back.
fn object(value: &mut Value) -> Map<String, Value> {
    match value.take() {
        Value::Object(object) => object,
        _ => Map::new(),
    }
}

/// Takes the list out of `value`; empty if it is not a list. The caller must put it back.
fn list(value: &mut Value) -> Vec<Value> {
    match value.take() {
        Value::Array(list) => list,
        _ => Vec::new(),
    }
}
