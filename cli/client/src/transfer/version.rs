//! Decides whether a response continues the bytes that a transfer has. Pure.
//!
//! `If-Range` alone is not enough: servers and caches exist that honour `Range` and ignore it.
//!
//! Without a known digest, resuming needs a strong `ETag`, or a `Last-Modified` that is a second
//! older than the response. If a server sends neither a length nor chunks, only a digest tells a
//! cut from the end.

use std::fmt;

use darner_mirror_upstream::{content_range, validator};
use darner_proto::digest::Digest;
use darner_proto::file::Validator;
use reqwest::StatusCode;
use reqwest::header::{CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderMap, HeaderName};

use super::TransferFault;

/// What is known of the content before it is requested.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExpectedContent {
    pub digest: Option<Digest>,
    pub size: Option<u64>,
}

/// What tells one version of content from another.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContentVersion {
    /// `None` if versions cannot be told apart. Such bytes are never continued.
    identity: Option<ContentIdentity>,
    size: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ContentIdentity {
    /// Any server may continue the bytes, because they are checked at the end.
    Digest(Digest),
    /// A strong `ETag`.
    Tag(String),
    /// `Last-Modified`. A weak `ETag` cannot confirm a version, but it can show a change.
    Date {
        date: String,
        weak_tag: Option<String>,
    },
}

/// The `Range` and `If-Range` of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResumePoint<'a> {
    pub at: u64,
    pub if_range: Option<&'a str>,
}

/// Where the body of a response belongs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Placement {
    /// At the start. The bytes so far are discarded.
    Start(ContentVersion),
    /// After the bytes so far, in content of `size` bytes.
    Rest { size: u64 },
    /// Nowhere. The bytes so far are discarded, and all of the content is requested.
    OtherVersion,
}

impl ExpectedContent {
    pub fn exactly(digest: Digest, size: u64) -> Self {
        let (digest, size) = (Some(digest), Some(size));
        Self { digest, size }
    }
}

impl From<ExpectedContent> for ContentVersion {
    fn from(expected: ExpectedContent) -> Self {
        Self {
            identity: expected.digest.map(ContentIdentity::Digest),
            size: expected.size,
        }
    }
}

impl ContentVersion {
    /// Reads what `Display` wrote. Text that is not understood gives a version without identity.
    pub fn parse(text: &str) -> Self {
        let mut lines = text.lines();
        let first = lines.next().unwrap_or_default();
        let size = lines.next().and_then(|size| size.parse().ok());
        let weak_tag = lines.next().map(str::to_owned);
        let identity = if let Ok(digest) = Digest::parse_key(first) {
            Some(ContentIdentity::Digest(digest))
        } else if Validator::strong_tag(first).is_some() {
            Some(ContentIdentity::Tag(first.to_owned()))
        } else {
            let date = httpdate::parse_http_date(first).ok();
            date.and(Validator::modified(first))
                .map(|validator| ContentIdentity::of(validator, weak_tag.as_deref()))
        };
        Self { identity, size }
    }

    pub fn size(&self) -> Option<u64> {
        self.size
    }

    /// The digest that will check the bytes.
    pub(super) fn digest(&self) -> Option<Digest> {
        match self.identity {
            Some(ContentIdentity::Digest(digest)) => Some(digest),
            _ => None,
        }
    }

    pub fn resume_point(&self, at: u64) -> Option<ResumePoint<'_>> {
        let if_range = match self.identity.as_ref().filter(|_| at > 0)? {
            ContentIdentity::Digest(_) => None,
            ContentIdentity::Tag(text) | ContentIdentity::Date { date: text, .. } => Some(&**text),
        };
        Some(ResumePoint { at, if_range })
    }

    /// Places a response, for a transfer that has `held` bytes of this version.
    pub(super) fn place(
        &self,
        held: u64,
        status: StatusCode,
        headers: &HeaderMap,
        expected: ExpectedContent,
    ) -> Result<Placement, TransferFault> {
        let identity = expected.digest.map(ContentIdentity::Digest).or_else(|| {
            let validator = validator(headers)?;
            Some(ContentIdentity::of(validator, text(headers, &ETAG)))
        });
        let Some((first, stated)) = extent(status, headers) else {
            return self.unusable(held, headers);
        };
        if let Some((expected, found)) = expected.size.zip(stated).filter(|(a, b)| a != b) {
            return Err(TransferFault::Size { expected, found });
        }
        let size = stated.or(expected.size);
        let is_same = identity.is_some()
            && identity == self.identity
            && self.size.zip(size).is_none_or(|(old, new)| old == new);
        // Without a size, the end of a part cannot be told from the end of the content.
        match size.or(self.size) {
            _ if first == 0 && (size.is_some() || status != StatusCode::PARTIAL_CONTENT) => {
                Ok(Placement::Start(Self { identity, size }))
            }
            Some(size) if is_same && first == held => Ok(Placement::Rest { size }),
            _ => self.unusable(held, headers),
        }
    }

    fn unusable(&self, held: u64, headers: &HeaderMap) -> Result<Placement, TransferFault> {
        match self.resume_point(held) {
            Some(_) => Ok(Placement::OtherVersion),
            None => {
                let range = text(headers, &CONTENT_RANGE).unwrap_or_default();
                Err(TransferFault::Range(range.to_owned()))
            }
        }
    }
}

/// A line each for the digest or validator, the size, and a weak tag.
impl fmt::Display for ContentVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = self.size.map(|size| size.to_string()).unwrap_or_default();
        match &self.identity {
            None => writeln!(f, "\n{size}"),
            Some(ContentIdentity::Digest(digest)) => writeln!(f, "{digest}\n{size}"),
            Some(ContentIdentity::Tag(tag)) => writeln!(f, "{tag}\n{size}"),
            Some(ContentIdentity::Date { date, weak_tag }) => {
                writeln!(f, "{date}\n{size}")?;
                weak_tag.iter().try_for_each(|tag| writeln!(f, "{tag}"))
            }
        }
    }
}

impl ContentIdentity {
    fn of(validator: Validator, weak_tag: Option<&str>) -> Self {
        match validator {
            Validator::Tag(tag) => Self::Tag(tag),
            Validator::Modified(date) => Self::Date {
                date,
                weak_tag: weak_tag.map(|tag| tag.trim().to_owned()),
            },
        }
    }
}

/// The offset of a response's first byte, and the size of the whole content if it is stated. `None`
/// if the response has no content, or if its headers contradict each other.
fn extent(status: StatusCode, headers: &HeaderMap) -> Option<(u64, Option<u64>)> {
    let length = text(headers, &CONTENT_LENGTH).and_then(|length| length.parse::<u64>().ok());
    let range = text(headers, &CONTENT_RANGE).and_then(content_range);
    let range =
        range.filter(|(range, _)| length.is_none_or(|length| length == range.end - range.start));
    match (status, range) {
        (StatusCode::RANGE_NOT_SATISFIABLE, _) | (StatusCode::PARTIAL_CONTENT, None) => None,
        (_, None) => Some((0, length)),
        // Some servers send a part with status 200.
        (_, Some((range, size))) => Some((range.start, size)),
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
    const NOW: &str = "Mon, 07 Nov 1994 08:49:37 GMT";

    /// Places a response whose headers are lines of `name: value`.
    fn place(
        version: &ContentVersion,
        held: u64,
        status: u16,
        lines: &str,
    ) -> Result<Placement, TransferFault> {
        let pairs = lines.lines().filter_map(|line| line.split_once(": "));
        let pairs = pairs.chain([("date", NOW)]);
        let headers = pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        let status = StatusCode::from_u16(status).unwrap();
        version.place(held, status, &headers.collect(), ExpectedContent::default())
    }

    fn version_of(lines: &str) -> ContentVersion {
        match place(&ContentVersion::default(), 0, 200, lines) {
            Ok(Placement::Start(version)) => version,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_the_rest_of_the_same_version_continues() {
        let version = version_of("etag: \"1\"\ncontent-length: 10");
        for (status, tag, range, continues) in [
            (206, "\"1\"", "bytes 5-9/10", true),
            (206, "\"1\"", "bytes 5-7/10", true),
            (206, "\"1\"", "bytes 5-7/*", true),
            (200, "\"1\"", "bytes 5-9/10", true),
            (206, "\"2\"", "bytes 5-9/10", false),
            (206, "W/\"1\"", "bytes 5-9/10", false),
            (206, "", "bytes 5-9/10", false),
            (206, "\"1\"", "bytes 5-10/11", false),
            (206, "\"1\"", "bytes 4-9/10", false),
            (206, "\"1\"", "bytes 6-9/10", false),
            (206, "\"1\"", "bytes 5-9/x", false),
            (206, "\"1\"", "", false),
            (206, "\"1\"", "bytes 5-9/10\ncontent-length: 10", false),
            (416, "", "bytes */5", false),
        ] {
            let lines = format!("etag: {tag}\ncontent-range: {range}");
            let expected = if continues {
                Placement::Rest { size: 10 }
            } else {
                Placement::OtherVersion
            };
            let placed = place(&version, 5, status, &lines).unwrap();
            assert_eq!(placed, expected, "{status} {lines}");
        }
    }

    #[test]
    fn a_part_of_content_of_unknown_size_is_not_used() {
        let version = version_of("etag: \"1\"");
        let placed = place(&version, 5, 206, "etag: \"1\"\ncontent-range: bytes 5-7/*");
        assert_eq!(placed.unwrap(), Placement::OtherVersion);
        for range in ["bytes 0-7/*", "bytes 5-9/10"] {
            let placed = place(&version, 0, 206, &format!("content-range: {range}"));
            assert!(matches!(placed, Err(TransferFault::Range(_))), "{range}");
        }
    }

    #[test]
    fn a_date_identifies_a_version_only_if_it_is_settled_and_no_tag_contradicts() {
        for lines in ["", "etag: W/\"1\"", &format!("last-modified: {NOW}")] {
            assert_eq!(version_of(lines).resume_point(5), None, "{lines}");
        }
        let version = version_of(&format!("etag: W/\"1\"\nlast-modified: {OLD}"));
        assert_eq!(version.resume_point(5).unwrap().if_range, Some(OLD));
        for (tag, expected) in [
            (1, Placement::Rest { size: 10 }),
            (2, Placement::OtherVersion),
        ] {
            let lines =
                format!("etag: W/\"{tag}\"\nlast-modified: {OLD}\ncontent-range: bytes 5-9/10");
            assert_eq!(place(&version, 5, 206, &lines).unwrap(), expected);
        }
    }

    #[test]
    fn mutated_versions_are_read_as_they_are_written() {
        let good = [
            "\"5f-61\"\n10\n",
            &format!("{OLD}\n\nW/\"1\"\n"),
            &format!("{}\n1\n", Digest::sha256(b"x")),
        ];
        for text in good {
            assert_eq!(ContentVersion::parse(text).to_string(), text);
        }
        darner_mutate::each_text("partial-versions", &good, |text| {
            let version = ContentVersion::parse(text);
            assert_eq!(ContentVersion::parse(&version.to_string()), version);
        });
    }
}
