//! How far a client's own request to the registry has got. What a node may serve in its place depends on that.

use std::sync::Arc;

use darner_proto::peer::{FailureCause, RegistryOutage};
use parking_lot::Mutex;

/// For a client without credentials, the anonymous look-up counts as its own request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum OwnRequest {
    #[default]
    NotSent,
    /// The pull's manifest has just failed, and this request gets the same error.
    Skipped,
    /// It is not known to have got past the challenge and the token service.
    SigningIn,
    /// The request for the content itself has no response yet.
    Sent,
    Granted,
    Refused,
    Failed(FailureCause),
}

/// Clones share the state, so it can be read while the request runs.
#[derive(Debug, Clone, Default)]
pub(crate) struct OwnProgress(Arc<Mutex<OwnRequest>>);

impl OwnRequest {
    /// Whether the registry has failed the request for the content itself, and not only a login.
    pub(crate) fn has_failed_at_content(self) -> bool {
        matches!(self, Self::Failed(cause) if cause.outage() == Some(RegistryOutage::Down))
    }
}

impl OwnProgress {
    pub(crate) fn get(&self) -> OwnRequest {
        *self.0.lock()
    }

    pub(crate) fn set(&self, request: OwnRequest) {
        *self.0.lock() = request;
    }
}
