//! Whether the rollout of an image is done, and its state on each node.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use darner_api::images::{ImageRollout, RolloutAnswer, RolloutNode, RolloutQuery, RolloutState};
use maud::{Markup, html};
use serde::Deserialize;
use tokio::sync::OnceCell;

use super::layout::ConsoleColumn::{Number, Text};
use super::layout::{BadgeTone, ConsolePage, PageVisit, badge, banner, next_page_link};
use super::search::{Filter, ListQuery, SortKeys};
use super::{jobs, text, waits};
use crate::jobs::tag_checks::TagMeaning;
use crate::operations::problem::Problem;
use crate::operations::{self, Api};

const FILTERS: &[Filter] = &[
    Filter::text("image", "Image or model", "redis:7"),
    Filter::CLUSTER,
    Filter::LABELS,
];

const SORTS: SortKeys<RolloutNode> = &[
    ("Node", |it| it.node.as_str().into()),
    ("State", |it| (it.state as u64).into()),
    ("Ready in", |it| {
        it.pod_wait.as_ref().map_or(0, |it| it.ready_ms).into()
    }),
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
    listing: Result<ListQuery<RolloutSearch>, Problem>,
) -> Response {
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
    let nodes = listing.page(SORTS, rollout.items)?;
    let (rows, empty) = (nodes.items.iter(), html! { "No node matches." });
    let table = if has_waits {
        let columns = [
            Text("Node"),
            Text("State"),
            Number("Ready in"),
            Number("Queued"),
            Number("Download"),
            Number("After it"),
            Text("Pod"),
        ];
        listing.table("Nodes", columns, SORTS, rows.map(row_with_wait), &empty)
    } else {
        listing.table(
            "Nodes",
            ["Node", "State"].map(Text),
            SORTS,
            rows.map(row),
            &empty,
        )
    };
    page.actions = jobs::preheat_button(&visit, &rollout.image);
    page.main = html! {
        (line)
        (table)
        (next_page_link(&listing.path(), nodes.next.as_deref()))
    };
    Ok(page)
}

/// The answer in one line, followed by `link`.
pub(super) fn answer(rollout: &ImageRollout, link: &Markup) -> Markup {
    let (tone, word) = match (rollout.answer, rollout.pulling) {
        (RolloutAnswer::Done, _) => (BadgeTone::Good, "Rolled out"),
        (RolloutAnswer::NoSuchImage, _) => (BadgeTone::Warning, "No such image"),
        (RolloutAnswer::NotKnown, _) => (BadgeTone::Calm, "Not known"),
        (RolloutAnswer::NotDone, 0) => (BadgeTone::Calm, "Not on all nodes"),
        (RolloutAnswer::NotDone, _) => (BadgeTone::Busy, "Rolling out"),
    };
    banner(tone, word, &html! { (rollout.summary) " " (link) })
}

fn row(node: &RolloutNode) -> [Markup; 2] {
    let tone = match node.state {
        RolloutState::Complete => BadgeTone::Good,
        RolloutState::Pulling => BadgeTone::Busy,
        RolloutState::Down => BadgeTone::Bad,
        _ => BadgeTone::Calm,
    };
    [
        html! { a href={ "/nodes/" (node.node) } { (node.node) } @if node.seed { " (seed)" } },
        badge(tone, &node.state.to_string()),
    ]
}

fn row_with_wait(node: &RolloutNode) -> [Markup; 7] {
    let ([name, state], wait) = (row(node), node.pod_wait.as_ref());
    [
        name,
        state,
        waits::time(wait.map(|it| it.ready_ms)),
        waits::time(wait.map(|it| it.queued_ms)),
        waits::time(wait.and_then(|it| it.download_ms)),
        waits::time(wait.and_then(|it| it.after_download_ms)),
        text::breakable(&wait.map(|it| it.pod_name()).unwrap_or_default()),
    ]
}
