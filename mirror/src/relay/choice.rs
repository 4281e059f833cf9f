//! Whether a patch is quicker than the whole layer, by what the site has measured. Pure.
//!
//! While the speed of the link is unknown, the site reads the layer itself, which measures it. So the link is idle only for
//! a short wait on a link that is known to be slow.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// A measurement ends after this much time of receiving, or with this many bytes.
const SAMPLE_TIME: Duration = Duration::from_millis(500);
const SAMPLE_BYTES: u64 = 8 << 20;
/// The fastest of these counts. Others may have waited for the registry, or shared the link.
const SAMPLES: usize = 8;
/// Patches do not measure the link, so one that has become fast is noticed after this time at the latest.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// Bytes per second, until the site has rebuilt a layer. Most machines are several times faster.
const ASSUMED_REBUILD_RATE: f64 = 12e6;
/// The weight of the assumption, and half of that of all earlier segments, in bytes.
const REBUILD_MEMORY: f64 = 4e6;
/// The part of a whole transfer's time that the link may stay idle for a patch that may never come.
const PATCH_WAIT_SHARE: f64 = 0.07;
/// Other nodes take a reader that has had no byte for much longer to be stuck.
pub(crate) const MAX_PATCH_WAIT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct LinkSpeeds {
    /// Bytes per second, the newest first.
    samples: VecDeque<(Instant, f64)>,
    bytes: u64,
    time: Duration,
    last_received_at: Option<Instant>,
    /// Seconds for each byte.
    rebuild_cost: Option<f64>,
}

impl LinkSpeeds {
    /// Counts bytes of a whole layer, whose response had its last bytes at `previous`. Responses at the same time add up.
    pub(crate) fn received(&mut self, now: Instant, previous: Instant, bytes: u64) {
        let counted_until = self.last_received_at.replace(now).unwrap_or(previous);
        self.time += now.saturating_duration_since(previous.max(counted_until));
        self.bytes += bytes;
        if self.time >= SAMPLE_TIME || self.bytes >= SAMPLE_BYTES {
            let time = std::mem::take(&mut self.time).as_secs_f64();
            let rate = std::mem::take(&mut self.bytes) as f64 / time.max(1e-6);
            self.samples.truncate(SAMPLES - 1);
            self.samples.push_front((now, rate));
        }
    }

    pub(crate) fn rebuilt(&mut self, bytes: u64, time: Duration) {
        let earlier = self.rebuild_cost() * 2.0 * REBUILD_MEMORY;
        let all = 2.0 * REBUILD_MEMORY + bytes as f64;
        self.rebuild_cost = Some((earlier + time.as_secs_f64()) / all);
    }

    /// Whether a patch that has this share of the layer's size is quicker; `None` while the link's speed is unknown.
    pub(crate) fn patch_pays(&self, now: Instant, share: f64) -> Option<bool> {
        let rate = self.rate(now)?;
        Some(share + self.rebuild_cost() * rate < 1.0)
    }

    /// How long a site that needs these bytes waits for a patch, before it reads them meanwhile.
    pub(crate) fn patch_wait(&self, now: Instant, bytes: u64) -> Duration {
        let seconds = self.rate(now).map_or(0.0, |rate| bytes as f64 / rate);
        Duration::from_secs_f64((seconds * PATCH_WAIT_SHARE).min(MAX_PATCH_WAIT.as_secs_f64()))
    }

    fn rate(&self, now: Instant) -> Option<f64> {
        let fresh = self
            .samples
            .iter()
            .filter(|it| now < it.0 + SAMPLE_LIFETIME);
        fresh.map(|it| it.1.max(1.0)).reduce(f64::max)
    }

    fn rebuild_cost(&self) -> f64 {
        self.rebuild_cost.unwrap_or(1.0 / ASSUMED_REBUILD_RATE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two responses share a link of this many bytes per second, for a second.
    fn measure(speeds: &mut LinkSpeeds, from: Instant, rate: u64) -> Instant {
        let at = |step: u64| from + Duration::from_millis(10 * step);
        for step in 2..=100 {
            speeds.received(at(step), at(step - 2), rate / 100);
        }
        at(100)
    }

    #[test]
    fn a_patch_pays_only_on_a_link_that_is_slower_than_rebuilding() {
        let (mut speeds, now) = (LinkSpeeds::default(), Instant::now());
        assert_eq!(speeds.patch_pays(now, 0.0), None);
        assert_eq!(speeds.patch_wait(now, 1 << 30), Duration::ZERO);
        let now = measure(&mut speeds, now, 1_250_000);
        assert_eq!(speeds.patch_pays(now, 0.5), Some(true));
        assert_eq!(speeds.patch_pays(now, 0.95), Some(false));
        let patch_wait = speeds.patch_wait(now, 12_500_000).as_millis();
        assert!((600..=1000).contains(&patch_wait), "{patch_wait}");
        assert_eq!(speeds.patch_wait(now, 1 << 30), MAX_PATCH_WAIT);
        // A slow processor.
        speeds.rebuilt(8_000_000, Duration::from_secs(16));
        assert_eq!(speeds.patch_pays(now, 0.0), Some(false));
        assert_eq!(speeds.patch_pays(now + SAMPLE_LIFETIME, 0.0), None);
    }

    #[test]
    fn a_slow_registry_does_not_make_a_fast_link_look_slow() {
        let mut speeds = LinkSpeeds::default();
        let now = measure(&mut speeds, Instant::now(), 100_000_000);
        let now = measure(&mut speeds, now + Duration::from_secs(60), 1_000_000);
        assert_eq!(speeds.patch_pays(now, 0.0), Some(false));
    }
}
