//! Decides which names a round renews, and in which order. Pure; times are Unix milliseconds.

use std::collections::HashMap;

use darner_mirror_limits::upstream::MAX_RENEWALS_PER_ROUND;
use darner_mirror_resolve::names::{HeldName, RENEWAL_INTERVAL, RenewalOutcome};
use darner_proto::digest::Digest;
use darner_proto::id::{Host, HostId, SigningKey};
use darner_proto::name::{Reference, Repository};

/// A name, and when the node's records say that the registry last answered for it.
pub(super) type SeenName = (HeldName, u64);

#[derive(Debug, Default)]
pub(super) struct RenewalSchedule(HashMap<(Repository, Reference), NameHistory>);

/// In the order of a round, so that a failing seed delays no name's own renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RenewalStep {
    Whole,
    /// This node's record is recent, and the first seed is not known to have one.
    AtSeed,
}

#[derive(Debug, Default)]
struct NameHistory {
    answered_ms: u64,
    /// 0 if the last renewal has got an answer.
    failed_ms: u64,
    at_seeds: Vec<SeedRecord>,
}

/// What a seed has confirmed for a tag.
#[derive(Debug)]
struct SeedRecord {
    /// A seed that has lost its store has another key.
    seed: (HostId, Option<SigningKey>),
    /// What this node held under the tag.
    digest: Digest,
    answered_ms: u64,
}

impl SeedRecord {
    fn is_of(&self, seed: &Host) -> bool {
        self.seed.0 == seed.id && self.seed.1 == seed.signing_key
    }
}

impl RenewalSchedule {
    /// One round, with the longest unconfirmed names first. A name that has failed cannot keep the others waiting.
    pub(super) fn due(
        &mut self,
        held: Vec<SeenName>,
        now_ms: u64,
        first_seed: impl Fn(&HeldName) -> Option<Host>,
    ) -> Vec<(HeldName, RenewalStep)> {
        // A time in the future is from a clock that has been set back.
        let is_recent = |at_ms: u64| {
            let age_ms = now_ms.checked_sub(at_ms);
            age_ms.is_some_and(|age_ms| u128::from(age_ms) < RENEWAL_INTERVAL.as_millis())
        };
        let (mut known, mut due) = (std::mem::take(&mut self.0), Vec::new());
        for (name, seen_ms) in held {
            let mut history = known.remove(&key(&name)).unwrap_or(NameHistory {
                answered_ms: seen_ms,
                ..NameHistory::default()
            });
            // The records of a digest have only the time of its repository, which other names keep recent.
            if matches!(name.reference, Reference::Tag(_)) {
                history.answered_ms = history.answered_ms.max(seen_ms);
            }
            history
                .at_seeds
                .retain(|it| it.digest == name.digest && is_recent(it.answered_ms));
            let lacks_name = |seed: Host| !history.at_seeds.iter().any(|it| it.is_of(&seed));
            if !is_recent(history.answered_ms) {
                due.push((
                    RenewalStep::Whole,
                    history.failed_ms,
                    history.answered_ms,
                    name.clone(),
                ));
            } else if first_seed(&name).is_some_and(lacks_name) {
                due.push((
                    RenewalStep::AtSeed,
                    history.failed_ms,
                    history.answered_ms,
                    name.clone(),
                ));
            }
            self.0.insert(key(&name), history);
        }
        due.sort_by_key(|(step, failed_ms, answered_ms, _)| (*step, *failed_ms, *answered_ms));
        due.truncate(MAX_RENEWALS_PER_ROUND);
        due.into_iter()
            .map(|(step, .., name)| (name, step))
            .collect()
    }

    /// `seed` was the name's first seed when the renewal began.
    pub(super) fn record(
        &mut self,
        name: &HeldName,
        outcome: RenewalOutcome,
        seed: Option<&Host>,
        now_ms: u64,
    ) {
        let Some(history) = self.0.get_mut(&key(name)) else {
            return;
        };
        (history.answered_ms, history.failed_ms) = match outcome {
            RenewalOutcome::Exists(at_ms) | RenewalOutcome::ExistsWithoutSeed(at_ms) => (at_ms, 0),
            RenewalOutcome::Refused => (now_ms, 0),
            RenewalOutcome::Unanswered => (history.answered_ms, now_ms),
        };
        if let (RenewalOutcome::Exists(_) | RenewalOutcome::Refused, Some(seed)) = (outcome, seed) {
            history.at_seeds.retain(|it| !it.is_of(seed));
            history.at_seeds.push(SeedRecord {
                seed: (seed.id.clone(), seed.signing_key),
                digest: name.digest,
                answered_ms: history.answered_ms,
            });
        }
    }
}

fn key(name: &HeldName) -> (Repository, Reference) {
    (name.repository.clone(), name.reference.clone())
}

#[cfg(test)]
mod tests {
    use darner_proto::id::Role;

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
        assert_eq!(schedule.due(held(0), 5 * HOUR_MS, |_| None), []);
        assert_eq!(
            schedule.due(held(5 * HOUR_MS), 6 * HOUR_MS, |_| None),
            [(digest.clone(), Whole)]
        );
        schedule.record(
            &digest,
            RenewalOutcome::Exists(6 * HOUR_MS),
            None,
            6 * HOUR_MS,
        );
        assert_eq!(
            schedule.due(held(5 * HOUR_MS), 11 * HOUR_MS, |_| None),
            [(tag.clone(), Whole)]
        );
    }

    #[test]
    fn a_name_that_has_failed_stays_due_behind_the_others() {
        let held = || vec![(name("v1"), 0), (name("v2"), 0)];
        let mut schedule = RenewalSchedule::default();
        assert_eq!(
            schedule.due(held(), 7 * HOUR_MS, |_| None),
            [(name("v1"), Whole), (name("v2"), Whole)]
        );
        schedule.record(&name("v1"), RenewalOutcome::Unanswered, None, 7 * HOUR_MS);
        assert_eq!(
            schedule.due(held(), 8 * HOUR_MS, |_| None),
            [(name("v2"), Whole), (name("v1"), Whole)]
        );
    }

    #[test]
    fn a_tag_is_named_to_its_first_seed_until_that_has_a_recent_record_of_its_digest() {
        let (tag, at_ms) = (name("v1"), 6 * HOUR_MS);
        let seed = darner_mock::host("seed", Role::Seed);
        let mut schedule = RenewalSchedule::default();
        let is_named = |schedule: &mut RenewalSchedule, name: &HeldName, seed: &Host, now_ms| {
            let held = vec![(name.clone(), now_ms)];
            schedule.due(held, now_ms, |_| Some(seed.clone())) == [(name.clone(), AtSeed)]
        };
        for missed in [
            RenewalOutcome::ExistsWithoutSeed(at_ms),
            RenewalOutcome::Unanswered,
        ] {
            assert!(is_named(&mut schedule, &tag, &seed, at_ms));
            schedule.record(&tag, missed, Some(&seed), at_ms);
        }
        assert!(is_named(&mut schedule, &tag, &seed, at_ms));
        schedule.record(&tag, RenewalOutcome::Exists(at_ms), Some(&seed), at_ms);
        let emptied = Host {
            signing_key: Some(SigningKey([0xee; 32])),
            ..seed.clone()
        };
        assert!(is_named(&mut schedule, &tag, &emptied, at_ms));
        assert!(!is_named(&mut schedule, &tag, &seed, 11 * HOUR_MS));
        // This node's own pulls have kept its record recent.
        assert!(is_named(&mut schedule, &tag, &seed, 12 * HOUR_MS));
        schedule.record(
            &tag,
            RenewalOutcome::Exists(12 * HOUR_MS),
            Some(&seed),
            12 * HOUR_MS,
        );
        let moved = HeldName {
            digest: Digest::sha256(b"new"),
            ..tag
        };
        assert!(is_named(&mut schedule, &moved, &seed, 12 * HOUR_MS));
    }
}
