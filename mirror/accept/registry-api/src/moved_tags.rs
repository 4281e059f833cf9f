//! Notices a tag that the runtime has resolved at the registry itself, to another image than the
//! cluster holds.
//!
//! The runtime still asks the mirror for the manifest, by digest. If that digest is in no held
//! image of the repository, the tag has moved, and no held image may stand for it in an outage.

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

/// The tags that runtimes are now resolving at the registry, by the key of the request that has
/// failed here.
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

    pub(crate) fn has_any(&self, repository: &Repository) -> bool {
        self.0.lock().values().any(|it| it.runs_in(repository))
    }

    /// Ends and returns the repository's tries.
    pub(crate) fn take(&self, repository: &Repository) -> Vec<OwnTry> {
        let mut tries = self.0.lock();
        Vec::from_iter(
            tries
                .extract_if(|_, it| it.runs_in(repository))
                .map(|it| it.1),
        )
    }
}

impl OwnTry {
    fn runs_in(&self, repository: &Repository) -> bool {
        self.repository == *repository && self.began_at.elapsed() < OWN_TRY
    }
}
