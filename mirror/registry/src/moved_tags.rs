//! Notices a tag that the runtime has resolved at the registry itself, to another image than the cluster holds.
//!
//! The runtime still asks the mirror for the manifest, by digest. If this node does not know that digest, the tag has moved, and no
//! held image may stand for it in an outage.

use std::collections::HashMap;
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::name::{Repository, Tag};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The runtime's own try takes 30 seconds at most, unless its settings have further hosts.
pub(crate) const OWN_TRY: Duration = Duration::from_secs(60);
/// Further tries are not followed.
pub(crate) const MAX_TRIES: usize = 4096;

/// The tags that runtimes are now resolving at the registry, by the key of the request that has failed here.
#[derive(Debug, Default)]
pub(crate) struct OwnTries(Mutex<HashMap<Digest, OwnTry>>);

#[derive(Debug)]
pub(crate) struct OwnTry {
    pub(crate) repository: Repository,
    pub(crate) tag: Tag,
    pub(crate) is_private: bool,
    pub(crate) began_at: Instant,
}

impl OwnTries {
    pub(crate) fn begin(&self, key: Digest, own_try: OwnTry) {
        let mut tries = self.0.lock();
        tries.retain(|_, it| it.began_at.elapsed() < OWN_TRY);
        if tries.len() < MAX_TRIES {
            tries.insert(key, own_try);
        }
    }

    /// The mirror has served the tag after all.
    pub(crate) fn end(&self, key: impl FnOnce() -> Digest) {
        let mut tries = self.0.lock();
        if !tries.is_empty() {
            tries.remove(&key());
        }
    }

    /// Ends and returns the repository's tries, if a runtime has come back for a manifest that `is_unknown`.
    pub(crate) fn take_moved(
        &self,
        repository: &Repository,
        is_unknown: impl Fn() -> bool,
    ) -> Vec<OwnTry> {
        let has_moved = |_: &Digest, it: &mut OwnTry| {
            it.repository == *repository && it.began_at.elapsed() < OWN_TRY && is_unknown()
        };
        Vec::from_iter(self.0.lock().extract_if(has_moved).map(|it| it.1))
    }
}
