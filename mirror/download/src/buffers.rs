//! The node's memory for incoming pieces. It is bounded, so that a node receives no faster than it can hash and write.
//! Buffers are reused, because the page faults of fresh memory cost more than filling it.

mod reservation;

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use darner_mirror_exchange::window_memory::{MAX_WINDOW_MEMORY, WindowShares};
use darner_mirror_limits::upstream::{MAX_PARALLEL_READS, SMALL_BLOB};
use darner_proto::geometry::{MAX_PIECE_LENGTH, MIN_PIECE_LENGTH};
use darner_service::metrics::MetricsRegistry;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) use reservation::WindowReservation;

/// Total memory, idle buffers included.
const MAX_MEMORY: u64 = 80 << 20;
/// The part that windows and large blobs may take, so that small blobs never wait for them.
const MAX_WITH_WINDOWS: u64 = 72 << 20;
/// The part of that for large blobs on their way to the store.
const MAX_OF_LARGE_BLOBS: u64 = 56 << 20;
/// The part of that for long pieces. Otherwise one huge, slow file could block every other large download.
const MAX_OF_LONG_PIECES: u64 = 3 * MAX_PIECE_LENGTH;
/// Memory that an idle pool keeps.
const MAX_FREE: u64 = 8 << 20;
/// The accounting unit: every buffer's capacity is a multiple of it.
const UNIT: u64 = MIN_PIECE_LENGTH;
/// Larger pieces count as long.
const USUAL_PIECE_LENGTH: u64 = 1 << 20;
/// What parallel ranges may fill at once.
pub(crate) const MAX_OF_RANGES: u64 = MAX_PARALLEL_READS as u64 * USUAL_PIECE_LENGTH;

// A node's two stores hold out-of-order pieces in memory until the earlier ones arrive. They must leave room for those.
const _: () = assert!(2 * darner_mirror_store::MAX_HOT + MAX_PIECE_LENGTH <= MAX_OF_LONG_PIECES);
const _: () = assert!(2 * darner_mirror_store::MAX_HOT + MAX_OF_RANGES <= MAX_OF_LARGE_BLOBS);

const _: () = assert!(2 * darner_mirror_store::MAX_HOT + MAX_WINDOW_MEMORY < MAX_WITH_WINDOWS);

/// The process's buffers. Clones share them.
#[derive(Debug, Clone)]
pub struct Buffers(Arc<PieceBufferPool>);

#[derive(Debug)]
struct PieceBufferPool {
    units: Arc<Semaphore>,
    with_windows: Arc<Semaphore>,
    windows: Mutex<WindowShares>,
    of_large_blobs: Arc<Semaphore>,
    of_long_pieces: Arc<Semaphore>,
    free: Mutex<Vec<Vec<u8>>>,
    in_use: Gauge,
}

impl Buffers {
    /// Creates an empty pool and registers its gauge.
    pub fn new(metrics: &MetricsRegistry) -> Self {
        let in_use = Gauge::default();
        metrics.register(|registry| {
            registry.register(
                "piece_buffers_bytes",
                "Memory of buffers for pieces that are being received, hashed or written",
                in_use.clone(),
            );
        });
        Self(Arc::new(PieceBufferPool {
            units: Arc::new(Semaphore::new((MAX_MEMORY / UNIT) as usize)),
            with_windows: Arc::new(Semaphore::new((MAX_WITH_WINDOWS / UNIT) as usize)),
            windows: Mutex::default(),
            of_large_blobs: Arc::new(Semaphore::new((MAX_OF_LARGE_BLOBS / UNIT) as usize)),
            of_long_pieces: Arc::new(Semaphore::new((MAX_OF_LONG_PIECES / UNIT) as usize)),
            free: Mutex::default(),
            in_use,
        }))
    }

    /// An empty buffer for `length` bytes of a blob of `size` bytes; waits until memory is available. To avoid deadlock, the
    /// caller must not hold another buffer that it has yet to fill.
    pub async fn take(&self, length: usize, size: u64) -> Buffer {
        let count = u32::try_from(units_of(length)).unwrap_or(u32::MAX);
        // The narrowest limit first, so that a buffer that waits for it holds nothing of the others.
        let limits = [
            (length as u64 > USUAL_PIECE_LENGTH).then_some(&self.0.of_long_pieces),
            (size > SMALL_BLOB).then_some(&self.0.of_large_blobs),
            (size > SMALL_BLOB).then_some(&self.0.with_windows),
            Some(&self.0.units),
        ];
        let mut permits = Vec::new();
        for limit in limits {
            if let Some(limit) = limit.cloned() {
                // The semaphore is never closed.
                permits.extend(limit.acquire_many_owned(count).await);
            }
        }
        self.buffer(length, permits)
    }

    /// An empty buffer for a [window](crate::window), which has reserved its memory itself.
    pub(crate) fn take_reserved(&self, length: usize) -> Buffer {
        self.buffer(length, Vec::new())
    }

    fn buffer(&self, length: usize, permits: Vec<OwnedSemaphorePermit>) -> Buffer {
        let units = units_of(length);
        let held = i64::try_from(units * UNIT).unwrap_or(i64::MAX);
        self.0.in_use.inc_by(held);
        let bytes = self.0.reuse((units * UNIT).max(length as u64));
        Buffer {
            bytes,
            held,
            pool: self.0.clone(),
            _permits: permits,
        }
    }
}

fn units_of(length: usize) -> u64 {
    (length as u64).div_ceil(UNIT).clamp(1, MAX_MEMORY / UNIT)
}

impl PieceBufferPool {
    fn free(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        self.free.lock()
    }

    /// Drops idle buffers over the budget. While pieces arrive, all unused memory may stay pooled: freeing and
    /// reallocating it would cost more and briefly double the memory.
    fn trim(&self, free: &mut Vec<Vec<u8>>) {
        let in_use = u64::try_from(self.in_use.get()).unwrap_or(0);
        let budget = match in_use {
            0 => MAX_FREE,
            in_use => MAX_MEMORY.saturating_sub(in_use),
        };
        let mut left = budget;
        let fits = |buffer: &Vec<u8>| {
            let after = left.checked_sub(buffer.capacity() as u64);
            left = after.unwrap_or(0);
            after.is_some()
        };
        // Keep the most recently used.
        let kept = free.iter().rev().map(fits).take_while(|fits| *fits).count();
        free.drain(..free.len() - kept);
    }

    fn reuse(&self, capacity: u64) -> Vec<u8> {
        let capacity = usize::try_from(capacity).unwrap_or(usize::MAX);
        let mut free = self.free();
        // The one that was used last is the likeliest to be in the processor's cache.
        let fits = free.iter().rposition(|one| one.capacity() == capacity);
        let used = fits.map(|at| free.remove(at));
        self.trim(&mut free);
        drop(free);
        used.unwrap_or_else(|| Vec::with_capacity(capacity))
    }
}

/// A piece being received.
#[derive(Debug)]
pub struct Buffer {
    bytes: Vec<u8>,
    held: i64,
    pool: Arc<PieceBufferPool>,
    _permits: Vec<OwnedSemaphorePermit>,
}

impl Buffer {
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub fn extend(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// The writable space, up to a total of `length` bytes.
    pub(crate) fn room(&mut self, length: usize) -> impl BufMut {
        let left = length.saturating_sub(self.bytes.len());
        (&mut self.bytes).limit(left)
    }

    /// Makes the bytes shareable. The memory returns to the pool when the last clone is dropped.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl AsMut<Vec<u8>> for Buffer {
    fn as_mut(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut bytes = std::mem::take(&mut self.bytes);
        let mut free = self.pool.free();
        self.pool.in_use.dec_by(self.held);
        bytes.clear();
        free.push(bytes);
        self.pool.trim(&mut free);
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use darner_mirror_store::{ContentStore, StoreOptions};
    use darner_proto::digest::Digest;
    use darner_proto::piece_map::{self, PieceRun};

    use super::*;

    fn units(buffers: &Buffers) -> usize {
        buffers.0.units.available_permits()
    }

    #[tokio::test]
    async fn memory_is_bounded_and_used_again() {
        let buffers = Buffers::new(&MetricsRegistry::default());
        let mut taken = Vec::new();
        for _ in 0..MAX_MEMORY / UNIT {
            taken.push(buffers.take(100, SMALL_BLOB).await.freeze());
        }
        let waiting = buffers.clone();
        let mut another = Box::pin(async move { waiting.take(1, SMALL_BLOB).await.len() });
        assert!(futures_util::FutureExt::now_or_never(&mut another).is_none());
        let shared = taken.pop().unwrap();
        let part = shared.slice(..0);
        drop(shared);
        drop(part);
        assert_eq!(another.await, 0);
        drop(taken);
        assert_eq!(buffers.0.in_use.get(), 0);
        assert_eq!(buffers.0.free().len() as u64, MAX_FREE / UNIT);
    }

    #[tokio::test]
    async fn large_blobs_leave_memory_for_small_ones() {
        let buffers = Buffers::new(&MetricsRegistry::default());
        let take = |length, size| {
            futures_util::FutureExt::now_or_never(tokio::task::unconstrained(
                buffers.take(length, size),
            ))
        };
        let held = [(16 << 20, 1 << 40), (1 << 20, 1 << 30), (1, SMALL_BLOB)]
            .map(|(length, size)| std::iter::from_fn(|| take(length, size)).collect::<Vec<_>>());
        assert_eq!(held.each_ref().map(Vec::len), [3, 8, 96]);
        assert_eq!(buffers.0.in_use.get(), 80 << 20);
    }

    fn run_of(first: u32, piece: &[u8]) -> PieceRun {
        PieceRun {
            first,
            hashes: vec![piece_map::hash(piece)],
            signer: "me".parse().unwrap(),
            signature: Vec::new(),
        }
    }

    /// Out-of-order pieces wait in memory for the whole-blob hash. Across all downloads, they must leave buffers for
    /// the earlier pieces that they wait for.
    #[tokio::test]
    async fn pieces_that_wait_for_earlier_ones_leave_room_for_them() {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions::new(directory.path().join("store"), Some(1 << 30));
        let store = ContentStore::open(options, &MetricsRegistry::default()).unwrap();
        let buffers = Buffers::new(&MetricsRegistry::default());
        let mut partials = Vec::new();
        for content in 0..6u8 {
            let (digest, size) = (Digest::sha256(&[content]), 48 * UNIT);
            let partial = store.begin(&digest, size).await.unwrap();
            for index in 1..48 {
                let taken = tokio::time::timeout(
                    Duration::from_secs(10),
                    buffers.take(UNIT as usize, SMALL_BLOB),
                );
                let mut buffer = taken.await.expect("there is room");
                buffer.extend(&[content; UNIT as usize]);
                let sign = |index, piece: &[u8]| {
                    Ok::<_, Infallible>(Arc::new(run_of(index, piece)).into())
                };
                let piece = vec![(index, buffer.freeze())];
                partial.write(piece, sign).await.unwrap();
            }
            partials.push(partial);
        }
        let left = buffers.0.units.available_permits() as u64;
        assert!(left >= MAX_MEMORY / UNIT / 2);
    }

    #[tokio::test]
    async fn large_pieces_that_come_slowly_leave_buffers_for_all_others() {
        let buffers = Buffers::new(&MetricsRegistry::default());
        let _slow = (
            buffers.take(16 << 20, 1 << 40).await,
            buffers.take(16 << 20, 1 << 40).await,
        );
        let other = tokio::time::timeout(Duration::from_secs(10), buffers.take(1 << 20, 1 << 40));
        other.await.expect("there is room");
    }

    #[tokio::test]
    async fn a_used_buffer_is_empty_and_an_idle_pool_keeps_no_long_one() {
        let buffers = Buffers::new(&MetricsRegistry::default());
        let before = units(&buffers);
        let mut large = buffers.take(9 << 20, 1 << 40).await;
        large.extend(b"abc");
        let taken = (9 << 20) / UNIT as usize;
        assert_eq!(
            (large.as_ref(), before - units(&buffers)),
            (&b"abc"[..], taken)
        );
        drop(large);
        assert!(buffers.0.free().is_empty());
        let mut small = buffers.take(10, SMALL_BLOB).await;
        small.extend(b"abc");
        drop(small);
        assert_eq!(buffers.take(10, SMALL_BLOB).await.len(), 0);
        assert_eq!(units(&buffers), before);
    }
}
