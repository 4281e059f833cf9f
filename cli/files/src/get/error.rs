//! Errors of `darner get` and `darner put`. Each says what failed, why, and what to do.

use std::io;
use std::path::{Path, PathBuf};

use darner_cli_client::transfer::TransferFault;
use darner_proto::digest::Digest;
use darner_proto::geometry::MAX_SIZE;
use darner_proto::hub::Revision;
use darner_service::telemetry::with_causes;
use reqwest::StatusCode;

/// Exit status: connection failed or timed out.
const UNREACHABLE: u8 = 4;
/// Exit status: other credentials are needed.
const DENIED: u8 = 5;

#[derive(Debug, thiserror::Error)]
pub(crate) enum GetError {
    /// TLS cannot be set up on this machine.
    #[error("the HTTP client cannot be created")]
    Client(#[source] reqwest::Error),
    /// Two digests were given, for one file.
    #[error("--digest differs from the digest that names the file; leave one out")]
    TwoDigests,
    #[error(
        "a model has many files, so --digest does not apply; each is checked against the hub's hash"
    )]
    DigestOfModel,
    #[error("several files cannot be written to standard output; give a directory with -o")]
    TreeToStdout,
    /// The connection failed or timed out.
    #[error("{server_name} cannot be reached")]
    Unreachable {
        /// The mirror, or the host.
        server_name: String,
        #[source]
        source: reqwest::Error,
    },
    #[error("its server redirects more than {0} times")]
    Redirects(usize),
    #[error("{server_name} answers {status}{detail}")]
    Status {
        /// The mirror, or the host.
        server_name: String,
        status: StatusCode,
        /// `: ` and the response's message, if it has one.
        detail: String,
    },
    /// The connection broke or stalled.
    #[error("the download was interrupted")]
    Interrupted {
        /// `None` if the response ended early or stalled.
        #[source]
        source: Option<reqwest::Error>,
    },
    #[error("the server sent {found} bytes of a file that has {expected}")]
    Size { expected: u64, found: u64 },
    #[error("the server sent a part of the file that was not requested (Content-Range {0:?})")]
    Range(String),
    /// Not a failure: it ends the transfer of a file whose existing output has the server's date.
    #[error("the file has not changed")]
    Unchanged,
    /// Digest mismatch. The bytes are discarded.
    #[error("the file's digest is {found}, not {expected}; nothing of it was kept")]
    DigestMismatch {
        expected: Box<Digest>,
        found: Box<Digest>,
    },
    /// As [`GetError::DigestMismatch`], where they have been written already.
    #[error("the digest of what was written is {found}, not {expected}")]
    StreamDigestMismatch {
        expected: Box<Digest>,
        found: Box<Digest>,
    },
    /// An HTML page where a file was expected.
    #[error("it is a page, not a file")]
    Page {
        /// It came from the URL of a directory.
        is_of_directory: bool,
    },
    /// The target of a recursive download is not a directory listing.
    #[error("the server returns no directory listing; omit --recursive to download one file")]
    NoListing,
    #[error("the server's list of files is larger than {} MiB; download its directories or files one by one", .limit >> 20)]
    ListTooLarge { limit: usize },
    #[error("the file is larger than {} GiB, which is the most that nodes store; split it", MAX_SIZE >> 30)]
    FileTooLarge,
    #[error("the hub's list of files has more than {0} pages")]
    TooManyPages(usize),
    /// Has a file that the hub names for the revision, but not in its tree.
    #[error("the hub's list of files is incomplete: it lacks {0:?}; try again")]
    IncompleteList(String),
    #[error("the hub lists no files of {0}")]
    NoFilesOf(Box<Revision>),
    #[error("{0} has no file or folder {1:?}")]
    NoSuchPath(Box<Revision>, String),
    #[error("HF_ENDPOINT is not an http:// or https:// URL; correct or unset it")]
    HubEndpoint,
    #[error("the server lists no files there")]
    NoFiles,
    /// Some files of a recursive download failed.
    #[error("{downloaded} files downloaded; {failed} failed, see the errors above")]
    SomeFailed {
        /// Files downloaded.
        downloaded: usize,
        failed: usize,
        last: Box<GetError>,
    },
    /// The name is not a valid local file name.
    #[error("the name is not a valid local file name")]
    Name,
    #[error("a directory has the same name; download this file by itself, under another name")]
    NameOfDirectory,
    #[error("the directory redirects to one above it")]
    RedirectsUpwards,
    #[error("the directory is more than {limit} levels deep; set the limit with --depth")]
    TooDeep { limit: usize },
    #[error("there are more than {limit} files and directories; allow more with --max-files")]
    TooMany { limit: usize },
    #[error("the name is that of a folder or bucket; add --recursive, or name an object")]
    Folder,
    #[error("a version is that of one object; omit --recursive or the version")]
    VersionOfFolder,
    #[error(
        "{server_name} does not confirm version {id} of the object; check that the storage keeps versions"
    )]
    OtherVersion {
        /// The mirror, or the host.
        server_name: String,
        id: String,
    },
    /// Has the reason and the remedy.
    #[error("the credentials cannot sign a URL, so mirrors cannot share the object: {0}")]
    CannotSign(String),
    /// The storage library failed.
    #[error(
        "the storage cannot be asked; its credentials come from the environment, as for its own tools: {0}"
    )]
    Storage(String),
    /// The storage or its token service refused the request.
    #[error(
        "the host {host} answers {status}; the storage's credentials come from the environment, as for its own tools"
    )]
    StorageRefuses {
        /// The host of the storage or of its token service.
        host: String,
        status: StatusCode,
    },
    /// Two runs would write the same file.
    #[error("{} is being written by another process; wait for it, or give another file with -o", .0.display())]
    InUse(PathBuf),
    /// The output is a device or pipe, and has bytes of another version.
    #[error(
        "the download started again, and the file differs from what was written to {} before; give a file with -o and try again", .0.display()
    )]
    NotRewindable(PathBuf),
    #[error("{} changed while it was read; put it again when it is complete", .0.display())]
    InputChanged(PathBuf),
    /// The output path cannot be a file.
    #[error("{} is not a writable file path; give another with -o", .0.display())]
    NoFile(PathBuf),
    /// The file system refuses.
    #[error("{} cannot be {doing}", .path.display())]
    File {
        path: PathBuf,
        /// The failed operation, as a participle.
        doing: &'static str,
        #[source]
        source: io::Error,
    },
}

impl From<TransferFault> for GetError {
    fn from(fault: TransferFault) -> Self {
        match fault {
            TransferFault::Interrupted(source) => Self::Interrupted { source },
            TransferFault::Size { expected, found } => Self::Size { expected, found },
            TransferFault::Range(range) => Self::Range(range),
            TransferFault::Digest { expected, found } => Self::DigestMismatch { expected, found },
        }
    }
}

impl GetError {
    /// For `map_err` around file operations.
    pub(crate) fn file(path: &Path, doing: &'static str) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File {
            path,
            doing,
            source,
        }
    }

    /// Whether a retry may succeed.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Interrupted { .. } => true,
            Self::Status { status, .. } => {
                status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS
            }
            _ => false,
        }
    }

    pub(super) fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable { .. })
    }

    /// Whether a server may have refused only the length of its response.
    pub(super) fn may_want_ranges(&self) -> bool {
        matches!(self, Self::Status { status, .. } if *status == StatusCode::BAD_REQUEST)
    }

    /// Whether the error is about the request, rather than about this machine.
    pub(super) fn is_request_error(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. }
                | Self::Status { .. }
                | Self::Interrupted { .. }
                | Self::Size { .. }
                | Self::Range(_)
                | Self::OtherVersion { .. }
                | Self::CannotSign(_)
        )
    }

    /// Whether a request for a listing shows that there is no such directory, as opposed to failing
    /// for now.
    pub(super) fn says_no_directory(&self) -> bool {
        match self {
            Self::Status { .. } => !self.is_transient(),
            error => matches!(error, Self::NoListing | Self::RedirectsUpwards),
        }
    }

    /// Whether a later run has no use for the bytes so far.
    pub(super) fn invalidates_partial(&self) -> bool {
        let is_refused = self.is_request_error() && !self.is_transient();
        is_refused || matches!(self, Self::DigestMismatch { .. })
    }

    /// The exit status of a command that fails with this.
    pub(crate) fn exit_status(&self) -> u8 {
        match self {
            Self::Unreachable { .. } => UNREACHABLE,
            Self::SomeFailed { last, .. } => last.exit_status(),
            Self::Status { status, .. } if is_denied(*status) => DENIED,
            Self::StorageRefuses { status, .. } if is_denied(*status) => DENIED,
            _ => 1,
        }
    }

    /// The message with all its causes.
    pub(crate) fn full_message(&self) -> String {
        with_causes(self)
    }
}

fn is_denied(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}
