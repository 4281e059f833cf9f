//! Counts for how long a registry has failed, and so tells an outage from a brief failure. Pure.
//!
//! Failures add up only while the registry is asked at least every five seconds, since it may have
//! worked in a longer gap. Once they make an outage, probes keep the count going at a slower pace.

use std::time::Duration;

use tokio::time::Instant;

/// Longer than the kubelet's first pause, and than the retries of Podman and Docker. So a pull that
/// would have outlasted a failure without the mirror gets no held tag.
pub const OUTAGE_AFTER: Duration = Duration::from_secs(15);
const MAX_GAP: Duration = Duration::from_secs(5);
const ASKED_EVERY: Duration = Duration::from_secs(4);
/// The longest pause between the probes of an outage.
pub(crate) const PROBED_EVERY: Duration = Duration::from_secs(30);
const MAX_GAP_IN_OUTAGE: Duration = PROBED_EVERY.saturating_add(Duration::from_secs(15));

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FailedAttempt {
    pub(crate) asked_at: Instant,
    pub(crate) failed_at: Instant,
    /// The registry has not responded, so it has failed for the whole attempt.
    pub(crate) is_hang: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FailureCount {
    since: Instant,
    last_at: Instant,
}

impl FailureCount {
    /// The count that continues `earlier` with `attempt`, or begins with it.
    pub(crate) fn after(earlier: Option<Self>, attempt: FailedAttempt) -> Self {
        let FailedAttempt {
            asked_at,
            failed_at,
            is_hang,
        } = attempt;
        let since = if is_hang { asked_at } else { failed_at };
        match earlier.filter(|it| it.goes_on_at(asked_at)) {
            Some(earlier) => Self {
                since: earlier.since.min(since),
                last_at: earlier.last_at.max(failed_at),
            },
            None => Self {
                since,
                last_at: failed_at,
            },
        }
    }

    /// The count that has begun earlier.
    pub(crate) fn or_longer(self, other: Self) -> Self {
        if other.since < self.since {
            other
        } else {
            self
        }
    }

    pub(crate) fn is_outage_at(self, now: Instant) -> bool {
        self.is_outage() && self.goes_on_at(now)
    }

    /// When to repeat an attempt that began at `asked_at`.
    pub(crate) fn next_attempt_at(self, asked_at: Instant) -> Instant {
        (asked_at + ASKED_EVERY).min(self.since + OUTAGE_AFTER)
    }

    fn is_outage(self) -> bool {
        self.last_at >= self.since + OUTAGE_AFTER
    }

    fn goes_on_at(self, time: Instant) -> bool {
        let gap = if self.is_outage() {
            MAX_GAP_IN_OUTAGE
        } else {
            MAX_GAP
        };
        time <= self.last_at + gap
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each attempt has the seconds at which it began and failed, and whether it hung.
    fn count(start: Instant, attempts: &[(u64, u64, bool)]) -> FailureCount {
        let at = |seconds| start + Duration::from_secs(seconds);
        let counted = attempts
            .iter()
            .fold(None, |count, &(asked, failed, is_hang)| {
                let attempt = FailedAttempt {
                    asked_at: at(asked),
                    failed_at: at(failed),
                    is_hang,
                };
                Some(FailureCount::after(count, attempt))
            });
        counted.unwrap()
    }

    fn quick(seconds: &[u64]) -> Vec<(u64, u64, bool)> {
        seconds.iter().map(|&at| (at, at, false)).collect()
    }

    #[test]
    fn an_outage_takes_fifteen_seconds_of_failures_without_a_gap() {
        let start = Instant::now();
        for (situation, attempts, now, is_outage) in [
            ("one failure", quick(&[0]), 0, false),
            ("one failure, long ago", quick(&[0]), 20, false),
            ("fourteen seconds", quick(&[0, 5, 10, 14]), 14, false),
            ("fifteen seconds", quick(&[0, 5, 10, 15]), 15, true),
            ("two brief failures", quick(&[0, 1, 20, 21]), 21, false),
            ("a gap of six seconds", quick(&[0, 5, 11, 16]), 16, false),
            (
                "slow failures in turn",
                vec![(0, 6, false), (6, 14, false), (14, 21, false)],
                21,
                true,
            ),
            (
                "a slow login, and then one failure",
                vec![(0, 20, false)],
                20,
                false,
            ),
            ("a hang", vec![(0, 25, true)], 25, true),
            ("a later pull", quick(&[0, 5, 10, 15, 55]), 55, true),
            (
                "a failure long after an outage",
                quick(&[0, 5, 10, 15, 61]),
                61,
                false,
            ),
            (
                "an outage that no probe has followed",
                quick(&[0, 5, 10, 15]),
                61,
                false,
            ),
        ] {
            let now = start + Duration::from_secs(now);
            assert_eq!(
                count(start, &attempts).is_outage_at(now),
                is_outage,
                "{situation}"
            );
        }
    }

    #[test]
    fn a_wait_asks_five_times_and_ends_on_time() {
        let (start, mut seconds) = (Instant::now(), vec![0]);
        loop {
            let counted = count(start, &quick(&seconds));
            let now = start + Duration::from_secs(*seconds.last().unwrap());
            if counted.is_outage_at(now) {
                break;
            }
            seconds.push((counted.next_attempt_at(now) - start).as_secs());
        }
        assert_eq!(seconds, [0, 4, 8, 12, 15]);
    }
}
