//! Settles disputes about a content's size: the digest does not reveal it, and nodes may lie.

use std::collections::{BTreeMap, BTreeSet};

use darner_proto::scheduler::{Join, ReturnReason};

use super::super::numbers::HostNumber;
use super::super::{SchedulerState, SessionId};
use super::ScheduledTask;

/// Conflicting sizes tracked per task.
const MAX_SIZE_DISPUTES: usize = 4;
/// The hosts that claim each conflicting size.
pub(super) type ConflictingSizes = BTreeMap<u64, BTreeSet<HostNumber>>;

impl ScheduledTask {
    /// How many uninvited participants stand behind the task's size.
    fn size_supporters(&self) -> usize {
        let participants = self.participants.values();
        participants.filter(|one| !one.invited).count()
    }
}

impl SchedulerState {
    /// The first node to join sets the size. Nodes that claim another size are refused until they outnumber those that
    /// back the current one; then the task starts over.
    pub(super) fn agrees_on_size(&mut self, session: SessionId, join: &Join) -> bool {
        let Some(host) = self.hosts.get(session).map(|node| node.number) else {
            return false;
        };
        let Some(task) = self.tasks.get_mut(&join.task) else {
            return true;
        };
        if task.size == join.size {
            return true;
        }
        if task.size_disputes.len() < MAX_SIZE_DISPUTES
            || task.size_disputes.contains_key(&join.size)
        {
            task.size_disputes
                .entry(join.size)
                .or_default()
                .insert(host);
        }
        let against = task.size_disputes.get(&join.size).map_or(0, BTreeSet::len);
        tracing::warn!(task = %join.task, size = task.size, claimed = join.size, "nodes disagree on the size of content");
        if against <= task.size_supporters() {
            return false;
        }
        self.exhaust(&join.task, ReturnReason::Refused);
        let participants = self.tasks[&join.task].order.clone();
        for participant in participants {
            self.drop_participant(&join.task, participant);
        }
        self.revoke_all(&join.task);
        self.forget_task(&join.task);
        true
    }
}
