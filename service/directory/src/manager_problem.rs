//! A problem with the manager: logged when it changes, and reported by the health checks.

use std::error::Error as _;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::Status;

/// Clones share the current problem.
#[derive(Debug, Clone, Default)]
pub(super) struct ManagerProblem {
    manager: Arc<str>,
    problem: Arc<Mutex<Option<String>>>,
}

impl ManagerProblem {
    pub(super) fn with(manager: &str) -> Self {
        Self {
            manager: manager.into(),
            problem: Arc::default(),
        }
    }

    /// Sets the problem, and logs it if it has changed since the last attempt.
    pub(super) fn set(&self, what: &str, status: &Status) {
        let status = StatusSummary(status).to_string();
        let problem = format!("{what}: {}: {status}", self.manager);
        let mut current = self.problem.lock();
        if current.as_ref() != Some(&problem) {
            tracing::warn!(manager = %self.manager, status, "{what}");
            *current = Some(problem);
        }
    }

    pub(super) fn clear(&self) {
        *self.problem.lock() = None;
    }

    pub(super) fn current(&self) -> Option<String> {
        self.problem.lock().clone()
    }
}

/// Displays a status without its metadata, followed by its root cause.
pub(super) struct StatusSummary<'a>(pub(super) &'a Status);

impl fmt::Display for StatusSummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.0.code(), self.0.message())?;
        match std::iter::successors(self.0.source(), |cause| (*cause).source()).last() {
            Some(cause) => write!(f, ": {cause}"),
            None => Ok(()),
        }
    }
}
