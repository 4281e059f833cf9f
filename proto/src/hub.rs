//! Models and datasets of the Hugging Face Hub as repositories of a registry, so that nodes
//! transfer them like images.
//!
//! A repository stands for one revision, since the hub serves files by revision and path:
//! `huggingface.co/models/team/name/main`. Its only manifest lists the revision's files.
//!
//! Names on the hub may have capital letters and punctuation that repository names cannot, so they
//! are escaped: `Llama-3` is `llama-3--1`.
//!
//! A large file is known by its SHA-256, a small one by its git blob hash. That hash and the size
//! are packed into the key of a file (`Digest::git_blob`), so the protocol and the store need no
//! further kind of digest. Such a key is verified like a digest.

mod escape;
mod uri;

use std::fmt;
use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::invalid::Invalid;
use crate::name::{Repository, RepositoryName};
pub use uri::{HubUri, split_revision};

/// The registry that stands for the hub, named as its host.
pub const REGISTRY: &str = "huggingface.co";
/// The prefix that the hub's own tools use.
pub const SCHEME: &str = "hf://";
pub const DEFAULT: &str = "main";
/// Characters that are percent-encoded in a path.
const ENCODED: AsciiSet = NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// The type of a repository on the hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum HubKind {
    Model,
    Dataset,
    /// An application.
    Space,
    /// Compiled code for accelerators.
    Kernel,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Revision {
    pub kind: HubKind,
    /// `team/name`, or just `name` for some old models.
    pub repository: String,
    /// A commit, a branch or a tag.
    pub revision: String,
}

impl HubKind {
    const ALL: [Self; 4] = [Self::Model, Self::Dataset, Self::Space, Self::Kernel];

    /// The name in the hub's API.
    pub fn plural(self) -> &'static str {
        match self {
            Self::Model => "models",
            Self::Dataset => "datasets",
            Self::Space => "spaces",
            Self::Kernel => "kernels",
        }
    }

    /// The inverse of [`HubKind::plural`].
    pub fn of_plural(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.plural() == text)
    }

    /// The kind and the repository in a name such as `datasets/team/data` or `team/model`.
    fn split(name: &str) -> (Self, &str) {
        let named = name.split_once('/');
        let named = named.and_then(|(first, rest)| Some((Self::of_plural(first)?, rest)));
        named.unwrap_or((Self::Model, name))
    }

    /// What precedes the repository in the path of a file.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Model => "",
            Self::Dataset => "datasets/",
            Self::Space => "spaces/",
            Self::Kernel => "kernels/",
        }
    }
}

impl Revision {
    /// Whether it is a commit, whose files never change.
    pub fn is_commit(&self) -> bool {
        let is_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        self.revision.len() == 40 && self.revision.bytes().all(is_hex)
    }

    /// The path of one of its files, relative to the hub's address.
    pub fn file(&self, path: &str) -> String {
        let (prefix, repository) = (self.kind.prefix(), &self.repository);
        let parts: Vec<_> = path.split('/').map(encoded).collect();
        let at = encoded(&self.revision);
        format!("{prefix}{repository}/resolve/{at}/{}", parts.join("/"))
    }

    /// A path of the hub's API: `endpoint` is `revision` for its description, `tree` for its files.
    pub fn api(&self, endpoint: &str) -> String {
        let (kind, repository) = (self.kind.plural(), &self.repository);
        format!(
            "api/{kind}/{repository}/{endpoint}/{}",
            encoded(&self.revision)
        )
    }

    /// The path of the list of one of its folders; of all of it if `folder` is empty.
    pub fn tree(&self, folder: &str) -> String {
        match folder {
            "" => self.api("tree"),
            folder => format!("{}/{}", self.api("tree"), encoded(folder)),
        }
    }

    #[must_use]
    pub fn at(&self, revision: &str) -> Self {
        Self {
            revision: revision.to_owned(),
            ..self.clone()
        }
    }

    /// The commit that a branch or tag points to, by its manifest. `None` for a commit.
    pub fn commit_in(&self, manifest: &[u8]) -> Option<Self> {
        #[derive(serde::Deserialize)]
        struct ListingJson {
            info: InfoJson,
        }
        #[derive(serde::Deserialize)]
        struct InfoJson {
            sha: String,
        }
        let listing: ListingJson = serde_json::from_slice(manifest).ok()?;
        Some(self.at(&listing.info.sha)).filter(|commit| commit.is_commit() && !self.is_commit())
    }

    /// The repository that stands for it; `None` for the few names that cannot be written as one.
    pub fn name(&self) -> Option<RepositoryName> {
        let mut name = self.kind.plural().to_owned();
        for part in self.repository.splitn(2, '/') {
            name = format!("{name}/{}", escape::name(part)?);
        }
        let revision = escape::revision(&self.revision)?;
        format!("{name}/{revision}").parse().ok()
    }

    /// The revision that a repository stands for; `None` for those of other registries.
    pub fn of_repository(repository: &Repository) -> Option<Self> {
        Self::of_name(repository.name.as_str()).filter(|_| repository.registry.as_str() == REGISTRY)
    }

    /// The inverse of [`Revision::name`].
    pub fn of_name(name: &str) -> Option<Self> {
        let (kind, rest) = name.split_once('/')?;
        let (repository, revision) = rest.rsplit_once('/')?;
        let parts: Option<Vec<_>> = repository.split('/').map(escape::name_of).collect();
        let found = Self {
            kind: HubKind::of_plural(kind)?,
            repository: parts.filter(|parts| parts.len() <= 2)?.join("/"),
            revision: escape::revision_of(revision)?,
        };
        let round_trips = found.name().is_some_and(|again| again.as_str() == name);
        round_trips.then_some(found)
    }
}

impl FromStr for Revision {
    type Err = Invalid;

    /// `hf://team/model`, `hf://datasets/team/data@revision`. All that follows `@` is the revision;
    /// [`HubUri`] also takes a path.
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let example = "is not like hf://team/model or hf://datasets/team/data@revision";
        let invalid = || Invalid::new("model", example);
        let name = text
            .strip_prefix(SCHEME)
            .ok_or_else(invalid)?
            .trim_end_matches('/');
        let (name, revision) = name.split_once('@').unwrap_or((name, DEFAULT));
        let (kind, repository) = HubKind::split(name);
        let found = Self {
            kind,
            repository: repository.to_owned(),
            revision: decoded(revision),
        };
        let name = found.name().ok_or_else(invalid)?;
        Self::of_name(name.as_str()).ok_or_else(invalid)
    }
}

/// The form that [`Revision::from_str`] reads.
impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (prefix, repository) = (self.kind.prefix(), &self.repository);
        write!(f, "{SCHEME}{prefix}{repository}@{}", self.revision)
    }
}

/// The repository of a model in which `*` may stand for any text, from what follows `hf://`.
/// Without a revision it ends in `/*`.
pub(crate) fn repository_pattern(text: &str) -> Option<String> {
    let (name, revision) = text.split_once('@').unwrap_or((text, "*"));
    let (kind, repository) = HubKind::split(name);
    let escaped = |part: &str, exact: fn(&str) -> Option<String>| {
        if part.contains('*') {
            Some(part.to_ascii_lowercase().replace('/', escape::SLASH))
        } else {
            exact(part)
        }
    };
    let parts = repository
        .split('/')
        .map(|part| escaped(part, escape::name));
    let parts = parts.chain([escaped(&decoded(revision), escape::revision)]);
    let parts = parts.collect::<Option<Vec<_>>>()?;
    (parts.len() <= 3).then(|| format!("{}/{}", kind.plural(), parts.join("/")))
}

/// A repository's name unescaped and in lower case. The hub takes names in any case.
pub(crate) fn without_capitals(name: &str) -> String {
    let parts = name.split('/').map(escape::lowercase);
    parts.collect::<Vec<_>>().join("/")
}

fn encoded(text: &str) -> String {
    utf8_percent_encode(text, &ENCODED).to_string()
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revision(kind: HubKind, repository: &str, revision: &str) -> Revision {
        Revision {
            kind,
            repository: repository.to_owned(),
            revision: revision.to_owned(),
        }
    }

    #[test]
    fn every_revision_has_a_name_of_its_own() {
        let commit = "1110a243fdf4706b3f48f1d95db1a4f5529b4d41";
        for (found, name) in [
            (
                revision(HubKind::Model, "team/model", "main"),
                "models/team/model/main",
            ),
            (revision(HubKind::Model, "gpt2", "main"), "models/gpt2/main"),
            (
                revision(HubKind::Model, "team/A_-_z_", "a__b/c+"),
                "models/team/azuzhzuzzzu--01/azuzubz2fcz2b--00",
            ),
            (
                revision(HubKind::Model, "Qwen/Qwen2.5-0.5B", "v1.0"),
                "models/qwen--1/qwen2.5-0.5b--801/v1.0",
            ),
            (
                revision(HubKind::Dataset, "team/data", "refs/convert/parquet"),
                "datasets/team/data/refs__convert__parquet",
            ),
            (
                revision(HubKind::Space, "team/app", commit),
                "spaces/team/app/1110a243fdf4706b3f48f1d95db1a4f5529b4d41",
            ),
        ] {
            assert_eq!(found.name().unwrap().as_str(), name);
            assert_eq!(Revision::of_name(name), Some(found.clone()));
            assert_eq!(found.is_commit(), found.revision == commit);
        }
    }

    #[test]
    fn revisions_are_written_as_the_hubs_own_tools_do() {
        for (text, name, again) in [
            (
                "hf://team/model",
                "models/team/model/main",
                "hf://team/model@main",
            ),
            (
                "hf://datasets/team/data@refs/pr/1",
                "datasets/team/data/refs__pr__1",
                "hf://datasets/team/data@refs/pr/1",
            ),
        ] {
            let revision: Revision = text.parse().unwrap();
            assert_eq!(revision.name().unwrap().as_str(), name);
            assert_eq!(revision.to_string(), again);
        }
        for text in [
            "team/model",
            "hf://",
            "hf://a/b/c",
            "hf://a/b@",
            "hf://a//b",
        ] {
            assert!(text.parse::<Revision>().is_err(), "{text}");
        }
    }

    #[test]
    fn blocks_cover_escaped_names_in_any_case() {
        use crate::blocked::{Blocked, RepositorySpellings};
        let image: crate::oci::ImageName = "hf://Team/Meta_-_Llama".parse().unwrap();
        let spellings = RepositorySpellings::of(&image.repository);
        for (name, covers) in [
            ("meta_-_LLAMA", true),
            ("*llama", true),
            ("meta*", true),
            ("meta-_-llama", false),
        ] {
            let block: Blocked = format!("hf://team/{name}").parse().unwrap();
            assert_eq!(block.covers(&spellings, None), covers, "{name}");
        }
    }

    #[test]
    fn paths_are_percent_encoded() {
        let found: Revision = "hf://datasets/team/data@refs/pr/1".parse().unwrap();
        let path = "datasets/team/data/resolve/refs%2Fpr%2F1/a%20b/c%3Fd.json";
        assert_eq!(found.file("a b/c?d.json"), path);
        let api = "api/datasets/team/data/tree/refs%2Fpr%2F1";
        assert_eq!(found.api("tree"), api);
    }

    #[test]
    fn unrepresentable_revisions_have_no_repository_name() {
        for (repository, at) in [
            ("team/..", "main"),
            ("team/../model", "main"),
            ("", "main"),
            ("team/model", "."),
            ("team/model", ""),
            ("team/model", "a b"),
            ("team/mod\u{e9}l", "main"),
        ] {
            let revision = revision(HubKind::Model, repository, at);
            assert_eq!(revision.name(), None, "{revision}");
        }
        for name in [
            "library/debian",
            "models/main",
            "models/a/b/c/main",
            "models/a--0/main",
            "models/a--2/main",
            "models/a--x/main",
            "models/a--fffffffffffffffffffffffffffffffff/main",
        ] {
            assert_eq!(Revision::of_name(name), None, "{name}");
        }
    }
}
