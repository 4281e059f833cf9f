//! The first page: whether the cluster is well, what needs attention, four numbers, and the pulls that an operator looks for.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use darner_api::jobs::{JobPhase, JobQuery, JobSummary};
use darner_api::overview::{ClusterHealth, HealthProblem, Overview, ServedBytes, Severity};
use darner_api::pulls::query::{PeriodQuery, PullOrder, PullQuery};
use darner_api::pulls::totals::{BypassList, TrafficSums};
use darner_api::pulls::views::PullView;
use darner_api::tasks::{TaskList, TaskQuery};
use darner_api::users::UserRole;
use maud::{Markup, html};
use tokio::sync::Mutex;

use super::layout::{
    self, BadgeTone, ConsoleColumn, ConsolePage, PageVisit, action, badge, figures, table,
};
use super::picture::{self, BarPart, Traffic};
use super::{jobs, pulls, tasks, text};
use crate::api::Api;
use crate::api::body::Query;
use crate::api::jobs as api_jobs;
use crate::api::overview::{self, PastQuery, PastSpan};
use crate::api::problem::Problem;
use crate::api::pulls as api_pulls;
use crate::api::tasks as api_tasks;
use crate::figures::history::{ChartSpan, Point};
use crate::users::credentials::ApiCaller;

/// Downloads and jobs on this page, at most.
const RUNNING: usize = 8;
/// Rows in each table of pulls.
const PULLS: usize = 5;
/// The page is updated twice a second, which is too often to sum a week of pulls.
const HISTORY_INTERVAL: Duration = Duration::from_secs(3);
const SENT: (&str, Traffic) = ("Sent to clients", Traffic::Client);
pub(super) const READ: (&str, Traffic) = ("Read from registries", Traffic::Registry);

/// What the records of pulls say.
#[derive(Debug)]
struct PullDigest {
    read_at: Instant,
    saving: TrafficSums,
    recent: Vec<PullView>,
    slowest: Vec<PullView>,
    bypasses: BypassList,
}

impl PullDigest {
    async fn read(api: &Api, visit: &PageVisit) -> Result<Self, Problem> {
        let week = || {
            Query(PeriodQuery {
                limit: Some(PULLS),
                ..PeriodQuery::default()
            })
        };
        let first = |sort, since: Option<&str>| {
            let query = PullQuery {
                limit: Some(PULLS),
                sort: Some(sort),
                since: since.map(str::to_owned),
                ..PullQuery::default()
            };
            api_pulls::list(State(api.clone()), visit.extension(), Query(query))
        };
        Ok(Self {
            saving: api_pulls::savings(State(api.clone()), visit.extension(), week())
                .await?
                .total,
            recent: first(PullOrder::Started, None).await?.0.items,
            slowest: first(PullOrder::Duration, Some("24h")).await?.0.items,
            bypasses: api_pulls::bypasses(State(api.clone()), week()).await?.0,
            read_at: Instant::now(),
        })
    }
}

pub(super) async fn show(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    headers: HeaderMap,
    query: Result<Query<PastQuery>, Problem>,
) -> Response {
    let visit = PageVisit::new(caller, "/", &headers);
    let span = match query {
        Ok(Query(query)) => query.span,
        Err(problem) => return visit.problem(&problem),
    };
    let last = Arc::new(Mutex::new(None::<PullDigest>));
    visit
        .live(&api, (span, last), move |api, visit, (span, last)| async move {
            let mut last = last.lock().await;
            let pulled = match last.take().filter(|it| it.read_at.elapsed() < HISTORY_INTERVAL) {
                Some(fresh) => fresh,
                None => PullDigest::read(&api, &visit).await?,
            };
            let pulled = &*last.insert(pulled);
            let now = overview::overview(State(api.clone()), visit.extension()).await.0;
            let row_limit = Some(RUNNING);
            let wanted = TaskQuery {
                limit: row_limit,
                ..TaskQuery::default()
            };
            let tasks = api_tasks::list(State(api.clone()), Query(wanted)).await?.0;
            let wanted = JobQuery {
                limit: row_limit,
                phase: Some(JobPhase::Running),
                ..JobQuery::default()
            };
            let jobs = api_jobs::list(State(api.clone()), visit.extension(), Query(wanted)).await?.0;
            let history = api.counters.with_state(|board| board.history(span.into()));
            Ok(ConsolePage {
                title: "Overview".to_owned(),
                actions: html! { @if visit.has_role(UserRole::Operator) { (action("/new/job", "Preheat images")) } },
                main: html! {
                    (health(&now))
                    (headline(&now, pulled.saving))
                    (attention(&now.problems))
                    (running(&tasks, &jobs.items))
                    (pull_tables(&visit, pulled))
                    (traffic(&now, pulled.saving, &history, span))
                },
                ..ConsolePage::default()
            })
        })
        .await
}

/// One line: the state of the cluster, the worst problem, and where to look.
fn health(now: &Overview) -> Markup {
    let (tone, word) = match now.health {
        ClusterHealth::Ok => (BadgeTone::Good, "OK"),
        ClusterHealth::Degraded => (BadgeTone::Warning, "Degraded"),
        ClusterHealth::Down => (BadgeTone::Bad, "Down"),
    };
    let matters = |problem: &&HealthProblem| problem.severity > Severity::Note;
    let mut problems = now.problems.iter().filter(matters);
    let worst = problems.next();
    let more = problems.count();
    let rest = html! {
        @if let Some(problem) = worst {
            (problem.what) " "
            @if let Some(page) = &problem.page { a href=(page) { "Show" } " " }
            @if more > 0 { a href="#attention" { "and " (text::count(more, "more problem", "more problems")) } }
        } @else if now.nodes_up < now.nodes {
            (text::count(now.nodes - now.nodes_up, "node is", "nodes are")) " away, as in a restart. "
            a href="/nodes?state=away" { "Show" }
        } @else {
            "All nodes and registries work."
        }
    };
    layout::banner(tone, word, &rest)
}

fn headline(now: &Overview, saving: TrafficSums) -> Markup {
    let down = now.nodes - now.nodes_up;
    figures([
        (
            "Bytes saved",
            text::bytes(saving.saved_or_zero()),
            format!("of {} in the last week", text::bytes(saving.served_bytes)),
        ),
        (
            "Cache hit ratio",
            saving.hit_ratio().map_or("–".to_owned(), text::percent),
            format!("mirrors read {}", text::bytes(saving.upstream_bytes)),
        ),
        (
            "Throughput now",
            text::speed(now.served_per_second),
            format!("{} from registries", text::speed(now.upstream_per_second)),
        ),
        (
            "Nodes up",
            format!("{} of {}", now.nodes_up, now.nodes),
            match down {
                0 => text::count(now.schedulers, "scheduler", "schedulers"),
                down => format!("{down} away or down"),
            },
        ),
    ])
}

fn running(tasks: &TaskList, jobs: &[JobSummary]) -> Markup {
    html! {
        @if !jobs.is_empty() { (jobs::summaries("Jobs", jobs, &html! {}, |_| None)) }
        @if !tasks.items.is_empty() || tasks.answering == 0 { (tasks::downloads("Running tasks", tasks, |_| None)) }
        @if tasks.tasks > u64::try_from(tasks.items.len()).unwrap_or(u64::MAX) {
            p { a href="/tasks" { "All " (text::number(tasks.tasks)) " tasks" } }
        }
    }
}

fn pull_tables(visit: &PageVisit, pulled: &PullDigest) -> Markup {
    let none = html! { "No node has reported a pull. Run " code { "sudo darner setup" } " on a node, and pull an image there." };
    html! {
        @if pulled.bypasses.pulls > 0 { (pulls::bypass_table("Bypassed the mirrors in the last week", visit, &pulled.bypasses)) }
        (pulls::pull_table("Recent pulls", &pulled.recent, &none, |_| None))
        // With few pulls, this would repeat the table above.
        @if pulled.recent.len() == PULLS && !pulled.slowest.is_empty() {
            (pulls::pull_table("Slowest pulls of the last day", &pulled.slowest, &none, |_| None))
        }
    }
}

fn attention(problems: &[HealthProblem]) -> Markup {
    let rows = problems.iter().map(|problem| {
        let (tone, word) = match problem.severity {
            Severity::Down => (BadgeTone::Bad, "down"),
            Severity::Degraded => (BadgeTone::Warning, "degraded"),
            Severity::Note => (BadgeTone::Calm, "note"),
        };
        [
            html! {
                @match &problem.page { Some(page) => { a href=(page) { (problem.what) } } None => { (problem.what) } }
            },
            badge(tone, word),
            html! { (problem.next.as_deref().unwrap_or("–")) },
        ]
    });
    html! {
        div #attention {
            @if !problems.is_empty() { (table(
                "Needs attention",
                [ConsoleColumn::Text("What"), ConsoleColumn::Text("State"), ConsoleColumn::Text("What to do")],
                rows,
                &html! {},
            )) }
        }
    }
}

fn traffic(now: &Overview, saving: TrafficSums, history: &[Point<6>], span: PastSpan) -> Markup {
    let points = history.iter().map(|(at, totals)| {
        let [store, peer, seed, upstream, read, _] = *totals;
        (*at, [store + peer + seed + upstream, read])
    });
    // The same bytes as in the hit ratio: what a seed reads for a mirror comes from the registry.
    let sources = [
        part(
            "Saved by stores and peers",
            saving.saved_or_zero(),
            Traffic::Saved,
        ),
        part(
            "Read from registries",
            saving.upstream_bytes,
            Traffic::Registry,
        ),
    ];
    html! {
        h2 { "Traffic" }
        (spans("/", span))
        (picture::chart(
            "Throughput",
            [SENT, READ],
            span.into(),
            &points.collect::<Vec<_>>(),
        ))
        (picture::bar("Saved and read in the last week", &sources))
        (layout::usage_meter("Stores", now.held_bytes, now.capacity_bytes))
    }
}

/// Links to the same page with charts of other spans.
pub(super) fn spans(path: &str, chosen: PastSpan) -> Markup {
    let spans = [
        (PastSpan::HalfHour, "30m", "30 minutes"),
        (PastSpan::SixHours, "6h", "6 hours"),
        (PastSpan::Day, "24h", "24 hours"),
    ];
    html! {
        nav.spans aria-label="Time range" {
            @for (span, value, words) in spans {
                a href={ (path) "?span=" (value) } aria-current=[(span == chosen).then_some("true")] { (words) }
            }
        }
    }
}

fn part(name: &'static str, value: u64, traffic: Traffic) -> BarPart {
    BarPart {
        name,
        value,
        traffic,
    }
}

/// A bar with the sources of the bytes that one node sent to clients.
pub(super) fn served(name: &str, bytes: ServedBytes) -> Markup {
    picture::bar(
        name,
        &[
            part("The node's store", bytes.store, Traffic::Store),
            part("Other nodes", bytes.peer, Traffic::Peer),
            part("Seeds", bytes.seed, Traffic::Seed),
            part("Registries, directly", bytes.upstream, Traffic::Registry),
        ],
    )
}

/// The chart of one node.
pub(super) fn of_node(points: &[Point<3>], span: ChartSpan) -> Markup {
    let lines = [SENT, ("Sent to other nodes", Traffic::Peer), READ];
    picture::chart("Throughput", lines, span, points)
}
