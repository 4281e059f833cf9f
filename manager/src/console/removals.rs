//! Removals: start one from an image's page, list and follow them.

use axum::Extension;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use maud::{Markup, html};

use super::confirm;
use super::layout::{ConsoleColumn, ConsolePage, PageVisit, further, see, table};
use super::text;
use crate::api::Api;
use crate::api::body::Query;
use crate::api::page::{List, Page as Which};
use crate::api::problem::Problem;
use crate::api::removals::{self as look, ShownRemoval};
use crate::users::Role;
use crate::users::credentials::ApiCaller;

/// The button on an image's page that removes the image.
pub(super) fn asking(visit: &PageVisit, digest: &str, name: &str) -> Markup {
    let path = format!("/images/{digest}/remove");
    html! {
        @if visit.may(Role::Operator) { (confirm::danger(visit, &path, "Remove everywhere", name)) }
    }
}

pub(super) async fn remove(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Path(digest): Path<String>,
) -> Response {
    let visit = PageVisit::new(caller, "/images", &HeaderMap::new());
    match look::begin(&api, &visit.caller, &digest).await {
        Ok(shown) => see(&format!("/removals/{}", shown.number)),
        Err(problem) => visit.problem(&problem),
    }
}

pub(super) async fn list(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    headers: HeaderMap,
    which: Result<Query<Which>, Problem>,
) -> Response {
    let visit = PageVisit::new(caller, "/images", &headers);
    visit
        .list(&api, which, move |api, _, which| async move {
            let removals = look::list(State(api), which).await?.0;
            Ok(ConsolePage {
                title: "Removals".to_owned(),
                main: all(&removals),
                ..ConsolePage::default()
            })
        })
        .await
}

fn all(removals: &List<ShownRemoval>) -> Markup {
    let columns = [
        ConsoleColumn::Text("Removal"),
        ConsoleColumn::Text("Image"),
        ConsoleColumn::Number("Done by"),
        ConsoleColumn::Text("By"),
        ConsoleColumn::Number("Created"),
    ];
    let rows = removals.items.iter().map(|removal| {
        [
            html! { a href={ "/removals/" (removal.number) } { (removal.number) } },
            html! { (removal.name) br; code title=(removal.digest) { (text::short(&removal.digest)) } },
            html! { (removal.done) " of " (removal.nodes) " nodes" },
            html! { (removal.by) },
            text::time(removal.asked_ms.unsigned_abs()),
        ]
    });
    let empty = html! { "None. To remove an image from every node, open it in the " a href="/images" { "list of images" } "." };
    html! {
        (table("Removals of the last week, latest first", columns, rows, &empty))
        (further("/removals", removals.next.as_deref()))
    }
}

pub(super) async fn show(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Path(number): Path<String>,
    headers: HeaderMap,
) -> Response {
    let visit = PageVisit::new(caller, "/images", &headers);
    visit
        .live(&api, number, move |api, _, number| async move {
            let removal = look::show(State(api), Path(number)).await?.0;
            Ok(ConsolePage {
                title: format!("Removal {}", removal.number),
                main: one(&removal),
                ..ConsolePage::default()
            })
        })
        .await
}

fn one(removal: &ShownRemoval) -> Markup {
    html! {
        dl.facts {
            div { dt { "Image" } dd { (removal.name) } }
            div { dt { "Manifest" } dd { code { (removal.digest) } } }
            div { dt { "By" } dd { (removal.by) } }
            div { dt { "Created" } dd { (text::time(removal.asked_ms.unsigned_abs())) } }
            div {
                dt { "Done by" }
                dd {
                    progress max=(removal.nodes.max(1)) value=(removal.done) aria-label="Nodes that have removed it" {}
                    " " (removal.done) " of " (removal.nodes) " nodes"
                }
            }
        }
        @if !removal.waiting.is_empty() { p { "Waiting for: " (removal.waiting.join(", ")) } }
        p { "Nodes that are away do so if they return within a week." }
        p { a href="/removals" { "All removals" } }
    }
}
