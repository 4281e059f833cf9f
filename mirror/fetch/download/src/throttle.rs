//! The rate limit of a background download. Its requester sets the limit, which is lifted as soon
//! as a client wants the same content.

use darner_mirror_limits::bandwidth::BandwidthLimit;
use parking_lot::Mutex;

/// The rate limit of one download.
#[derive(Debug, Default)]
pub(crate) struct DownloadThrottle(Mutex<DownloadThrottleMode>);

#[derive(Debug, Default)]
enum DownloadThrottleMode {
    /// No limit has been set.
    #[default]
    Open,
    /// Only background requests want the content.
    Limited(BandwidthLimit),
    /// A client waits for it.
    Awaited,
}

impl DownloadThrottle {
    /// Lifts the limit for good, because a client waits for the content.
    pub(crate) fn lift_limit(&self) {
        *self.0.lock() = DownloadThrottleMode::Awaited;
    }

    /// Throttles the download to `limit`, unless a client waits for it.
    pub(crate) fn set_limit(&self, limit: BandwidthLimit) {
        let mut mode = self.0.lock();
        if !matches!(*mode, DownloadThrottleMode::Awaited) {
            *mode = DownloadThrottleMode::Limited(limit);
        }
    }

    /// Waits until the limit allows `bytes` more.
    pub(crate) async fn take(&self, bytes: u64) {
        let limit = match &*self.0.lock() {
            DownloadThrottleMode::Limited(limit) => limit.clone(),
            DownloadThrottleMode::Open | DownloadThrottleMode::Awaited => return,
        };
        limit.take(bytes).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;

    async fn time_of(pace: &DownloadThrottle, bytes: u64) -> Duration {
        let started_at = Instant::now();
        // Each call waits for the bytes of the call before it.
        for _ in 0..2 {
            pace.take(bytes).await;
        }
        started_at.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn awaited_download_is_not_throttled() {
        let pace = DownloadThrottle::default();
        assert_eq!(time_of(&pace, 1 << 20).await, Duration::ZERO);
        pace.set_limit(BandwidthLimit::of(1 << 20));
        assert!(time_of(&pace, 1 << 20).await > Duration::from_millis(900));
        pace.lift_limit();
        assert_eq!(time_of(&pace, 1 << 20).await, Duration::ZERO);
        pace.set_limit(BandwidthLimit::of(1 << 20));
        assert_eq!(time_of(&pace, 1 << 20).await, Duration::ZERO);
    }
}
