//! Which nodes hold which images, as the nodes report it. The catalog is in memory; nodes report
//! everything again to a manager that has started. It covers only the nodes that this manager
//! hears. [`catalog`] is the state machine; [`ImageCatalogHandle`] shares it and drops nodes that
//! have left the cluster.

use std::sync::Arc;
use std::time::Duration;

use darner_proto_reports::holdings::{HoldingsReply, HoldingsReport};
use darner_proto_reports::pulls::PullRecord;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;
use tokio::time::{MissedTickBehavior, interval};

use crate::members::Members;
use crate::membership::MemberKey;

pub mod catalog;
mod digest_prefix;
mod evidence;
mod id_set;
pub mod outage;
mod privacy;
mod privacy_rows;
pub mod rollout;
mod shared_entries;

#[cfg(test)]
mod tests;
mod views;

use catalog::Catalog;
pub use digest_prefix::DigestPrefix;
pub use views::{
    CatalogHolderView, CatalogImageView, ImageCursor, ImageFilter, ImageRow, Visibility,
};

/// Interval between checks for nodes that have left.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The catalog of images. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct ImageCatalogHandle {
    catalog: Arc<Mutex<Catalog>>,
}

impl ImageCatalogHandle {
    pub fn report(&self, key: &MemberKey, report: HoldingsReport) -> HoldingsReply {
        let mut catalog = self.catalog.lock();
        catalog.privacy.add_holdings(&report, now_ms());
        catalog.apply(key, report)
    }

    /// Notes the repositories that these pulls have found private.
    pub(crate) fn report_pulls(&self, ended: &[PullRecord]) {
        let privacy = &mut self.catalog.lock().privacy;
        ended.iter().for_each(|it| privacy.add_pull(it, now_ms()));
    }

    /// The sequence number of a node's last report.
    pub fn sequence(&self, key: &MemberKey) -> u64 {
        self.catalog.lock().sequence(key)
    }

    /// Reads the catalog under its lock: `read` must be quick.
    pub fn with_state<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        read(&self.catalog.lock())
    }

    /// Drops nodes that have left the cluster, until the process drains.
    pub async fn run(self, members: Members, shutdown: ProcessShutdown) {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    // The images of a node that has moved to another manager would go stale.
                    let present = &members.keys() - &members.with_state(|it| it.nodes_elsewhere());
                    let absent = members.with_state(|it| Vec::from_iter(it.absent_nodes().map(|it| MemberKey::of(&it.0.host))));
                    let mut catalog = self.catalog.lock();
                    catalog.set_absent(absent);
                    catalog.retain_members(|key| present.contains(key));
                }
                () = shutdown.draining() => return,
            }
        }
    }
}
