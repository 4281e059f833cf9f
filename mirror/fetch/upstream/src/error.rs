//! What can go wrong between us and an upstream registry, and what that means to a caller.
//!
//! No text here carries a URL, a header or a body: signed URLs, tokens and passwords stay out of
//! logs because they never get into an error.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::upstream::MAX_HEADERS;
use darner_proto::invalid::Invalid;
use darner_proto::name::RegistryName;
use darner_proto::peer::{FailureCause, RegistryOutage};
use darner_service::pem::PemError;
use darner_service::text_file::TextFileError;
use http::StatusCode;

use super::contact::{ConnectCause, ConnectFailure, HostRole};
use super::dial::AddressRefused;

/// The longest `Retry-After` that a client's request can wait for.
const MAX_SHORT_RETRY_AFTER: Duration = Duration::from_secs(5);

/// A request to an upstream registry failed, or was not sent.
#[derive(Debug)]
pub struct UpstreamError {
    /// Such as `registry docker.io`.
    subject: String,
    fault: UpstreamFault,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum UpstreamErrorKind {
    /// A refusal other than "not found", such as 401, 403 or 412.
    Denied,
    /// 404, or a registry that is not configured.
    NotFound,
    /// A temporary failure: network errors, timeouts, 5xx, 429.
    Unavailable,
    /// An invalid response: wrong digest, wrong size, or a protocol violation.
    Invalid,
}

/// The cause of an [`UpstreamError`], without the name of the registry or host.
#[derive(Debug, thiserror::Error)]
pub(super) enum UpstreamFault {
    #[error("is not among the configured upstreams, so it is never contacted")]
    Unknown,
    #[error("cannot be set up: {0}")]
    Setup(&'static str),
    #[error("cannot be set up: its {0} {1}")]
    File(&'static str, #[source] TextFileError),
    #[error("cannot be set up: its {0} {1}")]
    Pem(&'static str, #[source] PemError),
    #[error("cannot be sent credentials: its {0} {1}")]
    CredentialsFile(&'static str, #[source] TextFileError),
    #[error("cannot be sent credentials: its credentials_file is not Docker's JSON: {0}")]
    CredentialsJson(String),
    #[error("cannot be sent credentials: the credential helper cannot be run")]
    CredentialHelper(#[source] std::io::Error),
    #[error("cannot be sent credentials: cloud_identity gives none: {0}")]
    CloudIdentity(String),
    #[error("cannot be sent credentials: {0}")]
    Credentials(&'static str),
    #[error("cannot be set up: the HTTP client refuses its settings")]
    Client(#[source] reqwest::Error),
    #[error("answered {0}")]
    Status(StatusCode),
    #[error("redirected to a storage host that answered {0}")]
    Storage(StatusCode),
    #[error("answered 404 Not Found also for /v2/, as a gateway without a route to it does")]
    Unrouted,
    #[error("answered 401 with an empty challenge, as Harbor does without its database")]
    EmptyChallenge,
    #[error("is not asked again for this request: {0}")]
    NotRepeated(FailureCause),
    #[error("is rate limiting this node{}", next_request(*.0))]
    Limited(Duration),
    #[error("cannot be reached, or broke off")]
    Network(#[source] reqwest::Error),
    #[error("ended the connection before it answered; perhaps it {0}")]
    Ended(&'static str, #[source] reqwest::Error),
    #[error("closed the connection in the middle of a response body")]
    Broken(#[source] reqwest::Error),
    #[error("did not answer within {} s", .0.as_secs().max(1))]
    TimedOut(Duration),
    #[error("cannot be reached: {0}")]
    Connect(ConnectFailure),
    #[error("has all of its max_connections in use")]
    Full,
    #[error("sent less than {floor} bytes in {} s", .window.as_secs())]
    Stalled { floor: u64, window: Duration },
    #[error("ended the body after {got} of {due} bytes")]
    Short { got: u64, due: u64 },
    #[error("is not contacted: this process is shutting down")]
    Stopping,
    #[error("redirects more than {0} times")]
    Redirects(usize),
    #[error("redirects {0}")]
    Redirect(&'static str),
    #[error(
        "is not contacted: its name resolves to no allowed address. If it is in a private network, give it an [[upstream]] of its own, or set private = true in that of the pattern"
    )]
    ForbiddenAddress,
    #[error(
        "is not contacted: it has no public address. If it is in your own network, give every mirror and seed a [[route]] for it with private = true"
    )]
    PrivateHost,
    #[error("asks for credentials, and there are none for it")]
    NoCredentials,
    #[error("refuses the credentials that are configured for it: they are wrong, or have expired")]
    Refused,
    #[error(
        "has its token service at {0}, which is not known to be its own: the configured credentials are not sent there. If it is, set token_service = \"{0}\" in its [[upstream]]"
    )]
    Realm(String),
    #[error("has a token service whose answer is not a token: {0}")]
    NoToken(&'static str),
    #[error("did not issue a token")]
    Token(#[source] Arc<UpstreamFault>),
    #[error("sent an invalid response: {0}")]
    InvalidResponse(&'static str),
    #[error("has a manifest larger than 4 MiB, the most that is passed on")]
    Large,
    #[error("sent a document larger than {} KiB, the most that is read", .0 >> 10)]
    BodyLimit(usize),
    #[error("sent more than {MAX_HEADERS} headers, or more than 400 KiB of them")]
    HeaderLimit,
    #[error("has a cache that cannot reach it, and answers with an old tag")]
    StaleCache,
    #[error("now has a different version of the file")]
    Changed,
    #[error("is not contacted: {0}")]
    NotAllowed(&'static str),
    #[error("is not contacted: the request is not valid in the distribution API")]
    Request(#[from] Invalid),
}

impl UpstreamFault {
    /// A failure before the answer, without the URL, which may carry a signature.
    pub(super) fn network(error: reqwest::Error) -> Self {
        if was_refused(&error) {
            return Self::Redirect("to a host that has no allowed address");
        }
        if caused_by(&error).is_some_and(hyper::Error::is_parse_too_large) {
            return Self::HeaderLimit;
        }
        Self::Network(error.without_url())
    }

    /// A failure within a body.
    pub(super) fn broken(error: reqwest::Error) -> Self {
        Self::Broken(error.without_url())
    }

    pub(super) fn kind(&self) -> UpstreamErrorKind {
        match self {
            Self::Status(status) => kind_of_status(*status),
            // The registry has granted access, so a refusal by its storage is not a denial.
            Self::Storage(StatusCode::NOT_FOUND) | Self::Unknown | Self::Changed => {
                UpstreamErrorKind::NotFound
            }
            Self::NotAllowed(_) | Self::Refused => UpstreamErrorKind::Denied,
            Self::Storage(_)
            | Self::Setup(_)
            | Self::File(..)
            | Self::Pem(..)
            | Self::CredentialsFile(..)
            | Self::CredentialsJson(_)
            | Self::CredentialHelper(_)
            | Self::Credentials(_)
            | Self::CloudIdentity(_)
            | Self::Client(_)
            | Self::Limited(_)
            | Self::Network(_)
            | Self::Ended(..)
            | Self::Broken(_)
            | Self::TimedOut(_)
            | Self::Connect(_)
            | Self::Full
            | Self::Stalled { .. }
            | Self::Short { .. }
            | Self::StaleCache
            | Self::Unrouted
            | Self::EmptyChallenge
            | Self::NotRepeated(_)
            | Self::Stopping => UpstreamErrorKind::Unavailable,
            Self::Token(fault) if fault.is_refusal() => UpstreamErrorKind::Denied,
            Self::Token(fault) => fault.kind(),
            Self::Redirects(_)
            | Self::Redirect(_)
            | Self::ForbiddenAddress
            | Self::PrivateHost
            | Self::Realm(_)
            | Self::NoCredentials
            | Self::NoToken(_)
            | Self::InvalidResponse(_)
            | Self::Large
            | Self::BodyLimit(_)
            | Self::HeaderLimit
            | Self::Request(_) => UpstreamErrorKind::Invalid,
        }
    }

    /// Whether an immediate retry may succeed.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Network(_) | Self::Ended(..) => true,
            Self::Connect(failure) => failure.was_reached && failure.is_new,
            Self::Status(status) => is_failure(*status),
            Self::Storage(status) => *status != StatusCode::NOT_FOUND,
            Self::Token(fault) => fault.is_transient(),
            _ => false,
        }
    }

    /// Whether this particular request was refused; a different one may be accepted.
    pub(super) fn is_refusal(&self) -> bool {
        match self {
            Self::Status(StatusCode::NOT_IMPLEMENTED) => true,
            Self::Status(status) | Self::Storage(status) => {
                let transient = [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS];
                status.is_client_error() && !transient.contains(status)
            }
            Self::Token(fault) => fault.is_refusal(),
            _ => false,
        }
    }

    /// Whether to fall back to `GET` after `HEAD` failed with this. Not after a 401, since both
    /// need credentials. Some servers and proxies close the connection on a `HEAD`.
    pub(super) fn should_try_get(&self) -> bool {
        match self {
            Self::Ended(..) => true,
            Self::Network(error) => was_hung_up(error),
            Self::Status(status) => *status != StatusCode::UNAUTHORIZED,
            Self::Storage(_) | Self::Limited(_) => true,
            _ => false,
        }
    }

    /// Whether to fall back to the whole blob after a request for `range` failed with this. Not
    /// after a transient server error in the middle of a blob: that would restart the download.
    pub(super) fn should_try_whole_blob(&self, range: &Range<u64>) -> bool {
        match self {
            Self::InvalidResponse(_) => true,
            Self::Status(StatusCode::UNAUTHORIZED) => false,
            Self::Status(status) | Self::Storage(status) if status.is_server_error() => {
                range.start == 0 || self.is_refusal()
            }
            fault => fault.is_refusal(),
        }
    }

    pub(super) fn is_about_credentials(&self) -> bool {
        match self {
            Self::Status(status) => matches!(status.as_u16(), 401 | 403),
            fault => fault.kind() == UpstreamErrorKind::Denied,
        }
    }

    /// Whether the registry has said that the caller cannot have the content.
    pub(super) fn is_verdict(&self) -> bool {
        matches!(self, Self::Status(status) if is_verdict(*status))
    }

    pub(super) fn is_missing(&self) -> bool {
        self.kind() == UpstreamErrorKind::NotFound
    }

    pub(super) fn is_of_own_credentials(&self) -> bool {
        match self {
            Self::CredentialsFile(..)
            | Self::CredentialsJson(_)
            | Self::CredentialHelper(_)
            | Self::Credentials(_)
            | Self::CloudIdentity(_) => true,
            Self::Token(fault) => fault.is_of_own_credentials(),
            _ => false,
        }
    }

    /// Whether the registry is rate limiting us.
    pub(super) fn is_limit(&self) -> bool {
        self.retry_after().is_some()
    }

    /// The rest of a rate limit; zero if the registry has named no time.
    pub(super) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Limited(wait) => Some(*wait),
            Self::NotRepeated(FailureCause::RateLimited) => Some(Duration::ZERO),
            Self::Token(fault) => fault.retry_after(),
            _ => None,
        }
    }

    /// Whether the fault says nothing about the credentials or the content.
    pub(super) fn is_outage(&self) -> bool {
        self.is_transient() || self.is_unreachable() || self.is_limit()
    }

    pub(super) fn is_quick_connect_failure(&self) -> bool {
        match self {
            Self::Connect(failure) => !failure.is_cut_off,
            Self::Token(fault) => fault.is_quick_connect_failure(),
            _ => false,
        }
    }

    /// Whether the registry or its token service is unreachable or failing.
    pub(super) fn is_unreachable(&self) -> bool {
        match self {
            Self::Network(_)
            | Self::Ended(..)
            | Self::TimedOut(_)
            | Self::Unrouted
            | Self::EmptyChallenge => true,
            Self::NotRepeated(cause) => cause.outage() == Some(RegistryOutage::Down),
            // A token service that has never answered this node may well answer the runtime.
            Self::Connect(failure) => failure.role != HostRole::TokenService || failure.was_reached,
            Self::Token(fault) => fault.is_unreachable(),
            Self::Status(status) => is_failure(*status),
            _ => false,
        }
    }

    /// The host to which the request has got no connection.
    pub(super) fn unconnected(&self) -> Option<HostRole> {
        match self {
            Self::Connect(failure) => Some(failure.role),
            Self::Token(fault) => fault.unconnected(),
            _ => None,
        }
    }

    /// Whether the request timed out. Another node may still be able to reach the registry.
    pub(super) fn is_timed_out(&self) -> bool {
        match self {
            Self::TimedOut(_) => true,
            Self::Network(error) => error.is_timeout(),
            Self::Connect(failure) => failure.attempt.is_timeout,
            Self::Token(fault) => fault.is_timed_out(),
            _ => false,
        }
    }

    /// Whether the registry has not answered, as when the way to it is cut. A refused connection is
    /// an answer.
    fn is_silence(&self) -> bool {
        match self {
            Self::Stalled { .. } => true,
            Self::Connect(failure) => failure.attempt.cause != ConnectCause::Refused,
            Self::Network(error) if error.is_connect() => {
                let kind = caused_by::<std::io::Error>(error).map(std::io::Error::kind);
                kind != Some(std::io::ErrorKind::ConnectionRefused)
            }
            Self::Token(fault) => fault.is_silence(),
            fault => fault.is_timed_out(),
        }
    }

    pub(super) fn cause(&self) -> FailureCause {
        match self {
            Self::Unrouted => FailureCause::NO_ROUTE,
            Self::EmptyChallenge => FailureCause::RefusesWhileDown,
            Self::NotRepeated(cause) => *cause,
            Self::Status(status) | Self::Storage(status) => FailureCause::Status(status.as_u16()),
            Self::Limited(_) => FailureCause::RateLimited,
            Self::Token(fault) => fault.cause(),
            Self::Large => FailureCause::TooLarge,
            // The registry has not been asked.
            Self::Full => FailureCause::Pending,
            Self::TimedOut(_) | Self::Stalled { .. } => FailureCause::TimedOut,
            Self::Network(_)
            | Self::Ended(..)
            | Self::Broken(_)
            | Self::Short { .. }
            | Self::Connect(_)
            | Self::StaleCache => FailureCause::Unreachable,
            Self::Redirects(_)
            | Self::Redirect(_)
            | Self::NoToken(_)
            | Self::InvalidResponse(_)
            | Self::BodyLimit(_)
            | Self::HeaderLimit
            | Self::Changed => FailureCause::InvalidResponse,
            Self::Unknown | Self::ForbiddenAddress => FailureCause::NotContacted,
            Self::Setup(_)
            | Self::File(..)
            | Self::Pem(..)
            | Self::CredentialsFile(..)
            | Self::CredentialsJson(_)
            | Self::CredentialHelper(_)
            | Self::Credentials(_)
            | Self::CloudIdentity(_)
            | Self::Client(_)
            | Self::Stopping
            | Self::PrivateHost
            | Self::NoCredentials
            | Self::Refused
            | Self::Realm(_)
            | Self::NotAllowed(_)
            | Self::Request(_) => FailureCause::Other,
        }
    }

    fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Status(status) | Self::Storage(status) => Some(*status),
            Self::Limited(_) => Some(StatusCode::TOO_MANY_REQUESTS),
            Self::Refused => Some(StatusCode::UNAUTHORIZED),
            Self::Token(fault) => fault.status(),
            _ => None,
        }
    }
}

fn next_request(wait: Duration) -> String {
    match wait {
        Duration::ZERO => String::new(),
        wait => format!("; the next may be sent in {} s", wait.as_secs_f32().ceil()),
    }
}

/// Whether the server was reached, and closed the connection without an answer.
pub(super) fn was_hung_up(error: &reqwest::Error) -> bool {
    let has_answered = caused_by(error).is_some_and(hyper::Error::is_parse_too_large);
    let is_connected = error.is_request() && !error.is_connect() && !was_refused(error);
    is_connected && !error.is_timeout() && !has_answered
}

/// Whether our own address guard caused the error.
fn was_refused(error: &reqwest::Error) -> bool {
    caused_by::<AddressRefused>(error).is_some()
}

/// The first cause of this type.
pub(super) fn caused_by<Cause: std::error::Error + 'static>(
    error: &reqwest::Error,
) -> Option<&Cause> {
    let first: &(dyn std::error::Error + 'static) = error;
    std::iter::successors(Some(first), |error| error.source())
        .find_map(|error| error.downcast_ref())
}

/// Whether the status is a transient server error.
pub(super) fn is_failure(status: StatusCode) -> bool {
    status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED
        || status == StatusCode::REQUEST_TIMEOUT
}

/// Whether a response with this status says that the caller cannot have the content. Other failures
/// are outages.
pub(super) fn is_verdict(status: StatusCode) -> bool {
    matches!(
        kind_of_status(status),
        UpstreamErrorKind::Denied | UpstreamErrorKind::NotFound
    )
}

fn kind_of_status(status: StatusCode) -> UpstreamErrorKind {
    match status {
        StatusCode::NOT_FOUND | StatusCode::GONE => UpstreamErrorKind::NotFound,
        StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => {
            UpstreamErrorKind::Unavailable
        }
        // These are about the form of a request, or come from a proxy.
        StatusCode::METHOD_NOT_ALLOWED
        | StatusCode::PROXY_AUTHENTICATION_REQUIRED
        | StatusCode::PAYLOAD_TOO_LARGE
        | StatusCode::RANGE_NOT_SATISFIABLE => UpstreamErrorKind::Invalid,
        status if status.is_client_error() => UpstreamErrorKind::Denied,
        status if status.is_server_error() => UpstreamErrorKind::Unavailable,
        _ => UpstreamErrorKind::Invalid,
    }
}

impl UpstreamError {
    /// Whether this node cannot get its configured credentials, so that the registry is not at
    /// fault.
    pub fn is_of_own_credentials(&self) -> bool {
        self.fault.is_of_own_credentials()
    }

    pub(super) fn new(registry: &impl fmt::Display, fault: UpstreamFault) -> Self {
        Self {
            subject: format!("registry {registry}"),
            fault,
        }
    }

    /// An error from a host that is not a registry.
    pub(super) fn of_host(host: &str, fault: UpstreamFault) -> Self {
        Self {
            subject: format!("host {host}"),
            fault,
        }
    }

    /// Whether this node's routes keep it from contacting a file's host.
    pub fn is_refused_by_routes(&self) -> bool {
        matches!(
            self.fault,
            UpstreamFault::PrivateHost | UpstreamFault::NotAllowed(_)
        )
    }

    /// Whether a later retry from this node may succeed.
    pub fn is_retryable(&self) -> bool {
        let unavailable = self.kind() == UpstreamErrorKind::Unavailable;
        unavailable && !self.fault.is_timed_out() && !matches!(self.fault, UpstreamFault::Stopping)
    }

    pub fn is_silence(&self) -> bool {
        self.fault.is_silence()
    }

    /// The rest of a rate limit that ends soon enough for a client to wait.
    pub fn short_limit(&self) -> Option<Duration> {
        self.retry_after()
            .filter(|wait| *wait <= MAX_SHORT_RETRY_AFTER)
    }

    /// The rest of a rate limit.
    pub fn retry_after(&self) -> Option<Duration> {
        self.fault.retry_after()
    }

    /// Whether other credentials may succeed: 401, 403, or a refusal by the token service.
    pub fn is_about_credentials(&self) -> bool {
        self.fault.is_about_credentials()
    }

    /// Whether the registry demands credentials, or its token service refuses the caller. Both hold
    /// for a whole repository.
    pub fn demands_login(&self) -> bool {
        match &self.fault {
            UpstreamFault::Token(fault) => fault.is_refusal(),
            fault => fault.status() == Some(StatusCode::UNAUTHORIZED),
        }
    }

    /// For a registry that is not configured and therefore never contacted.
    pub fn unknown(registry: &RegistryName) -> Self {
        Self::new(registry, UpstreamFault::Unknown)
    }

    pub fn kind(&self) -> UpstreamErrorKind {
        self.fault.kind()
    }

    /// What a client is told.
    pub fn failure_cause(&self) -> FailureCause {
        self.fault.cause()
    }

    /// The HTTP status that caused the error, if any.
    pub fn status(&self) -> Option<u16> {
        self.fault.status().map(|status| status.as_u16())
    }
}

impl fmt::Display for UpstreamError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.subject, self.fault)
    }
}

impl std::error::Error for UpstreamError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.fault.source()
    }
}
