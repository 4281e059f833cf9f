//! Removals: images and single contents that every node has to delete, and their progress.

use axum::response::Response;
use darner_api::images::ShownRemoval;
use darner_api::page::List;
use darner_proto::digest::Digest;
use darner_proto::id::TaskId;
use darner_proto_reports::imports::{ImportSelector, some_names};

use super::Api;
use super::images::{visibility_of, wait_for_reports};
use super::live::LiveState;
use super::page::Page;
use super::problem::Problem;
use super::roles::Operator;
use crate::images::CatalogImageView;
use crate::removals::{RemovalError, RemovalProgress, RemovalRequest, RequestedRemoval};
use crate::users::credentials::ApiCaller;

/// The name of a content that is removed by its key.
const LAYER_OR_FILE: &str = "a layer or a file";
/// How many of the nodes that are not done are named.
const MAX_WAITING: usize = 100;

/// Remove an image from every node
///
/// Each node removes the manifest and the blobs that no other image needs, and forgets the tags
/// that led to it, so that the registry is asked again. A node that is away does so if it returns
/// within a week. Images that are pulled after this request stay.
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/images/{digest}", tag = "images",
    params(("digest" = String, Path, description = "The digest of the image's manifest, or of an index to remove all its images")),
    responses((status = 202, body = ShownRemoval))))]
pub async fn remove(api: &Api, caller: Operator, digest: String) -> Result<ShownRemoval, Problem> {
    let absent = || Problem::no_such("image", &digest);
    let key: Digest = digest.parse().map_err(|_| absent())?;
    let visibility = visibility_of(&caller);
    let find = || {
        api.images.with_state(|catalog| {
            // For images with several platforms, clients show the digest of the index.
            let listed = || catalog.of_index(visibility, &key).into_iter().next();
            catalog.image(visibility, &key).or_else(listed)
        })
    };
    if find().is_none() {
        wait_for_reports(api).await?;
    }
    let name = name(&find().ok_or_else(absent)?);
    // The caller may mean a cached image with the same digest, and an import cannot be fetched
    // again.
    let imported = some_names(
        api.imports
            .lists()
            .confirmed()
            .selected(&ImportSelector::Manifest(key)),
    );
    if !imported.is_empty() {
        return Err(Problem::conflict(format!(
            "this image is imported as {imported}, and may have no other copy; remove an import by its name: darner images rm NAME"
        )));
    }
    create_removal(api, &caller, &RemovalRequest { key, name }).await
}

/// Remove a task's content, a layer or a file, from every node
///
/// The content is removed even if an image needs it: it is downloaded again on the next pull.
/// Running downloads, and content that arrives after this request, stay.
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/tasks/{id}", tag = "tasks",
    params(("id" = String, Path, description = "The task's id: the digest of a layer, or the key of a file")),
    responses((status = 202, body = ShownRemoval))))]
pub(crate) async fn remove_content(
    api: &Api,
    caller: Operator,
    id: String,
) -> Result<ShownRemoval, Problem> {
    let key: TaskId = id.parse().map_err(|_| Problem::no_such("task", &id))?;
    // The manager does not know every content, so an unknown one is accepted; every node then
    // reports it as removed.
    let name = LAYER_OR_FILE.to_owned();
    create_removal(api, &caller, &RemovalRequest { key, name }).await
}

async fn create_removal(
    api: &Api,
    caller: &ApiCaller,
    wanted: &RemovalRequest,
) -> Result<ShownRemoval, Problem> {
    let removal = api.removals.create(wanted, &caller.actor()).await?;
    let found = api.removals.get(removal.number);
    let (removal, progress) = found.unwrap_or((removal, RemovalProgress::default()));
    Ok(to_response(&removal, &progress))
}

fn name(image: &CatalogImageView) -> String {
    let name = image.names.first().map(|name| match name.tags.first() {
        Some(tag) => format!("{}:{tag}", name.repository),
        None => name.repository.to_string(),
    });
    name.unwrap_or_default()
}

/// The removals of the last week, latest first
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/removals", tag = "images", params(Page),
    responses((status = 200, body = List<ShownRemoval>))))]
pub async fn list(api: &Api, _: Operator, page: Page) -> Result<List<ShownRemoval>, Problem> {
    let limit = page.limit()?;
    let before = page.after.as_deref().map(str::parse::<u64>).transpose();
    let before =
        before.map_err(|_| Problem::bad_request("after: is not a `next` value of this list"))?;
    let active = api.removals.active().into_iter();
    let found = active.filter(|(removal, _)| before.is_none_or(|before| removal.number < before));
    let found = found.map(|(removal, progress)| to_response(&removal, &progress));
    let found = found.take(limit + 1).collect();
    Ok(List::of(found, limit, |one| one.number.to_string()))
}

/// A removal and its progress
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/removals/{number}", tag = "images",
    params(("number" = String, Path, description = "The removal's number")),
    responses((status = 200, body = ShownRemoval))))]
pub async fn show(api: &Api, _: Operator, number: String) -> Result<ShownRemoval, Problem> {
    find_removal(api, &number)
}

/// A removal, sent again whenever it changes, until its `nodes` are done
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/removals/{number}/events", tag = "images",
    params(("number" = String, Path, description = "The removal's number")),
    responses((status = 200, content_type = "text/event-stream", body = String,
            description = "events `removal`, each with a ShownRemoval, and `end` when all nodes are done; reconnect if it breaks off"))))]
pub(crate) async fn events(api: &Api, _: Operator, number: String) -> Result<Response, Problem> {
    let streams = &api.streams;
    let api = api.clone();
    let follow = move || {
        let state = find_removal(&api, &number).map(|removal| {
            let mut now = LiveState::json("removal", &removal);
            now.ended = removal.done == removal.nodes;
            now
        });
        std::future::ready(state)
    };
    streams.follow(follow).await
}

fn find_removal(api: &Api, number: &str) -> Result<ShownRemoval, Problem> {
    let absent = || Problem::no_such("removal", number);
    let wanted: u64 = number.parse().map_err(|_| absent())?;
    let (removal, progress) = api.removals.get(wanted).ok_or_else(absent)?;
    Ok(to_response(&removal, &progress))
}

fn to_response(removal: &RequestedRemoval, progress: &RemovalProgress) -> ShownRemoval {
    ShownRemoval {
        number: removal.number,
        digest: removal.key.to_string(),
        name: removal.name.clone(),
        by: removal.actor.clone(),
        asked_ms: removal.asked_ms,
        cluster_nodes: progress.cluster_nodes,
        nodes: progress.done + progress.waiting.len(),
        unconfirmed: progress.unconfirmed.clone(),
        done: progress.done,
        waiting: progress.waiting.iter().take(MAX_WAITING).cloned().collect(),
    }
}

impl From<RemovalError> for Problem {
    fn from(error: RemovalError) -> Self {
        match error {
            RemovalError::Database(error) => error.into(),
            RemovalError::Full | RemovalError::Busy => Self::conflict(error.to_string()),
        }
    }
}
