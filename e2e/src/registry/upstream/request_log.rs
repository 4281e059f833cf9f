//! The requests to upstream and the bytes that it sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use darner_mock::MockRequest;
use darner_proto::digest::Digest;
use http::{Method, header};
use parking_lot::Mutex;

use crate::data::image::TestImage;

#[derive(Debug, Default)]
pub struct RequestLog {
    entries: Mutex<Vec<LogEntry>>,
}

#[derive(Debug)]
struct LogEntry {
    request: ProxiedRequest,
    bytes: Arc<AtomicU64>,
}

/// A request and its answer.
#[derive(Debug, Clone)]
pub struct ProxiedRequest {
    pub method: Method,
    pub path: String,
    pub range: Option<String>,
    pub authorization: Option<String>,
    /// Whether it came to the target of redirects.
    pub redirected: bool,
    /// 0 until there is an answer.
    pub status: u16,
    /// Bytes of the body that were sent.
    pub bytes: u64,
}

impl RequestLog {
    pub(super) fn begin(&self, request: &MockRequest, redirected: bool) -> usize {
        let header = |name| {
            let value = request.headers.get(name)?;
            value.to_str().ok().map(str::to_owned)
        };
        let request = ProxiedRequest {
            method: request.method.clone(),
            path: request.path.clone(),
            range: header(header::RANGE),
            authorization: header(header::AUTHORIZATION),
            redirected,
            status: 0,
            bytes: 0,
        };
        let mut entries = self.entries.lock();
        entries.push(LogEntry {
            request,
            bytes: Arc::default(),
        });
        entries.len() - 1
    }

    pub(super) fn answered(&self, index: usize, status: u16) {
        if let Some(entry) = self.entries.lock().get_mut(index) {
            entry.request.status = status;
        }
    }

    pub(super) fn counter(&self, index: usize) -> Arc<AtomicU64> {
        let entries = self.entries.lock();
        let entry = entries.get(index);
        entry.map(|entry| entry.bytes.clone()).unwrap_or_default()
    }

    /// All requests, in the order of their arrival.
    pub fn requests(&self) -> Vec<ProxiedRequest> {
        let entries = self.entries.lock();
        let with_bytes = entries.iter().map(|entry| ProxiedRequest {
            bytes: entry.bytes.load(Ordering::Relaxed),
            ..entry.request.clone()
        });
        with_bytes.collect()
    }

    /// The number of requests so far.
    pub fn count(&self) -> usize {
        self.entries.lock().len()
    }

    /// The requests for the blob `digest`.
    pub fn of_blob(&self, digest: &Digest) -> Vec<ProxiedRequest> {
        let end = format!("/blobs/{digest}");
        let mut requests = self.requests();
        requests.retain(|request| request.path.ends_with(&end));
        requests
    }

    /// The number of sent bytes of an image's blobs.
    pub fn blob_bytes(&self, image: &TestImage) -> u64 {
        let of_blobs = image
            .blobs
            .iter()
            .flat_map(|blob| self.of_blob(&blob.digest));
        of_blobs.map(|request| request.bytes).sum()
    }

    /// The number of sent bytes of blobs, divided by the size of the image's blobs.
    pub fn ratio(&self, image: &TestImage) -> f64 {
        self.blob_bytes(image) as f64 / image.bytes() as f64
    }

    /// The requests, one per line, for messages.
    pub fn describe(&self) -> String {
        let lines = self.requests().into_iter().map(|request| {
            let range = request.range.unwrap_or_default();
            let host = if request.redirected { "other " } else { "" };
            let (method, path) = (request.method, request.path);
            let (status, bytes) = (request.status, request.bytes);
            format!("  {host}{method} {path} {range} -> {status}, {bytes} bytes\n")
        });
        lines.collect()
    }
}
