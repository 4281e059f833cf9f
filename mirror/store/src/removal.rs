//! Removes content and records on request, not to make room.

use std::time::SystemTime;

use darner_proto::digest::Digest;
use darner_proto::name::{Repository, Tag};

use super::index::IndexChange;
use super::index::IndexTable;
use super::records::{StoreRecords, link_key, tag_key};
use super::{ContentStore, StoreError, StoreEvent, recover};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordsToRemove {
    pub tags: Vec<(Repository, Tag)>,
    pub links: Vec<(Repository, Digest)>,
}

impl ContentStore {
    /// When the content was stored. Blocks.
    pub fn written_at(&self, digest: &Digest) -> Option<SystemTime> {
        self.inner.ledger.lock().size_on_disk(digest)?;
        let about = self.inner.blob_path(digest).symlink_metadata();
        about.ok()?.modified().ok()
    }

    /// Removes contents, and returns the number of bytes. Open contents can still be read to their
    /// end. Blocks.
    pub fn remove(&self, contents: &[Digest]) -> u64 {
        let inner = &self.inner;
        let (mut changes, mut paths, mut removed) = (Vec::new(), Vec::new(), 0);
        for digest in contents {
            let mut ledger = inner.ledger.lock();
            let Some(victim) = ledger.take(digest) else {
                continue;
            };
            // There may be no listener.
            let _ = inner.events.send(StoreEvent::Withdrawn(*digest));
            paths.extend(inner.layout.rename_for_removal(&inner.layout.blob(digest)));
            inner.metrics.totals(ledger.totals());
            drop(ledger);
            recover::forget(digest, &mut changes);
            removed += victim.size();
        }
        inner.remove_files(changes, paths);
        removed
    }

    /// Removes the unfinished download of a content. Returns whether there is now neither the
    /// content nor a download. Blocks.
    pub fn clear(&self, digest: &Digest) -> bool {
        let inner = &self.inner;
        let mut ledger = inner.ledger.lock();
        let left = ledger.drop_idle(digest);
        let aside = inner.stage_removals(&ledger, left);
        let is_here = ledger.size_on_disk(digest).is_some() || ledger.partial(digest).is_some();
        drop(ledger);
        inner.remove_all(aside);
        !is_here
    }

    /// Removes records. Fails like [`ContentStore::set_tag`].
    pub fn forget(&self, forgotten: &RecordsToRemove) -> Result<(), StoreError> {
        self.inner.record(|records| records.drop_records(forgotten))
    }
}

impl StoreRecords {
    pub(super) fn drop_records(&mut self, forgotten: &RecordsToRemove) -> Vec<IndexChange> {
        let mut changes = Vec::new();
        for (repository, tag) in &forgotten.tags {
            let records = self.repositories.get_mut(repository);
            if records.is_some_and(|known| known.tags.remove(tag).is_some()) {
                self.count -= 1;
                changes.push(IndexChange::remove(
                    IndexTable::Tags,
                    tag_key(repository, tag),
                ));
            }
        }
        for (repository, digest) in &forgotten.links {
            let records = self.repositories.get_mut(repository);
            if records.is_some_and(|known| known.links.remove(digest).is_some()) {
                self.count -= 1;
                changes.push(IndexChange::remove(
                    IndexTable::Links,
                    link_key(repository, digest),
                ));
            }
        }
        changes
    }
}
