//! Totals by hour and name. Pure. When there are too many, the oldest lose their names and then
//! their hours, but never their amounts.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use darner_mirror_limits::records::MAX_ENTRIES;
use darner_proto::amounts::SourceBytes;
use darner_proto::name::{RegistryName, Repository};
use darner_proto_reports::pulls::{ProblemTotal, PullKind, PullProblem, TrafficTotal};

use crate::grouping::{EndedPull, NewlyServed};

/// A repository, and whether it is private.
type TrafficName = (Repository, bool);

#[derive(Debug, Clone, Default)]
pub(crate) struct NodeTotals {
    traffic: HourlyTotals<TrafficName, TrafficAmounts>,
    problems: BTreeMap<PullProblem, HourlyTotals<RegistryName, u64>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Default)]
struct TrafficAmounts {
    pulls: u64,
    served: SourceBytes,
    fetched: SourceBytes,
    preheated: SourceBytes,
}

#[derive(Debug, Clone)]
struct HourlyTotals<Name, Amount> {
    named: BTreeMap<(u64, Name), Amount>,
    nameless: BTreeMap<u64, Amount>,
}

impl NodeTotals {
    pub(crate) fn add_pulled(&mut self, hour: u64, served: &NewlyServed) {
        let amounts = TrafficAmounts {
            pulls: served.is_first.into(),
            served: served.bytes,
            ..TrafficAmounts::default()
        };
        let name = (served.repository.clone(), served.is_private);
        self.traffic.add(hour, Some(name), amounts);
    }

    pub(crate) fn add_problem(&mut self, hour: u64, ended: &EndedPull) {
        let record = &ended.record;
        let counts = ended.is_new_outcome && record.kind == PullKind::Pull;
        if let Some(problem) = record.problem.filter(|_| counts) {
            let registry = Some(record.repository.registry.clone());
            self.problems
                .entry(problem)
                .or_default()
                .add(hour, registry, 1);
        }
    }

    pub(crate) fn add_served(&mut self, hour: u64, name: Option<TrafficName>, served: SourceBytes) {
        self.traffic.add(
            hour,
            name,
            TrafficAmounts {
                served,
                ..TrafficAmounts::default()
            },
        );
    }

    pub(crate) fn add_fetched(
        &mut self,
        hour: u64,
        name: Option<TrafficName>,
        fetched: SourceBytes,
        preheated: SourceBytes,
    ) {
        self.traffic.add(
            hour,
            name,
            TrafficAmounts {
                fetched,
                preheated,
                ..TrafficAmounts::default()
            },
        );
    }

    /// Removes and returns up to `limit` totals of each kind.
    pub(crate) fn take(&mut self, limit: usize) -> (Vec<TrafficTotal>, Vec<ProblemTotal>) {
        let traffic = self
            .traffic
            .drain()
            .map(|(hour, name, amounts)| TrafficTotal {
                hour,
                private: matches!(name, Some((_, true))),
                repository: name.map(|(repository, _)| repository),
                pulls: amounts.pulls,
                served: amounts.served,
                fetched: amounts.fetched,
                preheated: amounts.preheated,
            });
        let problems = self.problems.iter_mut().flat_map(|(&problem, totals)| {
            totals
                .drain()
                .map(move |(hour, registry, pulls)| ProblemTotal {
                    hour,
                    registry,
                    problem,
                    pulls,
                })
        });
        (
            traffic.take(limit).collect(),
            problems.take(limit).collect(),
        )
    }
}

impl AddAssign for TrafficAmounts {
    fn add_assign(&mut self, other: Self) {
        self.pulls += other.pulls;
        self.served += other.served;
        self.fetched += other.fetched;
        self.preheated += other.preheated;
    }
}

impl<Name, Amount> Default for HourlyTotals<Name, Amount> {
    fn default() -> Self {
        Self {
            named: BTreeMap::new(),
            nameless: BTreeMap::new(),
        }
    }
}

impl<Name: Ord, Amount: AddAssign + Default + PartialEq> HourlyTotals<Name, Amount> {
    fn add(&mut self, hour: u64, name: Option<Name>, amount: Amount) {
        match name {
            _ if amount == Amount::default() => {}
            Some(name) => *self.named.entry((hour, name)).or_default() += amount,
            None => *self.nameless.entry(hour).or_default() += amount,
        }
        if self.named.len() > MAX_ENTRIES
            && let Some(((hour, _), amount)) = self.named.pop_first()
        {
            *self.nameless.entry(hour).or_default() += amount;
        }
        if self.nameless.len() > MAX_ENTRIES
            && let Some((_, amount)) = self.nameless.pop_first()
            && let Some(next) = self.nameless.values_mut().next()
        {
            *next += amount;
        }
    }

    /// Removes only the entries that are read.
    fn drain(&mut self) -> impl Iterator<Item = (u64, Option<Name>, Amount)> {
        std::iter::from_fn(move || {
            if let Some((hour, amount)) = self.nameless.pop_first() {
                return Some((hour, None, amount));
            }
            let ((hour, name), amount) = self.named.pop_first()?;
            Some((hour, Some(name), amount))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_stay_exact_beyond_their_limit() {
        let mut totals = HourlyTotals::<u64, u64>::default();
        (0..10_000).for_each(|hour| totals.add(hour, Some(hour), 3));
        let mut all: Vec<_> = totals.drain().take(100).collect();
        all.extend(totals.drain());
        assert_eq!(all.len(), 2 * MAX_ENTRIES);
        assert_eq!(all.iter().map(|total| total.2).sum::<u64>(), 30_000);
        assert_eq!(all.last(), Some(&(9999, Some(9999), 3)));
    }
}
