//! The bandwidth of bodies, and the count of their bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The maximum size of a chunk.
const CHUNK: u64 = 64 << 10;
/// The least number of chunks per second on a throttled link.
const CHUNKS_PER_SECOND: u64 = 8;

/// The common bandwidth of several bodies. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct MockLink(Arc<Mutex<LinkUse>>);

#[derive(Debug, Default)]
struct LinkUse {
    bytes_per_second: Option<u64>,
    free_at: Option<Instant>,
}

impl MockLink {
    /// `None` is unlimited.
    pub fn throttle(&self, bytes_per_second: Option<u64>) {
        self.0.lock().bytes_per_second = bytes_per_second;
    }

    /// Whether a body has waited for the link.
    pub fn was_throttled(&self) -> bool {
        self.0.lock().free_at.is_some()
    }

    /// A throttled link carries nothing for this time.
    pub fn pause(&self, lasts: Duration) {
        self.0.lock().free_at = Some(Instant::now() + lasts);
    }

    /// The chunks of `body`, each at its time. Adds their lengths to `sent`.
    pub(crate) fn carry(self, body: Bytes, sent: Arc<AtomicU64>) -> impl Stream<Item = Bytes> {
        stream::unfold((self, body, sent), |(link, mut rest, sent)| async move {
            if rest.is_empty() {
                return None;
            }
            let (length, due) = link.reserve(rest.len() as u64);
            match due {
                Some(due) => sleep_until(due).await,
                // The server writes each chunk before it takes the next, so that it counts few
                // bytes that it never sends.
                None => tokio::task::yield_now().await,
            }
            sent.fetch_add(length, Ordering::Relaxed);
            Some((rest.split_to(length as usize), (link, rest, sent)))
        })
    }

    /// The length of the next chunk, and on a throttled link its time.
    fn reserve(&self, left: u64) -> (u64, Option<Instant>) {
        let mut usage = self.0.lock();
        let Some(rate) = usage.bytes_per_second else {
            return (left.min(CHUNK), None);
        };
        let length = left.min((rate / CHUNKS_PER_SECOND).clamp(1, CHUNK));
        let now = Instant::now();
        let start = usage.free_at.map_or(now, |free| free.max(now));
        usage.free_at = Some(start + Duration::from_secs_f64(length as f64 / rate as f64));
        (length, usage.free_at)
    }
}
