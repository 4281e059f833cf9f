//! Limits on the head of a request.
//!
//! The HTTP library refuses a head without saying why. So it accepts somewhat more than these
//! limits, and the refusal here names them.

use axum::body::Body;
use darner_mirror_limits::requests::{MAX_HEAD_BYTES, MAX_HEADERS};
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response, StatusCode};

/// What the library accepts.
pub(super) const PARSED_HEAD_BYTES: usize = 2 * MAX_HEAD_BYTES;

/// The response to a request whose head exceeds a limit.
pub(super) fn refusal<B>(request: &Request<B>) -> Option<Response<Body>> {
    let headers = request.headers();
    let lengths = headers.iter();
    let bytes: usize = lengths
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    let message = if headers.len() > MAX_HEADERS {
        format!("the request has more than {MAX_HEADERS} headers\n")
    } else if bytes > MAX_HEAD_BYTES {
        let limit = MAX_HEAD_BYTES >> 10;
        format!("the request's headers are larger than {limit} KiB\n")
    } else {
        return None;
    };
    let mut response = Response::new(Body::from(message));
    *response.status_mut() = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    Some(response)
}
