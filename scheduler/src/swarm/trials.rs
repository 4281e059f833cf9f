//! Replaces a slow reader, on evidence.
//!
//! When a node complains that its client waits, and a reader will take long, one more node gets a
//! lease for the reader's last pieces. If this *challenger* reads them several times as fast, it
//! takes over the reader's lease. On a shared link both are equally slow, and the reader stays. A
//! reader has one challenger at a time, so in an outage one more node retries for all.
//!
//! A single piece cannot be split, nor can content that upstream sends only whole. The challenger
//! then reads a little of what the reader reads too. So does a window, which has no room for the
//! last pieces.
//!
//! Each trial that reads bytes twice makes the next one rarer. Without ranges the winner must begin
//! at the first byte, so a reader that has read much gets six more seconds to recover.

mod pace;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use darner_proto::geometry::Geometry;
use darner_proto::id::TaskId;
use darner_proto::name::RegistryName;
use darner_proto::piece_set::PieceSet;
use darner_proto::position::DownloadPosition;
use darner_proto::timeouts;

use super::leases::GrantedLease;
use super::tasks::ScheduledTask;
use super::{SchedulerState, SessionId};
pub(super) use pace::ReaderPace;

/// A challenger must be this much faster. Connections that share a full link differ by less.
const ADVANTAGE: f64 = 3.0;
/// A reader that finishes within this time is not challenged.
const WORTH_A_TRIAL: Duration = Duration::from_secs(7);
/// The same for a reader of a single piece, since the challenger would read it again.
const WORTH_A_DUPLICATE: Duration = Duration::from_secs(30);
/// A trial has the bytes that the reader gets in this time, so that the challenger's latency hardly
/// counts.
const TRIAL_LENGTH: Duration = Duration::from_secs(8);
const MAX_TRIAL_BYTES: u64 = 64 << 20;
/// A window challenges only a reader that is so slow that this many pieces make a trial.
const MAX_PIECES_IN_WINDOW: u32 = 2;
/// After this time a challenger is judged by the bytes that it has. A slow one would hold up all
/// other trials of the task.
const MAX_TRIAL_LENGTH: Duration = Duration::from_secs(30);
/// Behind a full queue, a connection can stand still for this long after a lost packet.
const STANDSTILL: Duration = Duration::from_secs(6);
/// Without ranges, a trial has at most 1/N of the content. The bytes in flight of each cancelled
/// response come on top.
const DUPLICATED_SHARE: u64 = 16;
/// The time between two trials of a reader that gets bytes, and of one that gets none. The first
/// doubles with each trial that has read bytes twice.
const PAUSE: Duration = Duration::from_secs(30);
const MAX_DOUBLINGS: u32 = 4;
const PAUSE_IF_SILENT: Duration = Duration::from_secs(1);
/// Nodes repeat a complaint with each report.
const COMPLAINT_LIFETIME: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Trials {
    running: BTreeMap<TaskId, Trial>,
    /// By reader.
    past: BTreeMap<SessionId, PastTrials>,
}

#[derive(Debug, Default)]
struct PastTrials {
    ended_at: Duration,
    /// Challengers that are not worth another trial. It selects the next one.
    failures: usize,
    duplicates: u32,
}

#[derive(Debug)]
struct Trial {
    reader: SessionId,
    challenger: SessionId,
    registry: Option<RegistryName>,
    plan: TrialPlan,
    began_at: Duration,
    /// The bytes of each since then.
    reader_bytes: u64,
    challenger_bytes: u64,
    /// When the challenger last reported bytes, up to the last of the trial.
    byte_at: Duration,
    /// When the challenger last reported at all.
    reported_at: Duration,
}

#[derive(Debug, Clone)]
struct TrialPlan {
    pieces: PieceSet,
    bytes: u64,
    /// Whether the pieces are taken from the reader's lease.
    is_split: bool,
    /// The bytes of the content for each that the reader has yet to read. Without ranges, the
    /// challenger must read them all.
    whole_over_rest: f64,
    /// The bytes that the reader had before the trial. Without ranges, a winner reads them again.
    read_before: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Faster,
    /// The challenger finishes its pieces.
    Level,
    /// The reader gets the pieces back.
    NoBetter,
}

impl Trials {
    pub(super) fn count_bytes(&mut self, now: Duration, id: &TaskId, node: SessionId, bytes: u64) {
        let Some(trial) = self.running.get_mut(id).filter(|_| bytes > 0) else {
            return;
        };
        if node == trial.reader {
            trial.reader_bytes = trial.reader_bytes.saturating_add(bytes);
        } else if node == trial.challenger && !trial.is_finished() {
            trial.challenger_bytes = trial.challenger_bytes.saturating_add(bytes);
            trial.byte_at = now;
            if now >= trial.began_at + MAX_TRIAL_LENGTH {
                trial.plan.bytes = trial.plan.bytes.min(trial.challenger_bytes);
            }
        }
    }

    pub(super) fn is_challenger(&self, id: &TaskId, node: SessionId) -> bool {
        self.running
            .get(id)
            .is_some_and(|trial| trial.challenger == node)
    }

    pub(super) fn forget(&mut self, node: SessionId) {
        self.past.remove(&node);
    }

    fn may_challenge(&self, now: Duration, lease: &GrantedLease) -> bool {
        let pause = |past: &PastTrials| {
            if lease.pace.is_silent(now) {
                PAUSE_IF_SILENT
            } else {
                PAUSE * (1 << past.duplicates.min(MAX_DOUBLINGS))
            }
        };
        let past = self.past.get(&lease.holder);
        past.is_none_or(|past| now >= past.ended_at + pause(past))
            && self
                .running
                .values()
                .all(|trial| trial.reader != lease.holder)
    }
}

impl Trial {
    fn is_finished(&self) -> bool {
        self.challenger_bytes >= self.plan.bytes
    }

    /// Whether a new reader would read more again than the trial has. The reader then gets time to
    /// recover from a lost packet.
    fn is_change_costly(&self, task: &ScheduledTask) -> bool {
        task.ranged == Some(false) && self.plan.read_before > self.plan.bytes
    }

    /// The bytes that the reader's are compared with. While a verdict is put off, they grow at the
    /// challenger's rate.
    fn bytes_to_match(&self, now: Duration) -> f64 {
        let seconds_until = |end: Duration| end.saturating_sub(self.began_at).as_secs_f64();
        let due = self.byte_at + timeouts::TRIAL_VERDICT;
        let until = if self.is_finished() {
            now.max(due)
        } else {
            due
        };
        self.plan.bytes as f64 * seconds_until(until) / seconds_until(due)
    }

    /// `None` while it is open.
    fn verdict(&self, now: Duration, task: &ScheduledTask) -> Option<Verdict> {
        let lease_of = |node| task.leases.iter().find(|lease| lease.holder == node);
        let is_excused = lease_of(self.reader).is_some_and(|lease| lease.pace.is_excused(now));
        let (of_reader, of_challenger) = (self.reader_bytes as f64, self.challenger_bytes as f64);
        let advantage = match task.ranged {
            Some(false) => ADVANTAGE * self.plan.whole_over_rest,
            _ => ADVANTAGE,
        };
        if is_excused || of_reader * advantage > self.bytes_to_match(now) {
            // Before its first byte, the challenger may yet find that upstream ignores ranges.
            let keeps_up =
                self.plan.is_split && of_challenger > 0.0 && of_challenger * ADVANTAGE >= of_reader;
            if keeps_up {
                return Some(Verdict::Level);
            }
            // The reader would read again what the challenger has got since its last report.
            let awaits_report =
                self.plan.is_split && lease_of(self.challenger).is_some() && self.reported_at < now;
            (!awaits_report).then_some(Verdict::NoBetter)
        } else if self.is_finished() {
            let wait = if self.is_change_costly(task) {
                STANDSTILL
            } else {
                // After a pause of the registry both get bytes at once, and the reader's report may
                // come second.
                timeouts::TRIAL_VERDICT
            };
            (now >= self.byte_at + wait).then_some(Verdict::Faster)
        } else {
            let has_failed = lease_of(self.challenger).is_none()
                || now >= self.byte_at + timeouts::SILENT_CHALLENGER;
            has_failed.then_some(Verdict::NoBetter)
        }
    }
}

impl TrialPlan {
    /// `None` if the reader finishes soon, or its rate is no evidence.
    fn new(now: Duration, task: &ScheduledTask, lease: &GrantedLease) -> Option<Self> {
        let (rate, geometry) = (lease.pace.rate(now)?, Geometry::of(task.size));
        let length = |run: &Range<u32>| {
            let bytes = geometry.bytes_of_run(run.start, run.end - run.start);
            bytes.end - bytes.start
        };
        let runs = lease.missing.runs();
        let missing: u64 = runs.iter().map(length).sum();
        let run = runs.into_iter().max_by_key(ExactSizeIterator::len)?;
        let (is_single, is_whole) = (run.len() == 1, task.ranged == Some(false));
        let worth = if is_single {
            WORTH_A_DUPLICATE
        } else {
            WORTH_A_TRIAL
        };
        if missing as f64 <= rate * worth.as_secs_f64() {
            return None;
        }
        let limit = if is_whole {
            task.size / DUPLICATED_SHARE
        } else {
            u64::MAX
        };
        let wanted = ((rate * TRIAL_LENGTH.as_secs_f64()) as u64)
            .min(limit)
            .min(MAX_TRIAL_BYTES);
        // The last piece of the content may be too short for a measurement.
        let count = (wanted.max(1).div_ceil(geometry.piece_length()) as u32)
            + u32::from(length(&(run.end - 1..run.end)) < geometry.piece_length() / 2);
        let tail = run.end - count.min((run.end - run.start) / 2).max(1)..run.end;
        let mut pieces = PieceSet::empty(geometry.pieces());
        pieces.insert_range(tail.clone());
        Some(Self {
            pieces,
            bytes: length(&tail),
            is_split: !is_single && !is_whole,
            whole_over_rest: task.size as f64 / missing as f64,
            read_before: task.size.saturating_sub(missing),
        })
    }

    /// The same trial with the next pieces of a window. `None` if they are not the reader's, or too
    /// many would be read twice.
    fn within(
        &self,
        task: &ScheduledTask,
        reader: SessionId,
        window: DownloadPosition,
    ) -> Option<Self> {
        let lease = task.leases.iter().find(|lease| lease.holder == reader)?;
        let (first, count) = (window.first_missing, self.pieces.len());
        if count > MAX_PIECES_IN_WINDOW
            || !lease.missing.contains(first)
            || first + count > window.end
        {
            return None;
        }
        let mut pieces = PieceSet::empty(task.pieces());
        pieces.insert_range(first..first + count);
        let bytes = Geometry::of(task.size).bytes_of_run(first, count);
        Some(Self {
            pieces,
            bytes: bytes.end - bytes.start,
            is_split: false,
            ..*self
        })
    }
}

fn registry_of(task: &ScheduledTask) -> Option<&RegistryName> {
    Some(&task.repositories.first()?.registry)
}

impl SchedulerState {
    /// A client waits for the task. Begins a trial if a reader is slow.
    pub(super) fn complained(&mut self, id: &TaskId) {
        let now = self.now;
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        // One complaint for each report of a reader is enough, however many nodes wait.
        let is_due = task.complaint_at.is_none_or(|at| now >= at + super::TICK);
        if !is_due {
            return;
        }
        task.complaint_at = Some(now);
        if self.trials.running.contains_key(id) {
            return;
        }
        let mut leases = task
            .leases
            .iter()
            .filter(|lease| !lease.is_orphaned() && self.trials.may_challenge(now, lease));
        let Some((reader, plan)) =
            leases.find_map(|lease| Some((lease.holder, TrialPlan::new(now, task, lease)?)))
        else {
            return;
        };
        let registry = registry_of(task).cloned();
        let Some((challenger, plan)) = self.next_challenger(id, reader, plan) else {
            return;
        };
        if plan.is_split {
            self.change_lease(id, reader, |pieces| pieces.subtract(&plan.pieces));
        }
        self.grant_for_trial(id, challenger, plan.pieces.clone(), Some(plan.bytes));
        let trial = Trial {
            reader,
            challenger,
            registry,
            plan,
            began_at: now,
            reader_bytes: 0,
            challenger_bytes: 0,
            byte_at: now,
            reported_at: now,
        };
        self.trials.running.insert(*id, trial);
    }

    /// Mirrors and seeds take turns, since either kind may have no way to upstream. A mirror comes
    /// first: its client waits.
    fn next_challenger(
        &self,
        id: &TaskId,
        reader: SessionId,
        plan: TrialPlan,
    ) -> Option<(SessionId, TrialPlan)> {
        let task = self.tasks.get(id)?;
        let plan_for = |node| match task.windows.get(node) {
            Some(window) => plan.within(task, reader, window),
            None => Some(plan.clone()),
        };
        let failures = self
            .trials
            .past
            .get(&reader)
            .map_or(0, |past| past.failures);
        let (seeds, mirrors): (Vec<_>, Vec<_>) = self
            .candidates(id)
            .into_iter()
            .filter(|node| plan_for(*node).is_some())
            .partition(|node| self.is_seed(*node));
        let kinds: Vec<_> = [mirrors, seeds]
            .into_iter()
            .filter(|kind| !kind.is_empty())
            .collect();
        let kind = kinds.get(failures.checked_rem(kinds.len())?)?;
        let challenger = *kind.get(failures / kinds.len() % kind.len())?;
        Some((challenger, plan_for(challenger)?))
    }

    /// Judges the task's trial if `node` is its challenger, whose report has just been counted.
    pub(super) fn judge_after_report(&mut self, id: &TaskId, node: SessionId) {
        let trial = self.trials.running.get_mut(id);
        if let Some(trial) = trial.filter(|trial| trial.challenger == node) {
            trial.reported_at = self.now;
            self.judge_trial(id);
        }
    }

    pub(super) fn tick_trials(&mut self) {
        for id in self.trials.running.keys().copied().collect::<Vec<_>>() {
            self.judge_trial(&id);
        }
    }

    /// Ends the task's trial if it has a verdict.
    pub(super) fn judge_trial(&mut self, id: &TaskId) {
        let now = self.now;
        let Some(task) = self.tasks.get(id) else {
            self.trials.running.remove(id);
            return;
        };
        let trial = self.trials.running.get_mut(id);
        // A reader that has requested the whole content has not found out that upstream ignores
        // ranges.
        if let Some(trial) = trial.filter(|one| one.plan.is_split && task.ranged == Some(false)) {
            trial.plan.is_split = false;
            let piece = Geometry::of(task.size).piece_length();
            let limit = piece.max(task.size / DUPLICATED_SHARE);
            trial.plan.bytes = trial.plan.bytes.min(limit);
            let (reader, pieces) = (trial.reader, trial.plan.pieces.clone());
            return self.change_lease(id, reader, |leased| leased.union(&pieces));
        }
        let trial = self.trials.running.get(id);
        let verdict = trial.and_then(|trial| trial.verdict(now, task));
        // This challenger has stopped reading, and its lease would expire before the verdict.
        if let Some(trial) = trial.filter(|one| one.is_finished() && one.is_change_costly(task)) {
            self.revoke(id, trial.challenger);
        }
        let Some((verdict, trial)) =
            verdict.and_then(|verdict| Some((verdict, self.trials.running.remove(id)?)))
        else {
            return;
        };
        if verdict == Verdict::Faster {
            self.replace_reader(id, &trial);
        } else if self.hosts.get(trial.reader).is_some() {
            let is_seed = self.is_seed(trial.challenger);
            let past = self.trials.past.entry(trial.reader).or_default();
            past.ended_at = now;
            let is_duplicate = !trial.plan.is_split && trial.challenger_bytes > 0;
            past.duplicates = past.duplicates.saturating_add(is_duplicate.into());
            // Seeds often share their route, so one that only keeps up says nothing about the
            // mirrors.
            past.failures += usize::from(verdict == Verdict::NoBetter || is_seed);
        }
        if verdict == Verdict::NoBetter {
            self.revoke(id, trial.challenger);
            let mut unread = trial.plan.pieces;
            if let Some(task) = self.tasks.get(id) {
                unread.intersect(&task.unread());
            }
            if !unread.is_empty() {
                self.change_lease(id, trial.reader, |pieces| pieces.union(&unread));
            }
        }
        self.maintain_task(id);
    }

    /// The challenger has won. The reader also loses its other leases at that registry that are as
    /// slow, if clients wait for them.
    fn replace_reader(&mut self, id: &TaskId, trial: &Trial) {
        let now = self.now;
        self.trials.forget(trial.reader);
        // The next piece may be slow for every node, and each change of the reader wastes a part of
        // it.
        if self.hosts.get(trial.challenger).is_some() {
            self.trials
                .past
                .entry(trial.challenger)
                .or_default()
                .ended_at = now;
        }
        self.move_lease(id, trial.reader, trial.challenger);
        let Some(reader) = self.hosts.get(trial.reader) else {
            return;
        };
        if let Some(registry) = &trial.registry {
            self.failing_readers
                .lost_trial(now, &reader.host.id, registry);
        }
        let winning_rate =
            trial.plan.bytes as f64 / now.saturating_sub(trial.began_at).as_secs_f64();
        let is_slow = |task: &ScheduledTask| {
            let mut leases = task
                .leases
                .iter()
                .filter(|lease| lease.holder == trial.reader);
            registry_of(task) == trial.registry.as_ref()
                && task.ranged != Some(false)
                && task
                    .complaint_at
                    .is_some_and(|at| now < at + COMPLAINT_LIFETIME)
                && leases.any(|lease| {
                    lease
                        .pace
                        .rate(now)
                        .is_some_and(|rate| rate * ADVANTAGE < winning_rate)
                })
        };
        let others = reader
            .leases
            .iter()
            .filter(|other| self.tasks.get(other).is_some_and(is_slow));
        for other in others.copied().collect::<Vec<_>>() {
            let candidates = self.candidates(&other);
            let winner = candidates.iter().find(|node| **node == trial.challenger);
            if let Some(next) = winner.or(candidates.iter().find(|node| !self.is_seed(**node))) {
                self.move_lease(&other, trial.reader, *next);
            }
        }
    }

    /// Leases to `next` all that is unread once the leases of both have ended.
    fn move_lease(&mut self, id: &TaskId, reader: SessionId, next: SessionId) {
        if !self.is_participant(next, id) && !self.is_seed(next) {
            return;
        }
        self.revoke(id, reader);
        self.revoke(id, next);
        let unread = self.tasks.get(id).map(|task| task.unread_for(next));
        if let Some(unread) = unread.filter(|unread| !unread.is_empty() && !self.has_holder(id)) {
            self.grant(id, next, unread);
        }
    }
}
