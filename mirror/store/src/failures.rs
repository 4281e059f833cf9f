//! Counts the disk's failures, and stops writing to a disk that fails repeatedly.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::StoreError;
use super::inner::StoreInner;

/// After this many failed writes within [`FAULT_WINDOW`], nothing is written until the window has
/// passed.
const MAX_FAULTS: usize = 3;
const FAULT_WINDOW: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct DiskFailures {
    /// The latest failed writes.
    writes: Mutex<VecDeque<Instant>>,
    /// Whether the log says that nothing can be stored.
    logged: AtomicBool,
}

impl DiskFailures {
    fn write(&self) {
        let mut writes = self.writes.lock();
        writes.push_back(Instant::now());
        if writes.len() > MAX_FAULTS {
            writes.pop_front();
        }
    }

    fn writes_are_suspended(&self) -> bool {
        let writes = self.writes.lock();
        let first = writes.front().filter(|_| writes.len() == MAX_FAULTS);
        first.is_some_and(|first| first.elapsed() < FAULT_WINDOW)
    }
}

impl StoreInner {
    pub(super) fn counted(&self, error: StoreError) -> StoreError {
        self.metrics.failed(&error);
        error
    }

    pub(super) fn full(&self, needed: u64) -> StoreError {
        let capacity = self.capacity.bytes();
        self.counted(StoreError::Full { needed, capacity })
    }

    /// Counts a failed write of content with `size` bytes, and returns the error to report.
    pub(super) fn write_failed(&self, error: StoreError, size: u64) -> StoreError {
        if error.is_out_of_space() {
            return self.full(size);
        }
        if matches!(error, StoreError::Io { .. }) {
            self.failures.write();
        }
        self.counted(error)
    }

    /// Why nothing can be stored, if so.
    pub(super) fn write_problem(&self) -> Option<StoreError> {
        if !self.layout.still_exists() {
            return Some(StoreError::Removed(self.layout.root().to_owned()));
        }
        self.failures
            .writes_are_suspended()
            .then_some(StoreError::Failing)
    }

    /// Logs once that nothing can be stored.
    pub(super) fn log_trouble(&self) {
        let write_problem = self.write_problem();
        let logged = self
            .failures
            .logged
            .swap(write_problem.is_some(), Ordering::Relaxed);
        if let Some(error) = write_problem.filter(|_| !logged) {
            tracing::error!(%error, "nothing can be stored");
        }
    }
}
