//! Conditional requests (RFC 9110, section 13.1).

use std::time::SystemTime;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, Response, StatusCode, header};

/// Whether the client already has the version that the headers in `file_headers` describe (sections
/// 13.1.2 and 13.1.3).
pub fn is_known(request: &HeaderMap, file_headers: &HeaderMap) -> bool {
    if request.contains_key(header::IF_NONE_MATCH) {
        let bare = |tag: &str| tag.trim_start_matches("W/").to_owned();
        let tag = file_headers
            .get(header::ETAG)
            .and_then(|tag| tag.to_str().ok());
        return tag.is_some_and(|tag| {
            tags(request, header::IF_NONE_MATCH).any(|one| one == "*" || bare(one) == bare(tag))
        });
    }
    date(request, header::IF_MODIFIED_SINCE).is_some_and(|since| {
        date(file_headers, header::LAST_MODIFIED).is_some_and(|modified| modified <= since)
    })
}

/// Whether the client demands another version than the one that the headers in `file_headers`
/// describe (sections 13.1.1 and 13.1.4). Clients that read a file in parts notice a change that
/// way.
pub fn wants_other_version(request: &HeaderMap, file_headers: &HeaderMap) -> bool {
    if request.contains_key(header::IF_MATCH) {
        let tag = file_headers
            .get(header::ETAG)
            .and_then(|tag| tag.to_str().ok());
        let strong = tag.filter(|tag| !tag.starts_with("W/"));
        return !tags(request, header::IF_MATCH).any(|one| one == "*" || Some(one) == strong);
    }
    let since = date(request, header::IF_UNMODIFIED_SINCE);
    let modified = date(file_headers, header::LAST_MODIFIED);
    since
        .zip(modified)
        .is_some_and(|(since, modified)| modified > since)
}

/// What `If-Range` must name (section 13.1.5): the strong entity tag, or else the date.
pub(super) fn validator(file_headers: &HeaderMap) -> &str {
    let text = |name| file_headers.get(name)?.to_str().ok();
    let strong = text(header::ETAG).filter(|tag| !tag.starts_with("W/"));
    strong.or(text(header::LAST_MODIFIED)).unwrap_or_default()
}

/// Replaces a successful response; refusals are kept.
pub fn not_modified(mut response: Response<Body>) -> Response<Body> {
    if !response.status().is_success() {
        return response;
    }
    *response.status_mut() = StatusCode::NOT_MODIFIED;
    for name in [header::CONTENT_LENGTH, header::CONTENT_RANGE] {
        response.headers_mut().remove(name);
    }
    response.map(|_| Body::empty())
}

/// The entity tags in a list; a tag may contain commas.
fn tags(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lists = headers.get_all(name).into_iter();
    lists
        .filter_map(|list| list.to_str().ok())
        .flat_map(|list| {
            let mut quoted = false;
            let ends = move |letter| {
                quoted ^= letter == '"';
                letter == ',' && !quoted
            };
            list.split(ends).map(str::trim)
        })
}

fn date(headers: &HeaderMap, name: HeaderName) -> Option<SystemTime> {
    httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use darner_mock::headers;

    use super::*;

    #[test]
    fn detects_that_the_client_has_the_version() {
        const OLD: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
        const NEW: &str = "Mon, 07 Nov 1994 08:49:37 GMT";
        let file_headers = headers(&[("etag", "\"a\""), ("last-modified", OLD)]);
        for (request, known) in [
            (&[("if-none-match", "\"b\", W/\"a\"")][..], true),
            (&[("if-none-match", "*")], true),
            (
                &[("if-none-match", "\"b"), ("if-none-match", "\"a\"")],
                true,
            ),
            (
                &[("if-none-match", "\"b\""), ("if-modified-since", NEW)],
                false,
            ),
            (&[("if-modified-since", OLD)], true),
            (&[("if-modified-since", NEW)], true),
            (
                &[("if-modified-since", "Sat, 05 Nov 1994 08:49:37 GMT")],
                false,
            ),
            (&[("if-modified-since", "yesterday")], false),
            (&[], false),
        ] {
            assert_eq!(
                is_known(&headers(request), &file_headers),
                known,
                "{request:?}"
            );
        }
    }

    #[test]
    fn a_client_that_wants_another_version_is_noticed() {
        const OLD: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
        const NEW: &str = "Mon, 07 Nov 1994 08:49:37 GMT";
        let tagged = headers(&[("etag", "\"a,b\""), ("last-modified", NEW)]);
        let weak = headers(&[("etag", "W/\"a\""), ("last-modified", NEW)]);
        let no_validators = headers(&[]);
        for (request, file_headers, another) in [
            (&[][..], &tagged, false),
            (&[("if-match", "\"c\", \"a,b\"")], &tagged, false),
            (
                &[("if-match", "\"c\""), ("if-match", "\"a,b\"")],
                &tagged,
                false,
            ),
            (&[("if-match", "*")], &tagged, false),
            (&[("if-match", "\"a\"")], &tagged, true),
            (&[("if-match", "W/\"a,b\"")], &tagged, true),
            (&[("if-match", "W/\"a\"")], &weak, true),
            (&[("if-match", "\"a\"")], &no_validators, true),
            // An entity tag takes precedence over a date.
            (
                &[("if-match", "\"a,b\""), ("if-unmodified-since", OLD)],
                &tagged,
                false,
            ),
            (&[("if-unmodified-since", OLD)], &tagged, true),
            (&[("if-unmodified-since", NEW)], &tagged, false),
            (&[("if-unmodified-since", "yesterday")], &tagged, false),
            (&[("if-unmodified-since", OLD)], &no_validators, false),
        ] {
            assert_eq!(
                wants_other_version(&headers(request), file_headers),
                another,
                "{request:?}"
            );
        }
    }
}
