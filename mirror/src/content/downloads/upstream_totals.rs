//! Upstream traffic of all downloads on this node. A download adds connections if that is faster. Concurrent downloads
//! compete for one link, so only the node's total shows whether it is.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use darner_mirror_exchange::download::NodeUpstreamTotals;

/// The node's upstream counters. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct UpstreamIntake(Arc<UpstreamIntakeCounters>);

// Relaxed ordering suffices: the counters synchronise nothing else.
#[derive(Debug, Default)]
struct UpstreamIntakeCounters {
    bytes: AtomicU64,
    reads: AtomicU32,
}

/// Counts as one active read until dropped.
#[derive(Debug)]
pub(super) struct ActiveReadGuard(UpstreamIntake);

impl UpstreamIntake {
    pub(super) fn begin(&self) -> ActiveReadGuard {
        self.0.reads.fetch_add(1, Ordering::Relaxed);
        ActiveReadGuard(self.clone())
    }

    /// Adds received bytes and returns the node's totals.
    pub(super) fn received(&self, bytes: u64) -> NodeUpstreamTotals {
        NodeUpstreamTotals {
            bytes: self.0.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes,
            reads: self.0.reads.load(Ordering::Relaxed),
        }
    }
}

impl Drop for ActiveReadGuard {
    fn drop(&mut self) {
        self.0.0.reads.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_reads_count_until_they_end() {
        let node = UpstreamIntake::default();
        let one = node.begin();
        let other = node.clone().begin();
        assert_eq!(node.received(5), NodeUpstreamTotals { bytes: 5, reads: 2 });
        drop(other);
        assert_eq!(node.received(2), NodeUpstreamTotals { bytes: 7, reads: 1 });
        drop(one);
        assert_eq!(node.received(0).reads, 0);
    }
}
