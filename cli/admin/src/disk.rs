//! `darner disk`: the images, models and files that fill a node's disk.

use clap::{Args, ValueEnum};
use darner_api::pulls::views::{count_text, item_name};
use darner_proto::id::HostId;
use darner_proto_reports::pulls::DiskItem;

use super::client::ClientError;
use super::mirror_client::MirrorFlags;
use super::output::print_line;
use super::savings::print_answer;
use super::table::ColumnFit::{Keep, Omit, Shorten};
use super::table::{ApiTable, CliTable, column};
use super::with_json::{WithJson, set_field};
use super::{ClusterFlags, cells, live_names};

const ITEMS: ApiTable<DiskItem> = CliTable {
    id: name_cell,
    columns: &[
        column("NAME", Shorten, name_cell),
        column("KIND", Omit, |it| it.text("/kind")),
        column("SIZE", Keep, |it| cells::bytes(it.size_bytes)),
        column("UNIQUE", Omit, |it| cells::bytes(it.unique_bytes)),
        column("LAST USED", Keep, |it| cells::ago(it.last_used_ms)),
    ],
};

fn name_cell(item: &WithJson<DiskItem>) -> String {
    item_name(&item.name, item.digest)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum DiskOrder {
    Size,
    LastUsed,
}

#[derive(Debug, Args)]
pub struct DiskArgs {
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
        let mut items = disk.parts("/items", &disk.usage.items);
        if self.sort == DiskOrder::LastUsed {
            items.sort_by_key(|item| item.last_used_ms);
            set_field(&mut disk.json, "/items", serde_json::json!(items));
        }
        print_answer(&flags.output, &ITEMS, &disk, &disk.summary, &items);
        let left_off = disk.usage.left_off;
        if flags.output.is_text() && left_off > 0 {
            print_line(&format!(
                "and {}",
                count_text(left_off, "smaller or private item")
            ));
        }
        Ok(())
    }
}
