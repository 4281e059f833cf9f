//! One node's part in a task.

use std::time::Duration;

use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::FailureKind;

use super::super::numbers::HostNumber;

/// Current and former parents remembered per child, to validate its reports about them.
const MAX_REMEMBERED_PARENTS: usize = 64;

/// One node's part. There are very many: fields are chosen so that all fit 96 bytes.
#[derive(Debug)]
pub(in crate::swarm) struct Participant {
    pub(in crate::swarm) held: PieceSet,
    /// Current parents, best first, then former parents, oldest first.
    assigned: Box<[HostNumber]>,
    failed: Box<[(HostNumber, FailureKind)]>,
    /// The earliest time for the next `Parents` message.
    not_before_micros: u64,
    /// The fingerprint of the last `Parents` message.
    pub(in crate::swarm) sent_fingerprint: u64,
    /// How many of `assigned` are its parents.
    parents: u8,
    /// It joined because of a lease, and got the size from this scheduler.
    pub(super) invited: bool,
    /// An update of its parents is queued.
    pub(in crate::swarm) queued: bool,
}

impl Participant {
    pub(super) fn new(held: PieceSet, invited: bool) -> Self {
        Self {
            held,
            assigned: Box::default(),
            failed: Box::default(),
            not_before_micros: 0,
            sent_fingerprint: 0,
            parents: 0,
            invited,
            queued: false,
        }
    }

    /// Marks its parents as stale. Returns when the update is due, unless one is queued already.
    pub(in crate::swarm) fn queue(&mut self, now: Duration) -> Option<Duration> {
        let queued = std::mem::replace(&mut self.queued, true);
        (!queued).then(|| now.max(Duration::from_micros(self.not_before_micros)))
    }

    /// Records a `Parents` message, and delays the next one until `next`.
    pub(in crate::swarm) fn sent(&mut self, fingerprint: u64, next: Duration) {
        self.sent_fingerprint = fingerprint;
        self.not_before_micros = u64::try_from(next.as_micros()).unwrap_or(u64::MAX);
    }

    /// Its parents, best first.
    pub(in crate::swarm) fn parents(&self) -> &[HostNumber] {
        &self.assigned[..usize::from(self.parents)]
    }

    /// Keeps at most [`MAX_REMEMBERED_PARENTS`] current and former parents.
    pub(in crate::swarm) fn set_parents(&mut self, parents: &[HostNumber]) {
        let parents = &parents[..parents.len().min(MAX_REMEMBERED_PARENTS)];
        let (current, past) = self.assigned.split_at(usize::from(self.parents));
        let past = past
            .iter()
            .chain(current)
            .filter(|one| !parents.contains(one));
        let too_many =
            (past.clone().count() + parents.len()).saturating_sub(MAX_REMEMBERED_PARENTS);
        self.assigned = parents.iter().chain(past.skip(too_many)).copied().collect();
        self.parents = u8::try_from(parents.len()).unwrap_or(u8::MAX);
    }

    pub(in crate::swarm) fn was_assigned(&self, parent: HostNumber) -> bool {
        self.assigned.contains(&parent)
    }

    pub(in crate::swarm) fn failed_by(&mut self, parent: HostNumber, kind: FailureKind) {
        let known = self.failed.iter_mut().find(|(one, _)| *one == parent);
        match known {
            Some((_, worst)) if *worst == FailureKind::Slow => *worst = kind,
            Some(_) => {}
            None => {
                let mut failed = std::mem::take(&mut self.failed).into_vec();
                if failed.len() >= MAX_REMEMBERED_PARENTS {
                    failed.remove(0);
                }
                failed.push((parent, kind));
                self.failed = failed.into_boxed_slice();
            }
        }
    }

    /// How `parent` failed this child.
    pub(in crate::swarm) fn failure_of(&self, parent: HostNumber) -> Option<FailureKind> {
        let mut failed = self.failed.iter();
        failed
            .find(|(one, _)| *one == parent)
            .map(|(_, kind)| *kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_participant_stays_small() {
        assert!(size_of::<Participant>() <= 96);
    }

    #[test]
    fn former_parents_are_remembered_up_to_a_limit() {
        let numbers = |range: std::ops::Range<u32>| range.map(HostNumber).collect::<Vec<_>>();
        let mut one = Participant::new(PieceSet::empty(8), false);
        one.set_parents(&numbers(0..14));
        one.set_parents(&numbers(7..21));
        assert_eq!(one.parents(), numbers(7..21));
        assert!((0..21).all(|number| one.was_assigned(HostNumber(number))));
        one.set_parents(&[]);
        assert!(one.parents().is_empty() && one.was_assigned(HostNumber(20)));
        for first in 3..10 {
            one.set_parents(&numbers(first * 10..first * 10 + 10));
        }
        assert_eq!(one.parents(), numbers(90..100));
        // The last 64, whatever came before.
        assert!((40..100).all(|number| one.was_assigned(HostNumber(number))));
        assert!(!(0..36).any(|number| one.was_assigned(HostNumber(number))));
    }
}
