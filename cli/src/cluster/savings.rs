//! `darner savings`: the traffic that was saved in a period, and the images that saved most.

use clap::Args;
use darner_api::ApiJson;
use darner_api::pulls::query::{DEFAULT_SINCE, PeriodQuery};
use darner_api::pulls::totals::{RepositorySavings, TrafficSums};
use darner_api::pulls::views::{signed_size_text, size_text};
use serde::{Deserialize as _, Serialize};

use super::ClusterFlags;
use super::cells::{self, printable};
use super::client::ClientError;
use super::mirror_client::MirrorFlags;
use super::output::{OutputFlags, print_line};
use super::table::ColumnFit::{Keep, Omit, Shorten};
use super::table::{ApiTable, CliTable, column};

const REPOSITORIES: ApiTable<RepositorySavings> = CliTable {
    id: |it| it.name().text(),
    columns: &[
        column("IMAGE", Shorten, |it| {
            it.name()
                .get()
                .unwrap_or_else(|| "(files and others)".to_owned())
        }),
        column("SAVED", Keep, |it| {
            signed_size_text(sums(it).without_preheats().saved_bytes)
        }),
        column("PULLS", Omit, |it| it.pulls().text()),
        column("TO CLIENTS", Omit, |it| {
            cells::bytes(it.served_bytes().get())
        }),
        column("UPSTREAM", Omit, |it| {
            size_text(sums(it).without_preheats().upstream_bytes)
        }),
        column("ACROSS ZONES", Omit, |it| {
            cells::bytes(it.cross_zone_bytes().get())
        }),
        column("PREHEATED", Keep, |it| {
            if_preheated(it, sums(it).preheated_bytes)
        }),
        column("PREHEATS READ", Omit, |it| {
            if_preheated(it, sums(it).preheat_upstream_bytes)
        }),
    ],
};

fn sums(row: &ApiJson<RepositorySavings>) -> TrafficSums {
    TrafficSums::deserialize(row.raw()).unwrap_or_default()
}

fn if_preheated(row: &ApiJson<RepositorySavings>, bytes: u64) -> String {
    cells::text_if(sums(row).preheated_bytes > 0, &size_text(bytes))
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
pub(crate) struct SavingsArgs {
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
        let savings = source.savings(&self.period.query()).await?;
        let mut rows = savings.items().elements();
        if flags.output.is_text() && !savings.others().is(TrafficSums::default()) {
            // A row without a name.
            rows.push(ApiJson::new(savings.others().raw().clone()));
        }
        print_answer(
            &flags.output,
            &REPOSITORIES,
            &savings,
            &savings.summary(),
            &rows,
        );
        Ok(())
    }
}

/// Prints an answer. As text, its `summary` is the first line, and `rows` follow.
pub(super) fn print_answer<R>(
    output: &OutputFlags,
    table: &CliTable<R>,
    answer: &impl Serialize,
    summary: &ApiJson<String>,
    rows: &[R],
) {
    if output.is_text() {
        print_line(&printable(&summary.text()));
        if rows.is_empty() {
            return;
        }
        print_line("");
    }
    output.rows(table, answer, rows);
}
