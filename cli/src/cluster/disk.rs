//! `darner disk`: the images, models and files that fill a node's disk.

use clap::{Args, ValueEnum};
use darner_manager::pulls::views::{count_text, item_name};
use darner_proto::id::HostId;
use serde_json::json;

use super::client::ClientError;
use super::mirror_client::MirrorFlags;
use super::output::print_line;
use super::savings::print_answer;
use super::table::ColumnFit::{Omit, Shorten};
use super::table::{CliTable, column, formatted};
use super::{ClusterFlags, cells, live_names};

const ITEMS: CliTable = CliTable {
    id: "name",
    columns: &[
        column("NAME", "/name").or(Shorten),
        column("KIND", "/kind").or(Omit),
        formatted("SIZE", "/size_bytes", cells::bytes),
        formatted("UNIQUE", "/unique_bytes", cells::bytes).or(Omit),
        formatted("LAST USED", "/last_used_ms", cells::ago),
    ],
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum DiskOrder {
    Size,
    LastUsed,
}

#[derive(Debug, Args)]
pub(crate) struct DiskArgs {
    /// A mirror or seed [default: the mirror on this host]
    #[arg(add = live_names::nodes())]
    node: Option<HostId>,
    /// List the largest or the least recently used first
    #[arg(long, value_name = "KEY", default_value = "size")]
    sort: DiskOrder,
    #[command(flatten)]
    source: MirrorFlags,
}

impl DiskArgs {
    pub(super) async fn run(self, flags: &ClusterFlags) -> Result<(), ClientError> {
        let mut disk = match &self.node {
            Some(node) => {
                self.source
                    .open(flags.login_file.as_deref())?
                    .disk(node)
                    .await?
            }
            None => self.source.client()?.disk().await?,
        };
        if self.sort == DiskOrder::LastUsed {
            disk.usage.items.sort_by_key(|item| item.last_used_ms);
        }
        let rows = disk.usage.items.iter().map(|item| {
            let mut row = json!(item);
            row["name"] = item_name(item).into();
            row
        });
        print_answer(
            &flags.output,
            &ITEMS,
            &json!(disk),
            &rows.collect::<Vec<_>>(),
        );
        if flags.output.is_text() && disk.usage.left_off > 0 {
            print_line(&format!(
                "and {}",
                count_text(disk.usage.left_off, "smaller or private item")
            ));
        }
        Ok(())
    }
}
