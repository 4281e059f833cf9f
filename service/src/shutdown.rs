//! Ordered shutdown of the process.
//!
//! A process stops in this order: it is no longer ready; it accepts no new connections; it
//! withdraws what it announced; running requests may finish within the grace period; the rest is
//! cancelled. [`ProcessShutdown`] signals the two phases (`draining`, `cancelled`) and tracks all
//! tasks, so that none outlives the process part that started it.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::traces::TraceParent;

/// Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct ProcessShutdown {
    draining: CancellationToken,
    cancelled: CancellationToken,
    tracker: TaskTracker,
}

impl ProcessShutdown {
    /// Runs `task` as part of the process. The task should end soon after
    /// [`ProcessShutdown::draining`], or after it finished what it serves. It inherits the caller's
    /// current span.
    #[allow(clippy::disallowed_methods, reason = "the one place that spawns")]
    pub fn spawn<F>(&self, task: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        // Boxed, because tokio's code for a task is otherwise compiled again for each caller's
        // future.
        let task: Pin<Box<dyn Future<Output = F::Output> + Send>> = Box::pin(task);
        let task = TraceParent::current().scope(task);
        tokio::spawn(self.tracker.track_future(task))
    }

    /// Completes once the process accepts no new work, and from then on at once.
    pub async fn draining(&self) {
        self.draining.cancelled().await;
    }

    /// Whether the process accepts no new work.
    pub fn is_draining(&self) -> bool {
        self.draining.is_cancelled()
    }

    /// Completes once running work has to stop too.
    pub async fn cancelled(&self) {
        self.cancelled.cancelled().await;
    }

    /// A token that is cancelled when running work has to stop.
    pub fn cancellation(&self) -> CancellationToken {
        self.cancelled.clone()
    }

    pub fn drain(&self) {
        self.draining.cancel();
    }

    /// Drains, waits up to `grace` for all tasks, then cancels the rest and waits briefly for it.
    /// Returns whether all ended in time.
    pub async fn finish(&self, grace: Duration) -> bool {
        self.drain();
        self.tracker.close();
        let in_time = tokio::time::timeout(grace, self.tracker.wait())
            .await
            .is_ok();
        self.cancelled.cancel();
        if !in_time {
            let _ = tokio::time::timeout(Duration::from_secs(2), self.tracker.wait()).await;
        }
        in_time
    }
}
