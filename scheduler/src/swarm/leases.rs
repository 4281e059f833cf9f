//! Leases: exactly one node reads each missing piece from upstream.
//!
//! ```text
//! piece: missing --(grant)--> leased --(the reader has it)--> held
//!           ^                    |
//!           +--(returned, expired, revoked; the reader does not reconnect in time)
//! ```
//!
//! In order: granting a lease, finding the next reader, inviting seeds, nodes that join with a
//! lease, and ending a lease.
//!
//! A node does not read upstream merely because it has found no peer. The scheduler decides which
//! node reads, so the number of reads does not depend on timing.
//!
//! - Seeds get the leases, in proportion to their `weight`. Without seeds a mirror does. A seed is
//!   skipped for content above the size that it accepts.
//! - One node reads all of a blob, on as many connections as it needs. A second reader's part would
//!   wait on disk until the digest and the clients reach it.
//! - A lease ends when its holder stops reporting. The pieces that no node holds are then leased
//!   again.
//! - If upstream refuses a seed, one other seed and then a mirror try. After that each node tries
//!   for itself.
//! - Leases are numbered, and a message about an old number changes nothing.
//! - For every 64 nodes in a task, a seed is invited to keep a copy.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use darner_proto::id::{HostId, TaskId};
use darner_proto::name::Repository;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{self, LeaseClaim, Progress, ReturnReason, SchedulerMessage};
use darner_proto::timeouts;
use darner_service::backoff::Pauses;

use super::hosts::ConnectedNode;
use super::trials::ReaderPace;
use super::{SchedulerMetricEvent, SchedulerState, SessionId};

/// Past readers of a task whose keys are kept.
const MAX_PAST_READERS: usize = 16;

/// The right of one session to read some pieces.
#[derive(Debug)]
pub(super) struct GrantedLease {
    pub(super) number: u64,
    pub(super) holder: SessionId,
    host: HostId,
    granted: PieceSet,
    /// What of `granted` the holder does not have yet.
    pub(super) missing: PieceSet,
    /// How many sources the lease was granted with.
    sources: usize,
    state: GrantedLeaseState,
    pub(super) pace: ReaderPace,
    trial_bytes: Option<u64>,
}

/// The state of a lease. In either state it ends when it is completed, returned or revoked.
///
/// ```text
/// granted --> reading --(no progress until the deadline)--> expired
///              |    ^
/// (session ends)    (holder reconnects and claims it)
///              v    |
///             orphaned --(no reconnect in time)--> removed
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GrantedLeaseState {
    /// The holder is reading. Progress extends the deadline.
    Reading { deadline: Duration },
    /// The holder's session has ended.
    Orphaned {
        /// The deadline for the holder to reconnect.
        until: Duration,
    },
}

impl GrantedLease {
    pub(super) fn is_orphaned(&self) -> bool {
        matches!(self.state, GrantedLeaseState::Orphaned { .. })
    }

    fn extend_deadline(&mut self, now: Duration) {
        if let GrantedLeaseState::Reading { deadline } = &mut self.state {
            *deadline = now + timeouts::LEASE;
        }
    }

    /// The holder's session has ended.
    fn orphan(&mut self, now: Duration) {
        let until = now + timeouts::RECONNECT;
        self.state = GrantedLeaseState::Orphaned { until };
    }

    /// Makes `session` the holder. Returns whether the lease was orphaned.
    fn resume(&mut self, now: Duration, session: SessionId) -> bool {
        self.holder = session;
        let was_orphaned = self.is_orphaned();
        if was_orphaned {
            let deadline = now + timeouts::LEASE;
            self.state = GrantedLeaseState::Reading { deadline };
        }
        was_orphaned
    }

    fn is_expired(&self, now: Duration) -> bool {
        matches!(self.state, GrantedLeaseState::Reading { deadline } if now >= deadline)
    }

    fn is_orphan_expired(&self, now: Duration) -> bool {
        matches!(self.state, GrantedLeaseState::Orphaned { until } if now >= until)
    }
}

impl SchedulerState {
    pub(super) fn grant(&mut self, id: &TaskId, reader: SessionId, granted: PieceSet) {
        self.grant_for_trial(id, reader, granted, None);
    }

    pub(super) fn grant_for_trial(
        &mut self,
        id: &TaskId,
        reader: SessionId,
        granted: PieceSet,
        trial_bytes: Option<u64>,
    ) {
        let number = self.next_lease;
        let deadline = self.now + timeouts::LEASE;
        let (Some(task), Some(node)) = (self.tasks.get_mut(id), self.hosts.get_mut(reader)) else {
            return;
        };
        self.next_lease += 1;
        let mut missing = granted.clone();
        if let Some(participant) = task.participants.get(&reader) {
            missing.subtract(&participant.held);
        }
        let signer = node.host.signing_key;
        let host = node.host.id.clone();
        if let Some(key) = signer
            && !task.readers.iter().any(|(reader, _)| *reader == host)
        {
            if task.readers.len() >= MAX_PAST_READERS {
                task.readers.remove(0);
            }
            task.readers.push((host.clone(), key));
        }
        node.leases.insert(*id);
        let role = node.host.role;
        task.leases.push(GrantedLease {
            number,
            holder: reader,
            host,
            granted,
            missing,
            sources: task.repositories.len(),
            state: GrantedLeaseState::Reading { deadline },
            pace: ReaderPace::new(self.now),
            trial_bytes,
        });
        self.searches.close(id);
        // The reader is a trusted signer now.
        self.queue_all(id);
        self.count(SchedulerMetricEvent::LeaseGranted(role));
        self.send_lease(id, reader);
    }

    /// Adds pieces to the lease of `reader`, or takes some away. Does nothing if it has none.
    pub(super) fn change_lease(
        &mut self,
        id: &TaskId,
        reader: SessionId,
        change: impl Fn(&mut PieceSet),
    ) {
        let leases = self.tasks.get_mut(id).map(|task| &mut task.leases);
        if let Some(lease) = leases
            .into_iter()
            .flatten()
            .find(|one| one.holder == reader)
        {
            change(&mut lease.granted);
            change(&mut lease.missing);
            self.send_lease(id, reader);
        }
    }

    fn send_lease(&mut self, id: &TaskId, reader: SessionId) {
        let Some(task) = self.tasks.get(id) else {
            return;
        };
        let Some(lease) = task.leases.iter().find(|lease| lease.holder == reader) else {
            return;
        };
        let message = SchedulerMessage::Lease(scheduler::Lease {
            task: *id,
            size: task.size,
            lease: lease.number,
            ranges: lease.granted.runs(),
            expires_ms: u32::try_from(timeouts::LEASE.as_millis()).unwrap_or(u32::MAX),
            trial_bytes: lease.trial_bytes,
            repositories: task.repositories.clone(),
        });
        self.send(reader, message);
    }

    fn lease_number(&self, id: &TaskId, session: SessionId) -> u64 {
        let leases = self.tasks.get(id).map(|task| task.leases.iter());
        leases
            .into_iter()
            .flatten()
            .find(|lease| lease.holder == session)
            .map_or(0, |lease| lease.number)
    }

    /// Applies a participant's progress report to its lease, if it has one.
    pub(super) fn reader_progressed(
        &mut self,
        id: &TaskId,
        session: SessionId,
        progress: &Progress,
        gained: bool,
    ) {
        let now = self.now;
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        let Some(lease) = task.leases.iter_mut().find(|one| one.holder == session) else {
            return;
        };
        lease
            .pace
            .reported(now, progress.upstream_bytes, progress.wait);
        if gained {
            if let Some(Repository { registry, .. }) = task.repositories.first() {
                for host in task.sourcing.without_upstream() {
                    self.failing_readers.failed(now, host, registry);
                }
                self.failing_readers.succeeded(&lease.host, registry);
            }
            task.sourcing.gained(&lease.host);
            for index in progress.gained.iter().cloned().flatten() {
                lease.missing.remove(index);
            }
        }
        let has_progress =
            gained || progress.upstream_bytes > 0 || progress.upstream_ranges.is_some();
        // A reader that waits keeps its lease. Only a trial shows whether another node would do
        // better.
        if has_progress || progress.queued {
            lease.extend_deadline(now);
        }
        task.ranged = progress.upstream_ranges.or(task.ranged);
        self.lease_done(id, session);
    }

    /// Whether the session holds a lease for the task.
    pub(super) fn is_reading(&self, id: &TaskId, session: SessionId) -> bool {
        self.lease_number(id, session) != 0
    }

    /// Each lease's holder and missing pieces, for invariant checks.
    #[cfg(test)]
    pub(super) fn leased(&self, id: &TaskId) -> Vec<(SessionId, PieceSet)> {
        let leases = self.tasks.get(id).map(|task| task.leases.iter());
        leases
            .into_iter()
            .flatten()
            .map(|lease| (lease.holder, lease.missing.clone()))
            .collect()
    }
}

// Finds a reader for pieces that no node holds.
//
// When no candidate is left, the task is *exhausted*. All participants get `NoSource`, and for a
// moment so do nodes that join. A thousand pulls of missing content thus cost upstream three leases
// at most, the last of them a mirror's. Upstream may refuse one reader and accept another: the
// first may have a wrong credential, an old address, or another mirror of the registry in its
// settings.

/// Readers tried in a row without one piece gained.
const MAX_TRIES: u32 = 4;
const MAX_TRIES_PER_HOST: u32 = 2;
/// After upstream has failed a reader.
const BACKOFF: Pauses = Pauses::new(Duration::from_millis(500), Duration::from_secs(4));
/// How long the result "no source" is cached.
const EXHAUSTED_TTL: Duration = Duration::from_secs(1);
/// The interval at which `NoSource` is repeated. A node that still gets pieces from peers carries
/// on after the first one, and needs another once its peers have nothing more.
const EXHAUSTED_RESEND: Duration = Duration::from_secs(1);

/// The state of the search for a reader.
///
/// ```text
/// seeking --(refused again, or no candidate left)--> exhausted
///    ^                                                   |
///    +---(a node joins with a new source, or later)------+
/// ```
#[derive(Debug)]
pub(super) enum Sourcing {
    /// Candidates may remain.
    Seeking(ReaderSearch),
    /// No candidate is left.
    Exhausted {
        /// When the task became exhausted.
        since: Duration,
        /// When participants were last sent `NoSource`.
        notified_at: Duration,
        /// The last reader's reason for returning its lease.
        reason: ReturnReason,
    },
}

/// Failed attempts so far, and the backoff.
#[derive(Debug, Default)]
pub(super) struct ReaderSearch {
    not_before: Duration,
    /// Readers in a row without one piece gained.
    tries: u32,
    tried: BTreeMap<HostId, u32>,
    /// Upstream has refused a reader, and no reader has gained a piece since.
    refused: bool,
    last_reason: Option<ReturnReason>,
}

impl Default for Sourcing {
    fn default() -> Self {
        Self::Seeking(ReaderSearch::default())
    }
}

impl Sourcing {
    fn search(&self) -> Option<&ReaderSearch> {
        match self {
            Self::Seeking(search) => Some(search),
            Self::Exhausted { .. } => None,
        }
    }

    fn search_mut(&mut self) -> Option<&mut ReaderSearch> {
        match self {
            Self::Seeking(search) => Some(search),
            Self::Exhausted { .. } => None,
        }
    }

    /// Whether the cached "no source" is still fresh.
    pub(super) fn has_cached_no_source(&self, now: Duration) -> bool {
        matches!(self, Self::Exhausted { since, .. } if now < *since + EXHAUSTED_TTL)
    }

    fn is_backoff_over(&self, now: Duration) -> bool {
        self.search().is_some_and(|one| now >= one.not_before)
    }

    fn is_out_of_tries(&self) -> bool {
        self.search().is_none_or(|one| one.tries >= MAX_TRIES)
    }

    fn was_refused(&self) -> bool {
        self.search().is_some_and(|one| one.refused)
    }

    fn last_reason(&self) -> ReturnReason {
        let last = self.search().and_then(|one| one.last_reason);
        last.unwrap_or(ReturnReason::Unavailable)
    }

    /// The hosts that have failed since the last piece, if upstream was unavailable to the last of
    /// them.
    fn without_upstream(&self) -> impl Iterator<Item = &HostId> {
        let search = self.search().filter(|search| search.tries > 0);
        let search = search.filter(|one| one.last_reason == Some(ReturnReason::Unavailable));
        search.into_iter().flat_map(|search| search.tried.keys())
    }

    fn tries_of(&self, host: &HostId) -> u32 {
        let search = self.search();
        search
            .and_then(|one| one.tried.get(host).copied())
            .unwrap_or(0)
    }

    /// Records a reader's failure as `tries` attempts of its host.
    fn failed(&mut self, host: &HostId, tries: u32, reason: ReturnReason) {
        if let Some(search) = self.search_mut() {
            *search.tried.entry(host.clone()).or_default() += tries;
            search.tries += 1;
            search.refused |= reason == ReturnReason::Refused;
            search.last_reason = Some(reason);
        }
    }

    /// Tries this host no more, without using up a try of the others.
    fn rule_out(&mut self, host: &HostId, reason: ReturnReason) {
        if let Some(search) = self.search_mut() {
            search.tried.insert(host.clone(), MAX_TRIES_PER_HOST);
            search.last_reason = Some(reason);
        }
    }

    /// A reader has gained a piece, which resets the failure counts.
    fn gained(&mut self, host: &HostId) {
        if let Some(search) = self.search_mut() {
            search.tries = 0;
            search.refused = false;
            search.tried.remove(host);
        }
    }

    /// Backs off after upstream has failed a reader.
    fn pause(&mut self, now: Duration) {
        if let Some(search) = self.search_mut() {
            let doublings = 0..search.tries.min(MAX_TRIES);
            search.not_before =
                now + doublings.fold(BACKOFF.first, |pause, _| BACKOFF.after(pause));
        }
    }

    /// Grants no lease before `until`.
    fn wait(&mut self, until: Duration) {
        if let Some(search) = self.search_mut() {
            search.not_before = search.not_before.max(until);
        }
    }
}

impl SchedulerState {
    /// Leases the pieces that are neither held nor leased, if the task has participants and is not
    /// backing off.
    pub(super) fn assign_leases(&mut self, id: &TaskId) {
        let Some(task) = self.tasks.get(id) else {
            return;
        };
        if task.participants.is_empty() || task.is_all_held() || self.has_holder(id) {
            return;
        }
        let mut needed = task.unread();
        needed.remove_range(0..task.windows.first_kept_by_all());
        if needed.is_empty() || !task.sourcing.is_backoff_over(self.now) {
            return;
        }
        if !self.all_holders_known(id) {
            return;
        }
        let Some(task) = self.tasks.get(id) else {
            return;
        };
        let reader = self.candidates(id).into_iter().next();
        match reader.filter(|_| !task.sourcing.is_out_of_tries()) {
            Some(reader) if task.windows.get(reader).is_none() => {
                self.grant(id, reader, task.unread())
            }
            // The lease of a window that reads already grows by itself.
            Some(_)
                if task
                    .leases
                    .iter()
                    .any(|lease| task.windows.get(lease.holder).is_some()) => {}
            Some(reader) => self.grant(id, reader, needed),
            None if task.leases.is_empty() => self.exhaust(id, task.sourcing.last_reason()),
            // A node that still reads another part may take this one over afterwards.
            None => {}
        }
    }

    /// Leases dropped pieces to a node that can store them, or else to the node that needs them.
    pub(super) fn lease_to_stuck_node(&mut self, id: &TaskId, stuck: SessionId) -> Option<()> {
        if self.has_holder(id) || !self.all_holders_known(id) {
            return None;
        }
        let task = self
            .tasks
            .get(id)
            .filter(|task| task.sourcing.is_backoff_over(self.now))?;
        let mut candidates = self
            .candidates(id)
            .into_iter()
            .filter(|_| !task.sourcing.is_out_of_tries());
        match candidates.find(|node| *node == stuck || task.windows.get(*node).is_none()) {
            Some(reader) => self.grant(
                id,
                reader,
                Some(task.unread_for(reader)).filter(|unread| !unread.is_empty())?,
            ),
            None => self.no_source(stuck, id, task.sourcing.last_reason()),
        }
        Some(())
    }

    /// Possible readers, best first: seeds in the task's weighted rendezvous order, then
    /// participants in join order. Hosts that have failed come last, and so do all seeds once two
    /// readers have failed: seeds often share their way to upstream. Only participants can read
    /// private content. Windows follow the nodes that store, the furthest first.
    pub(super) fn candidates(&self, id: &TaskId) -> Vec<SessionId> {
        let Some(task) = self.tasks.get(id) else {
            return Vec::new();
        };
        let seeds = self.hosts.seeds_for(id, task.size);
        let seeds = seeds.into_iter().map(ConnectedNode::session);
        let seeds = seeds.filter(|seed| !id.is_private_task() || self.is_participant(*seed, id));
        let mirrors = task.order.iter().copied();
        let is_failing = |host| {
            let source = task.repositories.first();
            source.is_some_and(|it| self.failing_readers.contains(self.now, host, &it.registry))
        };
        let mut ranked: Vec<_> = seeds
            .chain(mirrors.filter(|session| !self.is_seed(*session)))
            .filter(|session| !task.excluded.contains(session) && !self.is_unusable(id, *session))
            .filter_map(|session| Some((&self.hosts.get(session)?.host.id, session)))
            .filter(|(_, session)| {
                task.windows
                    .get(*session)
                    .is_none_or(|it| it.first_missing < task.pieces())
            })
            // This also skips a host whose orphaned lease waits to be claimed.
            .filter(|(host, _)| task.leases.iter().all(|lease| lease.host != **host))
            .map(|(host, session)| (task.sourcing.tries_of(host), host, session))
            .filter(|(tries, ..)| *tries < MAX_TRIES_PER_HOST)
            .map(|(tries, host, session)| (tries + u32::from(is_failing(host)), session))
            .collect();
        let doubts_seeds = task.sourcing.search().is_some_and(|one| one.tries >= 2);
        ranked.sort_by_key(|&(tries, node)| {
            let window = task
                .windows
                .get(node)
                .map(|it| (it.has_slow_client, Reverse(it.first_missing)));
            (
                tries,
                doubts_seeds && tries == 0 && self.is_seed(node),
                window,
            )
        });
        ranked.into_iter().map(|(_, session)| session).collect()
    }

    /// Delays new leases after a node with pieces has left, because it may reconnect at once.
    pub(super) fn wait_for_reconnect(&mut self, id: &TaskId) {
        let until = self.now + timeouts::RECONNECT;
        if let Some(task) = self.tasks.get_mut(id) {
            task.sourcing.wait(until);
        }
    }

    /// Marks the task as exhausted and notifies all participants.
    pub(super) fn exhaust(&mut self, id: &TaskId, reason: ReturnReason) {
        let now = self.now;
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        task.sourcing = Sourcing::Exhausted {
            since: now,
            notified_at: now,
            reason,
        };
        self.send_exhausted(id, reason);
    }

    /// Periodically repeats `NoSource` to the remaining participants of an exhausted task.
    pub(super) fn resend_no_source(&mut self, id: &TaskId) {
        let now = self.now;
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        let (is_all_held, is_read) = (task.is_all_held(), !task.leases.is_empty());
        let Sourcing::Exhausted {
            notified_at,
            reason,
            ..
        } = &mut task.sourcing
        else {
            return;
        };
        if now < *notified_at + EXHAUSTED_RESEND {
            return;
        }
        *notified_at = now;
        let reason = *reason;
        if !is_all_held && !is_read && !self.has_holder(id) {
            self.send_exhausted(id, reason);
        }
    }

    fn send_exhausted(&mut self, id: &TaskId, reason: ReturnReason) {
        let participants = self.tasks.get(id).map(|task| task.order.clone());
        for participant in participants.into_iter().flatten() {
            self.no_source(participant, id, reason);
        }
    }

    /// Retries an exhausted task if a joining node brings a new source or the cached result has
    /// expired. Otherwise returns the reason why there is no source.
    pub(super) fn retry_exhausted(
        &mut self,
        id: &TaskId,
        new_sources: bool,
    ) -> Option<ReturnReason> {
        let now = self.now;
        let sourcing = &mut self.tasks.get_mut(id)?.sourcing;
        let Sourcing::Exhausted { reason, .. } = *sourcing else {
            return None;
        };
        if sourcing.has_cached_no_source(now) && !new_sources {
            return Some(reason);
        }
        *sourcing = Sourcing::default();
        None
    }
}

// Replicates popular content on several seeds.

/// Participants per seed. A seed serves dozens of children, which serve their own. With more
/// participants another seed stores the content too, for nodes that pull after the first wave has
/// left.
const CHILDREN_PER_SEED: usize = 64;
/// Seeds invited to replicate one task.
const MAX_INVITED: usize = 64;

impl SchedulerState {
    /// Invites more seeds to replicate popular content, in weighted rendezvous order.
    ///
    /// Called when a mirror has finished. Any earlier, a seed would spend its links on the copy
    /// while the swarm waits for another layer that only it can send. Also called when a window
    /// joins, since windows that drift apart depend on the copies.
    pub(super) fn invite_seeds(&mut self, id: &TaskId) {
        let Some(task) = self.tasks.get_mut(id).filter(|_| !id.is_private_task()) else {
            return;
        };
        let wanted = (task.participants.len() / CHILDREN_PER_SEED).min(MAX_INVITED);
        let before = task.seeds_invited;
        if wanted <= before {
            return;
        }
        task.seeds_invited = wanted;
        let invited: Vec<_> = self
            .hosts
            .seeds_for(id, task.size)
            .into_iter()
            .take(wanted)
            .skip(before)
            .map(ConnectedNode::session)
            .filter(|seed| !self.is_participant(*seed, id) && !self.inventory.holds(*seed, id))
            .filter(|seed| !self.is_reading(id, *seed) && !self.is_unusable(id, *seed))
            .collect();
        for seed in invited {
            self.invite(id, seed);
        }
    }

    fn invite(&mut self, id: &TaskId, seed: SessionId) {
        let Some(task) = self.tasks.get(id) else {
            return;
        };
        let invitation = SchedulerMessage::Lease(scheduler::Lease {
            task: *id,
            size: task.size,
            lease: 0,
            ranges: Vec::new(),
            expires_ms: 0,
            trial_bytes: None,
            repositories: task.repositories.clone(),
        });
        self.send(seed, invitation);
    }
}

// Nodes that join with a lease, granted by another scheduler or before their session broke.

impl SchedulerState {
    /// Reconciles the lease that a joining node claims, if any, with the one on record.
    pub(super) fn claim(&mut self, id: &TaskId, session: SessionId, claim: Option<LeaseClaim>) {
        let Some(host) = self.hosts.get(session).map(|node| node.host.id.clone()) else {
            return;
        };
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        let own = task.leases.iter().position(|lease| lease.host == host);
        match (claim, own) {
            (None, None) => {}
            // The node joined on its own before the grant reached it.
            (None, Some(own)) if !task.leases[own].is_orphaned() => {}
            (None, Some(own)) => {
                // The node reconnected without the lease, so it has lost it, or the grant is still
                // on its way.
                let lease = task.leases.remove(own);
                self.send_revoked(id, session, lease.number);
            }
            (Some(claim), Some(own)) => self.resume(id, session, own, claim.lease),
            (Some(claim), None) => self.adopt(id, session, &claim),
        }
        self.lease_done(id, session);
    }

    /// Resumes a lease that its holder claims again, minus the pieces leased to other nodes since.
    fn resume(&mut self, id: &TaskId, session: SessionId, own: usize, claimed: u64) {
        let now = self.now;
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        let others = task.leases.iter().enumerate();
        let others: Vec<_> = others
            .filter(|(at, _)| *at != own)
            .map(|(_, lease)| lease.missing.clone())
            .collect();
        let lease = &mut task.leases[own];
        let before = lease.granted.len();
        for other in others {
            lease.granted.subtract(&other);
        }
        let mut changed = lease.granted.len() < before || claimed != lease.number;
        lease.missing = lease.granted.clone();
        if let Some(participant) = task.participants.get(&session) {
            lease.missing.subtract(&participant.held);
        }
        let empty = lease.missing.is_empty();
        if lease.resume(now, session) {
            changed = true;
            self.note_lease(id, session);
        }
        if changed && empty {
            self.revoke(id, session);
        } else if changed {
            self.send_lease(id, session);
        }
    }

    /// Continues another scheduler's lease, minus the pieces leased to other nodes. It gets a new
    /// number, so that numbers increase whatever a node claims.
    fn adopt(&mut self, id: &TaskId, session: SessionId, claim: &LeaseClaim) {
        let Some(task) = self.tasks.get(id) else {
            return;
        };
        let mut claimed = PieceSet::empty(task.pieces());
        for range in &claim.ranges {
            claimed.insert_range(range.clone());
        }
        for lease in &task.leases {
            claimed.subtract(&lease.missing);
        }
        let mut missing = claimed.clone();
        if let Some(participant) = task.participants.get(&session) {
            missing.subtract(&participant.held);
        }
        if missing.is_empty() || task.excluded.contains(&session) {
            self.count(SchedulerMetricEvent::LeaseRevoked);
            return self.send_revoked(id, session, claim.lease);
        }
        self.grant(id, session, claimed);
    }

    fn note_lease(&mut self, id: &TaskId, session: SessionId) {
        if let Some(node) = self.hosts.get_mut(session) {
            node.leases.insert(*id);
        }
    }
}

// How leases end, and what is tried next.

impl SchedulerState {
    /// The holder returned the lease. A return with another lease number is stale and ignored.
    pub(super) fn lease_returned(
        &mut self,
        session: SessionId,
        id: &TaskId,
        number: u64,
        reason: ReturnReason,
    ) {
        if self.lease_number(id, session) != number {
            return;
        }
        let Some(lease) = self.end_lease(id, session) else {
            return;
        };
        self.count(SchedulerMetricEvent::LeaseReturned);
        // The other reader goes on, so the search for a reader has not failed.
        if self.trials.is_challenger(id, session) {
            return self.judge_trial(id);
        }
        let (now, is_seed) = (self.now, self.is_seed(session));
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        let has_new_sources = task.repositories.len() > lease.sources;
        let sourcing = &mut task.sourcing;
        match reason {
            // Each reader has its own client's credentials, so a refusal says nothing about the
            // others.
            ReturnReason::Refused if id.is_private_task() => sourcing.rule_out(&lease.host, reason),
            // Upstream may have it in a repository that this reader had not heard of.
            ReturnReason::Refused if has_new_sources => sourcing.failed(&lease.host, 1, reason),
            ReturnReason::Refused
                if sourcing.was_refused() && task.leases.is_empty() && !is_seed =>
            {
                return self.exhaust(id, reason);
            }
            ReturnReason::Refused | ReturnReason::Reader => {
                sourcing.failed(&lease.host, MAX_TRIES_PER_HOST, reason);
            }
            ReturnReason::Unavailable => {
                sourcing.pause(now);
                sourcing.failed(&lease.host, 1, reason);
            }
        }
        self.maintain_task(id);
    }

    /// The holder's own download failed. The grant may still be on its way, and reach the node's
    /// next download.
    pub(super) fn reader_failed(&mut self, id: &TaskId, session: SessionId) {
        if let Some(lease) = self.end_lease(id, session)
            && let Some(task) = self.tasks.get_mut(id)
        {
            let sourcing = &mut task.sourcing;
            sourcing.failed(&lease.host, MAX_TRIES_PER_HOST, ReturnReason::Reader);
            self.count(SchedulerMetricEvent::LeaseReturned);
            self.send_revoked(id, session, lease.number);
        }
    }

    /// The holder has the whole content.
    pub(super) fn finish_lease(&mut self, id: &TaskId, session: SessionId) {
        if self.end_lease(id, session).is_some() {
            self.count(SchedulerMetricEvent::LeaseDone);
        }
    }

    pub(super) fn lease_done(&mut self, id: &TaskId, session: SessionId) {
        let done = self.tasks.get(id).is_some_and(|task| {
            let mut leases = task.leases.iter();
            leases.any(|lease| lease.holder == session && lease.missing.is_empty())
        });
        if done {
            self.finish_lease(id, session);
        }
    }

    /// The holder disconnected, or left the task without returning the lease.
    pub(super) fn orphan(&mut self, id: &TaskId, session: SessionId) {
        let now = self.now;
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        if let Some(lease) = task.leases.iter_mut().find(|one| one.holder == session) {
            lease.orphan(now);
        }
        if let Some(node) = self.hosts.get_mut(session) {
            node.leases.remove(id);
        }
        if task.participants.is_empty() {
            task.leases.retain(|lease| !lease.is_orphaned());
        }
    }

    pub(super) fn revoke(&mut self, id: &TaskId, session: SessionId) {
        let Some(lease) = self.end_lease(id, session) else {
            return;
        };
        self.count(SchedulerMetricEvent::LeaseRevoked);
        self.send_revoked(id, session, lease.number);
    }

    fn send_revoked(&mut self, id: &TaskId, session: SessionId, lease: u64) {
        self.send(session, SchedulerMessage::LeaseRevoked { task: *id, lease });
    }

    pub(super) fn revoke_all(&mut self, id: &TaskId) {
        let leases = self.tasks.get(id).map(|task| task.leases.iter());
        let holders: Vec<_> = leases.into_iter().flatten().map(|one| one.holder).collect();
        for holder in holders {
            self.revoke(id, holder);
        }
    }

    fn end_lease(&mut self, id: &TaskId, session: SessionId) -> Option<GrantedLease> {
        let task = self.tasks.get_mut(id)?;
        let at = task.leases.iter().position(|one| one.holder == session)?;
        let lease = task.leases.remove(at);
        if let Some(node) = self.hosts.get_mut(session) {
            node.leases.remove(id);
        }
        Some(lease)
    }

    /// Ends expired leases, and orphaned ones whose holder has not reconnected in time.
    pub(super) fn tick_leases(&mut self) {
        let now = self.now;
        let mut expired = Vec::new();
        for (id, task) in &mut self.tasks {
            task.leases.retain(|lease| !lease.is_orphan_expired(now));
            let late = task.leases.iter().filter(|lease| lease.is_expired(now));
            expired.extend(late.map(|lease| (*id, lease.holder, lease.host.clone())));
        }
        for (id, holder, host) in expired {
            self.count(SchedulerMetricEvent::LeaseExpired);
            self.revoke(&id, holder);
            if let Some(task) = self.tasks.get_mut(&id) {
                task.sourcing.failed(&host, 1, ReturnReason::Unavailable);
            }
        }
    }
}
