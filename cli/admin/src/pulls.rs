//! `darner pulls`: recent pulls, why one was slow, and which bypassed the mirror.

use std::io::{self, IsTerminal as _};

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use darner_api::pulls::query::{PullOrder, PullQuery};
use darner_api::pulls::totals::RegistryBypass;
use darner_api::pulls::views::{
    PullView, bar_of, count_text, duration_text, layer_name, reason_text, size_text, source_label,
};
use darner_cli_client::output::say;
use darner_proto::amounts::{ByteSource, WaitCause};
use darner_proto_reports::pulls::{OPENED_IN_OUTAGE, PullId, PullKind, PullOutcome, PulledLayer};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::cells::{self, printable};
use super::client::ClientError;
use super::collection::ApiCollection;
use super::mirror_client::MirrorFlags;
use super::output::print_line;
use super::pull_source::{self};
use super::savings::{PeriodArgs, print_answer};
use super::table::ColumnFit::{Below, Keep, Omit, Shorten};
use super::table::{ApiTable, CliTable, column};
use super::with_json::WithJson;
use super::{ClusterFlags, live_names};

/// With the other columns of a layer, a timeline fits 80 characters.
const TIMELINE_WIDTH: u64 = 24;

const PULLS: ApiCollection<PullView> = ApiCollection {
    path: pull_source::PULLS,
    table: CliTable {
        id: |it| it.record.id.to_string(),
        columns: &[
            column("ID", Keep, |it| it.record.id.to_string()),
            column("IMAGE", Shorten, name_cell),
            column("NODE", Omit, |it| it.node.clone()),
            column("OUTCOME", Keep, |it| it.text("/outcome")),
            column("TOOK", Keep, |it| duration_text(it.record.duration_ms)),
            column("WAITED FOR", Keep, wait_cell),
            column("STARTED", Omit, |it| cells::ago(it.record.started_ms)),
            column("SIZE", Omit, |it| cells::bytes(it.total_bytes)),
            column("MOST FROM", Omit, source_cell),
            column("WHY", Below, reason_cell),
        ],
    },
};

/// Without the kubelets' events, their columns are empty and so left out.
const PULLS_IN_TERMINAL: ApiTable<PullView> = CliTable {
    id: PULLS.table.id,
    columns: &[
        column("ID", Keep, |it| it.record.id.to_string()),
        column("IMAGE", Shorten, name_cell),
        column("OUTCOME", Keep, |it| it.text("/outcome")),
        column("READY IN", Keep, |it| {
            cells::milliseconds(it.pod_wait.as_ref().map(|it| it.ready_ms))
        }),
        column("QUEUED", Omit, |it| {
            cells::milliseconds(it.pod_wait.as_ref().map(|it| it.queued_ms))
        }),
        column("DOWNLOAD", Keep, |it| cells::milliseconds(it.download_ms())),
        column("AFTER IT", Keep, |it| {
            cells::milliseconds(it.pod_wait.as_ref().and_then(|it| it.after_download_ms))
        }),
        column("WAITED FOR", Omit, wait_cell),
        column("NODE", Omit, |it| it.node.clone()),
        column("STARTED", Omit, |it| cells::ago(it.record.started_ms)),
        column("SIZE", Omit, |it| cells::bytes(it.total_bytes)),
        column("MOST FROM", Omit, source_cell),
        column("POD", Below, pod_cell),
        column("WHY", Below, reason_cell),
    ],
};

fn wait_cell(pull: &WithJson<PullView>) -> String {
    match pull.longest_wait() {
        Some(name) => name.to_owned(),
        None => pull.text("/waited_for"),
    }
}

struct LayerRow {
    layer: PulledLayer,
    waited_for: &'static str,
    timeline: String,
}

const LAYERS: CliTable<LayerRow> = CliTable {
    id: |it| layer_name(&it.layer),
    columns: &[
        column("LAYER", Shorten, |it| layer_name(&it.layer)),
        column("TIMELINE", Keep, |it| it.timeline.clone()),
        column("TOOK", Keep, |it| duration_text(it.layer.duration_ms)),
        column("WAITED FOR", Keep, |it| it.waited_for.to_owned()),
        column("SIZE", Omit, |it| cells::bytes(it.layer.size_bytes)),
        column("MOST FROM", Omit, |it| {
            it.layer.bytes.largest().map_or("", source_label).to_owned()
        }),
    ],
};

const BYPASSES: CliTable<RegistryBypass> = CliTable {
    id: |it| cells::optional(&it.registry),
    columns: &[
        column("REGISTRY", Keep, |it| {
            it.registry.clone().unwrap_or_else(|| "(others)".to_owned())
        }),
        column("PULLS", Keep, |it| it.pulls.to_string()),
        column("WHY", Keep, |it| it.why.clone()),
        column("TO MIRROR THEM", Below, |it| match it.remedy.as_deref() {
            Some(remedy) if remedy.contains('\n') => "see below".to_owned(),
            remedy => remedy.unwrap_or("-").to_owned(),
        }),
    ],
};

/// Prints the remedy of a bypass after `lead`. What can be pasted keeps its lines.
pub(super) fn print_remedy(lead: &str, bypass: &RegistryBypass) {
    let Some(remedy) = &bypass.remedy else {
        return;
    };
    for (number, line) in remedy.lines().enumerate() {
        let lead = if number == 0 { lead } else { "    " };
        print_line(&printable(&format!("{lead}{line}")));
    }
}

fn name_cell(pull: &WithJson<PullView>) -> String {
    let kind = if pull.is("/kind", PullKind::Preheat) {
        " (preheat)"
    } else {
        ""
    };
    format!("{}{kind}", pull.name)
}

fn pod_cell(pull: &WithJson<PullView>) -> String {
    pull.pod_wait
        .as_ref()
        .map(|it| it.pod_name())
        .unwrap_or_default()
}

fn reason_cell(pull: &WithJson<PullView>) -> String {
    match pull.record.problem {
        Some(problem) => reason_text(problem, &pull.record.detail),
        None if pull.record.resolution == OPENED_IN_OUTAGE => {
            "served without a check of access, since the registry was down".to_owned()
        }
        None if matches!(
            pull.record.outcome,
            PullOutcome::Failed | PullOutcome::Unknown
        ) && pull.text("/problem").is_empty() =>
        {
            pull.record.detail.clone()
        }
        None => pull.text("/problem"),
    }
}

fn source_cell(pull: &WithJson<PullView>) -> String {
    let known = pull.main_source.map(source_label);
    known.map_or_else(|| pull.text("/main_source"), str::to_owned)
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
pub struct PullsCommand {
    #[command(subcommand)]
    command: Option<PullsSubcommand>,
    /// Only pulls of images and models whose name contains this
    #[arg(value_name = "NAME", add = live_names::images())]
    name: Option<String>,
    /// Only pulls on this node
    #[arg(long, value_name = "ID", add = live_names::nodes())]
    node: Option<String>,
    /// Only pulls with this outcome. Without it, the table leaves out checks of tags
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
        #[arg(add = live_names::ids(&PULLS, |it| it.name.clone()))]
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
                output.custom(&pull, &pull.record.id.to_string(), || print_pull(&pull));
            }
            Some(PullsSubcommand::Bypassed(period)) => {
                let bypasses = source.bypasses(&period.query()).await?;
                let items = &bypasses.items;
                print_answer(output, &BYPASSES, &bypasses, &bypasses.summary, items);
                let items = items.iter().filter(|_| output.is_text());
                let mut items = items
                    .filter(|item| cells::optional(&item.remedy).contains('\n'))
                    .peekable();
                if items.peek().is_some() {
                    print_line(
                        "\nIf darner doctor reports a failed connection to a registry, mend that first.",
                    );
                }
                for item in items {
                    print_line("");
                    print_remedy(
                        &format!("To mirror {}, ", cells::optional(&item.registry)),
                        item,
                    );
                }
            }
            None => {
                let query = PullQuery {
                    limit: Some(self.limit.into()),
                    after: None,
                    name: self.name,
                    node: self.node,
                    outcome: self.outcome,
                    // Scripts get every record.
                    checks: output.is_text().then_some(false),
                    since: self.since,
                    until: self.until,
                    sort: Some(self.sort),
                };
                let (pulls, has_more) = source.pulls(&query).await?;
                // Scripts may rely on the columns of a pipe.
                let table = if io::stdout().is_terminal() {
                    &PULLS_IN_TERMINAL
                } else {
                    &PULLS.table
                };
                output.list(table, pulls);
                crate::verbs::note_if_filter_is_verb("pulls", query.name.as_deref());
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

fn print_pull(pull: &WithJson<PullView>) {
    let waits_ms = pull.record.waits_ms;
    let bytes = pull.record.bytes;
    let waits = WaitCause::ALL.iter().filter(|it| waits_ms[**it] > 0);
    let waits = waits.map(|it| format!("{} {}", pull.name_of(*it), duration_text(waits_ms[*it])));
    let sources = ByteSource::ALL.iter().filter(|it| bytes[**it] > 0);
    let sources = sources.map(|it| format!("{} {}", source_label(*it), size_text(bytes[*it])));
    print_line(&format!("{}\n", printable(&pull.summary)));
    for (title, value) in [
        ("IMAGE", name_cell(pull)),
        ("DIGEST", cells::optional(&pull.record.digest)),
        ("NODE", pull.node.clone()),
        ("POD", pod_cell(pull)),
        ("CLIENT", pull.record.client.clone()),
        ("REASON", pull.record.resolution.clone()),
        ("STARTED", cells::time(pull.record.started_ms)),
        ("WAITED FOR", waits.collect::<Vec<_>>().join(", ")),
        ("FROM", sources.collect::<Vec<_>>().join(", ")),
    ] {
        if !value.is_empty() {
            print_line(&format!("{title:12}{}", printable(&value)));
        }
    }
    let duration_ms = pull.record.duration_ms;
    let layers = pull.record.layers.iter().cloned();
    let layers = layers.map(|layer| {
        let (start, length) = bar_of(&layer, duration_ms, TIMELINE_WIDTH);
        let mark = |at| {
            if (start..start + length).contains(&at) {
                '#'
            } else {
                '.'
            }
        };
        let timeline = (0..TIMELINE_WIDTH).map(mark).collect();
        let waited_for = layer.waits_ms.largest().map_or("", |it| pull.name_of(it));
        LayerRow {
            layer,
            waited_for,
            timeline,
        }
    });
    let layers: Vec<_> = layers.collect();
    if !layers.is_empty() {
        print_line("");
        LAYERS.print(&layers);
    }
    if let left_off @ 1.. = pull.record.layers_left_off {
        print_line(&format!("and {}", count_text(left_off, "faster layer")));
    }
}
