//! Traces for OpenTelemetry: one trace follows a pull from the client through the mirror to its
//! parents and the seed.
//!
//! Each task has a *current span*, which [`TraceSpan::scope`] sets and spawned tasks inherit. A new
//! span is its child. Until [`recorder::install`] has turned traces on, no function here allocates
//! or formats anything.
//!
//! A span gets its ids only when they are needed: for a header, for a link, or at its end. So work
//! that has started without a request can still become part of that request's trace: see
//! [`orphans`].
//!
//! Callers must not put credentials, URLs or the texts of errors into a span. An error's text may
//! quote a signed URL.
//!
//! Requests between nodes carry `traceparent`, except those for pieces.

pub mod orphans;
pub mod recorder;

use std::fmt::{Debug, Display};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use http::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use tokio::task::futures::TaskLocalFuture;

use orphans::Adoption;
use recorder::{RECORDER, RecordedSpan, SpanDetails, SpanIds, SpanKind};

/// The headers of W3C Trace Context and W3C Baggage.
pub const TRACE_HEADERS: [&str; 3] = [TRACEPARENT, "tracestate", "baggage"];
const TRACEPARENT: &str = "traceparent";

tokio::task_local! {
    static CURRENT: TraceParent;
}

/// A future that runs with a current span.
pub type InSpan<F> = TaskLocalFuture<TraceParent, F>;

pub fn is_on() -> bool {
    RECORDER.get().is_some()
}

/// A span, which ends when it is dropped. The default records nothing.
#[derive(Debug, Default)]
#[must_use]
pub struct TraceSpan(Option<Arc<SpanNode>>);

/// What a new span is the child of. It does not keep that span open. The default is no span.
#[derive(Debug, Clone, Default)]
pub struct TraceParent(Option<ParentKind>);

#[derive(Debug, Clone)]
enum ParentKind {
    Local(Arc<SpanNode>),
    Remote(Arc<SpanIds>),
    /// A request that may still arrive.
    Awaited(Arc<Adoption>),
}

#[derive(Debug)]
struct SpanNode {
    parent: TraceParent,
    name: String,
    kind: SpanKind,
    start: SystemTime,
    details: Mutex<SpanDetails>,
    /// Has the ids and the sampler's decision.
    started: OnceLock<Box<dyn RecordedSpan>>,
}

impl TraceSpan {
    /// Starts a child of the current span, or a new trace if there is none.
    pub fn start(name: &str) -> Self {
        Self::new(TraceParent::current, SpanKind::Internal, name)
    }

    /// Starts the span of a request that this process serves, in the trace that its `headers` name
    /// or in a new one.
    pub fn server(method: &Method, operation: &str, headers: &HeaderMap) -> Self {
        let parent = || {
            let remote = RECORDER
                .get()
                .and_then(|recorder| recorder.extract(headers));
            TraceParent(remote.map(|remote| ParentKind::Remote(remote.into())))
        };
        Self::of_request(parent, SpanKind::Server, method, operation)
    }

    /// Starts the span of a request to another member, and names it in `headers`. Does nothing
    /// without a current span.
    pub fn client(method: &Method, operation: &str, headers: &mut HeaderMap) -> Self {
        let parent = TraceParent::current();
        if parent.0.is_none() {
            return Self::default();
        }
        let span = Self::of_request(|| parent, SpanKind::Client, method, operation);
        if let Some((recorder, ids)) = RECORDER.get().zip(span.as_parent().ids()) {
            recorder.inject(&ids, headers);
        }
        span
    }

    fn of_request(
        parent: impl FnOnce() -> TraceParent,
        kind: SpanKind,
        method: &Method,
        operation: &str,
    ) -> Self {
        // A client may invent methods, and collectors expect few distinct names.
        let known = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "CONNECT"];
        let method = Some(method.as_str()).filter(|method| known.contains(method));
        let name = format_args!("{} {operation}", method.unwrap_or("HTTP"));
        let span = Self::new(parent, kind, name);
        span.text("http.request.method", method.unwrap_or("_OTHER"));
        span
    }

    fn new(parent: impl FnOnce() -> TraceParent, kind: SpanKind, name: impl Display) -> Self {
        Self(is_on().then(|| {
            Arc::new(SpanNode {
                parent: parent(),
                name: name.to_string(),
                kind,
                start: crate::clock::system_time(),
                details: Mutex::default(),
                started: OnceLock::new(),
            })
        }))
    }

    pub fn as_parent(&self) -> TraceParent {
        TraceParent(self.0.clone().map(ParentKind::Local))
    }

    /// Runs `work` with this span as the current one.
    pub fn scope<F: Future>(&self, work: F) -> InSpan<F> {
        self.as_parent().scope(work)
    }

    /// Sets an attribute.
    pub fn text(&self, key: &'static str, value: impl Display) {
        self.as_parent().text(key, value);
    }

    /// Adds to a numeric attribute, which starts at zero.
    pub fn count(&self, key: &'static str, amount: u64) {
        self.as_parent().count(key, amount);
    }

    /// Marks the span as failed. `kind` is a word or an enum without text, never an error's
    /// message.
    pub fn fail(&self, kind: impl Debug) {
        self.as_parent().fail(kind);
    }

    /// Records the status of the response to this span's request.
    pub fn status(&self, status: StatusCode) {
        self.count("http.response.status_code", status.as_u16().into());
        if status.is_server_error() {
            self.fail(status.as_u16());
        }
    }
}

impl Drop for TraceSpan {
    fn drop(&mut self) {
        let Some(node) = self.0.take() else {
            return;
        };
        let end = crate::clock::system_time();
        match node.parent.awaited() {
            Some(adoption) => adoption.export_later(node, end),
            None => node.export(end),
        }
    }
}

impl TraceParent {
    /// The current span of this task.
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Runs `work` with this as the current span.
    pub fn scope<F: Future>(self, work: F) -> InSpan<F> {
        CURRENT.scope(self, work)
    }

    /// See [`TraceSpan::text`].
    pub fn text(&self, key: &'static str, value: impl Display) {
        self.change(|details| {
            details.texts.insert(key, value.to_string());
        });
    }

    /// See [`TraceSpan::count`].
    pub fn count(&self, key: &'static str, amount: u64) {
        self.change(|details| {
            let sum = details.counts.entry(key).or_default();
            *sum = sum.saturating_add_unsigned(amount);
        });
    }

    /// See [`TraceSpan::fail`].
    pub fn fail(&self, kind: impl Debug) {
        self.change(|details| details.error = Some(format!("{kind:?}").replace('"', "")));
    }

    /// Records that this span waits for `shared` work, which another request has started.
    pub fn link(&self, shared: &Self) {
        if let Some(ids) = self.0.as_ref().and_then(|_| shared.ids()) {
            self.change(|details| details.link = Some(ids));
        }
    }

    fn change(&self, change: impl FnOnce(&mut SpanDetails)) {
        if let Some(ParentKind::Local(node)) = &self.0 {
            change(&mut node.details.lock());
        }
    }

    /// The adoption that must be decided before this span can have ids.
    fn awaited(&self) -> Option<Arc<Adoption>> {
        match self.0.as_ref()? {
            ParentKind::Local(node) => node.parent.awaited(),
            ParentKind::Remote(_) => None,
            ParentKind::Awaited(adoption) => adoption.is_open().then(|| adoption.clone()),
        }
    }

    /// `None` if there is no span, or its trace is not known yet.
    fn ids(&self) -> Option<SpanIds> {
        match self.0.as_ref()? {
            ParentKind::Local(node) if node.parent.awaited().is_some() => None,
            ParentKind::Local(node) => Some(node.started()?.ids()),
            ParentKind::Remote(ids) => Some(SpanIds::clone(ids)),
            ParentKind::Awaited(adoption) => adoption.parent(),
        }
    }
}

impl SpanNode {
    fn started(&self) -> Option<&dyn RecordedSpan> {
        let recorder = RECORDER.get()?;
        let start = || recorder.start(&self.name, self.kind, self.start, self.parent.ids());
        Some(self.started.get_or_init(start).as_ref())
    }

    fn export(&self, end: SystemTime) {
        let details = std::mem::take(&mut *self.details.lock());
        if let Some(span) = self.started() {
            span.end(details, end);
        }
    }
}

/// Whether the sender of a request has named a trace.
pub fn is_traced(headers: &HeaderMap) -> bool {
    headers.contains_key(TRACEPARENT)
}
