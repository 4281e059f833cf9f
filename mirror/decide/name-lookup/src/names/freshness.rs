//! When upstream's answers become stale and expire: pure arithmetic over unix milliseconds.
//!
//! A repository counts as public for ten minutes after the registry has sent any of its content
//! anonymously. Its blobs are served without a request in that time. In an outage, `tag_stale` may
//! limit how long stale answers are served.

use std::time::Duration;

/// A repository counts as public for this long after an anonymous request to it was answered.
pub(super) const PUBLIC_FOR: Duration = Duration::from_secs(10 * 60);
/// In an outage, names that no node renews are served for this long, unless `tag_stale` is set.
pub const MAX_STALE_AGE: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RecordFreshness {
    Fresh,
    /// Stale: usable only while upstream cannot be asked.
    Stretched,
    Expired,
}

/// The age and freshness of an answer from upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordAge {
    pub(super) age_ms: u64,
    pub(super) state: RecordFreshness,
}

/// Rates an answer that upstream gave at `answered_ms`.
///
/// An answer from the future, left by a clock that was set back, has an unknown age. It is stale,
/// and expires when it has been `known_for` the whole time that is allowed. It reports the highest
/// age, so that it outranks no other answer.
pub(super) fn classify(
    answered_ms: u64,
    now_ms: u64,
    known_for: Duration,
    (fresh_for, stretched_for): (Duration, Duration),
) -> RecordAge {
    let Some(age_ms) = now_ms.checked_sub(answered_ms) else {
        return RecordAge {
            age_ms: millis(stretched_for),
            state: if known_for < stretched_for {
                RecordFreshness::Stretched
            } else {
                RecordFreshness::Expired
            },
        };
    };
    let state = if age_ms < millis(fresh_for) {
        RecordFreshness::Fresh
    } else if age_ms < millis(stretched_for) {
        RecordFreshness::Stretched
    } else {
        RecordFreshness::Expired
    };
    RecordAge { age_ms, state }
}

/// Whether an answer replaces the stored record: if it is no older, or the record is from the
/// future. A record from a clock that was ahead would otherwise block all updates until its time.
pub(super) fn replaces(answered_ms: u64, known_ms: u64, now_ms: u64) -> bool {
    answered_ms >= known_ms || known_ms > now_ms
}

/// How many more milliseconds a "public" verdict of this age is valid: within [`PUBLIC_FOR`], or
/// within [`MAX_STALE_AGE`] for a stale answer.
pub(super) fn public_left(age_ms: u64, stale: bool) -> u64 {
    verdict_life(stale).saturating_sub(age_ms)
}

/// The inverse of [`public_left`] at the receiving node: the time of the verdict. It counts from
/// `requested_ms`, when the request was sent, so that transit time never extends the verdict.
pub(super) fn public_since(requested_ms: u64, left_ms: u64, stale: bool) -> u64 {
    let life = verdict_life(stale);
    (requested_ms + left_ms.min(life)).saturating_sub(life)
}

fn verdict_life(stale: bool) -> u64 {
    millis(if stale { MAX_STALE_AGE } else { PUBLIC_FOR })
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const NOW: u64 = 1_800_000_000_000;
    const TTL: Duration = Duration::from_secs(60);

    #[test]
    fn record_ages_from_fresh_to_stale_to_expired() {
        let state = |age: u64| classify(NOW - age, NOW, Duration::ZERO, (TTL, MAX_STALE_AGE)).state;
        assert_eq!(state(0), RecordFreshness::Fresh);
        assert_eq!(state(59_999), RecordFreshness::Fresh);
        assert_eq!(state(60_000), RecordFreshness::Stretched);
        assert_eq!(state(24 * 3_600_000 - 1), RecordFreshness::Stretched);
        assert_eq!(state(24 * 3_600_000), RecordFreshness::Expired);
    }

    #[test]
    fn a_time_to_live_of_zero_is_never_fresh() {
        let state = |lives| classify(NOW, NOW, Duration::ZERO, lives).state;
        assert_eq!(state((Duration::ZERO, TTL)), RecordFreshness::Stretched);
        assert_eq!(
            state((Duration::ZERO, Duration::ZERO)),
            RecordFreshness::Expired
        );
    }

    #[test]
    fn record_from_the_future_is_stale_for_a_limited_time() {
        let rated = |known_for| classify(NOW, 0, known_for, (TTL, 2 * TTL));
        let oldest = RecordAge {
            age_ms: 120_000,
            state: RecordFreshness::Stretched,
        };
        assert_eq!(rated(Duration::ZERO), oldest);
        assert_eq!(rated(2 * TTL).state, RecordFreshness::Expired);
        assert!(replaces(NOW - 1, NOW + 1, NOW) && replaces(NOW, NOW, NOW));
        assert!(!replaces(NOW - 2, NOW - 1, NOW));
    }

    proptest! {
        #[test]
        fn a_verdict_that_is_passed_on_never_lives_longer(
            age in 0u64..30 * 3_600_000,
            transit in 0u64..10_000,
            stale: bool,
        ) {
            let answered = NOW - age;
            let left = public_left(age, stale);
            let forwarded = public_since(NOW - transit, left, stale);
            prop_assert!(left == 0 || forwarded <= answered);
            let life = if stale { MAX_STALE_AGE } else { PUBLIC_FOR };
            prop_assert!(left > 0 || NOW - forwarded >= millis(life));
        }
    }
}
