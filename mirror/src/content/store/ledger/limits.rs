//! The limits on a store's size, configured or by default.

use super::DiskSpace;

/// The highest default capacity, chosen so as not to surprise operators who configured none.
const DEFAULT_CAPACITY: u64 = 100 << 30;
/// The minimum of the reserve, which is otherwise a twentieth of the disk.
const MIN_RESERVE: u64 = 2 << 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::content::store) struct StoreLimits {
    pub(in crate::content::store) capacity: u64,
    /// Free space to leave on the disk.
    pub(in crate::content::store) reserve: u64,
}

impl StoreLimits {
    /// The limits of a store that takes `used` bytes already. These count as free, and the capacity
    /// never falls below them because the disk has filled up: a restart must not cause eviction.
    pub(in crate::content::store) fn new(
        configured: Option<u64>,
        space: DiskSpace,
        used: u64,
    ) -> Self {
        let available = space.free.saturating_add(used);
        Self {
            capacity: configured.unwrap_or((available / 2).max(used).min(DEFAULT_CAPACITY)),
            reserve: (space.total / 20).max(MIN_RESERVE).min(available / 4),
        }
    }
}
