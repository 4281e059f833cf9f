//! Reads an OCI image layout for `darner import`: [`layout`] finds its files, and [`plan`] its images.

pub(crate) mod layout;
pub(crate) mod plan;
#[cfg(test)]
mod tests;

use std::io;

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;

const COPY_AGAIN: &str = "copy or export it again";

/// What is wrong with a layout. The text follows its path.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LayoutError {
    #[error("cannot be read: {0}")]
    Unreadable(#[from] io::Error),
    #[error(
        "cannot be unpacked to {directory}: {cause}; unpack it yourself, and import the folder"
    )]
    NoSpool { directory: String, cause: io::Error },
    #[error("is no tar archive, or a damaged one: {0:?}; {COPY_AGAIN}")]
    Damaged(String),
    #[error("is cut off; {COPY_AGAIN}")]
    Cut,
    #[error("is compressed with {0}; unpack it first: {0} -dc FILE | darner import -")]
    Compressed(&'static str),
    #[error("has the entry {0:?}, which leads out of it; do not trust this archive")]
    Escapes(String),
    #[error("has {0:?} as a link or a special file, where an ordinary file belongs; {COPY_AGAIN}")]
    NotAFile(String),
    #[error("has more than {0} blobs; divide it")]
    TooManyBlobs(usize),
    #[error(
        "has Docker's old format, which lacks the digests; convert it: skopeo copy docker-archive:FILE oci:FOLDER:REGISTRY/NAME:TAG"
    )]
    OldDockerFormat,
    #[error("is no OCI image layout: it has no index.json")]
    NoIndex,
    #[error("has an invalid {name}: {cause}")]
    Invalid { name: String, cause: Invalid },
    #[error("lacks {missing}, which {needed_by} needs; {COPY_AGAIN}")]
    Missing {
        missing: Box<Digest>,
        needed_by: String,
    },
    #[error("is damaged: the content of {0} does not have that digest and size; {COPY_AGAIN}")]
    WrongDigest(Box<Digest>),
    #[error(
        "does not say in which repository {0} is; give its name, such as --name registry.example/team/app:1"
    )]
    Unnamed(String),
    #[error(
        "has two different images named {0}; import them one after the other, or give --name no tag"
    )]
    SameName(String),
    #[error("has no images")]
    NoImages,
}
