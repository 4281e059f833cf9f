//! What a download waits for.
//!
//! This steers the download, its children and its scheduler: a reader that waits for a limit or for
//! its disk is not replaced as slow. The records of pulls only read the totals.

mod clock;

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use darner_mirror_piece_planner::download::DownloadActivity;
use darner_proto::amounts::WaitCause;
use darner_proto::peer::Availability;
use parking_lot::Mutex;
use tokio::time::Instant;

use clock::DownloadClock;
pub use clock::{Bottleneck, NamedWaits};

#[derive(Debug)]
pub struct DownloadWaits {
    began_at: Instant,
    clock: Mutex<DownloadClock>,
}

struct BlockedTransfer<'a>(&'a DownloadWaits, Bottleneck);

impl Default for DownloadWaits {
    fn default() -> Self {
        Self {
            began_at: Instant::now(),
            clock: Mutex::default(),
        }
    }
}

impl DownloadWaits {
    pub(crate) fn set_activity(&self, activity: DownloadActivity) {
        let mut clock = self.clock.lock();
        if clock.activity() != activity {
            clock.set_activity(self.now(), activity);
        }
    }

    pub(crate) fn set_parent_throttled(&self, is_throttled: bool) {
        self.clock.lock().is_parent_throttled = is_throttled;
    }

    /// Books the time that `waiting` takes. It costs nothing if that is ready at once.
    pub(crate) async fn during<T>(
        &self,
        blocker: Bottleneck,
        waiting: impl Future<Output = T>,
    ) -> T {
        let mut waiting = pin!(waiting);
        if let Poll::Ready(done) = futures_util::poll!(&mut waiting) {
            return done;
        }
        let _blocked = self.block(blocker);
        waiting.await
    }

    /// Books the time until the result is dropped.
    pub(crate) fn block(&self, blocker: Bottleneck) -> impl Send + '_ {
        self.clock.lock().block(self.now(), blocker);
        BlockedTransfer(self, blocker)
    }

    pub(crate) fn parent_announced(&self, frame: &Availability) {
        if let Some((cause, age)) = frame.reader.wait {
            let mut clock = self.clock.lock();
            if cause == WaitCause::Limit {
                clock.is_rate_limited = frame.reader.is_rate_limited;
            }
            clock.reader_waited(self.now(), cause, micros(age));
        }
    }

    /// See [`darner_proto::peer::ReaderReport::is_rate_limited`].
    pub(crate) fn is_rate_limited(&self) -> bool {
        self.clock.lock().is_rate_limited
    }

    pub(crate) fn own_wait(&self) -> Option<WaitCause> {
        self.clock.lock().own_wait(self.now())
    }

    /// See [`darner_proto::peer::ReaderReport::wait`].
    pub(crate) fn reader_wait(&self) -> Option<(WaitCause, Duration)> {
        let (cause, age) = self.clock.lock().report(self.now())?;
        Some((cause, Duration::from_micros(age)))
    }

    pub fn totals(&self, until: Instant) -> NamedWaits {
        self.clock
            .lock()
            .waits(micros(until.saturating_duration_since(self.began_at)))
    }

    fn now(&self) -> u64 {
        micros(self.began_at.elapsed())
    }
}

impl Drop for BlockedTransfer<'_> {
    fn drop(&mut self) {
        self.0.clock.lock().unblock(self.0.now(), self.1);
    }
}

pub const fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}
