//! Decides which names a round renews, and in which order. Pure; times are Unix milliseconds.

use std::collections::HashMap;

use darner_mirror_resolve::names::{HeldName, RENEWAL_INTERVAL, RenewalOutcome};
use darner_proto::name::{Reference, Repository};

/// A name, and when the node's records say that the registry last answered for it.
pub(super) type SeenName = (HeldName, u64);

#[derive(Debug, Default)]
pub(super) struct RenewalSchedule(HashMap<(Repository, Reference), NameHistory>);

/// In the order of a round, so that a failing seed delays no name's own renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RenewalStep {
    Whole,
    /// This node's record is recent, and the seed's may not be.
    AtSeed,
}

#[derive(Debug, Clone, Copy)]
struct NameHistory {
    answered_ms: u64,
    lacks_seed: bool,
    /// 0 if the last renewal has got an answer.
    failed_ms: u64,
}

impl RenewalSchedule {
    /// Keeps the order of `held`, but a name that has failed cannot keep the others waiting.
    pub(super) fn due(&mut self, held: Vec<SeenName>, now_ms: u64) -> Vec<(HeldName, RenewalStep)> {
        let (known, mut due) = (std::mem::take(&mut self.0), Vec::new());
        for (name, seen_ms) in held {
            let mut history = known.get(&key(&name)).copied().unwrap_or(NameHistory {
                answered_ms: seen_ms,
                lacks_seed: false,
                failed_ms: 0,
            });
            // The records of a digest have only the time of its repository, which other names keep recent.
            if matches!(name.reference, Reference::Tag(_)) {
                history.answered_ms = history.answered_ms.max(seen_ms);
            }
            self.0.insert(key(&name), history);
            // A time in the future is from a clock that has been set back.
            let age_ms = now_ms.checked_sub(history.answered_ms);
            if age_ms.is_none_or(|age_ms| u128::from(age_ms) >= RENEWAL_INTERVAL.as_millis()) {
                due.push((RenewalStep::Whole, history.failed_ms, name));
            } else if history.lacks_seed {
                due.push((RenewalStep::AtSeed, history.failed_ms, name));
            }
        }
        due.sort_by_key(|(step, failed_ms, _)| (*step, *failed_ms));
        due.into_iter()
            .map(|(step, _, name)| (name, step))
            .collect()
    }

    pub(super) fn record(&mut self, name: &HeldName, outcome: RenewalOutcome, now_ms: u64) {
        if let Some(history) = self.0.get_mut(&key(name)) {
            (history.answered_ms, history.lacks_seed, history.failed_ms) = match outcome {
                RenewalOutcome::Exists(at_ms) => (at_ms, false, 0),
                RenewalOutcome::ExistsWithoutSeed(at_ms) => (at_ms, true, 0),
                RenewalOutcome::Refused => (now_ms, false, 0),
                RenewalOutcome::Unanswered => (history.answered_ms, history.lacks_seed, now_ms),
            };
        }
    }
}

fn key(name: &HeldName) -> (Repository, Reference) {
    (name.repository.clone(), name.reference.clone())
}

#[cfg(test)]
mod tests {
    use darner_proto::digest::Digest;

    use super::RenewalStep::{AtSeed, Whole};
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn name(reference: &str) -> HeldName {
        HeldName {
            repository: Repository {
                registry: "reg.test".parse().unwrap(),
                name: "app".parse().unwrap(),
            },
            reference: reference.parse().unwrap(),
            digest: Digest::sha256(b""),
            pulled_ms: 0,
        }
    }

    #[test]
    fn a_pull_postpones_the_renewal_of_its_tag_but_not_that_of_a_digest_in_the_repository() {
        let (tag, digest) = (name("v1"), name(&Digest::sha256(b"").to_string()));
        let held = |seen_ms| vec![(tag.clone(), seen_ms), (digest.clone(), seen_ms)];
        let mut schedule = RenewalSchedule::default();
        assert_eq!(schedule.due(held(0), 5 * HOUR_MS), []);
        assert_eq!(
            schedule.due(held(5 * HOUR_MS), 6 * HOUR_MS),
            [(digest.clone(), Whole)]
        );
        schedule.record(&digest, RenewalOutcome::Exists(6 * HOUR_MS), 6 * HOUR_MS);
        assert_eq!(
            schedule.due(held(5 * HOUR_MS), 11 * HOUR_MS),
            [(tag.clone(), Whole)]
        );
    }

    #[test]
    fn a_name_that_has_failed_stays_due_behind_the_others() {
        let held = || vec![(name("v1"), 0), (name("v2"), 0)];
        let mut schedule = RenewalSchedule::default();
        assert_eq!(
            schedule.due(held(), 7 * HOUR_MS),
            [(name("v1"), Whole), (name("v2"), Whole)]
        );
        schedule.record(&name("v1"), RenewalOutcome::Unanswered, 7 * HOUR_MS);
        assert_eq!(
            schedule.due(held(), 8 * HOUR_MS),
            [(name("v2"), Whole), (name("v1"), Whole)]
        );
    }

    #[test]
    fn a_renewal_that_has_missed_the_seed_is_repeated_there_until_it_succeeds() {
        let (v1, v2, at_ms) = (name("v1"), name("v2"), 6 * HOUR_MS);
        let held = |seen_ms| vec![(v1.clone(), seen_ms), (v2.clone(), HOUR_MS)];
        let mut schedule = RenewalSchedule::default();
        assert_eq!(schedule.due(held(0), at_ms), [(v1.clone(), Whole)]);
        schedule.record(&v1, RenewalOutcome::ExistsWithoutSeed(at_ms), at_ms);
        assert_eq!(schedule.due(held(at_ms), at_ms + 1), [(v1.clone(), AtSeed)]);
        schedule.record(&v1, RenewalOutcome::Unanswered, at_ms + 1);
        let later_ms = 7 * HOUR_MS;
        assert_eq!(
            schedule.due(held(at_ms), later_ms),
            [(v2.clone(), Whole), (v1.clone(), AtSeed)]
        );
        schedule.record(&v1, RenewalOutcome::Exists(later_ms), later_ms);
        assert_eq!(schedule.due(held(at_ms), later_ms), [(v2.clone(), Whole)]);
    }
}
