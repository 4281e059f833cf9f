//! Follows which registries have sent the bytes of a download or a response.
//!
//! A reader knows its registry, and a parent states the senders of its pieces in each response. So
//! the proof that a blob is public travels with the blob, and costs no request.

use std::sync::Arc;

use darner_mirror_store::Senders;
use parking_lot::Mutex;

/// The senders that all sources so far have in common. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Provenance(Arc<Mutex<Option<Senders>>>);

impl Provenance {
    /// Must be called before any byte of the source can be read.
    pub fn add_source(&self, senders: &Senders) {
        self.0
            .lock()
            .get_or_insert_with(|| senders.clone())
            .narrow(senders);
    }

    /// `None` before the first source.
    pub fn senders(&self) -> Option<Senders> {
        self.0.lock().clone()
    }
}
