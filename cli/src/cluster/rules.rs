//! `darner cluster show|limit|block|registry`: the settings for the nodes of a cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use bytesize::ByteSize;
use clap::Args;
use serde_json::{Map, Value, json};

use super::client::ClientError;
use super::clusters::edit;
use super::login::password;
use super::table::{self, string};
use super::{ClusterFlags, Output};

/// Show the settings for the nodes of a cluster
#[derive(Debug, Args)]
pub(super) struct Show {
    #[command(flatten)]
    common: ClusterFlags,
    /// The cluster; `default` has the hosts that match no other
    name: String,
}

/// Limit the bytes per second of each node, such as 50MiB; a limit that is not given stays as it is
#[derive(Debug, Args)]
pub(super) struct ClusterLimitArgs {
    #[command(flatten)]
    common: ClusterFlags,
    /// The cluster
    name: String,
    /// Sent to other nodes
    #[arg(long, value_name = "RATE|none", value_parser = rate)]
    upload: Option<Rate>,
    /// Received, from other nodes and from registries
    #[arg(long, value_name = "RATE|none", value_parser = rate)]
    download: Option<Rate>,
    /// Received from registries
    #[arg(long, value_name = "RATE|none", value_parser = rate)]
    upstream: Option<Rate>,
}

/// Block images and layers, so that no node serves them
#[derive(Debug, Args)]
pub(super) struct Block {
    #[command(flatten)]
    common: ClusterFlags,
    /// The cluster
    name: String,
    /// Digests, or registry/repository, in which * matches anything
    #[arg(required = true)]
    what: Vec<String>,
    /// Remove the block
    #[arg(long)]
    undo: bool,
}

/// Show the settings of a registry; with options, replace all of them
#[derive(Debug, Args)]
pub(super) struct ClusterRegistryArgs {
    #[command(flatten)]
    common: ClusterFlags,
    /// The cluster
    name: String,
    /// Name of the registry, as in the names of images
    registry: String,
    /// Its address: https://host[:port][/prefix]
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
    #[arg(long, value_name = "TIME")]
    tag_ttl: Option<humantime::Duration>,
    /// How long a tag is served while the registry cannot be reached
    #[arg(long, value_name = "TIME")]
    tag_stale: Option<humantime::Duration>,
    /// How long nodes serve what they have after the registry has removed it, such as 30d
    #[arg(long, value_name = "TIME")]
    keep_removed: Option<humantime::Duration>,
    /// Connections of each node at once
    #[arg(long, value_name = "COUNT")]
    max_connections: Option<u32>,
    /// Account that seeds use; its password is read from standard input, and an empty line keeps the stored one
    #[arg(long, value_name = "NAME")]
    username: Option<String>,
    /// Send clients' passwords for it to a seed, so that private images leave it once for all nodes
    #[arg(long)]
    seeds_see_passwords: bool,
    /// Only the name, and defaults for all else: enough for a pattern such as *.dkr.ecr.us-east-1.amazonaws.com
    #[arg(long)]
    defaults: bool,
    /// Remove its settings
    #[arg(long)]
    remove: bool,
}

/// `None` for no limit.
type Rate = Option<u64>;

impl Show {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        let client = self.common.client()?;
        let path = super::clusters::path(&self.name)?;
        print(&self.common, &client.get(&path).await?);
        Ok(ExitCode::SUCCESS)
    }
}

impl ClusterLimitArgs {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        let rates = [
            ("upload", self.upload),
            ("download", self.download),
            ("upstream", self.upstream),
        ];
        if rates.iter().all(|(_, rate)| rate.is_none()) {
            let why = "say one of --upload, --download and --upstream".to_owned();
            return Err(ClientError::Usage(why));
        }
        let client = self.common.client()?;
        let set = edit(&client, &self.name, |cluster| {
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
        print(&self.common, &set.await?);
        Ok(ExitCode::SUCCESS)
    }
}

impl Block {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        let client = self.common.client()?;
        let set = edit(&client, &self.name, |cluster| {
            let mut blocked = list(&mut cluster["rules"]["blocked"]);
            blocked.retain(|known| !self.what.iter().any(|what| known == what));
            if !self.undo {
                blocked.extend(self.what.iter().map(|what| json!(what)));
            }
            cluster["rules"]["blocked"] = blocked.into();
        });
        print(&self.common, &set.await?);
        Ok(ExitCode::SUCCESS)
    }
}

impl ClusterRegistryArgs {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        let rule = match (self.remove, self.rule()?) {
            (true, _) => None,
            (false, Some(rule)) => Some(rule),
            (false, None) => return self.show().await,
        };
        let password = match &self.username {
            Some(_) if !self.remove => Some(password()?),
            _ => None,
        };
        let client = self.common.client()?;
        let set = edit(&client, &self.name, |cluster| {
            let mut upstreams = list(&mut cluster["rules"]["upstreams"]);
            upstreams.retain(|known| known["registry"] != *self.registry);
            upstreams.extend(rule);
            cluster["rules"]["upstreams"] = upstreams.into();
            if let Some(password) = password.filter(|password| !password.reveal().is_empty()) {
                cluster["passwords"] = json!({ &self.registry: password.reveal() });
            }
        });
        print(&self.common, &set.await?);
        Ok(ExitCode::SUCCESS)
    }

    async fn show(&self) -> Result<ExitCode, ClientError> {
        let client = self.common.client()?;
        let mut cluster = client.get(&super::clusters::path(&self.name)?).await?;
        let mut upstreams = list(&mut cluster["rules"]["upstreams"]);
        upstreams.retain(|known| known["registry"] == *self.registry);
        if upstreams.is_empty() && self.common.output == Output::Table {
            crate::run::say(format_args!(
                "nothing is set for {}: each node goes by its own settings",
                self.registry
            ));
            return Ok(ExitCode::SUCCESS);
        }
        super::people::print(&self.common, COLUMNS, upstreams);
        Ok(ExitCode::SUCCESS)
    }

    /// The rule to set; `None` if only the registry's name was given.
    fn rule(&self) -> Result<Option<Value>, ClientError> {
        let read = |path: &PathBuf| {
            let read = darner_service::pem::read(path);
            read.map_err(|error| ClientError::Usage(format!("{} {error}", path.display())))
        };
        let ca = self.ca.as_ref().map(read).transpose()?;
        let seconds = |time: Option<humantime::Duration>| time.map(|time| time.as_secs());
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
            "seeds_see_passwords": self.seeds_see_passwords.then_some(true),
        });
        let mut rule = object(&mut { rule });
        rule.retain(|_, value| !value.is_null());
        Ok((self.defaults || rule.len() > 1).then(|| rule.into()))
    }
}

fn print(common: &ClusterFlags, cluster: &Value) {
    if common.output == Output::Json {
        table::print_json(cluster);
        return;
    }
    let rules = &cluster["rules"];
    let is_empty = |part: &str| {
        let part = &rules[part];
        part.as_array().is_none_or(Vec::is_empty) && part.as_object().is_none_or(Map::is_empty)
    };
    if ["limits", "blocked", "upstreams"].into_iter().all(is_empty) {
        table::print_line("nothing is set: each node goes by its own settings");
        return;
    }
    let limits = rules["limits"].as_object().into_iter().flatten();
    for (direction, rate) in limits {
        let rate = ByteSize(rate.as_u64().unwrap_or(0)).display().iec();
        table::print_line(&format!("{direction} of each node: {rate} a second"));
    }
    for blocked in rules["blocked"].as_array().into_iter().flatten() {
        table::print_line(&format!(
            "blocked: {}",
            blocked.as_str().unwrap_or_default()
        ));
    }
    let upstreams = rules["upstreams"].as_array().cloned().unwrap_or_default();
    if !upstreams.is_empty() {
        table::print(COLUMNS, &upstreams);
    }
}

const COLUMNS: &[table::CliTableColumn] = &[
    ("REGISTRY", |item| string(item, "registry")),
    ("URL", |item| string(item, "url")),
    ("MIRRORS", |item| table::words(&item["mirrors"])),
    ("TAGS FRESH", |item| seconds(&item["tag_ttl_seconds"])),
    ("STALE", |item| seconds(&item["tag_stale_seconds"])),
    ("REMOVED KEPT", |item| {
        seconds(&item["keep_removed_seconds"])
    }),
    ("CONNECTIONS", |item| string(item, "max_connections")),
    ("USER", |item| string(item, "username")),
    ("CA", |item| match &item["ca"] {
        Value::Null => String::new(),
        _ => "given".to_owned(),
    }),
    ("PASSWORDS", |item| {
        match item["seeds_see_passwords"] == true {
            true => "seen by seeds".to_owned(),
            false => String::new(),
        }
    }),
];

fn seconds(value: &Value) -> String {
    let seconds = value.as_u64();
    seconds.map_or_else(String::new, |seconds| format!("{seconds}s"))
}

fn rate(text: &str) -> Result<Rate, String> {
    if text == "none" {
        return Ok(None);
    }
    let rate: ByteSize = text.parse()?;
    match rate.as_u64() {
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
