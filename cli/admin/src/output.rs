//! The three forms of a result: text for people, the API's JSON (`-o json`), and ids alone (`-q`).

use std::collections::HashSet;
use std::io::{self, Write as _};

use clap::{Args, ValueEnum};
use darner_service::printable::printable_lines;
use serde::Serialize;
use serde_json::json;

use super::cells::printable;
use super::table::CliTable;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ClusterOutputFormat {
    #[value(alias = "text")]
    Table,
    Json,
}

// Global, so that each subcommand of a command accepts them too.
#[derive(Debug, Args)]
pub struct OutputFlags {
    /// Output format; json has all fields
    #[arg(long, short, global = true, display_order = 100)]
    #[arg(value_name = "FORMAT", default_value = "table")]
    output: ClusterOutputFormat,
    /// Print only ids, one per line
    #[arg(long, short, global = true, display_order = 101)]
    #[arg(conflicts_with = "output")]
    quiet: bool,
}

impl OutputFlags {
    pub(super) fn is_json(&self) -> bool {
        !self.quiet && self.output == ClusterOutputFormat::Json
    }

    pub(super) fn is_text(&self) -> bool {
        !self.quiet && self.output == ClusterOutputFormat::Table
    }

    /// Prints a list, with one row for each item.
    pub fn list<R: Serialize>(&self, table: &CliTable<R>, items: Vec<R>) {
        self.rows(table, &items, &items);
    }

    /// Prints one item, as one row.
    pub(super) fn item<R: Serialize>(&self, table: &CliTable<R>, item: &R) {
        self.rows(table, item, std::slice::from_ref(item));
    }

    /// Prints one item, with a line for each value.
    pub(super) fn details<R: Serialize>(&self, table: &CliTable<R>, item: &R) {
        self.custom(item, &(table.id)(item), || {
            print_line(table.render_details(item).trim_end())
        });
    }

    /// Prints `whole` as JSON, or else `rows`, which are parts of it.
    pub(super) fn rows<R>(&self, table: &CliTable<R>, whole: &impl Serialize, rows: &[R]) {
        let ids = rows.iter().map(table.id);
        self.print(whole, ids, || table.print(rows));
    }

    /// Prints an item whose text is not one row. `-q` prints `id`.
    pub(super) fn custom(&self, item: &impl Serialize, id: &str, print_text: impl FnOnce()) {
        self.print(item, [id.to_owned()], print_text);
    }

    /// Prints the `id` of an item and nothing else, so that scripts need no `-q`.
    pub(crate) fn bare(&self, item: &impl Serialize, id: &str) {
        self.custom(item, id, || print_line(&printable(id)));
    }

    fn print(
        &self,
        whole: &impl Serialize,
        ids: impl IntoIterator<Item = String>,
        print_text: impl FnOnce(),
    ) {
        if self.is_text() {
            print_text();
        } else if self.is_json() {
            print_line(&format!("{:#}", json!(whole)));
        } else {
            // A host with several roles has a row for each, and so has an image with several names.
            let mut printed = HashSet::new();
            for id in ids {
                if printed.insert(id.clone()) {
                    print_line(&printable(&id));
                }
            }
        }
    }
}

/// Writes a line to standard output. A closed pipe is not an error.
pub(super) fn print_line(line: &str) {
    let _ = writeln!(io::stdout().lock(), "{}", printable_lines(line));
}
