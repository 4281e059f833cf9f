//! When a certificate is renewed. Validity goes by the system clock, which may be set at any time
//! and goes on while the machine is suspended and timers stand still. So the clock is read every
//! [`CLOCK_INTERVAL`] instead of sleeping until the renewal.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::peer::Peer;

const CLOCK_INTERVAL: Duration = Duration::from_secs(30);
/// Limits of the pause between failed renewals, which is a hundredth of the validity.
const MIN_RETRY: Duration = Duration::from_secs(1);
const MAX_RETRY: Duration = Duration::from_secs(600);
/// The pause if the certificate is refused or not valid: this process is cut off until it has
/// another.
const RETRY_CUT_OFF: Duration = Duration::from_secs(5);

/// Completes when `held` is due for renewal by `clock`, in seconds since 1970.
pub(super) async fn due(held: &Peer, clock: impl Fn() -> u64) {
    wait(|| until_due(held, clock())).await;
}

/// Waits after a failed renewal. `is_refused`: the manager refuses `held`.
pub(super) async fn pause_after_failure(held: &Peer, is_refused: bool, clock: impl Fn() -> u64) {
    let started = Instant::now();
    wait(|| pause(held, clock(), is_refused).saturating_sub(started.elapsed())).await;
}

/// Sleeps until `left` returns zero.
async fn wait(left: impl Fn() -> Duration) {
    loop {
        let left = left();
        if left.is_zero() {
            return;
        }
        sleep(left.min(CLOCK_INTERVAL)).await;
    }
}

/// Due after a third of the validity, and up to a thirtieth later, so that processes that joined
/// together do not renew together. Due at once if the validity begins in the future: the issuer's
/// clock was ahead.
fn until_due(held: &Peer, now: u64) -> Duration {
    if now < held.not_before {
        return Duration::ZERO;
    }
    let time = Duration::from_secs(held.not_after.saturating_sub(held.not_before));
    let hash = darner_proto::digest::Digest::sha256(held.id.as_str().as_bytes()).to_wire();
    let later = time / 30 * u32::from(hash.last().copied().unwrap_or(0)) / 255;
    let at = Duration::from_secs(held.not_before) + time / 3 + later;
    at.saturating_sub(Duration::from_secs(now))
}

fn pause(held: &Peer, now: u64, is_refused: bool) -> Duration {
    if is_refused || !held.is_within_validity(now) {
        return RETRY_CUT_OFF;
    }
    let time = Duration::from_secs(held.not_after.saturating_sub(held.not_before));
    (time / 100).clamp(MIN_RETRY, MAX_RETRY)
}

#[cfg(test)]
mod tests {
    use darner_proto::id::Role;
    use tokio::time::timeout;

    use super::*;

    const WEEK: u64 = 7 * 24 * 3600;

    fn held() -> Peer {
        Peer {
            id: "n".parse().unwrap(),
            role: Role::Mirror.into(),
            not_before: 10 * WEEK,
            not_after: 11 * WEEK,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_certificate_is_renewed_after_a_third_of_its_time() {
        let started = Instant::now();
        due(&held(), || 10 * WEEK + started.elapsed().as_secs()).await;
        let took = started.elapsed().as_secs();
        let latest = WEEK / 3 + WEEK / 30 + 30;
        assert!((WEEK / 3..=latest).contains(&took), "{took}");
    }

    #[tokio::test(start_paused = true)]
    async fn once_a_clock_was_set_or_its_machine_slept_a_certificate_is_renewed_within_a_minute() {
        for weeks in [0, 9, 11, 100] {
            let held = held();
            let started = Instant::now();
            let is_set = || started.elapsed() >= Duration::from_secs(100);
            let clock = || if is_set() { weeks * WEEK } else { 10 * WEEK };
            let due = due(&held, clock);
            let due = timeout(Duration::from_secs(160), due).await;
            assert!(due.is_ok() && is_set(), "{weeks}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_without_a_valid_certificate_retries_soon() {
        let held = held();
        let started = Instant::now();
        pause_after_failure(&held, false, || held.not_before).await;
        assert!(started.elapsed() >= MAX_RETRY);
        for (is_refused, now) in [
            (true, held.not_before),
            (false, held.not_before - 1),
            (false, held.not_after + 1),
        ] {
            let started = Instant::now();
            // Simulates a clock that is set after ten seconds.
            let is_set = || started.elapsed() >= Duration::from_secs(10);
            let clock = || if is_set() { now } else { held.not_before };
            pause_after_failure(&held, is_refused, clock).await;
            assert!(
                started.elapsed() <= CLOCK_INTERVAL + Duration::from_secs(1),
                "{now}"
            );
        }
    }
}
