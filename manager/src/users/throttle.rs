//! Rate limit on password guesses: after a few failures for a name, each further failure doubles
//! the wait before the next try. Pure.
//!
//! The limit is per name and client address, so that a client cannot lock an account's owner out
//! from another address. It is not per address alone, as all clients behind a proxy share one.
//! Unknown names are limited too; otherwise the difference would reveal which accounts exist.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

/// Failures without a wait, for typing errors.
const FREE_FAILURES: u32 = 5;
const MIN_WAIT: Duration = Duration::from_secs(1);
/// The longest wait. Behind a proxy, another user's guesses can lock a name for this long.
const MAX_WAIT: Duration = Duration::from_secs(300);
/// How long failures are remembered after their wait.
const RETENTION: Duration = Duration::from_secs(900);
/// How many pairs of name and address are remembered; beyond it the oldest are dropped.
const MAX_NAMES: usize = 10_000;

/// The tried name and the client's address.
type AttemptKey<'a> = (&'a str, IpAddr);

/// The failed tries of each name and address.
#[derive(Debug, Default)]
pub struct Throttle {
    names: HashMap<(String, IpAddr), FailedTries>,
}

#[derive(Debug)]
struct FailedTries {
    count: u32,
    until: Duration,
}

impl Throttle {
    /// Checks whether a try is allowed at `now`, the time since the process started.
    ///
    /// # Errors
    /// How long to wait.
    pub fn check_attempt(&self, now: Duration, of: AttemptKey<'_>) -> Result<(), Duration> {
        match self.names.get(&owned(of)) {
            Some(failures) if failures.until > now => Err(failures.until - now),
            _ => Ok(()),
        }
    }

    /// Counts a try as failed until [`Throttle::succeeded`], so that concurrent tries are all
    /// counted.
    pub fn record_attempt(&mut self, now: Duration, of: AttemptKey<'_>) {
        let name = owned(of);
        self.names.retain(|_, past| past.until + RETENTION > now);
        if self.names.len() >= MAX_NAMES && !self.names.contains_key(&name) {
            let oldest = self.names.iter().min_by_key(|(_, past)| past.until);
            if let Some(oldest) = oldest.map(|(name, _)| name.clone()) {
                self.names.remove(&oldest);
            }
        }
        let failures = self.names.entry(name).or_insert(FailedTries {
            count: 0,
            until: now,
        });
        failures.count = failures.count.saturating_add(1);
        let beyond = failures.count.saturating_sub(FREE_FAILURES);
        let wait = match beyond {
            0 => Duration::ZERO,
            beyond => MIN_WAIT
                .saturating_mul(1 << (beyond - 1).min(16))
                .min(MAX_WAIT),
        };
        failures.until = now + wait;
    }

    /// Clears the failures after a correct password.
    pub fn succeeded(&mut self, of: AttemptKey<'_>) {
        self.names.remove(&owned(of));
    }
}

fn owned((name, from): AttemptKey<'_>) -> (String, IpAddr) {
    (name.to_owned(), from)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
    const A: AttemptKey<'_> = ("a", HERE);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn the_wait_after_failed_guesses_grows_up_to_a_limit() {
        let mut throttle = Throttle::default();
        for _ in 0..FREE_FAILURES {
            assert_eq!(throttle.check_attempt(at(0), A), Ok(()));
            throttle.record_attempt(at(0), A);
        }
        let mut now = at(0);
        let mut waits = Vec::new();
        for _ in 0..12 {
            throttle.record_attempt(now, A);
            let wait = throttle.check_attempt(now, A).unwrap_err();
            waits.push(wait.as_secs());
            now += wait;
        }
        assert_eq!(waits, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300, 300]);
        assert_eq!(
            throttle.check_attempt(at(0), ("b", HERE)),
            Ok(()),
            "another name"
        );
        let elsewhere = ("a", IpAddr::from([10, 0, 0, 1]));
        assert_eq!(
            throttle.check_attempt(at(0), elsewhere),
            Ok(()),
            "its owner"
        );
        throttle.succeeded(A);
        assert_eq!(throttle.check_attempt(at(0), A), Ok(()));
    }

    #[test]
    fn remembered_failures_are_bounded_and_expire() {
        let mut throttle = Throttle::default();
        for name in 0..MAX_NAMES + 10 {
            throttle.record_attempt(at(1), (&name.to_string(), HERE));
        }
        assert_eq!(throttle.names.len(), MAX_NAMES);
        throttle.record_attempt(at(2000), ("late", HERE));
        assert_eq!(throttle.names.len(), 1);
    }
}
