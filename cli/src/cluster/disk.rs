//! `darner disk`: the images, models and files that fill a node's disk.

use clap::{Args, ValueEnum};
use darner_api::ApiJson;
use darner_api::pulls::views::{count_text, item_name};
use darner_proto::id::HostId;
use darner_proto::pulls::DiskItem;

use super::client::ClientError;
use super::mirror_client::MirrorFlags;
use super::output::print_line;
use super::savings::print_answer;
use super::table::ColumnFit::{Keep, Omit, Shorten};
use super::table::{ApiTable, CliTable, column};
use super::{ClusterFlags, cells, live_names};

const ITEMS: ApiTable<DiskItem> = CliTable {
    id: name_cell,
    columns: &[
        column("NAME", Shorten, name_cell),
        column("KIND", Omit, |it| it.kind().text()),
        column("SIZE", Keep, |it| cells::bytes(it.size_bytes().get())),
        column("UNIQUE", Omit, |it| cells::bytes(it.unique_bytes().get())),
        column("LAST USED", Keep, |it| cells::ago(it.last_used_ms().get())),
    ],
};

fn name_cell(item: &ApiJson<DiskItem>) -> String {
    item_name(&item.name().text(), item.digest().get())
}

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
        let mut items = disk.items().elements();
        if self.sort == DiskOrder::LastUsed {
            items.sort_by_cached_key(|item| item.last_used_ms().get());
            disk.set(|it| it.items(), items.clone().into());
        }
        print_answer(&flags.output, &ITEMS, &disk, &disk.summary(), &items);
        let left_off = disk.left_off().get().unwrap_or(0);
        if flags.output.is_text() && left_off > 0 {
            print_line(&format!(
                "and {}",
                count_text(left_off, "smaller or private item")
            ));
        }
        Ok(())
    }
}
