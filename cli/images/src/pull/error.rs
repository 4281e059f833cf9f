//! Why a pull fails: what, why, and what to do about it.

use std::io;
use std::path::{Path, PathBuf};

use darner_mirror_upstream::UpstreamError;
use darner_proto::digest::Digest;
use darner_proto::peer::FailureCause;
use darner_service::telemetry::with_causes;
use reqwest::StatusCode;

use crate::limits::MAX_ATTACHED;

/// Exit status: connection failed or timed out.
const UNREACHABLE: u8 = 4;
/// Exit status: the mirror or the registry denied access.
const DENIED: u8 = 5;

fn start_advice() -> &'static str {
    if darner_service::kubernetes::is_in_pod() {
        "check whether this node's mirror pod is Pending or has failed"
    } else {
        "start one with `darner up`"
    }
}

#[derive(Debug, thiserror::Error)]
pub enum PullError {
    /// TLS cannot be set up on this machine.
    #[error("the HTTP client cannot be created")]
    Client(#[source] reqwest::Error),
    /// The connection to the mirror failed.
    #[error(
        "the mirror at {via} cannot be reached; {}, or name another with --via",
        start_advice()
    )]
    Unreachable {
        /// Its address, without secrets.
        via: String,
        #[source]
        source: reqwest::Error,
    },
    /// 401.
    #[error(
        "{subject}: access is denied ({status}{detail}); this command has no credentials to show to a mirror, so it cannot get private images"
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
        "access needs {subject}, which cannot be reached from this host; check HTTPS_PROXY and the system's CA certificates"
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
    /// A direct request has got no usable response.
    #[error("{subject} cannot be read")]
    Registry {
        subject: String,
        #[source]
        source: Box<UpstreamError>,
    },
    #[error("{subject} is refused by its registry ({status}{detail})")]
    RegistryRefusal {
        subject: String,
        status: StatusCode,
        detail: Detail,
    },
    #[error(
        "{0} has more than {MAX_ATTACHED} signatures and referrers; remove old ones at the registry"
    )]
    TooManyAttached(String),
    /// The connection broke or stalled during a response.
    #[error(
        "{subject} was interrupted; pull again to resume, and see the log of the mirror if you use one"
    )]
    Cut {
        /// The requested item.
        subject: String,
        /// `None` if the response just ended early.
        #[source]
        source: Option<reqwest::Error>,
    },
    /// Digest mismatch. The bytes are discarded.
    #[error(
        "{subject} came with the wrong bytes: their digest is {found}; nothing of it was kept. The server or what is behind it is broken"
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
pub struct Detail(pub(super) Option<String>);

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
            Self::Registry { source, .. } => source.is_retryable(),
            Self::Status { status, .. } => {
                status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS
            }
            _ => false,
        }
    }

    /// The exit status of a command that fails with this.
    pub fn exit_status(&self) -> u8 {
        match self {
            Self::Unreachable { .. } => UNREACHABLE,
            Self::Private { .. } | Self::Denied { .. } | Self::TokenService { .. } => DENIED,
            Self::Registry { source, .. }
                if source.is_about_credentials() || source.is_of_own_credentials() =>
            {
                DENIED
            }
            Self::Registry { source, .. } => match source.failure_cause() {
                FailureCause::Unreachable | FailureCause::TimedOut => UNREACHABLE,
                _ => 1,
            },
            Self::RegistryRefusal {
                status: StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN,
                ..
            } => DENIED,
            _ => 1,
        }
    }

    /// The status of the response that has caused this.
    pub(super) fn status(&self) -> Option<u16> {
        match self {
            Self::Private { status, .. }
            | Self::Denied { status, .. }
            | Self::NotFound { status, .. }
            | Self::Status { status, .. }
            | Self::RegistryRefusal { status, .. } => Some(status.as_u16()),
            Self::Registry { source, .. } => source.status(),
            _ => None,
        }
    }

    /// Whether the next image would fail in the same way.
    pub(super) fn concerns_all_images(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. } | Self::File { .. } | Self::Damaged { .. }
        )
    }

    /// What the user of `darner pull` can do. The messages are also those of other commands.
    pub(super) fn remedy(&self) -> Option<&'static str> {
        match self {
            Self::Unreachable { .. } | Self::Private { .. } => Some(
                "To read the registries without a mirror, with Docker's credentials, use --direct.",
            ),
            Self::Registry { .. } | Self::RegistryRefusal { .. } => {
                Some(match (self.exit_status(), self.status()) {
                    (DENIED, _) => "Check the name, and log in with `docker login`.",
                    (UNREACHABLE, _) => {
                        "Check HTTPS_PROXY. Name your company's CA in SSL_CERT_FILE, or a registry without TLS in --plain-http."
                    }
                    (_, Some(404)) => "Check the spelling of the name.",
                    _ => "Run the same command later: it adds only what is missing.",
                })
            }
            _ => None,
        }
    }

    /// The message with all its causes.
    pub fn full_message(&self) -> String {
        with_causes(self)
    }
}
