//! Which images would still pull in a registry outage.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use darner_api::outage::{ImageForecast, OutageForecast, OutageQuery, OutageVerdict};
use maud::{Markup, html};
use tokio::sync::OnceCell;

use super::layout::{
    BadgeTone, ConsoleColumn, ConsolePage, PageVisit, badge, banner, next_page_link,
};
use super::search::{Filter, ListQuery, SortKeys};
use crate::operations::problem::Problem;
use crate::operations::{self, Api};

const FILTERS: &[Filter] = &[Filter::text("name", "Name contains", "library/debian:12")];

const SORTS: SortKeys<ImageForecast> = &[
    ("Image", |it| it.image.as_str().into()),
    ("Would pull", |it| it.verdict.as_str().into()),
];

#[derive(Debug, Clone, serde::Deserialize)]
pub(super) struct OutageSearch {
    name: Option<String>,
}

/// A page is updated twice a second, and a forecast visits every image on every node. So a visit computes it once.
#[derive(Debug, Clone, Default)]
struct ForecastOfVisit(Arc<OnceCell<OutageForecast>>);

impl ForecastOfVisit {
    async fn get(
        &self,
        api: &Api,
        visit: &PageVisit,
        name: Option<String>,
    ) -> Result<&OutageForecast, Problem> {
        let compute = || async {
            operations::outage::of_reported(api, visit.authorized()?, OutageQuery { name }).await
        };
        self.0.get_or_try_init(compute).await
    }
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    listing: Result<ListQuery<OutageSearch>, Problem>,
) -> Response {
    let forecast = ForecastOfVisit::default();
    let render = move |api, visit, listing| page(api, visit, listing, forecast.clone());
    visit.search(&api, listing, render).await
}

async fn page(
    api: Api,
    visit: PageVisit,
    listing: ListQuery<OutageSearch>,
    forecast: ForecastOfVisit,
) -> Result<ConsolePage, Problem> {
    let forecast = forecast
        .get(&api, &visit, listing.query.name.clone())
        .await?;
    let mut images = forecast.items.clone();
    images.sort_by_key(|it| it.verdict == OutageVerdict::Yes);
    let images = listing.page(SORTS, images)?;
    let columns = ["Image", "Would pull", "Platforms", "Why not", "To do"].map(ConsoleColumn::Text);
    Ok(ConsolePage {
        title: "Registry outage".to_owned(),
        filters: listing.filters(FILTERS),
        main: html! {
            (banner(tone(forecast.verdict), "In a registry outage", &html! { (forecast.summary) "." }))
            p { "This predicts a pull on a new node, without credentials, if the registries had failed when you loaded the page." }
            @if !forecast.preloaded.is_empty() { p { strong { "Preloaded on all nodes, so not counted: " } (forecast.preloaded.join(", ")) } }
            @for warning in &forecast.warnings { p { strong { "Warning: " } (warning.text) } }
            (listing.table("Images", columns, SORTS, images.items.iter().map(row), &html! { "No image matches." }))
            (next_page_link(&listing.path(), images.next.as_deref()))
        },
        ..ConsolePage::default()
    })
}

fn tone(verdict: OutageVerdict) -> BadgeTone {
    match verdict {
        OutageVerdict::Yes => BadgeTone::Good,
        OutageVerdict::No => BadgeTone::Warning,
        OutageVerdict::Unknown => BadgeTone::Calm,
    }
}

fn row(image: &ImageForecast) -> [Markup; 5] {
    [
        html! { (image.image) @if image.private { " (private)" } },
        badge(tone(image.verdict), image.verdict.as_str()),
        html! { @if image.platforms.is_empty() { "–" } @else { (image.platforms.join(", ")) } },
        html! { (image.why.as_deref().unwrap_or("–")) },
        html! { (image.remedy.as_deref().unwrap_or("–")) },
    ]
}
