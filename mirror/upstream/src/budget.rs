//! What one request of a client may cost: its deadline, and its attempts at a failing registry.
//!
//! The budget goes wherever work is done for the request, so the retries of an owner, of this node and of the client's own
//! account cannot multiply. It also carries the signal that a request is *overdue*: the registry has had its time, and held
//! content may stand in for its answer. Only the registry client can know that, since a request may wait for a slot, a cache or
//! a retry. An overdue request goes on.

mod attempts;

use std::fmt;
use std::sync::Arc;

use darner_proto::peer::FailureCause;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub(crate) use attempts::{Attempts, RequestSender};

/// Clones share the attempts and the signal.
#[derive(Debug, Clone)]
pub struct RequestBudget {
    deadline: Instant,
    attempts: Arc<Mutex<Attempts>>,
    overdue: CancellationToken,
}

impl RequestBudget {
    pub fn until(deadline: Instant) -> Self {
        Self::new(deadline, Attempts::whole())
    }

    /// For work that may use up its `attempts`, since nothing follows it on this node.
    pub fn of_share(deadline: Instant, attempts: u8) -> Self {
        Self::new(deadline, Attempts::share(attempts))
    }

    fn new(deadline: Instant, attempts: Attempts) -> Self {
        Self {
            deadline,
            attempts: Arc::new(Mutex::new(attempts)),
            overdue: CancellationToken::new(),
        }
    }

    /// The time by which the client gets a response. Requests to the registry go on after it, for the next client.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    #[must_use]
    pub fn with_deadline(&self, deadline: Instant) -> Self {
        Self {
            deadline,
            ..self.clone()
        }
    }

    /// The same budget for a part of the work, whose overdue requests are not reported to this one.
    #[must_use]
    pub fn with_own_signal(&self) -> Self {
        Self {
            overdue: CancellationToken::new(),
            ..self.clone()
        }
    }

    pub fn report_overdue(&self) {
        self.overdue.cancel();
    }

    pub fn is_overdue(&self) -> bool {
        self.overdue.is_cancelled()
    }

    pub async fn until_overdue(&self) {
        self.overdue.cancelled().await;
    }

    /// The attempts that an owner may use for this request.
    pub fn share_of_owner(&self) -> u8 {
        self.attempts().share_of_owner()
    }

    /// The registry has failed an owner that was given `share`.
    pub fn charge_owner(&self, share: u8, cause: FailureCause) {
        self.attempts().charge_owner(share, cause);
    }

    /// Begins another round of requests after a pause. Returns whether it is the last; `None` if the attempts allow no more.
    pub fn next_round(&self) -> Option<bool> {
        self.attempts().next_round()
    }

    pub(crate) fn attempts(&self) -> MutexGuard<'_, Attempts> {
        self.attempts.lock()
    }
}

/// Work that asks a registry, and whose caller needs to know when it is overdue.
pub struct Watched<'a, T> {
    work: BoxFuture<'a, T>,
    budget: RequestBudget,
}

impl<'a, T> Watched<'a, T> {
    /// `work` gets the budget with a signal of its own.
    pub fn new<F>(budget: &RequestBudget, work: impl FnOnce(RequestBudget) -> F) -> Self
    where
        F: Future<Output = T> + Send + 'a,
    {
        let budget = budget.with_own_signal();
        Self {
            work: Box::pin(work(budget.clone())),
            budget,
        }
    }

    /// The result, or `None` as soon as a request is overdue. Only after `None` may the work be awaited again.
    pub async fn in_time(&mut self) -> Option<T> {
        tokio::select! {
            biased;
            result = &mut self.work => Some(result),
            () = self.budget.until_overdue() => None,
        }
    }

    /// The result, however late.
    pub async fn finish(&mut self) -> T {
        (&mut self.work).await
    }

    /// The result, or the substitute if the work is overdue and there is one.
    pub async fn or_substitute(mut self, substitute: impl Future<Output = Option<T>>) -> T {
        if let Some(result) = self.in_time().await {
            return result;
        }
        tokio::select! {
            biased;
            result = self.finish() => result,
            Some(substitute) = substitute => substitute,
        }
    }
}

impl<T> fmt::Debug for Watched<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Watched").field(&self.budget).finish()
    }
}
