//! `darner images`: which nodes hold which images.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use reqwest::{Method, StatusCode};
use serde_json::Value;

use super::client::{ClientError, ManagerApiClient};
use super::people::print;
use super::table::{self, CliTableColumn, string};
use super::{ClusterFlags, Output};

/// List the images on nodes, and remove them
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct ImagesCommand {
    #[command(subcommand)]
    what: Option<ImagesSubcommand>,
    #[command(flatten)]
    common: ClusterFlags,
    /// Only images whose registry/repository:tag contains this; or a name with a digest, NAME@DIGEST
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Only images with a manifest, an index or a layer of this digest
    #[arg(long)]
    digest: Option<String>,
    /// Only images on this node
    #[arg(long, value_name = "ID")]
    node: Option<String>,
}

#[derive(Debug, Subcommand)]
enum ImagesSubcommand {
    /// List the layers of an image, each with the number of nodes that hold it
    Show {
        #[command(flatten)]
        common: ClusterFlags,
        /// Digest of the manifest or index; its first digits are enough for a manifest
        digest: String,
    },
    /// Remove an image from every node
    ///
    /// Each node removes the manifest and the layers that no other image needs, at once or when it returns.
    Rm {
        #[command(flatten)]
        common: ClusterFlags,
        /// Digest of the manifest, or of an index for the images of all its platforms
        digest: String,
        /// Wait until all nodes of the cluster have removed it
        #[arg(long)]
        wait: bool,
    },
    /// List the removals of the last week, with the nodes that are not done
    Removals {
        #[command(flatten)]
        common: ClusterFlags,
    },
    /// List the nodes that hold an image or a part of it
    Nodes {
        #[command(flatten)]
        common: ClusterFlags,
        /// Digest of the manifest or index; its first digits are enough for a manifest
        digest: String,
    },
}

impl ImagesCommand {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        match self.what {
            Some(ImagesSubcommand::Show { common, digest }) => show(&common, &digest).await?,
            Some(ImagesSubcommand::Rm {
                common,
                digest,
                wait,
            }) => {
                let client = common.client()?;
                let path = image(&client, &digest).await?;
                remove(&common, &path, wait).await?;
            }
            Some(ImagesSubcommand::Removals { common }) => {
                let removals = common.client()?.list("/api/v1/removals").await?;
                print(&common, REMOVALS, removals);
            }
            Some(ImagesSubcommand::Nodes { common, digest }) => {
                let client = common.client()?;
                let path = format!("{}/nodes", image(&client, &digest).await?);
                let nodes = client.list(&path).await?;
                print(&common, NODES, nodes);
            }
            None => {
                let wanted = [
                    ("name", &self.name),
                    ("digest", &self.digest),
                    ("node", &self.node),
                ];
                let wanted = wanted
                    .into_iter()
                    .filter_map(|(key, value)| Some((key, value.as_deref()?)));
                let wanted: Vec<_> = wanted.collect();
                let client = self.common.client()?;
                let images = client.list_of(IMAGES_PATH, &wanted).await?;
                print(&self.common, IMAGES, images);
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

const IMAGES: &[CliTableColumn] = &[
    ("IMAGE", |image| {
        let repository = string(image, "repository");
        let name = match joined(&image["tags"]) {
            tags if tags.is_empty() => repository,
            tags => format!("{repository}:{tags}"),
        };
        match image["private"] == true {
            true => format!("{name} (private)"),
            false => name,
        }
    }),
    ("PLATFORM", |image| string(image, "platform")),
    ("SIZE", |image| bytes(&image["size_bytes"])),
    ("COMPLETE", |image| {
        format!("{}/{}", image["complete_nodes"], image["nodes"])
    }),
    ("DIGEST", |image| string(image, "digest")),
];

const NODES: &[CliTableColumn] = &[
    ("NODE", |node| string(node, "node")),
    ("SEED", |node| string(node, "seed")),
    ("COMPLETE", |node| string(node, "complete")),
    ("HELD", |node| bytes(&node["held_bytes"])),
    ("BLOBS", |node| {
        let blobs = node["blobs"].as_array().map_or(&[][..], Vec::as_slice);
        let held = blobs.iter().filter(|held| **held == true).count();
        format!("{held}/{}", blobs.len())
    }),
];

const BLOBS: &[CliTableColumn] = &[
    ("DIGEST", |blob| string(blob, "digest")),
    ("SIZE", |blob| bytes(&blob["size_bytes"])),
    ("NODES", |blob| string(blob, "nodes")),
    ("CONFIG", |blob| string(blob, "config")),
];

const REMOVALS: &[CliTableColumn] = &[
    ("REMOVAL", |removal| string(removal, "number")),
    ("DONE", |removal| {
        format!("{}/{}", removal["done"], removal["nodes"])
    }),
    ("BY", |removal| string(removal, "by")),
    ("IMAGE", |removal| string(removal, "name")),
    ("DIGEST", |removal| string(removal, "digest")),
    ("NOT YET", |removal| joined(&removal["waiting"])),
];

const IMAGES_PATH: &str = "/api/v1/images";
/// Minimum number of digits of a full digest.
const WHOLE: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Removes what is at `path` of the API from every node.
pub(super) async fn remove(
    common: &ClusterFlags,
    path: &str,
    wait: bool,
) -> Result<(), ClientError> {
    let client = common.client()?;
    let mut removal = client.json(client.request(Method::DELETE, path)).await?;
    let path = format!("/api/v1/removals/{}", removal["number"]);
    while wait && removal["done"] != removal["nodes"] {
        tokio::time::sleep(POLL_INTERVAL).await;
        removal = client.get(&path).await?;
    }
    match common.output {
        Output::Json => table::print_json(&removal),
        Output::Table => table::print(REMOVALS, &[removal]),
    }
    Ok(())
}

async fn show(common: &ClusterFlags, digest: &str) -> Result<(), ClientError> {
    let client = common.client()?;
    let path = image(&client, digest).await?;
    let image = client.json(client.request(Method::GET, &path)).await?;
    match common.output {
        Output::Json => table::print_json(&image),
        Output::Table => {
            let blobs = image["blobs"].as_array().cloned();
            table::print(BLOBS, &blobs.unwrap_or_default());
        }
    }
    Ok(())
}

/// The API path of an image, by its digest or by the prefix that tables show.
async fn image(client: &ManagerApiClient, digest: &str) -> Result<String, ClientError> {
    whole(client, IMAGES_PATH, "digest", digest).await
}

/// The path of the item of the list at `path` whose `key` is a digest that begins with `given`.
pub(super) async fn whole(
    client: &ManagerApiClient,
    path: &str,
    key: &str,
    given: &str,
) -> Result<String, ClientError> {
    let given = segment(given)?;
    let hex = given.split_once(':').map_or(given, |(_, hex)| hex);
    if hex.len() >= WHOLE {
        return Ok(format!("{path}/{given}"));
    }
    let items = client.list(path).await?;
    let digests = items.iter().filter_map(|item| item[key].as_str());
    match only(digests, given) {
        Ok(digest) => Ok(format!("{path}/{digest}")),
        Err(0) => Err(ClientError::Refused {
            status: StatusCode::NOT_FOUND,
            detail: format!("there is no {given}"),
        }),
        Err(count) => Err(ClientError::Usage(format!(
            "{given} is the beginning of {count} digests here: give more of it"
        ))),
    }
}

/// The one digest that begins with `given`, with or without its algorithm; else how many there are.
fn only<'a>(digests: impl Iterator<Item = &'a str>, given: &str) -> Result<&'a str, usize> {
    let begins = |digest: &&str| {
        let hex = digest.split_once(':').map_or(*digest, |(_, hex)| hex);
        digest.starts_with(given) || hex.starts_with(given)
    };
    let found: BTreeSet<_> = digests.filter(begins).collect();
    match found.len() {
        1 => found.into_iter().next().ok_or(0),
        count => Err(count),
    }
}

/// A digest as a part of a path.
pub(super) fn segment(digest: &str) -> Result<&str, ClientError> {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || byte == b':';
    match !digest.is_empty() && digest.bytes().all(fits) {
        true => Ok(digest),
        false => Err(ClientError::Usage(format!("{digest:?} is no digest"))),
    }
}

fn joined(tags: &Value) -> String {
    let tags = tags.as_array().into_iter().flatten();
    tags.filter_map(Value::as_str).collect::<Vec<_>>().join(",")
}

fn bytes(value: &Value) -> String {
    let known = value.as_u64();
    known.map_or(String::new(), |count| ByteSize::b(count).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_beginning_of_a_digest_names_it_if_no_other_begins_so() {
        let all = ["sha256:abc1", "sha256:abd2", "sha256:abc1", "sha256:e3"];
        let find = |given| only(all.into_iter(), given);
        assert_eq!(find("sha256:abc"), Ok("sha256:abc1"));
        assert_eq!(find("e"), Ok("sha256:e3"));
        assert_eq!(find("ab"), Err(2));
        assert_eq!(find("f"), Err(0));
    }
}
