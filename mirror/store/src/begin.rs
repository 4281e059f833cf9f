//! Starts a download: joins the one in progress, continues an interrupted one, or makes room for a
//! new one. Everything here blocks.

use std::fs::File;
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::geometry::MAX_SIZE;

use super::disk;
use super::error::StoreError;
use super::journal::{JournaledPieces, PieceJournal};
use super::ledger::DownloadPhase;
use super::partial::{PartialContent, PartialShared};
use super::{StoreInner, now_ms};

/// A file that is not in the index is verified immediately if it has at most this many bytes, which
/// takes a second or two even on a slow disk. Larger ones are downloaded again.
const MAX_INLINE_VERIFY_BYTES: u64 = 256 << 20;
/// Smaller content gets no journal. Downloading it again after a restart costs less than an
/// additional file for each small layer, and most layers are small.
const MIN_JOURNALED: u64 = 4 << 20;

/// What exists of a content when its download is requested.
enum ExistingDownload {
    Live(Arc<PartialShared>),
    /// A file of an interrupted download, which the caller must now check.
    Interrupted,
    Nothing,
}

/// There is only one download of a digest at a time.
pub(super) fn begin(
    store: &Arc<StoreInner>,
    digest: &Digest,
    size: u64,
) -> Result<PartialContent, StoreError> {
    if size > MAX_SIZE {
        return Err(StoreError::TooLarge(size));
    }
    verify_unindexed(store, digest)?;
    let interrupted = match find_existing(store, digest, size)? {
        ExistingDownload::Live(shared) => return Ok(PartialContent { shared }),
        ExistingDownload::Interrupted => true,
        ExistingDownload::Nothing => {
            if let Some(present) = reserve(store, digest, size)? {
                return Ok(present);
            }
            false
        }
    };
    // From here on, the entry in the ledger belongs to this call, which must remove it on failure.
    match open(store, digest, size, interrupted) {
        Ok(shared) => {
            let shared = Arc::new(shared);
            let mut ledger = store.ledger.lock();
            if let Some(entry) = ledger.partial(digest) {
                entry.phase = DownloadPhase::Live(Arc::downgrade(&shared));
            }
            if !interrupted {
                ledger.allocated(size);
            }
            drop(ledger);
            store.partials_changed.notify_all();
            Ok(PartialContent { shared })
        }
        Err(error) => {
            if !interrupted {
                store.ledger.lock().allocated(size);
            }
            store.drop_partial(digest);
            Err(store.write_failed(error, size))
        }
    }
}

/// Verifies a file that waits for that, since it may be the wanted content. If it is too large or
/// cannot be read, it stays until the download replaces it.
fn verify_unindexed(store: &Arc<StoreInner>, digest: &Digest) -> Result<(), StoreError> {
    let found = store.ledger.lock().unverified(digest);
    if let Some(size) = found.filter(|size| *size <= MAX_INLINE_VERIFY_BYTES)
        && let Ok(Some(good)) = store.file_check(digest, size, || false)()
    {
        store.settle_file(digest, good);
    }
    if store.ledger.lock().size_of(digest).is_some() {
        return Err(StoreError::Held(*digest));
    }
    Ok(())
}

fn find_existing(
    store: &Arc<StoreInner>,
    digest: &Digest,
    size: u64,
) -> Result<ExistingDownload, StoreError> {
    let mut ledger = store.ledger.lock();
    loop {
        let Some(partial) = ledger.partial(digest) else {
            return Ok(ExistingDownload::Nothing);
        };
        let present = partial.size;
        match &partial.phase {
            DownloadPhase::Idle if present == size => {
                partial.phase = DownloadPhase::Beginning;
                return Ok(ExistingDownload::Interrupted);
            }
            DownloadPhase::Idle => {
                let victim = ledger.drop_idle(digest);
                let aside = store.stage_removals(&ledger, victim);
                drop(ledger);
                store.remove_all(aside);
                return Ok(ExistingDownload::Nothing);
            }
            DownloadPhase::Live(shared) => {
                if let Some(shared) = shared.upgrade() {
                    drop(ledger);
                    return if present == size {
                        Ok(ExistingDownload::Live(shared))
                    } else {
                        Err(StoreError::Size {
                            digest: *digest,
                            present,
                            asked: size,
                        })
                    };
                }
                // Its last user is dropping it at this moment.
            }
            DownloadPhase::Beginning => {}
        }
        store.partials_changed.wait(&mut ledger);
    }
}

/// Makes room and adds the download to the ledger. Returns a download if another call started one
/// first.
fn reserve(
    store: &Arc<StoreInner>,
    digest: &Digest,
    size: u64,
) -> Result<Option<PartialContent>, StoreError> {
    store.evict_and_reserve(size)?;
    let mut ledger = store.ledger.lock();
    let taken = ledger.partial(digest).is_some() || ledger.size_of(digest).is_some();
    if taken {
        ledger.allocated(size);
        ledger.release(size);
        drop(ledger);
        return begin(store, digest, size).map(Some);
    }
    ledger.begin(*digest, size, now_ms());
    store.metrics.totals(ledger.totals());
    Ok(None)
}

fn open(
    store: &Arc<StoreInner>,
    digest: &Digest,
    size: u64,
    interrupted: bool,
) -> Result<PartialShared, StoreError> {
    if interrupted {
        match resume_interrupted(store, digest, size) {
            Ok(Some((files, journaled))) => {
                tracing::info!(%digest, pieces = journaled.held.len(), "continuing an interrupted download");
                return Ok(PartialShared::new(
                    store.clone(),
                    *digest,
                    size,
                    files,
                    journaled,
                ));
            }
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%digest, %error, "cannot continue an interrupted download; starting again");
            }
        }
    }
    let (path, journal_path) = (store.layout.partial(digest), store.layout.journal(digest));
    let file = disk::create(&path).map_err(|error| StoreError::io("make", &path, error))?;
    disk::allocate(&file, size).map_err(|error| StoreError::io("allocate", &path, error))?;
    let journal = is_resumable(size).then(|| {
        let journal = disk::create(&journal_path);
        journal.and_then(|file| PieceJournal::begin(file, digest, size))
    });
    let journal = journal.transpose();
    let journal = journal.map_err(|error| StoreError::io("begin", &journal_path, error))?;
    let files = (file, journal);
    Ok(PartialShared::new(
        store.clone(),
        *digest,
        size,
        files,
        JournaledPieces::default(),
    ))
}

/// Whether an interrupted download of this size can be continued.
fn is_resumable(size: u64) -> bool {
    size > MIN_JOURNALED
}

type DownloadFiles = (File, Option<PieceJournal>);

/// Opens an interrupted download, with the pieces that its journal claims. None of them is checked
/// yet.
fn resume_interrupted(
    store: &StoreInner,
    digest: &Digest,
    size: u64,
) -> std::io::Result<Option<(DownloadFiles, JournaledPieces)>> {
    if !is_resumable(size) {
        return Ok(None);
    }
    let file = disk::open_writable(&store.layout.partial(digest))?;
    if file.metadata()?.len() != size {
        return Ok(None);
    }
    let journal = disk::open_writable(&store.layout.journal(digest))?;
    let resumed = PieceJournal::resume(journal, digest, size)?;
    Ok(resumed.map(|(journal, journaled)| ((file, Some(journal)), journaled)))
}
