//! The list of images, and one image: its layers and which nodes hold them.

use axum::extract::{Path, State};
use axum::response::Response;
use darner_api::images::{
    ImageHolder, ImageName, ImageQuery, ImageSummary, RolloutQuery, ShownImage,
};
use darner_api::page::List;
use darner_api::pulls::views::count_text;
use darner_proto::hub::Revision;
use maud::{Markup, html};

use super::layout::{
    ConsoleColumn, ConsolePage, PageVisit, action, next_page_link, secondary_action, table,
};
use super::picture::heat::{HeatRow, heat};
use super::search::{Filter, ListQuery, SortKeys, link};
use super::{jobs, rollout, text};
use crate::operations::page::Page as PageQuery;
use crate::operations::problem::Problem;
use crate::operations::{self, Api};

const FILTERS: &[Filter] = &[
    Filter::text("name", "Name contains", "library/debian:12"),
    Filter::text("digest", "Digest of the image or a layer", "sha256:…"),
    Filter::text("node", "On node", ""),
];

const SORTS: SortKeys<ImageSummary> = &[
    ("Image", |it| display_name(&it.repository, &it.tags).into()),
    ("Platform", |it| it.platform.as_deref().into()),
    ("Size", |it| it.size_bytes.into()),
    ("Layers", |it| it.layers.into()),
    ("Complete on", |it| it.complete_on().0.into()),
];

pub(super) async fn list(
    State(api): State<Api>,
    visit: PageVisit,
    listing: Result<ListQuery<ImageQuery>, Problem>,
) -> Response {
    visit
        .search(&api, listing, |api, visit, listing| async move {
            let read = |query| async {
                let list = operations::images::list_reported(&api, visit.authorized()?, query)?;
                Ok(List {
                    items: list.items,
                    next: list.next,
                })
            };
            let images = listing.load(SORTS, read).await?;
            let left_off = api.images.with_state(|catalog| catalog.left_off());
            let unreported = operations::images::unreported(&api).len();
                        let forecast = listing.query.name.as_ref().map_or("/outage".to_owned(), |name| link("/outage", "name", name));

            Ok(ConsolePage {
                title: "Images".to_owned(),
                actions: html! {
                                        (secondary_action("/rollout", "Check a rollout"))
                    (secondary_action(&forecast, "Forecast an outage"))

                    @if visit.may(operations::removals::list) { (secondary_action("/removals", "Removals")) }
                    @if visit.may(operations::jobs::create) { (action("/new/job", "Preheat images")) }
                },
                filters: listing.filters(FILTERS),
                main: image_table(&images, left_off, unreported, &listing),
                ..ConsolePage::default()
                        })
        })
        .await
}

fn image_table(
    images: &List<ImageSummary>,
    left_off: u64,
    unreported: usize,
    listing: &ListQuery<ImageQuery>,
) -> Markup {
    let columns = [
        ConsoleColumn::Text("Image"),
        ConsoleColumn::Text("Platform"),
        ConsoleColumn::Number("Size"),
        ConsoleColumn::Number("Layers"),
        ConsoleColumn::Number("Complete on"),
        ConsoleColumn::Text("Digest"),
    ];
    let empty = if unreported > 0 {
        html! { "No image has been reported so far." }
    } else if listing.is_filtered() {
        html! { "No image matches these filters. " a href="/images" { "Show all" } }
    } else {
        html! { "No node holds an image yet. Pull one through a mirror, or " a href="/new/job" { "preheat one" } "." }
    };
    html! {
        @if unreported > 0 {
            p { "The list is not complete yet: it lacks the reports of " (count_text(unreported as u64, "node")) "." }
        }
        @if left_off > 0 {
            p { (left_off) " images are not listed: nodes report only those that they used last." }
        }
        (listing.table("Images on nodes", columns, SORTS, images.items.iter().map(image_row), &empty))
        (next_page_link(&listing.path(), images.next.as_deref()))
    }
}

fn image_row(image: &ImageSummary) -> [Markup; 6] {
    [
        html! {
            a href={ "/images/" (image.digest) } { (display_name(&image.repository, &image.tags)) }
            @if image.private { " (private)" }
        },
        html! { (image.platform.as_deref().unwrap_or("–")) },
        html! { (image.size_bytes.map_or("–".to_owned(), text::bytes)) },
        html! { (image.layers.map_or("–".to_owned(), |layers| layers.to_string())) },
        html! {
            @let (complete, all) = image.complete_on();
            (complete) " of " (all) " nodes"
            @if complete < image.complete_nodes { ", " (text::count(image.complete_seeds, "seed", "seeds")) }
            @if image.nodes_elsewhere > 0 { p.reason { (image.nodes_elsewhere) " at another manager" } }
        },
        html! { code title=(image.digest) { (text::short(&image.digest)) } },
    ]
}

/// `hf://team/model@revision`; `None` unless the repository stands for a model.
fn model_name(repository: &str) -> Option<String> {
    let name: darner_proto::oci::ImageName = repository.parse().ok()?;
    Revision::of_repository(&name.repository).map(|it| it.to_string())
}

/// The name of a model, or `repository:tag` followed by other tags.
pub(super) fn display_name(repository: &str, tags: &[String]) -> String {
    if let Some(model) = model_name(repository) {
        model
    } else if tags.is_empty() {
        format!("{repository} (no tag)")
    } else {
        format!("{repository}:{}", tags.join(", "))
    }
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    Path(digest): Path<String>,
    listing: Result<ListQuery<PageQuery>, Problem>,
) -> Response {
    let make = move |api: Api, visit: PageVisit, listing: ListQuery<PageQuery>| {
        let digest = digest.clone();
        async move {
            let image = operations::images::show(&api, visit.authorized()?, digest.clone()).await?;
            let name = pulled_name(&image);
            let wanted = RolloutQuery {
                image: name.clone(),
                ..RolloutQuery::default()
            };
            let state = operations::rollout::answer(&api, &visit.caller, wanted, None).await?;
            let holders =
                operations::images::nodes(&api, visit.authorized()?, digest, listing.query).await?;
            Ok(ConsolePage {
                title: title(&image),
                actions: html! {
                    @if let Some(first) = image.names.first() { (secondary_action(&link("/pulls", "name", &model_name(&first.repository).unwrap_or_else(|| first.repository.clone())), "Pulls")) }
                    (super::removals::remove_button(&visit, &image.digest, &title(&image)))
                    (jobs::preheat_button(&visit, &name))
                },
                main: html! {
                    (rollout::answer(&state, &html! { a href=(link("/rollout", "image", &name)) { "All nodes" } }))
                    (image_details(&image, &holders))
                },
                ..ConsolePage::default()
            })
        }
    };
    visit.search(&api, listing, make).await
}

/// The name by which nodes pull the image: a tag if it has one, which stands for all platforms.
fn pulled_name(image: &ShownImage) -> String {
    let tagged = image
        .names
        .iter()
        .find_map(|it| Some(format!("{}:{}", it.repository, it.tags.first()?)));
    let by_digest = image
        .names
        .first()
        .map(|it| format!("{}@{}", it.repository, image.digest));
    let model = image.names.iter().find_map(|it| model_name(&it.repository));
    model
        .or(tagged)
        .or(by_digest)
        .unwrap_or_else(|| image.digest.clone())
}

fn title(image: &ShownImage) -> String {
    let named = |name: &ImageName| display_name(&name.repository, &name.tags);
    let first = image.names.first().map(named);
    first.unwrap_or_else(|| image.digest.clone())
}

fn image_details(image: &ShownImage, holders: &List<ImageHolder>) -> Markup {
    html! {
        dl.facts {
            div { dt { "Manifest" } dd { code { (image.digest) } } }
            @for name in &image.names {
                div {
                    dt { "Names" }
                    dd { (display_name(&name.repository, &name.tags)) @if name.private { " (private)" } }
                }
            }
            div { dt { "Platform" } dd { (image.platform.as_deref().unwrap_or("–")) } }
            div { dt { "Size" } dd { (text::bytes(image.size_bytes)) } }
            div { dt { "On all nodes together" } dd { (text::bytes(image.held_bytes)) } }
        }
        (map(image, &holders.items))
        (next_page_link(&format!("/images/{}", image.digest), holders.next.as_deref()))
        (table(
            "Layers, lowest first",
            [ConsoleColumn::Text("Number"), ConsoleColumn::Text("Digest"), ConsoleColumn::Number("Size"), ConsoleColumn::Number("Copies")],
            image.blobs.iter().enumerate().map(|(at, blob)| {
                [
                    html! { (at) @if blob.config { " (configuration)" } },
                    html! { code { (blob.digest) } },
                    html! { (text::bytes(blob.size_bytes)) },
                    html! { (blob.nodes) },
                ]
            }),
            &html! { "Not known yet: the nodes still load its manifest." },
        ))
    }
}

fn map(image: &ShownImage, holders: &[ImageHolder]) -> Markup {
    let columns: Vec<_> = image.blobs.iter().map(|blob| blob.digest.clone()).collect();
    let rows = holders.iter().map(|holder| HeatRow {
        name: if holder.seed {
            format!("{} (seed)", holder.node)
        } else {
            holder.node.clone()
        },
        has: holder.blobs.clone(),
    });
    heat("Layers on nodes", &columns, &rows.collect::<Vec<_>>())
}
