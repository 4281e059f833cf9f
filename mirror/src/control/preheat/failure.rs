//! Why an order fails, and whether a retry may help.

use std::time::SystemTime;

use darner_mirror_content::{ContentBlocked, FetchError, ResolveError};
use darner_mirror_upstream::UpstreamError;
use darner_proto::invalid::Invalid;
use darner_proto::oci::Platform;
use darner_proto_reports::preheat::OrderOutcome;
use darner_service::clock::system_time;
use darner_service::telemetry::with_causes;
use http::StatusCode;
use httpdate::fmt_http_date;

#[derive(Debug, thiserror::Error)]
pub(super) enum PreheatError {
    #[error("the registry {0} is not configured on this node")]
    Unknown(String),
    /// No setting names the registry, and it has never answered this node. The text is the cause.
    #[error("{0}")]
    OutOfReach(String),
    #[error("the rules of this cluster block it")]
    Blocked,
    #[error("upstream has no such image, as of {}", fmt_http_date(*.0))]
    NotFound(SystemTime),
    #[error("the registry refuses anonymous requests, and this node has no credentials for it")]
    NotPublic,
    #[error("the registry refuses this node's credentials, or has no such image")]
    Denied,
    #[error("the image is not available for {wanted}, only for: {available}")]
    Platform {
        wanted: Box<Platform>,
        available: String,
    },
    #[error("its {} cannot be used: {}", .0.what, .0.why)]
    Manifest(#[from] Invalid),
    #[error("the image cannot be resolved: {0}")]
    Unavailable(String),
    #[error("a [[route]] of this node prevents sharing it")]
    Route,
    #[error(
        "its host is a registry, whose files this node does not share: name an image without https://"
    )]
    RegistryUrl,
    #[error("its host answers {0}, and only public files can be preheated")]
    Refused(StatusCode),
    #[error("the registry refuses it with {0}; a pull from the registry shows the reason")]
    RefusedImage(StatusCode),
    #[error("its host forbids sharing it (Cache-Control)")]
    NotShared,
    #[error("its host does not send its size")]
    NoSize,
    #[error("its host sends neither ETag nor Last-Modified, by which versions could be told apart")]
    NoVersion,
    #[error("its host cannot be reached")]
    Host(#[from] UpstreamError),
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error("nothing was received for two minutes")]
    Stalled,
    #[error("unpacking failed")]
    Unpack(#[source] std::io::Error),
}

impl PreheatError {
    /// Whether the container runtime may get the image nevertheless: it has credentials and a disk
    /// of its own.
    pub(super) fn spares_runtime(&self) -> bool {
        matches!(
            self,
            Self::Unknown(_)
                | Self::OutOfReach(_)
                | Self::NotPublic
                | Self::Denied
                | Self::Fetch(FetchError::NoRoom(_) | FetchError::Store(_))
        )
    }

    pub(super) fn outcome(&self) -> OrderOutcome {
        OrderOutcome::Failed {
            why: with_causes(self),
            permanent: self.is_permanent(),
        }
    }

    /// Whether the cause does not go away by itself.
    fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::Unknown(_)
                | Self::Blocked
                | Self::Fetch(FetchError::Blocked)
                | Self::NotFound(_)
                | Self::NotPublic
                | Self::Denied
                | Self::Platform { .. }
                | Self::Manifest(_)
                | Self::Route
                | Self::RegistryUrl
                | Self::NotShared
                | Self::NoSize
                | Self::NoVersion
                | Self::RefusedImage(_)
        ) || matches!(self, Self::Refused(status) if !is_transient(*status))
    }
}

/// Whether a retry may get another response.
fn is_transient(status: StatusCode) -> bool {
    let retryable = [
        StatusCode::REQUEST_TIMEOUT,
        StatusCode::TOO_EARLY,
        StatusCode::TOO_MANY_REQUESTS,
    ];
    status.is_server_error() || retryable.contains(&status)
}

impl From<ContentBlocked> for PreheatError {
    fn from(_: ContentBlocked) -> Self {
        Self::Blocked
    }
}

impl From<ResolveError> for PreheatError {
    fn from(error: ResolveError) -> Self {
        match error {
            ResolveError::Blocked => Self::Blocked,
            ResolveError::NotFound => Self::NotFound(system_time()),
            ResolveError::NotPublic => Self::NotPublic,
            ResolveError::Refused(refusal) if refusal.is_not_found() => {
                Self::NotFound(system_time())
            }
            ResolveError::Refused(_) if error.is_about_credentials() => Self::Denied,
            ResolveError::Refused(refusal) => Self::RefusedImage(refusal.status),
            ResolveError::AccessUnknown(Some(cause)) | ResolveError::Withheld { cause, .. } => {
                Self::Unavailable(cause.to_string())
            }
            ResolveError::Undescribed | ResolveError::AccessUnknown(None) => {
                Self::Unavailable("the registry does not describe the image".to_owned())
            }
            ResolveError::Unavailable(failure) => Self::Unavailable(failure.detail),
        }
    }
}
