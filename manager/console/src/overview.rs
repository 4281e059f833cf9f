//! The first page. Its first screen has the health, four figures, the problems and the rollout; the
//! chart and the latest pulls follow.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use darner_api::jobs::{JobPhase, JobQuery, JobSummary};
use darner_api::overview::{ClusterHealth, HealthProblem, Overview, ServedBytes, Severity};
use darner_api::page::List;
use darner_api::pulls::query::{PeriodQuery, PullQuery};
use darner_api::pulls::totals::{BypassList, TrafficSums};
use darner_api::pulls::views::count_text;
use darner_api::pulls::waits::PodWaits;
use darner_api::tasks::{TaskList, TaskQuery};
use darner_manager::api::extract::Query;
use darner_manager::figures::ClusterTraffic;
use darner_manager::figures::history::{ChartSpan, Point};
use darner_manager::operations::health::ABSENT_NODES_PAGE;
use darner_manager::operations::overview::PastSpan;
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use darner_manager::pulls::progress::SizedPull;
use maud::{Html, html};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::layout::{self, BadgeTone, ConsolePage, PageResult, PageVisit, action, badge, figures};
use super::outage_pulls::OutagePulls;
use super::picture::chart::{ChartQuery, ChartSteps, chart, spans};
use super::picture::{self, BarPart, Traffic};
use super::swarm::SwarmActivity;
use super::{pulls, tasks, text, waits};

/// Further problems are folded.
const PROBLEMS: usize = 3;
/// Running jobs that are counted.
const JOBS: usize = 8;
/// Rows in the table of pulls.
const PULLS: usize = 6;
/// The page is updated twice a second, which is too often to sum a week of pulls. Nodes report at
/// this interval.
const HISTORY_INTERVAL: Duration = Duration::from_secs(2);
/// Percentiles need a row for each pull.
const WAITS_INTERVAL: Duration = Duration::from_secs(10);
const SENT: (&str, Traffic) = ("Sent to clients", Traffic::Client);
pub(super) const READ: (&str, Traffic) = ("Read from registries", Traffic::Registry);

/// What the records of pulls say.
#[derive(Debug)]
struct PullDigest {
    read_at: Instant,
    saving: TrafficSums,
    recent: Vec<SizedPull>,
    swarm: SwarmActivity,
    bypasses: BypassList,
    outage: Option<OutagePulls>,
    /// With the time at which they were read.
    waits: (Instant, PodWaits),
}

impl PullDigest {
    async fn read(api: &Api, visit: &PageVisit, before: Option<&Self>) -> Result<Self, Problem> {
        let week = || PeriodQuery {
            limit: Some(PULLS),
            ..PeriodQuery::default()
        };
        let waits = match before
            .map(|it| &it.waits)
            .filter(|it| it.0.elapsed() < WAITS_INTERVAL)
        {
            Some(fresh) => fresh.clone(),
            None => (
                Instant::now(),
                operations::pulls::pod_waits(api, visit.authorized()?, week()).await?,
            ),
        };
        Ok(Self {
            waits,
            saving: operations::pulls::savings(api, visit.authorized()?, week())
                .await?
                .total
                .without_preheats(),
            recent: pulls::latest(api, visit, PullQuery::default(), PULLS).await?,
            bypasses: operations::pulls::bypasses(api, visit.authorized()?, week()).await?,
            outage: OutagePulls::read(api, visit).await?,
            swarm: SwarmActivity::read(api, visit, before.map(|it| &it.swarm)).await?,
            read_at: Instant::now(),
        })
    }
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    Query(ChartQuery { span }): Query<ChartQuery>,
) -> PageResult {
    let last = Arc::new(Mutex::new(None::<PullDigest>));
    visit
        .live(&api, (span, last), move |api, visit, (span, last)| async move {
            let mut last = last.lock().await;
            let pulled = match last.take() {
                Some(fresh) if fresh.read_at.elapsed() < HISTORY_INTERVAL => fresh,
                before => PullDigest::read(&api, &visit, before.as_ref()).await?,
            };
            let pulled = &*last.insert(pulled);
            let now = operations::overview::overview(&api, visit.authorized()?).await?;
            let wanted = TaskQuery {
                limit: Some(1),
                ..TaskQuery::default()
            };
            let tasks = operations::tasks::list(&api, visit.authorized()?, wanted).await?;
            let wanted = JobQuery {
                limit: Some(JOBS),
                phase: Some(JobPhase::Running),
                ..JobQuery::default()
            };
            let jobs = operations::jobs::list(&api, visit.authorized()?, wanted).await?;
            let history = ChartSteps::read(span, |span| cluster_history(&api, span));
            Ok(ConsolePage {
                title: "Overview".to_owned(),
                actions: html! { @if visit.may(operations::jobs::create) { (action("/new/job", "Preheat images")) } },
                main: html! {
                    (health(&now))
                    div { @if let Some(outage) = pulled.outage { (outage.draw()) } }
                    div.overview { (headline(&now, pulled.saving)) }
                    (attention(&now.problems, &pulled.bypasses))
                    (pulled.swarm.draw())
                    div.glance {
                        (throughput("/", span, &history))
                        div.card {
                            (saving_bar(pulled.saving))
                            (running(&tasks, &jobs))
                            (layout::usage_meter("Stores", now.held_bytes, now.capacity_bytes))
                        }
                    }
                    div { (waits::chart(&pulled.waits.1)) }
                    (recent_pulls(&pulled.recent))
                },
                ..ConsolePage::default()
            })
        })
        .await
}

/// One line: the state of the cluster, the worst problem, and where to look.
fn health(now: &Overview) -> Html {
    let (tone, word) = match now.health {
        ClusterHealth::Ok if now.nodes_up < now.nodes => (BadgeTone::Calm, "Not all up"),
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
            @if let Some(away) = now.problems.iter().find(|it| it.page.as_deref() == Some(ABSENT_NODES_PAGE)) { (away.what) " " }
            a href="/nodes?state=away" { "Show" }
        } @else {
            "All nodes and registries work."
        }
    };
    layout::banner(tone, word, &rest)
}

fn headline(now: &Overview, saving: TrafficSums) -> Html {
    let (up, all) = now.up_of_all();
    figures([
        (
            "Bytes saved",
            text::bytes(saving.saved_or_zero()),
            format!("of {} in the last week", text::bytes(saving.served_bytes)),
        ),
        (
            "Cache hit ratio",
            saving.hit_ratio().map_or("–".to_owned(), text::percent),
            format!("{} read for pulls", text::bytes(saving.upstream_bytes)),
        ),
        (
            "Sent to clients",
            text::speed(now.served_per_second),
            format!("{} from registries", text::speed(now.upstream_per_second)),
        ),
        (
            "Nodes up",
            format!("{up} of {all}"),
            match all.saturating_sub(up) {
                0 if now.seeds == 0 => text::count(now.schedulers, "scheduler", "schedulers"),
                0 => format!(
                    "{}, {}",
                    text::count(now.seeds, "seed", "seeds"),
                    text::count(now.schedulers, "scheduler", "schedulers")
                ),
                down => format!("{down} away or down"),
            },
        ),
    ])
}

fn running(tasks: &TaskList, jobs: &List<JobSummary>) -> Html {
    html! {
        p.activity {
            strong { "Running now" }
            a href="/jobs?phase=running" { @if jobs.next.is_some() { "more than " } (text::count(jobs.items.len(), "job", "jobs")) }
            @match tasks::why_unknown(tasks) {
                Some(why) => { span { "Tasks: " (why) } }
                None => { a href="/tasks" { (count_text(tasks.tasks, "task")) } }
            }
        }
    }
}

fn recent_pulls(recent: &[SizedPull]) -> Html {
    let none = html! { "No node has reported a pull. Run " code { "sudo darner setup" } " on a node, and pull an image there." };
    html! {
        (pulls::pull_table("Recent pulls", recent, &none, None))
        @if !recent.is_empty() {
            p.more {
                a href="/pulls" { "All pulls" }
                a href="/pulls?outcome=failed" { "Failed pulls" }
                a href="/pulls?sort=duration&since=24h" { "Slowest of the last day" }
            }
        }
    }
}

/// The problems, the worst first. The element is always there, so that updates keep the elements
/// after it as they are.
fn attention(problems: &[HealthProblem], bypasses: &BypassList) -> Html {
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

fn problem_item(severity: Severity, what: &str, page: Option<&str>, remedy: Option<&str>) -> Html {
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

fn cluster_history(api: &Api, span: ChartSpan) -> Vec<Point<3>> {
    let history = api.counters.with_state(|board| board.history(span));
    let points = history.into_iter().map(|(at, totals)| {
        let totals = ClusterTraffic::from(totals);
        let served = ServedBytes::from(totals.served).total();
        (at, [served, totals.uploaded_bytes, totals.upstream_bytes])
    });
    points.collect()
}

/// The chart of the cluster or of a node, on the page at `path`.
pub(super) fn throughput(path: &str, span: Option<PastSpan>, steps: &ChartSteps<3>) -> Html {
    let lines = [SENT, ("Sent to peers", Traffic::Peer), READ];
    html! { div.card.throughput { (spans(path, span)) (chart("Throughput", lines, steps)) } }
}

fn saving_bar(saving: TrafficSums) -> Html {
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
    picture::bar("Last week, without preheats", &sources)
}

fn part(name: &'static str, value: u64, traffic: Traffic) -> BarPart {
    BarPart {
        name,
        value,
        traffic,
    }
}

/// A bar with the sources of the bytes that one node sent to clients.
pub(super) fn served(name: &str, bytes: ServedBytes) -> Html {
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
