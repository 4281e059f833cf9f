//! Errors of the store, with advice.

use std::io;
use std::path::{Path, PathBuf};

use darner_proto::digest::Digest;

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// There is no room for the content. It can still be passed through.
    #[error(
        "there is no room for {needed} bytes: the store's capacity is {capacity} bytes, and it keeps some of its disk free; raise [store] capacity (in the Helm chart mirror.capacity or seed.capacity; for private content private_capacity, if that is set), or free the disk beyond [store] keep_free"
    )]
    Full { needed: u64, capacity: u64 },
    #[error("{0} bytes are above the limit of 1 TiB for a layer or file; split it to share it")]
    TooLarge(u64),
    #[error(
        "the disk of {path} has less than {wanted_mib} MiB free, so content is passed through instead of stored; free or enlarge the disk, or see [store] keep_free"
    )]
    DiskFull { path: PathBuf, wanted_mib: u64 },
    /// The bytes do not have the expected digest.
    #[error("the bytes do not have the digest {0}; they are discarded")]
    Mismatch(Digest),
    /// A piece was downloaded again with other bytes than those that clients have received already.
    #[error("a piece of {0} differs from what clients have received already; the download fails")]
    Changed(Digest),
    /// The content is stored already.
    #[error("{0} is stored already")]
    Held(Digest),
    /// The same digest is being downloaded with another size.
    #[error(
        "{digest} is being downloaded as {present} bytes, not {asked}; one of the two is wrong"
    )]
    Size {
        digest: Digest,
        /// The size of the download in progress.
        present: u64,
        /// The requested size.
        asked: u64,
    },
    /// The download was discarded, or the content evicted.
    #[error("{0} is no longer stored; request it again")]
    Gone(Digest),
    #[error("bytes {start} to {end} of {digest} are not available")]
    Missing {
        digest: Digest,
        start: u64,
        end: u64,
    },
    #[error("cannot {doing} {path}")]
    Io {
        doing: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// After several failed writes in a short time, the store stops writing for a while.
    #[error("the disk failed several writes within a minute; nothing is written until it recovers")]
    Failing,
    /// The directory was removed, or is on a disk that is no longer mounted.
    #[error(
        "{0} was removed or replaced, so nothing can be stored; restore it, or restart this process to create a new one"
    )]
    Removed(PathBuf),
    /// Changes are kept in memory, and writing them is retried.
    #[error("the index cannot be written; retrying")]
    Index(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error(
        "{path} has format {found}, and this version supports formats up to {known}; start the version that wrote it, or give this one an empty directory"
    )]
    Newer {
        path: PathBuf,
        found: u32,
        known: u32,
    },
    /// The directory contains other files.
    #[error("{0} holds something that is not a store; give the store an empty directory")]
    NotAStore(PathBuf),
    #[error("{0} is in use by another process; stop that one or give this one its own data_dir")]
    InUse(PathBuf),
    /// Another user could change the store's files.
    #[error("{0} belongs to another user; change its owner to the user that runs this process")]
    Foreign(PathBuf),
    #[error(
        "{0} cannot be kept for its TTL: the limit is half of the store or 4096 contents; enlarge the store, or wait until other TTLs expire"
    )]
    TtlLimit(Digest),
    #[error("the process is stopping")]
    Stopping,
}

impl StoreError {
    pub(super) fn io(doing: &'static str, path: &Path, source: impl Into<io::Error>) -> Self {
        Self::Io {
            doing,
            path: path.to_owned(),
            source: source.into(),
        }
    }

    /// Whether the error means that the disk is full.
    pub(super) fn is_out_of_space(&self) -> bool {
        match self {
            Self::Full { .. } => true,
            Self::Io { source, .. } => matches!(
                source.kind(),
                io::ErrorKind::StorageFull
                    | io::ErrorKind::QuotaExceeded
                    | io::ErrorKind::FileTooLarge
            ),
            _ => false,
        }
    }

    /// The value of the `kind` label in metrics.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Full { .. } | Self::TtlLimit(_) => "full",
            Self::Mismatch(_) | Self::Changed(_) => "mismatch",
            Self::Io { .. } => "io",
            Self::Failing | Self::Removed(_) => "failing",
            Self::Index(_) => "index",
            _ => "refused",
        }
    }
}
