//! Finds the nodes with the latest records of a private tag.
//!
//! A scheduler names only a few holders of a key, and those may all have missed that a tag has
//! moved. So a holder also announces the period in which the registry confirmed its tag, at eight
//! levels of precision. A search descends to the latest period, until the scheduler can name all of
//! its holders. If that is only one node, the search goes on with the previous period.

use darner_proto::digest::Digest;
use darner_proto::name::{Repository, Tag};
use darner_proto::scheduler::MAX_FOUND;
use futures_util::future::join_all;

use super::keys::key;

/// One node's newer record only withholds a tag. It takes a second node to vouch for the new image.
const VOUCHERS: usize = 2;
/// A period lasts two to the power of this many milliseconds: from fifty days down to 16 ms, since
/// many nodes pull within a minute.
const PERIOD_BITS: [u32; 8] = [32, 28, 24, 20, 16, 12, 8, 4];
const PERIODS_PER_LEVEL: u64 = 16;

/// One of the periods in which a tag was confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ConfirmedPeriod {
    level: usize,
    number: u64,
}

impl ConfirmedPeriod {
    /// The periods that contain `at_ms`.
    pub(super) fn around(at_ms: u64) -> impl Iterator<Item = Self> {
        let levels = PERIOD_BITS.iter().enumerate();
        levels.map(move |(level, bits)| Self {
            level,
            number: at_ms >> bits,
        })
    }

    /// The longest periods of the last two years, the latest first. One is in the future, since
    /// clocks differ.
    fn longest(now_ms: u64) -> Vec<Self> {
        let latest = (now_ms >> PERIOD_BITS[0]) + 1;
        let numbers = (0..PERIODS_PER_LEVEL).filter_map(|back| latest.checked_sub(back));
        numbers.map(|number| Self { level: 0, number }).collect()
    }

    /// The shorter periods within this one, the latest first.
    fn parts(self) -> Vec<Self> {
        let level = self.level + 1;
        let parts = (0..PERIODS_PER_LEVEL)
            .rev()
            .filter(|_| level < PERIOD_BITS.len());
        parts
            .map(|part| Self {
                level,
                number: self.number * PERIODS_PER_LEVEL + part,
            })
            .collect()
    }

    pub(super) fn key(self, repository: &Repository, tag: &Tag) -> Digest {
        key(
            "period",
            format_args!("{repository}:{tag} {} {}", self.level, self.number),
        )
    }
}

/// Holders, among them the two with the latest records. `find` names up to [`MAX_FOUND`] holders of
/// a period.
pub(super) async fn latest_holders<H, F: Future<Output = Vec<H>>>(
    now_ms: u64,
    find: impl Fn(ConfirmedPeriod) -> F,
) -> Vec<H> {
    // A stack with the latest period on top. Each entry has a period's holders, and its shorter
    // periods if it is crowded.
    let mut pending = vec![(Vec::new(), ConfirmedPeriod::longest(now_ms))];
    let mut latest = Vec::new();
    while latest.len() < VOUCHERS
        && let Some((holders, periods)) = pending.pop()
    {
        if periods.is_empty() {
            latest.extend(holders);
            continue;
        }
        // The shorter periods may turn out to be empty. The search then ends with this period's
        // holders.
        pending.push((holders, Vec::new()));
        let found = join_all(periods.iter().map(|it| find(*it))).await;
        for (period, holders) in periods.into_iter().zip(found).rev() {
            let is_crowded = holders.len() >= MAX_FOUND;
            let parts = is_crowded.then(|| period.parts());
            pending.push((holders, parts.unwrap_or_default()));
        }
    }
    latest
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;
    use futures_util::future::ready;
    use proptest::prelude::*;

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    /// Ages of every magnitude, so that periods of all levels are crowded.
    fn age() -> impl Strategy<Value = u64> {
        (0..700 * 86_400_000u64, 0..36u32).prop_map(|(age, shift)| age >> shift)
    }

    #[test]
    fn crowded_periods_without_parts_cost_one_descent() {
        let searches = Cell::new(0);
        let find = |period: ConfirmedPeriod| {
            searches.set(searches.get() + 1);
            ready(vec![(); if period.level < 3 { MAX_FOUND } else { 0 }])
        };
        let found = latest_holders(NOW_MS, find).now_or_never().unwrap();
        assert_eq!(found.len(), MAX_FOUND);
        assert_eq!(searches.get(), 4 * PERIODS_PER_LEVEL);
    }

    proptest! {
        #[test]
        fn the_search_finds_the_two_latest_records(mut ages in prop::collection::vec(age(), 1..60)) {
            // The scheduler names the nodes with the oldest records.
            ages.sort_unstable_by(|one, other| other.cmp(one));
            let periods_of = |node: usize| ConfirmedPeriod::around(NOW_MS - ages[node]);
            let find = |period| {
                let holders = (0..ages.len()).filter(|node| periods_of(*node).any(|it| it == period));
                ready(Vec::from_iter(holders.take(MAX_FOUND)))
            };
            let mut found = latest_holders(NOW_MS, find).now_or_never().unwrap();
            prop_assert!(found.len() < VOUCHERS + MAX_FOUND);
            found.sort_unstable();
            let shortest = |node| periods_of(node).last();
            prop_assert_eq!(
                Vec::from_iter(found.into_iter().rev().take(2).map(shortest)),
                Vec::from_iter((0..ages.len()).rev().take(2).map(shortest))
            );
        }
    }
}
