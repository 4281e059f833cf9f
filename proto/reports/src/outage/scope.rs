//! Patterns for repositories with their registries, such as `harbor.example/team/*`. Pure.

use std::fmt;
use std::str::FromStr;

use darner_proto::hub;
use darner_proto::invalid::Invalid;
use darner_proto::name::{RegistryName, Repository, RepositoryName};
use darner_proto::pattern::{RegistryPattern, is_like};

/// The most patterns of one node.
pub const MAX_PATTERNS: usize = 256;

/// A `*` in the repository stands for any text, slashes included.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepositoryPattern {
    registry: RegistryPattern,
    name: String,
}

/// Whether any of the patterns covers the repository. None covers a model, since the Hub has its
/// own rules of access.
pub fn is_listed(patterns: &[RepositoryPattern], repository: &Repository) -> bool {
    repository.registry.as_str() != hub::REGISTRY
        && patterns.iter().any(|pattern| {
            pattern.is_in(&repository.registry) && is_like(&pattern.name, repository.name.as_str())
        })
}

impl RepositoryPattern {
    /// Whether it may cover repositories of the registry.
    pub fn is_in(&self, registry: &RegistryName) -> bool {
        self.registry.covers(registry)
    }
}

impl FromStr for RepositoryPattern {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let bad = |why: String| Err(Invalid::new("pattern", why));
        let (host, name) = text.split_once('/').unwrap_or((text, ""));
        if text.contains("://") {
            return bad("is a URL: leave out its scheme".to_owned());
        }
        if !(host == "*" || host == "localhost" || host.contains(['.', ':'])) {
            return bad(format!(
                "does not begin with a registry: for Docker Hub, write \"docker.io/{text}\""
            ));
        }
        let registry: RegistryPattern = host.parse()?;
        registry.check_is_used()?;
        let name = match name {
            "" if text == "*" => "*",
            "" => {
                return bad(format!(
                    "names no repository: for all of them, write \"{host}/*\""
                ));
            }
            name => name,
        };
        if name.replace('*', "a").parse::<RepositoryName>().is_err() {
            return bad(
                "does not end in a repository such as \"team/app\" or \"team/*\", in lower case and without a tag".to_owned(),
            );
        }
        Ok(Self {
            registry,
            name: name.to_owned(),
        })
    }
}

impl fmt::Display for RepositoryPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.registry.matches_all() && self.name == "*" {
            return f.write_str("*");
        }
        write!(f, "{}/{}", self.registry, self.name)
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::oci::ImageName;
    use proptest::prelude::*;

    use super::*;

    fn lists(pattern: &str, image: &str) -> bool {
        let image: ImageName = image.parse().unwrap();
        is_listed(&[pattern.parse().unwrap()], &image.repository)
    }

    #[test]
    fn a_pattern_covers_only_its_registry_and_its_repositories() {
        for (pattern, image, expected) in [
            ("*", "harbor.example:8443/a/b", true),
            ("*", "huggingface.co/team/model", false),
            ("harbor.example/team/*", "harbor.example/team/a/b", true),
            ("harbor.example/team/*", "harbor.example/team-b/app", false),
            (
                "harbor.example/team/*",
                "harbor.example:8443/team/app",
                false,
            ),
            ("harbor.example/team/*", "a.harbor.example/team/app", false),
            ("harbor.example/team/app", "harbor.example/team/app2", false),
            ("*.corp.example/*", "eu.corp.example/app", true),
            ("*.corp.example/*", "evil.example/a.corp.example/app", false),
            ("docker.io/acme/*", "acme/app", true),
        ] {
            assert_eq!(lists(pattern, image), expected, "{pattern} {image}");
        }
    }

    #[test]
    fn a_wrong_pattern_gets_its_remedy() {
        for (text, remedy) in [
            ("acme/*", "\"docker.io/acme/*\""),
            ("harbor.example", "\"harbor.example/*\""),
            ("harbor.example/", "\"harbor.example/*\""),
            ("https://harbor.example/*", "scheme"),
            ("harbor.example/team/app:1", "without a tag"),
            ("index.docker.io/acme/*", "write docker.io"),
        ] {
            let error = text.parse::<RepositoryPattern>().unwrap_err().to_string();
            assert!(error.contains(remedy), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn a_parsed_pattern_is_printed_as_itself(text in "[ab*.:/1]{0,12}|\\PC{0,12}") {
            if let Ok(pattern) = text.parse::<RepositoryPattern>() {
                prop_assert_eq!(pattern.to_string().parse::<RepositoryPattern>().ok(), Some(pattern));
            }
        }
    }
}
