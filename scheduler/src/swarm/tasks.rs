//! Tasks and their participants ([`participant`]), the number of copies of each piece
//! ([`availability`]), and disputes about the content's size.

mod availability;
mod participant;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use darner_proto::geometry::Geometry;
use darner_proto::id::{HostId, Role, SigningKey, TaskId};
use darner_proto::name::Repository;
use darner_proto::piece_set::PieceSet;
use darner_proto::position::DownloadPosition;
use darner_proto::scheduler::{
    FailureKind, Join, MAX_SOURCES, Outcome, Progress, ReturnReason, SchedulerMessage,
};

use super::leases::{GrantedLease, Sourcing};
use super::numbers::{HostNumber, TaskNumber};
use super::overlay::Overlay;
use super::windows::TaskWindows;
use super::{SchedulerState, SessionId};
use availability::PieceCopyCounts;
pub(super) use participant::Participant;

/// Tasks known at once.
const MAX_TASKS: usize = 50_000;
/// The pieces of all tasks together. Each takes two bytes.
const MAX_TASK_PIECES: u64 = 4096 * MAX_TASKS as u64;
/// Tasks one node may take part in at once.
const MAX_TASKS_PER_HOST: usize = 4096;
/// The download of one content by several nodes.
#[derive(Debug)]
pub(super) struct ScheduledTask {
    pub(super) number: TaskNumber,
    pub(super) size: u64,
    pub(super) repositories: Vec<Repository>,
    /// Boxed, so that the tree's unused slots are small.
    pub(super) participants: BTreeMap<SessionId, Box<Participant>>,
    /// The participants in the order they joined.
    pub(super) order: Vec<SessionId>,
    pub(super) overlay: Overlay,
    pub(super) leases: Vec<GrantedLease>,
    pub(super) windows: TaskWindows,
    pub(super) sourcing: Sourcing,
    /// Whether upstream takes ranges, once a reader has said so.
    pub(super) ranged: Option<bool>,
    /// Hosts that have read under a lease. Their signatures stay trusted after they leave.
    pub(super) readers: Vec<(HostId, SigningKey)>,
    /// Sessions whose pieces do not count, because no other participant can get them.
    pub(super) excluded: BTreeSet<SessionId>,
    /// When a participant last complained that its client waits.
    pub(super) complaint_at: Option<Duration>,
    /// How many seeds have been invited to replicate the content.
    pub(super) seeds_invited: usize,
    availability: PieceCopyCounts,
    size_disputes: ConflictingSizes,
}

impl ScheduledTask {
    fn new(id: &TaskId, number: TaskNumber, size: u64) -> Self {
        let pieces = Geometry::of(size).pieces();
        Self {
            number,
            size,
            repositories: Vec::new(),
            participants: BTreeMap::new(),
            order: Vec::new(),
            leases: Vec::new(),
            windows: TaskWindows::default(),
            sourcing: Sourcing::default(),
            ranged: None,
            readers: Vec::new(),
            excluded: BTreeSet::new(),
            overlay: Overlay::new(id, pieces),
            complaint_at: None,
            seeds_invited: 0,
            availability: PieceCopyCounts::new(pieces),
            size_disputes: ConflictingSizes::new(),
        }
    }

    pub(super) fn pieces(&self) -> u32 {
        self.availability.unheld.pieces()
    }

    /// Whether every piece is held by a participant that is not excluded.
    pub(super) fn is_all_held(&self) -> bool {
        self.availability.unheld.is_empty()
    }

    /// Pieces that are neither held nor leased.
    pub(super) fn unread(&self) -> PieceSet {
        let mut unread = self.availability.unheld.clone();
        for lease in &self.leases {
            unread.subtract(&lease.missing);
        }
        unread
    }

    /// Adds new repositories. Returns whether there were any.
    fn learn_repositories(&mut self, repositories: Vec<Repository>) -> bool {
        let before = self.repositories.len();
        for repository in repositories {
            if self.repositories.len() < MAX_SOURCES && !self.repositories.contains(&repository) {
                self.repositories.push(repository);
            }
        }
        self.repositories.len() > before
    }

    /// The pieces that other participants can get from `session`.
    pub(super) fn counted_copies(&self, session: SessionId) -> PieceSet {
        let participant = self
            .participants
            .get(&session)
            .filter(|_| !self.excluded.contains(&session));
        let mut copies =
            participant.map_or_else(|| PieceSet::empty(self.pieces()), |it| it.held.clone());
        copies.remove_range(0..self.windows.first_kept(session));
        copies
    }

    /// The copies that `session` holds no longer count.
    pub(super) fn exclude_copies(&mut self, session: SessionId) {
        self.availability.remove(&self.counted_copies(session));
        self.excluded.insert(session);
    }

    /// Replaces what is known of a participant's pieces.
    fn set_held(&mut self, session: SessionId, held: PieceSet, window: Option<DownloadPosition>) {
        self.availability.remove(&self.counted_copies(session));
        let Some(participant) = self.participants.get_mut(&session) else {
            return;
        };
        participant.held = held;
        self.windows.remove(session);
        if let Some(window) = window {
            self.windows.set(session, window);
        }
        for index in self.counted_copies(session).iter() {
            self.availability.add(index);
        }
    }

    fn move_window(&mut self, session: SessionId, window: DownloadPosition) {
        if self.windows.get(session).is_some() {
            let mut dropped = self.counted_copies(session);
            dropped.remove_range(window.first_kept..u32::MAX);
            self.availability.remove(&dropped);
            self.windows.set(session, window);
        }
    }
}

impl SchedulerState {
    pub(super) fn is_participant(&self, session: SessionId, id: &TaskId) -> bool {
        self.tasks
            .get(id)
            .is_some_and(|task| task.participants.contains_key(&session))
    }

    pub(super) fn join(&mut self, session: SessionId, join: Join) {
        let id = join.task;
        if !self.has_room(session, &id) {
            return self.no_source(session, &id, ReturnReason::Unavailable);
        }
        if !self.agrees_on_size(session, &join) {
            return self.no_source(session, &id, ReturnReason::Refused);
        }
        let excluded = self.is_unusable(&id, session);
        let moved = !self.tasks.contains_key(&id)
            && join.held.len() > join.window.map_or(0, |window| window.first_kept);
        // A node that misses pieces is not a holder, whatever it announced before.
        if !join.held.is_full() {
            self.inventory.remove(session, &id);
        }
        let numbers = &mut self.numbers;
        let task = self.tasks.entry(id).or_insert_with(|| {
            let task = ScheduledTask::new(&id, numbers.take(id), join.size);
            self.task_pieces += u64::from(task.pieces());
            task
        });
        let new_repositories = task.learn_repositories(join.repositories);
        if excluded {
            task.exclude_copies(session);
        }
        let known = task.participants.contains_key(&session);
        if !known {
            let invited = task.leases.iter().any(|lease| lease.holder == session);
            let nothing = PieceSet::empty(task.pieces());
            task.participants
                .insert(session, Box::new(Participant::new(nothing, invited)));
            task.order.push(session);
        }
        task.set_held(session, join.held, join.window);
        if let Some(node) = self.hosts.get_mut(session) {
            node.joined(task.number);
        }
        if !known {
            self.link_participant(&id, session);
        }
        if moved {
            // The task has moved from another scheduler, so its other participants will join soon.
            self.wait_for_reconnect(&id);
        }
        self.claim(&id, session, join.lease);
        self.searches.answered(session, &id);
        let has_new_credentials = id.is_private_task() && !known;
        if let Some(reason) = self.retry_exhausted(&id, new_repositories || has_new_credentials) {
            return self.no_source(session, &id, reason);
        }
        self.maintain_task(&id);
        if !known {
            self.participant_joined(&id, session);
        }
        if join.window.is_some() {
            self.invite_seeds(&id);
        }
    }

    fn has_room(&self, session: SessionId, id: &TaskId) -> bool {
        let tasks = self.hosts.get(session).map_or(0, |node| node.tasks.len());
        let takes_new = self.tasks.len() < MAX_TASKS && self.task_pieces < MAX_TASK_PIECES;
        (self.tasks.contains_key(id) || takes_new)
            && (tasks < MAX_TASKS_PER_HOST || self.is_participant(session, id))
    }

    fn forget_task(&mut self, id: &TaskId) {
        if let Some(task) = self.tasks.remove(id) {
            self.task_pieces -= u64::from(task.pieces());
            self.numbers.release(task.number);
        }
    }

    pub(super) fn progress(&mut self, session: SessionId, progress: &Progress) {
        let id = &progress.task;
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        if let Some(window) = progress.window {
            task.move_window(session, window);
        }
        let counts = !task.excluded.contains(&session);
        let first_kept = task.windows.first_kept(session);
        let Some(participant) = task.participants.get_mut(&session) else {
            return;
        };
        let mut gained = false;
        for index in progress.gained.iter().cloned().flatten() {
            if participant.held.insert(index) {
                gained = true;
                if counts && index >= first_kept {
                    task.availability.add(index);
                }
            }
        }
        self.trials
            .count_bytes(self.now, id, session, progress.upstream_bytes);
        self.reader_progressed(id, session, progress, gained);
        self.judge_after_report(id, session);
        self.supply_dropped_pieces(id, session, progress);
        if progress.is_complaint {
            self.complained(id);
        }
        self.maintain_task(id);
    }

    pub(super) fn leave(&mut self, session: SessionId, id: &TaskId, outcome: Outcome) {
        if outcome == Outcome::Complete {
            self.holder_found(session, id);
            let node = self.hosts.get(session);
            if node.is_some_and(|node| node.host.role == Role::Mirror) {
                self.invite_seeds(id);
            }
        }
        self.drop_participant(id, session);
        match outcome {
            Outcome::Complete => self.finish_lease(id, session),
            Outcome::Failed => self.reader_failed(id, session),
            // The node may be moving to another scheduler with the lease, and others with it.
            Outcome::Abandoned => {
                self.orphan(id, session);
                self.wait_for_reconnect(id);
            }
        }
        self.maintain_task(id);
    }

    pub(super) fn drop_participant(&mut self, id: &TaskId, session: SessionId) {
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        task.availability.remove(&task.counted_copies(session));
        if task.participants.remove(&session).is_none() {
            return;
        }
        task.order.retain(|other| *other != session);
        task.windows.remove(session);
        // If the node has disconnected, its children have been updated already.
        let Some(node) = self.hosts.get_mut(session) else {
            return;
        };
        node.left(task.number);
        let overlay_node = node.overlay_node;
        if !self.inventory.holds(session, id) {
            self.unlink(id, overlay_node);
        }
    }

    /// Every other participant that waits for pieces has reported this parent.
    pub(super) fn failed_all_children(
        &self,
        id: &TaskId,
        session: SessionId,
        parent: HostNumber,
    ) -> bool {
        let Some(task) = self.tasks.get(id) else {
            return false;
        };
        let reads = |other| task.leases.iter().any(|lease| lease.holder == other);
        let mut others = task
            .participants
            .iter()
            .filter(|(other, one)| **other != session && !one.held.is_full() && !reads(**other))
            .map(|(_, one)| one.failure_of(parent))
            .peekable();
        others.peek().is_some()
            && others.all(|failure| failure.is_some_and(|kind| kind != FailureKind::Slow))
    }

    /// Stops using this host as a parent or reader for the task.
    pub(super) fn exclude(&mut self, id: &TaskId, session: SessionId) {
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        task.exclude_copies(session);
        self.revoke(id, session);
        self.queue_all(id);
    }

    /// Leases missing pieces, and removes the task once it is unused.
    pub(super) fn maintain_task(&mut self, id: &TaskId) {
        self.assign_leases(id);
        let now = self.now;
        if self.tasks.get(id).is_some_and(|task| {
            task.participants.is_empty()
                && task.leases.is_empty()
                && !task.sourcing.has_cached_no_source(now)
        }) {
            self.forget_task(id);
        }
    }

    /// Maintains every task that has a timer which may have expired.
    pub(super) fn maintain_tasks(&mut self) {
        let is_settled = |task: &ScheduledTask| {
            task.is_all_held() && task.leases.is_empty() && !task.participants.is_empty()
        };
        let tasks = self.tasks.iter();
        let waiting: Vec<_> = tasks
            .filter(|(_, task)| !is_settled(task))
            .map(|(id, _)| *id)
            .collect();
        for id in waiting {
            self.resend_no_source(&id);
            self.maintain_task(&id);
        }
    }

    pub(super) fn no_source(&mut self, session: SessionId, id: &TaskId, reason: ReturnReason) {
        self.send(session, SchedulerMessage::NoSource { task: *id, reason });
    }

    /// Whether a live, usable host holds the whole content.
    pub(super) fn has_holder(&self, id: &TaskId) -> bool {
        let Some(task) = self.tasks.get(id) else {
            return false;
        };
        self.inventory
            .holders(id)
            .iter()
            .any(|holder| !task.excluded.contains(&holder) && !self.is_unusable(id, holder))
    }

    /// Whether the host is banned or has failed all participants. Reconnecting does not reset this.
    pub(super) fn is_unusable(&self, id: &TaskId, session: SessionId) -> bool {
        let host = self.hosts.get(session).map(|node| node.number);
        self.is_banned(session)
            || host.is_none_or(|host| self.failed_all_children(id, session, host))
    }

    pub(super) fn is_seed(&self, session: SessionId) -> bool {
        self.hosts
            .get(session)
            .is_some_and(|node| node.host.role == Role::Seed)
    }
}

// Settles disputes about a content's size: the digest does not reveal it, and nodes may lie.

/// Conflicting sizes tracked per task.
const MAX_SIZE_DISPUTES: usize = 4;
/// The hosts that claim each conflicting size.
type ConflictingSizes = BTreeMap<u64, BTreeSet<HostNumber>>;

impl ScheduledTask {
    /// How many uninvited participants stand behind the task's size.
    fn size_supporters(&self) -> usize {
        let participants = self.participants.values();
        participants.filter(|one| !one.invited).count()
    }
}

impl SchedulerState {
    /// The first node to join sets the size. Nodes that claim another size are refused until they
    /// outnumber those that back the current one; then the task starts over.
    fn agrees_on_size(&mut self, session: SessionId, join: &Join) -> bool {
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
