//! A set of piece indexes. Its small methods are inlined, because the scheduler calls them millions
//! of times a second.

use std::ops::Range;

use crate::geometry::MAX_PIECES;
use crate::invalid::Invalid;
use crate::wire;

const WORD: u32 = u64::BITS;

/// A set of piece indexes below a fixed count.
#[derive(Clone, PartialEq, Eq)]
pub struct PieceSet {
    words: Vec<u64>,
    pieces: u32,
    len: u32,
}

impl PieceSet {
    pub fn empty(pieces: u32) -> Self {
        Self {
            words: vec![0; pieces.div_ceil(WORD) as usize],
            pieces,
            len: 0,
        }
    }

    pub fn full(pieces: u32) -> Self {
        let mut set = Self::empty(pieces);
        set.insert_range(0..pieces);
        set
    }

    /// The number of pieces of the content, in the set or not.
    pub fn pieces(&self) -> u32 {
        self.pieces
    }

    /// The number of pieces in the set.
    #[inline]
    pub fn len(&self) -> u32 {
        self.len
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline]
    pub fn is_full(&self) -> bool {
        self.len == self.pieces
    }

    #[inline]
    pub fn contains(&self, index: u32) -> bool {
        index < self.pieces && self.words[(index / WORD) as usize] & bit(index) != 0
    }

    /// Returns whether `index` was new. An index past the end is ignored.
    #[inline]
    pub fn insert(&mut self, index: u32) -> bool {
        if index >= self.pieces || self.contains(index) {
            return false;
        }
        self.words[(index / WORD) as usize] |= bit(index);
        self.len += 1;
        true
    }

    /// Returns whether `index` was in the set.
    #[inline]
    pub fn remove(&mut self, index: u32) -> bool {
        if !self.contains(index) {
            return false;
        }
        self.words[(index / WORD) as usize] &= !bit(index);
        self.len -= 1;
        true
    }

    pub fn insert_range(&mut self, range: Range<u32>) {
        self.insert_words(range, |_| 0);
    }

    pub fn remove_range(&mut self, range: Range<u32>) {
        let mut removed = Self::empty(self.pieces);
        removed.insert_range(range);
        self.subtract(&removed);
    }

    /// Adds the indexes of `range` that are not in `other`.
    #[inline]
    pub fn insert_beyond(&mut self, range: Range<u32>, other: &Self) {
        self.insert_words(range, |at| other.words.get(at).copied().unwrap_or(0));
    }

    /// Adds the indexes of `range`, except those set in the words that `excluded` returns.
    #[inline]
    fn insert_words(&mut self, range: Range<u32>, excluded: impl Fn(usize) -> u64) {
        let end = range.end.min(self.pieces);
        let mut start = range.start;
        while start < end {
            let at = (start / WORD) as usize;
            let stop = (start / WORD + 1).saturating_mul(WORD).min(end);
            let ones = (u64::MAX >> (WORD - (stop - start)) << (start % WORD)) & !excluded(at);
            let word = &mut self.words[at];
            self.len += (ones & !*word).count_ones();
            *word |= ones;
            start = stop;
        }
    }

    pub fn union(&mut self, other: &Self) {
        self.combine(other, |mine, theirs| mine | theirs);
    }

    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, |mine, theirs| mine & !theirs);
    }

    pub fn intersect(&mut self, other: &Self) {
        for index in other.words.len()..self.words.len() {
            self.words[index] = 0;
        }
        self.combine(other, |mine, theirs| mine & theirs);
    }

    fn combine(&mut self, other: &Self, with: impl Fn(u64, u64) -> u64) {
        for (mine, theirs) in self.words.iter_mut().zip(&other.words) {
            *mine = with(*mine, *theirs);
        }
        self.mask_tail();
        self.len = self.words.iter().map(|word| word.count_ones()).sum();
    }

    fn mask_tail(&mut self) {
        let used = self.pieces % WORD;
        if used != 0
            && let Some(last) = self.words.last_mut()
        {
            *last &= bit(used) - 1;
        }
    }

    #[inline]
    pub fn is_subset(&self, other: &Self) -> bool {
        let mut others = other.words.iter();
        let mut words = self.words.iter();
        self.is_empty() || words.all(|word| word & !others.next().unwrap_or(&0) == 0)
    }

    pub fn complement(&self) -> Self {
        let mut rest = Self::full(self.pieces);
        rest.subtract(self);
        rest
    }

    /// The first index from `from` on that is not in the set, or the number of pieces.
    #[inline]
    pub fn end_of_run(&self, from: u32) -> u32 {
        let mut index = from;
        while index < self.pieces {
            let rest = self.words[(index / WORD) as usize] >> (index % WORD);
            let ones = rest.trailing_ones();
            index += ones;
            if ones == 0 || !index.is_multiple_of(WORD) {
                break;
            }
        }
        index
    }

    /// At most `limit` indexes in ascending order, after skipping the first `rank`.
    pub fn some_from(&self, rank: usize, limit: usize) -> Vec<u32> {
        let mut some = Vec::with_capacity(limit);
        let mut skipped = 0;
        for (word, at) in self.words.iter().zip(0u32..) {
            let mut left = *word;
            let ones = left.count_ones() as usize;
            if skipped + ones <= rank {
                skipped += ones;
                continue;
            }
            while left != 0 && some.len() < limit {
                if skipped < rank {
                    skipped += 1;
                } else {
                    some.push(at * WORD + left.trailing_zeros());
                }
                left &= left - 1;
            }
            if some.len() == limit {
                break;
            }
        }
        some
    }

    /// In ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        let words = self.words.iter().zip(0u32..);
        words.flat_map(|(word, at)| {
            let mut left = *word;
            std::iter::from_fn(move || {
                if left == 0 {
                    return None;
                }
                let lowest = left.trailing_zeros();
                left &= left - 1;
                Some(at * WORD + lowest)
            })
        })
    }

    /// In ascending order.
    pub fn range(&self, range: Range<u32>) -> impl Iterator<Item = u32> + '_ {
        let first = (range.start / WORD) as usize;
        let words = self.words.iter().skip(first).zip(range.start / WORD..);
        let words = words.take_while(move |(_, at)| at * WORD < range.end);
        words
            .flat_map(|(word, at)| {
                let mut left = *word;
                std::iter::from_fn(move || {
                    let lowest = (left != 0).then(|| left.trailing_zeros())?;
                    left &= left - 1;
                    Some(at * WORD + lowest)
                })
            })
            .filter(move |index| range.contains(index))
    }

    /// The longest runs of consecutive indexes, in ascending order.
    pub fn runs(&self) -> Vec<Range<u32>> {
        let mut runs: Vec<Range<u32>> = Vec::new();
        let mut from = 0;
        while let Some(start) = self.range(from..self.pieces).next() {
            from = self.end_of_run(start);
            runs.push(start..from);
        }
        runs
    }

    pub fn to_wire(&self) -> Vec<wire::PieceRange> {
        ranges_to_wire(&self.runs())
    }

    /// Fails if a range ends past the last of `pieces` pieces.
    pub fn from_wire(ranges: &[wire::PieceRange], pieces: u32) -> Result<Self, Invalid> {
        let mut set = Self::empty(pieces);
        for range in ranges_from_wire(ranges)? {
            if range.end > pieces {
                return Err(Invalid::new("piece range", "ends past the last piece"));
            }
            set.insert_range(range);
        }
        Ok(set)
    }
}

pub fn ranges_to_wire(ranges: &[Range<u32>]) -> Vec<wire::PieceRange> {
    ranges
        .iter()
        .map(|range| wire::PieceRange {
            first: range.start,
            count: range.end.saturating_sub(range.start),
        })
        .collect()
}

/// Fails if a range is empty or ends past [`MAX_PIECES`], or if all together have more pieces than
/// that.
pub fn ranges_from_wire(ranges: &[wire::PieceRange]) -> Result<Vec<Range<u32>>, Invalid> {
    let pieces: u64 = ranges.iter().map(|range| u64::from(range.count)).sum();
    if pieces > MAX_PIECES {
        return Err(Invalid::new(
            "piece ranges",
            "have more pieces than any content",
        ));
    }
    ranges
        .iter()
        .map(|range| {
            let end = range.first.checked_add(range.count);
            match end {
                Some(end) if range.count > 0 && u64::from(end) <= MAX_PIECES => {
                    Ok(range.first..end)
                }
                _ => Err(Invalid::new(
                    "piece range",
                    "is empty or past the last possible piece",
                )),
            }
        })
        .collect()
}

fn bit(index: u32) -> u64 {
    1 << (index % WORD)
}

impl std::fmt::Debug for PieceSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{} {:?}", self.len, self.pieces, self.runs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn set(pieces: u32, indexes: &BTreeSet<u32>) -> PieceSet {
        let mut set = PieceSet::empty(pieces);
        for index in indexes {
            set.insert(*index);
        }
        set
    }

    proptest! {
        #[test]
        fn behaves_as_a_set_of_integers(
            pieces in 1u32..200,
            left in prop::collection::btree_set(0u32..200, 0..100),
            right in prop::collection::btree_set(0u32..200, 0..100),
        ) {
            let left: BTreeSet<_> = left.into_iter().filter(|n| *n < pieces).collect();
            let right: BTreeSet<_> = right.into_iter().filter(|n| *n < pieces).collect();
            let (a, b) = (set(pieces, &left), set(pieces, &right));
            let check = |set: &PieceSet, model: Vec<u32>| {
                assert_eq!(set.iter().collect::<Vec<_>>(), model);
                assert_eq!(set.len() as usize, model.len());
            };
            check(&a, left.iter().copied().collect());
            let mut union = a.clone();
            union.union(&b);
            check(&union, left.union(&right).copied().collect());
            let mut difference = a.clone();
            difference.subtract(&b);
            check(&difference, left.difference(&right).copied().collect());
            prop_assert_eq!(a.is_subset(&b), left.is_subset(&right));
            let mut both = a.clone();
            both.intersect(&b);
            check(&both, left.intersection(&right).copied().collect());
            for rank in 0..=left.len() + 1 {
                for limit in [0, 1, 48, 200] {
                    let some = left.iter().copied().skip(rank).take(limit);
                    prop_assert_eq!(a.some_from(rank, limit), some.collect::<Vec<_>>());
                }
            }
            check(&a.complement(), (0..pieces).filter(|n| !left.contains(n)).collect());
            prop_assert_eq!(PieceSet::from_wire(&a.to_wire(), pieces), Ok(a.clone()));
            prop_assert_eq!(
                a.range(60..130).collect::<Vec<_>>(),
                left.range(60..130).copied().collect::<Vec<_>>()
            );
            prop_assert_eq!(a.end_of_run(0), (0..pieces).find(|n| !left.contains(n)).unwrap_or(pieces));
            let from = pieces / 3;
            prop_assert_eq!(a.end_of_run(from), (from..pieces).find(|n| !left.contains(n)).unwrap_or(pieces));
        }

        #[test]
        fn a_range_is_its_indexes(pieces in 1u32..300, first in 0u32..300, count in 0u32..300, prefilled in any::<bool>()) {
            let mut by_range = PieceSet::empty(pieces);
            let mut one_by_one = PieceSet::empty(pieces);
            for index in (0..pieces).step_by(3).filter(|_| prefilled) {
                by_range.insert(index);
                one_by_one.insert(index);
            }
            let before = by_range.clone();
            by_range.insert_range(first..first + count);
            for index in first..first + count {
                one_by_one.insert(index);
            }
            prop_assert_eq!(&by_range, &one_by_one);
            let mut beyond = PieceSet::empty(pieces);
            beyond.insert_beyond(first..first + count, &before);
            one_by_one.subtract(&before);
            prop_assert_eq!(beyond, one_by_one);
        }

        #[test]
        fn hostile_ranges_are_refused(first in any::<u32>(), count in any::<u32>()) {
            if let Ok(set) = PieceSet::from_wire(&[wire::PieceRange { first, count }], 100) {
                prop_assert!(first + count <= 100 && set.len() == count && count > 0);
            }
        }
    }

    #[test]
    fn ranges_cannot_multiply_the_work_of_their_receiver() {
        let all = 0..MAX_PIECES as u32;
        let twice = ranges_to_wire(&[all.clone(), all.clone()]);
        assert_eq!(ranges_from_wire(&twice[..1]), Ok(vec![all]));
        assert!(ranges_from_wire(&twice).is_err());
    }
}
