//! Schedules parent evaluation in bounded batches, so that no event waits for a large swarm.
//!
//! ```text
//! child joins or reports a parent ---------------------> evaluated at once
//! loses a parent, or starves when a source appears ----> urgent queue: some after every event
//! starves (no parent has a piece that it lacks) -------> round over starving children
//! was given a parent to make a link mutual ------------> round that only notifies
//! anything else ---------------------------------------> continuous round over all children
//! ```
//!
//! Rounds advance with every event. Without events, the driver sends `Turn` until the urgent work is done, so no child
//! depends on other nodes' traffic.
//!
//! A child gets only changes, and at most twice a second; a new child more often.

use std::collections::VecDeque;
use std::ops::Bound;
use std::time::Duration;

use darner_proto::id::TaskId;

use super::numbers::HostNumber;
use super::parents::most_children;
use super::tasks::{Participant, ScheduledTask};
use super::{SchedulerState, SessionId, mix};

/// The minimum interval between two `Parents` messages to a child.
pub(super) const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum interval for a new child, because much changes while a swarm forms.
pub(super) const EARLY_UPDATE_INTERVAL: Duration = Duration::from_millis(50);
/// A child is new for this many evaluations; for twice as many while it has no pieces.
pub(super) const EARLY_EVALUATIONS: u32 = 4;
/// A child with fewer parents is offered more as they come.
pub(super) const ENOUGH_PARENTS: usize = 4;
/// Every child's parents are re-evaluated at least this often: they may have become slow, or better ones may have
/// joined.
const REVIEW: Duration = Duration::from_secs(4);
/// Urgent evaluations after each event: a quarter of a millisecond's work.
const URGENT_PER_EVENT: usize = 16;
/// The batch size after an ordinary event.
const BATCH: EvaluationBatch = EvaluationBatch {
    looks: 64,
    evaluated: 4,
    notified: 6,
};
/// The batch size after a tick.
const TICK_BATCH: EvaluationBatch = EvaluationBatch {
    looks: 1000,
    evaluated: 40,
    notified: 60,
};
/// At most 3 of 4 evaluations go to starving children, so that the other children still get a turn.
const STARVING_QUARTERS: usize = 3;
/// The minimum interval between batches, which limits evaluations to ten thousand a second.
const PAUSE: Duration = Duration::from_micros(400);
/// The minimum interval between the starts of two rounds.
const ROUND: Duration = EARLY_UPDATE_INTERVAL;

/// Each of a content's first few holders triggers an urgent evaluation of starving children.
const FEW_HOLDERS: usize = 4;

/// A participant of a task.
type TaskChild = (TaskId, SessionId);

/// The limits of one batch.
#[derive(Debug, Clone, Copy)]
struct EvaluationBatch {
    looks: usize,
    evaluated: usize,
    /// Children notified of a parent added for a mutual link. That costs a fifth of an evaluation.
    notified: usize,
}

/// The urgent queue and the position of each round.
#[derive(Debug, Default)]
pub(super) struct EvaluationSchedule {
    urgent: VecDeque<TaskChild>,
    starving: EvaluationRound,
    offered: EvaluationRound,
    all: EvaluationRound,
    next_batch: Duration,
}

/// A walk over all children.
#[derive(Debug, Default)]
struct EvaluationRound {
    /// The child visited last; `None` between rounds.
    cursor: Option<TaskChild>,
    /// When the next one may begin.
    next: Duration,
}

/// Which children a round serves.
#[derive(Debug, Clone, Copy)]
enum EvaluationRoundKind {
    Starving,
    Offered,
    All,
}

impl EvaluationSchedule {
    /// Whether urgent work remains: queued children, or an unfinished round over starving or offered ones.
    pub(super) fn is_behind(&self) -> bool {
        let rounds = [&self.starving, &self.offered];
        !self.urgent.is_empty() || rounds.iter().any(|round| round.cursor.is_some())
    }

    fn round(&mut self, round_kind: EvaluationRoundKind) -> &mut EvaluationRound {
        match round_kind {
            EvaluationRoundKind::Starving => &mut self.starving,
            EvaluationRoundKind::Offered => &mut self.offered,
            EvaluationRoundKind::All => &mut self.all,
        }
    }
}

impl SchedulerState {
    /// A node has pieces of the task. Queues as many starving children as it has room for. If it is complete, also
    /// marks all other children for re-evaluation.
    pub(super) fn source_appeared(&mut self, id: &TaskId, session: SessionId) {
        let Some(task) = self.tasks.get(id) else {
            return;
        };
        let Some(node) = self.hosts.get(session) else {
            return;
        };
        let complete = self.inventory.holds(session, id);
        let reading = self.is_reading(id, session);
        let part = task.participants.get(&session);
        if !complete && !reading && part.is_none_or(|one| one.held.is_empty()) {
            return;
        }
        // In a large swarm one more holder changes little, and the rounds reach starving children anyway.
        let few = reading || (complete && self.inventory.count(id) <= FEW_HOLDERS);
        let children = node.children_in(task.number);
        let room = most_children(node.host.upload_slots).saturating_sub(children);
        let places = task.order.len();
        let first = usize::try_from(mix(session.0, 0) % (places as u64 + 1)).unwrap_or(0);
        let order = task.order[first..].iter().chain(&task.order[..first]);
        let starving: Vec<_> = order
            .copied()
            .filter(|child| *child != session)
            .filter(|child| {
                task.participants.get(child).is_some_and(|me| {
                    !me.held.is_full()
                        && (me.parents().is_empty() || (few && self.starves(id, task, me)))
                })
            })
            .take(room as usize)
            .collect();
        for child in starving {
            self.queue_urgent(id, child);
        }
        if complete {
            self.mark_due(id);
        }
    }

    /// Marks all children of the task for re-evaluation in the next round.
    pub(super) fn mark_due(&mut self, id: &TaskId) {
        if let Some(task) = self.tasks.get_mut(id) {
            task.news = task.news.wrapping_add(1);
        }
    }

    /// Whether none of its parents has anything for it.
    pub(super) fn starves(&self, id: &TaskId, task: &ScheduledTask, me: &Participant) -> bool {
        let holders = self.inventory.holders(id);
        self.parents_of(me).all(|parent| {
            !holders.contains(parent)
                && task
                    .participants
                    .get(&parent)
                    .is_none_or(|one| one.held.len_beyond(&me.held) == 0)
        })
    }

    /// Queues the child for urgent evaluation.
    pub(super) fn queue_urgent(&mut self, id: &TaskId, child: SessionId) {
        let task = self.tasks.get_mut(id);
        if let Some(me) = task.and_then(|task| task.participants.get_mut(&child))
            && !me.queued
        {
            me.queued = true;
            self.turns.urgent.push_back((*id, child));
        }
    }

    /// Removes a parent from all its children, and queues them for urgent evaluation.
    pub(super) fn parent_lost(&mut self, id: &TaskId, parent: HostNumber) {
        let Some(task) = self.tasks.get(id) else {
            return;
        };
        let children = task.participants.iter();
        let children: Vec<_> = children
            .filter(|(_, me)| me.parents().contains(&parent))
            .map(|(child, _)| *child)
            .collect();
        for child in children {
            self.part(id, child, parent);
            self.queue_urgent(id, child);
        }
    }

    /// Works off part of the urgent queue and of the rounds. Runs after every event.
    pub(super) fn run_evaluations(&mut self, is_tick: bool) {
        for _ in 0..URGENT_PER_EVENT {
            let Some((id, child)) = self.turns.urgent.pop_front() else {
                break;
            };
            let task = self.tasks.get_mut(&id);
            if let Some(me) = task.and_then(|task| task.participants.get_mut(&child))
                && std::mem::take(&mut me.queued)
            {
                self.refresh(&id, child);
            }
        }
        if is_tick {
            self.advance_rounds(TICK_BATCH);
        } else if self.now >= self.turns.next_batch {
            self.turns.next_batch = self.now + PAUSE;
            self.advance_rounds(BATCH);
        }
    }

    /// Advances all rounds by one batch, and starts those that are due.
    fn advance_rounds(&mut self, batch: EvaluationBatch) {
        let few = EvaluationBatch {
            evaluated: batch.evaluated * STARVING_QUARTERS / 4,
            ..batch
        };
        let evaluated = self.advance_round(EvaluationRoundKind::Starving, few);
        let notified = EvaluationBatch {
            evaluated: batch.notified,
            ..batch
        };
        self.advance_round(EvaluationRoundKind::Offered, notified);
        let rest = EvaluationBatch {
            evaluated: batch.evaluated - evaluated,
            ..batch
        };
        self.advance_round(EvaluationRoundKind::All, rest);
    }

    /// Advances one round. Returns how many children it served.
    fn advance_round(&mut self, round_kind: EvaluationRoundKind, batch: EvaluationBatch) -> usize {
        let now = self.now;
        let round = self.turns.round(round_kind);
        if round.cursor.is_none() {
            if now < round.next {
                return 0;
            }
            round.next = now + ROUND;
        }
        let start = round.cursor.take();
        let (due, cursor) = self.look(round_kind, batch, start);
        self.turns.round(round_kind).cursor = cursor;
        for (id, child) in &due {
            let me = self.tasks.get(id);
            let me = me.and_then(|task| Some((task, task.participants.get(child)?)));
            let Some((task, me)) = me else { continue };
            let notify_only = match round_kind {
                EvaluationRoundKind::Starving => false,
                EvaluationRoundKind::Offered => true,
                EvaluationRoundKind::All => me.offered && !self.needs_evaluation(id, task, me),
            };
            if notify_only {
                self.send_parents(id, *child);
            } else {
                self.refresh(id, *child);
            }
        }
        due.len()
    }

    /// Scans a batch of children after `start`. Returns those that are due, and the cursor if the round is not over.
    fn look(
        &self,
        round_kind: EvaluationRoundKind,
        batch: EvaluationBatch,
        start: Option<TaskChild>,
    ) -> (Vec<TaskChild>, Option<TaskChild>) {
        let mut due = Vec::new();
        let mut looks = batch.looks;
        let mut cursor = start;
        let first = match &start {
            Some((id, _)) => Bound::Included(*id),
            None => Bound::Unbounded,
        };
        for (id, task) in self.tasks.range((first, Bound::Unbounded)) {
            // An empty task uses up scan budget too.
            looks = looks.saturating_sub(1);
            let after = match &start {
                Some((last, child)) if last == id => Bound::Excluded(*child),
                _ => Bound::Unbounded,
            };
            for (child, me) in task.participants.range((after, Bound::Unbounded)) {
                if looks == 0 || due.len() >= batch.evaluated {
                    return (due, cursor);
                }
                looks -= 1;
                cursor = Some((*id, *child));
                if self.is_due(round_kind, id, task, me) {
                    due.push((*id, *child));
                }
            }
            cursor = Some((*id, SessionId(u64::MAX)));
            if looks == 0 {
                return (due, cursor);
            }
        }
        (due, None)
    }

    fn is_due(
        &self,
        round_kind: EvaluationRoundKind,
        id: &TaskId,
        task: &ScheduledTask,
        me: &Participant,
    ) -> bool {
        self.now >= me.not_before()
            && !me.held.is_full()
            && match round_kind {
                EvaluationRoundKind::Starving => self.starves(id, task, me),
                // A child without pieces is notified of a new parent at once.
                EvaluationRoundKind::Offered if me.held.is_empty() => me.offered,
                // Leave time for the round over all children: in a small swarm it comes first, and also re-evaluates
                // them.
                EvaluationRoundKind::Offered => me.offered && self.now >= me.not_before() + ROUND,
                EvaluationRoundKind::All => me.offered || self.needs_evaluation(id, task, me),
            }
    }

    fn needs_evaluation(&self, id: &TaskId, task: &ScheduledTask, me: &Participant) -> bool {
        me.seen != task.news
            || me.parents().len() < ENOUGH_PARENTS
            || (me.parents().len() + 1 < task.participants.len() && self.is_poor(me))
            || self.now >= me.not_before() + REVIEW
            || self.starves(id, task, me)
    }
}
