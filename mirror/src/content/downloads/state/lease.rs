//! The right to read upstream: granted by a scheduler, or taken by the task as a fallback.

use std::ops::Range;
use std::time::Duration;

use darner_proto::scheduler::Lease;

use super::reads::RunningRangeRead;
use super::{DownloadAction, DownloadState};

/// The number of a lease that a task takes for itself. Schedulers count from one.
pub(super) const SELF_GRANTED: u64 = 0;

#[derive(Debug)]
pub(super) struct HeldLease {
    pub(super) number: u64,
    pub(super) ranges: Vec<Range<u32>>,
    pub(super) extent: LeaseExtent,
}

/// How much of a lease is read from upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseExtent {
    /// All of it; parents are not asked for these pieces.
    All,
    /// Only until a parent delivers again; parents are asked for the rest meanwhile. Otherwise a stall of a few seconds
    /// would cause a second upstream read of everything.
    UntilParentDelivers,
}

impl DownloadState {
    pub(super) fn leased(&mut self, now: Duration, lease: Lease, out: &mut Vec<DownloadAction>) {
        // Ignore a stale lease.
        if lease.lease < self.newest_lease {
            return;
        }
        if lease.lease > self.newest_lease {
            self.leased_at = now;
        }
        self.newest_lease = lease.lease;
        self.last_progress = now;
        for source in lease.sources {
            self.supplied(source.into(), out);
        }
        let ranges = lease.ranges;
        let outside: Vec<_> = self
            .reads
            .iter()
            .filter(|(_, read)| !read.is_within(&ranges))
            .map(|(number, _)| *number)
            .collect();
        for number in outside {
            self.reads.remove(&number);
            out.push(DownloadAction::CancelRead(number));
        }
        self.lease = Some(HeldLease {
            number: lease.lease,
            ranges,
            extent: LeaseExtent::All,
        });
    }

    pub(super) fn drop_lease(&mut self, out: &mut Vec<DownloadAction>) {
        self.lease = None;
        for number in std::mem::take(&mut self.reads).into_keys() {
            out.push(DownloadAction::CancelRead(number));
        }
    }

    /// Leases all missing pieces to this node without a scheduler.
    pub(super) fn take_own_lease(&mut self, extent: LeaseExtent) {
        self.lease = Some(HeldLease {
            number: SELF_GRANTED,
            ranges: self.held.complement().runs(),
            extent,
        });
    }

    /// A parent has delivered a piece: a stall fallback finishes its running reads and starts no more.
    pub(super) fn parent_delivered(&mut self) {
        let stuck = |lease: &&mut HeldLease| lease.extent == LeaseExtent::UntilParentDelivers;
        if let Some(lease) = self.lease.as_mut().filter(stuck) {
            lease.ranges = self.reads.values().map(RunningRangeRead::pieces).collect();
            if lease.ranges.is_empty() {
                self.lease = None;
            }
        }
    }
}
