//! Finds parents for a late joiner by splitting a link between two other nodes.
//!
//! ```text
//! one <---> other      becomes      one <---> newcomer <---> other
//! ```
//!
//! In a large swarm all nodes are at their link limit when the last ones join, and these would have to wait for a free
//! slot. After a split no node has fewer links than before, the newcomer has as many as the rest, and the graph stays
//! random.

use darner_proto::id::{Role, TaskId};

use super::super::selection::{MAX_PARENTS, nearness};
use super::super::tasks::{Participant, ScheduledTask};
use super::super::{SchedulerState, SessionId, mix};
use super::{HostNumber, WINDOW};

/// A link that can be split: both ends are each other's parents.
type MutualLink = (SessionId, SessionId);

impl SchedulerState {
    /// Splits links until the child has the maximum of parents or no link is left. A later round notifies the two ends;
    /// until then they keep serving each other.
    pub(super) fn split_links_for(&mut self, id: &TaskId, child: SessionId) {
        let me = self.tasks.get(id);
        let me = me.and_then(|task| task.participants.get(&child));
        let has = me.map_or(MAX_PARENTS, |me| self.mirrors_among(me.parents()));
        let pairs = MAX_PARENTS.saturating_sub(has) / 2;
        let mut taken = Vec::with_capacity(2 * pairs);
        for (one, other) in self.links_to_split(id, child) {
            if taken.len() >= 2 * pairs {
                return;
            }
            // Split at most one link per host, because it learns of all its lost links at once.
            if !taken.contains(&one) && !taken.contains(&other) {
                self.split(id, (one, other), child);
                taken.extend([one, other]);
            }
        }
    }

    /// Links between other nodes, those near the child first.
    fn links_to_split(&self, id: &TaskId, child: SessionId) -> Vec<MutualLink> {
        let (Some(task), Some(node)) = (self.tasks.get(id), self.hosts.get(child)) else {
            return Vec::new();
        };
        let Some(me) = task.participants.get(&child) else {
            return Vec::new();
        };
        let places = task.order.len() as u64;
        let mut links = Vec::with_capacity(WINDOW);
        for draw in 0..WINDOW as u64 {
            let chance = mix(mix(child.0, u64::from(me.evaluations)), draw);
            let at = usize::try_from(chance % places).unwrap_or(0);
            let one = task.order[at];
            links.extend(self.link_of(task, me, child, one, chance));
        }
        links.sort_by_cached_key(|(one, other)| {
            let near = |session: &SessionId| {
                let host = self.hosts.get(*session).map(|them| &them.host);
                host.map_or(0, |host| nearness(&node.host, host))
            };
            std::cmp::Reverse(near(one) + near(other))
        });
        links
    }

    /// One of the links of `one` that can be split for the child.
    fn link_of(
        &self,
        task: &ScheduledTask,
        me: &Participant,
        child: SessionId,
        one: SessionId,
        chance: u64,
    ) -> Option<MutualLink> {
        let theirs = self.linkable(task, me, child, one)?.parents();
        let number = self.hosts.get(one)?.number;
        let first = usize::try_from(mix(chance, 0) % theirs.len().max(1) as u64).unwrap_or(0);
        let mut others = theirs[first..].iter().chain(&theirs[..first]);
        others.find_map(|other| {
            let other = self.hosts.numbered(*other)?.session();
            let them = self.linkable(task, me, child, other)?;
            them.parents().contains(&number).then_some((one, other))
        })
    }

    /// The participant, if it is an incomplete mirror without recent failures that is not linked to the child.
    fn linkable<'a>(
        &self,
        task: &'a ScheduledTask,
        me: &Participant,
        child: SessionId,
        session: SessionId,
    ) -> Option<&'a Participant> {
        let node = self.hosts.get(session)?;
        let them = task.participants.get(&session)?;
        let number = self.hosts.get(child)?.number;
        let open = session != child
            && node.host.role == Role::Mirror
            && !them.held.is_full()
            && !me.parents().contains(&node.number)
            && !them.parents().contains(&number)
            && me.failure_of(node.number).is_none()
            && them.failure_of(number).is_none()
            && !task.shunned.contains(&session)
            && self.reputation.failures(node.number, self.now) == 0
            && !self.reputation.is_banned(node.number, self.now);
        open.then_some(them)
    }

    fn split(&mut self, id: &TaskId, (one, other): MutualLink, child: SessionId) {
        let number = |session| self.hosts.get(session).map(|node| node.number);
        let numbers = (number(one), number(other), number(child));
        let (Some(one_number), Some(other_number), Some(new)) = numbers else {
            return;
        };
        self.replace(id, one, other_number, new);
        self.replace(id, other, one_number, new);
        let me = self.tasks.get(id);
        if let Some(me) = me.and_then(|task| task.participants.get(&child)) {
            let mut mine = me.parents().to_vec();
            mine.extend([one_number, other_number]);
            self.assign(id, child, &mine);
        }
    }

    /// Replaces the parent `old` of `session` with `new`.
    fn replace(&mut self, id: &TaskId, session: SessionId, old: HostNumber, new: HostNumber) {
        let them = self.tasks.get_mut(id);
        let Some(them) = them.and_then(|task| task.participants.get_mut(&session)) else {
            return;
        };
        them.offered = true;
        let theirs = them.parents().iter();
        let theirs: Vec<_> = theirs
            .map(|one| if *one == old { new } else { *one })
            .collect();
        self.assign(id, session, &theirs);
    }
}
