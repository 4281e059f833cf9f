//! Limits the requests that are served at the same time, and those that wait.

use std::sync::Arc;

use axum::body::Body;
use darner_mirror_content::Bottleneck;
use darner_mirror_content::observer::ObservedRequest;
use darner_mirror_limits::requests::MAX_QUEUED;
use darner_mirror_listeners::{BodyOutlet, UntilSent};
use http::Response;
use http_body::Body as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::RequestAccounting;
use super::metrics::RequestFailure;

/// Smaller responses need no permit: even one for each connection takes little memory.
const SMALL: u64 = 16 << 10;

impl RequestAccounting {
    /// Waits for a permit; `None` if none is available in time.
    pub async fn admit(&self, pull: Option<&dyn ObservedRequest>) -> Option<OwnedSemaphorePermit> {
        pull.inspect(|pull| pull.wait_for(Bottleneck::REQUEST_LIMIT));
        let permit = self.admission.enter(self.deadline()).await;
        pull.inspect(|pull| pull.wait_for(Bottleneck::Registry));
        if permit.is_none() {
            self.metrics.failed(RequestFailure::Queue);
        }
        permit
    }
}

/// Holds the permit of a request while its response is in memory. Responses that are sent from
/// files release it (with TLS, only a few buffers of them are in memory): slow clients must not
/// block others, and clients that request the same content get it at about the same time.
pub fn hold(
    mut response: Response<Body>,
    outlet: &BodyOutlet,
    permit: Option<OwnedSemaphorePermit>,
) -> Response<Body> {
    let size = response.body().size_hint().exact();
    let is_small = size.is_some_and(|size| size <= SMALL);
    if let Some(permit) = permit.filter(|_| !is_small && !outlet.is_used()) {
        response
            .extensions_mut()
            .insert(UntilSent::new(Arc::new(permit)));
    }
    response
}

/// First come, first served.
#[derive(Debug)]
pub struct Admission {
    running: Arc<Semaphore>,
    waiting: Semaphore,
}

impl Admission {
    pub fn new(max_concurrent: usize) -> Self {
        Self {
            running: Arc::new(Semaphore::new(max_concurrent)),
            waiting: Semaphore::new(MAX_QUEUED),
        }
    }

    /// A permit to hold until the response was sent, or can be sent from a file. `None` if too many
    /// requests wait, or none is available before `deadline`.
    pub async fn enter(&self, deadline: Instant) -> Option<OwnedSemaphorePermit> {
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
