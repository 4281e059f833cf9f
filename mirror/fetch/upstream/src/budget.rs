//! What one request of a client may cost: its deadline, and its attempts at a failing registry.
//!
//! The budget goes wherever work is done for the request, so the retries of an owner, of this node
//! and of the client's own account cannot multiply.

mod attempts;

use std::sync::Arc;

use darner_proto::peer::FailureCause;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

pub(crate) use attempts::{Attempts, RequestSender};

/// Clones share the attempts.
#[derive(Debug, Clone)]
pub struct RequestBudget {
    deadline: Instant,
    attempts: Arc<Mutex<Attempts>>,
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
        }
    }

    /// The time by which the client gets a response. Requests to the registry go on after it, for
    /// the next client.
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

    /// The attempts that an owner may use for this request.
    pub fn share_of_owner(&self) -> u8 {
        self.attempts().share_of_owner()
    }

    /// The registry has failed an owner that was given `share`.
    pub fn charge_owner(&self, share: u8, cause: FailureCause) {
        self.attempts().charge_owner(share, cause);
    }

    /// Begins another round of requests after a pause. Returns whether it is the last; `None` if
    /// the attempts allow no more.
    pub fn next_round(&self) -> Option<bool> {
        self.attempts().next_round()
    }

    pub(crate) fn attempts(&self) -> MutexGuard<'_, Attempts> {
        self.attempts.lock()
    }
}
