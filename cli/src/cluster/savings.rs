//! `darner savings`: the traffic that was saved in a period, and the images that saved most.

use clap::Args;
use darner_manager::pulls::query::{DEFAULT_SINCE, PeriodQuery};
use darner_manager::pulls::totals::TrafficSums;
use darner_manager::pulls::views::signed_size_text;
use serde_json::{Value, json};

use super::ClusterFlags;
use super::cells::{self, elements, printable, text};
use super::client::ClientError;
use super::mirror_client::MirrorFlags;
use super::output::{OutputFlags, print_line};
use super::table::ColumnFit::{Omit, Shorten};
use super::table::{CliTable, column, formatted};

const REPOSITORIES: CliTable = CliTable {
    id: "name",
    columns: &[
        formatted("IMAGE", "/name", |it| {
            it.as_str().unwrap_or("(files and others)").to_owned()
        })
        .or(Shorten),
        formatted("SAVED", "/saved_bytes", |it| {
            it.as_i64().map(signed_size_text).unwrap_or_default()
        }),
        column("PULLS", "/pulls").or(Omit),
        formatted("TO CLIENTS", "/served_bytes", cells::bytes).or(Omit),
        formatted("UPSTREAM", "/upstream_bytes", cells::bytes).or(Omit),
        formatted("ACROSS ZONES", "/cross_zone_bytes", cells::bytes).or(Omit),
    ],
};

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
        let mut rows = elements(&savings["items"]).to_vec();
        if flags.output.is_text() && savings["others"] != json!(TrafficSums::default()) {
            rows.push(savings["others"].clone());
        }
        print_answer(&flags.output, &REPOSITORIES, &savings, &rows);
        Ok(())
    }
}

/// Prints an answer. As text, its `summary` is the first line, and `rows` follow.
pub(super) fn print_answer(output: &OutputFlags, table: &CliTable, answer: &Value, rows: &[Value]) {
    if output.is_text() {
        print_line(&printable(&text(&answer["summary"])));
        if rows.is_empty() {
            return;
        }
        print_line("");
    }
    output.rows(table, answer, rows);
}
