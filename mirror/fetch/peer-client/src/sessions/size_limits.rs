//! The largest content that each scheduler accepts. Pure.
//!
//! A scheduler cannot read messages about larger content, and ends the session after some of them.
//! So for such a task that scheduler does not count.

use std::collections::{BTreeMap, BTreeSet};

use darner_proto::geometry::COMMON_MAX_SIZE;
use darner_proto::id::HostId;
use darner_proto::rendezvous;
use darner_proto::scheduler::Join;

#[derive(Debug, Default)]
pub(super) struct SchedulerSizeLimits(BTreeMap<HostId, u64>);

impl SchedulerSizeLimits {
    pub(super) fn set(&mut self, scheduler: HostId, max_size: u64) {
        self.0.insert(scheduler, max_size);
    }

    pub(super) fn forget(&mut self, scheduler: &HostId) {
        self.0.remove(scheduler);
    }

    pub(super) fn accepts(&self, scheduler: &HostId, join: &Join) -> bool {
        join.size <= self.0.get(scheduler).copied().unwrap_or(COMMON_MAX_SIZE)
    }

    /// The scheduler that the task belongs to.
    pub(super) fn first_for(&self, join: &Join, connected: &BTreeSet<HostId>) -> Option<HostId> {
        let mut order = rendezvous::order(&join.task, connected, |id| id).into_iter();
        order
            .find(|scheduler| self.accepts(scheduler, join))
            .cloned()
    }
}
