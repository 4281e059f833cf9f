//! The node's memory for incoming pieces. It is bounded, so that a node receives no faster than it
//! can hash and write.
//!
//! While downloads run, buffers are reused, because the page faults of fresh memory cost more than
//! filling it. After the last download they are unmapped. They bypass the allocator, which returns
//! freed memory only while the process is busy.

mod reservation;

use std::alloc::{Layout, handle_alloc_error};
use std::sync::Arc;

use bytes::Bytes;
use darner_mirror_limits::upstream::{MAX_PARALLEL_READS, SMALL_BLOB};
use darner_mirror_piece_planner::window_memory::{MAX_WINDOW_MEMORY, WindowShares};
use darner_proto::geometry::{MAX_PIECE_LENGTH, MIN_PIECE_LENGTH};
use darner_service::metrics::MetricsRegistry;
use memmap2::MmapMut;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) use reservation::WindowReservation;

/// Total memory, idle buffers included.
const MAX_MEMORY: u64 = 80 << 20;
/// The part that windows and large blobs may take, so that small blobs never wait for them.
const MAX_WITH_WINDOWS: u64 = 72 << 20;
/// The part of that for large blobs on their way to the store.
const MAX_OF_LARGE_BLOBS: u64 = 56 << 20;
/// The part of that for long pieces. Otherwise one huge, slow file could block every other large
/// download.
const MAX_OF_LONG_PIECES: u64 = 3 * MAX_PIECE_LENGTH;
/// The accounting unit: every buffer's capacity is a multiple of it.
const UNIT: u64 = MIN_PIECE_LENGTH;
/// Larger pieces count as long.
const USUAL_PIECE_LENGTH: u64 = 1 << 20;
/// What parallel ranges may fill at once.
pub(crate) const MAX_OF_RANGES: u64 = MAX_PARALLEL_READS as u64 * USUAL_PIECE_LENGTH;

// A node's two stores hold out-of-order pieces in memory until the earlier ones arrive. They must
// leave room for those.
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
    free: Mutex<FreeBuffers>,
    in_use: Gauge,
}

#[derive(Debug, Default)]
struct FreeBuffers {
    /// The most recently used last.
    maps: Vec<MmapMut>,
    downloads: usize,
}

/// The pool keeps its unused buffers while one of these exists.
#[derive(Debug)]
pub(crate) struct BufferReuse(Arc<PieceBufferPool>);

impl Drop for BufferReuse {
    fn drop(&mut self) {
        self.0.change_free(|free| free.downloads -= 1);
    }
}

impl Buffers {
    /// Creates an empty pool and registers its gauge.
    pub fn new(metrics: &MetricsRegistry) -> Self {
        let in_use: Gauge = metrics.add(
            "piece_buffers_bytes",
            "Memory of buffers for pieces that are being received, hashed or written",
        );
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

    /// For the time of a download.
    pub(crate) fn reuse(&self) -> BufferReuse {
        self.0.change_free(|free| free.downloads += 1);
        BufferReuse(self.0.clone())
    }

    /// An empty buffer for `length` bytes of a blob of `size` bytes; waits until memory is
    /// available. To avoid deadlock, the caller must not hold another buffer that it has yet to
    /// fill.
    pub async fn take(&self, length: usize, size: u64) -> Buffer {
        let count = u32::try_from(units_of(length)).unwrap_or(u32::MAX);
        // The narrowest limit first, so that a buffer that waits for it holds nothing of the
        // others.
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
        Buffer {
            map: Some(self.0.map(length.max((units * UNIT) as usize))),
            filled: 0,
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
    /// Applies `change`, and then unmaps the buffers over the budget.
    fn change_free<T>(&self, change: impl FnOnce(&mut FreeBuffers) -> T) -> T {
        let mut free = self.free.lock();
        let result = change(&mut free);
        let in_use = u64::try_from(self.in_use.get()).unwrap_or(0);
        let budget = if free.downloads == 0 {
            0
        } else {
            MAX_MEMORY.saturating_sub(in_use)
        };
        let totals = free.maps.iter().rev().scan(0, |total, map| {
            *total += map.len() as u64;
            Some(*total)
        });
        let excess = free.maps.len() - totals.take_while(|total| *total <= budget).count();
        let unmapped: Vec<_> = free.maps.drain(..excess).collect();
        // Unmapping interrupts other cores, which must not wait for the lock meanwhile.
        drop(free);
        drop(unmapped);
        result
    }

    fn map(&self, capacity: usize) -> MmapMut {
        let used = self.change_free(|free| {
            // The one that was used last is the likeliest to be in the CPU's cache.
            let at = free.maps.iter().rposition(|map| map.len() == capacity)?;
            Some(free.maps.remove(at))
        });
        used.or_else(|| MmapMut::map_anon(capacity).ok())
            .unwrap_or_else(|| {
                handle_alloc_error(Layout::array::<u8>(capacity).unwrap_or(Layout::new::<u8>()))
            })
    }
}

/// A piece being received.
#[derive(Debug)]
pub struct Buffer {
    /// `None` only while it is dropped.
    map: Option<MmapMut>,
    filled: usize,
    held: i64,
    pool: Arc<PieceBufferPool>,
    _permits: Vec<OwnedSemaphorePermit>,
}

impl Buffer {
    pub(crate) fn len(&self) -> usize {
        self.filled
    }

    pub fn extend(&mut self, bytes: &[u8]) {
        let length = self.filled + bytes.len();
        self.room(length).copy_from_slice(bytes);
        self.filled = length;
    }

    /// The writable space, up to a total of `length` bytes. It holds bytes of earlier pieces.
    pub(crate) fn room(&mut self, length: usize) -> &mut [u8] {
        &mut self.map.as_deref_mut().unwrap_or_default()[self.filled..length]
    }

    /// Shortens the buffer, or adds what has been written to its [room](Self::room).
    pub(crate) fn set_len(&mut self, length: usize) {
        self.filled = length;
    }

    /// Makes the bytes shareable. The memory returns to the pool when the last clone is dropped.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.map.as_deref().unwrap_or_default()[..self.filled]
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.map.as_deref_mut().unwrap_or_default()[..self.filled]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.pool.change_free(|free| {
            self.pool.in_use.dec_by(self.held);
            free.maps.extend(self.map.take());
        });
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
        let (download, mut taken) = (buffers.reuse(), Vec::new());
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
        assert_eq!(buffers.0.free.lock().maps.len() as u64, MAX_MEMORY / UNIT);
        drop(download);
        assert!(buffers.0.free.lock().maps.is_empty());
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

    /// Out-of-order pieces wait in memory for the whole-blob hash. Across all downloads, they must
    /// leave buffers for the earlier pieces that they wait for.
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
    async fn a_used_buffer_is_empty_and_an_idle_pool_keeps_none() {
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
        assert!(buffers.0.free.lock().maps.is_empty());
        let _download = buffers.reuse();
        let mut small = buffers.take(10, SMALL_BLOB).await;
        small.extend(b"abc");
        drop(small);
        assert_eq!(buffers.take(10, SMALL_BLOB).await.len(), 0);
        assert_eq!(units(&buffers), before);
    }
}
