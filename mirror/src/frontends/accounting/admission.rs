//! Limits the requests that are served at the same time, and those that wait.

use std::sync::Arc;

use darner_mirror_limits::requests::MAX_QUEUED;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// First come, first served.
#[derive(Debug)]
pub(crate) struct Admission {
    running: Arc<Semaphore>,
    waiting: Semaphore,
}

impl Admission {
    pub(crate) fn new(max_concurrent: usize) -> Self {
        Self {
            running: Arc::new(Semaphore::new(max_concurrent)),
            waiting: Semaphore::new(MAX_QUEUED),
        }
    }

    /// A permit to hold until the response was sent, or can be sent from a file. `None` if too many
    /// requests wait, or none is available before `deadline`.
    pub(crate) async fn enter(&self, deadline: Instant) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = self.running.clone().try_acquire_owned() {
            return Some(permit);
        }
        let _queue_slot = self.waiting.try_acquire().ok()?;
        let permit = timeout_at(deadline, self.running.clone().acquire_owned()).await;
        permit.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use std::time::Duration;

    fn later() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    #[tokio::test(start_paused = true)]
    async fn queued_request_is_rejected_at_its_deadline() {
        let admission = Admission::new(1);
        let first = admission.enter(later()).await;
        assert!(first.is_some());
        let soon = Instant::now() + Duration::from_secs(1);
        assert!(admission.enter(soon).await.is_none());
        assert_eq!(Instant::now(), soon);
        let (second, ()) = tokio::join!(admission.enter(later()), async { drop(first) });
        assert!(second.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn full_queue_rejects_at_once() {
        let admission = Admission::new(1);
        let _first = admission.enter(later()).await;
        let waiting =
            futures_util::future::join_all((0..MAX_QUEUED).map(|_| admission.enter(later())));
        tokio::pin!(waiting);
        assert!(futures_util::poll!(&mut waiting).is_pending());
        let started = Instant::now();
        assert!(admission.enter(later()).await.is_none());
        assert_eq!(Instant::now(), started);
    }
}
