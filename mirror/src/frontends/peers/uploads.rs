//! Decides which child is sent which piece, and when. [`Uploads::apply`] is a pure state machine:
//! it takes children's requests and finished uploads, and returns actions. The driver in the pieces
//! listener waits and sends.
//!
//! ```text
//! asked --(none of the pieces is held)-------------> NotHeld
//!   |-----(the queue is full)----------------------> Busy
//!   |-----(immediate, and no slot is free)---------> Busy
//!   v
//! queued --(a slot and a piece for it)--> sending --(Sent, Gone)--> over
//!   |-----(a wanted piece is free now, or the wait was long)--> Busy: the child retries
//!   +-----(Gone)--> over
//! ```
//!
//! Three rules bring a swarm close to the limit of its links:
//!
//! - The piece is chosen when a slot becomes free, not when it is requested.
//! - The queue is short and first come, first served. A long queue holds requests that other
//!   parents could serve; refusing all requests without a queue leaves the uplink idle in between.
//!   Requests that no client waits for, such as preheating, yield to the others.
//! - A *source*, where pieces enter the swarm, sends each piece once before it sends any twice: see
//!   [`spread`]. If the source's uplink is the bottleneck, each second copy delays the whole swarm.
//!
//! Other nodes do not prefer the rarest piece. That gains 0.02 times the limit where upstream is
//! the bottleneck, and starves children that lack common pieces (1,000 simulated nodes, starts over
//! 3 s: p99 1.34).

mod event;
mod pace;
mod spread;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use darner_proto::id::TaskId;
use darner_proto::peer::Wait;

pub use event::{Holding, UploadAction, UploadChildId, UploadEvent, Withheld};
use pace::UploadPace;
use spread::{ChosenRun, PieceSpread, RoundRobin};

/// Requests that may wait in addition to one for each slot, if all of them are served in good time.
/// Slots and these together are as many as a child has in progress in all, so there is room for
/// every request when all children have as many. With less room, chance decides which child is
/// served; with more, the queue holds requests that other parents could serve. On slow links the
/// limit is [`LEAST_WAITING`].
const WAITING_BESIDE_SLOTS: usize = 28;
/// The queue's minimum length, so that a free slot always finds a request, however slow the link.
const LEAST_WAITING: usize = 8;
/// The longest expected wait for which a request is queued: half of the time after which a child tries
/// another parent.
const MAX_EXPECTED_WAIT: Duration = Duration::from_millis(500);
/// Queued requests of one child for one content: the second is ready when the first is served.
const WAITING_PER_CHILD: usize = 2;
/// A request that has waited this long is answered "busy", well before the child's own timeout.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// A background request that has waited this long is treated like the others, and a source serves a request
/// after this time even if it has sent the piece before, see [`WAITED_TURNS`].
const WAITED: Duration = Duration::from_secs(1);
/// On slow links, a source sends a piece again only to a request that has waited for this many turns: twice
/// the length of the queue. All requests wait long there, and serving them in turn would send everything
/// twice before each piece was sent once.
const WAITED_TURNS: u32 = 24;
/// The delay before a child repeats a request for a new piece, of which it is told over another connection
/// at the same moment. It retries earlier if it has heard of the piece.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// During this time, no other child is told to request the same piece.
const CALLED: Duration = Duration::from_millis(100);
/// With fewer uploads than this in progress, the uplink may be idle. Then a source also sends
/// pieces that it has sent before, and pieces reserved for another child: an idle uplink costs the
/// swarm more than a second copy. With three seeds and one node, a source that sends nothing twice
/// while new pieces arrive takes a seventh longer; with one seed it gains nothing.
const KEEP_SENDING: usize = 2;
/// Additional slots for pieces that a source has not sent yet. Children receive slowly while they
/// receive from several parents, and the source's uplink is the bottleneck of the swarm. Other
/// uploads lose nothing by it.
const FRESH_SLOTS: usize = 4;
/// Pieces of one request that are considered.
const MAX_WANTED: usize = 64;
/// Contents whose [`PieceSpread`] is kept; the least recently used is dropped first.
const MAX_TASKS: usize = 256;

#[derive(Debug)]
pub struct Uploads {
    /// The configured limit on parallel uploads.
    most: usize,
    pace: UploadPace,
    tasks: BTreeMap<TaskId, PieceSpread>,
    order: RoundRobin,
    waiting: VecDeque<QueuedRequest>,
    sending: BTreeMap<u64, RunningUpload>,
}

#[derive(Debug)]
struct QueuedRequest {
    request: u64,
    child: UploadChildId,
    /// Whether a client waits for it at the child.
    awaited: bool,
    task: TaskId,
    want: Vec<u32>,
    asked_at: Duration,
    /// Whether any wanted piece had not been sent yet when it was requested.
    first: bool,
}

#[derive(Debug)]
struct RunningUpload {
    child: UploadChildId,
    kind: RunKind,
    bytes: u64,
    begun_at: Duration,
}

impl Uploads {
    /// At most `slots` runs are sent at the same time.
    pub fn new(slots: u32) -> Self {
        Self {
            most: slots.max(1) as usize,
            pace: UploadPace::new(slots.max(1)),
            tasks: BTreeMap::new(),
            order: RoundRobin::default(),
            waiting: VecDeque::new(),
            sending: BTreeMap::new(),
        }
    }

    /// Processes an event. `now` never decreases.
    pub fn apply(&mut self, now: Duration, event: UploadEvent<'_>) -> Vec<UploadAction> {
        let mut out = Vec::new();
        match event {
            UploadEvent::Watched { child, holding } => self.spread(now, &holding).watched(child),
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
                wait,
                holding,
                want,
            } => self.asked(now, (request, child, wait), &holding, want, &mut out),
            UploadEvent::Sent { request } => self.over(now, request, true),
            UploadEvent::Gone { request } => self.over(now, request, false),
            UploadEvent::Tick => self.tick(now, &mut out),
        }
        self.serve(now, &mut out);
        self.call(now, &mut out);
        out
    }

    /// When [`UploadEvent::Tick`] is due if nothing else happens.
    pub fn next(&self) -> Option<Duration> {
        // The first request times out first; a reservation may end before that.
        let first = self.waiting.front()?.asked_at + QUEUE_TIMEOUT;
        if self.tasks.values().all(PieceSpread::is_open_to_all) {
            return Some(first);
        }
        let due = self.waiting.iter().map(|one| self.due(one));
        Some(due.fold(first, Duration::min))
    }

    /// The pieces that `child` must not be told of yet, because another child is getting them and
    /// will pass them on; `None` if there are none.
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

    fn asked(
        &mut self,
        now: Duration,
        (request, child, wait): (u64, UploadChildId, Wait),
        holding: &Holding<'_>,
        want: &[Range<u32>],
        out: &mut Vec<UploadAction>,
    ) {
        let spread = self.spread(now, holding);
        let wanted = want.iter().cloned().flatten().take(MAX_WANTED);
        let want: Vec<_> = wanted.filter(|index| spread.holds(*index)).collect();
        let first = want.iter().any(|index| spread.is_fresh(*index));
        if want.is_empty() {
            out.push(UploadAction::NotHeld { request });
            return;
        }
        let awaited = wait != Wait::Background;
        let same = |one: &&QueuedRequest| one.child == child && one.task == holding.task;
        let of_child = self.waiting.iter().filter(same).count();
        let places = self.places();
        // An immediate request can use a free slot however long the queue is, but no other request
        // is dropped for it.
        let stays = wait == Wait::Queued;
        let full = self.waiting.len() >= places && !(stays && self.make_place(out));
        if of_child >= WAITING_PER_CHILD || full {
            let again = self.pace.turn();
            out.push(UploadAction::Busy { request, again });
            return;
        }
        self.waiting.push_back(QueuedRequest {
            request,
            child,
            awaited,
            task: holding.task,
            want,
            asked_at: now,
            first,
        });
        if wait == Wait::Immediate {
            self.serve(now, out);
            self.turn_away(request, out);
        }
    }

    /// Refuses a request that was not served immediately.
    fn turn_away(&mut self, request: u64, out: &mut Vec<UploadAction>) {
        let before = self.waiting.len();
        self.waiting.retain(|one| one.request != request);
        if self.waiting.len() < before {
            let again = self.pace.turn();
            out.push(UploadAction::Busy { request, again });
        }
    }

    /// Drops the latest background request.
    fn make_place(&mut self, out: &mut Vec<UploadAction>) -> bool {
        let last = self.waiting.iter().rposition(|one| !one.awaited);
        let Some(gone) = last.and_then(|at| self.waiting.remove(at)) else {
            return false;
        };
        let (request, again) = (gone.request, self.pace.turn());
        out.push(UploadAction::Busy { request, again });
        true
    }

    /// The length of the queue.
    fn places(&self) -> usize {
        let served = MAX_EXPECTED_WAIT.as_micros() / self.pace.turn().as_micros().max(1);
        let served = usize::try_from(served).unwrap_or(WAITING_BESIDE_SLOTS);
        let beside = served.clamp(LEAST_WAITING, WAITING_BESIDE_SLOTS);
        self.pace.slots() as usize + beside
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

    fn over(&mut self, now: Duration, request: u64, sent: bool) {
        match self.sending.remove(&request) {
            Some(run) if sent => {
                let took = now.saturating_sub(run.begun_at);
                let waits = !self.waiting.is_empty();
                self.pace.sent(now, run.bytes, took, waits);
            }
            Some(_) => {}
            None => self.waiting.retain(|one| one.request != request),
        }
    }

    fn tick(&mut self, now: Duration, out: &mut Vec<UploadAction>) {
        let due: Vec<_> = self
            .waiting
            .iter()
            .filter(|one| now >= self.due(one))
            .map(|one| (one.request, now >= one.asked_at + QUEUE_TIMEOUT))
            .collect();
        for (request, long) in due {
            self.waiting.retain(|one| one.request != request);
            let again = if long {
                self.pace.turn()
            } else {
                Duration::ZERO
            };
            out.push(UploadAction::Busy { request, again });
        }
    }

    /// When a waiting request gets an answer in any case.
    fn due(&self, one: &QueuedRequest) -> Duration {
        let timeout = one.asked_at + QUEUE_TIMEOUT;
        match self.tasks.get(&one.task) {
            Some(spread) => spread
                .frees_at(one.child, &one.want, one.asked_at)
                .map_or(timeout, |frees| frees.min(timeout)),
            // Contents with queued requests are never dropped.
            None => one.asked_at,
        }
    }

    /// Starts uploads while there are slots and suitable requests.
    fn serve(&mut self, now: Duration, out: &mut Vec<UploadAction>) {
        while let Some((at, kind, choice)) = self.next_to_serve(now) {
            let Some(one) = self.waiting.remove(at) else {
                return;
            };
            let Some(spread) = self.tasks.get_mut(&one.task) else {
                return;
            };
            let pieces = choice.pieces;
            let reaction = spread.begun(now, one.child, pieces.clone(), self.pace.relay());
            if let Some(reaction) = reaction {
                self.pace.reacted(reaction);
            }
            self.sending.insert(
                one.request,
                RunningUpload {
                    child: one.child,
                    kind,
                    bytes: spread.bytes(&pieces),
                    begun_at: now,
                },
            );
            out.push(UploadAction::Send {
                request: one.request,
                pieces,
            });
        }
    }

    /// If a slot is free and this source holds an unsent piece that is newer than every queued
    /// request for it, tells one child that may have the piece to send a new request.
    fn call(&mut self, now: Duration, out: &mut Vec<UploadAction>) {
        let free = self.free_slots(RunKind::Fresh);
        if free == 0 {
            return;
        }
        if self.waiting.is_empty() {
            return;
        }
        self.tasks.values_mut().for_each(|spread| spread.look(now));
        let mut called = 0;
        let (tasks, until) = (&mut self.tasks, now + CALLED);
        self.waiting.retain(|one| {
            let spread = tasks.get_mut(&one.task).filter(|_| called < free);
            // A request made when there were unsent pieces, none of which it wanted: the child has
            // them from other nodes.
            let since = (!one.first).then_some(one.asked_at);
            let asked = (one.child, &one.want[..], since);
            let calls = spread.is_some_and(|spread| spread.call(now, asked, until));
            if calls {
                called += 1;
                let (request, again) = (one.request, RETRY_DELAY);
                out.push(UploadAction::Busy { request, again });
            }
            !calls
        });
    }

    /// How long a child waits at a source for a piece that was sent before.
    fn long(&self) -> Duration {
        WAITED.max(self.pace.turn() * WAITED_TURNS)
    }

    /// How many more runs of this kind may start.
    fn free_slots(&self, kind: RunKind) -> usize {
        let slots = self.pace.slots() as usize;
        let all = self.sending.len();
        let free = match kind {
            RunKind::Any => {
                let fresh = self
                    .sending
                    .values()
                    .filter(|run| run.kind == RunKind::Fresh);
                slots.saturating_sub(all - fresh.count())
            }
            RunKind::Fresh => (slots + FRESH_SLOTS).saturating_sub(all),
            RunKind::Again => KEEP_SENDING.saturating_sub(all),
        };
        free.min(self.most.saturating_sub(all))
    }

    /// First come, first served; but background requests come last, and a source prefers pieces
    /// that it has not sent yet.
    fn next_to_serve(&self, now: Duration) -> Option<NextUpload> {
        let idle = self.sending.len() < KEEP_SENDING;
        let open = self.first_of(now, false);
        open.or_else(|| idle.then(|| self.first_of(now, true)).flatten())
    }

    /// `shut` includes pieces that are reserved for another child.
    fn first_of(&self, now: Duration, shut: bool) -> Option<NextUpload> {
        let per_child = (self.pace.slots() / 2).max(2) as usize;
        let has_slot =
            [RunKind::Any, RunKind::Fresh, RunKind::Again].map(|kind| self.free_slots(kind) > 0);
        let has_slot = |kind: RunKind| has_slot[kind as usize];
        if !has_slot(RunKind::Any) && !has_slot(RunKind::Fresh) {
            return None;
        }
        let mut best: Option<((bool, u32), NextUpload)> = None;
        for (at, one) in self.waiting.iter().enumerate() {
            let Some(spread) = self.tasks.get(&one.task) else {
                continue;
            };
            if !spread.is_source() && !has_slot(RunKind::Any) {
                continue;
            }
            let of_child = self.sending.values().filter(|run| run.child == one.child);
            if of_child.count() >= per_child {
                continue;
            }
            let run = self.pace.run(spread.piece_length());
            let asked_at = if shut { Duration::MAX } else { one.asked_at };
            let Some(choice) = spread.choose(one.child, &one.want, asked_at, run) else {
                continue;
            };
            let waited = now.saturating_sub(one.asked_at);
            let kind = match RunKind::of(spread, choice.sent) {
                RunKind::Again if waited >= self.long() => RunKind::Any,
                kind => kind,
            };
            if !has_slot(kind) {
                continue;
            }
            let sent = if kind == RunKind::Again {
                choice.sent
            } else {
                0
            };
            let rank = (!one.awaited && waited < WAITED, sent);
            if best.as_ref().is_none_or(|(least, ..)| rank < *least) {
                best = Some((rank, (at, kind, choice)));
            }
            if rank == (false, 0) {
                break;
            }
        }
        best.map(|(_, best)| best)
    }
}

/// The request's position in the queue, and what to send.
type NextUpload = (usize, RunKind, ChosenRun);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RunKind {
    /// Other nodes have it, all of the content was sent once, or the child has waited for long.
    Any,
    /// A source sends it for the first time.
    Fresh,
    /// A source has sent it before, and has or expects unsent pieces.
    Again,
}

impl RunKind {
    /// The kind of a run that was sent `sent` times.
    fn of(spread: &PieceSpread, sent: u32) -> Self {
        match sent {
            0 if spread.is_source() => Self::Fresh,
            _ if spread.is_entering() => Self::Again,
            _ => Self::Any,
        }
    }
}

#[cfg(test)]
mod schedules;
#[cfg(test)]
mod tests;
