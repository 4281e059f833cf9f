//! Images, and which nodes hold them.
//!
//! Viewers see only public images. Private ones, from repositories that need a login, are shown to
//! operators and administrators; for others they do not exist.
//!
//! After a restart of the manager or of a node, the catalog lacks that node's images for some
//! seconds. A script would take that for the truth, so a request waits for the reports, and fails
//! with 503 if they do not come.

use std::time::Duration;

use darner_api::images::{ImageBlob, ImageHolder, ImageName, ImageQuery, ImageSummary, ShownImage};
use darner_api::page::List;
use darner_api::users::UserRole;
use darner_proto::digest::Digest;
use darner_proto::id::HostId;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::health::NodeCount;
use super::page::Page;
use super::problem::Problem;
use super::roles::Viewer;
use super::{Api, MAX_WAIT};
use crate::images::catalog::Catalog;
use crate::images::{
    CatalogHolderView, CatalogImageView, DigestPrefix, ImageCursor, ImageFilter, ImageRow,
    Visibility,
};
use crate::membership::MemberKey;
use crate::membership::unheard::summarise;
use crate::sort;
use crate::users::credentials::ApiCaller;

/// Maximum length of a name to filter by.
pub(super) const MAX_NAME: usize = 512;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A list of images.
#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ImageList {
    /// The images by name.
    pub items: Vec<ImageSummary>,
    /// The value of `after` for the following page; null on the last.
    pub next: Option<String>,
    /// Nodes that have reported their images to this manager.
    pub(crate) reporting: usize,
    /// Images that nodes left out of their reports because they hold too many.
    pub left_off: u64,
}

/// The nodes whose first lists of images are due, sorted.
pub fn unreported(api: &Api) -> Vec<MemberKey> {
    let mut nodes = api.members.with_state(|it| it.new_nodes());
    api.images
        .with_state(|catalog| nodes.retain(|it| !catalog.knows_all_of(it)));
    nodes
}

/// In a large cluster some node is always new, so nodes that arrive meanwhile do not prolong the wait.
pub(crate) async fn wait_for_reports(api: &Api) -> Result<(), Problem> {
    let deadline = Instant::now() + MAX_WAIT;
    let mut awaited = unreported(api);
    while let Some(nodes) = summarise(awaited.iter().map(|it| ("outstanding", it.id.as_str()))) {
        if Instant::now() >= deadline {
            return Err(Problem::unavailable(format!(
                "the list of images is not complete yet, because nodes are still sending their reports after a restart: {nodes}; try again shortly"
            )));
        }
        sleep(POLL_INTERVAL).await;
        let still = unreported(api);
        awaited.retain(|it| still.binary_search(it).is_ok());
    }
    Ok(())
}

/// Images that nodes hold
///
/// After a restart, the first page waits until the nodes have reported their images, or fails with 503.
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/images", tag = "images", params(ImageQuery),
    responses((status = 200, body = ImageList))))]
pub async fn list(api: &Api, caller: Viewer, query: ImageQuery) -> Result<ImageList, Problem> {
    if parse_query(query.clone())?.0.after.is_none() {
        wait_for_reports(api).await?;
    }
    list_reported(api, caller, query)
}

/// The images that nodes have reported so far.
pub fn list_reported(api: &Api, caller: Viewer, query: ImageQuery) -> Result<ImageList, Problem> {
    let (page, filter) = parse_query(query)?;
    let limit = page.limit()?;
    let after = page
        .after
        .as_deref()
        .map(str::parse::<ImageCursor>)
        .transpose();
    let after =
        after.map_err(|()| Problem::bad_request("after: is not a `next` value of this list"))?;
    let visibility = visibility_of(&caller);
    let nodes = api.members.with_state(NodeCount::new);
    let list = api.images.with_state(|catalog| {
        let rows = catalog.list(visibility, &filter, after.as_ref(), limit + 1);
        let List { items, next } = List::of(rows, limit, |row| row.at.to_string());
        ImageList {
            items: items.iter().map(|row| image_summary(row, &nodes)).collect(),
            next,
            reporting: catalog.nodes(),
            left_off: catalog.left_off(),
        }
    });
    Ok(list)
}

/// An image with its layers, and how many nodes hold each
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/images/{digest}", tag = "images",
    params(("digest" = String, Path, description = "The digest of the image's manifest, or of an index of which nodes hold a single image")),
    responses((status = 200, body = ShownImage))))]
pub async fn show(api: &Api, caller: Viewer, digest: String) -> Result<ShownImage, Problem> {
    let not_found = || Problem::no_such("image", &digest);
    let wanted: Digest = digest.parse().map_err(|_| not_found())?;
    let visibility = visibility_of(&caller);
    wait_for_reports(api).await?;
    let image = api
        .images
        .with_state(|catalog| find(catalog, visibility, &wanted));
    Ok(ShownImage::from(image?))
}

/// The nodes that hold at least a part of an image
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/images/{digest}/nodes", tag = "images",
    params(("digest" = String, Path, description = "The digest of the image's manifest, or of an index of which nodes hold a single image"), Page),
    responses((status = 200, body = List<ImageHolder>))))]
pub async fn nodes(
    api: &Api,
    caller: Viewer,
    digest: String,
    page: Page,
) -> Result<List<ImageHolder>, Problem> {
    let not_found = || Problem::no_such("image", &digest);
    let wanted: Digest = digest.parse().map_err(|_| not_found())?;
    let (limit, visibility) = (page.limit()?, visibility_of(&caller));
    wait_for_reports(api).await?;
    let found = api.images.with_state(|catalog| {
        let image = find(catalog, visibility, &wanted)?;
        let holders = catalog.holders(visibility, &image.digest);
        Ok::<_, Problem>((image, holders))
    });
    let (image, mut holders) = found?;
    sort::by_key(&mut holders, sort_key);
    let after = page.after();
    let rest = holders
        .into_iter()
        .filter(|one| after.is_empty() || sort_key(one).as_str() > after);
    let rest = rest.take(limit + 1).collect();
    let List { items, next } = List::of(rest, limit, sort_key);
    let items = items
        .iter()
        .map(|one| describe_holder(one, &image))
        .collect();
    Ok(List { items, next })
}

/// Finds an image by its digest, or by that of an index, which is what clients show, if nodes hold
/// only one image of it.
fn find(
    catalog: &Catalog,
    visibility: Visibility,
    digest: &Digest,
) -> Result<CatalogImageView, Problem> {
    if let Some(image) = catalog.image(visibility, digest) {
        return Ok(image);
    }
    let mut listed = catalog.of_index(visibility, digest);
    match listed.len() {
        0 => Err(Problem::no_such("image", &digest.to_string())),
        1 => Ok(listed.remove(0)),
        _ => {
            let listed = listed.iter();
            let listed = listed.map(|image| format!("{} ({})", image.digest, image.platform));
            let listed = listed.collect::<Vec<_>>().join(", ");
            let why = format!(
                "{digest} is an index of which nodes hold several images; ask for one of them: {listed}"
            );
            Err(Problem::conflict(why))
        }
    }
}

/// A sort key with the role: a seed and a mirror may have the same id.
fn sort_key(holder: &CatalogHolderView) -> String {
    let role = if holder.seed { "seed" } else { "mirror" };
    format!("{}:{role}", holder.node)
}

fn describe_holder(holder: &CatalogHolderView, image: &CatalogImageView) -> ImageHolder {
    let sizes = image.blobs.iter().map(|blob| blob.blob.size);
    let held = sizes.zip(&holder.blob_mask).filter(|(_, held)| **held);
    ImageHolder {
        node: holder.node.to_string(),
        seed: holder.seed,
        complete: holder.is_complete(),
        held_bytes: held.map(|(size, _)| size).fold(0, u64::saturating_add),
        blobs: holder.blob_mask.clone(),
    }
}

/// Private images are shown only to operators and administrators.
pub fn visibility_of(caller: &ApiCaller) -> Visibility {
    if caller.role >= UserRole::Operator {
        Visibility::All
    } else {
        Visibility::Public
    }
}

/// Splits `repository:tag@digest`, which clients show for a container. The digest decides, as the
/// tag may have moved.
fn split_digest(name: String) -> (String, Option<DigestPrefix>) {
    // Digits without an algorithm are a model's commit.
    let parts = name
        .rsplit_once('@')
        .filter(|(_, digest)| digest.contains(':'));
    let Some((before, Some(digest))) =
        parts.map(|(name, digest)| (name, DigestPrefix::parse(digest)))
    else {
        return (name, None);
    };
    let repository = match before.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => before,
    };
    (repository.to_owned(), Some(digest))
}

fn image_summary(row: &ImageRow, nodes: &NodeCount) -> ImageSummary {
    let facts = row.facts.as_deref();
    let blobs = facts.map(|facts| &facts.blobs);
    let size = blobs.map(|blobs| blobs.iter().map(|blob| blob.size));
    ImageSummary {
        repository: row.repository().to_string(),
        tags: row.tags.clone(),
        digest: row.digest().to_string(),
        private: row.private(),
        platform: platform(facts.map_or("", |facts| &facts.platform)),
        size_bytes: size.map(|sizes| sizes.fold(0, u64::saturating_add)),
        layers: blobs.map(|blobs| blobs.iter().filter(|blob| !blob.config).count()),
        nodes: row.nodes,
        complete_nodes: row.complete,
        cluster_nodes: nodes.all(),
        nodes_elsewhere: nodes.elsewhere,
        complete_seeds: row.complete_seeds,
        cluster_seeds: nodes.seeds,
    }
}

impl From<CatalogImageView> for ShownImage {
    fn from(image: CatalogImageView) -> Self {
        let sizes = image.blobs.iter().map(|blob| blob.blob.size);
        let held = image.blobs.iter().map(|blob| {
            let nodes = u64::try_from(blob.nodes).unwrap_or(u64::MAX);
            blob.blob.size.saturating_mul(nodes)
        });
        Self {
            digest: image.digest.to_string(),
            platform: platform(&image.platform),
            size_bytes: sizes.fold(0, u64::saturating_add),
            held_bytes: held.fold(0, u64::saturating_add),
            nodes: image.nodes,
            complete_nodes: image.complete,
            names: image
                .names
                .into_iter()
                .map(|name| ImageName {
                    repository: name.repository.to_string(),
                    tags: name.tags,
                    private: name.private,
                })
                .collect(),
            blobs: image
                .blobs
                .iter()
                .map(|blob| ImageBlob {
                    digest: blob.blob.digest.to_string(),
                    size_bytes: blob.blob.size,
                    config: blob.blob.config,
                    nodes: blob.nodes,
                })
                .collect(),
        }
    }
}

fn platform(written: &str) -> Option<String> {
    (!written.is_empty()).then(|| written.to_owned())
}

fn parse_query(query: ImageQuery) -> Result<(Page, ImageFilter), Problem> {
    let bad = |what: &str, error: darner_proto::invalid::Invalid| {
        Problem::bad_request(format!("{what}: {error}"))
    };
    if query
        .name
        .as_ref()
        .is_some_and(|name| name.len() > MAX_NAME)
    {
        return Err(Problem::bad_request(format!(
            "name: is longer than {MAX_NAME} bytes"
        )));
    }
    let digest = query.digest.as_deref().map(|text| {
        DigestPrefix::parse(text)
            .ok_or("digest: is neither a digest nor its first six or more digits")
    });
    let digest = digest.transpose().map_err(Problem::bad_request)?;
    let node = query.node.as_deref().map(str::parse::<HostId>);
    let (name, split_digest) = query.name.map(split_digest).unzip();
    let filter = ImageFilter {
        name,
        prefixes: digest.into_iter().chain(split_digest.flatten()).collect(),
        node: node.transpose().map_err(|error| bad("node", error))?,
        ..ImageFilter::default()
    };
    let page = Page {
        limit: query.limit,
        after: query.after,
    };
    Ok((page, filter))
}
