//! Generates `docs/reference/metrics.md` from the code that registers metrics, and from a running
//! process. The test compares the committed page with both.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use super::{Up, address, get, with_timeout};

const PAGE: &str = "docs/reference/metrics.md";
const HEAD: &str = "# Metrics

Generated from the code; do not edit.

Every process serves its metrics at `/metrics`, in the Prometheus text format, on its `[admin] listen`:

| process | default address |
|---|---|
| mirror, seed, `darner up` | `127.0.0.1:7430` |
| scheduler | `127.0.0.1:7431` |
| manager | `127.0.0.1:7432` |

`darner up` has the metrics of all roles. A metric with labels appears once it has counted something.

Prometheus gets 0 for a new counter or histogram, and its value from the next scrape on. So `rate()` and `increase()` include
the first pulls of a new node, and those from a new registry. Darner recognises a scraper by the header
`X-Prometheus-Scrape-Timeout-Seconds`; other clients always get the current values.

The manual has [the alerts](../how-to/monitoring.md#alerts) and [the query for the saving](../how-to/monitoring.md#how-much-traffic-was-saved).
";
/// Folders of crates, and the headings of their metrics.
const PARTS: [(&str, &str); 4] = [
    ("mirror", "Mirrors and seeds"),
    ("scheduler", "Schedulers"),
    ("manager", "Managers"),
    ("service", "Every process"),
];
/// The metric types of the Prometheus library.
const KINDS: [&str; 3] = ["Counter", "Gauge", "Histogram"];
const PREFIX: &str = "darner_";

#[derive(Debug, PartialEq, Eq)]
struct Metric {
    kind: String,
    labels: String,
    help: String,
}

type Metrics = BTreeMap<String, Metric>;

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The metrics that the crates in a folder register.
fn registered(part: &str) -> Metrics {
    let mut metrics = Metrics::new();
    let mut directories = vec![workspace().join(part)];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|it| it == "rs") {
                let text = fs::read_to_string(&path).unwrap();
                // Skip metrics that only tests register.
                let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
                if !path.ends_with("tests.rs") {
                    metrics.extend(registrations(code));
                }
            }
        }
    }
    metrics
}

/// Finds `: Type = ("name", "help"`, with or without `metrics.add` before the parenthesis.
fn registrations(code: &str) -> Vec<(String, Metric)> {
    let calls = code.match_indices('(');
    calls
        .filter_map(|(at, _)| {
            let (name, rest) = literal(&code[at + 1..])?;
            let (help, _) = literal(rest.strip_prefix(',')?)?;
            let before = code[..at].trim_end_matches("metrics.add").trim_end();
            let (_, declared) = before.strip_suffix('=')?.rsplit_once(": ")?;
            let kind = KINDS.into_iter().find(|kind| declared.contains(kind))?;
            let total = if kind == "Counter" { "_total" } else { "" };
            let metric = Metric {
                kind: kind.to_lowercase(),
                labels: labels(code, declared),
                help: format!("{help}."),
            };
            Some((format!("{PREFIX}{name}{total}"), metric))
        })
        .collect()
}

/// The string that `text` starts with, and what comes after it.
fn literal(text: &str) -> Option<(&str, &str)> {
    text.trim_start().strip_prefix('"')?.split_once('"')
}

/// The fields of the labels' struct.
fn labels(code: &str, declared: &str) -> String {
    let Some((_, rest)) = declared.split_once("Family<") else {
        return String::new();
    };
    let name = rest.split(',').next().unwrap();
    let (_, body) = code.split_once(&format!("struct {name} {{")).unwrap();
    let fields = body.split('}').next().unwrap().lines();
    let names: Vec<_> = fields
        .filter_map(|line| line.trim().split_once(": "))
        .map(|(field, _)| format!("`{field}`"))
        .collect();
    names.join(", ")
}

/// Parses the metrics that a process exports.
fn parse_metrics(text: &str) -> Metrics {
    let mut metrics = Metrics::new();
    for line in text.lines() {
        let Some((keyword, rest)) = line
            .strip_prefix("# ")
            .and_then(|line| line.split_once(' '))
        else {
            continue;
        };
        let (name, value) = rest.split_once(' ').unwrap();
        let metric = metrics.entry(name.to_owned()).or_insert_with(|| Metric {
            kind: String::new(),
            labels: String::new(),
            help: String::new(),
        });
        match keyword {
            "HELP" => value.clone_into(&mut metric.help),
            "TYPE" => value.clone_into(&mut metric.kind),
            other => panic!("{other} in {line}"),
        }
    }
    metrics
}

fn page(exported: &Metrics) -> String {
    let mut page = HEAD.to_owned();
    for (part, title) in PARTS {
        let metrics = registered(part);
        assert!(!metrics.is_empty(), "{part} registers nothing");
        let _ = write!(page, "\n## {title}\n\n");
        page.push_str("| metric | type | labels | meaning |\n|---|---|---|---|\n");
        for (name, metric) in &metrics {
            row(&mut page, name, metric);
        }
        if part == "service" {
            let system = exported
                .iter()
                .filter(|(name, _)| !name.starts_with(PREFIX));
            for (name, metric) in system {
                row(&mut page, name, metric);
            }
        }
    }
    page
}

fn row(page: &mut String, name: &str, metric: &Metric) {
    let Metric { kind, labels, help } = metric;
    let _ = writeln!(page, "| `{name}` | {kind} | {labels} | {help} |");
}

/// The text of `/metrics` of a fresh `darner up`, which has all roles.
fn scrape_up() -> String {
    let data_dir = tempfile::tempdir().unwrap();
    let mut up = Up::start_on_free_ports(data_dir.path(), &[]);
    let log = up.log_until("ready");
    get(address(&log, "admin"), "/metrics")
}

#[test]
fn the_page_of_metrics_is_the_committed_one() {
    with_timeout(|| {
        let exported = parse_metrics(&scrape_up());
        let page = page(&exported);
        let path = workspace().join(PAGE);
        if std::env::var_os("DARNER_WRITE_REFERENCE").is_some() {
            fs::write(&path, &page).unwrap();
        }
        let committed = fs::read_to_string(&path).unwrap_or_default();
        assert!(
            committed == page,
            "{PAGE} is out of date: run ./test generate"
        );
        assert!(exported.len() > 20, "{exported:?}");
        for (name, metric) in &exported {
            let named = format!("| `{name}` | {} | ", metric.kind);
            let row = page.lines().find(|line| line.starts_with(&named));
            let row =
                row.unwrap_or_else(|| panic!("{name}, a {}, is not on the page", metric.kind));
            assert!(row.ends_with(&format!(" | {} |", metric.help)), "{row}");
        }
    });
}
