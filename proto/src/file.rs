//! Files of any kind, identified by URL and version.
//!
//! A file's digest is unknown until all of it was read. Nodes that want the same file therefore
//! agree on a key made of what its server says beforehand: the URL without the parts that differ
//! between callers, the size and the validator. A changed file gets another key, so pieces of two
//! versions never mix. The bytes are checked against piece hashes signed by the nodes that read
//! them. Hashes signed by untrusted hosts are never used.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use sha2::Digest as _;
use url::Url;

use crate::digest::Digest;
use crate::invalid::Invalid;
use crate::name::Repository;

/// Request header for a file's availability: the URL at which it can be read.
pub const FILE_URL: &str = "darner-file-url";
/// Request header for the same: the [`Validator`] of the wanted version.
pub const FILE_VALIDATOR: &str = "darner-file-validator";

/// Longer validators are ignored; those seen in the wild have some forty bytes.
const MAX_VALIDATOR: usize = 512;
/// The longest URL that nodes and the manager pass on.
const MAX_URL: usize = 4096;
/// Keeps keys apart from hashes of anything else.
const KEY_PREFIX: &[u8] = b"darner file\0";

/// Where content can be read from outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContentOrigin {
    /// As a blob of this repository.
    Repository(Repository),
    /// As a file. Nodes send this to each other but never to a scheduler, since a URL may be
    /// signed.
    File(Arc<FileLocation>),
}

#[derive(Clone, PartialEq, Eq)]
pub struct FileLocation {
    /// The URL as the client gave it, possibly with a signature.
    pub url: String,
    /// The wanted version; `None` only if the digest of the content is known.
    pub validator: Option<Validator>,
}

/// A URL that the manager hands to nodes; it contains no user name or password.
#[derive(Clone, PartialEq, Eq)]
pub struct FileUrl(Url);

impl FileUrl {
    /// The full URL. Its query may contain a secret.
    pub fn url(&self) -> &Url {
        &self.0
    }
}

impl FromStr for FileUrl {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let invalid = |why| Invalid::new("file", why);
        if text.len() > MAX_URL {
            return Err(invalid("has a URL of more than 4096 bytes"));
        }
        let url = Url::parse(text).map_err(|_| invalid("has no URL"))?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err(invalid("is at no http:// or https:// URL"));
        }
        if !url.username().is_empty() || url.password().is_some() {
            return Err(invalid("has a URL with a user in it"));
        }
        Ok(Self(url))
    }
}

/// Omits the query, which may contain a secret.
impl fmt::Display for FileUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(without_query(self.0.as_str()))
    }
}

impl fmt::Debug for FileUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FileUrl({self})")
    }
}

/// The URL without its query and fragment, which may contain secrets: for logs and messages.
pub fn without_query(url: &str) -> &str {
    url.split(['?', '#']).next().unwrap_or_default()
}

/// A URL or a name that is not valid, as an error may quote it: without its query and its
/// credentials.
pub fn without_secrets(text: &str) -> String {
    let start = text.find("://").map_or(0, |at| at + 3);
    let (scheme, rest) = text.split_at(start);
    // A password that is not escaped may contain any character, and an image's name has an @ before
    // its digest.
    let mut signs = rest.rmatch_indices('@').map(|(at, _)| rest.split_at(at));
    let is_digest = |after: &str| after.starts_with("@sha256:") || after.starts_with("@sha512:");
    match signs.find(|(_, after)| !is_digest(after)) {
        Some((before, after)) if is_login(before, !scheme.is_empty()) => {
            format!("{scheme}***{}", without_query(after))
        }
        _ => without_query(text).to_owned(),
    }
}

/// Whether the text before an `@` is `user:password` or a URL's token, and not a host with a path.
fn is_login(text: &str, has_scheme: bool) -> bool {
    let Some((authority, _)) = text.split_once('/') else {
        return has_scheme || text.contains(':');
    };
    let port = authority.rsplit_once(':').map(|(_, port)| port);
    authority.contains('@') || port.is_some_and(|port| port.parse::<u16>().is_err())
}

impl From<Repository> for ContentOrigin {
    fn from(repository: Repository) -> Self {
        Self::Repository(repository)
    }
}

impl ContentOrigin {
    pub fn repository(&self) -> Option<&Repository> {
        match self {
            Self::Repository(repository) => Some(repository),
            Self::File(_) => None,
        }
    }
}

/// Omits the query, which may contain a secret.
impl fmt::Display for FileLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(without_query(&self.url))
    }
}

impl fmt::Debug for FileLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Located({self}, {:?})", self.validator)
    }
}

impl fmt::Display for ContentOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Repository(repository) => repository.fmt(f),
            Self::File(located) => located.fmt(f),
        }
    }
}

/// Identifies one version of a file (RFC 9110, section 8.8).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Validator {
    /// A strong entity tag, with its quotes.
    Tag(String),
    /// `Last-Modified` as the server wrote it; used together with the size if there is no strong
    /// tag.
    Modified(String),
}

impl Validator {
    /// Parses an `ETag`; `None` unless it is a strong tag.
    pub fn strong_tag(text: &str) -> Option<Self> {
        let inner = text.strip_prefix('"')?.strip_suffix('"')?;
        let is_tag = |byte: u8| byte == 0x21 || (0x23..=0x7e).contains(&byte);
        let fits = text.len() <= MAX_VALIDATOR && inner.bytes().all(is_tag);
        fits.then(|| Self::Tag(text.to_owned()))
    }

    /// Takes a `Last-Modified` value; the caller has checked that it is a date.
    pub fn modified(text: &str) -> Option<Self> {
        let is_date = |byte: u8| byte == b' ' || byte.is_ascii_graphic();
        let fits = !text.is_empty() && text.len() <= MAX_VALIDATOR && text.bytes().all(is_date);
        fits.then(|| Self::Modified(text.to_owned()))
    }

    /// The key of this version of the `size` bytes at `url`.
    pub fn key(&self, url: &str, size: u64) -> Digest {
        let mut hasher = sha2::Sha256::new();
        hasher.update(KEY_PREFIX);
        // Neither a URL nor a validator contains a zero byte.
        hasher.update(format!("{url}\0{size}\0{self}"));
        Digest::File(hasher.finalize().into())
    }
}

/// The wire format: `tag "…"` or `modified …`.
impl fmt::Display for Validator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag(tag) => write!(f, "tag {tag}"),
            Self::Modified(date) => write!(f, "modified {date}"),
        }
    }
}

impl FromStr for Validator {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let parsed = match text.split_once(' ') {
            Some(("tag", tag)) => Self::strong_tag(tag),
            Some(("modified", date)) => Self::modified(date),
            _ => None,
        };
        parsed.ok_or_else(|| Invalid::new("validator", "is neither a strong tag nor a date"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn only_strong_tags_are_validators() {
        assert!(Validator::strong_tag("\"5f-61\"").is_some());
        assert!(Validator::strong_tag("\"\"").is_some());
        let long = format!("\"{}\"", "x".repeat(MAX_VALIDATOR));
        for text in [
            "W/\"5f\"", "5f", "\"", "", "\"a\"b\"", "\"a\nb\"", "\"é\"", &long,
        ] {
            assert_eq!(Validator::strong_tag(text), None, "{text}");
        }
    }

    #[test]
    fn a_key_depends_on_everything_it_is_made_of() {
        let tag = Validator::strong_tag("\"a\"").unwrap();
        let other = Validator::strong_tag("\"b\"").unwrap();
        let date = Validator::modified("\"a\"").unwrap();
        let mut keys: Vec<_> = [&tag, &other, &date]
            .iter()
            .flat_map(|validator| {
                [("https://a/", 1), ("https://a/", 2), ("https://b/", 1)]
                    .map(|(url, size)| validator.key(url, size))
            })
            .collect();
        keys.sort_unstable();
        keys.dedup();
        assert_eq!(keys.len(), 9);
        assert!(keys.iter().all(|key| !key.is_of_content()));
    }

    #[test]
    fn a_distributed_url_has_no_credentials() {
        let url: FileUrl = "https://a.example/b?sig=secret".parse().unwrap();
        assert_eq!(url.to_string(), "https://a.example/b");
        assert_eq!(format!("{url:?}"), "FileUrl(https://a.example/b)");
        assert_eq!(url.url().as_str(), "https://a.example/b?sig=secret");
        let long = format!("https://a.example/{}", "x".repeat(MAX_URL));
        for text in ["", "a/b", "file:///a", "http://", "https://u:p@a/b", &long] {
            assert!(text.parse::<FileUrl>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn validators_survive_the_wire(tag in "\"[!#-~]{0,40}\"", date in "[!-~][ -~]{0,40}") {
            for validator in [Validator::strong_tag(&tag), Validator::modified(&date)] {
                let validator = validator.unwrap();
                prop_assert_eq!(validator.to_string().parse(), Ok(validator));
            }
        }

        #[test]
        fn parsing_a_validator_never_panics(text in ".{0,60}") {
            let _ = text.parse::<Validator>();
        }
    }

    #[test]
    fn a_quoted_name_has_no_credentials() {
        for (text, expected) in [
            (
                "https://ann:secret@r.test/v2?secret",
                "https://***@r.test/v2",
            ),
            ("https://secret@r.test", "https://***@r.test"),
            (
                "ann:se/c#r@et@r.test/app@sha256:ab",
                "***@r.test/app@sha256:ab",
            ),
            (
                "https://r.test:8443/a?secret=b:c@d",
                "https://r.test:8443/a",
            ),
        ] {
            assert_eq!(without_secrets(text), expected);
        }
        for name in [
            "app:1@sha256:ab",
            "r.test:5000/app@ab",
            "hf://team/model@main",
        ] {
            assert_eq!(without_secrets(name), name);
        }
    }
}
