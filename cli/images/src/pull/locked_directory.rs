//! Keeps a directory locked until its last file operation has ended.
//!
//! A blob that fails cancels the other blobs, but their writes and renames go on in blocking
//! threads. The next pull must not get the lock before these and the cleanup are done.

use std::panic::resume_unwind;
use std::sync::Arc;

use darner_cli_client::created::CreatedPaths;
use darner_service::file_lock::FileLock;
use tokio_util::task::TaskTracker;

#[derive(Debug)]
pub(super) struct LockedDirectory {
    guard: Arc<DirectoryGuard>,
    operations: TaskTracker,
}

/// The fields drop in this order, so the cleanup runs under the lock.
#[derive(Debug)]
struct DirectoryGuard {
    created: CreatedPaths,
    _lock: FileLock,
}

impl LockedDirectory {
    pub(super) fn new(created: CreatedPaths, lock: FileLock) -> Self {
        Self {
            guard: Arc::new(DirectoryGuard {
                created,
                _lock: lock,
            }),
            operations: TaskTracker::new(),
        }
    }

    pub(super) fn keep_files(&self) {
        self.guard.created.keep_files();
    }

    /// Starts `operation` in a blocking thread at once. It runs to its end even if the future is
    /// dropped.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&CreatedPaths) -> T + Send + 'static,
    ) -> impl Future<Output = T> {
        let guard = self.guard.clone();
        let task = self
            .operations
            .spawn_blocking(move || operation(&guard.created));
        async {
            task.await
                .unwrap_or_else(|error| resume_unwind(error.into_panic()))
        }
    }

    /// Waits for all operations, cleans up, and unlocks.
    pub(super) async fn close(self) {
        self.operations.close();
        self.operations.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt as _;
    use tempfile::NamedTempFile;

    use super::*;

    /// A directory with an abandoned operation, which ends when the sender is dropped.
    fn busy_directory(lock: &NamedTempFile) -> (LockedDirectory, mpsc::Sender<()>) {
        let file = lock.reopen().unwrap();
        file.try_lock().unwrap();
        let directory = LockedDirectory::new(CreatedPaths::default(), FileLock(file));
        let (sender, receiver) = mpsc::channel();
        drop(directory.spawn(move |_| receiver.recv()));
        (directory, sender)
    }

    #[tokio::test]
    async fn closing_waits_for_abandoned_operations() {
        let lock = NamedTempFile::new().unwrap();
        let (directory, operation) = busy_directory(&lock);
        let mut closed = Box::pin(directory.close());
        assert!(closed.as_mut().now_or_never().is_none());
        drop(operation);
        closed.await;
        lock.as_file().try_lock().unwrap();
    }

    #[tokio::test]
    async fn an_operation_keeps_the_lock_of_a_dropped_directory() {
        let lock = NamedTempFile::new().unwrap();
        let (directory, _operation) = busy_directory(&lock);
        drop(directory);
        assert!(lock.as_file().try_lock().is_err());
    }
}
