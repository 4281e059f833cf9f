//! Complete content that is open for reading. It can be read to its end even if the store removes
//! it meanwhile.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use darner_proto::digest::Digest;
use futures_util::Stream;

use super::disk;
use super::error::StoreError;
use super::span::{self, FileSpan};
use super::{StoreInner, blocking};

/// When a file was last written (`ctime`), in seconds and nanoseconds.
pub type ChangeTime = (i64, i64);

/// Clones share one open file.
#[derive(Clone)]
pub struct StoredContent {
    digest: Digest,
    size: u64,
    file: Arc<File>,
    store: Weak<StoreInner>,
}

impl StoredContent {
    pub(super) fn new(digest: Digest, size: u64, file: Arc<File>, store: Weak<StoreInner>) -> Self {
        Self {
            digest,
            size,
            file,
            store,
        }
    }

    pub fn digest(&self) -> Digest {
        self.digest
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    /// `None` if the file system does not say.
    pub fn change_time(&self) -> Option<ChangeTime> {
        let metadata = self.file.metadata().ok()?;
        Some((metadata.ctime(), metadata.ctime_nsec()))
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// Reads all bytes of `range`. Fails with [`StoreError::Missing`] past the end. If the disk
    /// cannot read the content, it is withdrawn, so that it is downloaded again.
    pub async fn read(&self, range: Range<u64>) -> Result<Bytes, StoreError> {
        let content = self.clone();
        blocking(move || content.read_now(range)).await?
    }

    pub fn read_now(&self, range: Range<u64>) -> Result<Bytes, StoreError> {
        self.check(&range)?;
        disk::read(&self.file, range)
            .map(Bytes::from)
            .map_err(|source| self.unreadable(source))
    }

    fn check(&self, range: &Range<u64>) -> Result<(), StoreError> {
        if range.start <= range.end && range.end <= self.size {
            return Ok(());
        }
        Err(StoreError::Missing {
            digest: self.digest,
            start: range.start,
            end: range.end,
        })
    }

    pub(super) fn unreadable(&self, source: io::Error) -> StoreError {
        let Some(store) = self.store.upgrade() else {
            return StoreError::Stopping;
        };
        let path = store.blob_path(&self.digest);
        store.file_read_failed(&self.digest, &self.file, &source);
        let error = StoreError::io("read", &path, source);
        store.metrics.failed(&error);
        error
    }

    /// Quarantines the content, whose bytes do not have its digest.
    pub(super) fn corrupt(&self) -> StoreError {
        if let Some(store) = self.store.upgrade() {
            store.quarantine_file(&self.digest, &self.file);
        }
        StoreError::Mismatch(self.digest)
    }

    pub(super) fn content_digest(&self) -> Option<Digest> {
        self.store.upgrade()?.content_digest(&self.digest)
    }

    /// The bytes of `range` in spans of at most [`super::MAX_SPAN`], each of which is in the page
    /// cache when it is returned.
    pub fn spans(
        self,
        range: Range<u64>,
    ) -> impl Stream<Item = io::Result<FileSpan>> + Send + 'static {
        span::in_order(range, move |range| self.span(range))
    }

    /// `range` as a part of the open file; fails with [`StoreError::Missing`] past the end.
    pub fn span(&self, range: Range<u64>) -> Result<FileSpan, StoreError> {
        self.check(&range)?;
        Ok(FileSpan::of_content(self.clone(), range))
    }
}

impl std::fmt::Debug for StoredContent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Content({}, {} bytes)", self.digest, self.size)
    }
}
