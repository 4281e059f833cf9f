//! The search field in the header: finds an image, a node or a pull.

use axum::Extension;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use darner_api::images::{ImageQuery, ImageSummary};
use darner_api::pulls::query::PullQuery;
use maud::{Markup, html};
use serde::Deserialize;

use super::layout::{ConsoleColumn, ConsolePage, PageVisit, see_other, table};
use super::search::link;
use super::{pulls, text};
use crate::api::body::Query;
use crate::api::images as api_images;
use crate::api::problem::Problem;
use crate::api::{Api, pulls as api_pulls};
use crate::users::credentials::ApiCaller;

/// Results of each kind.
const RESULTS: usize = 10;

#[derive(Debug, Deserialize)]
pub(super) struct FindQuery {
    #[serde(default)]
    q: String,
}

pub(super) async fn show(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    query: Result<Query<FindQuery>, Problem>,
) -> Response {
    let visit = PageVisit::new(caller, "", &HeaderMap::new());
    let wanted = match &query {
        Ok(Query(query)) => query.q.trim(),
        Err(problem) => return visit.problem(problem),
    };
    match api_pulls::show(
        State(api.clone()),
        visit.extension(),
        Path(wanted.to_owned()),
    )
    .await
    {
        Ok(pull) => see_other(&format!("/pulls/{}", pull.record.id)),
        Err(_) => visit.result(page(&api, &visit, wanted).await),
    }
}

async fn page(api: &Api, visit: &PageVisit, wanted: &str) -> Result<ConsolePage, Problem> {
    let mut page = ConsolePage {
        title: "Search".to_owned(),
        main: html! { p { "Type a part of the name of an image or a node, a digest, or the id of a pull." } },
        ..ConsolePage::default()
    };
    if wanted.is_empty() {
        return Ok(page);
    }
    let nodes: Vec<_> = api.members.with_state(|members| {
        let ids = members
            .nodes()
            .map(|(record, _)| record.host.id.to_string());
        ids.filter(|id| id.contains(wanted)).take(RESULTS).collect()
    });
    let (digest, name) = match wanted.parse::<darner_proto::digest::Digest>() {
        Ok(_) => (Some(wanted.to_owned()), None),
        Err(_) => (None, Some(wanted.to_owned())),
    };
    let query = ImageQuery {
        limit: Some(RESULTS),
        after: None,
        name,
        digest,
        node: None,
    };
    let images = api_images::list(State(api.clone()), visit.extension(), Query(query))
        .await?
        .0
        .items;
    let query = PullQuery {
        limit: Some(RESULTS),
        name: Some(wanted.to_owned()),
        ..PullQuery::default()
    };
    let pulled = api_pulls::list(State(api.clone()), visit.extension(), Query(query))
        .await?
        .0
        .items;
    let node_rows = nodes.iter().map(|id| {
        [
            html! { a href={ "/nodes/" (id) } { (id) } },
            html! { a href=(link("/pulls", "node", id)) { "Its pulls" } },
        ]
    });
    page.main = html! {
        @if nodes.is_empty() && images.is_empty() && pulled.is_empty() { p { "No image, node or pull matches “" (wanted) "”." } (page.main) }
        @if !nodes.is_empty() { (table("Nodes", ["Node", "Pulls"].map(ConsoleColumn::Text), node_rows, &html! {})) }
        @if !images.is_empty() { (table("Images", ["Image", "Tags", "Digest"].map(ConsoleColumn::Text), images.iter().map(image_row), &html! {})) }
        @if !pulled.is_empty() { (pulls::pull_table("Latest pulls", &pulled, &html! {}, |_| None)) }
    };
    Ok(page)
}

fn image_row(image: &ImageSummary) -> [Markup; 3] {
    [
        html! { a href={ "/images/" (image.digest) } { (text::breakable(&image.repository)) } },
        html! { (image.tags.join(", ")) },
        html! { code { (text::short(&image.digest)) } },
    ]
}
