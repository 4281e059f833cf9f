//! The store's maintenance thread: checks the sizes of files, verifies files that are not in the
//! index or were unreadable, and removes abandoned downloads and expired content.

use std::collections::HashMap;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Weak};
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_service::threads::{self, StopSignal};
use tokio::time::Instant;

use super::StoreInner;
use super::error::StoreError;

const INTERVAL: Duration = Duration::from_secs(10);
/// A file that cannot be read is retried after this many times the duration of the attempt, to
/// spare a failing disk.
const RETRY_FACTOR: u32 = 100;

/// The thread ends when the sender of `stop` is dropped.
pub(super) fn start(store: &Arc<StoreInner>, stop: Receiver<()>) -> Result<(), StoreError> {
    let (weak, mut retries, mut turns) = (Arc::downgrade(store), HashMap::new(), 0..);
    let maintain = move |stop: &StopSignal| {
        let turn = turns.next()?;
        if turn == 0 {
            check_sizes(&weak, stop);
        }
        let more = verify_files(&weak, stop, &mut retries);
        let store = weak.upgrade()?;
        store.tidy();
        store.check_counted_files(turn);
        Some(if more { Duration::ZERO } else { INTERVAL })
    };
    threads::repeat(
        "store-maintain",
        Duration::ZERO,
        StopSignal(stop),
        Box::new(maintain),
    )
    .map_err(|error| StoreError::io("start a thread for", store.layout.root(), error))
}

/// Checks the size of every file once after the start.
fn check_sizes(store: &Weak<StoreInner>, stop: &StopSignal) {
    let digests = match store.upgrade() {
        Some(held) => held.ledger.lock().keys(),
        None => return,
    };
    for digest in digests {
        if stop.is_set() {
            return;
        }
        let Some(held) = store.upgrade() else { return };
        held.check_size(&digest);
    }
}

/// Verifies waiting files for one interval. Returns whether there are more. `retries` has the
/// earliest next attempt for each unreadable file.
fn verify_files(
    store: &Weak<StoreInner>,
    stop: &StopSignal,
    retries: &mut HashMap<Digest, Instant>,
) -> bool {
    let started_at = Instant::now();
    let stopped = || stop.is_set();
    let Some(mut waiting) = store.upgrade().map(|held| {
        let ledger = held.ledger.lock();
        retries.retain(|digest, _| ledger.unverified(digest).is_some());
        ledger.all_unverified()
    }) else {
        return false;
    };
    waiting.retain(|digest| retries.get(digest).is_none_or(|at| *at <= started_at));
    for digest in waiting {
        if started_at.elapsed() >= INTERVAL {
            return true;
        }
        // The store is released here, so that it can close while the file is read.
        let check = store.upgrade().and_then(|held| {
            let size = held.ledger.lock().unverified(&digest)?;
            Some(held.file_check(&digest, size, stopped))
        });
        let Some(check) = check else { continue };
        let checked_at = Instant::now();
        match (check(), store.upgrade()) {
            (Ok(Some(good)), Some(held)) => held.settle_file(&digest, good),
            (Ok(_), _) => return false,
            (Err(error), _) => {
                let retry_at = Instant::now() + INTERVAL.max(checked_at.elapsed() * RETRY_FACTOR);
                if retries.insert(digest, retry_at).is_none() {
                    tracing::warn!(%digest, %error, "cannot verify a file; will retry");
                }
            }
        }
    }
    false
}
