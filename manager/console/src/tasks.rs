//! Running downloads: all tasks with the links between their nodes, and one task with its pieces.

use axum::extract::{Path, State};
use darner_api::tasks::{PieceRange, ShownTask, TaskList, TaskNode, TaskQuery, TaskSummary};
use darner_manager::operations::tasks::{SwarmLink, Topology};
use darner_manager::operations::{self, Api};
use maud::{Html, html};

use super::layout::{ConsolePage, PageResult, PageVisit};
use super::picture::pieces::{Bar, piece_map};
use super::search::{Filter, ListQuery};
use super::table::ConsoleTable;
use super::{pulls, text};

/// Maximum number of nodes whose pieces are drawn.
const BARS: usize = 64;
/// Maximum number of links in the table.
const LINKS: usize = 500;
/// Pulls that the list shows while no task runs.
const PULLS: usize = 10;

const FILTERS: &[Filter] = &[
    Filter::one_of("kind", "Kind", &["layer", "file"]),
    Filter::text("registry", "Registry", "docker.io"),
    Filter::text("repository", "Repository", "library/debian"),
];

pub(super) async fn list(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<TaskQuery>,
) -> PageResult {
    visit
        .search(&api, listing, move |api, visit, listing| async move {
            // One page of the API has the thousand downloads with the most nodes.
            let all = TaskQuery {
                limit: None,
                after: None,
                ..listing.query.clone()
            };
            let tasks = operations::tasks::list(&api, visit.authorized()?, all).await?;
            let is_idle = tasks.items.is_empty() && !listing.is_filtered();
            let below = if is_idle {
                let pulled = pulls::latest(&api, &visit, Default::default(), PULLS).await?;
                html! { @if !pulled.is_empty() { (pulls::pull_table("Recent pulls", &pulled, &html! {}, None)) } }
            } else {
                link_table(&operations::tasks::swarm(&api, visit.authorized()?).await?)
            };
            let empty = why_unknown(&tasks).unwrap_or_else(|| html! {
                "None. A task is a layer or file that nodes are downloading. To start one, pull an image through a mirror, or "
                a href="/new/job" { "preheat one" } "."
            });
            let table = task_table();
            let page = listing.page(&table, tasks.items)?;
            Ok(ConsolePage {
                title: "Tasks".to_owned(),
                filters: listing.filters(FILTERS),
                main: html! {
                    (listing.draw(&table, &page, &empty))
                    (below)
                },
                ..ConsolePage::default()
            })
        })
        .await
}

pub(super) fn task_table() -> ConsoleTable<'static, TaskSummary> {
    ConsoleTable::<TaskSummary>::new("Running tasks")
        .column(
            "Image",
            |it| html! { a href={ "/tasks/" (it.id) } { (text::breakable(name(it))) } },
        )
        .sorted(|it| name(it).to_owned())
        .column("Layer", |it| text::digest(&it.id))
        .bytes("Size", |it| it.size_bytes)
        .number("Nodes", |it| {
            format!("{} of {} done", it.complete_nodes, it.nodes)
        })
        .sorted(|it| u64::from(it.nodes))
        .column("Progress", progress)
        .sorted(|it| (it.progress * 1000.0) as u64)
        .number("Speed", |it| speed(it.bytes_per_second))
        .sorted(|it| it.bytes_per_second)
        .number("Read by", |it| {
            text::count(it.leases as usize, "node", "nodes")
        })
}

/// Only schedulers know what is running. `None` if one has answered.
pub(super) fn why_unknown(tasks: &TaskList) -> Option<Html> {
    (tasks.answering == 0).then(|| match tasks.schedulers {
        0 => html! {
            "Not known: no scheduler is up, and nodes read from registries by themselves. Start one: "
            code { "darner scheduler" }
        },
        schedulers => html! {
            "Not known: none of " (text::count(schedulers, "scheduler", "schedulers")) " answers. "
            a href="/nodes" { "See the nodes" }
        },
    })
}

/// Schedulers learn no names of files and private layers.
fn name(task: &TaskSummary) -> &str {
    let name = task.image.as_ref().or(task.sources.first());
    name.map_or("a file or private layer", String::as_str)
}

fn progress(task: &TaskSummary) -> Html {
    let percent = format!("{:.0}", task.progress * 100.0);
    html! {
        span.progress {
            progress max="100" value=(percent) aria-label={ "Progress of " (task.id) } {}
            " " (percent) " %"
        }
    }
}

fn speed(rate: Option<u64>) -> String {
    rate.map_or("–".to_owned(), text::speed)
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    Path(id): Path<String>,
) -> PageResult {
    visit
        .live(&api, id, move |api, visit, id| async move {
            let task = operations::tasks::show(&api, visit.authorized()?, id).await?;
            Ok(ConsolePage {
                title: format!("Task for {}", name(&task.task)),
                main: task_details(&task),
                ..ConsolePage::default()
            })
        })
        .await
}

fn task_details(details: &ShownTask) -> Html {
    let task = &details.task;
    let sources = |node: &TaskNode| {
        let registry = (!node.reading.is_empty()).then_some("the registry");
        Vec::from_iter(
            registry
                .into_iter()
                .chain(node.parents.iter().map(String::as_str)),
        )
        .join(", ")
    };
    let participants = ConsoleTable::<TaskNode>::new("Nodes that take part")
        .column(
            "Node",
            |it| html! { a href={ "/nodes/" (it.node) } { (named(it)) } },
        )
        .number("Has", |it| format!("{:.0} %", it.progress * 100.0))
        .number("Speed", |it| speed(it.bytes_per_second))
        .column("Fetches from", sources);
    html! {
        dl.facts {
            div { dt { "Content" } dd { code { (task.id) } } }
            @for source in &task.sources { div { dt { "From" } dd { (source) } } }
            div { dt { "Size" } dd { (text::bytes(task.size_bytes)) " in " (task.pieces) " pieces" } }
            div { dt { "Nodes" } dd { (task.nodes) " take part, " (task.complete_nodes) " of them are done; " (task.holders) " hold it" } }
            div { dt { "Progress" } dd { (progress(task)) } }
            div { dt { "Speed" } dd { (speed(task.bytes_per_second)) } }
            div { dt { "Copies of a piece" } dd { (details.least_copies) " at least, " (format!("{:.1}", details.mean_copies)) " on average" } }
        }
        (piece_map("Pieces on nodes", task.pieces, &bars(details)))
        (participants.draw(&details.participants, &html! { "The task has ended." }))
    }
}

fn named(node: &TaskNode) -> String {
    if node.seed {
        format!("{} (seed)", node.node)
    } else {
        node.node.clone()
    }
}

fn bars(details: &ShownTask) -> Vec<Bar> {
    let runs = |runs: &[PieceRange]| runs.iter().map(|run| (run.first, run.count)).collect();
    let nodes = details.participants.iter().take(BARS);
    let bars = nodes.map(|node| Bar {
        name: named(node),
        held: runs(&node.held),
        reading: runs(&node.reading),
    });
    bars.collect()
}

fn link_table(graph: &Topology) -> Html {
    if graph.links.is_empty() {
        return html! {};
    }
    let left = graph.links.len().saturating_sub(LINKS);
    let table = ConsoleTable::<SwarmLink>::new("Links")
        .text("From", |it| &it.from)
        .text("To", |it| &it.to)
        .number("Tasks", |it| it.tasks);
    html! {
        details {
            summary { "Links between nodes" }
            (table.draw(&graph.links[..graph.links.len() - left], &html! {}))
            @if left > 0 { p { (left) " more are in the API's response." } }
        }
    }
}
