//! The keys under which holders of private content announce themselves. Each is a hash, so a scheduler can only test a guess. Pure.
//!
//! A scheduler names only a few holders of a key, and those may all have missed that a tag has moved. So a holder also announces
//! the period in which the registry confirmed its tag, at eight levels of precision. A search descends to the latest period,
//! until the scheduler can name all of its holders.

use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RegistryName, Repository, Tag};

/// A period lasts two to the power of this many milliseconds: from fifty days down to 16 ms, since many nodes pull
/// within a minute.
const PERIOD_BITS: [u32; 8] = [32, 28, 24, 20, 16, 12, 8, 4];
const PERIODS_PER_LEVEL: u64 = 16;

/// One of the periods in which a tag was confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ConfirmedPeriod {
    level: usize,
    number: u64,
}

fn key(kind: &str, name: std::fmt::Arguments<'_>) -> Digest {
    Digest::sha256(format!("darner outage {kind}\0{name}").as_bytes())
}

/// For a manifest or a blob.
pub(super) fn content(registry: &RegistryName, digest: &Digest) -> Digest {
    key("content", format_args!("{registry}@{digest}"))
}

pub(super) fn tag(repository: &Repository, tag: &Tag) -> Digest {
    key("confirmed", format_args!("{repository}:{tag}"))
}

/// For a name that the node knows as withdrawn.
pub(super) fn objection(repository: &Repository, reference: &Reference) -> Digest {
    key("objection", format_args!("{repository}:{reference}"))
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

    /// The longest periods of the last two years, the latest first. One is in the future, since clocks differ.
    pub(super) fn longest(now_ms: u64) -> Vec<Self> {
        let latest = (now_ms >> PERIOD_BITS[0]) + 1;
        let numbers = (0..PERIODS_PER_LEVEL).filter_map(|back| latest.checked_sub(back));
        numbers.map(|number| Self { level: 0, number }).collect()
    }

    /// The shorter periods within this one, the latest first.
    pub(super) fn parts(self) -> Vec<Self> {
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

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_descent_ends_in_the_shortest_period_of_the_newest_confirmation(ages in prop::collection::vec(0..700 * 86_400_000u64, 1..20)) {
            let now_ms = 1_800_000_000_000;
            let announced: HashSet<_> = ages.iter().flat_map(|age| ConfirmedPeriod::around(now_ms - age)).collect();
            let (mut periods, mut reached) = (ConfirmedPeriod::longest(now_ms), None);
            while let Some(latest) = periods.iter().find(|it| announced.contains(it)).copied() {
                (periods, reached) = (latest.parts(), Some(latest));
            }
            let newest_ms = now_ms - ages.iter().min().unwrap();
            prop_assert_eq!(reached, ConfirmedPeriod::around(newest_ms).last());
        }
    }
}
