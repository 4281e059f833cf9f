//! Which images would still pull in a registry outage.

use std::sync::Arc;

use axum::extract::State;
use darner_api::outage::{ImageForecast, OutageForecast, OutageQuery, OutageVerdict};
use darner_manager::membership::MemberKey;
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use darner_manager::sort;
use maud::html;
use tokio::sync::OnceCell;

use super::layout::{BadgeTone, ConsolePage, PageResult, PageVisit, badge, banner};
use super::search::{Filter, ListQuery};
use super::table::ConsoleTable;
use super::text;

const FILTERS: &[Filter] = &[Filter::text("name", "Name contains", "library/debian:12")];

#[derive(Debug, Clone, serde::Deserialize)]
pub(super) struct OutageSearch {
    name: Option<String>,
}

/// A page is updated twice a second, and a forecast visits every image on every node. So a visit
/// computes it once, when the nodes have reported.
#[derive(Debug, Clone)]
struct ForecastOfVisit {
    /// In a large cluster some node is always new, so nodes that arrive during the visit do not
    /// prolong the wait.
    awaited: Arc<[MemberKey]>,
    computed: Arc<OnceCell<OutageForecast>>,
}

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
        self.computed.get_or_try_init(compute).await
    }
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<OutageSearch>,
) -> PageResult {
    let forecast = ForecastOfVisit {
        awaited: operations::images::unreported(&api).into(),
        computed: Arc::default(),
    };
    let render = move |api, visit, listing| page(api, visit, listing, forecast.clone());
    visit.search(&api, listing, render).await
}

async fn page(
    api: Api,
    visit: PageVisit,
    listing: ListQuery<OutageSearch>,
    forecast: ForecastOfVisit,
) -> Result<ConsolePage, Problem> {
    let page = ConsolePage {
        title: "Registry outage".to_owned(),
        filters: listing.filters(FILTERS),
        ..ConsolePage::default()
    };
    if !forecast.computed.initialized()
        && let Some(nodes) = operations::outage::missing_reports(&api, &forecast.awaited)
    {
        let why = html! { "After a restart, reports are missing: " (nodes) ". The forecast appears when they have arrived." };
        let main = banner(BadgeTone::Calm, "Not known yet", &why);
        return Ok(ConsolePage { main, ..page });
    }
    let forecast = forecast
        .get(&api, &visit, listing.query.name.clone())
        .await?;
    let mut images = forecast.items.clone();
    sort::by_key(&mut images, |it| it.verdict == OutageVerdict::Yes);
    let table = ConsoleTable::<ImageForecast>::new("Images")
        .column(
            "Image",
            |it| html! { (it.image) @if it.private { " (private)" } },
        )
        .sorted(|it| it.image.clone())
        .column("Would pull", |it| {
            badge(tone(it.verdict), it.verdict.as_str())
        })
        .sorted(|it| it.verdict.as_str())
        .column("Platforms", |it| text::list(&it.platforms))
        .column("Why not", |it| text::or_dash(it.why.as_ref()))
        .column("To do", |it| text::or_dash(it.remedy.as_ref()));
    let images = listing.page(&table, images)?;
    Ok(ConsolePage {
        main: html! {
            (banner(tone(forecast.verdict), "In a registry outage", &html! { (forecast.summary) "." }))
            p { "This predicts a pull on a new node, without credentials, if the registries failed now. It is renewed every minute." }
            @if !forecast.preloaded.is_empty() { p { strong { "Preloaded on all nodes, so not counted: " } (forecast.preloaded.join(", ")) } }
            @for warning in &forecast.warnings { p { strong { "Warning: " } (warning.text) } }
            (listing.draw(&table, &images, &html! { "No image matches." }))
        },
        ..page
    })
}

fn tone(verdict: OutageVerdict) -> BadgeTone {
    match verdict {
        OutageVerdict::Yes => BadgeTone::Good,
        OutageVerdict::No => BadgeTone::Warning,
        OutageVerdict::Unknown => BadgeTone::Calm,
    }
}
