//! Finds sources for pieces that *windows* have dropped. A window is a participant that stores no
//! copy, and offers only its latest pieces.
//!
//! On fast links a window moves many times its length between two reports. So the scheduler cannot
//! tell which nodes keep up with each other. It leases the pieces ahead of all windows as usual,
//! and acts on earlier ones only when a node reports that it is *stuck*:
//!
//! | the node's next piece | the node gets |
//! |---|---|
//! | is neither offered nor leased | a lease from there up to the next piece that is |
//! | is leased to a window with a slow client | the rest of that lease |
//! | is offered or leased beyond its neighbours | that *supplier* as a further parent |
//!
//! Such a lease grows as the windows ahead drop more. Nodes that fall behind together thus share
//! one more copy, and a reader that catches up stops reading. No piece is leased twice at a time.

use std::collections::BTreeMap;

use darner_proto::id::TaskId;
use darner_proto::piece_set::PieceSet;
use darner_proto::position::DownloadPosition;
use darner_proto::scheduler::Progress;

use super::overlay::NEIGHBOURS;
use super::tasks::ScheduledTask;
use super::{SchedulerState, SessionId, mix};

/// The holders, and the participants, among which a supplier is searched.
const SUPPLIERS_CONSIDERED: usize = 256;

#[derive(Debug, Default)]
pub(super) struct TaskWindows {
    positions: BTreeMap<SessionId, DownloadPosition>,
    /// No window has dropped this piece or a later one.
    first_kept_by_all: u32,
    /// By the node that was stuck.
    suppliers: BTreeMap<SessionId, SessionId>,
}

impl TaskWindows {
    pub(super) fn get(&self, node: SessionId) -> Option<DownloadPosition> {
        self.positions.get(&node).copied()
    }

    pub(super) fn first_kept(&self, node: SessionId) -> u32 {
        self.get(node).map_or(0, |window| window.first_kept)
    }

    pub(super) fn first_kept_by_all(&self) -> u32 {
        self.first_kept_by_all
    }

    pub(super) fn set(&mut self, node: SessionId, position: DownloadPosition) {
        let first_kept = position.first_kept.max(self.first_kept(node));
        self.first_kept_by_all = self.first_kept_by_all.max(first_kept);
        self.positions.insert(
            node,
            DownloadPosition {
                first_kept,
                ..position
            },
        );
    }

    pub(super) fn remove(&mut self, node: SessionId) {
        self.suppliers.remove(&node);
        if self
            .positions
            .remove(&node)
            .is_some_and(|window| window.first_kept == self.first_kept_by_all.max(1))
        {
            self.first_kept_by_all = self
                .positions
                .values()
                .map(|window| window.first_kept)
                .max()
                .unwrap_or(0);
        }
    }
}

impl ScheduledTask {
    /// The parents of `child` beside its neighbours. A window that reads upstream also follows the
    /// nodes that it supplies, to learn which pieces they still need.
    pub(super) fn further_parents(&self, child: SessionId) -> Vec<SessionId> {
        let suppliers = &self.windows.suppliers;
        let mut parents = Vec::from_iter(suppliers.get(&child).copied());
        if self.windows.get(child).is_some()
            && self.leases.iter().any(|lease| lease.holder == child)
        {
            let supplied = suppliers.iter().filter(|(_, supplier)| **supplier == child);
            parents.extend(supplied.map(|(node, _)| *node).take(NEIGHBOURS));
        }
        parents
    }

    /// The unread pieces that `reader` can fetch without delaying a node ahead of it.
    pub(super) fn unread_for(&self, reader: SessionId) -> PieceSet {
        let mut unread = self.unread();
        let Some(participant) = self.participants.get(&reader) else {
            return unread;
        };
        unread.subtract(&participant.held);
        if self.windows.get(reader).is_some() {
            let mut own = participant.held.clone();
            own.union(&unread);
            for lease in self.leases.iter().filter(|lease| lease.holder == reader) {
                own.union(&lease.missing);
            }
            unread.remove_range(own.end_of_run(0)..u32::MAX);
        }
        unread
    }

    fn reader_of(&self, piece: u32) -> Option<SessionId> {
        Some(
            self.leases
                .iter()
                .find(|lease| lease.missing.contains(piece))?
                .holder,
        )
    }

    fn has_slow_client(&self, node: SessionId) -> bool {
        self.windows
            .get(node)
            .is_some_and(|window| window.has_slow_client)
    }
}

impl SchedulerState {
    /// Acts on the report of a participant, after its pieces have been counted.
    pub(super) fn supply_dropped_pieces(
        &mut self,
        id: &TaskId,
        node: SessionId,
        progress: &Progress,
    ) -> Option<()> {
        let task = self
            .tasks
            .get(id)
            .filter(|task| !task.windows.positions.is_empty())?;
        let held = &task.participants.get(&node)?.held;
        let stuck_at = progress
            .stuck_at
            .filter(|piece| *piece < held.pieces() && !held.contains(*piece));
        if let Some(piece) = stuck_at {
            self.relieve_slow_reader(id, node, piece);
        }
        let task = self.tasks.get(id)?;
        if self.is_reading(id, node) {
            let unread = task.unread_for(node);
            if !unread.is_empty() {
                self.change_lease(id, node, |leased| leased.union(&unread));
            }
        } else if task.unread().contains(stuck_at?) {
            self.lease_to_stuck_node(id, node);
        }
        self.link_supplier(id, node, stuck_at?)
    }

    fn relieve_slow_reader(&mut self, id: &TaskId, node: SessionId, piece: u32) -> Option<()> {
        let task = self
            .tasks
            .get(id)
            .filter(|task| !task.has_slow_client(node))?;
        let reader = task
            .reader_of(piece)
            .filter(|reader| task.has_slow_client(*reader))?;
        if !self.is_reading(id, node) && !self.candidates(id).contains(&node) {
            return None;
        }
        if task.windows.get(reader)?.first_missing >= piece {
            self.revoke(id, reader);
        } else {
            self.change_lease(id, reader, |leased| leased.remove_range(piece..u32::MAX));
            self.lease_done(id, reader);
        }
        Some(())
    }

    /// Prefers a supplier that will not drop the piece. The choice is stable, and differs from node
    /// to node.
    fn link_supplier(&mut self, id: &TaskId, node: SessionId, piece: u32) -> Option<()> {
        let task = self.tasks.get(id).filter(|task| !task.overlay.is_small())?;
        if piece >= task.windows.first_kept_by_all && !self.has_holder(id) {
            return None;
        }
        let (child, salt) = (self.hosts.get(node)?, mix(node.0, 0));
        let (before, after) = task.order.split_at(salt as usize % task.order.len().max(1));
        let offers = |other: &SessionId| {
            task.windows.first_kept(*other) <= piece
                && task
                    .participants
                    .get(other)
                    .is_some_and(|it| it.held.contains(piece))
        };
        let readers = task.leases.iter().map(|lease| &lease.holder);
        let participants = readers
            .chain(after)
            .chain(before)
            .take(SUPPLIERS_CONSIDERED)
            .copied()
            .filter(offers);
        let holders = self
            .inventory
            .holders(id)
            .sample(salt, SUPPLIERS_CONSIDERED);
        let failures = task.participants.get(&node)?;
        let supplier = holders
            .chain(task.reader_of(piece))
            .chain(participants)
            .filter(|other| {
                *other != node && !task.excluded.contains(other) && !self.is_banned(*other)
            })
            .filter_map(|other| self.hosts.get(other))
            .filter(|other| failures.failure_of(other.number).is_none())
            .max_by_key(|other| {
                let session = other.session();
                (
                    task.windows.first_kept(session) == 0,
                    task.reader_of(piece) == Some(session),
                    child.overlay_node.nearness(&other.overlay_node),
                    mix(salt, session.0),
                )
            })?
            .session();
        if self
            .tasks
            .get_mut(id)?
            .windows
            .suppliers
            .insert(node, supplier)
            != Some(supplier)
        {
            self.queue(id, node);
            self.queue(id, supplier);
        }
        Some(())
    }
}
