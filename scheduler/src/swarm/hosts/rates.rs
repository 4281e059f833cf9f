//! Upload throughput of hosts, both self-reported and measured by their children.
//!
//! Both are compared with the cluster average, and only slow hosts are treated differently. A fast host's spare
//! capacity already shows in its free slots, and preferring it further would overload it.

use std::time::Duration;

use darner_proto::scheduler::Load;

/// A self-reported sample has weight 1/4, so that one bad second does not mark a host as slow but four do.
const OWN_SHARE: u64 = 4;
/// A child's sample has weight 1/8: a host has dozens of children, and each reports twice a second.
const SEEN_SHARE: u64 = 8;
/// A sample has weight 1/64 in the cluster average, which very many hosts feed.
const USUAL_SHARE: u64 = 64;
/// Children's measurements expire, because a host that is avoided as slow is not measured again.
const SEEN_TTL: Duration = Duration::from_secs(60);
/// Samples are capped at this rate, faster than any link, so that false reports cannot skew the averages further.
const FASTEST: u64 = 50_000_000_000;

/// One host's upload load and throughput.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::swarm) struct HostUploadRates {
    /// Upload slots in use at its last report.
    pub(in crate::swarm) busy: u32,
    reported_at: Option<Duration>,
    /// Self-reported bytes per second with all slots in use: the capacity of its link.
    own: Option<u64>,
    /// Bytes per second of one transfer, as children measure it.
    seen: Option<u64>,
    seen_at: Duration,
}

/// Slow-moving averages over all reporting hosts.
#[derive(Debug, Default)]
pub(super) struct ClusterAverageRates {
    own: Option<u64>,
    seen: Option<u64>,
}

impl HostUploadRates {
    /// Records a load report. With all slots in use, the report also measures the link's capacity.
    pub(super) fn loaded(
        &mut self,
        now: Duration,
        load: Load,
        slots: u32,
        usual: &mut ClusterAverageRates,
    ) {
        let passed = self.reported_at.map_or(0, |reported_at| {
            let passed = now.saturating_sub(reported_at).as_millis();
            u64::try_from(passed).unwrap_or(u64::MAX)
        });
        if passed > 0 && load.busy >= slots {
            let rate = load.sent_bytes.saturating_mul(1000) / passed;
            let own = blend(&mut self.own, rate, OWN_SHARE);
            blend(&mut usual.own, own, USUAL_SHARE);
        }
        self.busy = load.busy;
        self.reported_at = Some(now);
    }

    /// Records the throughput that a child measured.
    pub(super) fn seen(&mut self, now: Duration, rate: u64, usual: &mut ClusterAverageRates) {
        if now >= self.seen_at + SEEN_TTL {
            self.seen = None;
        }
        blend(&mut self.seen, rate, SEEN_SHARE);
        blend(&mut usual.seen, rate, USUAL_SHARE);
        self.seen_at = now;
    }

    /// Whether its self-reported throughput is less than half the cluster average.
    pub(super) fn is_slow(&self, usual: &ClusterAverageRates) -> bool {
        let known = self.own.zip(usual.own);
        known.is_some_and(|(rate, usual)| rate < usual / 2)
    }

    /// Its throughput as children measure it, in percent of the cluster average; 100 if unknown.
    pub(super) fn pace(&self, now: Duration, usual: &ClusterAverageRates) -> u32 {
        let fresh = now < self.seen_at + SEEN_TTL;
        match self.seen.zip(usual.seen).filter(|_| fresh) {
            Some((rate, usual)) if rate < usual => {
                u32::try_from(rate.saturating_mul(100) / usual).unwrap_or(100)
            }
            _ => 100,
        }
    }
}

/// Updates an exponential moving average with weight `1 / share`. The first sample initialises it.
fn blend(average: &mut Option<u64>, new: u64, share: u64) -> u64 {
    let new = new.min(FASTEST);
    let old = average.unwrap_or(new);
    let blended = old - old / share + new / share;
    *average = Some(blended);
    blended
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn low_measured_throughput_lowers_the_pace_for_a_minute() {
        let (mut usual, mut fast, mut slow) = (
            ClusterAverageRates::default(),
            HostUploadRates::default(),
            HostUploadRates::default(),
        );
        assert_eq!(slow.pace(at(1), &usual), 100, "nothing is known");
        for _ in 0..200 {
            for _ in 0..9 {
                fast.seen(at(1), 100 * MB, &mut usual);
            }
            slow.seen(at(1), 25 * MB, &mut usual);
        }
        assert_eq!(fast.pace(at(2), &usual), 100);
        assert!((20..40).contains(&slow.pace(at(2), &usual)));
        assert_eq!(slow.pace(at(61), &usual), 100, "that was long ago");
    }

    #[test]
    fn only_a_host_with_all_slots_taken_shows_what_its_link_gives() {
        let (mut usual, mut fast, mut slow) = (
            ClusterAverageRates::default(),
            HostUploadRates::default(),
            HostUploadRates::default(),
        );
        let load = |busy, sent_bytes| Load { busy, sent_bytes };
        for second in 0..100 {
            fast.loaded(at(second), load(8, 100 * MB), 8, &mut usual);
            slow.loaded(at(second), load(3, MB), 8, &mut usual);
        }
        assert!(!slow.is_slow(&usual), "it has little to do");
        for second in 100..110 {
            slow.loaded(at(second), load(8, 10 * MB), 8, &mut usual);
        }
        assert!(slow.is_slow(&usual));
        assert!(!fast.is_slow(&usual));
    }
}
