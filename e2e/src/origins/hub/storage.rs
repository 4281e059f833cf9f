//! The mock hub's storage: large files at signed URLs, and by Xet.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use futures_util::StreamExt as _;
use http::request::Parts;
use http::{Method, header};
use serde_json::json;

use super::repository::{MockFile, files_of};
use super::{HubState, answer, json_answer};

pub(super) const XET_TOKEN: &str = "xet-token";
const CHUNK: usize = 64 << 10;

pub(super) async fn handle(State(state): State<Arc<HubState>>, head: Parts) -> Response {
    let (route, hash) = head.uri.path().rsplit_once('/').unwrap_or_default();
    let Some(file) = state.stored(hash).filter(|_| head.method == Method::GET) else {
        return answer(403, &[], "AccessDenied");
    };
    let token = head.headers.get(header::AUTHORIZATION);
    let is_signed = token.is_none()
        && head
            .uri
            .query()
            .is_some_and(|query| query.contains("X-Amz-Signature="));
    let has_token = token.is_some_and(|token| *token == format!("Bearer {XET_TOKEN}"));
    match route {
        "/xet-bridge" if is_signed => state.send(&file, &head, &[("etag", &format!("\"{hash}\""))]),
        "/v1/reconstructions" if has_token => state.reconstruction(&file, &head),
        "/xorbs" if is_signed => state.send(
            &MockFile {
                content: xorb(&file).into(),
                ..file
            },
            &head,
            &[],
        ),
        // Clients fall back from later versions of the protocol.
        _ if has_token => answer(404, &[], ""),
        _ => answer(403, &[], "AccessDenied"),
    }
}

/// The chunks of a file. Each has a version, its stored size, its compression (none) and its size.
fn xorb(file: &MockFile) -> Vec<u8> {
    let chunks = file.content.chunks(CHUNK).map(|chunk| {
        let size = ((chunk.len() as u32) << 8).to_le_bytes();
        [&size[..], &size[..], chunk].concat()
    });
    chunks.collect::<Vec<_>>().concat()
}

impl HubState {
    fn stored(&self, xet_hash: &str) -> Option<MockFile> {
        let repositories = self.repositories.lock();
        let commits = repositories.iter().flat_map(|it| it.commits.values());
        let mut files = commits.flat_map(files_of);
        files
            .find(|file| file.is_large() && file.xet_hash() == xet_hash)
            .cloned()
    }

    /// Tells a client of Xet where the chunks of a file are. Its first range covers all of a test's
    /// file.
    fn reconstruction(&self, file: &MockFile, head: &Parts) -> Response {
        let range = head.headers.get(header::RANGE);
        if range.is_some_and(|range| !range.as_bytes().starts_with(b"bytes=0-")) {
            return answer(416, &[], "");
        }
        let (hash, size) = (file.xet_hash(), file.content.len());
        let chunks = json!({"start": 0, "end": size.div_ceil(CHUNK)});
        let url = format!("{}/xorbs/{hash}?X-Amz-Signature=1", self.storage);
        let source = json!({"range": chunks, "url": url, "url_range": {"start": 0, "end": xorb(file).len() - 1}});
        let term = json!({"hash": hash, "unpacked_length": size, "range": chunks});
        json_answer(
            &[],
            &json!({"offset_into_first_range": 0, "terms": [term], "fetch_info": {hash: [source]}}),
        )
    }

    pub(super) fn send(
        self: &Arc<Self>,
        file: &MockFile,
        head: &Parts,
        headers: &[(&str, &str)],
    ) -> Response {
        let (content, file) = (&file.content, file.path.as_str());
        let (method, requested) = (&head.method, &head.headers);
        let size = content.len();
        let range = requested
            .get(header::RANGE)
            .and_then(|range| range.to_str().ok());
        let range = range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let part = range.map(|(first, last)| {
            let first = first.parse().unwrap_or(0);
            let last = last.parse().unwrap_or(size - 1).min(size - 1);
            first..last + 1
        });
        let mut bytes = content.slice(part.clone().unwrap_or(0..size));
        if self.corrupts.load(Ordering::Relaxed)
            && let Some((last, rest)) = bytes.split_last()
        {
            bytes = [rest, &[!last]].concat().into();
        }
        let has_start = method == Method::GET && part.as_ref().is_none_or(|part| part.start == 0);
        let once = self
            .corrupts_once
            .lock()
            .take_if(|once| has_start && *once == file);
        if let Some((first, rest)) = once.and(bytes.split_first()) {
            bytes = [&[!first], rest].concat().into();
        }
        let length = bytes.len();
        let (state, file) = (self.clone(), file.to_owned());
        let chunks = futures_util::stream::unfold(bytes, move |mut left| {
            let (state, file) = (state.clone(), file.clone());
            async move {
                let chunk = left.split_to(left.len().min(CHUNK));
                if chunk.is_empty() {
                    return None;
                }
                let rate = state.rate.load(Ordering::Relaxed);
                if rate > 0 {
                    let pause = Duration::from_secs_f64(chunk.len() as f64 / rate as f64);
                    tokio::time::sleep(pause).await;
                }
                *state.sent.lock().entry(file).or_default() += chunk.len() as u64;
                Some((Ok::<_, std::convert::Infallible>(chunk), left))
            }
        });
        let body = if *method == Method::HEAD {
            Body::empty()
        } else {
            Body::from_stream(chunks.boxed())
        };
        let mut response = answer(if part.is_some() { 206 } else { 200 }, headers, body);
        let response_headers = response.headers_mut();
        response_headers.insert(header::CONTENT_LENGTH, length.into());
        if let Some(part) = part {
            let range = format!("bytes {}-{}/{size}", part.start, part.end - 1);
            if let Ok(range) = range.parse() {
                response_headers.insert(header::CONTENT_RANGE, range);
            }
        }
        response
    }
}
