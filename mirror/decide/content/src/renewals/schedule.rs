//! Decides which names a round renews, and in which order. Pure; times are Unix milliseconds.

use std::collections::HashMap;

use darner_mirror_limits::upstream::MAX_RENEWALS_PER_ROUND;
use darner_mirror_name_lookup::names::{HeldName, RenewalOutcome};
use darner_proto::id::{HostId, SigningKey};
use darner_proto::name::{Reference, Repository};

/// A name, and when the node's records say that the registry last answered for it.
pub(super) type SeenName = (HeldName, u64);
/// A node that has lost its store has another key.
pub(super) type Owners = Vec<(HostId, Option<SigningKey>)>;

#[derive(Debug, Default)]
pub(super) struct RenewalSchedule(HashMap<(Repository, Reference), NameHistory>);

#[derive(Debug, Default)]
struct NameHistory {
    answered_ms: u64,
    /// 0 if the last renewal has got an answer.
    failed_ms: u64,
    /// Those of the last answer.
    owners: Owners,
}

impl RenewalSchedule {
    /// One round, with the longest unconfirmed names first. A name that has failed cannot keep the
    /// others waiting. A tag is also due if it has a new owner.
    pub(super) fn due(
        &mut self,
        held: Vec<SeenName>,
        now_ms: u64,
        owners_of: impl Fn(&HeldName) -> Owners,
    ) -> Vec<HeldName> {
        let (mut known, mut due) = (std::mem::take(&mut self.0), Vec::new());
        for (name, seen_ms) in held {
            let mut history = known.remove(&key(&name)).unwrap_or(NameHistory {
                answered_ms: seen_ms,
                ..NameHistory::default()
            });
            // The records of a digest have only the time of its repository, which other names keep
            // recent.
            let is_tag = matches!(name.reference, Reference::Tag(_));
            if is_tag {
                history.answered_ms = history.answered_ms.max(seen_ms);
            }
            if name.is_due(history.answered_ms, now_ms)
                || is_tag
                    && owners_of(&name)
                        .iter()
                        .any(|it| !history.owners.contains(it))
            {
                due.push(((history.failed_ms, history.answered_ms), name.clone()));
            }
            self.0.insert(key(&name), history);
        }
        due.sort_by_key(|(order, _)| *order);
        due.into_iter()
            .take(MAX_RENEWALS_PER_ROUND)
            .map(|(_, name)| name)
            .collect()
    }

    /// `owners` are those that the renewal has reached.
    pub(super) fn record(
        &mut self,
        name: &HeldName,
        outcome: RenewalOutcome,
        owners: Owners,
        now_ms: u64,
    ) {
        let Some(history) = self.0.get_mut(&key(name)) else {
            return;
        };
        match outcome {
            RenewalOutcome::Exists(answered_ms) => {
                *history = NameHistory {
                    answered_ms,
                    failed_ms: 0,
                    owners,
                }
            }
            RenewalOutcome::Refused => {
                *history = NameHistory {
                    answered_ms: now_ms,
                    failed_ms: 0,
                    owners,
                }
            }
            RenewalOutcome::Disputed | RenewalOutcome::Unanswered => history.failed_ms = now_ms,
        }
    }
}

fn key(name: &HeldName) -> (Repository, Reference) {
    (name.repository.clone(), name.reference.clone())
}

#[cfg(test)]
mod tests {
    use darner_proto::digest::Digest;

    use super::*;

    const HOUR: u64 = 3_600_000;
    const START: u64 = 1000 * HOUR;

    fn name(number: usize) -> HeldName {
        HeldName {
            repository: Repository {
                registry: "r.test".parse().unwrap(),
                name: "app".parse().unwrap(),
            },
            reference: format!("v{number}").parse().unwrap(),
            digest: Digest::sha256(b"a"),
            pulled_ms: START,
        }
    }

    fn round(
        schedule: &mut RenewalSchedule,
        count: usize,
        now_ms: u64,
        owner: &str,
    ) -> Vec<HeldName> {
        let owners = vec![(owner.parse().unwrap(), None)];
        let due = schedule.due(
            (0..count).map(|it| (name(it), START)).collect(),
            now_ms,
            |_| owners.clone(),
        );
        for name in &due {
            schedule.record(name, RenewalOutcome::Exists(now_ms), owners.clone(), now_ms);
        }
        due
    }

    #[test]
    fn names_of_one_rollout_are_renewed_once_in_the_interval_and_spread_over_it() {
        let mut schedule = RenewalSchedule::default();
        assert_eq!(round(&mut schedule, 300, START, "a").len(), 300);
        let hours = Vec::from_iter(
            (1..=6).map(|hour| round(&mut schedule, 300, START + hour * HOUR, "a").len()),
        );
        assert_eq!(hours.iter().sum::<usize>(), 300);
        assert!(hours.iter().all(|it| (25..=75).contains(it)), "{hours:?}");
    }

    #[test]
    fn a_new_owner_is_told_at_once() {
        let mut schedule = RenewalSchedule::default();
        round(&mut schedule, 1, START, "a");
        assert_eq!(round(&mut schedule, 1, START + 1, "a"), []);
        assert_eq!(round(&mut schedule, 1, START + 2, "b"), [name(0)]);
    }

    #[test]
    fn a_name_that_fails_comes_last() {
        let mut schedule = RenewalSchedule::default();
        round(&mut schedule, 2, START, "a");
        schedule.record(&name(0), RenewalOutcome::Unanswered, Vec::new(), START + 1);
        assert_eq!(
            round(&mut schedule, 2, START + 6 * HOUR, "a"),
            [name(1), name(0)]
        );
    }
}
