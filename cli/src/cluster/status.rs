//! `darner status`.

use std::process::ExitCode;

use clap::Args;
use darner_manager::pulls::views::{count_text, size_text};
use darner_proto::imports::{COPIES_PATH, CountedImports};
use serde_json::{Value, json};

use super::ClusterFlags;
use super::cells::{self, elements, printable, text};
use super::client::ClientError;
use super::collection::ApiSession;
use super::imports::ImportRegister;
use super::mirror_client::{MirrorClient, MirrorFlags};
use super::output::{OutputFlags, print_line};
use super::paths::OVERVIEW;
use super::pulls::print_remedy;
use super::table::{CliTable, column, formatted};
use super::terminal;

const UNHEALTHY: u8 = 3;

const STATUS: CliTable = CliTable {
    id: "health",
    columns: &[
        column("HEALTH", "/health"),
        formatted("NODES UP", "", |it| {
            cells::fraction(it, "nodes_up", "nodes")
        }),
        column("SEEDS", "/seeds"),
        column("SCHEDULERS", "/schedulers"),
        formatted("SAVED", "/savings/saved_bytes", |it| {
            it.as_i64().map_or_else(
                || "-".to_owned(),
                |saved| size_text(saved.max(0).unsigned_abs()),
            )
        }),
        column("HIT RATIO", "/hits"),
        formatted("DISK SHARED", "/shared_bytes", cells::bytes),
        column("DOWNLOADS", "/running"),
        column("JOBS", "/jobs_running"),
    ],
};

const NODE_STATUS: CliTable = CliTable {
    id: "health",
    columns: &[
        column("HEALTH", "/health"),
        column("NODE", "/node"),
        column("IMPORTED IMAGES", "/imported_images"),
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
        match ImportRegister::open(&self.mirror, flags.login_file.as_deref()).await? {
            ImportRegister::Manager(client) => of_cluster(&ApiSession { client, output }).await,
            ImportRegister::Mirror(mirror) => of_mirror(&mirror, &output).await,
        }
    }
}

/// Without a manager: the problems of one mirror, and those of the cluster's imported images.
async fn of_mirror(mirror: &MirrorClient, output: &OutputFlags) -> Result<ExitCode, ClientError> {
    let CountedImports {
        node,
        items,
        problems,
    } = mirror.get(COPIES_PATH).await?;
    let problems = Vec::from_iter(
        problems
            .iter()
            .map(|what| json!({ "severity": "degraded", "what": what, "next": null })),
    );
    let is_healthy = problems.is_empty();
    let health = if is_healthy { "ok" } else { "degraded" };
    let status = json!({ "health": health, "healthy": is_healthy, "node": node, "imported_images": items.len(), "problems": problems });
    output.item(&NODE_STATUS, &status);
    if output.is_text() {
        problems
            .iter()
            .for_each(|problem| print_line(&described(problem)));
    }
    Ok(ExitCode::from(if is_healthy { 0 } else { UNHEALTHY }))
}

async fn of_cluster(api: &ApiSession) -> Result<ExitCode, ClientError> {
    let mut overview = api.client.get(OVERVIEW).await?;
    let is_healthy = overview["health"] == "ok";
    overview["healthy"] = json!(is_healthy);
    // These need the database, whose failure the overview reports.
    overview["savings"] = api
        .client
        .get("/api/v1/savings?limit=1")
        .await
        .map_or(Value::Null, |mut it| it["total"].take());
    overview["bypasses"] = api
        .client
        .get("/api/v1/bypasses?limit=5")
        .await
        .unwrap_or_default();
    overview["hits"] = json!(hit_ratio(&overview["savings"]));
    api.output.item(&STATUS, &overview);
    if api.output.is_text() {
        if let Some(line) = versions(&overview) {
            print_line(&line);
        }
        for problem in elements(&overview["problems"]) {
            print_line(&described(problem));
        }
        for bypass in elements(&overview["bypasses"]["items"]) {
            let pulls = count_text(bypass["pulls"].as_u64().unwrap_or(0), "pull");
            let registry = bypass["registry"].as_str().unwrap_or("other registries");
            print_line(&printable(&format!(
                "note: this week, {pulls} from {registry} bypassed the mirrors: {}",
                text(&bypass["why"])
            )));
            print_remedy("  next: ", bypass);
        }
        for line in open_repositories(&overview) {
            print_line(&line);
        }
        if is_healthy && overview["requests"] == 0 && terminal::size().is_some() {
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

fn hit_ratio(savings: &Value) -> Option<String> {
    let served = savings["served_bytes"]
        .as_f64()
        .filter(|served| *served > 0.0)?;
    Some(format!(
        "{:.1} %",
        savings["saved_bytes"].as_f64()?.max(0.0) / served * 100.0
    ))
}

/// The cluster's version, or how far an upgrade is. Managers before 0.2.0 do not say.
fn versions(overview: &Value) -> Option<String> {
    let field = |running: &Value, key: &str| printable(&text(&running[key]));
    let with_count = |it: &Value| format!("{} ({})", field(it, "version"), field(it, "processes"));
    match elements(&overview["versions"]) {
        [] => None,
        [only] => Some(format!("version: {}", field(only, "version"))),
        several => {
            let each: Vec<_> = several.iter().map(with_count).collect();
            Some(format!(
                "versions, with their processes: {}",
                each.join(", ")
            ))
        }
    }
}

/// The private repositories that need no credentials.
fn open_repositories(overview: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for open in elements(&overview["open_repositories"]) {
        let [name, nodes] = ["name", "nodes"].map(|key| printable(&text(&open[key])));
        let unit = if nodes == "1" { "node" } else { "nodes" };
        lines.push(format!("open to all clients: {name}, on {nodes} {unit}"));
    }
    if let Some(more @ 1..) = overview["open_repositories_unlisted"].as_u64() {
        // Viewers get only the number.
        let rest = if lines.is_empty() { "hidden" } else { "more" };
        lines.push(format!(
            "open to all clients: {more} {rest}; darner doctor lists those of a node"
        ));
    }
    lines
}

/// A problem, with what to do about it on the next line.
fn described(problem: &Value) -> String {
    let [severity, what, next] =
        ["severity", "what", "next"].map(|key| printable(&text(&problem[key])));
    if next.is_empty() {
        format!("{severity}: {what}")
    } else {
        format!("{severity}: {what}\n  next: {next}")
    }
}
