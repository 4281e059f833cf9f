//! The terms for which contents are kept on request.
//!
//! Until its term expires, *pinned* content is not evicted. Afterwards it is removed, pinned or
//! not, unless it also belongs to a repository. A term can be set before its content arrives.

use std::collections::HashMap;
use std::time::Duration;

use darner_proto::digest::Digest;

use super::index::{IndexChange, IndexTable, LoadedIndex};
use super::now_ms;

/// The longest time for which content can be kept: a hundred years.
pub(crate) const MAX_TERM_SECONDS: u64 = 100 * 365 * 24 * 3600;

/// Terms are set for files and by jobs, not by pulls.
pub(super) const MAX_TERMS: usize = 4096;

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

#[derive(Debug, Default)]
pub(super) struct RetentionTerms(HashMap<Digest, RetentionTerm>);

impl RetentionTerms {
    pub(super) fn load(loaded: &LoadedIndex) -> Self {
        let terms = loaded.terms.iter().filter_map(|(key, value)| {
            let digest = Digest::from_wire(key).ok()?;
            Some((digest, RetentionTerm::decode(value)?))
        });
        Self(terms.take(MAX_TERMS).collect())
    }

    pub(super) fn get(&self, digest: &Digest) -> Option<RetentionTerm> {
        self.0.get(digest).copied()
    }

    pub(super) fn is_pinned(&self, digest: &Digest) -> bool {
        self.get(digest).is_some_and(|term| term.pinned)
    }

    pub(super) fn pinned(&self) -> impl Iterator<Item = &Digest> {
        let pinned = self.0.iter().filter(|(_, term)| term.pinned);
        pinned.map(|(digest, _)| digest)
    }

    /// Whether there is room for a term of this content.
    pub(super) fn takes(&self, digest: &Digest) -> bool {
        self.0.len() < MAX_TERMS || self.0.contains_key(digest)
    }

    /// Sets a term, but never shortens one.
    pub(super) fn set(&mut self, digest: Digest, term: RetentionTerm) -> IndexChange {
        let known = self.get(&digest);
        let term = known.map_or(term, |known| known.joined(term));
        self.0.insert(digest, term);
        IndexChange::set(IndexTable::Terms, digest.to_wire(), term.encode())
    }

    pub(super) fn forget(&mut self, digest: &Digest) -> IndexChange {
        self.0.remove(digest);
        IndexChange::remove(IndexTable::Terms, digest.to_wire())
    }

    /// The terms that have expired at `now_ms`.
    pub(super) fn ended(&self, now_ms: u64) -> Vec<Digest> {
        let ended = self.0.iter().filter(|(_, term)| term.until_ms <= now_ms);
        ended.map(|(digest, _)| *digest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_is_never_shortened_and_survives_a_restart() {
        let digest = Digest::sha256(b"a");
        let mut terms = RetentionTerms::default();
        let term = |until_ms, pinned| RetentionTerm { until_ms, pinned };
        terms.set(digest, term(10, true));
        let change = terms.set(digest, term(5, false));
        assert_eq!(terms.get(&digest), Some(term(10, true)));
        assert_eq!((terms.ended(9).len(), terms.ended(10).len()), (0, 1));
        let loaded = LoadedIndex {
            terms: vec![(change.key, change.value.unwrap())],
            ..LoadedIndex::default()
        };
        assert_eq!(
            RetentionTerms::load(&loaded).get(&digest),
            Some(term(10, true))
        );
        terms.forget(&digest);
        assert!(!terms.is_pinned(&digest));
    }
}
