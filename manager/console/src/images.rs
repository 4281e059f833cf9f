//! The list of images, and one image: its layers and which nodes hold them.

use axum::extract::{Path, State};
use darner_api::images::{
    ImageBlob, ImageHolder, ImageName, ImageQuery, ImageSummary, RolloutQuery, ShownImage,
};
use darner_api::page::List;
use darner_api::pulls::views::count_text;
use darner_manager::operations::page::Page as PageQuery;
use darner_manager::operations::{self, Api};
use darner_proto::hub::Revision;
use maud::{Html, html};

use super::layout::{ConsolePage, PageResult, PageVisit, action, next_page_link, secondary_action};
use super::picture::heat::{HeatRow, heat};
use super::search::{Filter, ListQuery, link};
use super::table::ConsoleTable;
use super::{jobs, rollout, text};

const FILTERS: &[Filter] = &[
    Filter::text("name", "Name contains", "library/debian:12"),
    Filter::text("digest", "Digest of the image or a layer", "sha256:…"),
    Filter::text("node", "On node", ""),
];

pub(super) async fn list(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<ImageQuery>,
) -> PageResult {
    visit
        .search(&api, listing, |api, visit, listing| async move {
            let read = |query| async {
                let list = operations::images::list_reported(&api, visit.authorized()?, query)?;
                Ok(List {
                    items: list.items,
                    next: list.next,
                })
            };
            let images = listing.load(&image_table(), read).await?;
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
                main: image_list(&api, &images, &listing),
                ..ConsolePage::default()
            })
        })
        .await
}

fn image_list(api: &Api, images: &List<ImageSummary>, listing: &ListQuery<ImageQuery>) -> Html {
    let left_off = api.images.with_state(|catalog| catalog.left_off());
    let unreported = operations::images::unreported(api).len();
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
        (listing.draw(&image_table(), images, &empty))
    }
}

fn image_table() -> ConsoleTable<'static, ImageSummary> {
    let name = |it: &ImageSummary| display_name(&it.repository, &it.tags);
    ConsoleTable::<ImageSummary>::new("Images on nodes")
        .column("Image", move |it| html! { a href={ "/images/" (it.digest) } { (name(it)) } @if it.private { " (private)" } })
        .sorted(name)
        .text("Platform", |it| it.platform.as_deref().unwrap_or("–"))
        .bytes("Size", |it| it.size_bytes)
        .number("Layers", |it| text::or_dash(it.layers))
        .sorted(|it| it.layers)
        .number("Complete on", complete_on)
        .sorted(|it| it.complete_on().0)
        .column("Digest", |it| text::digest(&it.digest))
}

fn complete_on(image: &ImageSummary) -> Html {
    let (complete, all) = image.complete_on();
    html! {
        (complete) " of " (all) " nodes"
        @if complete < image.complete_nodes { ", " (text::count(image.complete_seeds, "seed", "seeds")) }
        @if image.nodes_elsewhere > 0 { p.reason { (image.nodes_elsewhere) " at another manager" } }
    }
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
    listing: ListQuery<PageQuery>,
) -> PageResult {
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

fn image_details(image: &ShownImage, holders: &List<ImageHolder>) -> Html {
    let layers = ConsoleTable::<(usize, &ImageBlob)>::new("Layers, lowest first")
        .column(
            "Number",
            |(at, blob)| html! { (at) @if blob.config { " (configuration)" } },
        )
        .column("Digest", |(_, blob)| html! { code { (blob.digest) } })
        .bytes("Size", |(_, blob)| blob.size_bytes)
        .number("Copies", |(_, blob)| blob.nodes);
    let blobs = Vec::from_iter(image.blobs.iter().enumerate());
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
        (layers.draw(&blobs, &html! { "Not known yet: the nodes still load its manifest." }))
    }
}

fn map(image: &ShownImage, holders: &[ImageHolder]) -> Html {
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
