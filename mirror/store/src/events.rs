//! Tells subscribers when the store gains or loses content.

use darner_proto::digest::Digest;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use super::ContentStore;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreEvent {
    /// Content is complete, verified and durable.
    Held(Digest),
    /// Content is about to be removed.
    Withdrawn(Digest),
    /// Content of this many bytes was corrupt and was withdrawn; it can be downloaded again.
    Damaged(Digest, u64),
}

/// Begins with [`RecvError::Lagged`], which makes the subscriber list the store. Scans and checks
/// change the store from the moment it opens, so a list from before the subscription may be stale.
#[derive(Debug)]
pub struct StoreSubscription {
    events: Receiver<StoreEvent>,
    is_new: bool,
}

impl ContentStore {
    /// Changes when a tag is new or has moved, and when a name is withdrawn or reinstated. Those
    /// store no content.
    pub fn name_changes(&self) -> tokio::sync::watch::Receiver<()> {
        self.inner.name_changes.subscribe()
    }

    pub fn events(&self) -> StoreSubscription {
        StoreSubscription {
            events: self.inner.events.subscribe(),
            is_new: true,
        }
    }
}

impl StoreSubscription {
    pub async fn recv(&mut self) -> Result<StoreEvent, RecvError> {
        if std::mem::take(&mut self.is_new) {
            return Err(RecvError::Lagged(0));
        }
        self.events.recv().await
    }

    /// For a subscriber that is about to list the store.
    pub fn skip_pending(&mut self) {
        (self.events, self.is_new) = (self.events.resubscribe(), false);
    }
}
