//! The asynchronous half of [`Uploads`]: requests wait here until that decides about them.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use darner_mirror_piece_planner::uploads::{
    Holding, UploadAction, UploadChildId, UploadEvent, Uploads,
};
use darner_proto::id::TaskId;
use darner_proto::peer::Priority;
use darner_proto::piece_set::PieceSet;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// The timer runs at least this often.
const LONGEST_SLEEP: Duration = Duration::from_secs(60);

/// Queues children's requests until there is an upload slot. Clones share the queue.
#[derive(Debug, Clone)]
pub struct UploadQueue {
    inner: Arc<UploadQueueInner>,
}

#[derive(Debug)]
struct UploadQueueInner {
    started_at: Instant,
    state: Mutex<QueueState>,
    /// Signals that the timer is due sooner than it was set to.
    changed: Arc<Notify>,
}

impl Drop for UploadQueueInner {
    /// Wakes the timer so that it ends.
    fn drop(&mut self) {
        self.changed.notify_one();
    }
}

#[derive(Debug)]
struct QueueState {
    uploads: Uploads,
    decisions: HashMap<u64, oneshot::Sender<QueueDecision>>,
    last_request: u64,
    /// When the timer is set to run.
    timer_due_at: Duration,
}

#[derive(Debug)]
enum QueueDecision {
    Send(Range<u32>),
    Busy(Duration),
    NotHeld,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NotSent {
    /// Retry after this time.
    Busy(Duration),
    /// This node has none of the wanted pieces.
    NotHeld,
}

/// The permission to send one run of pieces; released when dropped.
#[derive(Debug)]
pub(crate) struct UploadSlot {
    upload_queue: UploadQueue,
    request: u64,
    pieces: Range<u32>,
    left: AtomicU64,
}

/// A child that follows a content until this is dropped.
#[derive(Debug)]
pub(crate) struct ContentFollower {
    upload_queue: UploadQueue,
    child: UploadChildId,
    task: TaskId,
}

impl UploadQueue {
    /// A queue for at most `slots` uploads at a time.
    pub fn open(slots: u32, shutdown: &ProcessShutdown) -> Self {
        let upload_queue = Self {
            inner: Arc::new(UploadQueueInner {
                started_at: Instant::now(),
                state: Mutex::new(QueueState {
                    uploads: Uploads::new(slots),
                    decisions: HashMap::new(),
                    last_request: 0,
                    timer_due_at: Duration::ZERO,
                }),
                changed: Arc::default(),
            }),
        };
        let ticking = tick(
            Arc::downgrade(&upload_queue.inner),
            upload_queue.inner.changed.clone(),
        );
        shutdown.spawn(ticking);
        upload_queue
    }

    /// Waits for a slot and one of the pieces in `want`.
    pub(crate) async fn ask(
        &self,
        child: UploadChildId,
        priority: Priority,
        is_window: bool,
        holding: Holding<'_>,
        want: &[Range<u32>],
    ) -> Result<UploadSlot, NotSent> {
        let bytes_of = |run: &Range<u32>| {
            let bytes = holding
                .geometry
                .bytes_of_run(run.start, run.end - run.start);
            bytes.end - bytes.start
        };
        let (decision, answered) = oneshot::channel();
        let mut slot = {
            let mut state = self.state();
            state.last_request += 1;
            let request = state.last_request;
            state.decisions.insert(request, decision);
            // From here on, dropping the slot cancels the request.
            UploadSlot {
                upload_queue: self.clone(),
                request,
                pieces: 0..0,
                left: AtomicU64::new(u64::MAX),
            }
        };
        self.apply(UploadEvent::Asked {
            request: slot.request,
            child,
            priority,
            is_window,
            holding,
            want,
        });
        match answered.await {
            Ok(QueueDecision::Send(pieces)) => {
                slot.left = AtomicU64::new(bytes_of(&pieces));
                slot.pieces = pieces;
                Ok(slot)
            }
            Ok(QueueDecision::Busy(again)) => Err(NotSent::Busy(again)),
            Ok(QueueDecision::NotHeld) => Err(NotSent::NotHeld),
            Err(_) => Err(NotSent::Busy(Duration::ZERO)),
        }
    }

    /// Registers that `child` follows a content.
    pub(crate) fn watch(
        &self,
        child: UploadChildId,
        is_window: bool,
        holding: Holding<'_>,
    ) -> ContentFollower {
        self.apply(UploadEvent::Watched {
            child,
            is_window,
            holding,
        });
        ContentFollower {
            upload_queue: self.clone(),
            child,
            task: holding.task,
        }
    }

    fn apply(&self, event: UploadEvent<'_>) {
        let mut state = self.state();
        state.apply(self.now(), event);
        // Most requests are decided immediately, and need no timer.
        let next = state.uploads.next();
        if next.is_some_and(|next| next < state.timer_due_at) {
            self.inner.changed.notify_one();
        }
    }

    fn now(&self) -> Duration {
        self.inner.started_at.elapsed()
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.inner.state.lock()
    }
}

/// Runs the timer while the queue exists.
async fn tick(upload_queue: Weak<UploadQueueInner>, changed: Arc<Notify>) {
    while let Some(inner) = upload_queue.upgrade() {
        let upload_queue = UploadQueue { inner };
        let sleep = upload_queue.state().sleep(upload_queue.now());
        let (weak, notified) = (Arc::downgrade(&upload_queue.inner), changed.notified());
        drop(upload_queue);
        tokio::select! {
            () = tokio::time::sleep(sleep) => {
                if let Some(inner) = weak.upgrade() {
                    let upload_queue = UploadQueue { inner };
                    upload_queue.state().apply(upload_queue.now(), UploadEvent::Tick);
                }
            }
            () = notified => {}
        }
    }
}

impl QueueState {
    /// The time until the timer must run again.
    fn sleep(&mut self, now: Duration) -> Duration {
        let longest = now + LONGEST_SLEEP;
        let next = self.uploads.next().unwrap_or(longest);
        self.timer_due_at = next.min(longest);
        self.timer_due_at.saturating_sub(now)
    }

    fn apply(&mut self, now: Duration, event: UploadEvent<'_>) {
        for action in self.uploads.apply(now, event) {
            let (request, decision) = match action {
                UploadAction::Send { request, pieces } => (request, QueueDecision::Send(pieces)),
                UploadAction::Busy { request, again } => (request, QueueDecision::Busy(again)),
                UploadAction::NotHeld { request } => (request, QueueDecision::NotHeld),
            };
            if let Some(waits) = self.decisions.remove(&request) {
                // If the child has disconnected, dropping the request releases its slot.
                let _ = waits.send(decision);
            }
        }
    }
}

impl UploadSlot {
    pub(crate) fn pieces(&self) -> Range<u32> {
        self.pieces.clone()
    }

    /// Whether all of its bytes were passed on to the connection.
    pub(crate) fn is_sent(&self) -> bool {
        self.left.load(Ordering::Relaxed) == 0
    }

    /// Counts bytes that were passed on to the connection.
    pub(crate) fn took(&self, bytes: u64) {
        self.left.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for UploadSlot {
    fn drop(&mut self) {
        let request = self.request;
        self.upload_queue.state().decisions.remove(&request);
        self.upload_queue.apply(if self.is_sent() {
            UploadEvent::Sent { request }
        } else {
            UploadEvent::Gone { request }
        });
    }
}

impl ContentFollower {
    pub(crate) fn children(&self) -> u32 {
        self.upload_queue.state().uploads.children(&self.task)
    }

    /// The held pieces that the child may be told of now, and when there will be more without a new
    /// piece arriving.
    pub(crate) fn announceable(&self, holding: Holding<'_>) -> (PieceSet, Option<Duration>) {
        let now = self.upload_queue.now();
        let mut state = self.upload_queue.state();
        state.apply(now, UploadEvent::Has(holding));
        let mut pieces = holding.held.clone();
        let withheld = state.uploads.withheld(now, &self.task, self.child);
        let more = withheld.map(|withheld| {
            pieces.subtract(&withheld.pieces);
            withheld.until.saturating_sub(now)
        });
        (pieces, more)
    }
}

impl Drop for ContentFollower {
    fn drop(&mut self) {
        let (child, task) = (self.child, self.task);
        self.upload_queue
            .apply(UploadEvent::Unwatched { child, task });
    }
}
