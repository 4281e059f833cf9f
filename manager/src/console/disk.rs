//! The images, models and files that fill a node's disk.

use axum::extract::{Path, State};
use axum::response::Response;
use darner_api::pulls::views::{count_text, item_name};
use darner_proto::pulls::DiskItem;
use maud::html;

use super::layout::ConsoleColumn::{Number, Text};
use super::layout::{self, BadgeTone, ConsolePage, PageVisit};
use super::picture::Traffic;
use super::pulls::{short_name, span};
use super::search::{ListQuery, SortKeys};
use super::text;
use crate::operations::page::Page;
use crate::operations::problem::Problem;
use crate::operations::{self, Api};

const SORTS: SortKeys<DiskItem> = &[
    ("Name", |it| item_name(&it.name, it.digest).into()),
    ("Kind", |it| it.kind.as_str().into()),
    ("Size", |it| it.size_bytes.into()),
    ("Unique", |it| it.unique_bytes.into()),
    ("Last used", |it| it.last_used_ms.into()),
];

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    Path(id): Path<String>,
    listing: Result<ListQuery<Page>, Problem>,
) -> Response {
    visit.result(async { page(api, &visit, id, listing?).await }.await)
}

async fn page(
    api: Api,
    visit: &PageVisit,
    id: String,
    listing: ListQuery<Page>,
) -> Result<ConsolePage, Problem> {
    let disk = operations::pulls::disk(&api, visit.authorized()?, id).await?;
    let usage = disk.usage;
    let items = listing.page(SORTS, usage.items)?.items;
    let columns = [
        Text("Name"),
        Text("Kind"),
        Text("Share"),
        Number("Size"),
        Number("Unique"),
        Number("Last used"),
    ];
    let rows = items.iter().map(|item| {
        let name = item_name(&item.name, item.digest);
        [
            html! { span title=(name) { (text::breakable(short_name(&name))) } },
            html! { (item.kind.as_str()) },
            span(disk.total_bytes, 0, item.size_bytes, Some(Traffic::Store)),
            html! { (text::bytes(item.size_bytes)) },
            html! { (text::bytes(item.unique_bytes)) },
            text::time(item.last_used_ms),
        ]
    });
    let kinds = [
        ("Images", usage.image_bytes),
        ("Models", usage.model_bytes),
        ("Files", usage.file_bytes),
        ("Other layers", usage.layer_bytes),
    ];
    Ok(ConsolePage {
        title: format!("Disk of {}", disk.node),
        actions: layout::secondary_action(&format!("/nodes/{}", disk.node), "Show the node"),
        main: html! {
            (layout::answer(BadgeTone::Calm, &disk.summary))
            (layout::figures(kinds.map(|(name, bytes)| (name, text::bytes(bytes), String::new()))))
            (listing.table("The largest items", columns, SORTS, rows, &html! { "None." }))
            p.note {
                @if usage.left_off > 0 { "And " (count_text(usage.left_off, "smaller or private item")) ". " }
                "Removing an item frees its unique bytes. Reported " (text::time(disk.reported_ms)) "."
            }
        },
        ..ConsolePage::default()
    })
}
