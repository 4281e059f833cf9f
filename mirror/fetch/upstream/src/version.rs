//! Which version of a file an answer is about, and whether it may be shared. Pure.

use std::time::{Duration, SystemTime};

use darner_proto::file::Validator;
use http::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_RANGE, DATE, ETAG, LAST_MODIFIED, SET_COOKIE, VARY,
};
use http::{HeaderMap, HeaderName, StatusCode};
use url::Url;

use super::validate::{content_length, content_range};

/// A file that was changed less than this before the answer may change again without its date
/// changing (RFC 9110, section 8.8.2.2).
const SETTLED_AFTER: Duration = Duration::from_secs(1);
/// `Vary` values that do not prevent sharing: the encoding (always identity here), CORS headers and
/// the range.
const HARMLESS: [&str; 5] = [
    "accept-encoding",
    "origin",
    "access-control-request-headers",
    "access-control-request-method",
    "range",
];

/// The Hugging Face Hub sends `Vary: Accept` with its files, although only its pages vary. Its
/// files are recognised by this commit header.
const HUB_COMMIT: HeaderName = HeaderName::from_static("x-repo-commit");
const HUB_VARIES_BY: &str = "accept";

/// Google's storage marks every object that is not public as `private`. An object has the same
/// bytes for all readers, and the storage checks each reader's URL. It is recognised by headers or
/// a signature with this prefix.
const OF_GOOGLE: &str = "x-goog-";

/// The validator that identifies the response's version: a strong `ETag`, else `Last-Modified`.
pub fn validator(headers: &HeaderMap) -> Option<Validator> {
    let text = |name| headers.get(name)?.to_str().ok();
    let tag = text(ETAG).and_then(Validator::strong_tag);
    tag.or_else(|| settled_date(headers).and(Validator::modified(text(LAST_MODIFIED)?)))
}

/// `Last-Modified`, if the file cannot change again without changing it.
pub fn settled_date(headers: &HeaderMap) -> Option<SystemTime> {
    let date = |name| httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok();
    let changed = date(LAST_MODIFIED)?;
    (date(DATE)?.duration_since(changed).ok()? >= SETTLED_AFTER).then_some(changed)
}

/// Whether the answer is about the version `expected`. A date that is too young to be a validator
/// of its own still says that nothing has changed.
pub(super) fn is_of(headers: &HeaderMap, expected: &Validator) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    match expected {
        Validator::Tag(tag) => text(ETAG) == Some(tag),
        Validator::Modified(date) => text(LAST_MODIFIED) == Some(date),
    }
}

/// The size of the whole file, if the answer tells.
pub(super) fn size(status: StatusCode, headers: &HeaderMap) -> Option<u64> {
    match status {
        StatusCode::PARTIAL_CONTENT => {
            let range = headers.get(CONTENT_RANGE)?.to_str().ok()?;
            content_range(range)?.1
        }
        _ => content_length(headers),
    }
}

/// Whether the response may be shared between clients.
pub(super) fn may_be_shared(url: &Url, headers: &HeaderMap) -> bool {
    let parts = |name| {
        let values = headers.get_all(name).into_iter();
        values
            .flat_map(|value| value.to_str().unwrap_or("*").split(','))
            .map(|part| part.trim().to_ascii_lowercase())
            .collect::<Vec<_>>()
    };
    let is_of_google = headers
        .keys()
        .any(|name| name.as_str().starts_with(OF_GOOGLE))
        || url
            .query_pairs()
            .any(|(name, _)| name.to_ascii_lowercase().starts_with(OF_GOOGLE));
    let is_private = parts(CACHE_CONTROL).iter().any(|part| {
        part == "no-store" || (part == "private" && !is_of_google) || part.starts_with("private=")
    });
    let varies = parts(VARY).iter().any(|part| {
        let is_of_hub = part == HUB_VARIES_BY && headers.contains_key(&HUB_COMMIT);
        !part.is_empty() && !is_of_hub && !HARMLESS.contains(&part.as_str())
    });
    let encoded = parts(CONTENT_ENCODING)
        .iter()
        .any(|part| part != "identity");
    !is_private && !varies && !encoded && !headers.contains_key(SET_COOKIE)
}

#[cfg(test)]
mod tests {
    use darner_mock::headers;

    use super::*;

    const CHANGED: (&str, &str) = ("last-modified", "Sun, 06 Nov 1994 08:49:37 GMT");
    const LATER: (&str, &str) = ("date", "Sun, 06 Nov 1994 08:49:38 GMT");
    const AT_ONCE: (&str, &str) = ("date", "Sun, 06 Nov 1994 08:49:37 GMT");

    #[test]
    fn a_strong_tag_counts_and_else_a_settled_date() {
        let tag = Validator::strong_tag("\"a\"");
        let date = Validator::modified(CHANGED.1);
        for (list, expected) in [
            (&[("etag", "\"a\""), CHANGED, LATER][..], &tag),
            (&[("etag", "\"a\"")], &tag),
            (&[("etag", "W/\"a\""), CHANGED, LATER], &date),
            (&[CHANGED, LATER], &date),
            (&[CHANGED, AT_ONCE], &None),
            (&[CHANGED], &None),
            (&[("etag", "W/\"a\"")], &None),
            (&[("last-modified", "yesterday"), LATER], &None),
            (&[], &None),
        ] {
            assert_eq!(&validator(&headers(list)), expected, "{list:?}");
        }
        assert!(is_of(&headers(&[CHANGED, AT_ONCE]), &date.unwrap()));
        assert!(!is_of(&headers(&[("etag", "\"b\"")]), &tag.unwrap()));
    }

    #[test]
    fn private_responses_are_not_shared() {
        let url = Url::parse("https://a.example/b?Signature=c").unwrap();
        for list in [
            &[("cache-control", "max-age=0, No-Store")][..],
            &[("cache-control", "private")],
            &[("cache-control", "no-store"), ("x-goog-generation", "1")],
            &[("vary", "*")],
            &[("vary", "Origin, Accept")],
            &[("vary", "Accept-Encoding, Cookie")],
            &[("content-encoding", "gzip")],
            &[("set-cookie", "a=b")],
        ] {
            assert!(!may_be_shared(&url, &headers(list)), "{list:?}");
        }
        for list in [
            &[("cache-control", "public, max-age=60")][..],
            &[("cache-control", "private"), ("x-goog-generation", "1")],
            &[("vary", "Accept-Encoding, Origin")],
            &[("vary", "Origin, Accept"), ("x-repo-commit", "1")],
            &[],
        ] {
            assert!(may_be_shared(&url, &headers(list)), "{list:?}");
        }
    }

    #[test]
    fn the_size_is_the_whole_files() {
        let part = headers(&[("content-range", "bytes 0-0/100"), ("content-length", "1")]);
        assert_eq!(size(StatusCode::PARTIAL_CONTENT, &part), Some(100));
        assert_eq!(size(StatusCode::OK, &part), Some(1));
        assert_eq!(size(StatusCode::OK, &headers(&[])), None);
    }
}
