//! Which nodes the cluster should have. Every count of nodes comes from here.
//!
//! A mirror or seed that is no member any more still counts, until it is known to have left for
//! good: an operator has removed or revoked it, it has said so itself, or Kubernetes no longer
//! wants it. Time alone removes no node. Schedulers hold nothing and replace each other, so they
//! count only while they are up.

use std::collections::BTreeMap;

use darner_api::members::NodePresence;
use darner_proto::id::HostId;
use darner_proto::trust::Trust;

use super::{MAX_MIRRORS, MemberRecord};
use crate::sort;

/// The time for a restart or a reboot, in which a node is away and not down.
pub const RESTART_MS: u64 = 5 * 60_000;
/// How long the record of a node that has left is kept, so that jobs and other managers learn of
/// it.
const LEFT_MS: u64 = 3_600_000;
/// A revoked node may report for this long. One that reports later has joined again.
const REVOCATION_SECONDS: u64 = 60;

/// A node that is no member any more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Departure {
    pub record: MemberRecord,
    /// Unix time in ms from which the node is down, or at which it left.
    pub since_ms: u64,
    /// It has left for good.
    pub has_left: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DepartureCause {
    ShutDown,
    MissedKeepAlives,
    /// The node reported to another manager, or to an earlier process of this one.
    Unobserved,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RosterChange {
    Put(Departure),
    /// The record of a manager that observed the departure takes precedence.
    PutIfMissing(Departure),
    Delete,
}

pub type RosterChanges = BTreeMap<HostId, RosterChange>;

#[derive(Debug, Default)]
pub struct Roster {
    departures: BTreeMap<HostId, Departure>,
    unstored: RosterChanges,
    /// Unix time in ms of the latest event.
    pub(super) now: u64,
}

impl Roster {
    pub fn unstored(&self) -> &RosterChanges {
        &self.unstored
    }

    /// Each departed node with its presence; `None` if it has left for good.
    pub(super) fn departed(&self) -> impl Iterator<Item = (&MemberRecord, Option<NodePresence>)> {
        self.departures.values().map(|departure| {
            let presence = if self.now < departure.since_ms {
                NodePresence::Away
            } else {
                NodePresence::Down
            };
            (&departure.record, (!departure.has_left).then_some(presence))
        })
    }

    pub(super) fn depart(&mut self, record: MemberRecord, cause: DepartureCause) {
        let id = record.host.id.clone();
        let departure = |since_ms| Departure {
            record,
            since_ms,
            has_left: false,
        };
        let change = match cause {
            DepartureCause::ShutDown => RosterChange::Put(departure(self.now + RESTART_MS)),
            DepartureCause::MissedKeepAlives => RosterChange::Put(departure(self.now)),
            DepartureCause::Unobserved if self.departures.contains_key(&id) => return,
            DepartureCause::Unobserved => {
                RosterChange::PutIfMissing(departure(self.now + RESTART_MS))
            }
        };
        self.change(id, change);
    }

    pub(super) fn leave(&mut self, id: &HostId) {
        if let Some(known) = self.departures.get(id) {
            let left = Departure {
                record: known.record.clone(),
                since_ms: self.now,
                has_left: true,
            };
            self.change(id.clone(), RosterChange::Put(left));
        }
    }

    pub(super) fn forget(&mut self, id: &HostId) {
        if self.departures.contains_key(id) {
            self.change(id.clone(), RosterChange::Delete);
        }
    }

    /// Lets revoked nodes leave, and drops expired records and the oldest ones beyond the limit.
    pub(super) fn tick(&mut self, trust: &Trust) {
        let (mut revoked, mut by_age) = (Vec::new(), Vec::new());
        for (id, departure) in &self.departures {
            let accepted = (departure.record.last_seen / 1000).saturating_sub(REVOCATION_SECONDS);
            if !departure.has_left && trust.is_revoked(id, accepted) {
                revoked.push(id.clone());
            }
            by_age.push((!departure.has_left, departure.since_ms, id.clone()));
        }
        sort::by(&mut by_age, Ord::cmp);
        for (counts, since_ms, id) in by_age {
            let is_expired = !counts && self.now.saturating_sub(since_ms) > LEFT_MS;
            if is_expired || self.departures.len() > MAX_MIRRORS {
                self.forget(&id);
            }
        }
        revoked.iter().for_each(|id| self.leave(id));
    }

    pub(super) fn mark_stored(&mut self, written: &RosterChanges) {
        self.unstored
            .retain(|id, change| written.get(id) != Some(change));
    }

    /// Takes over the database's records, and applies the changes that it lacks.
    pub(super) fn load(&mut self, stored: Vec<Departure>) {
        let stored = stored.into_iter();
        self.departures = stored.map(|it| (it.record.host.id.clone(), it)).collect();
        for (id, change) in std::mem::take(&mut self.unstored) {
            self.change(id, change);
        }
    }

    fn change(&mut self, id: HostId, change: RosterChange) {
        self.unstored.insert(id.clone(), change.clone());
        match change {
            RosterChange::Put(departure) => drop(self.departures.insert(id, departure)),
            RosterChange::PutIfMissing(departure) => {
                self.departures.entry(id).or_insert(departure);
            }
            RosterChange::Delete => drop(self.departures.remove(&id)),
        }
    }
}
