//! The terms for which contents are kept on request.
//!
//! Until its term expires, *pinned* content is not evicted. Afterwards it is removed, pinned or
//! not, unless it also belongs to a repository. A term can be set before its content arrives.
//!
//! Pinned content may be the only copy, and the wall clock may jump. So a term expires only when the
//! monotonic clock agrees.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use darner_proto::digest::Digest;

use super::index::{IndexChange, IndexTable, LoadedIndex};
use super::now_ms;

/// The longest time for which content can be kept: a hundred years.
pub const MAX_TERM_SECONDS: u64 = 100 * 365 * 24 * 3600;

/// Terms are set for files and by jobs, not by pulls.
pub(super) const MAX_TERMS: usize = 4096;

/// A term that seems to have expired while the process was down lasts this long after the start, in which a wrong
/// clock is usually corrected.
const CLOCK_SETTLING: Duration = Duration::from_secs(10 * 60);

/// A reading of both clocks.
#[derive(Debug, Clone, Copy)]
pub(super) struct TermClock {
    unix_ms: u64,
    instant: Instant,
}

impl TermClock {
    pub(super) fn now() -> Self {
        Self {
            unix_ms: now_ms(),
            instant: Instant::now(),
        }
    }
}

/// How long a content is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionTerm {
    /// Unix time in ms.
    pub until_ms: u64,
    /// Whether it must not be evicted before.
    pub pinned: bool,
}

impl RetentionTerm {
    /// A term that starts now.
    pub fn lasting(time: Duration, pinned: bool) -> Self {
        let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Self {
            until_ms: now_ms().saturating_add(ms),
            pinned,
        }
    }

    /// The remaining time.
    pub fn left(&self) -> Duration {
        Duration::from_millis(self.until_ms.saturating_sub(now_ms()))
    }

    /// The later end of the two, pinned if either is.
    fn joined(self, other: Self) -> Self {
        Self {
            until_ms: self.until_ms.max(other.until_ms),
            pinned: self.pinned || other.pinned,
        }
    }

    fn encode(self) -> Vec<u8> {
        let mut value = self.until_ms.to_be_bytes().to_vec();
        value.push(u8::from(self.pinned));
        value
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let (until, pinned) = value.split_first_chunk()?;
        Some(Self {
            until_ms: u64::from_be_bytes(*until),
            pinned: pinned == [1],
        })
    }
}

#[derive(Debug, Clone, Copy)]
struct RunningTerm {
    term: RetentionTerm,
    since: Instant,
    /// By the monotonic clock.
    lasts: Duration,
}

impl RunningTerm {
    fn left(&self, now: TermClock) -> Duration {
        let passed = now.instant.saturating_duration_since(self.since);
        self.lasts.saturating_sub(passed)
    }
}

#[derive(Debug, Default)]
pub(super) struct RetentionTerms(HashMap<Digest, RunningTerm>);

impl RetentionTerms {
    /// `last_use_ms` is a time that has passed, whatever the clock says now.
    pub(super) fn load(loaded: &LoadedIndex, last_use_ms: u64, now: TermClock) -> Self {
        let terms = loaded.terms.iter().filter_map(|(key, value)| {
            let term = RetentionTerm::decode(value)?;
            let lasts = if term.until_ms <= now.unix_ms {
                CLOCK_SETTLING
            } else {
                let from_ms = now.unix_ms.max(last_use_ms);
                Duration::from_millis(term.until_ms.saturating_sub(from_ms))
            };
            let since = now.instant;
            let digest = Digest::from_wire(key).ok()?;
            Some((digest, RunningTerm { term, since, lasts }))
        });
        Self(terms.take(MAX_TERMS).collect())
    }

    /// If the wall clock has jumped past its end, the term ends as the monotonic clock says.
    pub(super) fn get(&self, digest: &Digest, now: TermClock) -> Option<RetentionTerm> {
        let running = self.0.get(digest)?;
        let mut term = running.term;
        if term.until_ms <= now.unix_ms {
            let left = u64::try_from(running.left(now).as_millis()).unwrap_or(u64::MAX);
            term.until_ms = now.unix_ms.saturating_add(left);
        }
        Some(term)
    }

    pub(super) fn is_pinned(&self, digest: &Digest) -> bool {
        let running = self.0.get(digest);
        running.is_some_and(|running| running.term.pinned)
    }

    pub(super) fn pinned(&self) -> impl Iterator<Item = &Digest> {
        let pinned = self.0.iter().filter(|(_, running)| running.term.pinned);
        pinned.map(|(digest, _)| digest)
    }

    /// Whether there is room for a term of this content.
    pub(super) fn takes(&self, digest: &Digest) -> bool {
        self.0.len() < MAX_TERMS || self.0.contains_key(digest)
    }

    /// Sets a term, but never shortens one.
    pub(super) fn set(
        &mut self,
        digest: Digest,
        term: RetentionTerm,
        now: TermClock,
    ) -> IndexChange {
        let known = self.get(&digest, now);
        let term = known.map_or(term, |known| known.joined(term));
        let running = RunningTerm {
            term,
            since: now.instant,
            lasts: Duration::from_millis(term.until_ms.saturating_sub(now.unix_ms)),
        };
        self.0.insert(digest, running);
        IndexChange::set(IndexTable::Terms, digest.to_wire(), term.encode())
    }

    pub(super) fn forget(&mut self, digest: &Digest) -> IndexChange {
        self.0.remove(digest);
        IndexChange::remove(IndexTable::Terms, digest.to_wire())
    }

    /// The terms that have expired by both clocks.
    pub(super) fn ended(&self, now: TermClock) -> Vec<Digest> {
        let ended = self.0.iter().filter(|(_, running)| {
            running.term.until_ms <= now.unix_ms && running.left(now).is_zero()
        });
        ended.map(|(digest, _)| *digest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn clock(start: Instant, unix_ms: u64, passed_ms: u64) -> TermClock {
        let instant = start + Duration::from_millis(passed_ms);
        TermClock { unix_ms, instant }
    }

    fn term(until_ms: u64, pinned: bool) -> RetentionTerm {
        RetentionTerm { until_ms, pinned }
    }

    fn stored(change: IndexChange) -> LoadedIndex {
        LoadedIndex {
            terms: vec![(change.key, change.value.unwrap())],
            ..LoadedIndex::default()
        }
    }

    #[test]
    fn a_term_is_never_shortened_and_survives_a_restart() {
        let (digest, start) = (Digest::sha256(b"a"), Instant::now());
        let at = |ms| clock(start, ms, ms);
        let mut terms = RetentionTerms::default();
        terms.set(digest, term(10, true), at(0));
        let change = terms.set(digest, term(5, false), at(0));
        for terms in [&terms, &RetentionTerms::load(&stored(change), 0, at(1))] {
            assert_eq!(terms.get(&digest, at(1)), Some(term(10, true)));
            assert_eq!(
                (terms.ended(at(9)).len(), terms.ended(at(10)).len()),
                (0, 1)
            );
        }
        terms.forget(&digest);
        assert!(!terms.is_pinned(&digest));
    }

    #[test]
    fn a_clock_jump_ends_no_term() {
        let (digest, start) = (Digest::sha256(b"a"), Instant::now());
        let at = |unix_ms, passed_ms| clock(start, unix_ms, passed_ms);
        let mut terms = RetentionTerms::default();
        let loaded = stored(terms.set(digest, term(11 * HOUR, true), at(10 * HOUR, 0)));
        let jumped = at(100 * HOUR, 1);
        assert_eq!(terms.ended(jumped), []);
        assert_eq!(terms.get(&digest, jumped), Some(term(101 * HOUR - 1, true)));
        assert_eq!(terms.ended(at(101 * HOUR, HOUR)), [digest]);

        // A start with a clock that is ahead, and is corrected or not.
        let ahead = RetentionTerms::load(&loaded, 10 * HOUR, at(100 * HOUR, 0));
        assert_eq!(ahead.ended(jumped), []);
        assert_eq!(ahead.ended(at(11 * HOUR - 1, HOUR)), []);
        assert_eq!(ahead.ended(at(101 * HOUR, HOUR)), [digest]);
        // A start with a clock that is behind does not prolong the term.
        let behind = RetentionTerms::load(&loaded, 10 * HOUR, at(0, 0));
        assert_eq!(behind.ended(at(11 * HOUR, HOUR)), [digest]);
    }
}
