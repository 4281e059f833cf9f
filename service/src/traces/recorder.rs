//! What spans need from a tracing library. `service/otlp` provides it, so that only the binary
//! depends on that library.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::OnceLock;
use std::time::SystemTime;

use http::HeaderMap;

/// Set if traces are on.
pub(super) static RECORDER: OnceLock<Box<dyn SpanRecorder>> = OnceLock::new();

/// Turns traces on. Only the first call has an effect.
pub fn install(recorder: impl SpanRecorder + 'static) {
    RECORDER.get_or_init(|| Box::new(recorder));
}

pub trait SpanRecorder: Send + Sync {
    /// Draws the span's ids, and decides whether it is sampled.
    fn start(
        &self,
        name: &str,
        kind: SpanKind,
        start: SystemTime,
        parent: Option<SpanIds>,
    ) -> Box<dyn RecordedSpan>;

    /// The span that a request's headers name.
    fn extract(&self, headers: &HeaderMap) -> Option<SpanIds>;

    /// Names a span in a request's headers.
    fn inject(&self, ids: &SpanIds, headers: &mut HeaderMap);
}

pub trait RecordedSpan: Debug + Send + Sync {
    fn ids(&self) -> SpanIds;

    /// Queues the span for export. The span is dropped if that queue is full.
    fn end(&self, details: SpanDetails, end: SystemTime);
}

#[derive(Debug, Clone, Copy)]
pub enum SpanKind {
    Internal,
    Server,
    Client,
}

/// The fields of W3C Trace Context.
#[derive(Debug, Clone)]
pub struct SpanIds {
    pub trace: [u8; 16],
    pub span: [u8; 8],
    pub flags: u8,
    pub state: String,
    /// Whether the span belongs to another process.
    pub is_remote: bool,
}

#[derive(Debug, Default)]
pub struct SpanDetails {
    pub texts: BTreeMap<&'static str, String>,
    pub counts: BTreeMap<&'static str, i64>,
    pub error: Option<String>,
    pub link: Option<SpanIds>,
}
