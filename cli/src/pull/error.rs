//! Why a pull fails: what, why, and what to do about it.

use std::io;
use std::path::{Path, PathBuf};

use darner_proto::digest::Digest;
use darner_service::telemetry::with_causes;
use reqwest::StatusCode;

/// Exit status: connection failed or timed out.
const UNREACHABLE: u8 = 4;
/// Exit status: the mirror or the registry denied access.
const DENIED: u8 = 5;

#[derive(Debug, thiserror::Error)]
pub(crate) enum PullError {
    /// TLS cannot be set up on this machine.
    #[error("the HTTP client cannot be created")]
    Client(#[source] reqwest::Error),
    /// The connection to the mirror failed.
    #[error(
        "the mirror at {via} cannot be reached; start one with `darner up`, or name another with --via"
    )]
    Unreachable {
        /// Its address, without secrets.
        via: String,
        #[source]
        source: reqwest::Error,
    },
    /// 401.
    #[error(
        "{subject}: access is denied ({status}{detail}); `darner pull` has no credentials to show, so it cannot get private images"
    )]
    Private {
        /// The requested item.
        subject: String,
        status: StatusCode,
        /// Its reason, if it gives one.
        detail: Detail,
    },
    /// The mirror has passed on the registry's challenge, which this host cannot follow.
    #[error(
        "access needs {subject}, which cannot be reached from this host; check HTTPS_PROXY and the system's certificate authorities"
    )]
    TokenService {
        /// The requested item.
        subject: String,
        #[source]
        source: reqwest::Error,
    },
    /// 403: credentials would not help, as with what a cluster's rules block.
    #[error("{subject} is refused ({status}{detail})")]
    Denied {
        /// The requested item.
        subject: String,
        status: StatusCode,
        /// Its reason, if it gives one.
        detail: Detail,
    },
    /// 404.
    #[error(
        "{subject} is not there ({status}{detail}); check its spelling, and that the mirror's settings have its registry"
    )]
    NotFound {
        /// The requested item.
        subject: String,
        status: StatusCode,
        /// Its reason, if it gives one.
        detail: Detail,
    },
    /// Any other status but success.
    #[error("{subject} is not served ({status}{detail}); the mirror's log says more")]
    Status {
        /// The requested item.
        subject: String,
        status: StatusCode,
        /// Its reason, if it gives one.
        detail: Detail,
    },
    /// The connection broke or stalled during a response.
    #[error("{subject} was interrupted; pull again to resume, and see the mirror's log")]
    Cut {
        /// The requested item.
        subject: String,
        /// `None` if the response just ended early.
        #[source]
        source: Option<reqwest::Error>,
    },
    /// Digest mismatch. The bytes are discarded.
    #[error(
        "{subject} came with the wrong bytes: their digest is {found}; nothing of it was kept. The mirror or what is behind it is broken"
    )]
    DigestMismatch {
        /// The requested item.
        subject: String,
        /// The digest of the received bytes.
        found: Digest,
    },
    /// The size is not the one that the manifest states.
    #[error("{subject} came with {found} bytes where its manifest says {expected}")]
    SizeMismatch {
        /// The requested item.
        subject: String,
        /// The size in the manifest.
        expected: u64,
        /// The size that the response states or has.
        found: u64,
    },
    #[error("{subject} is malformed: {why}")]
    Malformed {
        /// The requested item.
        subject: String,
        /// What is wrong with it.
        why: String,
    },
    /// The image is for other platforms.
    #[error(
        "{subject} is not there for {wanted}, only for {offered}; choose one of these with --platform"
    )]
    Platform {
        /// The image.
        subject: String,
        /// The requested platform.
        wanted: String,
        /// The available platforms.
        offered: String,
    },
    /// The directory has other things in it.
    #[error(
        "{} is neither empty nor an OCI image layout; give a new or empty directory with -o",
        .0.display()
    )]
    NotLayout(PathBuf),
    /// A file of the layout is invalid.
    #[error("{} cannot be understood: {why}; give another directory with -o", .path.display())]
    Damaged {
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// Two pulls into one directory would write the same files.
    #[error(
        "{} is being pulled into by another process; wait for it, or give another directory with -o",
        .0.display()
    )]
    InUse(PathBuf),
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

/// The mirror's error message, if any, displayed as `: message`.
#[derive(Debug, Default)]
pub(crate) struct Detail(pub(super) Option<String>);

impl std::fmt::Display for Detail {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.0 {
            Some(words) => write!(f, ": {words}"),
            None => Ok(()),
        }
    }
}

impl PullError {
    /// A refusal, by its status.
    pub(super) fn refused(subject: String, status: StatusCode, detail: Detail) -> Self {
        match status {
            StatusCode::UNAUTHORIZED => Self::Private {
                subject,
                status,
                detail,
            },
            StatusCode::FORBIDDEN => Self::Denied {
                subject,
                status,
                detail,
            },
            StatusCode::NOT_FOUND => Self::NotFound {
                subject,
                status,
                detail,
            },
            _ => Self::Status {
                subject,
                status,
                detail,
            },
        }
    }

    /// For `map_err` around file operations.
    pub(super) fn file(path: &Path, doing: &'static str) -> impl FnOnce(io::Error) -> Self {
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
            Self::Unreachable { .. } | Self::Cut { .. } => true,
            Self::Status { status, .. } => {
                status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS
            }
            _ => false,
        }
    }

    /// The exit status of a command that fails with this.
    pub(crate) fn exit_status(&self) -> u8 {
        match self {
            Self::Unreachable { .. } => UNREACHABLE,
            Self::Private { .. } | Self::Denied { .. } | Self::TokenService { .. } => DENIED,
            _ => 1,
        }
    }

    /// The message with all its causes.
    pub(crate) fn full_message(&self) -> String {
        with_causes(self)
    }
}
