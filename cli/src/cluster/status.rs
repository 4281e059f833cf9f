//! `darner status`.

use std::process::ExitCode;

use clap::Args;
use darner_api::ApiJson;
use darner_api::overview::{ClusterHealth, HealthProblem, Overview, RunningVersion, Severity};
use darner_api::pulls::totals::{BypassList, Savings, TrafficSums};
use darner_api::pulls::views::{count_text, size_text};
use darner_proto::imports::{COPIES_PATH, CountedImports};
use serde::Serialize;
use serde_json::json;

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
use crate::run::say;

const UNHEALTHY: u8 = 3;

#[derive(Serialize)]
struct ClusterStatus {
    #[serde(flatten)]
    overview: ApiJson<Overview>,
    healthy: bool,
    savings: ApiJson<TrafficSums>,
    bypasses: ApiJson<BypassList>,
    hits: Option<String>,
}

#[derive(Serialize)]
struct MirrorStatus {
    health: ApiJson<ClusterHealth>,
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
    id: |it| it.overview.health().text(),
    columns: &[
        column("HEALTH", Keep, |it| it.overview.health().text()),
        column("NODES UP", Keep, |it| {
            cells::fraction(&it.overview.nodes_up(), &it.overview.nodes())
        }),
        column("SEEDS", Keep, |it| it.overview.seeds().text()),
        column("SCHEDULERS", Keep, |it| it.overview.schedulers().text()),
        column("SAVED", Keep, |it| {
            it.savings.get().map_or_else(
                || "-".to_owned(),
                |sums| size_text(sums.without_preheats().saved_or_zero()),
            )
        }),
        column("HIT RATIO", Keep, |it| {
            let pulls = it.savings.get().map(TrafficSums::without_preheats);
            pulls.and_then(hit_ratio).unwrap_or_default()
        }),
        column("DISK SHARED", Keep, |it| {
            cells::bytes(it.overview.shared_bytes().get())
        }),
        column("DOWNLOADS", Keep, |it| it.overview.running().text()),
        column("JOBS", Keep, |it| it.overview.jobs_running().text()),
    ],
};

const NODE_STATUS: CliTable<MirrorStatus> = CliTable {
    id: |it| it.health.text(),
    columns: &[
        column("HEALTH", Keep, |it| it.health.text()),
        column("NODE", Keep, |it| it.node.clone()),
        column("IMPORTED IMAGES", Keep, |it| it.imported_images.to_string()),
    ],
};

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    mirror: MirrorFlags,
}

impl StatusArgs {
    pub(super) async fn run(self, flags: ClusterFlags) -> Result<ExitCode, ClientError> {
        let output = flags.output;
        match ImportRegister::open(&self.mirror, flags.login_file.as_deref()).await {
            Ok(ImportRegister::Manager(client)) => of_cluster(&ApiSession { client, output }).await,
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

    /// Scripts must not take one mirror's health for the cluster's: JSON has it in another field, and `-q` prints nothing.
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
        health: ApiJson::of(&health),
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
    let overview: ApiJson<Overview> = api.client.get(OVERVIEW).await?;
    let is_healthy = overview.health().is(ClusterHealth::Ok);
    // These need the database, whose failure the overview reports.
    let savings = api.client.get::<Savings>("/api/v1/savings?limit=1").await;
    let savings = savings.unwrap_or_default().total();
    let bypasses = api.client.get("/api/v1/bypasses?limit=5").await;
    let status = ClusterStatus {
        overview: overview.clone(),
        healthy: is_healthy,
        hits: savings.get().and_then(hit_ratio),
        savings,
        bypasses: bypasses.unwrap_or_default(),
    };
    api.output.item(&STATUS, &status);
    if api.output.is_text() {
        if let Some(line) = versions(&overview) {
            print_line(&line);
        }
        if let Some(preheats) = status.savings.get().and_then(TrafficSums::preheats_text) {
            print_line(&format!("preheats, counted apart: {preheats}"));
        }
        if let Some(line) = sites(&overview) {
            print_line(&line);
        }
        for problem in &overview.problems().elements() {
            print_line(&described(problem));
        }
        for bypass in &status.bypasses.items().elements() {
            let pulls = count_text(bypass.pulls().get().unwrap_or(0), "pull");
            let registry = bypass.registry().get();
            let registry = registry.as_deref().unwrap_or("other registries");
            print_line(&printable(&format!(
                "note: this week, {pulls} from {registry} bypassed the mirrors: {}",
                bypass.why().text()
            )));
            print_remedy("  next: ", bypass);
        }
        for line in open_repositories(&overview) {
            print_line(&line);
        }
        let is_unused = overview.requests().is(0) && sites(&overview).is_none();
        if is_healthy && is_unused && terminal::size().is_some() {
            print_line("No client has pulled through a mirror yet.");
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

/// The cluster's version, or how far an upgrade is. Managers before 0.2.0 do not say.
fn versions(overview: &ApiJson<Overview>) -> Option<String> {
    let version = |it: &ApiJson<RunningVersion>| printable(&it.version().text());
    let with_count = |it: &ApiJson<RunningVersion>| {
        format!("{} ({})", version(it), printable(&it.processes().text()))
    };
    match overview.versions().elements().as_slice() {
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

/// `None` without sites, and from managers up to 0.2.0.
fn sites(overview: &ApiJson<Overview>) -> Option<String> {
    let sites = overview.sites();
    let count = sites.count().get().filter(|count| *count > 0)?;
    Some(format!(
        "sites: {} of {count} heard in the last 2 hours, {} sent, {} saved; darner nodes --sites lists them",
        sites.heard().get()?,
        size_text(sites.sent_bytes().get()?),
        size_text(sites.saved_bytes().get()?)
    ))
}

/// The private repositories that need no credentials.
fn open_repositories(overview: &ApiJson<Overview>) -> Vec<String> {
    let mut lines = Vec::new();
    for open in overview.open_repositories().elements() {
        let name = printable(&open.name().text());
        let nodes = printable(&open.nodes().text());
        let unit = if nodes == "1" { "node" } else { "nodes" };
        lines.push(format!("open to all clients: {name}, on {nodes} {unit}"));
    }
    if let Some(more @ 1..) = overview.open_repositories_unlisted().get() {
        // Viewers get only the number.
        let rest = if lines.is_empty() { "hidden" } else { "more" };
        lines.push(format!(
            "open to all clients: {more} {rest}; darner doctor lists those of a node"
        ));
    }
    lines
}

/// A problem, with what to do about it on the next line.
fn described(problem: &ApiJson<HealthProblem>) -> String {
    let severity = printable(&problem.severity().text());
    let what = printable(&problem.what().text());
    let next = printable(&problem.next().text());
    if next.is_empty() {
        format!("{severity}: {what}")
    } else {
        format!("{severity}: {what}\n  next: {next}")
    }
}
