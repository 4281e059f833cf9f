//! Compares the index and the files when the store is opened.
//!
//! Files that the index knows can be used immediately; their size is checked when they are opened,
//! and soon after the start for all of them. A file that the index does not know was complete when
//! it got its name, but the disk may have lost parts of it since. It can be used after it was
//! hashed in the background. Files without a digest (see [`darner_proto::file`]) cannot be verified
//! and are removed. Entries of the index without a file are removed too.

use darner_proto::digest::Digest;

use super::encoding::BlobRecord;
use super::index::{IndexChange, IndexTable, LoadedIndex};
use super::layout::{self, StoreLayout};
use super::ledger::{Ledger, Victim};
use super::retention::{TtlClock, TtlTable};

/// Unfinished downloads that are kept to be continued.
const MAX_IDLE_PARTIALS: usize = 128;

/// The contents of an opened store, and the necessary changes of its index.
pub(super) struct RecoveredStore {
    pub(super) ledger: Ledger,
    pub(super) changes: Vec<IndexChange>,
}

/// Compares the files in `found` with the index.
pub(super) fn recover(
    layout: &StoreLayout,
    loaded: &LoadedIndex,
    mut found: Vec<Digest>,
) -> RecoveredStore {
    let mut changes = Vec::new();
    let known = known(loaded, &mut changes);
    let mut ledger = Ledger::new();
    found.sort_unstable();
    let mut held = Vec::with_capacity(known.len());
    let mut known = known.into_iter().peekable();
    let mut gone = |digest: Digest| {
        tracing::warn!(%digest, "a blob is missing on the disk");
        forget(&digest, &mut changes);
    };
    for digest in found {
        while let Some((before, _)) = known.next_if(|(known, _)| *known < digest) {
            gone(before);
        }
        match known.next_if(|(known, _)| *known == digest) {
            Some(blob) => held.push(blob),
            // It cannot be verified.
            None if !digest.is_of_content() => layout::remove(&layout.blob(&digest)),
            None => match layout.size_of_blob(&digest) {
                Ok(Some(size)) => ledger.add_unverified(digest, size),
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "a blob is left unused until the next start"),
            },
        }
    }
    known.for_each(|(digest, _)| gone(digest));
    ledger.load(held);
    ledger.load_ttls(TtlTable::load(loaded, ledger.last_stamp(), TtlClock::now()));
    let partials = layout.scan_partials().unwrap_or_else(|error| {
        tracing::warn!(%error, "interrupted downloads are not continued");
        Vec::new()
    });
    for (digest, size, last_use) in partials {
        if ledger.size_of(&digest).is_some() {
            discard(layout, &digest);
        } else {
            ledger.found(digest, size, last_use);
        }
    }
    for victim in drop_stale(&mut ledger) {
        if let Victim::Partial(digest, _) = victim {
            discard(layout, &digest);
        }
    }
    RecoveredStore { ledger, changes }
}

/// The blobs in the index, sorted by digest.
fn known(loaded: &LoadedIndex, changes: &mut Vec<IndexChange>) -> Vec<(Digest, BlobRecord)> {
    let mut known = Vec::with_capacity(loaded.blobs.len());
    for (key, value) in &loaded.blobs {
        match (Digest::from_wire(key), BlobRecord::decode(value)) {
            (Ok(digest), Some(record)) => known.push((digest, record)),
            _ => changes.push(IndexChange::remove(IndexTable::Blobs, key.clone())),
        }
    }
    // They are usually in this order already.
    known.sort_by_key(|(digest, _)| *digest);
    known
}

/// Drops unfinished downloads that are too many.
pub(super) fn drop_stale(ledger: &mut Ledger) -> Vec<Victim> {
    ledger.drop_idle_beyond(MAX_IDLE_PARTIALS)
}

/// Removes a blob from the index.
pub(super) fn forget(digest: &Digest, changes: &mut Vec<IndexChange>) {
    changes.push(IndexChange::remove(IndexTable::Blobs, digest.to_wire()));
    changes.push(IndexChange::remove(IndexTable::PieceMaps, digest.to_wire()));
    if !digest.is_of_content() {
        changes.push(IndexChange::remove(IndexTable::Contents, digest.to_wire()));
    }
}

fn discard(layout: &StoreLayout, digest: &Digest) {
    layout::remove(&layout.partial(digest));
    layout::remove(&layout.journal(digest));
}
