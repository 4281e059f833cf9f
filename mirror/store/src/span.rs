//! A part of an open file that is sent to a client, by the kernel or through a buffer.
//!
//! The bytes of a span never change: content is complete, and held pieces of a download are never
//! written again. A span keeps the file open, even if the store removes it.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use futures_util::Stream;
use rustix::fs::Advice;

use super::content::StoredContent;
use super::disk::{self, CHUNK};
use super::partial::PartialContent;
use super::{StoreError, blocking};

/// The maximum length of spans in a stream: large enough to keep the overhead per span low, small
/// enough to be read quickly from a cold disk.
pub const MAX_SPAN: u64 = CHUNK;
/// How far the kernel is told to read ahead once a reader has reached bytes outside the page cache.
const READ_AHEAD: u64 = 4 << 20;
/// The distance between the reads that load a cold span: what the kernel reads ahead by itself.
const TOUCH: u64 = 128 << 10;
/// The smallest unit of the page cache.
const PAGE: u64 = 4 << 10;

#[derive(Debug, Clone)]
pub struct FileSpan {
    origin: SpanOrigin,
    range: Range<u64>,
}

#[derive(Debug, Clone)]
enum SpanOrigin {
    Content(StoredContent),
    Partial(PartialContent),
}

/// Splits `range` into spans that `cut` creates.
pub(super) fn in_order(
    range: Range<u64>,
    cut: impl Fn(Range<u64>) -> Result<FileSpan, StoreError> + Send + 'static,
) -> impl Stream<Item = io::Result<FileSpan>> + Send + 'static {
    futures_util::stream::try_unfold((cut, range), |(cut, left)| async move {
        if left.is_empty() {
            return Ok(None);
        }
        let end = left.end.min(left.start + MAX_SPAN);
        let span = cut(left.start..end).map_err(io::Error::other)?;
        span.warm().await.map_err(io::Error::other)?;
        Ok(Some((span, (cut, end..left.end))))
    })
}

impl FileSpan {
    pub(super) fn of_content(content: StoredContent, range: Range<u64>) -> Self {
        let origin = SpanOrigin::Content(content);
        Self { origin, range }
    }

    pub(super) fn of_partial(partial: PartialContent, range: Range<u64>) -> Self {
        let origin = SpanOrigin::Partial(partial);
        Self { origin, range }
    }

    pub fn file(&self) -> &File {
        match &self.origin {
            SpanOrigin::Content(content) => content.file(),
            SpanOrigin::Partial(partial) => partial.file(),
        }
    }

    /// The position in the file.
    pub fn start(&self) -> u64 {
        self.range.start
    }

    pub fn len(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Splits off the first `length` bytes, or all if there are fewer.
    pub fn split_to(&mut self, length: u64) -> Self {
        let at = self.range.end.min(self.range.start.saturating_add(length));
        let first = Self {
            origin: self.origin.clone(),
            range: self.range.start..at,
        };
        self.range.start = at;
        first
    }

    pub fn is_empty(&self) -> bool {
        self.range.is_empty()
    }

    /// Skips `bytes` bytes that were sent.
    pub fn advance(&mut self, bytes: u64) {
        self.range.start = self.range.end.min(self.range.start + bytes);
    }

    /// Reads all bytes. Fails like [`StoredContent::read`] and [`PartialContent::read`].
    pub async fn read(self) -> Result<Bytes, StoreError> {
        match self.origin {
            SpanOrigin::Content(content) => content.read(self.range).await,
            SpanOrigin::Partial(partial) => partial.read(self.range).await,
        }
    }

    /// Loads the span into the page cache, so that sending it does not block a thread of the
    /// asynchronous runtime. If the disk cannot read it, content is withdrawn, so that it is
    /// downloaded again.
    pub async fn warm(&self) -> Result<(), StoreError> {
        if self.is_resident() {
            return Ok(());
        }
        let span = self.clone();
        blocking(move || span.warm_now()).await?
    }

    /// Whether the first and last byte are in the page cache. Files are cached and evicted in
    /// order, so the bytes between them usually are too; if not, one thread waits for the disk
    /// once.
    fn is_resident(&self) -> bool {
        let last = self.range.end.saturating_sub(1);
        let is_cached = |at| disk::read_cached(self.file(), &mut [0], at);
        is_cached(self.range.start) && (last / PAGE == self.range.start / PAGE || is_cached(last))
    }

    fn warm_now(&self) -> Result<(), StoreError> {
        let ahead = std::num::NonZero::new(READ_AHEAD);
        // Without this advice, reading only takes longer.
        let _ = rustix::fs::fadvise(self.file(), self.range.start, ahead, Advice::WillNeed);
        let mut byte = [0];
        let last = self.range.end.saturating_sub(1);
        let mut at = self.range.start;
        loop {
            self.file()
                .read_exact_at(&mut byte, at)
                .map_err(|error| self.failed(error))?;
            if at >= last {
                return Ok(());
            }
            at = last.min(at + TOUCH);
        }
    }

    fn failed(&self, error: io::Error) -> StoreError {
        match &self.origin {
            SpanOrigin::Content(content) => content.unreadable(error),
            SpanOrigin::Partial(partial) => partial.unreadable(error),
        }
    }
}
