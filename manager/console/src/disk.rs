//! The images, models and files that fill a node's disk.

use axum::extract::{Path, State};
use darner_api::pulls::views::{count_text, item_name};
use darner_manager::operations::page::Page;
use darner_manager::operations::{self, Api};
use darner_proto_reports::pulls::DiskItem;
use maud::html;

use super::layout::{self, BadgeTone, ConsolePage, PageResult, PageVisit};
use super::picture::Traffic;
use super::pulls::{short_name, span};
use super::search::ListQuery;
use super::table::ConsoleTable;
use super::text;

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    Path(id): Path<String>,
    listing: ListQuery<Page>,
) -> PageResult {
    let disk = operations::pulls::disk(&api, visit.authorized()?, id).await?;
    let usage = disk.usage;
    let name = |item: &DiskItem| item_name(&item.name, item.digest);
    let table = ConsoleTable::<DiskItem>::new("The largest items")
        .column(
            "Name",
            |it| html! { span title=(name(it)) { (text::breakable(short_name(&name(it)))) } },
        )
        .sorted(name)
        .text("Kind", |it| it.kind.as_str())
        .column("Share", |it| {
            span(disk.total_bytes, 0, it.size_bytes, Some(Traffic::Store))
        })
        .bytes("Size", |it| it.size_bytes)
        .bytes("Unique", |it| it.unique_bytes)
        .time("Last used", |it| it.last_used_ms);
    let items = listing.page(&table, usage.items)?;
    let kinds = [
        ("Images", usage.image_bytes),
        ("Models", usage.model_bytes),
        ("Files", usage.file_bytes),
        ("Other layers", usage.layer_bytes),
    ];
    Ok(visit.page(&ConsolePage {
        title: format!("Disk of {}", disk.node),
        actions: layout::secondary_action(&format!("/nodes/{}", disk.node), "Show the node"),
        main: html! {
            (layout::answer(BadgeTone::Calm, &disk.summary))
            (layout::figures(kinds.map(|(name, bytes)| (name, text::bytes(bytes), String::new()))))
            (listing.draw(&table, &items, &html! { "None." }))
            p.note {
                @if usage.left_off > 0 { "And " (count_text(usage.left_off, "smaller or private item")) ". " }
                "Removing an item frees its unique bytes. Reported " (text::time(disk.reported_ms)) "."
            }
        },
        ..ConsolePage::default()
    }))
}
