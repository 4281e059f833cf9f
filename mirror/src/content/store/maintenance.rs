//! The store's maintenance thread: checks the sizes of files, verifies files that are not in the
//! index, keeps the reserve on the disk free, and removes abandoned downloads.

use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::StoreInner;
use super::error::StoreError;

/// The interval of maintenance: well within the half minute in which a full disk should be relieved.
const INTERVAL: Duration = Duration::from_secs(10);

/// The thread ends when the sender of `stop` is dropped.
pub(super) fn start(store: &Arc<StoreInner>, stop: Receiver<()>) -> Result<(), StoreError> {
    let weak = Arc::downgrade(store);
    std::thread::Builder::new()
        .name("store-maintain".to_owned())
        .spawn(move || maintain(&weak, &stop))
        .map(drop)
        .map_err(|error| StoreError::io("start a thread for", store.layout.root(), error))
}

fn maintain(store: &Weak<StoreInner>, stop: &Receiver<()>) {
    check_sizes(store, stop);
    loop {
        let more = verify_unknown(store, stop);
        match store.upgrade() {
            Some(store) => store.tidy(),
            None => return,
        }
        if more {
            continue;
        }
        match stop.recv_timeout(INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {}
            _ => return,
        }
    }
}

/// Checks the size of every file once after the start.
fn check_sizes(store: &Weak<StoreInner>, stop: &Receiver<()>) {
    let digests = match store.upgrade() {
        Some(held) => held.ledger.lock().keys(),
        None => return,
    };
    for digest in digests {
        if stop.try_recv() == Err(TryRecvError::Disconnected) {
            return;
        }
        let Some(held) = store.upgrade() else { return };
        held.check_size(&digest);
    }
}

/// Verifies files that are not in the index for one interval. Returns whether there may be more.
fn verify_unknown(store: &Weak<StoreInner>, stop: &Receiver<()>) -> bool {
    let started_at = Instant::now();
    let stopped = || stop.try_recv() == Err(TryRecvError::Disconnected);
    while started_at.elapsed() < INTERVAL && !stopped() {
        let Some(held) = store.upgrade() else {
            return false;
        };
        let next = held.ledger.lock().next_unverified();
        let Some((digest, size)) = next else {
            return false;
        };
        let file = held.open_unverified(&digest);
        // Allows the store to close while a file is read.
        drop(held);
        let Some(file) = file else { continue };
        let found = super::disk::has_digest(&file, size, &digest, stopped);
        if let (Some(held), Some(found)) = (store.upgrade(), found.transpose()) {
            held.settle_file(&digest, found);
        }
    }
    !stopped()
}
