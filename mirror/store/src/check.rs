//! Checks content that a peer reported as corrupt: hashes it again, and quarantines it if the peer
//! is right.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::digest::Digest;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{StoreInner, blocking, disk};

/// A limit on parallel checks, so that reports do not slow the disk down.
const MAX_CONCURRENT_CHECKS: usize = 2;
/// Content that was found intact is not checked again for this long.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// The number of recent checks that are remembered; further reports are ignored.
const MAX_RECENT_CHECKS: usize = 1024;

#[derive(Debug)]
pub(super) struct CorruptionChecks {
    recent: Mutex<HashMap<Digest, Instant>>,
    slots: Semaphore,
}

impl Default for CorruptionChecks {
    fn default() -> Self {
        Self {
            recent: Mutex::default(),
            slots: Semaphore::new(MAX_CONCURRENT_CHECKS),
        }
    }
}

impl CorruptionChecks {
    /// Whether a check may run now; if so, records it.
    fn begin(&self, digest: &Digest) -> bool {
        let mut recent = self.recent.lock();
        if recent.len() >= MAX_RECENT_CHECKS {
            recent.retain(|_, started_at| started_at.elapsed() < RECHECK_INTERVAL);
        }
        let is_due = recent
            .get(digest)
            .is_none_or(|started_at| started_at.elapsed() >= RECHECK_INTERVAL);
        let runs = is_due && recent.len() < MAX_RECENT_CHECKS;
        if runs {
            recent.insert(*digest, Instant::now());
        }
        runs
    }

    fn forget(&self, digest: &Digest) {
        self.recent.lock().remove(digest);
    }
}

impl StoreInner {
    /// Whether `file` is still the content's file. It may have been evicted and downloaded again
    /// since it was opened.
    fn is_current(&self, digest: &Digest, file: &File) -> bool {
        let current = self.blob_file(digest);
        current.is_ok_and(|current| disk::is_same(file, &current))
    }

    pub(super) fn quarantine_file(&self, digest: &Digest, file: &File) {
        if self.is_current(digest, file) {
            self.quarantine(digest);
        }
    }

    pub(super) fn file_read_failed(&self, digest: &Digest, file: &File, error: &std::io::Error) {
        if self.is_current(digest, file) {
            self.read_failed(digest, error);
        }
    }
}

pub(super) async fn check(store: &Arc<StoreInner>, digest: &Digest) {
    if store.ledger.lock().size_of(digest).is_none() || !store.checks.begin(digest) {
        return;
    }
    let Ok(_slot) = store.checks.slots.acquire().await else {
        return;
    };
    let (inner, digest) = (store.clone(), *digest);
    let stop = CancellationToken::new();
    // Stops reading when the caller is dropped.
    let _guard = stop.clone().drop_guard();
    if let Err(error) = blocking(move || check_now(&inner, &digest, &stop)).await {
        tracing::debug!(%digest, %error, "a check was interrupted");
    }
}

fn check_now(store: &Arc<StoreInner>, digest: &Digest, stop: &CancellationToken) {
    let Some(content) = store.open_content(digest) else {
        return;
    };
    // The digest of a file may be unknown.
    let Some(expected) = store.content_digest(digest) else {
        return;
    };
    let found = disk::has_digest(content.file(), content.size(), &expected, || {
        stop.is_cancelled()
    });
    match found {
        Ok(Some(true)) => {
            tracing::info!(%digest, "content that a peer reported as corrupt is intact")
        }
        Ok(None) => {}
        Err(error) => store.file_read_failed(digest, content.file(), &error),
        Ok(Some(false)) => {
            store.quarantine_file(digest, content.file());
            // A new download must be checked again.
            store.checks.forget(digest);
        }
    }
}

#[cfg(test)]
impl CorruptionChecks {
    pub(super) fn clone_recent(&self) -> HashMap<Digest, Instant> {
        self.recent.lock().clone()
    }
}
