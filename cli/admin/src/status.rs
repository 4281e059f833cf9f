//! `darner status`.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use darner_api::overview::{ClusterHealth, HealthProblem, Overview, RunningVersion, Severity};
use darner_api::pulls::totals::{BypassList, Savings, TrafficSums};
use darner_api::pulls::views::{count_text, size_text, utc_text};
use darner_cli_client::output::say;
use darner_mirror::local_api::diagnosis::{DESCRIPTION_PATH, MirrorDescription};
use darner_proto_reports::imports::{COPIES_PATH, CountedImports};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::ClusterFlags;
use super::cells::{self, printable};
use super::client::ClientError;
use super::collection::ApiSession;
use super::imports::ImportRegister;
use super::mirror_client::{MirrorClient, MirrorFlags};
use super::output::{OutputFlags, print_line};
use super::paths::OVERVIEW;
use super::pulls::print_remedy;
use super::table::ColumnFit::Keep;
use super::table::{CliTable, column};
use super::terminal;
use super::with_json::WithJson;

pub(super) const UNHEALTHY: u8 = 3;
/// For the mirror on this host, which may be frozen.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize)]
struct ClusterStatus {
    #[serde(flatten)]
    overview: WithJson<Overview>,
    healthy: bool,
    savings: Option<Value>,
    /// `savings`, parsed; zero without them.
    #[serde(skip)]
    sums: TrafficSums,
    bypasses: Option<WithJson<BypassList>>,
    hits: Option<String>,
}

#[derive(Serialize)]
struct MirrorStatus {
    health: WithJson<ClusterHealth>,
    healthy: bool,
    node: String,
    imported_images: usize,
    problems: Vec<MirrorProblem>,
}

/// A [`HealthProblem`] without a page of the console.
#[derive(Serialize)]
struct MirrorProblem {
    severity: Severity,
    what: String,
    next: Option<String>,
}

const STATUS: CliTable<ClusterStatus> = CliTable {
    id: |it| it.overview.text("/health"),
    columns: &[
        column("HEALTH", Keep, |it| it.overview.text("/health")),
        column("NODES UP", Keep, |it| {
            // Scripts wait for a count that includes the seeds, so a pipe gets that one.
            let (up, all) = match terminal::size() {
                Some(_) => it.overview.up_of_all(),
                None => (it.overview.nodes_up, it.overview.nodes),
            };
            cells::fraction(up, all)
        }),
        column("SEEDS", Keep, |it| it.overview.seeds.to_string()),
        column("SCHEDULERS", Keep, |it| it.overview.schedulers.to_string()),
        column("SAVED", Keep, |it| match it.savings {
            Some(_) => size_text(it.sums.saved_or_zero()),
            None => "-".to_owned(),
        }),
        column("HIT RATIO", Keep, |it| {
            hit_ratio(it.sums).unwrap_or_default()
        }),
        column("DISK SHARED", Keep, |it| {
            cells::bytes(it.overview.shared_bytes)
        }),
        column("DOWNLOADS", Keep, |it| it.overview.running.to_string()),
        column("JOBS", Keep, |it| it.overview.jobs_running.to_string()),
    ],
};

const NODE_STATUS: CliTable<MirrorStatus> = CliTable {
    id: |it| it.health.text(""),
    columns: &[
        column("HEALTH", Keep, |it| it.health.text("")),
        column("NODE", Keep, |it| it.node.clone()),
        column("IMPORTED IMAGES", Keep, |it| it.imported_images.to_string()),
    ],
};

#[derive(Debug, Args)]
pub struct StatusArgs {
    #[command(flatten)]
    mirror: MirrorFlags,
}

impl StatusArgs {
    pub(super) async fn run(self, flags: ClusterFlags) -> Result<ExitCode, ClientError> {
        let output = flags.output;
        match ImportRegister::open(&self.mirror, flags.login_file.as_deref()).await {
            Ok(ImportRegister::Manager(client)) => {
                let api = ApiSession { client, output };
                let (status, problem) = tokio::join!(of_cluster(&api), self.identity_problem());
                if let Some(problem) = problem {
                    say(format_args!("note: {problem}"));
                }
                status
            }
            Ok(ImportRegister::Mirror(mirror)) => {
                let status = of_mirror(&mirror).await?;
                print_mirror(&status, &output);
                Ok(ExitCode::from(if status.healthy { 0 } else { UNHEALTHY }))
            }
            Err(ClientError::NoLogin) => {
                if let Err(error) = self.show_only_mirror(&output).await {
                    say(format_args!("note: {error}"));
                }
                Err(ClientError::NoLogin)
            }
            Err(error) => Err(error),
        }
    }

    /// The manager takes a mirror without a valid certificate for a node that is down. Only the
    /// mirror can tell the cause.
    async fn identity_problem(&self) -> Option<String> {
        let mirror = self.mirror.client().ok()?;
        let described = timeout(LOCAL_TIMEOUT, mirror.get(DESCRIPTION_PATH)).await;
        let MirrorDescription {
            settings,
            identity_problem,
            ..
        } = described.ok()?.ok()?;
        Some(printable(&format!(
            "the mirror of {} serves its node, but has no peers: {}",
            settings.node, identity_problem?
        )))
    }

    /// Scripts must not take one mirror's health for the cluster's: JSON has it in another field,
    /// and `-q` prints nothing.
    async fn show_only_mirror(&self, output: &OutputFlags) -> Result<(), ClientError> {
        let status = of_mirror(&self.mirror.client()?).await?;
        if output.is_json() {
            print_line(&format!("{:#}", json!({ "mirror": status })));
        } else if output.is_text() {
            print_mirror(&status, output);
            say(format_args!(
                "note: this is only the mirror of {}; the cluster's status needs a login",
                status.node
            ));
        }
        Ok(())
    }
}

/// The problems of one mirror, and those of the cluster's imported images.
async fn of_mirror(mirror: &MirrorClient) -> Result<MirrorStatus, ClientError> {
    let CountedImports {
        node,
        items,
        problems,
    } = mirror.get(COPIES_PATH).await?;
    let problems = Vec::from_iter(problems.into_iter().map(|what| MirrorProblem {
        severity: Severity::Degraded,
        what,
        next: None,
    }));
    let is_healthy = problems.is_empty();
    let health = if is_healthy {
        ClusterHealth::Ok
    } else {
        ClusterHealth::Degraded
    };
    Ok(MirrorStatus {
        health: WithJson::of(health),
        healthy: is_healthy,
        node,
        imported_images: items.len(),
        problems,
    })
}

fn print_mirror(status: &MirrorStatus, output: &OutputFlags) {
    output.item(&NODE_STATUS, status);
    if output.is_text() {
        for problem in &status.problems {
            print_line(&format!("degraded: {}", printable(&problem.what)));
        }
    }
}

async fn of_cluster(api: &ApiSession) -> Result<ExitCode, ClientError> {
    let overview: WithJson<Overview> = api.client.get(OVERVIEW).await?;
    let is_healthy = overview.is("/health", ClusterHealth::Ok);
    // These need the database, whose failure the overview reports.
    let (savings, bypasses) = tokio::join!(
        api.client.get::<Savings>("/api/v1/savings?limit=1"),
        api.client.get("/api/v1/bypasses?limit=5")
    );
    // If it began to fail only afterwards, "ok" would be wrong.
    let savings = match savings {
        Err(error) if is_healthy => return Err(error),
        savings => savings,
    };
    let sums = savings.as_ref().map(|it| it.total).unwrap_or_default();
    let since = savings.as_ref().ok().map(|it| utc_text(it.since_ms));
    let status = ClusterStatus {
        overview,
        healthy: is_healthy,
        hits: hit_ratio(sums),
        savings: savings.ok().map(|it| it.json["total"].clone()),
        sums,
        bypasses: bypasses.ok(),
    };
    let overview = &status.overview;
    api.output.item(&STATUS, &status);
    if api.output.is_text() {
        if let Some(line) = versions(overview) {
            print_line(&line);
        }
        if let Some(since) = since {
            print_line(&format!("saved and hit ratio: since {since} UTC"));
        }
        if let Some(preheats) = sums.preheats_text() {
            print_line(&format!("preheats, counted apart: {preheats}"));
        }
        if let Some(line) = sites(overview) {
            print_line(&line);
        }
        for problem in &overview.parts("/problems", &overview.problems) {
            print_line(&described(problem));
        }
        for bypass in status.bypasses.iter().flat_map(|it| &it.items) {
            let pulls = count_text(bypass.pulls, "pull");
            let registry = bypass.registry.as_deref().unwrap_or("other registries");
            print_line(&printable(&format!(
                "note: this week, {pulls} from {registry} bypassed the mirrors: {}",
                bypass.why
            )));
            print_remedy("  next: ", bypass);
        }
        for line in open_repositories(overview) {
            print_line(&line);
        }
        let is_unused =
            overview.requests == 0 && sums.served_bytes == 0 && sites(overview).is_none();
        if is_healthy && is_unused && terminal::size().is_some() {
            print_line("No client has pulled through a mirror in the last week.");
            print_line("  next: on each node, sudo darner setup; darner doctor checks the result");
        }
    }
    Ok(if is_healthy {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(UNHEALTHY)
    })
}

fn hit_ratio(sums: TrafficSums) -> Option<String> {
    Some(format!("{:.1} %", sums.hit_ratio()? * 100.0))
}

/// The cluster's version, or how far an upgrade is.
fn versions(overview: &Overview) -> Option<String> {
    let version = |it: &RunningVersion| printable(&it.version);
    let with_count = |it: &RunningVersion| format!("{} ({})", version(it), it.processes);
    match overview.versions.as_slice() {
        [] => None,
        [only] => Some(format!("version: {}", version(only))),
        several => {
            let each: Vec<_> = several.iter().map(with_count).collect();
            Some(format!(
                "versions, with their processes: {}",
                each.join(", ")
            ))
        }
    }
}

/// `None` without sites.
fn sites(overview: &Overview) -> Option<String> {
    let sites = overview.sites;
    if sites.count == 0 {
        return None;
    }
    Some(format!(
        "sites: {} of {} heard in the last 2 hours, {} sent, {} saved; darner nodes --sites lists them",
        sites.heard,
        sites.count,
        size_text(sites.sent_bytes),
        size_text(sites.saved_bytes)
    ))
}

/// The private repositories that need no credentials.
fn open_repositories(overview: &Overview) -> Vec<String> {
    let mut lines = Vec::new();
    for open in &overview.open_repositories {
        let name = printable(&open.name);
        let nodes = count_text(open.nodes as u64, "node");
        lines.push(format!("open to all clients: {name}, on {nodes}"));
    }
    if let more @ 1.. = overview.open_repositories_unlisted {
        // Viewers get only the number.
        let rest = if lines.is_empty() { "hidden" } else { "more" };
        lines.push(format!(
            "open to all clients: {more} {rest}; darner doctor lists those of a node"
        ));
    }
    lines
}

/// A problem, with what to do about it on the next line.
fn described(problem: &WithJson<HealthProblem>) -> String {
    let severity = printable(&problem.text("/severity"));
    let what = printable(&problem.what);
    let next = printable(&cells::optional(&problem.next));
    if next.is_empty() {
        format!("{severity}: {what}")
    } else {
        format!("{severity}: {what}\n  next: {next}")
    }
}
