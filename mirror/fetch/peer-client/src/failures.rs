//! Whether the cluster is worth waiting for.
//!
//! A look-up, download or pass-through that has taken [the last step](super::last_step) records
//! here if upstream then delivered what the cluster had not. The next ones wait only a moment, so
//! an image of many layers pays the timeout once. The cluster is still asked first, and its first
//! delivery ends this.
//!
//! A failure counts for 30 s. A node that still gets pieces, of any blob, takes the cluster for
//! busy and records none.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::name::RegistryName;
use darner_proto::timeouts;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{ClusterCondition, ClusterFinding, Peers, SwarmHandle};

/// After this time the cluster gets the full timeout again: with small blobs, upstream may always
/// be first.
const REMEMBER_FOR: Duration = Duration::from_secs(30);
const MAX_RECORDS: usize = 256;

/// What the cluster does for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ClusterService {
    Lookups,
    Content,
}

/// Files have no registry.
type FailedService = (ClusterService, Option<RegistryName>);

/// Clones share the records.
#[derive(Debug, Clone, Default)]
pub struct ClusterFailures {
    failed_at: Arc<Mutex<HashMap<FailedService, Instant>>>,
    /// When a parent last delivered a piece, of any download.
    piece_at: Arc<Mutex<Option<Instant>>>,
}

impl ClusterFailures {
    /// Records what a download or pass-through has found out.
    pub fn record(&self, finding: ClusterFinding, registry: Option<&RegistryName>) {
        match finding {
            ClusterFinding::Delivers => self.delivered(ClusterService::Content, registry),
            ClusterFinding::Fails => self.failed(ClusterService::Content, registry),
        }
    }

    /// Upstream has delivered what this node had waited for in vain.
    pub fn failed(&self, service: ClusterService, registry: Option<&RegistryName>) {
        let is_busy = self
            .piece_at
            .lock()
            .is_some_and(|at| at.elapsed() < timeouts::BUSY_CLUSTER);
        if is_busy && service == ClusterService::Content {
            return;
        }
        let mut records = self.failed_at.lock();
        records.retain(|_, at| at.elapsed() < REMEMBER_FOR);
        if records.len() < MAX_RECORDS {
            // A short wait proves nothing, so it does not renew the record.
            let record = records.entry((service, registry.cloned()));
            record.or_insert_with(Instant::now);
        }
    }

    pub fn delivered(&self, service: ClusterService, registry: Option<&RegistryName>) {
        if service == ClusterService::Content {
            *self.piece_at.lock() = Some(Instant::now());
        }
        self.failed_at.lock().remove(&(service, registry.cloned()));
    }

    pub fn has_failed(&self, service: ClusterService, registry: Option<&RegistryName>) -> bool {
        let records = self.failed_at.lock();
        let at = records.get(&(service, registry.cloned()));
        at.is_some_and(|at| at.elapsed() < REMEMBER_FOR)
    }
}

impl SwarmHandle {
    pub fn failures(&self) -> &ClusterFailures {
        &self.failures
    }

    /// What a download from `registry` can expect.
    pub fn condition(&self, peers: &Peers, registry: Option<&RegistryName>) -> ClusterCondition {
        let has_failed = |service| self.failures.has_failed(service, registry);
        if has_failed(ClusterService::Content) || self.is_cut_off(peers) {
            ClusterCondition::Failing
        } else if has_failed(ClusterService::Lookups) {
            ClusterCondition::Doubtful
        } else {
            ClusterCondition::Working
        }
    }

    pub(super) fn is_cut_off(&self, peers: &Peers) -> bool {
        let owners = self.owners.borrow();
        let others = owners.iter().filter(|owner| owner.id != self.me().id);
        peers.reachability().is_cut_off_from_all(others)
    }
}

#[cfg(test)]
mod tests {
    use super::ClusterService::{Content, Lookups};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failure_concerns_one_service_and_registry_until_a_delivery_or_half_a_minute() {
        let failures = ClusterFailures::default();
        let registry = "reg.test".parse().unwrap();
        let registry = Some(&registry);
        failures.failed(Content, registry);
        assert!(!failures.has_failed(Lookups, registry) && !failures.has_failed(Content, None));
        tokio::time::advance(REMEMBER_FOR / 2).await;
        failures.failed(Content, registry);
        assert!(failures.has_failed(Content, registry));
        tokio::time::advance(REMEMBER_FOR / 2).await;
        assert!(!failures.has_failed(Content, registry));
        failures.failed(Content, registry);
        failures.delivered(Content, registry);
        assert!(!failures.has_failed(Content, registry));
        // One download stalls while another gets pieces.
        failures.failed(Content, registry);
        assert!(!failures.has_failed(Content, registry));
        tokio::time::advance(timeouts::BUSY_CLUSTER).await;
        failures.failed(Content, registry);
        assert!(failures.has_failed(Content, registry));
    }
}
