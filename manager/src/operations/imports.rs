//! Imported images. An import decides what a tag resolves to on every node, so only administrators
//! make one.

use axum::body::{Body, to_bytes};
use axum::http::StatusCode;
use darner_api::imports::{AdditionQuery, ImportQuery, RecoveryQuery};
use darner_api::page::List;
use darner_proto_reports::imports::{
    ChangedImports, ImportRow, MAX_REQUEST, NewImports, RecoveredImports, TagChange,
};

use super::Api;
use super::page::Page;
use super::problem::Problem;
use super::roles::{Admin, Operator, Viewer};
use crate::imports::ImportError;
use crate::sort;

/// The imported images, by name
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/imports", tag = "images", params(Page),
    responses((status = 200, body = List<ImportRow>))))]
pub(crate) async fn list(api: &Api, _: Viewer, page: Page) -> Result<List<ImportRow>, Problem> {
    let limit = page.limit()?;
    let cursor = |row: &ImportRow| format!("{} {}", row.name, row.digest);
    let mut rows = api.imports.rows();
    rows.retain(|row| Some(cursor(row)) > page.after);
    sort::by_cached_key(&mut rows, cursor);
    rows.truncate(limit + 1);
    Ok(List::of(rows, limit, cursor))
}

/// Give names to content that a mirror has received
///
/// `darner import` sends the content, and then this request. Every client can pull these images under their names, whatever
/// the registry has. The response waits up to ten seconds for the nodes to confirm. An import that would take a platform from a
/// tag is refused.
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/imports", tag = "images", params(AdditionQuery), request_body = NewImports,
    responses((status = 200, body = ChangedImports))))]
pub(crate) async fn add(
    api: &Api,
    caller: Admin,
    query: AdditionQuery,
    body: Body,
) -> Result<ChangedImports, Problem> {
    let json = to_bytes(body, MAX_REQUEST).await.map_err(|_| {
        let why = format!("the request is longer than {} MiB", MAX_REQUEST >> 20);
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, why)
    })?;
    let NewImports { images } =
        serde_json::from_slice(&json).map_err(|error| Problem::bad_request(error.to_string()))?;
    let tags = match query.replace {
        Some(true) => TagChange::Replace,
        Some(false) | None => TagChange::KeepPlatforms,
    };
    Ok(api.imports.add(images, tags, &caller.actor()).await?)
}

/// Recover the imports and removals that only nodes know
///
/// A manager that was restored from a backup, or is new, lacks them. It takes those for which a seed or two mirrors vouch.
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/imports/recover", tag = "images", params(RecoveryQuery),
    responses((status = 200, body = RecoveredImports))))]
pub(crate) async fn recover(
    api: &Api,
    caller: Admin,
    query: RecoveryQuery,
) -> Result<RecoveredImports, Problem> {
    let with_unverified = query.unverified == Some(true);
    if query.dry_run == Some(true) {
        return Ok(api.imports.recoverable(with_unverified).0);
    }
    Ok(api
        .imports
        .recover(with_unverified, &caller.actor())
        .await?)
}

/// Remove imported images
///
/// Each node forgets their names, and removes the content that no other image needs.
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/imports", tag = "images", params(ImportQuery),
    responses((status = 200, body = ChangedImports))))]
pub(crate) async fn remove(
    api: &Api,
    caller: Operator,
    ImportQuery { image }: ImportQuery,
) -> Result<ChangedImports, Problem> {
    let selector = image.parse().map_err(ImportError::Invalid)?;
    Ok(api.imports.remove(&selector, &caller.actor()).await?)
}

impl From<ImportError> for Problem {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::Database(error) => error.into(),
            ImportError::Invalid(invalid) => Self::bad_request(invalid.to_string()),
        }
    }
}
