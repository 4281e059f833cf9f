//! Decides whether a registry fails. Pure. A node applies it to its own reads, and the manager to
//! those of all its nodes.

use std::fmt;

/// One failed read may be chance.
pub const MIN_FAILED_READS: u64 = 2;
/// Failed reads are forgotten after this time without another one. The alert `DarnerRegistryFails`
/// waits longer.
pub const FAILED_READS_EXPIRE_MS: u64 = 10 * 60_000;

/// The reads from a registry that have failed since the last one that succeeded. Times are Unix
/// time in ms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FailedReads {
    pub count: u64,
    /// The first of them.
    pub since_ms: u64,
    last_ms: u64,
}

impl FailedReads {
    /// Those that still count at `now_ms`.
    pub fn at(self, now_ms: u64) -> Self {
        if now_ms.saturating_sub(self.last_ms) > FAILED_READS_EXPIRE_MS {
            return Self::default();
        }
        self
    }

    pub fn add(&mut self, count: u64, now_ms: u64) {
        *self = self.at(now_ms);
        if count > 0 {
            if self.count == 0 {
                self.since_ms = now_ms;
            }
            self.count = self.count.saturating_add(count);
            self.last_ms = now_ms;
        }
    }

    pub fn is_failing(&self) -> bool {
        self.count >= MIN_FAILED_READS
    }
}

impl fmt::Display for FailedReads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the last {} reads failed, none succeeded", self.count)
    }
}
