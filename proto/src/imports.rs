//! The images that an operator has imported: their names, and the content that each consists of.
//!
//! Every node has the whole [`ImportList`], and takes changes from the manager or, without one, from other nodes. Of two
//! versions of an entry the later one wins, and a removal is such a version. So lists agree in whatever order changes arrive.
//! The same JSON is sent to the API, exchanged between processes and stored.

mod list;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::geometry::MAX_SIZE;
use crate::invalid::Invalid;
use crate::name::{Reference, Repository, Tag};
use crate::oci::{ImageName, MAX_MANIFEST, media_type};
use crate::pulls::display_name;
pub use list::{ImportExchange, ImportList};

/// Where `[registry] listen` serves the list, and takes changes in a cluster without a manager.
pub const IMPORTS_PATH: &str = "/darner/imports";
/// Where it makes copies of an imported image on other nodes.
pub const COPIES_PATH: &str = "/darner/imports/copies";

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
}

/// The response at [`COPIES_PATH`]: how many nodes hold the rarest part of an image.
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
    /// All that have a manifest with this digest.
    Manifest(Digest),
}

/// A key that every node with imported images announces, so that other nodes find places for copies.
pub fn members_key() -> Digest {
    Digest::sha256(b"darner: nodes that know of imported images")
}

impl ImportedImage {
    pub fn is_removed(&self) -> bool {
        self.contents.is_empty()
    }

    /// The manifest or blob with this digest.
    pub fn content(&self, digest: &Digest) -> Option<&ImportedContent> {
        self.contents.iter().find(|it| it.digest == *digest)
    }

    pub fn row(&self) -> ImportRow {
        ImportRow {
            name: self.to_string(),
            digest: self.digest.to_string(),
            size_bytes: self.contents.iter().map(|it| it.size).sum(),
            imported_ms: self.changed_ms,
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
                "has an invalid digest, size or media type for {}",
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
        fits && self.digest.is_of_content()
    }
}

impl ImportSelector {
    fn selects(&self, image: &ImportedImage) -> bool {
        match self {
            Self::Manifest(digest) => image
                .content(digest)
                .is_some_and(ImportedContent::is_manifest),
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
        let by_digest = text.parse().map(Self::Manifest);
        by_digest.or_else(|_| text.parse().map(Self::Name))
    }
}
