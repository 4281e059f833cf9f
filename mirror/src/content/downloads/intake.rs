//! Upstream traffic of all downloads on this node. A download adds connections if that is faster. Concurrent downloads
//! compete for one link, so only the node's total shows whether it is.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use super::state::Upstream;

/// The node's upstream counters. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Intake(Arc<Counts>);

// Relaxed ordering suffices: the counters synchronise nothing else.
#[derive(Debug, Default)]
struct Counts {
    bytes: AtomicU64,
    reads: AtomicU32,
}

/// Counts as one active read until dropped.
#[derive(Debug)]
pub(super) struct Reading(Intake);

impl Intake {
    pub(super) fn begin(&self) -> Reading {
        self.0.reads.fetch_add(1, Ordering::Relaxed);
        Reading(self.clone())
    }

    /// Adds received bytes and returns the node's totals.
    pub(super) fn received(&self, bytes: u64) -> Upstream {
        Upstream {
            bytes: self.0.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes,
            reads: self.0.reads.load(Ordering::Relaxed),
        }
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.0.0.reads.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_reads_count_until_they_end() {
        let node = Intake::default();
        let one = node.begin();
        let other = node.clone().begin();
        assert_eq!(node.received(5), Upstream { bytes: 5, reads: 2 });
        drop(other);
        assert_eq!(node.received(2), Upstream { bytes: 7, reads: 1 });
        drop(one);
        assert_eq!(node.received(0).reads, 0);
    }
}
