//! Hosts that cannot reach a registry which other hosts can reach, or only slowly. Their leases
//! only delay each layer, so they get theirs last.
//!
//! That begins when a host has failed two blobs or has lost its lease to a faster one, and lasts a
//! minute.

use std::collections::BTreeMap;
use std::time::Duration;

use darner_proto::id::HostId;
use darner_proto::name::RegistryName;

/// A single failure may be the registry's.
const FAILURES: u32 = 2;
/// After this time the host gets another lease.
const RETRY_AFTER: Duration = Duration::from_secs(60);
const MAX_RECORDS: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct FailingReaders {
    /// Failures in a row, and the time of the last.
    records: BTreeMap<(HostId, RegistryName), (u32, Duration)>,
}

impl FailingReaders {
    /// Another host has read what `host` could not.
    pub(super) fn failed(&mut self, now: Duration, host: &HostId, registry: &RegistryName) {
        if self.records.len() >= MAX_RECORDS {
            self.records.retain(|_, (_, at)| now < *at + RETRY_AFTER);
        }
        if self.records.len() < MAX_RECORDS {
            let record = self.records.entry((host.clone(), registry.clone()));
            let (failures, at) = record.or_default();
            (*failures, *at) = (failures.saturating_add(1), now);
        }
    }

    /// A trial has shown that another host reads much faster.
    pub(super) fn lost_trial(&mut self, now: Duration, host: &HostId, registry: &RegistryName) {
        for _ in 0..FAILURES {
            self.failed(now, host, registry);
        }
    }

    pub(super) fn succeeded(&mut self, host: &HostId, registry: &RegistryName) {
        if !self.records.is_empty() {
            self.records.remove(&(host.clone(), registry.clone()));
        }
    }

    pub(super) fn contains(&self, now: Duration, host: &HostId, registry: &RegistryName) -> bool {
        if self.records.is_empty() {
            return false;
        }
        let record = self.records.get(&(host.clone(), registry.clone()));
        record.is_some_and(|(failures, at)| *failures >= FAILURES && now < *at + RETRY_AFTER)
    }
}
