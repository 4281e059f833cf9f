//! `darner savings`: the traffic that was saved in a period, and the images that saved most.

use clap::Args;
use darner_api::pulls::query::{DEFAULT_SINCE, PeriodQuery};
use darner_api::pulls::totals::{RepositorySavings, TrafficSums};
use darner_api::pulls::views::{signed_size_text, size_text};
use darner_api::pulls::waits::RepositoryWaits;
use serde::Serialize;

use super::ClusterFlags;
use super::cells::{self, printable};
use super::client::ClientError;
use super::mirror_client::MirrorFlags;
use super::output::{OutputFlags, print_line};
use super::table::ColumnFit::{Below, Keep, Omit, Shorten};
use super::table::{CliTable, column};

const REPOSITORIES: CliTable<RepositorySavings> = CliTable {
    id: |it| it.name.clone(),
    columns: &[
        column("IMAGE", Shorten, |it| it.name.clone()),
        column("SAVED", Keep, |it| signed_size_text(it.sums.saved_bytes)),
        column("PULLS", Omit, |it| it.sums.pulls.to_string()),
        column("TO CLIENTS", Omit, |it| cells::bytes(it.sums.served_bytes)),
        column("UPSTREAM", Omit, |it| {
            size_text(it.sums.without_preheats().upstream_bytes)
        }),
        column("ACROSS ZONES", Omit, |it| {
            cells::bytes(it.sums.cross_zone_bytes)
        }),
        column("PREHEATED", Keep, |it| {
            if_preheated(it, it.sums.preheated_bytes)
        }),
        column("PREHEATS READ", Omit, |it| {
            if_preheated(it, it.sums.preheat_upstream_bytes)
        }),
    ],
};

const WAITS: CliTable<RepositoryWaits> = CliTable {
    id: |it| it.name.clone(),
    columns: &[
        column("IMAGE", Shorten, |it| it.name.clone()),
        column("LONGEST", Keep, |it| {
            cells::milliseconds(it.figures.longest_ms)
        }),
        column("MEDIAN", Keep, |it| {
            cells::milliseconds(it.figures.median_ms)
        }),
        column("PULLS", Omit, |it| it.figures.pulls.to_string()),
        column("WHAT WOULD HELP", Below, |it| it.advice.clone()),
    ],
};

fn if_preheated(row: &RepositorySavings, bytes: u64) -> String {
    cells::text_if(row.sums.preheated_bytes > 0, &size_text(bytes))
}

#[derive(Debug, Args)]
pub(super) struct PeriodArgs {
    /// The start of the period: an age or a UTC time, such as 24h or 2026-07-01
    #[arg(long, value_name = "TIME", default_value = DEFAULT_SINCE)]
    since: String,
    /// The end of the period [default: now]
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// List at most this many
    #[arg(long, value_name = "N", default_value = "20", value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
}

#[derive(Debug, Args)]
pub struct SavingsArgs {
    #[command(flatten)]
    period: PeriodArgs,
    #[command(flatten)]
    source: MirrorFlags,
}

impl PeriodArgs {
    pub(super) fn query(self) -> PeriodQuery {
        PeriodQuery {
            limit: Some(self.limit.into()),
            since: Some(self.since),
            until: self.until,
        }
    }
}

impl SavingsArgs {
    pub(super) async fn run(self, flags: &ClusterFlags) -> Result<(), ClientError> {
        let source = self.source.open(flags.login_file.as_deref())?;
        let period = self.period.query();
        let mut savings = source.savings(&period).await?;
        let waits = source
            .pod_waits(&period)
            .await?
            .filter(|it| it.total.pulls > 0 || it.next_step.is_some());
        if let Some(waits) = &waits {
            savings.json["pod_waits"] = waits.json.clone();
        }
        let mut rows = savings.items.clone();
        if flags.output.is_text() && savings.others != TrafficSums::default() {
            rows.push(RepositorySavings {
                name: "(files and others)".to_owned(),
                private: false,
                sums: savings.others,
            });
        }
        print_answer(
            &flags.output,
            &REPOSITORIES,
            &savings,
            &savings.summary,
            &rows,
        );
        if let Some(waits) = waits.filter(|_| flags.output.is_text()) {
            if waits.total.pulls > 0 {
                print_line("");
                print_answer(&flags.output, &WAITS, &waits, &waits.summary, &waits.items);
            }
            let comparison = waits.fast_unpack.as_ref().map(|it| it.summary.clone());
            let step = waits
                .next_step
                .as_ref()
                .map(|it| format!("Next step for {it}."));
            for text in comparison.into_iter().chain(step) {
                print_line("");
                print_line(&printable(&text));
            }
        }
        Ok(())
    }
}

/// Prints an answer. As text, its `summary` is the first line, and `rows` follow.
pub(super) fn print_answer<R>(
    output: &OutputFlags,
    table: &CliTable<R>,
    answer: &impl Serialize,
    summary: &str,
    rows: &[R],
) {
    if output.is_text() {
        print_line(&printable(summary));
        if rows.is_empty() {
            return;
        }
        print_line("");
    }
    output.rows(table, answer, rows);
}
