//! Records Darner's spans with the OpenTelemetry SDK.

use std::time::SystemTime;

use darner_service::traces::recorder::{
    RecordedSpan, SpanDetails, SpanIds, SpanKind, SpanRecorder,
};
use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator as _};
use opentelemetry::trace::{
    self, Span as _, SpanBuilder, SpanContext, Status, TraceContextExt as _,
};
use opentelemetry::{Context, KeyValue, SpanId, TraceFlags, TraceId};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, Span};
use parking_lot::Mutex;

pub(crate) struct SdkRecorder {
    pub(crate) tracer: SdkTracer,
    /// Whether `traceparent` is read and sent.
    pub(crate) propagates: bool,
}

#[derive(Debug)]
struct SdkSpan(Mutex<Span>);

impl SpanRecorder for SdkRecorder {
    fn start(
        &self,
        name: &str,
        kind: SpanKind,
        start: SystemTime,
        parent: Option<SpanIds>,
    ) -> Box<dyn RecordedSpan> {
        let kind = match kind {
            SpanKind::Internal => trace::SpanKind::Internal,
            SpanKind::Server => trace::SpanKind::Server,
            SpanKind::Client => trace::SpanKind::Client,
        };
        let parent = parent.as_ref().map(context).unwrap_or_default();
        let span = SpanBuilder::from_name(name.to_owned())
            .with_kind(kind)
            .with_start_time(start)
            .start_with_context(&self.tracer, &parent);
        Box::new(SdkSpan(Mutex::new(span)))
    }

    fn extract(&self, headers: &HeaderMap) -> Option<SpanIds> {
        let context = TraceContextPropagator::new().extract(&IncomingHeaders(headers));
        let span = context.span();
        (self.propagates && span.span_context().is_valid()).then(|| from_sdk(span.span_context()))
    }

    fn inject(&self, ids: &SpanIds, headers: &mut HeaderMap) {
        if self.propagates {
            TraceContextPropagator::new()
                .inject_context(&context(ids), &mut OutgoingHeaders(headers));
        }
    }
}

impl RecordedSpan for SdkSpan {
    fn ids(&self) -> SpanIds {
        from_sdk(self.0.lock().span_context())
    }

    fn end(&self, details: SpanDetails, end: SystemTime) {
        let mut span = self.0.lock();
        for (key, text) in details.texts {
            span.set_attribute(KeyValue::new(key, text));
        }
        for (key, count) in details.counts {
            span.set_attribute(KeyValue::new(key, count));
        }
        if let Some(kind) = details.error {
            span.set_attribute(KeyValue::new("error.type", kind.clone()));
            span.set_status(Status::error(kind));
        }
        if let Some(link) = details.link {
            span.add_link(to_sdk(&link), Vec::new());
        }
        span.end_with_timestamp(end);
    }
}

fn context(ids: &SpanIds) -> Context {
    Context::new().with_remote_span_context(to_sdk(ids))
}

fn to_sdk(ids: &SpanIds) -> SpanContext {
    SpanContext::new(
        TraceId::from_bytes(ids.trace),
        SpanId::from_bytes(ids.span),
        TraceFlags::new(ids.flags),
        ids.is_remote,
        ids.state.parse().unwrap_or_default(),
    )
}

fn from_sdk(ids: &SpanContext) -> SpanIds {
    SpanIds {
        trace: ids.trace_id().to_bytes(),
        span: ids.span_id().to_bytes(),
        flags: ids.trace_flags().to_u8(),
        state: ids.trace_state().header(),
        is_remote: ids.is_remote(),
    }
}

struct IncomingHeaders<'a>(&'a HeaderMap);

impl Extractor for IncomingHeaders<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}

struct OutgoingHeaders<'a>(&'a mut HeaderMap);

impl Injector for OutgoingHeaders<'_> {
    fn set(&mut self, key: &str, value: String) {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(key), HeaderValue::try_from(value))
            && !value.is_empty()
        {
            self.0.insert(name, value);
        }
    }
}
