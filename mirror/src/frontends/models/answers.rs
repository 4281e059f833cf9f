//! Responses in the hub's format.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use serde_json::Value;
use url::Url;

use crate::sources::upstream::hub::listing::HubFile;

const COMMIT: HeaderName = HeaderName::from_static("x-repo-commit");
const LINKED_TAG: HeaderName = HeaderName::from_static("x-linked-etag");
const ERROR: HeaderName = HeaderName::from_static("x-error-code");
const MESSAGE: HeaderName = HeaderName::from_static("x-error-message");
/// Prefix of headers for the hub's own transfer protocol, whose downloads cannot be shared.
const TRANSFER: &str = "x-xet-";

pub(super) fn json(value: &Value) -> Response<Body> {
    let mut response = Response::new(Body::from(value.to_string()));
    let json = HeaderValue::from_static("application/json; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// Clients often request optional files that a model does not have.
pub(super) fn no_entry(commit: &str) -> Response<Body> {
    let mut response = Response::new(Body::from("Entry not found"));
    *response.status_mut() = StatusCode::NOT_FOUND;
    let headers = response.headers_mut();
    insert(headers, ERROR, "EntryNotFound");
    insert(headers, MESSAGE, "Entry not found");
    insert(headers, COMMIT, commit);
    response
}

pub(super) fn empty(file_headers: HeaderMap) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.headers_mut() = file_headers;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(0));
    response
}

/// The headers that clients of the hub need for a file.
pub(super) fn of_file(commit: &str, file: &HubFile) -> HeaderMap {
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
        insert(&mut headers, LINKED_TAG, &tag);
        headers.insert("x-linked-size", HeaderValue::from(file.size));
    }
    headers
}

fn insert(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::try_from(value) {
        headers.insert(name, value);
    }
}

/// The entries of a folder, or with `recursive` everything below it; `None` if the folder does not
/// exist.
pub(super) fn below(tree: Vec<Value>, folder: &str, recursive: bool) -> Option<Vec<Value>> {
    let folder = folder.trim_matches('/');
    let start = match folder {
        "" => String::new(),
        folder => format!("{folder}/"),
    };
    let mut found = tree;
    found.retain(|entry| {
        let rest = path(entry).strip_prefix(&start);
        rest.is_some_and(|rest| recursive || !rest.contains('/'))
    });
    (start.is_empty() || !found.is_empty()).then_some(found)
}

pub(super) fn named(tree: Vec<Value>, paths: &[String]) -> Vec<Value> {
    let mut found = tree;
    found.retain(|entry| paths.iter().any(|named| named == path(entry)));
    found
}

fn path(entry: &Value) -> &str {
    entry
        .get("path")
        .and_then(Value::as_str)
        .unwrap_or_default()
}

/// Makes links to `hub` lead to `here`. Clients tell the hub from its file storage by whether a
/// redirect contains a host name, so a redirect without one stays without.
pub(super) fn rewrite_hub_links(headers: &mut HeaderMap, hub: &Url, here: Option<&str>) {
    let names = headers.keys();
    let transfer = names.filter(|name| name.as_str().starts_with(TRANSFER));
    let transfer: Vec<_> = transfer.cloned().collect();
    for name in transfer {
        headers.remove(name);
    }
    let text = |headers: &HeaderMap, name| {
        let value: &HeaderValue = headers.get(name)?;
        Some(value.to_str().ok()?.to_owned())
    };
    if let Some(location) = text(headers, header::LOCATION) {
        let rest = location.strip_prefix(hub.path());
        let moved = match (rest.filter(|rest| !rest.starts_with('/')), here) {
            (Some(rest), _) => Some(format!("{}/{rest}", super::PATH)),
            (None, Some(here)) => location
                .strip_prefix(hub.as_str())
                .map(|rest| format!("{here}{rest}")),
            (None, None) => None,
        };
        if let Some(moved) = moved {
            insert(headers, header::LOCATION, &moved);
        }
    }
    if let Some(links) = text(headers, header::LINK) {
        if links.contains("xet-") {
            headers.remove(header::LINK);
        } else if let Some(here) = here {
            let moved = links.replace(&format!("<{hub}"), &format!("<{here}"));
            insert(headers, header::LINK, &moved);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::sources::upstream::headers;

    fn paths(entries: &[Value]) -> Vec<&str> {
        entries.iter().map(path).collect()
    }

    #[test]
    fn folders_are_listed_as_the_hub_does() {
        let tree: Vec<_> = ["a", "b", "b/c", "b/d", "b/d/e", "bc"]
            .map(|path| json!({"path": path}))
            .to_vec();
        for (folder, recursive, expected) in [
            ("", false, Some(&["a", "b", "bc"][..])),
            ("", true, Some(&["a", "b", "b/c", "b/d", "b/d/e", "bc"])),
            ("b", false, Some(&["b/c", "b/d"])),
            ("b/", true, Some(&["b/c", "b/d", "b/d/e"])),
            ("none", true, None),
        ] {
            let found = below(tree.clone(), folder, recursive);
            assert_eq!(found.as_deref().map(paths).as_deref(), expected, "{folder}");
        }
        assert!(below(Vec::new(), "", true).is_some());
        let found = named(tree, &["b/c".to_owned(), "c".to_owned()]);
        assert_eq!(paths(&found), ["b/c"]);
    }

    #[test]
    fn hub_links_are_rewritten_and_storage_links_are_not() {
        let hub = Url::parse("https://hub.example/").unwrap();
        let here = Some("http://127.0.0.1:7420/hf/");
        for (location, here, expected) in [
            ("/api/x?a=b", here, "/hf/api/x?a=b"),
            ("/api/x", None, "/hf/api/x"),
            ("https://hub.example/a", here, "http://127.0.0.1:7420/hf/a"),
            ("https://hub.example/a", None, "https://hub.example/a"),
            ("https://cdn.example/a", here, "https://cdn.example/a"),
            ("//cdn.example/a", here, "//cdn.example/a"),
        ] {
            let mut headers = headers(&[("location", location), ("x-xet-hash", "1")]);
            rewrite_hub_links(&mut headers, &hub, here);
            assert_eq!(headers["location"], expected, "{location}");
            assert_eq!(headers.len(), 1);
        }
        let next = "<https://hub.example/api/x?cursor=1>; rel=\"next\"";
        let mut paged = headers(&[("link", next)]);
        rewrite_hub_links(&mut paged, &hub, here);
        let moved = "<http://127.0.0.1:7420/hf/api/x?cursor=1>; rel=\"next\"";
        assert_eq!(paged["link"], moved);
        let transfer = "<https://hub.example/api/x/xet-read-token/1>; rel=\"xet-auth\"";
        let mut headers = headers(&[("link", transfer)]);
        rewrite_hub_links(&mut headers, &hub, here);
        assert!(headers.is_empty());
    }
}
