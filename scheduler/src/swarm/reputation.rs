//! Children's reports of parent failures. One report ends the link to that child; a ban takes
//! reports of wrong bytes from two nodes.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use darner_proto::id::{HostId, TaskId};
use darner_proto::scheduler::FailureKind;

use super::numbers::HostNumber;
use super::{SchedulerMetricEvent, SchedulerState, SessionId};

/// An accusation of wrong bytes is kept this long, waiting for a second one.
const ACCUSATION_TTL: Duration = Duration::from_secs(600);
/// Distinct hosts that must have been sent wrong bytes.
const ACCUSERS: usize = 2;
/// How long a banned host is not assigned as a parent.
const BAN: Duration = Duration::from_secs(3600);
/// Further bans within a minute are skipped, because then the accusers are more likely at fault.
const BANS_PER_MINUTE: usize = 3;
const MINUTE: Duration = Duration::from_secs(60);
/// Hosts with a record.
const MAX_RECORDS: usize = 20_000;

/// Failure records of hosts. They outlive sessions.
#[derive(Debug, Default)]
pub(super) struct Reputation {
    records: HashMap<HostNumber, HostFailureRecord>,
    recent_bans: VecDeque<Duration>,
}

#[derive(Debug, Default)]
struct HostFailureRecord {
    accusers: BTreeMap<HostNumber, Duration>,
    banned_until: Option<Duration>,
}

impl Reputation {
    /// Whether the host has a record.
    pub(super) fn knows(&self, host: HostNumber) -> bool {
        self.records.contains_key(&host)
    }

    pub(super) fn is_banned(&self, host: HostNumber, now: Duration) -> bool {
        self.records
            .get(&host)
            .and_then(|record| record.banned_until)
            .is_some_and(|until| now < until)
    }

    /// Records a report. Returns `true` if it bans the parent.
    fn report(
        &mut self,
        now: Duration,
        parent: HostNumber,
        by: HostNumber,
        kind: FailureKind,
    ) -> bool {
        if !matches!(kind, FailureKind::WrongBytes | FailureKind::WrongLength) {
            return false;
        }
        if self.records.len() >= MAX_RECORDS && !self.records.contains_key(&parent) {
            return false;
        }
        while self
            .recent_bans
            .front()
            .is_some_and(|at| now >= *at + MINUTE)
        {
            self.recent_bans.pop_front();
        }
        let record = self.records.entry(parent).or_default();
        record.accusers.insert(by, now);
        record.accusers.retain(|_, at| now < *at + ACCUSATION_TTL);
        if record.accusers.len() > ACCUSERS {
            record.accusers.pop_first();
        }
        let banned = record.banned_until.is_some_and(|until| now < until);
        if banned || record.accusers.len() < ACCUSERS || self.recent_bans.len() >= BANS_PER_MINUTE {
            return false;
        }
        record.banned_until = Some(now + BAN);
        record.accusers.clear();
        self.recent_bans.push_back(now);
        true
    }

    pub(super) fn prune(&mut self, now: Duration) {
        self.records.retain(|_, record| {
            record.accusers.retain(|_, at| now < *at + ACCUSATION_TTL);
            record.banned_until = record.banned_until.filter(|until| now < *until);
            !record.accusers.is_empty() || record.banned_until.is_some()
        });
    }
}

impl SchedulerState {
    pub(super) fn is_banned(&self, session: SessionId) -> bool {
        self.hosts
            .get(session)
            .is_none_or(|node| self.reputation.is_banned(node.number, self.now))
    }

    /// Handles a failure report. It is ignored unless the reporter was assigned this parent.
    pub(super) fn parent_failed(
        &mut self,
        reporter: SessionId,
        id: &TaskId,
        parent: HostId,
        kind: FailureKind,
    ) {
        let (Some(by), Some(accused)) = (
            self.hosts.get(reporter).map(|node| node.number),
            self.hosts.number_of(&parent),
        ) else {
            return;
        };
        let child = self
            .tasks
            .get_mut(id)
            .and_then(|task| task.participants.get_mut(&reporter));
        let Some(child) = child.filter(|child| child.was_assigned(accused)) else {
            return;
        };
        child.failed_by(accused, kind);
        let banned = self.reputation.report(self.now, accused, by, kind);
        let Some(session) = self.hosts.session_of(&parent) else {
            return;
        };
        if banned {
            self.ban(session);
        } else if self.failed_all_children(id, session, accused) {
            self.exclude(id, session);
        }
        self.queue(id, reporter);
        self.maintain_task(id);
    }

    fn ban(&mut self, session: SessionId) {
        let Some(node) = self.hosts.get(session) else {
            return;
        };
        tracing::warn!(host = %node.host.id, "banned as a parent for an hour: several nodes had wrong bytes from it");
        let involved = self.tasks.keys().filter(|id| {
            self.is_participant(session, id)
                || self.inventory.holds(session, id)
                || node.leases.contains(id)
        });
        let tasks: Vec<_> = involved.copied().collect();
        self.count(SchedulerMetricEvent::Banned);
        for task in tasks {
            self.exclude(&task, session);
            self.maintain_task(&task);
        }
    }
}
