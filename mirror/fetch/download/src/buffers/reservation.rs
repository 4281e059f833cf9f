//! The memory that a window holds in the pool. It is taken ahead of the pieces, so that the
//! client's next piece never waits for later ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use darner_mirror_piece_planner::window_memory::WindowClaim;
use tokio::sync::Semaphore;

use super::{Buffers, PieceBufferPool, UNIT};

#[derive(Debug)]
pub(crate) struct WindowReservation {
    pool: Arc<PieceBufferPool>,
    number: u64,
    units: usize,
}

impl WindowReservation {
    pub(crate) fn new(buffers: &Buffers) -> Self {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        Self {
            pool: buffers.0.clone(),
            number: NEXT_NUMBER.fetch_add(1, Ordering::Relaxed),
            units: 0,
        }
    }

    /// Returns the window's length from now on. A new window that gets 0 must ask again later.
    pub(crate) fn claim(&mut self, claim: WindowClaim) -> u32 {
        let mut windows = self.pool.windows.lock();
        // All that is free is taken for a moment, so that it is still free once the share is known.
        let [one, other] = self.limits().map(|limit| limit.forget_permits(usize::MAX));
        let length = windows.claim(self.number, claim, one.min(other) as u64 * UNIT);
        let units = (windows.bytes_of(self.number) / UNIT) as usize;
        for (limit, taken) in self.limits().into_iter().zip([one, other]) {
            limit.add_permits(taken + self.units - units);
        }
        self.units = units;
        length
    }

    fn limits(&self) -> [&Semaphore; 2] {
        [&self.pool.with_windows, &self.pool.units]
    }
}

impl Drop for WindowReservation {
    fn drop(&mut self) {
        self.pool.windows.lock().release(self.number);
        for limit in self.limits() {
            limit.add_permits(self.units);
        }
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::geometry::Geometry;
    use darner_service::metrics::MetricsRegistry;
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn windows_and_downloads_share_the_pool() {
        let buffers = Buffers::new(&MetricsRegistry::default());
        let fill = |size| {
            std::iter::from_fn(|| buffers.take(1 << 20, size).now_or_never()).collect::<Vec<_>>()
        };
        let open = || {
            let mut window = WindowReservation::new(&buffers);
            (window.claim(WindowClaim::first(Geometry::of(1 << 30), &(0..1024))) > 0)
                .then_some(window)
        };
        let (pieces, windows) = (fill(1 << 30), Vec::from_iter(std::iter::from_fn(open)));
        assert_eq!((pieces.len(), windows.len(), fill(1).len()), (56, 4, 8));
        drop(pieces);
        let more = Vec::from_iter(std::iter::from_fn(open));
        assert_eq!((more.len(), fill(1 << 30).len()), (11, 22));
        drop((windows, more));
        assert_eq!(fill(1).len(), 80);
    }
}
