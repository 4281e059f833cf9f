//! Blocks: what an operator may type to keep nodes from serving content, and which content that
//! covers.
//!
//! A block has one *normal form*, which the manager stores and sends. It is a digest or a
//! lower-case `registry/repository`: a name with a digest becomes the digest, a model becomes its
//! repositories, and a tag is written in lower case.

use std::fmt;
use std::str::FromStr;

use crate::digest::Digest;
use crate::hub;
use crate::invalid::Invalid;
use crate::name::{
    DOCKER_HUB, DOCKER_HUB_ALIASES, DOCKER_HUB_LIBRARY, RegistryName, Repository, RepositoryName,
    Tag,
};
use crate::oci::NameParts;
use crate::pattern::is_like;

const MAX_PATTERN: usize = 512;
const EVERYTHING: &str = "*";
const HTTPS_PORT: &str = ":443";
/// The digits of a digest that Docker shows.
const SHORT_DIGEST: usize = 12;
const NO_DIGEST: &str = "has no whole digest, such as sha256: and 64 lower-case hex digits";

/// Content that is not served.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Blocked {
    /// A manifest or a blob, under every name.
    Digest(Digest),
    /// In both patterns `*` stands for any text.
    Name {
        /// `registry/repository`
        repository: String,
        /// Matches tags in any case; `None` for the whole repository.
        tag: Option<String>,
    },
}

/// Every way to write the name of a repository. A block covers the repository if it matches one of
/// them.
#[derive(Debug)]
pub struct RepositorySpellings<'a> {
    repository: &'a Repository,
    names: Vec<String>,
}

impl<'a> RepositorySpellings<'a> {
    pub fn of(repository: &'a Repository) -> Self {
        let (registry, name) = (repository.registry.as_str(), repository.name.as_str());
        let host = registry.strip_suffix(HTTPS_PORT).unwrap_or(registry);
        let mut registries = vec![host.to_owned()];
        let mut repositories = vec![name.to_owned()];
        if host != registry || !repository.registry.has_port() {
            registries.push(format!("{host}{HTTPS_PORT}"));
        }
        if host == DOCKER_HUB {
            registries.extend(DOCKER_HUB_ALIASES.map(str::to_owned));
            let short = name.strip_prefix(DOCKER_HUB_LIBRARY);
            repositories.extend(short.map(str::to_owned));
        }
        if host == hub::REGISTRY {
            let plain = hub::without_capitals(name);
            let without_revision = plain.rsplit_once('/').map(|(model, _)| model.to_owned());
            repositories.extend(without_revision.into_iter().chain([plain]));
        }
        let names = registries.iter().flat_map(|registry| {
            let repositories = repositories.iter();
            repositories.map(move |name| format!("{registry}/{name}"))
        });
        let without_registry = (host == DOCKER_HUB).then(|| name.to_owned());
        Self {
            repository,
            names: names.chain(without_registry).collect(),
        }
    }

    fn match_pattern(&self, pattern: &str) -> bool {
        let matches = |pattern: &str| self.names.iter().any(|name| is_like(pattern, name));
        let registry = self.repository.registry.as_str();
        // A registry without a dot or port reads like an account of Docker Hub, so `name/app`
        // stands for both.
        let as_typed = pattern.strip_prefix(DOCKER_HUB);
        let as_typed = as_typed.and_then(|rest| rest.strip_prefix('/'));
        let as_typed = as_typed.filter(|rest| rest.split('/').next() == Some(registry));
        matches(pattern)
            || as_typed.is_some_and(matches)
            || registry == hub::REGISTRY && matches(&hub::without_capitals(pattern))
    }
}

impl Blocked {
    /// Whether it blocks all of a repository, or else the tag `asked` in it.
    pub fn covers(&self, spellings: &RepositorySpellings<'_>, asked: Option<&Tag>) -> bool {
        let Self::Name { repository, tag } = self else {
            return false;
        };
        let covers_tag = tag.as_ref().is_none_or(|pattern| {
            asked.is_some_and(|asked| is_like(pattern, &asked.as_str().to_ascii_lowercase()))
        });
        covers_tag && spellings.match_pattern(repository)
    }

    /// Whether two texts are the same block. Texts that are no block, which stored rules may have,
    /// equal only themselves.
    pub fn is_same(one: &str, other: &str) -> bool {
        let normal = |text: &str| {
            let normal = text.parse::<Self>().ok()?.to_string();
            Some(if normal.starts_with(hub::REGISTRY) {
                hub::without_capitals(&normal)
            } else {
                normal
            })
        };
        one == other || normal(one).is_some_and(|one| Some(one) == normal(other))
    }

    fn parse(text: &str) -> Result<Self, String> {
        if let Ok(digest) = text.parse() {
            return Ok(Self::Digest(digest));
        }
        if text == EVERYTHING {
            return Ok(Self::Name {
                repository: text.to_owned(),
                tag: None,
            });
        }
        if let Some(model) = NameParts::model(text) {
            let repository = hub::repository_pattern(model);
            let repository = repository.ok_or("is not like hf://team/model[@revision]")?;
            return Self::name(format!("{}/{repository}", hub::REGISTRY), None);
        }
        let parts = NameParts::split(text).map_err(|invalid| invalid.why)?;
        if let Some(digest) = parts.digest {
            return digest
                .parse()
                .map(Self::Digest)
                .map_err(|_| NO_DIGEST.to_owned());
        }
        let typed = text.rsplit("://").next().unwrap_or(text);
        if let Some(name) = typed.strip_suffix('/') {
            return Err(format!(
                "ends with a slash: write {name} for one repository, or {name}/* for all below it"
            ));
        }
        let mut repository = format!("{}/{}", parts.registry, parts.repository);
        if !typed.contains('/') {
            let (word, _) = typed.rsplit_once(':').unwrap_or((typed, ""));
            check_single_word(word, typed)?;
            if word.starts_with('*') {
                repository = format!("*/{word}");
            }
        }
        match parts.tag.filter(|tag| *tag != EVERYTHING) {
            // Each revision of a model is a repository with this one tag.
            Some("latest") if parts.registry == hub::REGISTRY => Self::name(repository, None),
            Some(_) if parts.registry == hub::REGISTRY => {
                Err("has a tag, but a model has revisions: write hf://team/model@revision".into())
            }
            tag => Self::name(repository, tag),
        }
    }

    /// Refuses patterns that no valid name matches.
    fn name(repository: String, tag: Option<&str>) -> Result<Self, String> {
        let example = |filler: &str| {
            let name = repository.replace('*', filler);
            let (registry, repository) = name.split_once('/').unwrap_or((&name, ""));
            registry.parse::<RegistryName>()?;
            repository.parse::<RepositoryName>().map(drop)
        };
        example("1")
            .or_else(|invalid| example("1/1").or(example("")).or(Err(invalid)))
            .map_err(explained)?;
        if let Some(tag) = tag {
            tag.replace('*', "1").parse::<Tag>().map_err(explained)?;
        }
        let blocked = Self::Name {
            repository,
            tag: tag.map(str::to_ascii_lowercase),
        };
        if blocked.to_string().len() <= MAX_PATTERN {
            Ok(blocked)
        } else {
            Err(format!("is longer than {MAX_PATTERN} characters"))
        }
    }
}

fn explained(invalid: Invalid) -> String {
    format!("has a {} that {}", invalid.what, invalid.why)
}

/// Refuses a name without a slash that would be an image of Docker Hub, but is meant as something
/// else.
fn check_single_word(word: &str, typed: &str) -> Result<(), String> {
    let is_hex = word.len() >= SHORT_DIGEST && word.bytes().all(|it| it.is_ascii_hexdigit());
    if is_hex || ["sha256", "sha512", "file"].contains(&word) {
        return Err(NO_DIGEST.to_owned());
    }
    if word.contains('.') || word == "localhost" {
        return Err(format!(
            "looks like a registry: write {typed}/* for all its repositories, or library/{typed} for the image on Docker Hub"
        ));
    }
    Ok(())
}

impl FromStr for Blocked {
    type Err = Invalid;

    /// Every name of an image or a model, in which `*` may stand for any text; or a digest. A name
    /// without a tag or a revision means all of them.
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let shown = crate::file::without_secrets(text);
        Self::parse(text).map_err(|why| Invalid::new("blocked", format!("{shown:?} {why}")))
    }
}

/// The normal form.
impl fmt::Display for Blocked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Digest(digest) => digest.fmt(f),
            Self::Name {
                repository,
                tag: None,
            } => f.write_str(repository),
            Self::Name {
                repository,
                tag: Some(tag),
            } => write!(f, "{repository}:{tag}"),
        }
    }
}

#[cfg(test)]
mod tests;
