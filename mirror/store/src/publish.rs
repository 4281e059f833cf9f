//! The last steps of storing content. All of them block.
//!
//! For content of up to 16 MiB the index is written later. After a crash such content is hashed
//! again, or downloaded again if it is a file without a digest.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use darner_proto::digest::Digest;

use super::encoding::BlobRecord;
use super::inner::{StoreInner, blob_change};
use super::{StoreError, StoreEvent, disk, layout, now_ms};

/// Larger content becomes visible only after it is durably in the index. Smaller content, like most
/// layers, is hashed again within seconds after a crash, which costs less than waiting.
const SMALL: u64 = 16 << 20;

impl StoreInner {
    /// Stores content that is in memory.
    pub(super) fn put(&self, digest: &Digest, bytes: &[u8]) -> Result<(), StoreError> {
        if !digest.matches(bytes) {
            return Err(self.counted(StoreError::Mismatch(*digest)));
        }
        if self.ledger.lock().size_of(digest).is_some() {
            return Ok(());
        }
        let size = bytes.len() as u64;
        self.evict_and_reserve(size)?;
        let path = self.layout.new_file();
        let written = disk::create(&path).and_then(|file| {
            file.write_all_at(bytes, 0)?;
            Ok(Arc::new(file))
        });
        self.ledger.lock().allocated(size);
        let published = written
            .map_err(|error| self.write_failed(StoreError::io("write", &path, error), size))
            .and_then(|file| self.publish(digest, &file, &path, size));
        if published.is_err() {
            layout::remove(&path);
            let mut ledger = self.ledger.lock();
            ledger.release(size);
            self.metrics.totals(ledger.totals());
        }
        published
    }

    /// Makes verified content, whose space is reserved, durable and visible: syncs `file`, renames
    /// it from `from`, syncs the directory, updates the index and announces the content. Recovery
    /// after a crash relies on this order.
    pub(super) fn publish(
        &self,
        digest: &Digest,
        file: &Arc<File>,
        from: &Path,
        size: u64,
    ) -> Result<(), StoreError> {
        let failed =
            |doing, path: &Path, error| self.write_failed(StoreError::io(doing, path, error), size);
        disk::seal(file).map_err(|error| failed("sync", from, error))?;
        let path = self.layout.blob(digest);
        let last_use = {
            let mut ledger = self.ledger.lock();
            std::fs::rename(from, &path)
                .map_err(|error| failed_io("rename a file to", &path, error))
                .map(|()| {
                    // A running check of the replaced file must not count for this one.
                    ledger.settle(digest, false);
                    ledger.stamp(now_ms())
                })
        };
        let last_use = last_use.map_err(|error| self.write_failed(error, size))?;
        let directory = self.layout.blobs(digest);
        // After a crash, such a file counts only if the index has it, which is written later.
        let may_be_lost = size <= SMALL && !digest.is_of_content();
        if !may_be_lost && let Err(error) = disk::sync_directory(&directory) {
            self.remove_unless_blob(digest);
            return Err(failed("sync", &directory, error));
        }
        let record = BlobRecord { size, last_use };
        self.update_index(digest, record);
        let mut ledger = self.ledger.lock();
        ledger.hold(*digest, record, Arc::downgrade(file));
        let stale = ledger.drop_idle(digest);
        let aside = self.stage_removals(&ledger, stale);
        let _ = self.events.send(StoreEvent::Held(*digest));
        drop(ledger);
        self.remove_all(aside);
        Ok(())
    }

    /// Failure is not an error: without an entry in the index, the content is hashed after a
    /// restart.
    fn update_index(&self, digest: &Digest, record: BlobRecord) {
        let changes = vec![blob_change(digest, record)];
        let indexed = if record.size <= SMALL {
            self.index.submit(changes)
        } else {
            self.index.commit(changes)
        };
        if let Err(error) = indexed {
            let error = self.counted(error);
            tracing::warn!(%digest, %error, "cannot add content to the index");
        }
    }

    /// Removes the file, unless it is in use as a blob already.
    fn remove_unless_blob(&self, digest: &Digest) {
        let ledger = self.ledger.lock();
        if ledger.size_of(digest).is_none() {
            layout::remove(&self.layout.blob(digest));
        }
    }
}

fn failed_io(doing: &'static str, path: &Path, error: std::io::Error) -> StoreError {
    StoreError::io(doing, path, error)
}
