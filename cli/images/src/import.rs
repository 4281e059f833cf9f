//! Reads the files of `darner import`. All of this blocks.
//!
//! The files are directories or tar archives, plain or compressed with gzip or zstd, in one of two
//! formats:
//!
//! - An OCI image layout, from `ctr images export`, `docker save` since version 25, Skopeo, ORAS,
//!   `cosign save`, Hauler or Zarf.
//! - A Docker archive, from `podman save`, `crane pull`, Jib or an older `docker save`. Its digest
//!   differs from the registry's.
//!
//! Schema 1 manifests and Skopeo's `dir:` format are not supported.
//!
//! | module | does |
//! |---|---|
//! | [`compression`], [`archive`] | decompress a tar archive, and find its entries |
//! | [`files`] | opens a file by its path in a folder or an archive |
//! | [`layout`] | finds the layouts in all paths, and their blobs |
//! | [`docker`] | makes the manifests that Docker's archive lacks |
//! | [`names`] | reads the names of entries, as each tool writes them |
//! | [`contents`] | lists the manifests and blobs below an entry |
//! | [`plan`] | decides which images are imported, and under which names |

pub mod archive;
pub mod compression;
pub mod contents;
pub mod docker;
pub mod files;
pub mod layout;
pub mod names;
pub mod plan;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;

use bytesize::ByteSize;
use darner_proto::invalid::Invalid;

const COPY_AGAIN: &str = "copy or export it again";
const MORE_ROOM: &str = "set TMPDIR to a folder with more room, or unpack it yourself";

#[derive(Debug, thiserror::Error)]
#[error("{path} {cause}")]
pub struct BundleError {
    /// As the operator has typed it.
    path: Arc<str>,
    cause: LayoutError,
}

/// What is wrong with a folder or an archive. The text follows its path.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    #[error("cannot be read: {0}")]
    Unreadable(#[from] io::Error),
    #[error("cannot be unpacked to {directory}: {cause}; {MORE_ROOM}")]
    NoSpool { directory: String, cause: io::Error },
    #[error(
        "unpacks to more than {limit}, which is half of the free space in {directory}; {MORE_ROOM}"
    )]
    TooLarge { directory: String, limit: ByteSize },
    #[error("is no tar archive, or a damaged one: {0:?}; {COPY_AGAIN}")]
    Damaged(String),
    #[error("is cut off; {COPY_AGAIN}")]
    Cut,
    #[error("is compressed with {0}; unpack it first: {0} -dc FILE | darner import -")]
    Compressed(&'static str),
    #[error("has the entry {0:?}, which leads out of it; do not trust this archive")]
    Escapes(String),
    #[error(
        "has {0:?} as a special file or a loop of links, where an ordinary file belongs; {COPY_AGAIN}"
    )]
    NotAFile(String),
    #[error(
        "has {0:?} as a sparse entry, which Darner cannot read; unpack the archive with tar, and import the folder"
    )]
    Sparse(String),
    #[error("exceeds the limit of {0} {1}; import fewer at a time")]
    TooMany(usize, &'static str),
    #[error(
        "is no OCI image layout and no Docker archive: it has neither index.json nor manifest.json"
    )]
    NoIndex,
    #[error(
        "has Skopeo's form dir:, which names no image; convert it: skopeo copy --all dir:FOLDER oci:NEW:REGISTRY/NAME:TAG"
    )]
    SkopeoDirectory,
    #[error("has an invalid {name}: {cause}")]
    Invalid { name: String, cause: Invalid },
    #[error(
        "lacks {missing}, which {needed_by} needs; {COPY_AGAIN}, or import the earlier bundle first"
    )]
    Missing { missing: String, needed_by: String },
    #[error("is damaged: the content of {0} does not have that digest and size; {COPY_AGAIN}")]
    WrongDigest(String),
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

impl LayoutError {
    pub fn at(self, path: &Arc<str>) -> BundleError {
        BundleError {
            path: path.clone(),
            cause: self,
        }
    }

    fn invalid(name: impl ToString, cause: Invalid) -> Self {
        Self::Invalid {
            name: name.to_string(),
            cause,
        }
    }

    /// For the error of a decoder or of the tar reader, which may carry one of these.
    fn of_stream(error: io::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(own) => own,
            Err(error) if error.raw_os_error().is_some() => Self::Unreadable(error),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Self::Cut,
            Err(error) if error.to_string().contains(compression::WINDOW_TOO_LARGE) => {
                Self::Compressed("zstd --long=31")
            }
            Err(error) => Self::Damaged(error.to_string().chars().take(60).collect()),
        }
    }
}

/// The beginning of a path or name from a bundle, for a message.
fn excerpt(text: &str) -> String {
    text.chars().take(200).collect()
}
