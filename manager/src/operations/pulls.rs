//! Pulls, the traffic that they saved, and what fills a node's disk.
//!
//! As with images, viewers see no private names. Sums include private content for every role.

use axum::http::StatusCode;
use darner_api::members::NodePresence;
use darner_api::page::List;
use darner_api::pulls::query::{PeriodQuery, PullFilter, PullQuery};
use darner_api::pulls::totals::{BypassList, Savings};
use darner_api::pulls::views::{DiskView, PullView};
use darner_api::pulls::waits::PodWaits;
use darner_service::clock::now_ms;

use super::Api;
use super::images::visibility_of;
use super::page::Page;
use super::problem::Problem;
use super::roles::Viewer;
use crate::membership::MemberKey;
use crate::membership::unheard::summarise;
use crate::pulls::progress::SizedPull;
use crate::users::credentials::ApiCaller;

/// Pulls of images and models, without their layers
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/pulls", tag = "pulls", params(PullQuery),
    responses((status = 200, body = List<PullView>))))]
pub async fn list(api: &Api, caller: Viewer, query: PullQuery) -> Result<List<PullView>, Problem> {
    let limit = checked_limit(query.limit)?;
    let filter = query.filter(now_ms()).map_err(Problem::bad_request)?;
    let found = api
        .pulls
        .list(visibility_of(&caller), &filter, limit + 1)
        .await?;
    Ok(List::of(found, limit, |pull| filter.cursor(&pull.record)))
}

/// The pulls that the caller may see, with their layers and sizes.
pub async fn sized(
    api: &Api,
    caller: &ApiCaller,
    filter: &PullFilter,
    limit: usize,
) -> Result<Vec<SizedPull>, Problem> {
    let found = api
        .pulls
        .list_as(visibility_of(caller), filter, limit, std::convert::identity)
        .await?;
    Ok(api.images.with_state(|catalog| {
        found
            .into_iter()
            .map(|it| SizedPull::new(it, catalog))
            .collect()
    }))
}

/// A pull, with the timeline of its layers
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/pulls/{id}", tag = "pulls",
    params(("id" = String, Path, description = "The pull's id, as in the node's log")),
    responses((status = 200, body = PullView))))]
pub async fn show(api: &Api, caller: Viewer, id: String) -> Result<PullView, Problem> {
    let not_found = || Problem::no_such("record of the pull", &id);
    let wanted = id.to_lowercase().parse().map_err(|_| not_found())?;
    let found = api.pulls.get(visibility_of(&caller), wanted).await?;
    found.ok_or_else(not_found)
}

/// Pulls that bypassed the mirror, by registry, with the setting that would mirror them
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/bypasses", tag = "pulls", params(PeriodQuery),
    responses((status = 200, body = BypassList))))]
pub async fn bypasses(api: &Api, _: Viewer, query: PeriodQuery) -> Result<BypassList, Problem> {
    let limit = checked_limit(query.limit)?;
    let period = query.period(now_ms()).map_err(Problem::bad_request)?;
    let mut bypasses = api.pulls.bypasses(period, limit).await?;
    bypasses.summary += &uncounted_nodes(api).await?;
    Ok(bypasses)
}

/// The traffic that was saved in a period, and the images that saved most
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/savings", tag = "pulls", params(PeriodQuery),
    responses((status = 200, body = Savings))))]
pub async fn savings(api: &Api, caller: Viewer, query: PeriodQuery) -> Result<Savings, Problem> {
    let limit = checked_limit(query.limit)?;
    let period = query.period(now_ms()).map_err(Problem::bad_request)?;
    let mut savings = api
        .pulls
        .savings(visibility_of(&caller), period, limit)
        .await?;
    savings.summary += &api.pulls.bypasses(period, limit).await?.note_for_savings();
    savings.summary += &uncounted_nodes(api).await?;
    Ok(savings)
}

/// How long pods waited for images in a period, and the images with the longest waits
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/pod-waits", tag = "pulls", params(PeriodQuery),
    responses((status = 200, body = PodWaits))))]
pub async fn pod_waits(api: &Api, caller: Viewer, query: PeriodQuery) -> Result<PodWaits, Problem> {
    let limit = checked_limit(query.limit)?;
    let period = query.period(now_ms()).map_err(Problem::bad_request)?;
    let waits = api
        .pulls
        .waits(visibility_of(&caller), period, limit)
        .await?;
    let starved = api.counters.with_state(super::health::starved_unpacking);
    Ok(waits.with_starved_nodes(starved))
}

/// A sentence on the nodes that sums leave out, if any. Without a seed's reads, everything would look saved.
async fn uncounted_nodes(api: &Api) -> Result<String, Problem> {
    let up: Vec<_> = api.members.with_state(|members| {
        let up = members
            .nodes()
            .filter(|(_, presence)| *presence == NodePresence::Up);
        up.map(|(record, _)| MemberKey::of(&record.host)).collect()
    });
    let silent = api.pulls.silent(up).await?;
    let silent = silent.iter().map(|key| ("starting", key.id.as_str()));
    Ok(summarise(silent).map_or(String::new(), |nodes| {
        format!(" Nodes not counted: {nodes}.")
    }))
}

/// The largest images, models and files on a node's disk
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/nodes/{id}/disk", tag = "pulls",
    params(("id" = String, Path, description = "The id of a mirror or seed")),
    responses((status = 200, body = DiskView))))]
pub async fn disk(api: &Api, caller: Viewer, id: String) -> Result<DiskView, Problem> {
    let not_found = || {
        let why = format!(
            "no node {id} has reported its disk; check the id, and that the node runs this version"
        );
        Problem::new(StatusCode::NOT_FOUND, why)
    };
    let node = id.parse().map_err(|_| not_found())?;
    let found = api.pulls.disk(visibility_of(&caller), &node).await?;
    found.ok_or_else(not_found)
}

fn checked_limit(limit: Option<usize>) -> Result<usize, Problem> {
    Page { limit, after: None }.limit()
}
