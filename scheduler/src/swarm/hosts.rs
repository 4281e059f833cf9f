//! Connected nodes: keep-alives, message rate limits and repository owners.
//!
//! A node that vanishes misses its keep-alives, and is in no answer after five seconds.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::id::{Host, HostId, Role, TaskId};
use darner_proto::rendezvous;

use super::numbers::{HostNumber, NumberMap, TaskNumber};
use super::overlay::OverlayNode;
use super::pings::PingRound;
use super::{MAX_HOSTS, SessionId};

/// A node's base rate limit. It may fetch fifty small files a second, and sends four messages for
/// each: join, progress, leave and inventory.
const MESSAGES_PER_SECOND: u64 = 250;
/// Additional messages per second for each task: two progress reports, a join and a leave.
const MESSAGES_PER_TASK: u64 = 4;
/// The burst limit, equal to a node's queue for one scheduler. After a reconnect a node sends all
/// its tasks and its whole inventory at once.
const MESSAGE_BURST: u64 = 1024;
/// Seeds named as owners of repositories; a cluster has a few.
const MAX_SEED_OWNERS: usize = 64;
/// Mirrors named as owners of repositories in which no seed has a part.
const MAX_MIRROR_OWNERS: usize = 8;
/// Limit of remembered host ids. A host that reconnects gets its old number while its id is
/// remembered.
const MAX_NAMES: usize = 4 * MAX_HOSTS;

/// A live session and its host.
#[derive(Debug)]
pub(super) struct ConnectedNode {
    pub(super) host: Host,
    /// The largest content that it accepts.
    max_size: u64,
    pub(super) number: HostNumber,
    pub(super) overlay_node: OverlayNode,
    pub(super) since: Duration,
    session: SessionId,
    last_message_at: Duration,
    /// Tasks it takes part in, ascending.
    pub(super) tasks: Vec<TaskNumber>,
    /// Tasks it holds a lease of.
    pub(super) leases: BTreeSet<TaskId>,
    pub(super) pings: PingRound,
    /// The rate limiter's tokens, in thousandths of a message.
    tokens: u64,
}

impl ConnectedNode {
    pub(super) fn new(
        session: SessionId,
        host: Host,
        max_size: u64,
        number: HostNumber,
        now: Duration,
    ) -> Self {
        Self {
            overlay_node: OverlayNode::new(&host, number),
            host,
            max_size,
            number,
            since: now,
            session,
            last_message_at: now,
            tasks: Vec::new(),
            leases: BTreeSet::new(),
            pings: PingRound::default(),
            tokens: MESSAGE_BURST * 1000,
        }
    }

    pub(super) fn session(&self) -> SessionId {
        self.session
    }

    /// Records a message for the keep-alive and the rate limit. Returns `false` if the node exceeds
    /// the limit.
    pub(super) fn admit_message(&mut self, now: Duration) -> bool {
        let rate = MESSAGES_PER_SECOND + MESSAGES_PER_TASK * self.tasks.len() as u64;
        let passed = now.saturating_sub(self.last_message_at).as_micros();
        // Messages per second times microseconds gives millionths of a message; tokens are
        // thousandths.
        let earned = u64::try_from(passed)
            .unwrap_or(u64::MAX)
            .saturating_mul(rate)
            / 1000;
        self.tokens = self.tokens.saturating_add(earned).min(MESSAGE_BURST * 1000);
        self.last_message_at = now;
        match self.tokens.checked_sub(1000) {
            Some(left) => {
                self.tokens = left;
                true
            }
            None => false,
        }
    }

    pub(super) fn joined(&mut self, task: TaskNumber) {
        if let Err(at) = self.tasks.binary_search(&task) {
            self.tasks.insert(at, task);
        }
    }

    pub(super) fn left(&mut self, task: TaskNumber) {
        if let Ok(at) = self.tasks.binary_search(&task) {
            self.tasks.remove(at);
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Hosts {
    /// Where each session is in `slots`.
    index: NumberMap<SessionId, u32>,
    slots: Vec<Option<ConnectedNode>>,
    free: Vec<u32>,
    by_id: HashMap<HostId, SessionId>,
    /// Where each live host is in `slots`.
    by_number: NumberMap<HostNumber, u32>,
    names: HashMap<HostId, HostNumber>,
    last_number: u32,
    seeds: BTreeSet<Ranked>,
    mirrors: BTreeSet<Ranked>,
    unlisted: BTreeSet<SessionId>,
}

/// Sorts by rendezvous rank, which stays stable when other hosts join or leave.
type Ranked = (Reverse<u64>, SessionId);

impl Hosts {
    pub(super) fn len(&self) -> usize {
        self.index.len()
    }

    pub(super) fn get(&self, session: SessionId) -> Option<&ConnectedNode> {
        let slot = self.index.get(&session)?;
        self.slots.get(*slot as usize)?.as_ref()
    }

    pub(super) fn get_mut(&mut self, session: SessionId) -> Option<&mut ConnectedNode> {
        let slot = self.index.get(&session)?;
        self.slots.get_mut(*slot as usize)?.as_mut()
    }

    /// The live host of this number.
    pub(super) fn by_host_number(&self, number: HostNumber) -> Option<&ConnectedNode> {
        let slot = self.by_number.get(&number)?;
        self.slots.get(*slot as usize)?.as_ref()
    }

    pub(super) fn zone_of(&self, number: HostNumber) -> Option<u64> {
        self.by_host_number(number)?.overlay_node.zone()
    }

    pub(super) fn session_of(&self, id: &HostId) -> Option<SessionId> {
        self.by_id.get(id).copied()
    }

    /// The number of a current or former host.
    pub(super) fn number_of(&self, id: &HostId) -> Option<HostNumber> {
        self.names.get(id).copied()
    }

    /// Returns the remembered number of `id`, or assigns a new one. `is_needed` protects a number
    /// from eviction.
    pub(super) fn number(
        &mut self,
        id: &HostId,
        is_needed: impl Fn(HostNumber) -> bool,
    ) -> HostNumber {
        if let Some(number) = self.names.get(id) {
            return *number;
        }
        if self.names.len() >= MAX_NAMES {
            let live = &self.by_id;
            self.names
                .retain(|id, number| live.contains_key(id) || is_needed(*number));
        }
        self.last_number += 1;
        let number = HostNumber(self.last_number);
        self.names.insert(id.clone(), number);
        number
    }

    /// Live sessions, in an order that is the same in every run.
    pub(super) fn sessions(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.live().map(|node| node.session)
    }

    pub(super) fn live(&self) -> impl Iterator<Item = &ConnectedNode> {
        self.slots.iter().flatten()
    }

    /// Live seeds that accept content of this size.
    pub(super) fn seeds(&self, size: u64) -> impl Iterator<Item = &ConnectedNode> {
        let seeds = self.seeds.iter().filter_map(|(_, seed)| self.get(*seed));
        seeds.filter(move |seed| size <= seed.max_size)
    }

    pub(super) fn seed_count(&self) -> usize {
        self.seeds.len()
    }

    /// [`Hosts::seeds`] in weighted rendezvous order for `task`.
    pub(super) fn seeds_for(&self, task: &TaskId, size: u64) -> Vec<&ConnectedNode> {
        let seeds: Vec<_> = self.seeds(size).collect();
        rendezvous::order_by_weight(task, &seeds, |seed| &seed.host)
            .into_iter()
            .copied()
            .collect()
    }

    pub(super) fn insert(&mut self, node: ConnectedNode) {
        let session = node.session;
        self.by_id.insert(node.host.id.clone(), session);
        self.of_role(node.host.role)
            .insert(ranked(session, &node.host));
        self.unlisted.insert(session);
        let slot = match self.free.pop() {
            Some(slot) => slot,
            None => {
                self.slots.push(None);
                // There are at most MAX_HOSTS.
                u32::try_from(self.slots.len() - 1).unwrap_or(u32::MAX)
            }
        };
        self.index.insert(session, slot);
        self.by_number.insert(node.number, slot);
        self.slots[slot as usize] = Some(node);
    }

    pub(super) fn remove(&mut self, session: SessionId) -> Option<ConnectedNode> {
        let slot = self.index.remove(&session)?;
        let node = self.slots[slot as usize].take()?;
        self.free.push(slot);
        self.by_id.remove(&node.host.id);
        self.by_number.remove(&node.number);
        self.of_role(node.host.role)
            .remove(&ranked(session, &node.host));
        self.unlisted.remove(&session);
        Some(node)
    }

    fn of_role(&mut self, role: Role) -> &mut BTreeSet<Ranked> {
        match role {
            Role::Seed => &mut self.seeds,
            Role::Mirror | Role::Scheduler => &mut self.mirrors,
        }
    }

    /// Sessions that have not sent their whole inventory yet.
    pub(super) fn unlisted(&self) -> &BTreeSet<SessionId> {
        &self.unlisted
    }

    pub(super) fn set_listed(&mut self, session: SessionId) {
        self.unlisted.remove(&session);
    }

    /// The seeds and a few mirrors.
    pub(super) fn owners(&self) -> Vec<SessionId> {
        let seeds = self.seeds.iter().take(MAX_SEED_OWNERS);
        let mirrors = self.mirrors.iter().take(MAX_MIRROR_OWNERS);
        seeds.chain(mirrors).map(|(_, session)| *session).collect()
    }

    pub(super) fn silent_since(&self, limit: Duration) -> Vec<SessionId> {
        let silent = self.live().filter(|one| one.last_message_at < limit);
        silent.map(|node| node.session).collect()
    }

    /// When the node that has been silent longest was last heard.
    pub(super) fn oldest_message(&self) -> Option<Duration> {
        self.live().map(|node| node.last_message_at).min()
    }

    pub(super) fn reset_keep_alives(&mut self, now: Duration) {
        for node in self.slots.iter_mut().flatten() {
            node.last_message_at = now;
        }
    }
}

fn ranked(session: SessionId, host: &Host) -> Ranked {
    // Any fixed key works; no content has this digest.
    let key = Digest::Sha256([0; 32]);
    (Reverse(rendezvous::rank(&key, &host.id)), session)
}
