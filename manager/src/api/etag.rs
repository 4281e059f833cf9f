//! Conditional requests: every response to a `GET` has an `ETag`, and a client that sends it back
//! (`If-None-Match`, RFC 9110, section 13.1.2) gets 304 while the response would be the same.
//!
//! The ETag of an editable resource is its version ([`super::respond::version`]); for anything else
//! it is a hash of the response.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use sha2::{Digest as _, Sha256};

/// How many bytes of the hash make up the ETag.
const ETAG_BYTES: usize = 16;

/// The middleware. It skips event streams, which have no version.
pub(crate) async fn conditional(request: Request, next: Next) -> Response {
    let request_headers = request.headers().clone();
    let is_get = request.method() == Method::GET;
    let response = next.run(request).await;
    if is_get && response.status() == StatusCode::OK && is_json(response.headers()) {
        return tagged(&request_headers, response).await;
    }
    response
}

fn is_json(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind == "application/json")
}

async fn tagged(request_headers: &HeaderMap, response: Response) -> Response {
    let (mut parts, body) = response.into_parts();
    // The body is in memory already and limited in size.
    let Ok(bytes) = to_bytes(body, usize::MAX).await else {
        return Response::from_parts(parts, Body::empty());
    };
    let tag = parts.headers.entry(header::ETAG);
    let tag = tag.or_insert_with(|| etag_of(&bytes)).clone();
    if !matches_if_none_match(request_headers, &tag) {
        return Response::from_parts(parts, Body::from(bytes));
    }
    parts.status = StatusCode::NOT_MODIFIED;
    parts.headers.remove(header::CONTENT_TYPE);
    parts.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(parts, Body::empty())
}

fn etag_of(bytes: &[u8]) -> HeaderValue {
    let hash = Sha256::digest(bytes);
    let tag = format!("\"{}\"", hex::encode(&hash[..ETAG_BYTES]));
    HeaderValue::try_from(tag).unwrap_or(HeaderValue::from_static("\"\""))
}

/// Whether `If-None-Match` contains the tag, weak or strong.
fn matches_if_none_match(request_headers: &HeaderMap, tag: &HeaderValue) -> bool {
    let sent_tags = request_headers.get_all(header::IF_NONE_MATCH).iter();
    let sent_tags = sent_tags.filter_map(|value| value.to_str().ok());
    let mut sent_tags = sent_tags.flat_map(|text| text.split(',').map(str::trim));
    sent_tags.any(|one| one == "*" || one.strip_prefix("W/").unwrap_or(one).as_bytes() == tag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weak_and_strong_etags_match() {
        let tag = etag_of(b"{}");
        let text = tag.to_str().unwrap();
        let known = |sent_tags: &[String]| {
            let sent_tags = sent_tags.iter().map(|one| {
                let value = HeaderValue::try_from(one.as_str()).unwrap();
                (header::IF_NONE_MATCH, value)
            });
            matches_if_none_match(&sent_tags.collect(), &tag)
        };
        assert!(known(&[text.to_owned()]));
        assert!(known(&[format!("\"a\", W/{text}")]));
        assert!(known(&["\"a\"".to_owned(), text.to_owned()]));
        assert!(known(&["*".to_owned()]));
        assert!(!known(&[]));
        assert!(!known(&["\"a\"".to_owned()]));
        assert_ne!(etag_of(b"{}"), etag_of(b"[]"));
    }
}
