//! Parses a registry's rate limit headers. Pure.
//!
//! Docker Hub sends `RateLimit-Limit: 100;w=21600` and `RateLimit-Remaining: 76;w=21600`; others
//! follow the drafts of the IETF, in three headers or in one (`RateLimit: limit=100, remaining=50,
//! reset=5`).

use std::time::Duration;

use http::HeaderMap;

/// A reset above this many seconds is a Unix time, as GitLab sends it.
const UNIX_TIME_FROM: Duration = Duration::from_secs(1_000_000_000);

/// The remaining request quota, from the rate limit headers.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct RateLimitQuota {
    pub(super) limit: Option<u64>,
    pub(super) remaining: Option<u64>,
    /// Time until the quota resets.
    pub(super) reset: Option<Duration>,
    /// The time in which `limit` requests are allowed.
    pub(super) window: Option<Duration>,
}

impl RateLimitQuota {
    /// Reads the headers of an answer; `None` when it has none of them.
    pub(super) fn of(headers: &HeaderMap) -> Option<Self> {
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let alone = |name: &str| number(text(name)?.split([';', ',']).next()?);
        let mut found = Self {
            limit: alone("ratelimit-limit"),
            remaining: alone("ratelimit-remaining"),
            reset: alone("ratelimit-reset").map(Duration::from_secs),
            window: text("ratelimit-policy")
                .or(text("ratelimit-limit"))
                .and_then(window),
        };
        for part in text("ratelimit").unwrap_or_default().split([',', ';']) {
            let Some((name, value)) = part.split_once('=') else {
                continue;
            };
            match name.trim() {
                "limit" => found.limit = number(value),
                "remaining" | "r" => found.remaining = number(value),
                "reset" | "t" => found.reset = number(value).map(Duration::from_secs),
                _ => {}
            }
        }
        if found.remaining == Some(0) && found.reset.is_none() {
            found.reset = alone("retry-after").map(Duration::from_secs);
        }
        (found != Self::default()).then_some(found)
    }

    /// When the quota resets; this and `now` are Unix times.
    pub(super) fn resets_at(&self, now: Duration) -> Option<Duration> {
        let reset = self.reset?;
        Some(if reset >= UNIX_TIME_FROM {
            reset
        } else {
            now + reset
        })
    }

    /// How long to back off, if the quota is used up and the reset time is known.
    pub(super) fn wait(&self) -> Option<Duration> {
        self.reset.filter(|_| self.remaining == Some(0))
    }
}

/// The parameter `w` of a policy such as `100;w=21600`.
fn window(policy: &str) -> Option<Duration> {
    let mut parts = policy.split([';', ',']);
    let seconds = parts.find_map(|part| part.trim().strip_prefix("w="))?;
    number(seconds).map(Duration::from_secs)
}

fn number(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| text.parse().ok()).flatten()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn of(list: &[(&'static str, &str)]) -> Option<RateLimitQuota> {
        let headers = list.iter().map(|(name, value)| {
            let name = http::HeaderName::from_static(name);
            (name, value.parse().unwrap())
        });
        RateLimitQuota::of(&headers.collect())
    }

    #[test]
    fn every_form_in_use_is_read() {
        let hub = of(&[
            ("ratelimit-limit", "100;w=21600"),
            ("ratelimit-remaining", "76;w=21600"),
        ]);
        let hub = hub.unwrap();
        assert_eq!((hub.limit, hub.remaining), (Some(100), Some(76)));
        assert_eq!(hub.wait(), None);
        assert_eq!(hub.window, Some(Duration::from_secs(21_600)));
        let three = of(&[
            ("ratelimit-limit", "10, 10;w=1"),
            ("ratelimit-remaining", "0"),
            ("ratelimit-reset", "7"),
        ]);
        assert_eq!(three.unwrap().wait(), Some(Duration::from_secs(7)));
        let one = of(&[("ratelimit", "limit=100, remaining=0, reset=5")]);
        assert_eq!(one.unwrap().wait(), Some(Duration::from_secs(5)));
        let newest = of(&[("ratelimit", "\"default\";r=50;t=30")]).unwrap();
        assert_eq!(newest.remaining, Some(50));
    }

    #[test]
    fn a_reset_is_a_delay_or_a_unix_time() {
        let now = Duration::from_secs(1_800_000_000);
        let after = |headers: &[_]| Some((of(headers)?.resets_at(now)? - now).as_secs());
        assert_eq!(after(&[("ratelimit-reset", "7")]), Some(7));
        assert_eq!(after(&[("ratelimit-reset", "1800000009")]), Some(9));
        let retry = ("retry-after", "900");
        assert_eq!(after(&[("ratelimit-remaining", "0"), retry]), Some(900));
        assert_eq!(after(&[("ratelimit-remaining", "1"), retry]), None);
    }

    #[test]
    fn malformed_headers_are_ignored() {
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[("ratelimit-limit", "many")]), None);
        assert_eq!(of(&[("ratelimit-remaining", "-1")]), None);
        assert_eq!(of(&[("ratelimit", ";;=,")]), None);
    }

    proptest! {
        #[test]
        fn any_text_is_taken(text in "[ -~]{0,40}") {
            let _ = of(&[("ratelimit", &text), ("ratelimit-limit", &text)]);
        }
    }
}
