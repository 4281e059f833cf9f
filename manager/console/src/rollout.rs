//! Whether the rollout of an image is done, and its state on each node.

use std::sync::Arc;

use axum::extract::State;
use darner_api::images::{ImageRollout, RolloutAnswer, RolloutNode, RolloutQuery, RolloutState};
use darner_manager::jobs::tag_checks::TagMeaning;
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use maud::{Html, html};
use serde::Deserialize;
use tokio::sync::OnceCell;

use super::layout::{BadgeTone, ConsolePage, PageResult, PageVisit, badge, banner};
use super::search::{Filter, ListQuery};
use super::table::ConsoleTable;
use super::{jobs, text, waits};

const FILTERS: &[Filter] = &[
    Filter::text("image", "Image or model", "redis:7"),
    Filter::CLUSTER,
    Filter::LABELS,
];

#[derive(Debug, Clone, Deserialize)]
pub(super) struct RolloutSearch {
    image: Option<String>,
    cluster: Option<String>,
    label: Option<String>,
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<RolloutSearch>,
) -> PageResult {
    // The page is updated twice a second, and the registry is asked once.
    let meaning = Arc::new(OnceCell::new());
    let render = move |api, visit, listing| page(api, visit, listing, meaning.clone());
    visit.search(&api, listing, render).await
}

async fn page(
    api: Api,
    visit: PageVisit,
    listing: ListQuery<RolloutSearch>,
    meaning: Arc<OnceCell<Option<TagMeaning>>>,
) -> Result<ConsolePage, Problem> {
    let mut page = ConsolePage {
        title: "Rollout".to_owned(),
        filters: listing.filters(FILTERS),
        main: html! { p { "Name an image to see which nodes have it, are pulling it, and lack it." } },
        ..ConsolePage::default()
    };
    let RolloutSearch {
        image: Some(image),
        cluster,
        label,
    } = listing.query.clone()
    else {
        return Ok(page);
    };
    let meaning = meaning
        .get_or_try_init(|| operations::rollout::check_tag(&api, &visit.caller, &image))
        .await?
        .clone();
    let query = RolloutQuery {
        image,
        cluster,
        label,
    };
    let rollout = operations::rollout::answer(&api, &visit.caller, query, meaning).await?;
    let line = answer(&rollout, &html! {});
    let has_waits = rollout.items.iter().any(|it| it.pod_wait.is_some());
    let table = node_table(has_waits);
    let nodes = listing.page(&table, rollout.items)?;
    page.actions = jobs::preheat_button(&visit, &rollout.image);
    page.main = html! {
        (line)
        (listing.draw(&table, &nodes, &html! { "No node matches." }))
    };
    Ok(page)
}

/// The answer in one line, followed by `link`.
pub(super) fn answer(rollout: &ImageRollout, link: &Html) -> Html {
    let (tone, word) = match (rollout.answer, rollout.pulling) {
        (RolloutAnswer::Done, _) => (BadgeTone::Good, "Rolled out"),
        (RolloutAnswer::NoSuchImage, _) => (BadgeTone::Warning, "No such image"),
        (RolloutAnswer::NotKnown, _) => (BadgeTone::Calm, "Not known"),
        (RolloutAnswer::NotDone, 0) => (BadgeTone::Calm, "Not on all nodes"),
        (RolloutAnswer::NotDone, _) => (BadgeTone::Busy, "Rolling out"),
    };
    banner(tone, word, &html! { (rollout.summary) " " (link) })
}

fn node_table(has_waits: bool) -> ConsoleTable<'static, RolloutNode> {
    let tone = |state| match state {
        RolloutState::Complete => BadgeTone::Good,
        RolloutState::Pulling => BadgeTone::Busy,
        RolloutState::Down => BadgeTone::Bad,
        _ => BadgeTone::Calm,
    };
    let table = ConsoleTable::<RolloutNode>::new("Nodes")
        .column(
            "Node",
            |it| html! { a href={ "/nodes/" (it.node) } { (it.node) } @if it.seed { " (seed)" } },
        )
        .sorted(|it| it.node.clone())
        .column("State", move |it| {
            badge(tone(it.state), &it.state.to_string())
        })
        .sorted(|it| it.state as u64);
    if !has_waits {
        return table;
    }
    let ready_ms = |it: &RolloutNode| Some(it.pod_wait.as_ref()?.ready_ms);
    table
        .number("Ready in", move |it| waits::time(ready_ms(it)))
        .sorted(ready_ms)
        .number("Queued", |it| waits::time(it.pod_wait.as_ref().map(|it| it.queued_ms)))
        .number("Download", |it| waits::time(it.pod_wait.as_ref().and_then(|it| it.download_ms)))
        .number("After it", |it| waits::time(it.pod_wait.as_ref().and_then(|it| it.after_download_ms)))
        .column("Pod", |it| html! { @if let Some(wait) = &it.pod_wait { (text::breakable(&wait.pod_name())) } })
}
