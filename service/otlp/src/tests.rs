use darner_proto::digest::Digest;
use darner_service::shutdown::ProcessShutdown;
use darner_service::traces::{TraceSpan, orphans};
use http::{HeaderMap, Method};
use opentelemetry::trace::SpanId;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use parking_lot::Mutex;

use super::*;

const CLIENT_TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// The spans of all tests, which tell theirs apart by name.
static EXPORTED: Mutex<Vec<SpanData>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct MemoryExporter;

impl SpanExporter for MemoryExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        EXPORTED.lock().extend(batch);
        Ok(())
    }
}

fn turn_on() {
    let provider = SdkTracerProvider::builder().with_simple_exporter(MemoryExporter);
    install(provider.build(), true);
}

fn exported(name: &str) -> Option<SpanData> {
    let spans = EXPORTED.lock();
    spans.iter().find(|span| span.name == name).cloned()
}

fn request(operation: &str, traceparent: &str) -> TraceSpan {
    turn_on();
    let mut headers = HeaderMap::new();
    headers.insert("traceparent", traceparent.parse().unwrap());
    TraceSpan::server(&Method::GET, operation, &headers)
}

fn traceparent(flags: &str) -> String {
    format!("00-{CLIENT_TRACE}-00f067aa0ba902b7-{flags}")
}

/// Runs a download with one child span, without a request.
async fn leased_download(name: &str, shutdown: &ProcessShutdown) -> Digest {
    turn_on();
    let content = Digest::sha256(name.as_bytes());
    let download = async {
        let read = async { drop(TraceSpan::start(&format!("{name} read"))) };
        TraceSpan::start(name).scope(read).await;
    };
    let parent = orphans::await_request(&content, shutdown);
    parent.scope(download).await;
    content
}

#[tokio::test]
async fn the_first_request_adopts_a_download_that_has_ended() {
    let content = leased_download("adopted", &ProcessShutdown::default()).await;
    assert!(exported("adopted").is_none());
    for (operation, adopts) in [("first", true), ("second", false)] {
        let request = request(operation, &traceparent("01"));
        let adopted = request.scope(async { orphans::adopt(&content) }).await;
        assert_eq!(adopted, adopts);
    }
    let [request, download, read] =
        ["GET first", "adopted", "adopted read"].map(|name| exported(name).unwrap());
    assert_eq!(download.parent_span_id, request.span_context.span_id());
    assert_eq!(read.parent_span_id, download.span_context.span_id());
    assert_eq!(read.span_context.trace_id().to_string(), CLIENT_TRACE);
    assert!(download.end_time <= request.start_time);
}

#[tokio::test(start_paused = true)]
async fn a_download_without_a_request_gets_its_own_trace() {
    leased_download("alone", &ProcessShutdown::default()).await;
    tokio::time::sleep(orphans::ADOPTION_TIMEOUT * 2).await;
    let [download, read] = ["alone", "alone read"].map(|name| exported(name).unwrap());
    assert_eq!(download.parent_span_id, SpanId::INVALID);
    assert_eq!(read.parent_span_id, download.span_context.span_id());
}

#[tokio::test]
async fn an_unsampled_trace_is_passed_on_and_not_exported() {
    let mut headers = HeaderMap::new();
    let ask = async { drop(TraceSpan::client(&Method::POST, "unsampled", &mut headers)) };
    request("unsampled", &traceparent("00")).scope(ask).await;
    let sent = headers["traceparent"].to_str().unwrap();
    assert!(
        sent.contains(CLIENT_TRACE) && sent.ends_with("-00"),
        "{sent}"
    );
    assert_eq!(headers.len(), 1);
    assert!(exported("GET unsampled").is_none() && exported("POST unsampled").is_none());
}

#[test]
fn an_invalid_traceparent_starts_a_new_trace() {
    drop(request("invalid", &traceparent("zz")));
    let span = exported("GET invalid").unwrap();
    assert_eq!(span.parent_span_id, SpanId::INVALID);
    assert_ne!(span.span_context.trace_id().to_string(), CLIENT_TRACE);
}

#[test]
fn a_request_outside_any_trace_has_no_span_and_no_header() {
    turn_on();
    let mut headers = HeaderMap::new();
    drop(TraceSpan::client(&Method::GET, "outside", &mut headers));
    assert!(headers.is_empty() && exported("GET outside").is_none());
}

#[test]
fn the_collectors_url_is_not_logged() {
    let message = without_urls("invalid endpoint 'http://user:secret@host': bad port");
    assert_eq!(message, "invalid endpoint <URL> bad port");
}
