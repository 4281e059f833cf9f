//! The search field in the header: finds names, digests and ids in the forms in which pages print
//! them.

use std::cmp::Reverse;

use axum::extract::State;
use axum::response::Response;
use darner_api::images::{ImageQuery, ImageSummary};
use darner_api::pulls::query::{PullFilter, PullQuery};
use darner_api::tasks::{TaskList, TaskQuery};
use darner_manager::api::extract::Query;
use darner_manager::images::DigestPrefix;
use darner_manager::operations::page::Page;
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use darner_manager::pulls::progress::SizedPull;
use darner_manager::pulls::traffic_rows::FILE_HOSTS;
use darner_manager::sort;
use darner_proto::digest::Digest;
use darner_proto_reports::pulls::PullId;
use maud::{Html, html};
use serde::Deserialize;

use super::layout::{ConsolePage, PageResult, PageVisit, see_other};
use super::search::link;
use super::table::ConsoleTable;
use super::{images, pulls, tasks, text};

/// Results of each kind.
const RESULTS: usize = 10;
/// Fewer digits would find pulls by chance.
const MIN_ID_DIGITS: usize = 6;

#[derive(Debug, Deserialize)]
pub(super) struct FindQuery {
    #[serde(default)]
    q: String,
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    Query(query): Query<FindQuery>,
) -> PageResult {
    find(&api, &visit, first_word(&query.q)).await
}

async fn find(api: &Api, visit: &PageVisit, wanted: &str) -> Result<Response, Problem> {
    if let Ok(pull) = operations::pulls::show(api, visit.authorized()?, wanted.to_owned()).await {
        return Ok(see_other(&format!("/pulls/{}", pull.record.id)));
    }
    if let Ok(shown) = operations::jobs::show(api, visit.authorized()?, wanted.to_lowercase()).await
    {
        return Ok(see_other(&format!("/jobs/{}", shown.job.id)));
    }
    Ok(visit.page(&page(api, visit, wanted).await?))
}

/// A copied cell may have more tags or a remark after its name, as in `app:1, latest (private)`.
fn first_word(typed: &str) -> &str {
    let mut words = typed.split(|it: char| it == ',' || it.is_whitespace() || it.is_control());
    words.find(|word| !word.is_empty()).unwrap_or_default()
}

async fn page(api: &Api, visit: &PageVisit, wanted: &str) -> Result<ConsolePage, Problem> {
    let mut page = ConsolePage {
        title: "Search".to_owned(),
        main: html! { p { "Type a part of a name, the first six or more digits of a digest, or the id of a pull or a job." } },
        ..ConsolePage::default()
    };
    if wanted.is_empty() {
        return Ok(page);
    }
    let named = named_rows(api, visit, wanted).await?;
    let images = matching_images(api, visit, wanted)?;
    let running = matching_tasks(api, visit, wanted).await?;
    let pulled = matching_pulls(api, visit, wanted).await?;
    let name_table = ConsoleTable::<(Html, &str)>::new("Names")
        .column("Name", |(link, _)| link.clone())
        .text("Kind", |(_, kind)| kind);
    let image_table = ConsoleTable::<ImageSummary>::new("Images")
        .column("Image", |it| html! { a href={ "/images/" (it.digest) } { (text::breakable(&images::display_name(&it.repository, &it.tags))) } })
        .text("Platform", |it| it.platform.as_deref().unwrap_or("–"))
        .column("Digest", |it| text::digest(&it.digest));
    page.title = format!("Search for {}", pulls::short_name(wanted));
    page.main = html! {
        @if named.is_empty() && images.is_empty() && running.is_none() && pulled.is_empty() { p { "Nothing matches." } (page.main) }
        @if !named.is_empty() { (name_table.draw(&named, &html! {})) }
        @if !images.is_empty() { (image_table.draw(&images, &html! {})) }
        @if let Some(running) = &running { (tasks::task_table().draw(&running.items, &html! {})) }
        @if !pulled.is_empty() { (pulls::pull_table("Recent pulls", &pulled, &html! {}, None)) }
        p.more {
            a href=(link("/images", if DigestPrefix::parse(wanted).is_some() { "digest" } else { "name" }, wanted)) { "All matching images" }
            a href={ (link("/pulls", "name", wanted)) "&checks=true" } { "All matching pulls and checks of tags" }
        }
    };
    Ok(page)
}

/// The nodes, registries, clusters, pins, schedules and webhooks with `wanted` in their name.
async fn named_rows(
    api: &Api,
    visit: &PageVisit,
    wanted: &str,
) -> Result<Vec<(Html, &'static str)>, Problem> {
    let all = Page::default;
    let nodes = api.members.with_state(|members| {
        members
            .nodes()
            .map(|(it, _)| it.host.id.to_string())
            .collect()
    });
    let registries = operations::overview::upstreams(api, visit.authorized()?)
        .await?
        .items;
    let registries = registries.into_iter().map(|it| it.registry);
    let clusters = operations::clusters::list(api, visit.authorized()?, all())
        .await?
        .items;
    let pins = operations::pins::list(api, visit.authorized()?, all())
        .await?
        .items;
    let schedules = operations::schedules::list(api, visit.authorized()?, all())
        .await?
        .items;
    let hooks = operations::webhooks::list(api, visit.authorized()?, all())
        .await?
        .items;
    let kinds: [(&str, &str, Vec<String>); 6] = [
        ("node", "/nodes/{}", nodes),
        (
            "registry",
            "/upstreams",
            registries.filter(|it| it != FILE_HOSTS).collect(),
        ),
        (
            "cluster",
            "/clusters/{}",
            clusters.into_iter().map(|it| it.name).collect(),
        ),
        ("pin", "/pins", pins.into_iter().map(|it| it.name).collect()),
        (
            "schedule",
            "/schedules",
            schedules.into_iter().map(|it| it.name).collect(),
        ),
        (
            "webhook",
            "/schedules",
            hooks.into_iter().map(|it| it.name).collect(),
        ),
    ];
    let mut rows = Vec::new();
    for (kind, path, mut names) in kinds {
        names.retain(|name| name.to_lowercase().contains(&wanted.to_lowercase()));
        sort::by_key(&mut names, |name| name != wanted);
        for name in names.iter().take(RESULTS) {
            rows.push((html! { a href=(path.replace("{}", name)) { (name) } }, kind));
        }
    }
    Ok(rows)
}

/// The latest pulls with `wanted` in their name, on the node of that name, or with an id that
/// begins so.
async fn matching_pulls(
    api: &Api,
    visit: &PageVisit,
    wanted: &str,
) -> Result<Vec<SizedPull>, Problem> {
    let by_name = PullQuery {
        name: Some(wanted.to_owned()),
        ..PullQuery::default()
    };
    let mut found = pulls::latest(api, visit, by_name, RESULTS).await?;
    let by_node = wanted.parse().ok().map(|node| PullFilter {
        node: Some(node),
        omits_checks: true,
        ..PullFilter::default()
    });
    let by_id = ids_beginning_with(wanted).map(|ids| PullFilter {
        ids: Some(ids),
        ..PullFilter::default()
    });
    for filter in [by_node, by_id].into_iter().flatten() {
        found.extend(operations::pulls::sized(api, &visit.caller, &filter, RESULTS).await?);
    }
    sort::by_key(&mut found, |it| {
        Reverse((it.view.record.started_ms, it.view.record.id))
    });
    found.dedup_by_key(|it| it.view.record.id);
    found.truncate(RESULTS);
    Ok(found)
}

/// The first and the last id of a pull with these first digits.
fn ids_beginning_with(digits: &str) -> Option<[PullId; 2]> {
    let digits = Some(digits.to_lowercase()).filter(|it| it.len() >= MIN_ID_DIGITS)?;
    let (first, last) = (format!("{digits:0<12}"), format!("{digits:f<12}"));
    Some([first.parse().ok()?, last.parse().ok()?])
}

/// By digest and by name, since digits may be a tag too.
fn matching_images(
    api: &Api,
    visit: &PageVisit,
    wanted: &str,
) -> Result<Vec<ImageSummary>, Problem> {
    let typed = || Some(wanted.to_owned());
    let by_digest = DigestPrefix::parse(wanted).map(|_| (typed(), None));
    let mut found: Vec<ImageSummary> = Vec::new();
    for (digest, name) in by_digest.into_iter().chain([(None, typed())]) {
        let query = ImageQuery {
            limit: Some(RESULTS),
            digest,
            name,
            ..ImageQuery::default()
        };
        found.extend(operations::images::list_reported(api, visit.authorized()?, query)?.items);
    }
    sort::by(&mut found, |a, b| {
        (&a.repository, &a.digest).cmp(&(&b.repository, &b.digest))
    });
    found.dedup_by(|a, b| a.repository == b.repository && a.digest == b.digest);
    Ok(found)
}

/// The running tasks whose id starts with `wanted`; `None` if there is none.
async fn matching_tasks(
    api: &Api,
    visit: &PageVisit,
    wanted: &str,
) -> Result<Option<TaskList>, Problem> {
    let Some(prefix) = DigestPrefix::parse(wanted) else {
        return Ok(None);
    };
    let mut tasks = operations::tasks::list(api, visit.authorized()?, TaskQuery::default()).await?;
    tasks
        .items
        .retain(|task| Digest::parse_key(&task.id).is_ok_and(|id| prefix.matches(&id)));
    Ok((!tasks.items.is_empty()).then_some(tasks))
}
