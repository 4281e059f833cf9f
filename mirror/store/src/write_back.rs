//! Syncs a file while it is written, so that little is left to sync before the content becomes
//! visible.
//!
//! The kernel reports a failed write only once, to the first sync afterwards. An error of an
//! earlier sync is therefore remembered, and the content never becomes visible.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

/// Bytes between two syncs: a tenth of a second for a fast disk. Smaller content is synced once.
const SYNC_EVERY_BYTES: u64 = 32 << 20;

#[derive(Debug, Default)]
pub(super) struct WriteBack {
    unsynced: AtomicU64,
    running: AtomicBool,
    failed: Mutex<Option<io::Error>>,
}

impl WriteBack {
    /// Records that `bytes` were written to `file`, and may start a sync in the background. Needs a
    /// tokio runtime.
    pub(super) fn wrote(self: &Arc<Self>, file: &Arc<File>, bytes: u64) {
        let unsynced = self.unsynced.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if unsynced < SYNC_EVERY_BYTES || self.running.swap(true, Ordering::AcqRel) {
            return;
        }
        self.unsynced.store(0, Ordering::Relaxed);
        let (write_back, file) = (self.clone(), file.clone());
        tokio::task::spawn_blocking(move || {
            write_back.sync(|| file.sync_data());
            write_back.running.store(false, Ordering::Release);
        });
    }

    fn sync(&self, sync: impl FnOnce() -> io::Result<()>) {
        let mut failed = self.failed.lock();
        if let Err(error) = sync() {
            failed.get_or_insert(error);
        }
    }

    /// Waits for a running sync. Fails if any sync so far has failed, since earlier writes may be
    /// lost; only the first call returns the error.
    pub(super) fn settled(&self) -> io::Result<()> {
        match self.failed.lock().take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_sync_error_is_reported_at_the_end() {
        let write_back = WriteBack::default();
        write_back.sync(|| Err(io::ErrorKind::StorageFull.into()));
        write_back.sync(|| Ok(()));
        let error = write_back.settled().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }

    #[tokio::test]
    async fn syncs_run_periodically_and_one_at_a_time() {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let write_back = Arc::new(WriteBack::default());
        write_back.wrote(&file, SYNC_EVERY_BYTES - 1);
        assert!(!write_back.running.load(Ordering::Acquire));
        let syncing = write_back.failed.lock();
        write_back.wrote(&file, 1);
        assert!(write_back.running.load(Ordering::Acquire));
        write_back.wrote(&file, 2 * SYNC_EVERY_BYTES);
        assert_eq!(Arc::strong_count(&write_back), 2);
        drop(syncing);
        while write_back.running.load(Ordering::Acquire) {
            tokio::task::yield_now().await;
        }
        assert!(write_back.settled().is_ok());
    }
}
