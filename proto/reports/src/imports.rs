//! The images that an operator has imported: their names, and the content that each consists of.
//!
//! Every node has the whole [`ImportList`], and takes changes from the manager or, without one,
//! from other nodes. Of two versions of an entry the later one wins, and a removal is such a
//! version. Only a removal takes content from an entry. So lists agree in whatever order changes
//! arrive. [`ImportLists`] also keeps the entries that a manager has lost. The same JSON is sent to
//! the API, exchanged between processes and stored.

pub mod holders;
mod list;
#[cfg(test)]
mod tests;
mod unconfirmed;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use darner_proto::digest::Digest;
use darner_proto::geometry::MAX_SIZE;
use darner_proto::invalid::Invalid;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::oci::{ImageName, MAX_MANIFEST, Platform, media_type};
use serde::{Deserialize, Serialize};

use crate::pulls::display_name;
pub use list::{ImportExchange, ImportList, ImportSender, TagChange};
pub use unconfirmed::ImportLists;

/// Where `[registry] listen` serves the list, and takes changes in a cluster without a manager.
pub const IMPORTS_PATH: &str = "/darner/imports";
/// Where it counts the copies of imported images, and waits for them.
pub const COPIES_PATH: &str = "/darner/imports/copies";
/// Where it takes the content of images that are not named yet.
pub const UPLOADS_PATH: &str = "/darner/imports/uploads";

/// Imported images of a cluster.
pub const MAX_IMAGES: usize = 10_000;
/// Manifests and blobs of one image, with all its platforms and referrers.
pub const MAX_IMAGE_CONTENTS: usize = 4000;
/// The same of all images together.
pub const MAX_CONTENTS: usize = 100_000;
/// The bytes of an [`ImportExchange`].
pub const MAX_EXCHANGE: usize = 4 << 20;
/// The bytes of [`NewImports`].
pub const MAX_REQUEST: usize = 32 << 20;
/// The bytes of a platform's name.
const MAX_PLATFORM: usize = 64;
/// Names that a message lists.
const MAX_NAMED: usize = 2;

/// An imported image under one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ImportedImage {
    /// `registry/repository`
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub repository: Repository,
    /// Null if it is pulled by digest only.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub tag: Option<Tag>,
    /// The digest of its index or manifest.
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub digest: Digest,
    /// Unix time in ms of the import or removal. It is ignored in a request.
    #[serde(default)]
    pub changed_ms: u64,
    /// The `changed_ms` of its last removal; left out if there was none. It is ignored in a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_ms: Option<u64>,
    /// Its manifests and blobs, with those of its referrers. Empty once the image is removed.
    pub contents: Vec<ImportedContent>,
}

/// A manifest or a blob of an imported image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ImportedContent {
    /// Its digest.
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub digest: Digest,
    /// Its bytes.
    pub size: u64,
    /// The media type of a manifest; left out for a blob.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub media_type: Option<String>,
    /// The manifest that this one refers to, as a signature does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub subject: Option<Digest>,
    /// `os/architecture[/variant]` of an image's manifest; left out for other content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<String>,
}

/// Images to import, all or none. The cluster must hold their content already.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NewImports {
    /// The images.
    pub images: Vec<ImportedImage>,
}

/// An imported image, without its contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ImportRow {
    /// `registry/repository`, with its tag or else its digest.
    pub name: String,
    /// The digest of its index or manifest.
    pub digest: String,
    /// The bytes of all its platforms and referrers.
    pub size_bytes: u64,
    /// Unix time in ms.
    pub imported_ms: u64,
    /// The imported platforms. Empty for artifacts, and for imports that were stored without them.
    #[serde(default)]
    pub platforms: Vec<String>,
    /// The nodes that keep its rarest part: 0 if the image is lost, null if no node has counted them lately.
    #[serde(default)]
    pub copies: Option<usize>,
    /// Whether its name resolves to this image now.
    #[serde(default)]
    pub state: ImportState,
}

/// What an imported image's name resolves to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum ImportState {
    /// The name resolves to this image.
    #[default]
    Current,
    /// The tag resolves to a later import. This image is still pulled by its digest.
    Replaced,
    /// The image was removed.
    Removed,
}

/// An import or a removal that nodes know and the manager does not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct UnconfirmedImport {
    /// The image, as the nodes know it.
    pub image: ImportRow,
    /// Some of the nodes which say that they have it from a manager.
    pub witnesses: Vec<String>,
    /// Whether a seed, two mirrors or the cluster's only node say so.
    pub verified: bool,
}

/// The result of taking imports back from the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RecoveredImports {
    /// What the manager has recovered, or would recover.
    pub items: Vec<UnconfirmedImport>,
    /// What it has left out, because too few nodes vouch for it.
    pub skipped: Vec<UnconfirmedImport>,
}

/// The images that a request has imported or removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ChangedImports {
    /// The images.
    pub items: Vec<ImportRow>,
    /// Nodes that are up and have not confirmed the change yet. They go on trying to get it.
    pub nodes_behind: usize,
}

/// The response at [`IMPORTS_PATH`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeImports {
    /// Whether changes must go to a manager.
    pub has_manager: bool,
    pub items: Vec<ImportRow>,
    /// Always true. `darner import` of 0.6.0 reads it.
    #[serde(default)]
    pub takes_uploads: bool,
}

/// The response to `GET` at [`COPIES_PATH`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountedImports {
    pub node: String,
    pub items: Vec<ImportRow>,
    /// All that is wrong with the imports, or with this node.
    pub problems: Vec<String>,
}

/// The response to `POST` at [`UPLOADS_PATH`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LackingContents {
    pub lacking: Vec<Digest>,
}

/// The response to `POST` at [`COPIES_PATH`]: how many nodes hold the rarest part of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportCopies {
    pub held: usize,
    /// With fewer, the loss of a node may lose the image. It is 1 in a cluster of one node.
    pub needed: usize,
}

/// The imported images that a removal is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImportSelector {
    /// All that were imported under this tag, or with this digest into this repository.
    Name(ImageName),
    /// The one with this tag and this digest.
    Version(Repository, Tag, Digest),
    /// All that have a manifest with this digest, if they are in one repository.
    Manifest(Digest),
}

/// The first few names, and how many more there are.
pub fn some_names(names: impl IntoIterator<Item = impl fmt::Display>) -> String {
    let mut names = names.into_iter();
    let first = names.by_ref().take(MAX_NAMED).map(|it| it.to_string());
    let first = Vec::from_iter(first).join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// The platform in an image's configuration, as [`ImportedContent::platform`] has it.
pub fn platform_of_config(config: &[u8]) -> Option<String> {
    let platform = Platform::of_config(config).filter(|it| !it.is_attestation())?;
    Some(platform.to_string()).filter(|it| is_platform(it))
}

fn is_platform(text: &str) -> bool {
    text.len() <= MAX_PLATFORM && text.bytes().all(|byte| byte.is_ascii_graphic())
}

impl ImportedImage {
    pub fn is_removed(&self) -> bool {
        self.contents.is_empty()
    }

    /// The manifest or blob with this digest.
    pub fn content(&self, digest: &Digest) -> Option<&ImportedContent> {
        self.contents.iter().find(|it| it.digest == *digest)
    }

    pub fn platforms(&self) -> BTreeSet<&str> {
        let images = self.contents.iter().filter(|it| it.subject.is_none());
        images.filter_map(|it| it.platform.as_deref()).collect()
    }

    /// Fails if a tag that means this image would lose a platform to `successor`.
    pub fn check_successor(&self, successor: &Self) -> Result<(), Invalid> {
        let offered = successor.platforms();
        let serves = |new: &str, old: &str| match (new.parse::<Platform>(), old.parse()) {
            (Ok(new), Ok(old)) => new.can_replace(&old),
            _ => new == old,
        };
        let mut lost = self.platforms();
        lost.retain(|old| !offered.iter().any(|new| serves(new, old)));
        if lost.is_empty() {
            return Ok(());
        }
        let lost = Vec::from_iter(lost).join(", ");
        let why = format!(
            "{self} would lose the platform {lost}. Import an image with all platforms, or give this one another tag with --name. To replace the tag on purpose, add --replace"
        );
        Err(Invalid::new("imported image", why))
    }

    /// Adds the contents that only `other` has. Returns whether there were any.
    fn absorb(&mut self, other: &Self) -> bool {
        let own: BTreeSet<_> = self.contents.iter().map(|it| it.digest).collect();
        let before = self.contents.len();
        let more = other.contents.iter().filter(|it| !own.contains(&it.digest));
        self.contents.extend(more.cloned());
        let has_grown = self.contents.len() > before;
        if has_grown {
            self.contents.sort_by_key(|it| it.digest);
        }
        has_grown
    }

    pub fn row(&self) -> ImportRow {
        ImportRow {
            name: self.to_string(),
            digest: self.digest.to_string(),
            size_bytes: self.contents.iter().map(|it| it.size).sum(),
            imported_ms: self.changed_ms,
            platforms: self.platforms().into_iter().map(str::to_owned).collect(),
            copies: None,
            state: if self.is_removed() {
                ImportState::Removed
            } else {
                ImportState::Current
            },
        }
    }

    fn check(&self) -> Result<(), Invalid> {
        let invalid = |why: String| Err(Invalid::new("imported image", format!("{self} {why}")));
        if self.contents.len() > MAX_IMAGE_CONTENTS {
            return invalid(format!(
                "has more than {MAX_IMAGE_CONTENTS} manifests and blobs; import fewer platforms or referrers"
            ));
        }
        if let Some(content) = self.contents.iter().find(|it| !it.is_valid()) {
            return invalid(format!(
                "has an invalid digest, size, media type or platform for {}",
                content.digest
            ));
        }
        let root = self.content(&self.digest);
        if !self.is_removed() && !root.is_some_and(ImportedContent::is_manifest) {
            return invalid("does not list its own manifest".to_owned());
        }
        Ok(())
    }
}

impl fmt::Display for ImportedImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (tag, digest) = (self.tag.as_ref(), Some(self.digest));
        f.write_str(&display_name(&self.repository, tag, digest))
    }
}

impl ImportedContent {
    pub fn is_manifest(&self) -> bool {
        self.media_type.is_some()
    }

    fn is_valid(&self) -> bool {
        let fits = match &self.media_type {
            Some(text) => {
                media_type::is_valid(text) && (1..=MAX_MANIFEST as u64).contains(&self.size)
            }
            None => self.size <= MAX_SIZE,
        };
        fits && self.digest.is_of_content() && self.platform.as_deref().is_none_or(is_platform)
    }
}

impl ImportSelector {
    fn selects(&self, image: &ImportedImage) -> bool {
        match self {
            Self::Manifest(digest) => image
                .content(digest)
                .is_some_and(ImportedContent::is_manifest),
            Self::Version(repository, tag, digest) => {
                image.repository == *repository
                    && image.tag.as_ref() == Some(tag)
                    && image.digest == *digest
            }
            Self::Name(name) => {
                name.repository == image.repository
                    && match &name.reference {
                        Reference::Tag(tag) => image.tag.as_ref() == Some(tag),
                        Reference::Digest(digest) => image.digest == *digest,
                    }
            }
        }
    }
}

impl FromStr for ImportSelector {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        if let Ok(digest) = text.parse() {
            return Ok(Self::Manifest(digest));
        }
        let name: ImageName = text.parse()?;
        let last = text.split('@').next().and_then(|it| it.rsplit('/').next());
        let tag = last.and_then(|it| it.split_once(':'));
        Ok(match (tag, &name.reference) {
            (Some((_, tag)), Reference::Digest(digest)) => {
                Self::Version(name.repository, tag.parse()?, *digest)
            }
            _ => Self::Name(name),
        })
    }
}
