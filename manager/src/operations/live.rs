//! Live updates as server-sent events.
//!
//! Events carry the current state, not changes. A stream sends it at the start and whenever it has
//! changed, so a client that reconnects has missed nothing. Every stream ends after
//! [`MAX_STREAM_DURATION`] at the latest.

use std::sync::Arc;
use std::time::Duration;

use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse as _, Response};
use darner_service::shutdown::ProcessShutdown;
use futures_util::future::BoxFuture;
use futures_util::stream;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::problem::Problem;

/// Maximum number of streams. Each takes a connection.
pub(crate) const MAX_STREAMS: usize = 128;
/// How often the state is read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Lifetime of a stream, so that a forgotten one gives its place to others.
const MAX_STREAM_DURATION: Duration = Duration::from_secs(60);
/// The client's delay before it reconnects.
const RETRY: Duration = Duration::from_secs(1);
/// Interval of keep-alive comments on a stream without events.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The event with the main part of a console's page.
pub const PAGE_EVENT: &str = "main";
/// Scripts do not see comments, which also go on while the state cannot be read. So a page that has
/// not changed for this long gets the event `unchanged`. `console.js` warns after three such
/// intervals.
const UNCHANGED_INTERVAL: Duration = Duration::from_secs(5);

/// The open streams. Clones share the limit.
#[derive(Debug, Clone)]
pub struct EventStreams {
    permits: Arc<Semaphore>,
    shutdown: ProcessShutdown,
}

#[derive(Debug, Clone)]
pub struct LiveState {
    /// The name of its event.
    name: &'static str,
    data: String,
    /// The final state: the stream ends.
    pub ended: bool,
}

impl LiveState {
    pub fn of(name: &'static str, data: String) -> Self {
        Self {
            name,
            data,
            ended: false,
        }
    }

    pub fn json(name: &'static str, sent: &impl Serialize) -> Self {
        Self::of(name, serde_json::to_string(sent).unwrap_or_default())
    }
}

/// Boxed, so that the stream is compiled once for all callers.
type ReadState = Box<dyn FnMut() -> BoxFuture<'static, Result<LiveState, Problem>> + Send>;

impl EventStreams {
    pub(crate) fn new(shutdown: ProcessShutdown) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(MAX_STREAMS)),
            shutdown,
        }
    }

    /// Responds with a stream of what `read_state` returns. If the first call fails, so does the
    /// request; a later failure ends the stream.
    pub fn follow<F>(
        &self,
        mut read_state: impl FnMut() -> F + Send + 'static,
    ) -> BoxFuture<'_, Result<Response, Problem>>
    where
        F: Future<Output = Result<LiveState, Problem>> + Send + 'static,
    {
        Box::pin(self.open(Box::new(move || Box::pin(read_state()))))
    }

    async fn open(&self, mut read_state: ReadState) -> Result<Response, Problem> {
        let permit =
            self.permits.clone().try_acquire_owned().map_err(|_| {
                Problem::unavailable(format!("{MAX_STREAMS} streams are open already"))
            })?;
        let first = read_state().await?;
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stream = EventStream {
            read_state,
            ticks,
            pending: Vec::new(),
            sent: None,
            sent_at: Instant::now(),
            ended: false,
            until: Instant::now() + MAX_STREAM_DURATION,
            shutdown: self.shutdown.clone(),
            _permit: permit,
        };
        stream.take(first);
        let events = stream::unfold(stream, |mut stream| async move {
            let event = stream.next().await?;
            Some((Ok::<_, std::convert::Infallible>(event), stream))
        });
        let alive = KeepAlive::new().interval(KEEP_ALIVE_INTERVAL);
        Ok(Sse::new(events).keep_alive(alive).into_response())
    }
}

struct EventStream {
    read_state: ReadState,
    ticks: tokio::time::Interval,
    /// Events to send, the next one last.
    pending: Vec<Event>,
    /// The data of the last event.
    sent: Option<String>,
    sent_at: Instant,
    ended: bool,
    until: Instant,
    shutdown: ProcessShutdown,
    _permit: OwnedSemaphorePermit,
}

impl EventStream {
    fn take(&mut self, now: LiveState) {
        self.ended |= now.ended;
        if self.sent.as_ref() != Some(&now.data) {
            // A carriage return would end the line.
            let lines = now.data.replace('\r', " ");
            let event = Event::default().event(now.name).data(lines).retry(RETRY);
            self.pending.push(event);
            (self.sent, self.sent_at) = (Some(now.data), Instant::now());
        } else if now.name == PAGE_EVENT && self.sent_at.elapsed() >= UNCHANGED_INTERVAL {
            self.pending
                .push(Event::default().event("unchanged").data("-"));
            self.sent_at = Instant::now();
        }
        if now.ended {
            self.pending.push(Event::default().event("end").data(""));
        }
        self.pending.reverse();
    }

    async fn next(&mut self) -> Option<Event> {
        loop {
            if let Some(event) = self.pending.pop() {
                return Some(event);
            }
            if self.ended {
                return None;
            }
            tokio::select! {
                _ = self.ticks.tick() => {}
                () = self.shutdown.draining() => return None,
                () = tokio::time::sleep_until(self.until) => return None,
            }
            let now = (self.read_state)().await.ok()?;
            self.take(now);
        }
    }
}
