//! The name of an image or a model, as people type it.

use std::fmt;
use std::str::FromStr;

use crate::hub::{self, HubKind, Revision};
use crate::invalid::Invalid;
use crate::name::{DOCKER_HUB, DOCKER_HUB_LIBRARY, Reference, RegistryName, Repository, Tag};

/// What Skopeo and Helm write before the name of an image in a registry.
const TRANSPORTS: [&str; 2] = ["docker://", "oci://"];
const DEFAULT_TAG: &str = "latest";

/// An image: `[registry/]repository[:tag][@digest]`, or a model: `hf://team/model[@revision]`.
///
/// As in Docker, a first component without a dot or a port is not a registry, and the registry is
/// Docker Hub then. A model is an image of the registry that stands for the hub: see
/// [`crate::hub`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageName {
    pub repository: Repository,
    /// The digest if one was given, since a tag can move; otherwise the tag.
    pub reference: Reference,
    /// The tag, if it was written beside a digest.
    tag_beside_digest: Option<Tag>,
}

/// A name split into its parts, with what was left out filled in. The parts are not checked yet,
/// and may contain `*`.
#[derive(Debug)]
pub(crate) struct NameParts<'a> {
    pub registry: String,
    pub repository: String,
    pub tag: Option<&'a str>,
    pub digest: Option<&'a str>,
}

/// Whether `text` is meant as the URL of a file, where an image or a model could be named too.
pub fn is_file_url(text: &str) -> bool {
    without_transport(text).contains("://") && !text.starts_with(hub::SCHEME)
}

fn without_transport(text: &str) -> &str {
    let stripped = TRANSPORTS.iter().find_map(|it| text.strip_prefix(it));
    stripped.unwrap_or(text)
}

impl<'a> NameParts<'a> {
    /// What follows `hf://`, if `text` names a model in that way or by its address on the hub.
    pub(crate) fn model(text: &str) -> Option<&str> {
        let by_address = || {
            let (host, path) = without_transport(text).split_once('/')?;
            let first = path.split(['/', ':', '@']).next()?;
            let is_repository = HubKind::of_plural(first).is_some() || first.contains('*');
            (host.eq_ignore_ascii_case(hub::REGISTRY) && !is_repository).then_some(path)
        };
        text.strip_prefix(hub::SCHEME).or_else(by_address)
    }

    pub(crate) fn split(text: &'a str) -> Result<Self, Invalid> {
        let text = without_transport(text);
        if text.contains("://") {
            let why = "is a URL: write an image without https://, such as ghcr.io/owner/name:tag, and a model as hf://team/model";
            return Err(Invalid::new("image name", why));
        }
        let (name, digest) = match text.split_once('@') {
            Some((name, digest)) => (name, Some(digest)),
            None => (text, None),
        };
        let (name, tag) = match name.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (name, None),
        };
        let is_registry = |first: &str| first.contains(['.', ':', '*']) || first == "localhost";
        let (registry, repository) = match name.split_once('/') {
            Some((first, rest)) if is_registry(first) => (first.to_ascii_lowercase(), rest),
            _ => (DOCKER_HUB.to_owned(), name),
        };
        let registry = match registry.parse::<RegistryName>() {
            Ok(name) => name.without_alias().to_string(),
            Err(_) => registry,
        };
        let repository = if registry == DOCKER_HUB && !repository.contains(['/', '*']) {
            format!("{DOCKER_HUB_LIBRARY}{repository}")
        } else {
            repository.to_owned()
        };
        Ok(Self {
            registry,
            repository,
            tag,
            digest,
        })
    }
}

impl ImageName {
    pub fn new(repository: Repository, reference: Reference) -> Self {
        Self {
            repository,
            reference,
            tag_beside_digest: None,
        }
    }

    /// The image that stands for a revision on the hub; `None` for the few names that cannot be
    /// written as one.
    pub fn of_model(revision: &Revision) -> Option<Self> {
        let name = format!("{}/{}", hub::REGISTRY, revision.name()?);
        name.parse().ok()
    }

    /// The tag as it was typed, else the digest.
    pub fn short_name(&self) -> String {
        match &self.tag_beside_digest {
            Some(tag) => tag.to_string(),
            None => self.reference.to_string(),
        }
    }
}

impl FromStr for ImageName {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        if let Some(model) = NameParts::model(text) {
            let revision = format!("{}{model}", hub::SCHEME).parse()?;
            return Self::of_model(&revision).ok_or_else(|| Invalid::new("model", "is too long"));
        }
        let parts = NameParts::split(text)?;
        let repository = Repository {
            registry: parts.registry.parse()?,
            name: parts.repository.parse()?,
        };
        Ok(match parts.digest {
            Some(digest) => Self {
                repository,
                reference: Reference::Digest(digest.parse()?),
                tag_beside_digest: parts.tag.map(str::parse).transpose()?,
            },
            None => {
                let tag = parts.tag.unwrap_or(DEFAULT_TAG).parse()?;
                Self::new(repository, Reference::Tag(tag))
            }
        })
    }
}

/// The full name.
impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.repository.fmt(f)?;
        if let Some(tag) = &self.tag_beside_digest {
            write!(f, ":{tag}")?;
        }
        match &self.reference {
            Reference::Tag(tag) => write!(f, ":{tag}"),
            Reference::Digest(digest) => write!(f, "@{digest}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn names_are_written_out_as_docker_does() {
        let debian = "docker.io/library/debian:12";
        let model = "huggingface.co/models/team/model/main:latest";
        let with_digest = format!("ghcr.io/o/n@{DIGEST}");
        let both = format!("ghcr.io/o/n:1@{DIGEST}");
        for (text, full, short) in [
            ("debian", "docker.io/library/debian:latest", "latest"),
            ("debian:12", debian, "12"),
            ("library/debian:12", debian, "12"),
            ("Docker.io/debian:12", debian, "12"),
            ("index.docker.io/debian:12", debian, "12"),
            ("registry-1.docker.io/library/debian:12", debian, "12"),
            ("docker://debian:12", debian, "12"),
            ("owner/name:RC1", "docker.io/owner/name:RC1", "RC1"),
            ("localhost/a", "localhost/a:latest", "latest"),
            ("oci://r:5000/a/b:c", "r:5000/a/b:c", "c"),
            (&with_digest, &with_digest, DIGEST),
            (&both, &both, "1"),
            ("hf://team/model", model, "latest"),
            ("huggingface.co/team/model@main", model, "latest"),
        ] {
            let image: ImageName = text.parse().unwrap();
            assert_eq!((&*image.to_string(), &*image.short_name()), (full, short));
            assert_eq!(full.parse::<ImageName>().as_ref(), Ok(&image));
            assert!(!is_file_url(text), "{text}");
        }
        let both: ImageName = both.parse().unwrap();
        assert_eq!(both.reference, Reference::Digest(DIGEST.parse().unwrap()));
    }

    #[test]
    fn invalid_names_are_refused() {
        for text in [
            "",
            "r.test/",
            "r.test/A",
            "UPPER/case",
            "a:",
            "a@sha256:12",
            "r.test/a:b/c:d:e",
            "a b",
            "../x",
            "a*",
            "hf://a/b/c",
            "https://x.test/y",
        ] {
            assert!(text.parse::<ImageName>().is_err(), "{text:?}");
        }
        assert!(is_file_url("https://x.test/y") && is_file_url("s3://x/y"));
    }

    #[test]
    fn mutated_image_names_round_trip_or_are_refused() {
        let both = format!("docker://r.test:5000/a/b:c@{DIGEST}");
        let good = [
            "debian:12",
            "[fd00::5]:5000/a:b",
            &both,
            "hf://datasets/Team/data@refs/pr/1",
        ];
        darner_mutate::each_text("image-names", &good, |text| {
            if let Ok(image) = text.parse::<ImageName>() {
                assert_eq!(image.to_string().parse(), Ok(image), "{text}");
            }
        });
    }
}
