//! `darner images`: which nodes hold which images.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use darner_api::images::{
    ImageBlob, ImageHolder, ImageQuery, ImageSummary, ShownImage, ShownRemoval,
};
use darner_cli_client::output::say;
use darner_proto::hub::Revision;
use darner_proto::oci::ImageName;
use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;

use super::cells::{self, printable, short_digest, tagged_names};
use super::client::{ClientError, NO_FILTER};
use super::collection::{ApiCollection, ApiSession};
use super::imports::{self, IMPORTS, ImportRegister};
use super::mirror_client::MirrorFlags;
use super::table::ColumnFit::{Below, Keep, Omit, Shorten};
use super::table::{ApiTable, CliTable, column};
use super::with_json::WithJson;
use super::{ClusterFlags, live_names, outage, paths, terminal};

/// Minimum number of digits of a full digest.
const FULL_DIGEST: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const IMAGES: ApiCollection<ImageSummary> = ApiCollection {
    path: paths::IMAGES,
    table: CliTable {
        id: |it| it.digest.clone(),
        columns: &[
            column("IMAGE", Shorten, name_cell),
            column("PLATFORM", Omit, platform),
            column("SIZE", Keep, |it| cells::bytes(it.size_bytes)),
            column("COMPLETE", Keep, complete_cell),
            column("DIGEST", Keep, |it| it.digest.clone()),
        ],
    },
};

const REMOVALS: ApiCollection<ShownRemoval> = ApiCollection {
    path: "/api/v1/removals",
    table: CliTable {
        id: |it| it.number.to_string(),
        columns: &[
            column("REMOVAL", Keep, |it| it.number.to_string()),
            column("DONE", Keep, |it| {
                cells::fraction(it.done, it.cluster_nodes)
            }),
            column("BY", Shorten, |it| it.by.clone()),
            column("IMAGE", Shorten, |it| it.name.clone()),
            column("DIGEST", Keep, |it| it.digest.clone()),
            column("NOT YET", Below, |it| it.waiting.join(",")),
            column("UNCONFIRMED", Below, |it| cells::optional(&it.unconfirmed)),
        ],
    },
};

const HOLDERS: ApiTable<ImageHolder> = CliTable {
    id: |it| it.node.clone(),
    columns: &[
        column("NODE", Keep, |it| it.node.clone()),
        column("SEED", Omit, |it| it.seed.to_string()),
        column("COMPLETE", Keep, |it| it.complete.to_string()),
        column("HELD", Keep, |it| cells::bytes(it.held_bytes)),
        column("BLOBS", Keep, |it| {
            let held = it.blobs.iter().filter(|held| **held);
            cells::fraction(held.count(), it.blobs.len())
        }),
    ],
};

const BLOBS: CliTable<ImageBlob> = CliTable {
    id: |it| it.digest.clone(),
    columns: &[
        column("DIGEST", Keep, |it| it.digest.clone()),
        column("SIZE", Keep, |it| cells::bytes(it.size_bytes)),
        column("NODES", Keep, |it| it.nodes.to_string()),
        column("CONFIG", Keep, |it| it.config.to_string()),
    ],
};

fn platform(image: &WithJson<ImageSummary>) -> String {
    cells::optional(&image.platform)
}

fn complete_cell(image: &WithJson<ImageSummary>) -> String {
    let (nodes, all) = image.complete_on();
    let mut complete = cells::fraction(nodes, all);
    if nodes < image.complete_nodes {
        complete += &format!(
            ", {}",
            darner_api::pulls::views::count_text(image.complete_seeds as u64, "seed")
        );
    }
    match image.nodes_elsewhere {
        elsewhere @ 1.. => format!("{complete} ({elsewhere} at another manager)"),
        _ => complete,
    }
}

fn name_cell(image: &WithJson<ImageSummary>) -> String {
    let repository = image.repository.clone();
    let name = match image.tags.join(",") {
        tags if tags.is_empty() => repository,
        tags => format!("{repository}:{tags}"),
    };
    if image.private {
        format!("{name} (private)")
    } else {
        name
    }
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct ImagesCommand {
    #[command(subcommand)]
    command: Option<ImagesSubcommand>,
    #[command(flatten)]
    filter: ImageListArgs,
    #[command(flatten)]
    mirror: MirrorFlags,
}

#[derive(Debug, Args)]
#[command(mut_subcommand("rm", |rm| rm.aliases(["remove", "delete"])))]
pub struct SingularImageCommand {
    #[command(subcommand)]
    command: SingularImageSubcommand,
    #[command(flatten)]
    mirror: MirrorFlags,
}

#[derive(Debug, Subcommand)]
enum SingularImageSubcommand {
    /// List the images on nodes
    #[command(alias = "ls")]
    List(ImageListArgs),
    #[command(flatten)]
    Other(ImagesSubcommand),
}

#[derive(Debug, Default, Args)]
struct ImageListArgs {
    /// Only images whose registry/repository:tag contains this; or a name with a digest,
    /// NAME@DIGEST
    #[arg(value_name = "NAME", add = live_names::images())]
    name: Option<String>,
    /// Only images with a manifest, an index or a layer of this digest
    #[arg(long)]
    digest: Option<String>,
    /// Only images on this node
    #[arg(long, value_name = "ID", add = live_names::nodes())]
    node: Option<String>,
    /// Only the images of darner import. Without a manager, only these are listed
    #[arg(long, conflicts_with_all = ["digest", "node"])]
    imported: bool,
    /// Predict which images a new node could pull if the registries failed now. Exit status 3
    /// unless all of them
    #[arg(long, conflicts_with_all = ["digest", "node", "imported"])]
    outage: bool,
}

#[derive(Debug, Args)]
struct ImageDigestArg {
    /// The digest of a manifest (the first digits are enough) or of an index, or a name such as
    /// debian:12 or hf://team/model
    #[arg(add = live_names::images())]
    digest: String,
}

#[derive(Debug, Subcommand)]
enum ImagesSubcommand {
    /// List the layers of an image, each with the number of nodes that hold it
    Show(ImageDigestArg),
    /// Remove an image from every node
    ///
    /// Each node removes the manifest and the layers that no other image needs, at once or when it
    /// is up again. The digest of an index removes the images of all its platforms. An imported
    /// image is removed by its name, or by NAME@DIGEST, and cannot be brought back. If a pin has
    /// the image, remove that pin first, or nodes load it again.
    Rm {
        #[command(flatten)]
        image: ImageDigestArg,
        /// Wait for the nodes that report to the manager, and name the others
        #[arg(long)]
        wait: bool,
    },
    /// List the removals of the last week, with the nodes that are not done
    Removals,
    /// List the nodes that hold an image or a part of it
    Nodes(ImageDigestArg),
    /// Recover the imports that nodes know and a restored or new manager lacks
    Recover {
        /// Only list them
        #[arg(long)]
        dry_run: bool,
        /// Also those for which neither a seed nor two mirrors vouch; a compromised mirror could
        /// have forged them
        #[arg(long)]
        unverified: bool,
    },
}

impl SingularImageCommand {
    pub(super) async fn run(self, flags: ClusterFlags) -> Result<ExitCode, ClientError> {
        let (command, filter) = match self.command {
            SingularImageSubcommand::List(filter) => (None, filter),
            SingularImageSubcommand::Other(command) => (Some(command), ImageListArgs::default()),
        };
        let plural = ImagesCommand {
            command,
            filter,
            mirror: self.mirror,
        };
        plural.run(flags).await
    }
}

impl ImagesCommand {
    pub(super) async fn run(self, flags: ClusterFlags) -> Result<ExitCode, ClientError> {
        crate::verbs::note_if_filter_is_verb("images", self.filter.name.as_deref());
        let register = ImportRegister::open(&self.mirror, flags.login_file.as_deref()).await?;
        let has_manager = matches!(register, ImportRegister::Manager(_));
        match &self.command {
            None if self.filter.outage && !has_manager => {
                return Err(ClientError::Failed(
                    "the forecast needs a manager, to which the nodes report; if the cluster has one, run darner login".to_owned(),
                ));
            }
            None if self.filter.imported || !has_manager => {
                let mut rows = register.list().await?;
                rows.retain(|row| self.filter.name.iter().all(|part| row.name.contains(part)));
                flags.output.list(&IMPORTS, rows);
                return Ok(ExitCode::SUCCESS);
            }
            Some(ImagesSubcommand::Rm { image, .. })
                if register.remove(&image.digest, &flags.output).await? =>
            {
                return Ok(ExitCode::SUCCESS);
            }
            _ => {}
        }
        let ImportRegister::Manager(client) = register else {
            return Err(ClientError::Failed(
                "this cluster has no manager, so it can only list and remove imported images, by the names that darner images shows".to_owned(),
            ));
        };
        let output = flags.output;
        let api = ApiSession { client, output };
        if self.filter.outage {
            return outage::forecast(&api, self.filter.name).await;
        }
        self.run_at_manager(&api).await.map(|()| ExitCode::SUCCESS)
    }

    async fn run_at_manager(self, api: &ApiSession) -> Result<(), ClientError> {
        match self.command {
            None => {
                let filter = ImageQuery {
                    name: self.filter.name,
                    digest: self.filter.digest,
                    node: self.filter.node,
                    ..ImageQuery::default()
                };
                let images = api.client.list(IMAGES.path, &filter).await?;
                let has_platforms = images.iter().any(|it| !platform(it).is_empty());
                api.output.list(&IMAGES.table, images);
                if has_platforms && api.output.is_text() && terminal::size().is_some() {
                    say(format_args!(
                        "note: DIGEST is the platform's manifest; a multi-platform index has its own"
                    ));
                }
            }
            Some(ImagesSubcommand::Show(image)) => {
                let image: WithJson<ShownImage> = api.client.get(&image.path(api).await?).await?;
                api.output.rows(&BLOBS, &image, &image.blobs);
            }
            Some(ImagesSubcommand::Rm { image, wait }) => {
                remove_everywhere(api, &image.path(api).await?, wait).await?;
            }
            Some(ImagesSubcommand::Recover {
                dry_run,
                unverified,
            }) => imports::recover(&api.client, &api.output, unverified, dry_run).await?,
            Some(ImagesSubcommand::Removals) => api.print_list(&REMOVALS, NO_FILTER).await?,
            Some(ImagesSubcommand::Nodes(image)) => {
                let path = format!("{}/nodes", image.path(api).await?);
                let holders = api.client.list(&path, NO_FILTER).await?;
                api.output.list(&HOLDERS, holders);
            }
        }
        Ok(())
    }
}

impl ImageDigestArg {
    async fn path(&self, api: &ApiSession) -> Result<String, ClientError> {
        let given = &self.digest;
        let name = given.parse::<ImageName>();
        let digest = given.split_once('@').map_or(&**given, |(_, digest)| digest);
        let is_model = name
            .as_ref()
            .is_ok_and(|name| Revision::of_repository(&name.repository).is_some());
        if is_digest_prefix(digest) && (!is_model || digest.contains(':')) {
            match path_by_digest(api, &IMAGES, digest, platform).await {
                // A word such as `cafe` may be a name too.
                Err(error) if error.is_not_found() && name.is_ok() && digest == given => {}
                found => return found,
            }
        }
        let invalid =
            |why| ClientError::Usage(format!("{given:?} is neither a digest nor an image: {why}"));
        let name = name.map_err(invalid)?;
        let by_name = |name| ImageQuery {
            name: Some(name),
            ..ImageQuery::default()
        };
        if is_model {
            // Nodes hold commits, and the filter takes a model without a revision for all of them.
            let filter = by_name(given.clone());
            let commits = api.client.list(IMAGES.path, &filter).await?;
            return only_match(&IMAGES, given, platform, &commits);
        }
        let filter = by_name(name.to_string());
        let mut images = api.client.list(IMAGES.path, &filter).await?;
        images.retain(|image| tagged_names(image).contains(&name.to_string()));
        only_match(&IMAGES, &name.to_string(), platform, &images)
    }
}

/// Whether `text` can be the first digits of a digest, with or without its algorithm.
fn is_digest_prefix(text: &str) -> bool {
    let (algorithm, hex) = text.split_once(':').unwrap_or(("sha256", text));
    ["sha256", "sha512"].contains(&algorithm) && hex.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Removes the image or download at `path` from every node.
pub(super) async fn remove_everywhere(
    api: &ApiSession,
    path: &str,
    wait: bool,
) -> Result<(), ClientError> {
    let request = api.client.request(Method::DELETE, path);
    let mut removal: WithJson<ShownRemoval> = api.client.json(request).await?;
    let number = removal.number.to_string();
    while wait && removal.done != removal.nodes {
        tokio::time::sleep(POLL_INTERVAL).await;
        removal = api.get(&REMOVALS, &number).await?;
    }
    api.output.item(&REMOVALS.table, &removal);
    Ok(())
}

/// The path of the item whose id is the digest `given`, or begins with it, with or without the
/// algorithm. `describe` tells several matches apart in the error.
pub(super) async fn path_by_digest<T: DeserializeOwned>(
    api: &ApiSession,
    collection: &ApiCollection<T>,
    given: &str,
    describe: fn(&WithJson<T>) -> String,
) -> Result<String, ClientError> {
    let path = collection.item(given)?;
    let is_digest = |byte: u8| byte.is_ascii_alphanumeric() || byte == b':';
    if !given.bytes().all(is_digest) {
        return Err(ClientError::Usage(format!("{given:?} is not a digest")));
    }
    if given.contains(':') && hex_digits(given).len() >= FULL_DIGEST {
        return Ok(path);
    }
    let mut items = api.client.list(collection.path, NO_FILTER).await?;
    items.retain(|item| {
        let digest = (collection.table.id)(item);
        digest.starts_with(given) || hex_digits(&digest).starts_with(given)
    });
    only_match(collection, given, describe, &items)
}

fn hex_digits(digest: &str) -> &str {
    digest.split_once(':').map_or(digest, |(_, hex)| hex)
}

/// The path of the one digest that all `matches` have. An image is listed once for each repository.
fn only_match<T>(
    collection: &ApiCollection<T>,
    given: &str,
    describe: fn(&WithJson<T>) -> String,
    matches: &[WithJson<T>],
) -> Result<String, ClientError> {
    /// Matches that the error lists.
    const MAX_LISTED: usize = 10;
    let described = |item| ((collection.table.id)(item), describe(item));
    let digests: BTreeMap<_, _> = matches.iter().map(described).collect();
    match (digests.first_key_value(), digests.len()) {
        (Some((digest, _)), 1) => collection.item(digest),
        (None, _) => Err(ClientError::Refused {
            status: StatusCode::NOT_FOUND,
            detail: format!("there is no {given} on any node that is up"),
        }),
        (_, count) => {
            let choices = digests
                .iter()
                .take(MAX_LISTED)
                .map(|(digest, description)| {
                    printable(format!("{} {description}", short_digest(digest)).trim_end())
                });
            let choices = choices.collect::<Vec<_>>().join(", ");
            Err(ClientError::Usage(format!(
                "{given} matches {count} digests; give one of them: {choices}"
            )))
        }
    }
}
