//! Validates a registry's response against the request. Pure.
//!
//! The status alone is not trusted: load balancers and web consoles answer any request with 200 and
//! an HTML page. Content that matches its digest needs no further check.

use std::ops::Range;

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::name::Reference;
use darner_proto::oci::{ManifestShape, media_type, signed_payload};
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, WARNING};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use super::body::UpstreamBody;
use super::error::UpstreamFault;
use super::{FetchedManifest, MAX_MANIFEST, ManifestHead};

/// The digest of a manifest, as a registry states it.
pub(super) const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

/// Marks an answer that the registry could not confirm. The OCI distribution specification has
/// clients ignore all codes but 299.
pub const STALE_WARNING: &str =
    r#"299 - "the registry cannot be reached; this is its last known answer""#;

/// The prefix of every manifest media type. Static file servers send other types, guessed from the
/// tag's suffix.
const MANIFEST_TYPES: &str = "application/vnd.";
/// The specification's limit.
const MAX_WARNING: usize = 4096;

/// `Content-Length`, if there is a readable one.
pub fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// `Docker-Content-Digest`. A digest with an unknown algorithm is treated as missing.
pub(super) fn content_digest(headers: &HeaderMap) -> Option<Digest> {
    headers.get(CONTENT_DIGEST)?.to_str().ok()?.parse().ok()
}

/// `Warning`, as the specification lets registries warn the users of a repository.
pub(super) fn warning(headers: &HeaderMap) -> Option<HeaderValue> {
    let mut warnings = headers.get_all(WARNING).iter();
    let warning = warnings.find(|warning| warning.as_bytes().starts_with(b"299 "))?;
    (warning.len() <= MAX_WARNING).then(|| warning.clone())
}

/// Whether a Darner says that it could not check its answer. At a known cache, 110 and 111 of RFC
/// 7234 say so too.
pub(super) fn is_stale(headers: &HeaderMap, is_cache: bool) -> bool {
    headers.get_all(WARNING).iter().any(|warning| {
        let text = warning.as_bytes();
        warning == STALE_WARNING
            || is_cache && (text.starts_with(b"110 ") || text.starts_with(b"111 "))
    })
}

/// `Content-Type` without parameters.
pub(super) fn media_type(headers: &HeaderMap) -> Option<String> {
    let value = headers.get(CONTENT_TYPE)?.to_str().ok()?;
    let essence = value.split(';').next().unwrap_or_default().trim();
    media_type::is_valid(essence).then(|| essence.to_ascii_lowercase())
}

/// `Content-Type`, where it is that of a manifest.
pub(super) fn header_manifest_type(headers: &HeaderMap) -> Option<String> {
    media_type(headers).filter(|declared| declared.starts_with(MANIFEST_TYPES))
}

/// Describes a manifest from the response headers; `None` if the manifest must be fetched to
/// identify it. The media type is empty if the headers have none.
pub(super) fn head(reference: &Reference, headers: &HeaderMap) -> Option<ManifestHead> {
    let declared = content_digest(headers);
    let digest = match reference {
        Reference::Digest(requested)
            if declared.is_some_and(|declared| differs(&declared, requested)) =>
        {
            None
        }
        Reference::Digest(requested) => Some(*requested),
        Reference::Tag(_) => declared,
    };
    let media_type = header_manifest_type(headers);
    // A server that sends neither a digest nor a manifest type may not be a registry.
    if digest.is_none() || (declared.is_none() && media_type.is_none()) {
        return None;
    }
    Some(ManifestHead {
        manifest: None,
        digest,
        media_type: media_type.unwrap_or_default(),
        size: content_length(headers).filter(|size| *size > 0),
    })
}

/// Whether two digests cannot be of the same bytes: only those of one algorithm compare.
fn differs(one: &Digest, other: &Digest) -> bool {
    one.algorithm() == other.algorithm() && one != other
}

/// Reads and validates the manifest in a response.
pub(super) async fn manifest(
    reference: &Reference,
    headers: &HeaderMap,
    body: UpstreamBody,
) -> Result<FetchedManifest, UpstreamFault> {
    if content_length(headers).is_some_and(|length| length > MAX_MANIFEST as u64) {
        return Err(UpstreamFault::Large);
    }
    let bytes = body.document(MAX_MANIFEST).await;
    let bytes = bytes.map_err(|fault| match fault {
        UpstreamFault::BodyLimit(_) => UpstreamFault::Large,
        fault => fault,
    })?;
    validate_manifest(reference, headers, bytes)
}

/// Checks that the body is the requested manifest.
fn validate_manifest(
    reference: &Reference,
    headers: &HeaderMap,
    bytes: Bytes,
) -> Result<FetchedManifest, UpstreamFault> {
    let requested = match reference {
        Reference::Digest(requested) if requested.matches(&bytes) => Some(*requested),
        // Content is stored by the digest of all its bytes, signatures included.
        Reference::Digest(requested)
            if signed_payload(&bytes).is_some_and(|payload| requested.matches(&payload)) =>
        {
            None
        }
        Reference::Digest(_) => {
            return Err(UpstreamFault::InvalidResponse(
                "a manifest of another digest",
            ));
        }
        // Ignore `Docker-Content-Digest`: it may be the digest of another format of the manifest.
        Reference::Tag(_) => None,
    };
    let shape = ManifestShape::of(&bytes);
    if requested.is_none() && shape.is_none() {
        return Err(UpstreamFault::InvalidResponse(
            "a body that is not a manifest",
        ));
    }
    let written = shape.and_then(|shape| shape.media_type().map(str::to_owned));
    let media_type = header_manifest_type(headers)
        .or(written)
        .or_else(|| media_type(headers));
    Ok(FetchedManifest {
        digest: requested.unwrap_or_else(|| Digest::sha256(&bytes)),
        media_type: media_type.ok_or(UpstreamFault::InvalidResponse(
            "a manifest without a media type",
        ))?,
        bytes,
    })
}

/// The media type that a manifest declares, or else the one inferred from its fields.
pub fn declared_media_type(manifest: &[u8]) -> Option<String> {
    ManifestShape::of(manifest)?.media_type().map(str::to_owned)
}

/// The byte range that a response delivers, for a blob of `size` bytes. The flag is `true` for
/// exactly the range `requested`, `false` for the whole blob.
pub(super) fn blob_range(
    status: StatusCode,
    headers: &HeaderMap,
    requested: &Range<u64>,
    size: u64,
) -> Result<(bool, Range<u64>), UpstreamFault> {
    let (ranged, range) = match status {
        StatusCode::PARTIAL_CONTENT => {
            check_content_range(headers, requested, size)?;
            (true, requested.clone())
        }
        StatusCode::OK => (false, 0..size),
        _ => return Err(UpstreamFault::Status(status)),
    };
    match content_length(headers) {
        Some(length) if length != range.end - range.start => Err(UpstreamFault::InvalidResponse(
            "a blob of another size than its manifest says",
        )),
        _ => Ok((ranged, range)),
    }
}

/// The range of a request that names a single one, with both ends.
pub(super) fn requested_range(headers: &HeaderMap) -> Option<Range<u64>> {
    let range = headers.get(http::header::RANGE)?.to_str().ok()?;
    let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
    let range = first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?;
    (!range.is_empty()).then_some(range)
}

/// Whether a success is only a page, such as a gateway's login form. It proves no access: a probe
/// has no bytes that could be checked against the digest.
pub fn is_web_page(status: StatusCode, headers: &HeaderMap) -> bool {
    status.is_success()
        && media_type(headers).is_some_and(|declared| declared == "text/html")
        && content_digest(headers).is_none()
}

fn check_content_range(
    headers: &HeaderMap,
    requested: &Range<u64>,
    size: u64,
) -> Result<(), UpstreamFault> {
    let value = headers
        .get(CONTENT_RANGE)
        .and_then(|value| value.to_str().ok());
    let (range, total) = value
        .and_then(content_range)
        .ok_or(UpstreamFault::InvalidResponse(
            "a 206 without a readable Content-Range",
        ))?;
    if range != *requested {
        return Err(UpstreamFault::InvalidResponse(
            "another range than the one asked for",
        ));
    }
    if total.is_some_and(|total| total != size) {
        return Err(UpstreamFault::InvalidResponse(
            "a blob of another size than its manifest says",
        ));
    }
    Ok(())
}

/// Parses `bytes 0-9/10` or `bytes 0-9/*` into the range and the total size.
pub fn content_range(text: &str) -> Option<(Range<u64>, Option<u64>)> {
    let (unit, rest) = text.split_once(' ')?;
    let (range, total) = rest.trim().split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let (first, last) = (number(first)?, number(last)?);
    let total = match total {
        "*" => None,
        total => Some(number(total)?),
    };
    let end = last.checked_add(1)?;
    let fits = first <= last && total.is_none_or(|total| end <= total);
    (unit.eq_ignore_ascii_case("bytes") && fits).then_some((first..end, total))
}

/// Digits only: the standard parser takes a plus sign, too.
fn number(text: &str) -> Option<u64> {
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| text.parse().ok()).flatten()
}

#[cfg(test)]
mod tests {
    use darner_mock::headers;
    use darner_proto::oci::media_type::{
        DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST, SCHEMA1_SIGNED, SCHEMA1_UNSIGNED,
    };
    use proptest::prelude::*;

    use super::*;

    fn range(
        status: u16,
        list: &[(&'static str, &str)],
        requested: Range<u64>,
    ) -> Option<(bool, Range<u64>)> {
        let status = StatusCode::from_u16(status).unwrap();
        blob_range(status, &headers(list), &requested, 100).ok()
    }

    #[test]
    fn a_206_must_be_what_was_asked_for() {
        let requested = 10..20;
        let good = [("content-range", "bytes 10-19/100")];
        assert_eq!(range(206, &good, requested.clone()), Some((true, 10..20)));
        let unknown_total = [("content-range", "bytes 10-19/*")];
        assert!(range(206, &unknown_total, requested.clone()).is_some());
        for bad in [
            "bytes 10-20/100",
            "bytes 0-9/100",
            "bytes 10-19/101",
            "bytes 10-19/15",
            "bytes 19-10/100",
            "bytes +10-19/100",
            "bytes 10-19",
            "items 10-19/100",
            "bytes */100",
            "10-19/100",
            "bytes 10-18446744073709551615/*",
        ] {
            let list = [("content-range", bad)];
            assert!(range(206, &list, requested.clone()).is_none(), "{bad}");
        }
        assert!(range(206, &[], requested.clone()).is_none());
        let short = [
            ("content-range", "bytes 10-19/100"),
            ("content-length", "9"),
        ];
        assert!(range(206, &short, requested).is_none());
    }

    #[test]
    fn a_200_is_the_whole_content() {
        let right = [("content-length", "100")];
        assert_eq!(range(200, &right, 10..20), Some((false, 0..100)));
        assert_eq!(range(200, &[], 0..100), Some((false, 0..100)));
        assert!(range(200, &[("content-length", "10")], 10..20).is_none());
        assert!(range(204, &[], 0..100).is_none());
    }

    fn validated_type(
        reference: &str,
        list: &[(&'static str, &str)],
        body: &'static str,
    ) -> Option<String> {
        let reference = reference.parse().unwrap();
        let manifest = validate_manifest(
            &reference,
            &headers(list),
            Bytes::from_static(body.as_bytes()),
        );
        let manifest = manifest.ok()?;
        assert!(manifest.digest.matches(&manifest.bytes));
        Some(manifest.media_type)
    }

    #[test]
    fn the_type_is_the_registrys_if_it_is_one_of_manifests_else_the_manifests_own() {
        const IMAGE: &str = r#"{"layers":[]}"#;
        const WRITTEN: &str =
            r#"{"mediaType":"application/vnd.docker.distribution.manifest.v2+json","layers":[]}"#;
        for (declared, body, expected) in [
            (DOCKER_MANIFEST, IMAGE, DOCKER_MANIFEST),
            (
                "Application/vnd.oci.image.index.v1+json; charset=utf-8",
                IMAGE,
                OCI_INDEX,
            ),
            ("", WRITTEN, DOCKER_MANIFEST),
            ("application/json", WRITTEN, DOCKER_MANIFEST),
            ("text/html", WRITTEN, DOCKER_MANIFEST),
            ("application/gzip", r#"{"manifests":[]}"#, OCI_INDEX),
            ("text/plain; charset=utf-8", IMAGE, OCI_MANIFEST),
            ("", r#"{"config":{},"layers":null}"#, OCI_MANIFEST),
            (
                "",
                r#"{"schemaVersion":1,"fsLayers":[],"signatures":[]}"#,
                SCHEMA1_SIGNED,
            ),
            ("", r#"{"schemaVersion":1,"fsLayers":[]}"#, SCHEMA1_UNSIGNED),
            (
                "",
                r#"{"config":{"mediaType":"application/vnd.docker.container.image.v1+json"}}"#,
                DOCKER_MANIFEST,
            ),
            (
                "application/json",
                r#"{"schemaVersion":2}"#,
                "application/json",
            ),
        ] {
            let list = [("content-type", declared)];
            let list = if declared.is_empty() { &[][..] } else { &list };
            assert_eq!(
                validated_type("v1", list, body).as_deref(),
                Some(expected),
                "{declared} {body}"
            );
        }
    }

    #[test]
    fn non_manifests_are_rejected_whatever_their_content_type() {
        const PAGE: &str = "<!DOCTYPE html><html></html>";
        for body in [
            PAGE,
            "",
            "{}",
            "[]",
            "null",
            r#"{"errors":[{"code":"UNKNOWN"}]}"#,
            r#"{"schemaVersion":2,"#,
        ] {
            for declared in ["text/html", "application/json", OCI_MANIFEST] {
                assert_eq!(
                    validated_type("v1", &[("content-type", declared)], body),
                    None,
                    "{declared} {body}"
                );
            }
        }
        // Content that matches the requested digest is accepted.
        let digest = Digest::sha256(PAGE.as_bytes()).to_string();
        assert!(validated_type(&digest, &[("content-type", OCI_MANIFEST)], PAGE).is_some());
        assert_eq!(
            validated_type(&digest, &[("content-type", OCI_MANIFEST)], "{}"),
            None
        );
        // A tag resolves to the digest of the body, not to the one in the headers.
        let declared = [("docker-content-digest", digest.as_str())];
        assert!(validated_type("v1", &declared, r#"{"layers":[]}"#).is_some());
    }

    #[test]
    fn headers_say_what_a_manifest_is_or_that_it_has_to_be_read() {
        let digest = Digest::sha256(b"x").to_string();
        let declared = ("docker-content-digest", digest.as_str());
        for (reference, list, expected) in [
            (
                "v1",
                &[declared, ("content-type", OCI_INDEX)][..],
                Some(OCI_INDEX),
            ),
            (
                "v1",
                &[declared, ("content-type", "application/json")],
                Some(""),
            ),
            ("v1", &[declared], Some("")),
            ("v1", &[("content-type", OCI_INDEX)], None),
            ("v1", &[("content-type", "text/html")], None),
            (&digest, &[("content-type", "text/html")], None),
            (&digest, &[("content-type", OCI_INDEX)], Some(OCI_INDEX)),
        ] {
            let described = head(&reference.parse().unwrap(), &headers(list));
            let described = described.map(|head| head.media_type);
            assert_eq!(described.as_deref(), expected, "{reference} {list:?}");
        }
        let other = Digest::sha256(b"y").to_string().parse().unwrap();
        assert_eq!(head(&other, &headers(&[declared])), None);
    }

    proptest! {
        #[test]
        fn content_ranges_are_read_as_written(first in 0..u64::MAX / 2, length in 1..u64::MAX / 4, more in 0..100u64) {
            let last = first + length - 1;
            let total = last + 1 + more;
            let text = format!("bytes {first}-{last}/{total}");
            prop_assert_eq!(content_range(&text), Some((first..last + 1, Some(total))));
        }

        #[test]
        fn any_text_is_read_without_panic(text in "[a-z0-9 /*+-]{0,40}") {
            let _ = content_range(&text);
        }
    }

    #[test]
    fn mutated_responses_give_valid_ranges_and_media_types() {
        let good = [
            r#"{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[]}"#,
            r#"{"schemaVersion":1,"signatures":[{"header":{"jwk":{}}}]}"#,
            "bytes 0-5/10",
            "bytes */10",
            "bytes 5-9/*",
        ];
        darner_mutate::each_text("upstream-responses", &good, |text| {
            if let Some((range, Some(size))) = content_range(text) {
                assert!(range.start <= range.end && range.end <= size, "{text}");
            }
            if let Some(media_type) = declared_media_type(text.as_bytes()) {
                assert!(http::HeaderValue::from_str(&media_type).is_ok(), "{text}");
            }
        });
    }
}
