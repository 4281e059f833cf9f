//! The first page. Its first screen has the health, four figures, the problems and the chart; the latest pulls follow.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use darner_api::jobs::{JobPhase, JobQuery, JobSummary};
use darner_api::overview::{ClusterHealth, HealthProblem, Overview, ServedBytes, Severity};
use darner_api::page::List;
use darner_api::pulls::query::PeriodQuery;
use darner_api::pulls::totals::{BypassList, TrafficSums};
use darner_api::pulls::views::{PullView, count_text};
use darner_api::tasks::{TaskList, TaskQuery};
use darner_api::users::UserRole;
use maud::{Markup, html};
use tokio::sync::Mutex;

use super::layout::{self, BadgeTone, ConsolePage, PageVisit, action, badge, figures};
use super::picture::{self, BarPart, Traffic};
use super::{pulls, tasks, text};
use crate::api::Api;
use crate::api::body::Query;
use crate::api::jobs as api_jobs;
use crate::api::overview::{self, PastQuery, PastSpan};
use crate::api::problem::Problem;
use crate::api::pulls as api_pulls;
use crate::api::tasks as api_tasks;
use crate::figures::history::{ChartSpan, Point};
use crate::users::credentials::ApiCaller;

/// Further problems are folded.
const PROBLEMS: usize = 3;
/// Running jobs that are counted.
const JOBS: usize = 8;
/// Rows in the table of pulls.
const PULLS: usize = 6;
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
        Ok(Self {
            saving: api_pulls::savings(State(api.clone()), visit.extension(), week())
                .await?
                .total
                .without_preheats(),
            recent: pulls::latest(api, visit, None, PULLS).await?,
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
            let wanted = TaskQuery {
                limit: Some(1),
                ..TaskQuery::default()
            };
            let tasks = api_tasks::list(State(api.clone()), Query(wanted)).await?.0;
            let wanted = JobQuery {
                limit: Some(JOBS),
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
                    div.glance {
                        (attention(&now.problems, &pulled.bypasses))
                        (throughput(&history, span))
                    }
                    div.halves {
                        (saving_bar(pulled.saving))
                        div {
                            (running(&tasks, &jobs))
                            (layout::usage_meter("Stores", now.held_bytes, now.capacity_bytes))
                        }
                    }
                    (recent_pulls(&pulled.recent))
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

fn running(tasks: &TaskList, jobs: &List<JobSummary>) -> Markup {
    html! {
        p.running {
            strong { "Running now" }
            a href="/jobs?phase=running" { @if jobs.next.is_some() { "more than " } (text::count(jobs.items.len(), "job", "jobs")) }
            @match tasks::why_unknown(tasks) {
                Some(why) => { span { "Tasks: " (why) } }
                None => { a href="/tasks" { (count_text(tasks.tasks, "task")) } }
            }
        }
    }
}

fn recent_pulls(recent: &[PullView]) -> Markup {
    let none = html! { "No node has reported a pull. Run " code { "sudo darner setup" } " on a node, and pull an image there." };
    html! {
        (pulls::pull_table("Recent pulls", recent, &none, |_| None))
        @if !recent.is_empty() {
            p.more {
                a href="/pulls" { "All pulls" }
                a href="/pulls?outcome=failed" { "Failed pulls" }
                a href="/pulls?sort=duration&since=24h" { "Slowest of the last day" }
            }
        }
    }
}

/// The problems, the worst first. The element is always there, so that updates keep the chart beside it as it is.
fn attention(problems: &[HealthProblem], bypasses: &BypassList) -> Markup {
    let problems = problems.iter().map(|it| {
        problem_item(
            it.severity,
            &it.what,
            it.page.as_deref(),
            it.next.as_deref(),
        )
    });
    let bypassed = (bypasses.pulls > 0)
        .then(|| problem_item(Severity::Note, &bypasses.summary, Some("/bypasses"), None));
    let items: Vec<_> = problems.chain(bypassed).collect();
    let (first, rest) = items.split_at(items.len().min(PROBLEMS));
    html! {
        div #attention {
            @if !first.is_empty() {
                h2 { "Needs attention" }
                ul { @for item in first { (item) } }
            }
            @if !rest.is_empty() {
                details { summary { (rest.len()) " more" } ul { @for item in rest { (item) } } }
            }
        }
    }
}

fn problem_item(
    severity: Severity,
    what: &str,
    page: Option<&str>,
    remedy: Option<&str>,
) -> Markup {
    let (tone, word) = match severity {
        Severity::Down => (BadgeTone::Bad, "down"),
        Severity::Degraded => (BadgeTone::Warning, "degraded"),
        Severity::Note => (BadgeTone::Calm, "note"),
    };
    html! {
        li {
            (badge(tone, word))
            div {
                @if let Some(page) = page { a href=(page) { (what) } } @else { (what) }
                @if let Some(remedy) = remedy { p.reason { (remedy) } }
            }
        }
    }
}

fn throughput(history: &[Point<6>], span: PastSpan) -> Markup {
    let points = history.iter().map(|(at, totals)| {
        let [store, peer, seed, upstream, read, _] = *totals;
        (*at, [store + peer + seed + upstream, read])
    });
    let points: Vec<_> = points.collect();
    html! {
        div.throughput {
            (spans("/", span))
            (picture::chart("Throughput", [SENT, READ], span.into(), &points))
        }
    }
}

fn saving_bar(saving: TrafficSums) -> Markup {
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
    picture::bar("Saved and read in the last week", &sources)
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
