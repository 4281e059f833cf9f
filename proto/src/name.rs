//! Registry, repository and tag names by the grammar of the OCI distribution specification.
//!
//! Values of these types are safe in a URL path. Whether a registry may be contacted is decided
//! elsewhere.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use url::Host;

use crate::digest::Digest;
use crate::invalid::Invalid;

/// The longest repository name that registries are required to accept.
const MAX_REPOSITORY: usize = 255;
/// As long as a DNS name may be.
const MAX_REGISTRY: usize = 253;
const MAX_TAG: usize = 128;
/// The registry of image names that have none.
pub const DOCKER_HUB: &str = "docker.io";
/// Other names of that registry.
pub const DOCKER_HUB_ALIASES: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];
/// What precedes a repository of Docker Hub whose name has no slash.
pub const DOCKER_HUB_LIBRARY: &str = "library/";

/// Follows an IPv6 address in the first element of a path.
const IPV6_IN_PATH: &str = ".ipv6";

/// A registry as clients name it: `host` or `host:port`, always in lower case. An IPv6 address is
/// in brackets, and in the short form that URLs have.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RegistryName(String);

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RepositoryName(String);

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Tag(String);

/// A repository of a registry, from which content can be read.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Repository {
    pub registry: RegistryName,
    pub name: RepositoryName,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Reference {
    Tag(Tag),
    /// The digest of the manifest itself.
    Digest(Digest),
}

impl RegistryName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn has_port(&self) -> bool {
        split_port(&self.0).1.is_some()
    }

    /// Parses the registry in the first element of a repository's path: its name, or
    /// [`RegistryName::to_path`].
    pub fn of_path(element: &str) -> Result<Self, Invalid> {
        let name = element.replacen('_', ":", 1);
        match name.split_once(IPV6_IN_PATH) {
            Some((groups, port)) if port.is_empty() || port.starts_with(':') => {
                let address = format!("[{}]{port}", groups.replace('-', ":"));
                address.parse().or_else(|_| name.parse())
            }
            _ => name.parse(),
        }
    }

    /// The name as an element of a repository's path, where many clients allow neither colons nor
    /// brackets: `r.example_5000`, or `fd00-0-0-0-0-0-0-5.ipv6_5000`. No host name contains `_`.
    pub fn to_path(&self) -> String {
        let (host, port) = split_port(&self.0);
        let host = match ipv6_address(host) {
            Some(address) => {
                let groups = address.segments().map(|group| format!("{group:x}"));
                groups.join("-") + IPV6_IN_PATH
            }
            None => host.to_owned(),
        };
        port.map_or(host.clone(), |port| format!("{host}_{port}"))
    }

    /// The name under which nodes know this registry: `docker.io` for all names of Docker Hub.
    #[must_use]
    pub fn without_alias(self) -> Self {
        if DOCKER_HUB_ALIASES.contains(&self.as_str()) {
            Self(DOCKER_HUB.to_owned())
        } else {
            self
        }
    }
}

impl RepositoryName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Tag {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for RegistryName {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let bad = |why: &str| Err(Invalid::new("registry name", why));
        if text.is_empty() || text.len() > MAX_REGISTRY {
            return bad("is empty or longer than 253 characters");
        }
        if text.contains('/') {
            return bad(
                "has a / in it: it is a host, or host:port, without https:// and without a path",
            );
        }
        let (host, port) = split_port(text);
        if let Some(port) = port
            && (!port.bytes().all(|byte| byte.is_ascii_digit())
                || port.starts_with('0')
                || port.parse::<u16>().is_err())
        {
            return bad("has a port that is not a number from 1 to 65535");
        }
        if let Some(address) = ipv6_address(host) {
            let short = Host::<&str>::Ipv6(address);
            return Ok(Self(format!("{short}{}", &text[host.len()..])));
        }
        if !host.split('.').all(is_host_label) {
            return bad("is neither a host name nor an IP address, which for IPv6 is in brackets");
        }
        Ok(Self(text.to_ascii_lowercase()))
    }
}

fn split_port(name: &str) -> (&str, Option<&str>) {
    match name.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (name, None),
    }
}

fn ipv6_address(host: &str) -> Option<Ipv6Addr> {
    host.strip_prefix('[')?.strip_suffix(']')?.parse().ok()
}

/// A DNS label: letters, digits and inner hyphens.
fn is_host_label(label: &str) -> bool {
    let inner = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    !label.is_empty()
        && label.len() <= 63
        && label.bytes().all(inner)
        && !label.starts_with('-')
        && !label.ends_with('-')
}

impl FromStr for RepositoryName {
    type Err = Invalid;

    /// `[a-z0-9]+((\.|_|__|-+)[a-z0-9]+)*` for each component between slashes.
    fn from_str(text: &str) -> Result<Self, Invalid> {
        if text.len() > MAX_REPOSITORY {
            return Err(Invalid::new(
                "repository name",
                "is longer than 255 characters",
            ));
        }
        if !text.split('/').all(is_repository_component) {
            return Err(Invalid::new(
                "repository name",
                "is not lower-case words joined by '.', '_', '__', '-' and '/'",
            ));
        }
        Ok(Self(text.to_owned()))
    }
}

fn is_repository_component(component: &str) -> bool {
    let is_word = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = component.as_bytes();
    let (Some(first), Some(last)) = (bytes.first(), bytes.last()) else {
        return false;
    };
    if !is_word(*first) || !is_word(*last) {
        return false;
    }
    bytes
        .split(|byte| is_word(*byte))
        .all(|separator| match separator {
            [] | [b'.'] | [b'_'] | [b'_', b'_'] => true,
            hyphens => hyphens.iter().all(|byte| *byte == b'-'),
        })
}

impl FromStr for Tag {
    type Err = Invalid;

    /// `[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}`
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        let bytes = text.as_bytes();
        let fits = bytes.first().is_some_and(|first| word(*first))
            && bytes.len() <= MAX_TAG
            && bytes
                .iter()
                .all(|byte| word(*byte) || matches!(byte, b'.' | b'-'));
        if !fits {
            return Err(Invalid::new(
                "tag",
                "is not up to 128 letters, digits, '_', '.' and '-' beginning with a letter, digit or '_'",
            ));
        }
        Ok(Self(text.to_owned()))
    }
}

impl FromStr for Reference {
    type Err = Invalid;

    /// Only a digest contains a colon.
    fn from_str(text: &str) -> Result<Self, Invalid> {
        if text.contains(':') {
            text.parse().map(Self::Digest)
        } else {
            text.parse().map(Self::Tag)
        }
    }
}

impl fmt::Display for RegistryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for RepositoryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.name)
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag(tag) => tag.fmt(f),
            Self::Digest(digest) => digest.fmt(f),
        }
    }
}

impl From<&Repository> for crate::wire::Source {
    fn from(repository: &Repository) -> Self {
        Self {
            registry: repository.registry.0.clone(),
            repository: repository.name.0.clone(),
        }
    }
}

impl TryFrom<crate::wire::Source> for Repository {
    type Error = Invalid;

    fn try_from(wire: crate::wire::Source) -> Result<Self, Invalid> {
        Ok(Self {
            registry: wire.registry.parse()?,
            name: wire.repository.parse()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn accepts<T: FromStr>(good: &[&str], bad: &[&str]) {
        for text in good {
            assert!(text.parse::<T>().is_ok(), "refused {text:?}");
        }
        for text in bad {
            assert!(text.parse::<T>().is_err(), "accepted {text:?}");
        }
    }

    #[test]
    fn a_url_is_not_a_registry_name() {
        let refused = "https://reg.example/".parse::<RegistryName>().unwrap_err();
        assert!(
            refused.to_string().contains("without https://"),
            "{refused}"
        );
    }

    #[test]
    fn registry_names() {
        let long = "a".repeat(254);
        accepts::<RegistryName>(
            &[
                "docker.io",
                "localhost:5000",
                "127.0.0.1:5000",
                "registry-1.docker.io",
                "reg",
                "Docker.IO",
            ],
            &[
                "",
                "a..b",
                "-a.io",
                "a/b",
                "a:0",
                "a:65536",
                "a:",
                "a:b",
                "a@b",
                "user:pw@host",
                "::1",
                "fd00::5:5000",
                "[::1",
                "[::1]5000",
                "[::1]:",
                "[fe80::1%eth0]",
                "[10.0.0.1]",
                "[r.example]:1",
                "a b",
                "..",
                "a%2f",
                &long,
            ],
        );
    }

    #[test]
    fn a_registry_has_one_name_and_a_form_for_paths() {
        for (text, name, element) in [
            ("R.example:5000", "r.example:5000", "r.example_5000"),
            ("r.ipv6", "r.ipv6", "r.ipv6"),
            ("[::1]", "[::1]", "0-0-0-0-0-0-0-1.ipv6"),
            (
                "[FD00:0::05]:5000",
                "[fd00::5]:5000",
                "fd00-0-0-0-0-0-0-5.ipv6_5000",
            ),
            (
                "[::ffff:10.0.0.1]",
                "[::ffff:a00:1]",
                "0-0-0-0-0-ffff-a00-1.ipv6",
            ),
        ] {
            let parsed: RegistryName = text.parse().unwrap();
            assert_eq!((parsed.as_str(), &*parsed.to_path()), (name, element));
            assert_eq!(parsed.has_port(), name.ends_with(":5000"));
            assert!(element.parse::<RepositoryName>().is_ok());
            for form in [element, name] {
                assert_eq!(RegistryName::of_path(form).as_ref(), Ok(&parsed));
            }
            let image: crate::oci::ImageName = format!("{text}/team/app:1").parse().unwrap();
            assert_eq!(image.repository.registry, parsed);
            assert_eq!(
                text.parse(),
                Ok(crate::pattern::RegistryPattern::from(parsed))
            );
        }
    }

    #[test]
    fn a_block_covers_every_spelling_of_an_ipv6_registry() {
        use crate::blocked::{Blocked, RepositorySpellings};
        for block in ["[FD00:0::5]/team/*", "[fd00::5]:443/team/app"] {
            for (registry, is_covered) in [
                ("[fd00::5]", true),
                ("[fd00:0:0::5]:443", true),
                ("[fd00::5]:5000", false),
            ] {
                let repository = Repository {
                    registry: registry.parse().unwrap(),
                    name: "team/app".parse().unwrap(),
                };
                let spellings = RepositorySpellings::of(&repository);
                let covers = block.parse::<Blocked>().unwrap().covers(&spellings, None);
                assert_eq!(covers, is_covered, "{block} and {registry}");
            }
        }
    }

    #[test]
    fn repository_names() {
        let long = "a".repeat(256);
        accepts::<RepositoryName>(
            &["library/debian", "a", "a.b_c__d-e---f/0", "a/b/c/d"],
            &[
                "", "/", "a/", "/a", "A", "a//b", "..", "a/../b", "a..b", "a___b", "_a", "a_",
                "a-", "a._b", "a b", "a:b", &long,
            ],
        );
    }

    #[test]
    fn tags() {
        let long = "a".repeat(129);
        accepts::<Tag>(
            &["latest", "v1.2-3_x", "_x", "A", &long[..128]],
            &["", ".x", "-x", "a/b", "a b", "é", &long],
        );
    }

    proptest! {
        #[test]
        fn accepted_names_are_safe_in_a_path(text in "[a-z0-9._/:-]{0,40}") {
            if let Ok(name) = text.parse::<RepositoryName>() {
                prop_assert!(!name.as_str().contains(".."));
                prop_assert!(!name.as_str().contains("//"));
                prop_assert!(!name.as_str().starts_with('/'));
            }
        }
    }
}
