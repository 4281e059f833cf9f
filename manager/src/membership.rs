//! The cluster's membership as a state machine. Pure.
//!
//! The manager's half of the rules in [`darner_service_directory`]:
//!
//! - A configuration version is `max(last + 1, Unix time in ms)`, and always above every version
//!   that a member has reported. It changes with the schedulers, seeds, trust or clusters, not with
//!   keep-alives or mirrors.
//! - After a start, the stored members are kept for [`Timing::report`], the time that members need
//!   to reconnect. If a member then reports a version which neither the database nor this process
//!   has published, the manager has lost state (a deleted database, an old backup). The member's
//!   configuration is better than the manager's, so it waits until the others had time to report,
//!   and then receives a version above its own.
//! - A host is a member until it deregisters or misses [`Timing::missed`] keep-alives in a row. If
//!   two processes register with one id and role, the later one replaces the earlier.
//! - A node that is no member any more stays in the [`roster`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use darner_api::members::NodePresence;
use darner_proto::id::{Host, HostId, Role};
use darner_proto::manager::{Configuration, MAX_SCHEDULERS, MAX_SEEDS};
use darner_proto::trust::Trust;

use crate::clusters::assignment::ClusterSet;

mod events;
pub mod roster;
#[cfg(test)]
pub(crate) mod tests;
mod timing;
pub mod unheard;

pub use events::{MembershipAction, MembershipEvent, MembershipRefusal};
use roster::{Departure, DepartureCause, Roster};
pub use timing::Timing;

/// More mirrors are refused: four times the largest cluster that the design is measured for.
pub const MAX_MIRRORS: usize = 10_000;
/// How many versions published right after a start are remembered. A version beyond them looks
/// foreign, which only makes its holder wait.
const MAX_PUBLISHED: usize = 4096;
/// Versions from here on cannot come from a clock or counter and are refused: accepting one would
/// use up the version numbers.
pub const MAX_VERSION: u64 = 1 << 62;

#[derive(Debug, Clone, Copy)]
pub struct EventTime {
    /// Monotonic time since the process started.
    pub up: Duration,
    /// Unix time in ms, by a clock that may be set back.
    pub unix_ms: u64,
}

/// All roles that a member can have.
pub const ROLES: [Role; 3] = [Role::Mirror, Role::Seed, Role::Scheduler];

/// The roles of nodes: the members that hold content.
const NODE_ROLES: [Role; 2] = [Role::Mirror, Role::Seed];

/// Identifies a member. A seed and a scheduler on one node share an id but are two members.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MemberKey {
    pub role: Role,
    pub id: HostId,
}

impl MemberKey {
    pub fn of(host: &Host) -> Self {
        Self {
            role: host.role,
            id: host.id.clone(),
        }
    }
}

/// A member as it is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberRecord {
    /// The host's own description.
    pub host: Arc<Host>,
    /// The last keep-alive, Unix time in ms.
    pub last_seen: u64,
}

/// The part of the membership that survives a restart.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MembershipSnapshot {
    /// The last published version.
    pub version: u64,
    /// The members that this manager receives keep-alives from.
    pub hosts: BTreeMap<MemberKey, MemberRecord>,
}

/// The members of other managers over the same database.
#[derive(Debug, Clone, Default)]
pub struct RemoteMembers {
    /// The last version that any manager has published, as stored in the database.
    pub version: u64,
    /// The members that they receive keep-alives from.
    pub hosts: Arc<BTreeMap<MemberKey, MemberRecord>>,
}

/// The members and the configuration published to them.
#[derive(Debug)]
pub struct MembershipState {
    timing: Timing,
    members: BTreeMap<Role, BTreeMap<HostId, TrackedMember>>,
    published: Arc<Configuration>,
    /// The trusted authorities and the revocations.
    trust: Arc<Trust>,
    /// Divides the hosts into clusters. A change publishes a new version of the same configuration,
    /// of which each host receives the part for its own cluster.
    clusters: Arc<ClusterSet>,
    /// The next version must be above this.
    floor: u64,
    start: MembershipStartPhase,
    ticked: Duration,
    others: RemoteView,
    roster: Roster,
}

/// The last report from the database about other managers' members.
#[derive(Debug)]
struct RemoteView {
    hosts: Arc<BTreeMap<MemberKey, MemberRecord>>,
    at: Duration,
}

impl RemoteView {
    /// The record to keep when `member` missed its keep-alives here, if another manager receives
    /// them.
    fn handed_over(&self, member: &TrackedMember, deadline: Duration) -> Option<TrackedMember> {
        let record = self.hosts.get(&MemberKey::of(&member.record.host))?;
        (!member.remote).then(|| TrackedMember {
            record: record.clone(),
            deadline,
            remote: true,
            is_heard: false,
            arrived: None,
        })
    }
}

#[derive(Debug)]
struct TrackedMember {
    record: MemberRecord,
    deadline: Duration,
    /// Another manager receives its keep-alives and stores it.
    remote: bool,
    /// It has reported to this process.
    is_heard: bool,
    /// When it last registered with this process, or was restored at its start.
    arrived: Option<Duration>,
}

/// What this process knows about the versions that members hold.
#[derive(Debug)]
enum MembershipStartPhase {
    /// Members may hold newer configurations than this process knows.
    Recent {
        ends: Duration,
        /// The stored version: a member with this or an older one knows nothing newer.
        restored: u64,
        /// Published by this process, up to [`MAX_PUBLISHED`].
        published: BTreeSet<u64>,
    },
    /// All members had time to report.
    Over,
}

impl MembershipState {
    /// Starts from the stored members at `now`.
    pub fn new(snapshot: MembershipSnapshot, remote: bool, timing: Timing, now: EventTime) -> Self {
        let ends = now.up + timing.report;
        let mut members: BTreeMap<Role, BTreeMap<HostId, TrackedMember>> = BTreeMap::new();
        for (MemberKey { role, id }, record) in snapshot.hosts {
            let member = TrackedMember {
                record,
                deadline: ends,
                remote,
                is_heard: false,
                arrived: Some(now.up),
            };
            members.entry(role).or_default().insert(id, member);
        }
        let mut membership = Self {
            timing,
            members,
            published: Arc::default(),
            trust: Arc::default(),
            clusters: Arc::default(),
            floor: snapshot.version,
            start: MembershipStartPhase::Recent {
                ends,
                restored: snapshot.version,
                published: BTreeSet::new(),
            },
            ticked: now.up,
            roster: Roster::default(),
            others: RemoteView {
                hosts: Arc::default(),
                at: now.up,
            },
        };
        membership.published = Arc::new(membership.configuration(snapshot.version));
        membership
    }

    /// The current configuration.
    pub fn published(&self) -> &Arc<Configuration> {
        &self.published
    }

    /// How hosts are divided into clusters.
    pub fn clusters(&self) -> &Arc<ClusterSet> {
        &self.clusters
    }

    /// The members of a role by id, starting behind `after`.
    pub fn of_role(
        &self,
        role: Role,
        after: Option<&HostId>,
    ) -> impl Iterator<Item = &MemberRecord> {
        let from = after.map_or(Unbounded, Excluded);
        let of_role = self.members.get(&role);
        of_role
            .into_iter()
            .flat_map(move |members| members.range((from, Unbounded)))
            .map(|(_, member)| &member.record)
    }

    pub fn get(&self, key: &MemberKey) -> Option<&MemberRecord> {
        let member = self.members.get(&key.role)?.get(&key.id)?;
        Some(&member.record)
    }

    /// Whether `key` is a member, here or at another manager.
    pub fn has(&self, key: &MemberKey) -> bool {
        let of_role = self.members.get(&key.role);
        of_role.is_some_and(|members| members.contains_key(&key.id))
    }

    /// All mirrors and seeds that the cluster should have: those that are up, then the others.
    pub fn nodes(&self) -> impl Iterator<Item = (&MemberRecord, NodePresence)> {
        let up = NODE_ROLES
            .into_iter()
            .flat_map(|role| self.of_role(role, None));
        up.map(|record| (record, NodePresence::Up))
            .chain(self.absent_nodes())
    }

    /// The nodes that are away or down.
    pub fn absent_nodes(&self) -> impl Iterator<Item = (&MemberRecord, NodePresence)> {
        self.departed()
            .filter_map(|(record, presence)| Some((record, presence?)))
    }

    /// The nodes that have recently left for good.
    pub fn left_nodes(&self) -> impl Iterator<Item = &HostId> {
        let left = self.departed().filter(|(_, presence)| presence.is_none());
        left.map(|(record, _)| &record.host.id)
    }

    /// A seed and a mirror with the same id are one node here; the seed wins.
    pub fn node(&self, id: &HostId) -> Option<(&MemberRecord, NodePresence)> {
        let up = self
            .node_member(id)
            .map(|it| (&it.record, NodePresence::Up));
        up.or_else(|| {
            self.absent_nodes()
                .find(|(record, _)| record.host.id == *id)
        })
    }

    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    fn departed(&self) -> impl Iterator<Item = (&MemberRecord, Option<NodePresence>)> {
        let departed = self.roster.departed();
        departed.filter(|(record, _)| self.node_member(&record.host.id).is_none())
    }

    fn node_member(&self, id: &HostId) -> Option<&TrackedMember> {
        let mut roles = NODE_ROLES.iter().rev();
        roles.find_map(|role| self.members.get(role)?.get(id))
    }

    /// The keep-alive interval for a role with its current number of members.
    pub fn keep_alive_interval(&self, role: Role) -> Duration {
        self.timing.keep_alive_interval(role, self.count(role))
    }

    /// How many members have a role.
    pub fn count(&self, role: Role) -> usize {
        self.members.get(&role).map_or(0, BTreeMap::len)
    }

    /// The state to store.
    pub fn snapshot(&self) -> MembershipSnapshot {
        let members = self.members.values().flat_map(BTreeMap::values);
        let records = members
            .filter(|member| !member.remote)
            .map(|member| (MemberKey::of(&member.record.host), member.record.clone()));
        MembershipSnapshot {
            version: self.published.version,
            hosts: records.collect(),
        }
    }

    /// Applies an event and returns the resulting actions in order.
    pub fn apply(&mut self, now: EventTime, event: MembershipEvent) -> Vec<MembershipAction> {
        self.roster.now = now.unix_ms;
        match event {
            MembershipEvent::Leave(id) => {
                self.roster.leave(&id);
                vec![MembershipAction::Store]
            }
            MembershipEvent::RosterStored(written) => {
                self.roster.mark_stored(&written);
                Vec::new()
            }
            MembershipEvent::RosterRead(stored) => {
                self.load_roster(stored);
                Vec::new()
            }
            MembershipEvent::Register(host) => self.register(now, host),
            MembershipEvent::KeepAlive(key) => self.keep_alive(now, &key),
            MembershipEvent::Deregister(key) => self.deregister(now, &key),
            MembershipEvent::Watch { known_version } => self.watch(now, known_version),
            MembershipEvent::RemoteMembers(remote) => self.update_remote(now, &remote),
            MembershipEvent::Trust(trust) => {
                self.trust = Arc::new(trust);
                self.changed(now)
            }
            MembershipEvent::SetClusters(clusters) => self.set_clusters(now, clusters),
            MembershipEvent::Tick => self.tick(now),
        }
    }

    fn register(&mut self, now: EventTime, host: Host) -> Vec<MembershipAction> {
        let (role, max) = (host.role, max_members(host.role));
        let deadline = self.deadline(now, role);
        let of_role = self.members.entry(role).or_default();
        if of_role.len() >= max && !of_role.contains_key(&host.id) {
            return vec![MembershipAction::Refuse(MembershipRefusal::Full {
                role,
                max,
            })];
        }
        let id = host.id.clone();
        let record = MemberRecord {
            host: Arc::new(host),
            last_seen: now.unix_ms,
        };
        let member = TrackedMember {
            record,
            deadline,
            remote: false,
            is_heard: true,
            arrived: Some(now.up),
        };
        if NODE_ROLES.contains(&role) {
            self.roster.forget(&id);
        }
        of_role.insert(id, member);
        self.changed(now)
    }

    fn keep_alive(&mut self, now: EventTime, key: &MemberKey) -> Vec<MembershipAction> {
        let deadline = self.deadline(now, key.role);
        let of_role = self.members.get_mut(&key.role);
        match of_role.and_then(|members| members.get_mut(&key.id)) {
            // A member that has moved here from another manager registers first.
            Some(member) if !member.remote => {
                member.deadline = member.deadline.max(deadline);
                member.record.last_seen = now.unix_ms;
                member.is_heard = true;
                Vec::new()
            }
            _ => vec![MembershipAction::Unknown],
        }
    }

    fn deregister(&mut self, now: EventTime, key: &MemberKey) -> Vec<MembershipAction> {
        let of_role = self.members.get_mut(&key.role);
        match of_role.and_then(|members| members.remove(&key.id)) {
            Some(member) => {
                self.depart(member.record, DepartureCause::ShutDown);
                self.changed(now)
            }
            None => Vec::new(),
        }
    }

    fn depart(&mut self, record: MemberRecord, cause: DepartureCause) {
        // A mirror may have become a seed, or the reverse.
        if NODE_ROLES.contains(&record.host.role) && self.node_member(&record.host.id).is_none() {
            self.roster.depart(record, cause);
        }
    }

    fn load_roster(&mut self, stored: Vec<Departure>) {
        let ids = stored.iter().map(|it| it.record.host.id.clone());
        let is_back = |id: &HostId| self.node_member(id).is_some_and(|it| it.is_heard);
        let back: Vec<_> = ids.filter(is_back).collect();
        self.roster.load(stored);
        back.iter().for_each(|id| self.roster.forget(id));
    }

    fn watch(&mut self, now: EventTime, known: u64) -> Vec<MembershipAction> {
        if known >= MAX_VERSION {
            return vec![MembershipAction::Refuse(MembershipRefusal::Version(known))];
        }
        let foreign = match &self.start {
            MembershipStartPhase::Recent {
                restored,
                published,
                ..
            } => known > *restored && !published.contains(&known),
            MembershipStartPhase::Over => false,
        };
        self.floor = self.floor.max(known);
        if foreign {
            return vec![MembershipAction::Wait];
        }
        self.publish_above_floor(now)
    }

    /// Members that move from one manager to another are kept for [`Timing::report`] in between.
    fn update_remote(&mut self, now: EventTime, others: &RemoteMembers) -> Vec<MembershipAction> {
        if let MembershipStartPhase::Recent { restored, .. } = &mut self.start {
            *restored = (*restored).max(others.version);
        }
        self.floor = self.floor.max(others.version);
        self.others = RemoteView {
            hosts: others.hosts.clone(),
            at: now.up,
        };
        let deadline = now.up + self.timing.report;
        let mut has_changed = false;
        for (key, record) in others.hosts.iter() {
            let of_role = self.members.entry(key.role).or_default();
            match of_role.get_mut(&key.id) {
                // Our own keep-alives are newer than the database.
                Some(member) if !member.remote => {}
                Some(member) => {
                    has_changed |= member.record.host != record.host;
                    member.record = record.clone();
                    member.deadline = deadline;
                }
                None => {
                    has_changed = true;
                    let member = TrackedMember {
                        record: record.clone(),
                        deadline,
                        remote: true,
                        is_heard: false,
                        arrived: None,
                    };
                    of_role.insert(key.id.clone(), member);
                }
            }
        }
        if has_changed {
            self.changed(now)
        } else {
            Vec::new()
        }
    }

    fn set_clusters(&mut self, now: EventTime, clusters: ClusterSet) -> Vec<MembershipAction> {
        if *self.clusters == clusters {
            return Vec::new();
        }
        self.clusters = Arc::new(clusters);
        let current = Configuration::clone(&self.published);
        vec![self.publish(now, current), MembershipAction::Store]
    }

    fn tick(&mut self, now: EventTime) -> Vec<MembershipAction> {
        let pause = self.pause(now);
        let remote_until = now.up + self.timing.report;
        // Without the database we cannot see which hosts other managers hear, so silence there is
        // not a missed keep-alive.
        let is_database_silent =
            now.up.saturating_sub(self.others.at) > self.timing.keep_alive * self.timing.missed;
        let mut missed = Vec::new();
        for members in self.members.values_mut() {
            members.retain(|_, member| {
                member.deadline += pause;
                if member.remote && is_database_silent {
                    member.deadline = remote_until;
                }
                if member.deadline > now.up {
                    return true;
                }
                let cause = if member.is_heard {
                    DepartureCause::MissedKeepAlives
                } else {
                    DepartureCause::Unobserved
                };
                missed.push((member.record.clone(), cause));
                let moved = self.others.handed_over(member, remote_until);
                moved.map(|moved| *member = moved).is_some()
            });
        }
        let mut actions = Vec::new();
        if !missed.is_empty() {
            actions.extend(self.changed(now));
        }
        for (record, cause) in missed {
            self.depart(record, cause);
        }
        self.roster.tick(&self.trust);
        if matches!(self.start, MembershipStartPhase::Recent { ends, .. } if ends <= now.up) {
            self.start = MembershipStartPhase::Over;
            actions.extend(self.publish_above_floor(now));
            actions.push(MembershipAction::Settled);
        }
        actions
    }

    /// How long this process was suspended, if long: members cannot be blamed for keep-alives
    /// missed in that time.
    fn pause(&mut self, now: EventTime) -> Duration {
        let since = now.up.saturating_sub(self.ticked);
        self.ticked = now.up;
        let paused = since > self.timing.keep_alive;
        if !paused {
            return Duration::ZERO;
        }
        if let MembershipStartPhase::Recent { ends, .. } = &mut self.start {
            *ends += since;
        }
        since
    }

    /// After a change: stores the members, and publishes the configuration if it changed.
    fn changed(&mut self, now: EventTime) -> Vec<MembershipAction> {
        let current = self.configuration(self.published.version);
        let mut actions = Vec::new();
        if current != *self.published {
            actions.push(self.publish(now, current));
        }
        actions.push(MembershipAction::Store);
        actions
    }

    /// Publishes the configuration again if a member holds a higher version, so that it accepts
    /// ours.
    fn publish_above_floor(&mut self, now: EventTime) -> Vec<MembershipAction> {
        let recent = matches!(self.start, MembershipStartPhase::Recent { .. });
        if recent || self.floor <= self.published.version {
            return Vec::new();
        }
        let current = Configuration::clone(&self.published);
        vec![self.publish(now, current), MembershipAction::Store]
    }

    fn publish(&mut self, now: EventTime, mut configuration: Configuration) -> MembershipAction {
        let clock = now.unix_ms.min(MAX_VERSION);
        configuration.version = clock.max(self.floor.saturating_add(1));
        if let MembershipStartPhase::Recent { published, .. } = &mut self.start
            && published.len() < MAX_PUBLISHED
        {
            published.insert(configuration.version);
        }
        self.floor = configuration.version;
        self.published = Arc::new(configuration);
        MembershipAction::Publish(self.published.clone())
    }

    fn configuration(&self, version: u64) -> Configuration {
        let hosts = |role| {
            let records = self.of_role(role, None);
            records.map(|record| Host::clone(&record.host)).collect()
        };
        Configuration {
            version,
            schedulers: hosts(Role::Scheduler),
            seeds: hosts(Role::Seed),
            trust: self.trust.clone(),
            rules: Arc::default(),
        }
    }

    /// When a host of this role that was heard now counts as lost.
    fn deadline(&self, now: EventTime, role: Role) -> Duration {
        now.up + self.keep_alive_interval(role) * self.timing.missed
    }
}

fn max_members(role: Role) -> usize {
    match role {
        Role::Mirror => MAX_MIRRORS,
        Role::Seed => MAX_SEEDS,
        Role::Scheduler => MAX_SCHEDULERS,
    }
}
