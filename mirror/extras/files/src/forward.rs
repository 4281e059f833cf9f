//! Passes requests on to a host, without the headers that apply to a single connection.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, Response, StatusCode, header};
use darner_mirror_middleware::refusal::TextRefusal;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::time::timeout_at;

use crate::metrics::FileOutcome;
use crate::{FileFront, FileRequest};

/// Headers for one connection (RFC 9110, section 7.6.1), or for this node only.
const HOP_BY_HOP_HEADERS: [HeaderName; 8] = [
    header::CONNECTION,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    header::HOST,
];
/// Headers about the bytes of one response, not about the file.
const PER_RESPONSE_HEADERS: [HeaderName; 2] = [
    HeaderName::from_static("content-md5"),
    HeaderName::from_static("content-digest"),
];
/// Headers with this prefix are for this node.
const DARNER_HEADER_PREFIX: &str = "darner-";

impl FileFront {
    pub(crate) fn pass<'a>(
        &'a self,
        request: &'a FileRequest<'_>,
        body: Option<Body>,
    ) -> BoxFuture<'a, Result<Response<Body>, TextRefusal>> {
        Box::pin(async move {
            let headers = end_to_end(request.headers);
            let has_body = body.is_some();
            let body = body.map(|body| {
                let chunks = body.into_data_stream();
                chunks.map_err(std::io::Error::other).boxed()
            });
            let passed = self
                .hosts()
                .pass(request.method.clone(), request.url, headers, body);
            // There is no time limit on the client's own upload.
            let passed = if has_body {
                Ok(passed.await)
            } else {
                timeout_at(request.deadline, passed).await
            };
            let answer = match passed {
                Ok(Ok(answer)) => answer,
                Ok(Err(error)) => return Err(error.into()),
                Err(_) => {
                    let message = "its host did not answer in time";
                    return Err(TextRefusal::new(StatusCode::GATEWAY_TIMEOUT, message));
                }
            };
            if request.method.is_safe() {
                self.files
                    .check_url(request.method, request.url, &answer.headers)?;
            }
            self.metrics.answered(FileOutcome::Straight);
            let mut response = Response::new(Body::from_stream(answer.body));
            *response.status_mut() = answer.status;
            *response.headers_mut() = end_to_end(&answer.headers);
            Ok(response)
        })
    }
}

/// Removes headers that apply to a single connection.
pub(crate) fn end_to_end(headers: &HeaderMap) -> HeaderMap {
    let named: Vec<_> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(|name| name.trim().to_ascii_lowercase())
        .collect();
    let is_forwarded = |name: &HeaderName| {
        !HOP_BY_HOP_HEADERS.contains(name)
            && *name != "keep-alive"
            && *name != "proxy-connection"
            && !name.as_str().starts_with(DARNER_HEADER_PREFIX)
            && !named.iter().any(|other| other == name.as_str())
    };
    headers
        .iter()
        .filter(|(name, _)| is_forwarded(name))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// The host's headers for a file, for a response with the file or a part of it.
pub(crate) fn file_response_headers(file_headers: &HeaderMap) -> HeaderMap {
    let mut headers = end_to_end(file_headers);
    // If a host does not support HEAD, these are from a request for a part.
    let of_part = headers.remove(header::CONTENT_RANGE).is_some();
    headers.remove(header::CONTENT_LENGTH);
    if of_part {
        remove_body_digests(&mut headers);
    }
    headers
}

/// For a response that does not have the whole file.
pub(crate) fn remove_body_digests(headers: &mut HeaderMap) {
    for name in PER_RESPONSE_HEADERS {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use darner_mock::headers;

    use super::*;

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let given = headers(&[
            ("host", "a"),
            ("connection", "close, X-Mine"),
            ("x-mine", "1"),
            ("proxy-authorization", "Basic x"),
            ("proxy-connection", "keep-alive"),
            ("transfer-encoding", "chunked"),
            ("darner-url", "x"),
            ("authorization", "Bearer y"),
            ("accept", "*/*"),
        ]);
        let mut left: Vec<_> = end_to_end(&given)
            .keys()
            .map(|name| name.as_str().to_owned())
            .collect();
        left.sort_unstable();
        assert_eq!(left, ["accept", "authorization"]);
    }

    #[test]
    fn file_headers_are_forwarded_except_per_response_ones() {
        let file_headers = [
            ("etag", "\"a\""),
            ("x-repo-commit", "1"),
            ("link", "<a>; rel=x"),
            ("link", "<b>; rel=y"),
            ("content-length", "10"),
            ("content-md5", "x"),
            ("connection", "close"),
        ];
        let names = |file_headers: &HeaderMap, is_part| {
            let mut headers = file_response_headers(file_headers);
            if is_part {
                remove_body_digests(&mut headers);
            }
            let mut names: Vec<_> = headers.iter().map(|(name, _)| name.to_string()).collect();
            names.sort_unstable();
            names.join(" ")
        };
        let whole = headers(&file_headers);
        assert_eq!(
            names(&whole, false),
            "content-md5 etag link link x-repo-commit"
        );
        assert_eq!(names(&whole, true), "etag link link x-repo-commit");
        let part = headers(&[("content-range", "bytes 0-0/10"), ("content-md5", "x")]);
        assert_eq!(names(&part, false), "");
    }
}
