//! `darner pulls`: recent pulls, why one was slow, and which bypassed the mirror.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use darner_manager::pulls::query::{PullOrder, PullQuery};
use darner_manager::pulls::views::{
    PullView, count_text, duration_text, layer_name, size_text, source_label,
};
use darner_proto::pulls::{ByteSource, PullId, PullOutcome, WaitCause};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::cells::{self, elements, printable, text};
use super::client::ClientError;
use super::collection::ApiCollection;
use super::mirror_client::MirrorFlags;
use super::output::print_line;
use super::pull_source::{self};
use super::savings::{PeriodArgs, print_answer};
use super::table::ColumnFit::{Below, Omit, Shorten};
use super::table::{CliTable, column, formatted};
use super::{ClusterFlags, live_names};
use crate::run::say;

/// With the other columns of a layer, a timeline fits 80 characters.
const TIMELINE_WIDTH: u64 = 24;

const PULLS: ApiCollection = ApiCollection {
    path: pull_source::PULLS,
    table: CliTable {
        id: "id",
        columns: &[
            column("ID", "/id"),
            formatted("IMAGE", "", name_cell).or(Shorten),
            column("NODE", "/node").or(Omit),
            column("OUTCOME", "/outcome"),
            formatted("TOOK", "/duration_ms", duration_cell),
            column("WAITED FOR", "/waited_for"),
            formatted("STARTED", "/started_ms", cells::ago).or(Omit),
            formatted("SIZE", "/total_bytes", cells::bytes).or(Omit),
            formatted("MOST FROM", "/main_source", source_cell).or(Omit),
        ],
    },
};

const LAYERS: CliTable = CliTable {
    id: "name",
    columns: &[
        column("LAYER", "/name").or(Shorten),
        column("TIMELINE", "/timeline"),
        formatted("TOOK", "/duration_ms", duration_cell),
        column("WAITED FOR", "/waited_for"),
        formatted("SIZE", "/size_bytes", cells::bytes).or(Omit),
        formatted("MOST FROM", "/main_source", source_cell).or(Omit),
    ],
};

const BYPASSES: CliTable = CliTable {
    id: "registry",
    columns: &[
        formatted("REGISTRY", "/registry", |it| {
            it.as_str().unwrap_or("(others)").to_owned()
        }),
        column("PULLS", "/pulls"),
        column("WHY", "/why"),
        formatted("TO MIRROR THEM", "/remedy", |it| match it.as_str() {
            Some(remedy) if remedy.contains('\n') => "see below".to_owned(),
            remedy => remedy.unwrap_or("-").to_owned(),
        })
        .or(Below),
    ],
};

/// Prints the remedy of a bypass after `lead`. What can be pasted keeps its lines.
pub(super) fn print_remedy(lead: &str, bypass: &Value) {
    let Some(remedy) = bypass["remedy"].as_str() else {
        return;
    };
    for (number, line) in remedy.lines().enumerate() {
        let lead = if number == 0 { lead } else { "    " };
        print_line(&printable(&format!("{lead}{line}")));
    }
}

fn name_cell(pull: &Value) -> String {
    let kind = if pull["kind"] == "preheat" {
        " (preheat)"
    } else {
        ""
    };
    format!("{}{kind}", text(&pull["name"]))
}

fn duration_cell(ms: &Value) -> String {
    ms.as_u64().map(duration_text).unwrap_or_default()
}

fn source_cell(source: &Value) -> String {
    let known = serde_json::from_value(source.clone()).map(source_label);
    known.map_or_else(|_| text(source), str::to_owned)
}

/// Parses one of the API's names for a value.
fn one_of<T>(names: impl IntoIterator<Item = &'static str>) -> impl TypedValueParser<Value = T>
where
    T: DeserializeOwned + Clone + Send + Sync + 'static,
{
    PossibleValuesParser::new(names)
        .try_map(|name| serde_json::from_value::<T>(Value::String(name)))
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct PullsCommand {
    #[command(subcommand)]
    command: Option<PullsSubcommand>,
    /// Only pulls of images and models whose name contains this
    #[arg(value_name = "NAME", add = live_names::images())]
    name: Option<String>,
    /// Only pulls on this node
    #[arg(long, value_name = "ID", add = live_names::nodes())]
    node: Option<String>,
    /// Only pulls with this outcome
    #[arg(long, value_parser = one_of::<PullOutcome>(PullOutcome::ALL.iter().map(|it| it.as_str())))]
    outcome: Option<PullOutcome>,
    /// Only pulls since this age or UTC time, such as 2h or 2026-07-01T12:00
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only pulls before this age or UTC time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// List the latest, the longest or the largest first
    #[arg(long, value_name = "KEY", default_value = "started", value_parser = one_of::<PullOrder>(["started", "duration", "size"]))]
    sort: PullOrder,
    /// List at most this many
    #[arg(long, value_name = "N", default_value = "50", value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
    #[command(flatten)]
    source: MirrorFlags,
}

#[derive(Debug, Subcommand)]
enum PullsSubcommand {
    /// Show what a pull waited for, and a timeline of its layers
    Show {
        /// The pull's id, from the list or the node's log
        #[arg(add = live_names::ids(&PULLS, "/name"))]
        id: PullId,
    },
    /// Count the pulls that bypassed the mirror, and show the setting that would mirror them
    Bypassed(PeriodArgs),
}

impl PullsCommand {
    pub(super) async fn run(self, flags: &ClusterFlags) -> Result<(), ClientError> {
        let (source, output) = (
            self.source.open(flags.login_file.as_deref())?,
            &flags.output,
        );
        match self.command {
            Some(PullsSubcommand::Show { id }) => {
                let pull = source.pull(id).await?;
                output.custom(&json!(pull), "id", || print_pull(&pull));
            }
            Some(PullsSubcommand::Bypassed(period)) => {
                let bypasses = source.bypasses(&period.query()).await?;
                print_answer(output, &BYPASSES, &bypasses, elements(&bypasses["items"]));
                let items = elements(&bypasses["items"])
                    .iter()
                    .filter(|_| output.is_text());
                let mut items = items
                    .filter(|item| text(&item["remedy"]).contains('\n'))
                    .peekable();
                if items.peek().is_some() {
                    print_line(
                        "\nIf darner doctor reports a failed connection to a registry, mend that first.",
                    );
                }
                for item in items {
                    print_line("");
                    print_remedy(&format!("To mirror {}, ", text(&item["registry"])), item);
                }
            }
            None => {
                let query = PullQuery {
                    limit: Some(self.limit.into()),
                    after: None,
                    name: self.name,
                    node: self.node,
                    outcome: self.outcome,
                    since: self.since,
                    until: self.until,
                    sort: Some(self.sort),
                };
                let (pulls, has_more) = source.pulls(&query).await?;
                output.list(&PULLS.table, pulls);
                if has_more {
                    say(format_args!(
                        "note: more pulls match; filter them, or raise --limit"
                    ));
                }
            }
        }
        Ok(())
    }
}

fn print_pull(pull: &PullView) {
    let record = &pull.record;
    let waits = WaitCause::ALL.iter().filter(|it| record.waits_ms[**it] > 0);
    let waits = waits.map(|it| format!("{} {}", it.as_str(), duration_text(record.waits_ms[*it])));
    let sources = ByteSource::ALL.iter().filter(|it| record.bytes[**it] > 0);
    let sources =
        sources.map(|it| format!("{} {}", source_label(*it), size_text(record.bytes[*it])));
    print_line(&format!("{}\n", printable(&pull.summary)));
    for (title, value) in [
        ("IMAGE", name_cell(&json!(pull))),
        ("DIGEST", text(&json!(record.digest))),
        ("NODE", pull.node.clone()),
        ("CLIENT", record.client.clone()),
        ("STARTED", cells::time(&record.started_ms.into())),
        ("WAITED FOR", waits.collect::<Vec<_>>().join(", ")),
        ("FROM", sources.collect::<Vec<_>>().join(", ")),
    ] {
        if !value.is_empty() {
            print_line(&format!("{title:12}{}", printable(&value)));
        }
    }
    let layers = record.layers.iter().map(|layer| {
        let (start, length) = pull.bar_of(layer, TIMELINE_WIDTH);
        let mark = |at| {
            if (start..start + length).contains(&at) {
                '#'
            } else {
                '.'
            }
        };
        json!({
            "name": layer_name(layer),
            "timeline": (0..TIMELINE_WIDTH).map(mark).collect::<String>(),
            "duration_ms": layer.duration_ms,
            "waited_for": layer.waits_ms.largest(),
            "size_bytes": layer.size_bytes,
            "main_source": layer.bytes.largest(),
        })
    });
    if !record.layers.is_empty() {
        print_line("");
        LAYERS.print(&layers.collect::<Vec<_>>());
    }
    if record.layers_left_off > 0 {
        print_line(&format!(
            "and {}",
            count_text(record.layers_left_off, "faster layer")
        ));
    }
}
