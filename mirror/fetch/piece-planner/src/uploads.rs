//! Decides which child is sent which piece, and when. Pure: [`Uploads::apply`]
//! takes children's requests and finished uploads, and returns actions. The driver in the pieces
//! listener waits and sends.
//!
//! ```text
//! asked --(none of the pieces is held)-------------> NotHeld
//!   |-----(the queue is full)----------------------> Busy
//!   |-----(immediate, and no slot is free)---------> Busy
//!   v
//! queued --(a slot and a piece for it)--> sending --(Sent, Gone)--> over
//!   |-----(a reservation has ended, or the wait was long)--> Busy: the child retries
//!   +-----(Gone)--> over
//! ```
//!
//! Three rules bring a swarm close to the limit of its links:
//!
//! - The piece is chosen when a slot becomes free, not when it is requested.
//! - The queue is short and first come, first served. A long queue holds requests that other
//!   parents could serve; refusing all requests without a queue leaves the uplink idle in between.
//!   Urgent requests come before all others, and those that no client waits for after them: see
//!   [`background`].
//! - A *source*, where pieces enter the swarm, sends each piece once before it sends any twice: see
//!   [`spread`]. If the source's uplink is the bottleneck, each second copy delays the whole swarm.
//!
//! A child with a *window* can fetch only some pieces ahead, so it needs short delays more than a
//! busy uplink. No piece is reserved for or against it, the pieces that were sent least often go
//! first, and few such uploads share the uplink at a time.
//!
//! For other children, only sources prefer the rarest piece. That would gain 0.02 times the limit
//! where upstream is the bottleneck, and starve children that lack common pieces (1,000 simulated
//! nodes, starts over 3 s: p99 1.34).

mod background;
mod batches;
mod event;
mod pace;
mod spread;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use darner_proto::id::TaskId;
use darner_proto::peer::Priority;

use crate::SMALL_CONTENT;
use background::BackgroundShare;
pub use event::{Holding, UploadAction, UploadChildId, UploadEvent, Withheld};
use pace::UploadPace;
use spread::{ChosenRun, PieceSpread, RoundRobin};

/// Requests that may wait in addition to one for each slot. Slots and these together are as many as
/// a child has in progress in all. With less room, chance decides which child is served; with more,
/// the queue holds requests that other parents could serve.
const EXTRA_QUEUE_LENGTH: usize = 24;
/// Queued requests of one child for one content: the second is ready when the first is served.
const WAITING_PER_CHILD: usize = 2;
/// A request that has waited this long is answered "busy", well before the child's own timeout.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// A background request that has waited this long is treated like the others, and a source serves a
/// request after this time even if it has sent the piece before, see [`MAX_DEFERRAL_TURNS`].
const MAX_DEFERRAL: Duration = Duration::from_secs(1);
/// On slow links, a source sends a piece again only to a request that has waited for this many
/// turns: twice the length of the queue. All requests wait long there, and serving them in turn
/// would send everything twice before each piece was sent once.
const MAX_DEFERRAL_TURNS: u32 = 24;
/// With fewer uploads than this in progress, the uplink may be idle. Then a source also sends
/// pieces that it has sent before, and pieces reserved for another child: an idle uplink costs the
/// swarm more than a second copy. With three seeds and one node, a source that sends nothing twice
/// while new pieces arrive takes a seventh longer; with one seed it gains nothing.
const MIN_ACTIVE_UPLOADS: usize = 2;
/// An upload to a window delays the next ones only this long, so that slow and stalled children
/// hold up no others.
const WINDOW_TURN: Duration = Duration::from_millis(200);
/// Pieces of one request that are considered.
const MAX_WANTED: usize = 64;
/// Contents whose [`PieceSpread`] is kept; the least recently used is dropped first.
const MAX_TASKS: usize = 256;

#[derive(Debug)]
pub struct Uploads {
    pace: UploadPace,
    tasks: BTreeMap<TaskId, PieceSpread>,
    order: RoundRobin,
    background: BackgroundShare,
    waiting: VecDeque<QueuedRequest>,
    sending: BTreeMap<u64, RunningUpload>,
    /// See [`Uploads::end_of_window_turn`].
    windows_wait_until: Option<Duration>,
}

/// The position of a request in the queue; the least is served first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct UploadRank {
    priority: Priority,
    /// Background work on large content. Prefetched layers are small, and hardly take bandwidth.
    is_bulk: bool,
}

impl UploadRank {
    const AWAITED: Self = Self {
        priority: Priority::Awaited,
        is_bulk: false,
    };

    fn of(priority: Priority, holding: &Holding<'_>) -> Self {
        let is_bulk = !priority.is_awaited() && holding.geometry.size() > SMALL_CONTENT;
        Self { priority, is_bulk }
    }

    fn is_urgent(self) -> bool {
        self.priority == Priority::Urgent
    }
}

#[derive(Debug)]
struct QueuedRequest {
    request: u64,
    child: UploadChildId,
    rank: UploadRank,
    is_window: bool,
    task: TaskId,
    want: Vec<u32>,
    requested_at: Duration,
}

#[derive(Debug)]
struct RunningUpload {
    child: UploadChildId,
    rank: UploadRank,
    is_window: bool,
    bytes: u64,
    started_at: Duration,
}

impl Uploads {
    /// At most `slots` runs are sent at the same time.
    pub fn new(slots: u32) -> Self {
        Self {
            pace: UploadPace::new(slots.max(1)),
            tasks: BTreeMap::new(),
            order: RoundRobin::default(),
            background: BackgroundShare::default(),
            waiting: VecDeque::new(),
            sending: BTreeMap::new(),
            windows_wait_until: None,
        }
    }

    /// Processes an event. `now` never decreases.
    pub fn apply(&mut self, now: Duration, event: UploadEvent<'_>) -> Vec<UploadAction> {
        let mut out = Vec::new();
        match event {
            UploadEvent::Watched {
                child,
                is_window,
                holding,
            } => self.spread(now, &holding).watched(child, is_window),
            UploadEvent::Has(holding) => {
                self.spread(now, &holding);
            }
            UploadEvent::Unwatched { child, task } => {
                if let Some(spread) = self.tasks.get_mut(&task) {
                    spread.unwatched(child);
                }
            }
            UploadEvent::Asked {
                request,
                child,
                priority,
                is_window,
                holding,
                want,
            } => {
                let spread = self.spread(now, &holding);
                let wanted = want.iter().cloned().flatten().take(MAX_WANTED);
                let request = QueuedRequest {
                    request,
                    child,
                    rank: UploadRank::of(priority, &holding),
                    is_window,
                    task: holding.task,
                    want: wanted.filter(|index| spread.holds(*index)).collect(),
                    requested_at: now,
                };
                out.extend(self.enqueue(request));
            }
            UploadEvent::Sent { request } => self.upload_ended(now, request, true),
            UploadEvent::Gone { request } => self.upload_ended(now, request, false),
            UploadEvent::Tick => self.tick(now, &mut out),
        }
        self.serve(now, &mut out);
        self.windows_wait_until = self.end_of_window_turn(now);
        self.background.passed(now);
        out
    }

    /// When [`UploadEvent::Tick`] is due if nothing else happens.
    pub fn next(&self) -> Option<Duration> {
        // The first request times out first; a reservation may end before that.
        let first = self.waiting.front()?.requested_at + QUEUE_TIMEOUT;
        let is_background = |one: &QueuedRequest| one.rank.is_bulk;
        let first = match self.background.next() {
            Some(next) if self.waiting.iter().any(is_background) => first.min(next),
            _ => first,
        };
        let first = match self.windows_wait_until {
            Some(until) if self.waiting.iter().any(|one| one.is_window) => first.min(until),
            _ => first,
        };
        if self.tasks.values().all(PieceSpread::has_no_reservations) {
            return Some(first);
        }
        let due = self.waiting.iter().map(|one| self.due(one));
        Some(due.fold(first, Duration::min))
    }

    /// The pieces that `child` must not be offered yet: another child is getting them and will pass
    /// them on, or their batch is incomplete. `None` if there are none.
    pub fn withheld(&self, now: Duration, task: &TaskId, child: UploadChildId) -> Option<Withheld> {
        self.tasks.get(task)?.withheld(now, child)
    }

    /// The number of children that follow a content.
    pub fn children(&self, task: &TaskId) -> u32 {
        self.tasks.get(task).map_or(0, PieceSpread::children)
    }

    pub fn sending(&self) -> usize {
        self.sending.len()
    }

    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The number of parallel uploads, adapted to measurements.
    pub fn slots(&self) -> u32 {
        self.pace.slots()
    }

    /// Returns the refusal of `new`, or of the request that has made room for it.
    fn enqueue(&mut self, new: QueuedRequest) -> Option<UploadAction> {
        if new.want.is_empty() {
            return Some(UploadAction::NotHeld {
                request: new.request,
            });
        }
        let is_same = |one: &&QueuedRequest| {
            one.child == new.child
                && one.task == new.task
                && one.rank.is_urgent() == new.rank.is_urgent()
        };
        let refused = if self.waiting.iter().filter(is_same).count() >= WAITING_PER_CHILD {
            new
        } else if self.waiting.len() < self.queue_capacity() {
            self.waiting.push_back(new);
            return None;
        } else if let Some(dropped) = self.drop_request_after(new.rank) {
            self.waiting.push_back(new);
            dropped
        } else {
            new
        };
        Some(UploadAction::Busy {
            request: refused.request,
            again: self.pace.expected_wait(),
        })
    }

    /// Drops the request that would be served last, if its rank comes after `rank`, which a client
    /// must wait for.
    fn drop_request_after(&mut self, rank: UploadRank) -> Option<QueuedRequest> {
        let later = self
            .waiting
            .iter()
            .enumerate()
            .filter(|(_, one)| rank.priority.is_awaited() && one.rank > rank);
        let (at, _) = later.max_by_key(|(_, one)| one.rank)?;
        self.waiting.remove(at)
    }

    fn queue_capacity(&self) -> usize {
        self.pace.slots() as usize + EXTRA_QUEUE_LENGTH
    }

    /// The spread of a content, updated to what is held now.
    fn spread(&mut self, now: Duration, holding: &Holding<'_>) -> &mut PieceSpread {
        if !self.tasks.contains_key(&holding.task) && self.tasks.len() >= MAX_TASKS {
            // There are fewer queued requests than contents.
            let waits = |task: &TaskId| self.waiting.iter().any(|one| one.task == *task);
            let idle = self.tasks.iter().filter(|(task, _)| !waits(task));
            let idlest = idle.min_by_key(|(_, spread)| spread.used_at());
            if let Some(idlest) = idlest.map(|(task, _)| *task) {
                self.tasks.remove(&idlest);
            }
        }
        let exclusive = self.pace.exclusive();
        let spread = self
            .tasks
            .entry(holding.task)
            .or_insert_with(|| PieceSpread::new(holding.geometry, holding.held.clone()));
        spread.update(now, holding, exclusive, &mut self.order);
        spread
    }

    fn upload_ended(&mut self, now: Duration, request: u64, sent: bool) {
        let Some(run) = self.sending.remove(&request) else {
            return self.waiting.retain(|one| one.request != request);
        };
        let took = now.saturating_sub(run.started_at);
        self.background.ended(now, run.rank, took);
        if sent {
            let waits = !self.waiting.is_empty();
            self.pace.sent(now, run.bytes, took, waits);
        }
    }

    fn tick(&mut self, now: Duration, out: &mut Vec<UploadAction>) {
        let due: Vec<_> = self
            .waiting
            .iter()
            .filter(|one| now >= self.due(one))
            .map(|one| (one.request, now >= one.requested_at + QUEUE_TIMEOUT))
            .collect();
        for (request, long) in due {
            self.waiting.retain(|one| one.request != request);
            let again = if long {
                self.pace.expected_wait()
            } else {
                Duration::ZERO
            };
            out.push(UploadAction::Busy { request, again });
        }
    }

    /// When a waiting request gets an answer in any case.
    fn due(&self, one: &QueuedRequest) -> Duration {
        let timeout = one.requested_at + QUEUE_TIMEOUT;
        match self.tasks.get(&one.task) {
            Some(_) if one.is_window => timeout,
            Some(spread) => spread
                .frees_at(one.child, &one.want, one.requested_at)
                .map_or(timeout, |frees| frees.min(timeout)),
            // Contents with queued requests are never dropped.
            None => one.requested_at,
        }
    }

    /// Starts uploads while there are slots and suitable requests.
    fn serve(&mut self, now: Duration, out: &mut Vec<UploadAction>) {
        while let Some((at, choice)) = self.next_to_serve(now) {
            let Some(one) = self.waiting.remove(at) else {
                return;
            };
            let Some(spread) = self.tasks.get_mut(&one.task) else {
                return;
            };
            let pieces = choice.pieces;
            let reaction = spread.started(now, one.child, pieces.clone(), self.pace.hop_time());
            if let Some(reaction) = reaction {
                self.pace.reacted(reaction);
            }
            self.background.started(one.rank);
            self.sending.insert(
                one.request,
                RunningUpload {
                    child: one.child,
                    rank: one.rank,
                    is_window: one.is_window,
                    bytes: spread.bytes(&pieces),
                    started_at: now,
                },
            );
            out.push(UploadAction::Send {
                request: one.request,
                pieces,
            });
        }
    }

    /// How long a child waits at a source for a piece that was sent before.
    fn longest_deferral(&self) -> Duration {
        MAX_DEFERRAL.max(self.pace.expected_wait() * MAX_DEFERRAL_TURNS)
    }

    /// The queue position of the request to serve next, and what to send.
    fn next_to_serve(&self, now: Duration) -> Option<(usize, ChosenRun)> {
        if self.sending.len() >= self.pace.slots() as usize {
            return None;
        }
        let unreserved = self.best_request(now, false);
        unreserved.or_else(|| self.is_idle().then(|| self.best_request(now, true))?)
    }

    fn serves_only(&self, child: UploadChildId) -> bool {
        self.waiting.iter().all(|one| one.child == child)
            && self.sending.values().all(|run| run.child == child)
    }

    /// When a further upload to a window can start, unless one ends before; `None` if it can start
    /// now.
    fn end_of_window_turn(&self, now: Duration) -> Option<Duration> {
        let to_windows = self.sending.values().filter(|run| run.is_window);
        let ends = to_windows
            .map(|run| run.started_at + WINDOW_TURN)
            .filter(|end| *end > now);
        (ends.clone().count() >= self.pace.window_slots() as usize).then(|| ends.min())?
    }

    fn is_idle(&self) -> bool {
        self.sending.len() < MIN_ACTIVE_UPLOADS
    }

    /// First come, first served within a rank. A source sends a second copy only while its uplink
    /// is idle, or if the copy is urgent or for a window.
    fn best_request(&self, now: Duration, ignore_reservations: bool) -> Option<(usize, ChosenRun)> {
        // A child that reads slowly must not occupy all slots.
        let per_child = (self.pace.slots() / 2).max(2) as usize;
        let has_urgent = self.waiting.iter().any(|one| one.rank.is_urgent());
        let has_windows = self.waiting.iter().any(|one| one.is_window);
        let windows_wait = has_windows && self.end_of_window_turn(now).is_some();
        let mut best: Option<((UploadRank, u32), usize, ChosenRun)> = None;
        for (at, one) in self.waiting.iter().enumerate() {
            let Some(spread) = self.tasks.get(&one.task) else {
                continue;
            };
            if one.rank.is_bulk && !self.background.may_start(now) {
                continue;
            }
            let of_child = self.sending.values().filter(|run| run.child == one.child);
            if of_child.count() >= per_child {
                continue;
            }
            let is_only_child = self.serves_only(one.child);
            if one.is_window && windows_wait && !is_only_child {
                continue;
            }
            let is_lone = spread.is_complete() && one.rank.priority.is_awaited() && is_only_child;
            let run = self.pace.run(spread.piece_length(), is_lone);
            let requested_at = if ignore_reservations || one.is_window {
                Duration::MAX
            } else {
                one.requested_at
            };
            let Some(choice) = spread.choose(one.child, &one.want, requested_at, run) else {
                continue;
            };
            let waited = now.saturating_sub(one.requested_at);
            // A window stands still if the first copy has gone to a node with a slow uplink.
            let defers_copies = !one.rank.is_urgent()
                && !one.is_window
                && spread.has_unsent_pieces()
                && waited < self.longest_deferral();
            let copies = if defers_copies { choice.sent } else { 0 };
            if copies > 0 && !self.is_idle() {
                continue;
            }
            let order = if waited < MAX_DEFERRAL {
                (one.rank, if one.is_window { choice.sent } else { copies })
            } else {
                (one.rank.min(UploadRank::AWAITED), copies)
            };
            if best.as_ref().is_none_or(|(least, ..)| order < *least) {
                best = Some((order, at, choice));
            }
            if order == (UploadRank::AWAITED, 0) && !has_urgent {
                break;
            }
        }
        best.map(|(_, at, choice)| (at, choice))
    }
}

#[cfg(test)]
mod random_schedules;
#[cfg(test)]
mod tests;
