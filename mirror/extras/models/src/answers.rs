//! Responses in the hub's format.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use darner_mirror_upstream::hub::listing::{HubEntry, HubFile, HubListing, SIBLINGS, joined};
use darner_mirror_upstream::hub::{COMMIT, LINKED_ETAG};
use darner_proto::hub::DEFAULT;
use futures_util::stream;
use serde_json::{Map, Value, json};

use crate::lists::EntryFilter;

pub(crate) const ERROR: HeaderName = HeaderName::from_static("x-error-code");
pub(crate) const MESSAGE: HeaderName = HeaderName::from_static("x-error-message");

pub(crate) fn info(info: &Map<String, Value>) -> Response<Body> {
    json(serde_json::to_string(info).unwrap_or_default())
}

/// A description with the files in `parts`.
pub(crate) fn info_with_files(
    info: &Map<String, Value>,
    parts: Vec<Arc<HubListing>>,
    with_sizes: bool,
) -> Response<Body> {
    let fields = info
        .iter()
        .filter(|(name, _)| *name != SIBLINGS)
        .map(|(name, value)| format!("{}:{value},", json!(name)));
    let start = format!("{{{}\"{SIBLINGS}\":[", fields.collect::<Vec<_>>().concat());
    let names = parts.into_iter().map(move |part| {
        let files = part.tree.iter().filter(|entry| entry.file.is_some());
        let names = files.map(|entry| sibling(entry, with_sizes).to_string());
        names.collect::<Vec<_>>().join(",")
    });
    array(start, names, "]}")
}

/// A file in a description. The hub names the same facts differently there and in its lists.
fn sibling(entry: &HubEntry, with_sizes: bool) -> Value {
    let mut sibling = json!({ "rfilename": entry.path });
    if with_sizes && let Ok(listed) = serde_json::from_str::<Value>(&entry.json) {
        sibling["blobId"] = listed["oid"].clone();
        sibling["size"] = listed["size"].clone();
        if let large @ Value::Object(_) = &listed["lfs"] {
            sibling["lfs"] = json!({ "sha256": large["oid"], "size": large["size"], "pointerSize": large["pointerSize"] });
        }
    }
    sibling
}

/// All entries on one page: llama.cpp reads no second one.
pub(crate) fn entries(parts: Vec<Arc<HubListing>>, filter: EntryFilter) -> Response<Body> {
    let entries = parts
        .into_iter()
        .map(move |part| joined(part.tree.iter().filter(|entry| filter.matches(&entry.path))));
    array("[".to_owned(), entries, "]")
}

/// The references of a repository of which only the default branch is known.
pub(crate) fn refs(commit: &str) -> Response<Body> {
    let branch =
        json!({"name": DEFAULT, "ref": format!("refs/heads/{DEFAULT}"), "targetCommit": commit});
    json(json!({"branches": [branch], "tags": [], "converts": []}).to_string())
}

/// Writes runs of an array's elements while the client reads, so that no response holds a long list
/// in memory.
fn array(
    start: String,
    runs: impl Iterator<Item = String> + Send + 'static,
    end: &str,
) -> Response<Body> {
    let runs = runs.filter(|run| !run.is_empty()).enumerate();
    let runs = runs.map(|(index, run)| if index == 0 { run } else { format!(",{run}") });
    let chunks = [start].into_iter().chain(runs).chain([end.to_owned()]);
    json(Body::from_stream(stream::iter(
        chunks.map(Ok::<_, Infallible>),
    )))
}

pub(crate) fn json(body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    let json = HeaderValue::from_static("application/json; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// Clients often request optional files that a model does not have.
pub(crate) fn no_entry(commit: &str) -> Response<Body> {
    let mut response = Response::new(Body::from("Entry not found"));
    *response.status_mut() = StatusCode::NOT_FOUND;
    let headers = response.headers_mut();
    insert(headers, ERROR, "EntryNotFound");
    insert(headers, MESSAGE, "Entry not found");
    insert(headers, COMMIT, commit);
    response
}

pub(crate) fn empty(file_headers: HeaderMap) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.headers_mut() = file_headers;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(0));
    response
}

/// The headers that clients of the hub need for a file.
pub(crate) fn of_file(commit: &str, file: &HubFile) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let tag = format!("\"{}\"", file.tag);
    insert(
        &mut headers,
        header::CONTENT_TYPE,
        "application/octet-stream",
    );
    insert(&mut headers, header::ETAG, &tag);
    insert(&mut headers, COMMIT, commit);
    if file.is_large {
        insert(&mut headers, LINKED_ETAG, &tag);
        headers.insert("x-linked-size", HeaderValue::from(file.size));
    }
    headers
}

pub(crate) fn insert(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::try_from(value) {
        headers.insert(name, value);
    }
}

/// Whether a response says that the revision has no such file or folder.
pub(crate) fn is_no_entry(response: &Response<Body>) -> bool {
    let code = response.headers().get(ERROR);
    code.is_some_and(|code| code == "EntryNotFound")
}
