//! `darner status`.

use std::process::ExitCode;

use darner_manager::pulls::views::{count_text, size_text};
use serde_json::{Value, json};

use super::cells::{self, elements, printable, text};
use super::client::ClientError;
use super::collection::ApiSession;
use super::output::print_line;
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

pub(super) async fn run(api: &ApiSession) -> Result<ExitCode, ClientError> {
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
