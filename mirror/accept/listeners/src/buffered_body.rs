//! Response bodies for encrypted connections, which must pass through this process. They are read
//! from the file in small parts into reused buffers, so that the bytes are still in the processor's
//! cache when they are encrypted.

use std::io::{self, IoSliceMut};
use std::sync::Arc;

use bytes::Bytes;
use darner_mirror_store::FileSpan;
use futures_util::{Stream, TryStreamExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use rustix::io::{Errno, ReadWriteFlags};

/// Small enough to stay in the processor's cache until it is encrypted.
const PART: usize = 128 << 10;
/// Where a part starts in its buffer. Buffers start at a page, and TLS copies each record to five
/// bytes after a page. Some AMD processors copy 25 times slower if, within a page, the target lies
/// just after the source.
const PART_OFFSET: usize = 2 << 10;
/// Unused buffers that are kept.
const MAX_FREE: usize = 16;

/// Clones share the buffers.
#[derive(Debug, Clone, Default)]
pub(super) struct BufferPool(Arc<Mutex<Vec<Vec<u8>>>>);

#[derive(Debug)]
struct PooledBuffer {
    bytes: Vec<u8>,
    pool: BufferPool,
}

impl BufferPool {
    fn free(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        self.0.lock()
    }

    fn acquire(&self) -> PooledBuffer {
        let free = self.free().pop();
        PooledBuffer {
            bytes: free.unwrap_or_else(|| vec![0; PART_OFFSET + PART]),
            pool: self.clone(),
        }
    }

    /// Reads the spans in parts.
    pub(super) fn bytes(
        self,
        spans: impl Stream<Item = io::Result<FileSpan>> + Send + 'static,
    ) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        spans
            .map_ok(move |span| {
                stream::try_unfold((self.clone(), span), |(pool, mut span)| async move {
                    if span.is_empty() {
                        return Ok(None);
                    }
                    let part = span.split_to(PART as u64);
                    let bytes = pool.read(part).await?;
                    Ok(Some((bytes, (pool, span))))
                })
            })
            .try_flatten()
    }

    /// Reads without waiting if the bytes are in the page cache, as they usually are.
    async fn read(&self, part: FileSpan) -> io::Result<Bytes> {
        let mut pooled = self.acquire();
        // At most PART, which fits.
        let length = usize::try_from(part.len()).unwrap_or(PART).min(PART);
        let filled = PART_OFFSET..PART_OFFSET + length;
        if read_resident(&part, &mut pooled.bytes[filled.clone()])? {
            return Ok(Bytes::from_owner(pooled).slice(filled));
        }
        part.read().await.map_err(io::Error::other)
    }
}

/// Fills `bytes` from the page cache; `false` if that would need to wait for the disk.
fn read_resident(part: &FileSpan, bytes: &mut [u8]) -> io::Result<bool> {
    let mut got = 0;
    let mut flags = ReadWriteFlags::NOWAIT;
    while got < bytes.len() {
        let at = part.start() + got as u64;
        let slices = &mut [IoSliceMut::new(&mut bytes[got..])];
        match rustix::io::preadv2(part.file(), slices, at, flags) {
            Ok(0) => {
                let early = "the file is shorter than the content";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, early));
            }
            Ok(read) => got += read,
            Err(Errno::INTR) => {}
            // Some file systems, such as tmpfs, cannot tell. There, `FileSpan::warm` has just
            // loaded the span.
            Err(Errno::OPNOTSUPP) if !flags.is_empty() => flags = ReadWriteFlags::empty(),
            // Not in the page cache, or a disk error: the blocking read distinguishes them, and
            // withdraws unreadable content.
            Err(_) => return Ok(false),
        }
    }
    Ok(true)
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        let mut free = self.pool.free();
        if free.len() < MAX_FREE {
            free.push(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use darner_mirror_store::{ContentStore, StoreOptions};

    use super::*;
    use darner_proto::digest::Digest;
    use darner_service::metrics::MetricsRegistry;
    use futures_util::StreamExt as _;

    #[tokio::test]
    async fn bytes_come_whole_and_in_order_through_few_buffers() {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions::new(directory.path().join("store"), Some(1 << 30));
        let store = ContentStore::open(options, &MetricsRegistry::default()).unwrap();
        let length = 3 * (1 << 20) + 77;
        let whole: Bytes = (0..length).map(|at| (at % 251) as u8).collect();
        let digest = Digest::sha256(&whole);
        store.put(&digest, whole.clone()).await.unwrap();
        let pool = BufferPool::default();
        for range in [0..length, 5..6, (PART - 1)..(2 * PART + 1), 9..9] {
            let spans = store.get(&digest).unwrap();
            let spans = spans.spans(range.start as u64..range.end as u64);
            let mut parts = std::pin::pin!(pool.clone().bytes(spans));
            let mut got = Vec::new();
            while let Some(part) = parts.next().await {
                let part = part.unwrap();
                assert!(!part.is_empty() && part.len() <= PART);
                got.extend_from_slice(&part);
            }
            assert!(got == whole[range.clone()], "{range:?}");
        }
        // Only one buffer was in use at a time.
        assert_eq!(pool.free().len(), 1);
    }

    #[tokio::test]
    async fn buffers_are_kept_up_to_a_bound() {
        let pool = BufferPool::default();
        let pooled: Vec<_> = (0..MAX_FREE + 3).map(|_| pool.acquire()).collect();
        drop(pooled);
        assert_eq!(pool.free().len(), MAX_FREE);
    }
}
