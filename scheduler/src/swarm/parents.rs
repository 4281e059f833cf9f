//! Keeps each task's [`Overlay`](super::overlay::Overlay) current, and sends children their
//! parents.
//!
//! The overlay contains the task's participants and some holders of the content. A participant that
//! finishes stays in it as a holder. A child's parents are its neighbours; it skips those that are
//! banned or have failed it.
//!
//! A node that joins brings up to twelve holders along. A child that reports a failed parent gets
//! the next node in that ring. If the parent was only slow, it keeps both. Apart from that, the
//! scheduler scores no parent and reconsiders no link.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use darner_proto::id::{HostId, SigningKey, TaskId};
use darner_proto::piece_map::trusted_hosts;
use darner_proto::scheduler::{FailureKind, Parent, SchedulerMessage};

use super::hosts::ConnectedNode;
use super::numbers::HostNumber;
use super::overlay::{NEIGHBOURS, OverlayNode};
use super::tasks::{Participant, ScheduledTask};
use super::{SchedulerMetricEvent, SchedulerState, SessionId, mix};

/// The minimum interval between two updates of a child. While many nodes join, its neighbours
/// change many times.
const UPDATE_INTERVAL: Duration = Duration::from_millis(50);
/// Children updated after each event, so that no event takes long.
const UPDATES_PER_EVENT: usize = 16;
/// Holders among which the nearest are chosen.
const HOLDERS_CONSIDERED: usize = 3 * NEIGHBOURS;

/// The children whose parents may have changed, by the time when their update is due.
#[derive(Debug, Default)]
pub(super) struct ParentUpdates(BTreeSet<(Duration, SessionId, TaskId)>);

impl ParentUpdates {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn take_due(&mut self, now: Duration) -> Option<(SessionId, TaskId)> {
        self.0.first().filter(|(due, ..)| *due <= now)?;
        self.0.pop_first().map(|(_, child, id)| (child, id))
    }
}

impl SchedulerState {
    /// Adds a new participant to the overlay, together with some holders.
    pub(super) fn link_participant(&mut self, id: &TaskId, session: SessionId) {
        self.link_holders(id, session, 0);
        self.link(id, session);
    }

    /// Sends a new participant its parents at once. If it reads upstream, its children learn of it
    /// at once too, because the first byte waits for that.
    pub(super) fn participant_joined(&mut self, id: &TaskId, session: SessionId) {
        self.update(id, session);
        let (Some(task), Some(node)) = (self.tasks.get(id), self.hosts.get(session)) else {
            return;
        };
        if !self.is_reading(id, session) {
            return;
        }
        let zone_of = |host| self.hosts.zone_of(host);
        let neighbours = task
            .overlay
            .neighbours(&node.overlay_node, zone_of, |_| true)
            .into_iter();
        let children: Vec<_> = neighbours
            .filter_map(|one| Some(self.hosts.by_host_number(one)?.session()))
            .collect();
        for child in children {
            self.update(id, child);
        }
    }

    /// Adds a node that has announced the content. All children are updated, because they may trust
    /// its signatures.
    pub(super) fn holder_appeared(&mut self, id: &TaskId, session: SessionId) {
        if self.link(id, session) {
            self.queue_all(id);
        }
    }

    /// Adds as many holders to the overlay as a child with this many `parents` lacks, preferring
    /// those near it. Adding all would cost a task of one participant time and memory in proportion
    /// to the cluster. Returns whether any was added.
    fn link_holders(&mut self, id: &TaskId, child: SessionId, parents: usize) -> bool {
        let (Some(task), Some(me)) = (self.tasks.get(id), self.hosts.get(child)) else {
            return false;
        };
        let count = task.overlay.degree().saturating_sub(parents);
        if count == 0 {
            return false;
        }
        let holders = self.inventory.holders(id);
        let random = mix(child.0, task.overlay.len() as u64);
        // One seed is always linked, since the mirrors may have only hashes that the child does not
        // trust.
        let seed = self
            .hosts
            .seeds(task.size)
            .map(ConnectedNode::session)
            .find(|seed| holders.contains(*seed));
        let others = holders
            .sample(random, HOLDERS_CONSIDERED)
            .filter(|holder| Some(*holder) != seed);
        let holders = seed
            .into_iter()
            .chain(others)
            .filter_map(|holder| self.hosts.get(holder));
        let mut holders: Vec<_> = holders
            .filter(|holder| !task.overlay.contains(&holder.overlay_node))
            .map(|holder| {
                (
                    Reverse(me.overlay_node.nearness(&holder.overlay_node)),
                    holder.session(),
                )
            })
            .collect();
        holders.sort_by_key(|(distance, holder)| (Some(*holder) != seed, *distance));
        holders.truncate(count);
        for (_, holder) in &holders {
            self.link(id, *holder);
        }
        !holders.is_empty()
    }

    /// Inserts a node into the overlay. Returns whether it is new there.
    fn link(&mut self, id: &TaskId, session: SessionId) -> bool {
        let (Some(task), Some(node)) = (self.tasks.get_mut(id), self.hosts.get(session)) else {
            return false;
        };
        if task.overlay.contains(&node.overlay_node) {
            return false;
        }
        let zone_of = |host| self.hosts.zone_of(host);
        // Before the insertion, because a small swarm may stop being small, which concerns all its
        // nodes.
        let mut neighbours = task
            .overlay
            .neighbours(&node.overlay_node, zone_of, |_| true);
        neighbours.extend(task.overlay.zone_children(&node.overlay_node, zone_of));
        task.overlay.insert(&node.overlay_node);
        for neighbour in neighbours {
            if let Some(neighbour) = self.hosts.by_host_number(neighbour) {
                self.queue(id, neighbour.session());
            }
        }
        true
    }

    /// Removes a node from the overlay.
    pub(super) fn unlink(&mut self, id: &TaskId, node: OverlayNode) {
        if let Some(task) = self.tasks.get_mut(id)
            && task.overlay.contains(&node)
        {
            task.overlay.remove(&node);
            self.queue_where(id, |child| child.parents().contains(&node.number()));
        }
    }

    pub(super) fn queue_all(&mut self, id: &TaskId) {
        self.queue_where(id, |_| true);
    }

    fn queue_where(&mut self, id: &TaskId, select: impl Fn(&Participant) -> bool) {
        let children = self.tasks.get_mut(id).map(|task| &mut task.participants);
        for (session, child) in children.into_iter().flatten() {
            if select(child)
                && let Some(due) = child.queue(self.now)
            {
                self.updates.0.insert((due, *session, *id));
            }
        }
    }

    pub(super) fn queue(&mut self, id: &TaskId, session: SessionId) {
        let child = self
            .tasks
            .get_mut(id)
            .and_then(|task| task.participants.get_mut(&session));
        if let Some(due) = child.and_then(|child| child.queue(self.now)) {
            self.updates.0.insert((due, session, *id));
        }
    }

    /// Updates some of the children that are due. Runs after every event.
    pub(super) fn run_updates(&mut self) {
        for _ in 0..UPDATES_PER_EVENT {
            let Some((child, id)) = self.updates.take_due(self.now) else {
                return;
            };
            self.update(&id, child);
        }
    }

    /// Finds the child's parents, with more holders if it has too few.
    fn update(&mut self, id: &TaskId, child: SessionId) {
        let Some(mut parents) = self.parents_for(id, child) else {
            return;
        };
        if self.link_holders(id, child, parents.len()) {
            parents = self.parents_for(id, child).unwrap_or_default();
        }
        self.send_parents(id, child, &parents);
    }

    /// Sends the child its parents and the trusted signers, if either have changed.
    fn send_parents(
        &mut self,
        id: &TaskId,
        child: SessionId,
        numbers: &[HostNumber],
    ) -> Option<()> {
        let task = self.tasks.get(id)?;
        let me = task.participants.get(&child)?;
        let nodes: Vec<_> = numbers
            .iter()
            .filter_map(|parent| self.hosts.by_host_number(*parent))
            .collect();
        let sessions: Vec<_> = nodes.iter().map(|node| node.session()).collect();
        let signers = self.signers(id, task, &sessions);
        let mirrors_only = self.is_left_to_mirrors(id, task);
        let fingerprint = fingerprint(&sessions, &signers, mirrors_only);
        let message = (fingerprint != me.sent_fingerprint).then(|| {
            let holders = self.inventory.holders(id);
            let parents = nodes.iter().map(|node| Parent {
                host: node.host.clone(),
                complete: holders.contains(node.session()),
            });
            let signers = signers.into_iter().map(|(host, key)| (host.clone(), key));
            SchedulerMessage::Parents {
                task: *id,
                parents: parents.collect(),
                signers: signers.collect(),
                mirrors_only,
            }
        });
        let me = self.tasks.get_mut(id)?.participants.get_mut(&child)?;
        me.queued = false;
        let message = message?;
        let new = numbers
            .iter()
            .filter(|one| !me.parents().contains(one))
            .count();
        me.set_parents(numbers);
        me.sent(fingerprint, self.now + UPDATE_INTERVAL);
        if new > 0 {
            self.count(SchedulerMetricEvent::ParentsAssigned(new as u32));
        }
        self.send(child, message);
        Some(())
    }

    /// The child's usable neighbours. A slow one stays, because it may be the only node with some
    /// piece, and the next in its ring is added.
    fn parents_for(&self, id: &TaskId, child: SessionId) -> Option<Vec<HostNumber>> {
        let (task, node) = (self.tasks.get(id)?, self.hosts.get(child)?);
        let me = task.participants.get(&child)?;
        if me.held.is_full() {
            return Some(Vec::new());
        }
        let is_usable = |parent: HostNumber| {
            let session = self
                .hosts
                .by_host_number(parent)
                .map(ConnectedNode::session);
            session.is_some_and(|session| !task.excluded.contains(&session))
                && !self.reputation.is_banned(parent, self.now)
                && matches!(me.failure_of(parent), None | Some(FailureKind::Slow))
        };
        let zone_of = |host| self.hosts.zone_of(host);
        let mut parents = task
            .overlay
            .neighbours(&node.overlay_node, zone_of, |parent| {
                me.failure_of(parent).is_none() && is_usable(parent)
            });
        let slow = task
            .overlay
            .neighbours(&node.overlay_node, zone_of, is_usable);
        parents.extend(
            slow.into_iter()
                .filter(|parent| me.failure_of(*parent).is_some()),
        );
        task.overlay
            .add_zone_links(&node.overlay_node, &mut parents, zone_of, is_usable);
        for further in task.further_parents(child) {
            let has_pieces = self.is_participant(further, id) || self.inventory.holds(further, id);
            let further = self.hosts.get(further).map(|node| node.number);
            parents
                .extend(further.filter(|parent| {
                    has_pieces && is_usable(*parent) && !parents.contains(parent)
                }));
        }
        Some(parents)
    }
}

/// A hash of a `Parents` message that ignores the order of the parents.
fn fingerprint(parents: &[SessionId], signers: &Signers<'_>, mirrors_only: bool) -> u64 {
    let mut sorted = parents.to_vec();
    sorted.sort_unstable();
    let mut hasher = DefaultHasher::new();
    (sorted, mirrors_only).hash(&mut hasher);
    for (host, key) in signers {
        host.hash(&mut hasher);
        key.0.hash(&mut hasher);
    }
    // Zero is reserved for "nothing sent yet".
    hasher.finish() | 1
}

// Which hosts a child trusts to sign piece hashes.

/// Keys named to one child.
const MAX_SIGNERS: usize = 64;
/// Of these, the limit for holders, which may have signed hashes that peers pass on.
const MAX_HOLDER_SIGNERS: usize = 16;

type Signers<'a> = BTreeMap<&'a HostId, SigningKey>;

impl SchedulerState {
    /// Whether only mirrors hold the content, and no node has read it for this task. That makes no
    /// mirror trusted, since it rests on their word. It only spares children the wait for a trusted
    /// signer.
    fn is_left_to_mirrors(&self, id: &TaskId, task: &ScheduledTask) -> bool {
        let mut seeds = self.hosts.seeds(task.size);
        task.readers.is_empty()
            && self.has_holder(id)
            && !seeds.any(|seed| self.inventory.holds(seed.session(), id))
    }

    /// The trusted signers: hosts that have read the content under a lease, and the
    /// [`trusted_hosts`]. Its members are the child's parents, and some participants and holders.
    fn signers<'a>(
        &'a self,
        id: &TaskId,
        task: &'a ScheduledTask,
        parents: &'a [SessionId],
    ) -> Signers<'a> {
        let members = parents
            .iter()
            .copied()
            .chain(task.order.iter().take(MAX_HOLDER_SIGNERS).copied())
            .chain(self.inventory.holders(id).sample(0, MAX_HOLDER_SIGNERS));
        let seeds = self.hosts.seeds(task.size).map(|seed| seed.session());
        let live = trusted_hosts(seeds, members);
        let live = live.filter_map(|session| {
            let node = self.hosts.get(session)?;
            let banned = self.reputation.is_banned(node.number, self.now);
            (!banned).then_some((&node.host.id, node.host.signing_key?))
        });
        let past = task.readers.iter().filter(|(host, _)| {
            let number = self.hosts.number_of(host);
            number.is_none_or(|number| !self.reputation.is_banned(number, self.now))
        });
        let mut signers = Signers::new();
        for (host, key) in past.map(|(host, key)| (host, *key)).chain(live) {
            if signers.len() < MAX_SIGNERS {
                signers.insert(host, key);
            }
        }
        signers
    }
}
