//! Removals: start one from an image's page, list and follow them.

use axum::extract::{Path, State};
use darner_api::images::ShownRemoval;
use darner_manager::operations::page::Page as PageQuery;
use darner_manager::operations::{self, Api};
use maud::{Html, html};

use super::confirm;
use super::layout::{ConsolePage, PageResult, PageVisit, see_other, unconfirmed};
use super::search::ListQuery;
use super::table::ConsoleTable;
use super::text;

/// The button on an image's page that removes the image.
pub(super) fn remove_button(visit: &PageVisit, digest: &str, name: &str) -> Html {
    let path = format!("/images/{digest}/remove");
    html! {
        @if visit.may(operations::removals::remove) { (confirm::confirm_button(visit, &path, "Remove everywhere", name)) }
    }
}

pub(super) async fn remove(
    State(api): State<Api>,
    visit: PageVisit,
    Path(digest): Path<String>,
) -> PageResult {
    let removal = operations::removals::remove(&api, visit.authorized()?, digest).await?;
    Ok(see_other(&format!("/removals/{}", removal.number)))
}

pub(super) async fn list(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<PageQuery>,
) -> PageResult {
    visit
        .search(&api, listing, move |api, visit, listing| async move {
            let read = |query| async {
                operations::removals::list(&api, visit.authorized()?, query).await
            };
            let table = removal_table();
            let removals = listing.load(&table, read).await?;
            let empty = html! { "None. To remove an image from every node, open it in the " a href="/images" { "list of images" } "." };
            Ok(ConsolePage {
                title: "Removals".to_owned(),
                main: listing.draw(&table, &removals, &empty),
                ..ConsolePage::default()
            })
        })
        .await
}

fn removal_table() -> ConsoleTable<'static, ShownRemoval> {
    ConsoleTable::<ShownRemoval>::new("Removals of the last week")
        .column("Removal", |it| html! { a href={ "/removals/" (it.number) } { (it.number) } })
        .sorted(|it| it.number)
        .column("Image", |it| html! { (it.name) br; (text::digest(&it.digest)) })
        .sorted(|it| it.name.clone())
        .number("Done by", |it| html! { (it.done) " of " (it.cluster_nodes) " mirrors and seeds" (unconfirmed(it.unconfirmed.as_deref())) })
        .sorted(|it| it.done)
        .text("By", |it| &it.by)
        .time("Created", |it| it.asked_ms.unsigned_abs())
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    Path(number): Path<String>,
) -> PageResult {
    visit
        .live(&api, number, move |api, visit, number| async move {
            let removal = operations::removals::show(&api, visit.authorized()?, number).await?;
            Ok(ConsolePage {
                title: format!("Removal {}", removal.number),
                main: removal_details(&removal),
                ..ConsolePage::default()
            })
        })
        .await
}

fn removal_details(removal: &ShownRemoval) -> Html {
    html! {
        dl.facts {
            div { dt { "Image" } dd { (removal.name) } }
            div { dt { "Manifest" } dd { code { (removal.digest) } } }
            div { dt { "By" } dd { (removal.by) } }
            div { dt { "Created" } dd { (text::time(removal.asked_ms.unsigned_abs())) } }
            div {
                dt { "Done by" }
                dd {
                    progress max=(removal.cluster_nodes.max(1)) value=(removal.done) aria-label="Nodes that have removed it" {}
                    " " (removal.done) " of " (removal.cluster_nodes) " mirrors and seeds"
                }
            }
        }
        @if !removal.waiting.is_empty() { p { "Waiting for: " (removal.waiting.join(", ")) } }
        (unconfirmed(removal.unconfirmed.as_deref()))
        p { "A node that is away or down removes the image if it returns within a week." }
        p { a href="/removals" { "All removals" } }
    }
}
