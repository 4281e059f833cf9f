//! The TTLs of contents that are kept on request.
//!
//! Until its TTL expires, *protected* content is not evicted. Afterwards it is removed, protected
//! or not, unless it also belongs to a repository. A TTL can be set before its content arrives.
//!
//! Protected content may be the only copy, and the wall clock may jump. So a TTL expires only when
//! the monotonic clock agrees.

use std::collections::HashMap;
use std::time::Duration;

use darner_proto::digest::Digest;
use tokio::time::Instant;

use super::index::{IndexChange, IndexTable, LoadedIndex};
use super::now_ms;

/// The longest time for which content can be kept: a hundred years.
pub const MAX_TTL_SECONDS: u64 = 100 * 365 * 24 * 3600;

/// TTLs are set for files and by jobs, not by pulls.
pub(super) const MAX_TTLS: usize = 4096;

/// A TTL that seems to have expired while the process was down lasts this long after the start, in
/// which a wrong clock is usually corrected.
const CLOCK_SETTLING: Duration = Duration::from_secs(10 * 60);

/// A reading of both clocks.
#[derive(Debug, Clone, Copy)]
pub(super) struct TtlClock {
    unix_ms: u64,
    instant: Instant,
}

impl TtlClock {
    pub(super) fn now() -> Self {
        Self {
            unix_ms: now_ms(),
            instant: Instant::now(),
        }
    }
}

/// How long a content is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContentTtl {
    /// Unix time in ms.
    pub until_ms: u64,
    /// Whether it must not be evicted before.
    pub protected: bool,
}

impl ContentTtl {
    /// A TTL that starts now.
    pub fn lasting(time: Duration, protected: bool) -> Self {
        let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Self {
            until_ms: now_ms().saturating_add(ms),
            protected,
        }
    }

    /// The remaining time.
    pub fn left(&self) -> Duration {
        Duration::from_millis(self.until_ms.saturating_sub(now_ms()))
    }

    /// The later end of the two, protected if either is.
    fn joined(self, other: Self) -> Self {
        Self {
            until_ms: self.until_ms.max(other.until_ms),
            protected: self.protected || other.protected,
        }
    }

    fn encode(self) -> Vec<u8> {
        let mut value = self.until_ms.to_be_bytes().to_vec();
        value.push(u8::from(self.protected));
        value
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let (until, protected) = value.split_first_chunk()?;
        Some(Self {
            until_ms: u64::from_be_bytes(*until),
            protected: protected == [1],
        })
    }
}

#[derive(Debug, Clone, Copy)]
struct RunningTtl {
    ttl: ContentTtl,
    since: Instant,
    /// By the monotonic clock.
    lasts: Duration,
}

impl RunningTtl {
    fn left(&self, now: TtlClock) -> Duration {
        let passed = now.instant.saturating_duration_since(self.since);
        self.lasts.saturating_sub(passed)
    }
}

#[derive(Debug, Default)]
pub(super) struct TtlTable(HashMap<Digest, RunningTtl>);

impl TtlTable {
    /// `last_use_ms` is a time that has passed, whatever the clock says now.
    pub(super) fn load(loaded: &LoadedIndex, last_use_ms: u64, now: TtlClock) -> Self {
        let ttls = loaded.ttls.iter().filter_map(|(key, value)| {
            let ttl = ContentTtl::decode(value)?;
            let lasts = if ttl.until_ms <= now.unix_ms {
                CLOCK_SETTLING
            } else {
                let from_ms = now.unix_ms.max(last_use_ms);
                Duration::from_millis(ttl.until_ms.saturating_sub(from_ms))
            };
            let since = now.instant;
            let digest = Digest::from_wire(key).ok()?;
            Some((digest, RunningTtl { ttl, since, lasts }))
        });
        Self(ttls.take(MAX_TTLS).collect())
    }

    /// If the wall clock has jumped past its end, the TTL ends as the monotonic clock says.
    pub(super) fn get(&self, digest: &Digest, now: TtlClock) -> Option<ContentTtl> {
        let running = self.0.get(digest)?;
        let mut ttl = running.ttl;
        if ttl.until_ms <= now.unix_ms {
            let left = u64::try_from(running.left(now).as_millis()).unwrap_or(u64::MAX);
            ttl.until_ms = now.unix_ms.saturating_add(left);
        }
        Some(ttl)
    }

    pub(super) fn is_protected(&self, digest: &Digest) -> bool {
        let running = self.0.get(digest);
        running.is_some_and(|running| running.ttl.protected)
    }

    pub(super) fn protected(&self) -> impl Iterator<Item = &Digest> {
        let protected = self.0.iter().filter(|(_, running)| running.ttl.protected);
        protected.map(|(digest, _)| digest)
    }

    /// Whether there is room for a TTL of this content.
    pub(super) fn takes(&self, digest: &Digest) -> bool {
        self.0.len() < MAX_TTLS || self.0.contains_key(digest)
    }

    /// Sets a TTL, but never shortens one.
    pub(super) fn set(&mut self, digest: Digest, ttl: ContentTtl, now: TtlClock) -> IndexChange {
        let known = self.get(&digest, now);
        let ttl = known.map_or(ttl, |known| known.joined(ttl));
        let running = RunningTtl {
            ttl,
            since: now.instant,
            lasts: Duration::from_millis(ttl.until_ms.saturating_sub(now.unix_ms)),
        };
        self.0.insert(digest, running);
        IndexChange::set(IndexTable::Ttls, digest.to_wire(), ttl.encode())
    }

    pub(super) fn forget(&mut self, digest: &Digest) -> IndexChange {
        self.0.remove(digest);
        IndexChange::remove(IndexTable::Ttls, digest.to_wire())
    }

    /// The TTLs that have expired by both clocks.
    pub(super) fn ended(&self, now: TtlClock) -> Vec<Digest> {
        let ended = self.0.iter().filter(|(_, running)| {
            running.ttl.until_ms <= now.unix_ms && running.left(now).is_zero()
        });
        ended.map(|(digest, _)| *digest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn clock(start: Instant, unix_ms: u64, passed_ms: u64) -> TtlClock {
        let instant = start + Duration::from_millis(passed_ms);
        TtlClock { unix_ms, instant }
    }

    fn ttl(until_ms: u64, protected: bool) -> ContentTtl {
        ContentTtl {
            until_ms,
            protected,
        }
    }

    fn stored(change: IndexChange) -> LoadedIndex {
        LoadedIndex {
            ttls: vec![(change.key, change.value.unwrap())],
            ..LoadedIndex::default()
        }
    }

    #[test]
    fn a_ttl_is_never_shortened_and_survives_a_restart() {
        let (digest, start) = (Digest::sha256(b"a"), Instant::now());
        let at = |ms| clock(start, ms, ms);
        let mut ttls = TtlTable::default();
        ttls.set(digest, ttl(10, true), at(0));
        let change = ttls.set(digest, ttl(5, false), at(0));
        for ttls in [&ttls, &TtlTable::load(&stored(change), 0, at(1))] {
            assert_eq!(ttls.get(&digest, at(1)), Some(ttl(10, true)));
            assert_eq!((ttls.ended(at(9)).len(), ttls.ended(at(10)).len()), (0, 1));
        }
        ttls.forget(&digest);
        assert!(!ttls.is_protected(&digest));
    }

    #[test]
    fn a_clock_jump_ends_no_ttl() {
        let (digest, start) = (Digest::sha256(b"a"), Instant::now());
        let at = |unix_ms, passed_ms| clock(start, unix_ms, passed_ms);
        let mut ttls = TtlTable::default();
        let loaded = stored(ttls.set(digest, ttl(11 * HOUR, true), at(10 * HOUR, 0)));
        let jumped = at(100 * HOUR, 1);
        assert_eq!(ttls.ended(jumped), []);
        assert_eq!(ttls.get(&digest, jumped), Some(ttl(101 * HOUR - 1, true)));
        assert_eq!(ttls.ended(at(101 * HOUR, HOUR)), [digest]);

        // A start with a clock that is ahead, and is corrected or not.
        let ahead = TtlTable::load(&loaded, 10 * HOUR, at(100 * HOUR, 0));
        assert_eq!(ahead.ended(jumped), []);
        assert_eq!(ahead.ended(at(11 * HOUR - 1, HOUR)), []);
        assert_eq!(ahead.ended(at(101 * HOUR, HOUR)), [digest]);
        // A start with a clock that is behind does not prolong the TTL.
        let behind = TtlTable::load(&loaded, 10 * HOUR, at(0, 0));
        assert_eq!(behind.ended(at(11 * HOUR, HOUR)), [digest]);
    }
}
