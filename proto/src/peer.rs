//! The messages between nodes on the pieces listener, parsed (see `peer.proto`), and the paths and
//! headers of that listener.

use std::ops::Range;
use std::time::Duration;

use crate::amounts::WaitCause;
use crate::digest::Digest;
use crate::geometry::{Geometry, MAX_SIZE};
use crate::hash_states::StateRun;
use crate::invalid::Invalid;
use crate::name::{Reference, Repository};
use crate::piece_map::PieceRun;
use crate::piece_set::{PieceSet, ranges_to_wire};
use crate::position::DownloadPosition;
use crate::wire;

/// `GET /v1/tasks/<digest>/availability`: a stream of [`Availability`] frames for as long as the
/// content arrives. With `?size=&registry=&repository=`, a seed starts the download if it has none.
///
/// `GET /v1/tasks/<digest>/pieces?want=0-3,7`: one run of the wanted pieces, chosen by the parent.
///
/// `POST /v1/tasks/<digest>/awaited?want=0-63&urgent=7-9`: [`AwaitedPieces`], which the parent
/// fetches first.
///
/// `POST /v1/tasks/<digest>/hold?size=…[&seconds=…]`: asks the peer to download and keep the
/// content; the response says how much it holds.
///
/// `POST /v1/resolve`: takes a [`ResolveRequest`], returns a [`ResolveReply`].
///
/// `POST /v1/outage` and `GET /v1/tasks/<digest>/public`: see
/// [`darner_proto_reports::outage::answer`].
///
/// `POST /v1/claims`: see [`darner_proto_reports::outage::claims`].
///
/// `POST /v1/registry`: see [`darner_proto_reports::outage::knowledge`].
pub const PATH_PREFIX: &str = "/v1";
/// `availability`, `pieces` and `doubt` for private content, by [the id of its
/// task](Digest::private_task). Each request and each response carries a [`KEY_PROOF`]. With
/// `?digest=&registry=&repository=`, a seed that has credentials of its own starts the download if
/// it has none.
pub const PRIVATE_PREFIX: &str = "/v1/private";
/// Header: shows that the sender knows the key of a private blob. It is valid only in its own TLS
/// session.
pub const KEY_PROOF: &str = "darner-key-proof";
/// Response header: the first piece of the run that is sent.
pub const FIRST_PIECE: &str = "darner-first-piece";
/// Response header: the number of pieces in that run.
pub const PIECE_COUNT: &str = "darner-piece-count";
/// Response header: the size of the content, checked before the first byte is read.
pub const CONTENT_SIZE: &str = "darner-content-size";
/// Response header: the parent's upload limit delays the run.
pub const THROTTLED: &str = "darner-throttled";
/// Request header: the child's host id, by which a parent shares its upload queue fairly.
pub const CHILD: &str = "darner-child";
/// Request header for pieces that no client waits for: the parent serves other requests first. An
/// availability request without it says that a client waits for all pieces.
pub const BACKGROUND: &str = "darner-patient";
/// Request header for pieces of a short range that a client waits for: the parent serves them
/// first.
pub const URGENT: &str = "darner-urgent";
/// Request header: the child downloads into a window, and so needs its pieces soon.
pub const WINDOW: &str = "darner-window";
/// Request header for availability: a mirror that lacks the piece hashes of complete content does
/// not compute them, and announces the pieces alone.
pub const KNOWN_HASHES: &str = "darner-known-hashes";
/// Request header for availability: the child holds the content. A seed that lacks it fetches it
/// from there, and signs its hashes.
pub const SIGN: &str = "darner-sign";
/// Response header with status 503: milliseconds after which to retry.
pub const BUSY_FOR: &str = "darner-busy-for-ms";
/// Response header: bytes that the peer holds of the content it was asked to hold.
pub const HELD_BYTES: &str = "darner-held-bytes";
/// Response header of an availability stream: milliseconds after which the peer removes the
/// content.
pub const ENDS_IN: &str = "darner-ends-in-ms";
/// The longest frame of an availability stream.
pub const MAX_FRAME: usize = 1 << 20;
/// The most ranges in a list of pieces.
pub const MAX_WANTED_RANGES: usize = 64;

/// Pieces that clients wait for at a child, and that none of its parents has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AwaitedPieces {
    pub all: Vec<Range<u32>>,
    /// Those in short ranges.
    pub urgent: Vec<Range<u32>>,
}

/// How much clients need pieces. The order is that in which they are served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// A client waits for a short range with exactly these pieces.
    Urgent,
    Awaited,
    /// No client waits for them.
    Background,
}

impl Priority {
    /// The request header that stands for it, if any.
    pub fn header(self) -> Option<&'static str> {
        match self {
            Self::Urgent => Some(URGENT),
            Self::Awaited => None,
            Self::Background => Some(BACKGROUND),
        }
    }

    /// Reads the request headers; `has` says whether a header is present.
    pub fn of(has: impl Fn(&str) -> bool) -> Self {
        if has(BACKGROUND) {
            Self::Background
        } else if has(URGENT) {
            Self::Urgent
        } else {
            Self::Awaited
        }
    }

    pub fn is_awaited(self) -> bool {
        self != Self::Background
    }
}

/// The longest back-off from a registry that one node can impose on other nodes.
pub const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// What has become available at a peer since the last frame.
#[derive(Debug, Clone, PartialEq)]
pub struct Availability {
    pub size: u64,
    /// Newly available pieces.
    pub available: Vec<Range<u32>>,
    /// Signed hashes; a run may cover more pieces than are available.
    pub runs: Vec<PieceRun>,
    /// States for any pieces, available or not.
    pub states: Vec<StateRun>,
    /// The peer holds the whole content.
    pub complete: bool,
    /// Bytes received so far, including incomplete pieces.
    pub received_bytes: u64,
    pub reader: ReaderReport,
    /// `None` for stored content.
    pub position: Option<DownloadPosition>,
}

/// What a node knows of the nodes that read upstream, which may be several hops away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReaderReport {
    /// What a reader has lately waited for most, and the age of that report. It shows that the
    /// reader is alive.
    pub wait: Option<(WaitCause, Duration)>,
    /// The time since a lease holder received a byte; `None` before the first.
    pub last_byte: Option<Duration>,
    /// A reader has found the registry unavailable.
    pub found_unavailable: bool,
    /// The limit in `wait` is the registry's rate limit, not an operator's.
    pub is_rate_limited: bool,
}

/// A request to an owner of a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolveRequest {
    pub repository: Repository,
    pub target: ResolveTarget,
    pub mode: ResolveMode,
    /// How long the registry told the sender to back off.
    pub backoff: Duration,
    /// The receiver's share of the requests that a client may cause upstream. With 0 it joins a
    /// look-up that is under way.
    pub attempts: Option<u8>,
}

impl ResolveRequest {
    pub fn new(repository: &Repository, target: &ResolveTarget, mode: ResolveMode) -> Self {
        Self {
            repository: repository.clone(),
            target: target.clone(),
            mode,
            backoff: Duration::ZERO,
            attempts: None,
        }
    }
}

/// How the receiver of a [`ResolveRequest`] finds the answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResolveMode {
    /// As an owner of the repository, which asks upstream if necessary.
    Owner,
    /// From its records of a digest, because upstream cannot be reached.
    Held,
    /// From its records, because upstream no longer has the content: older records are accepted.
    Removed,
    /// By a new look-up, because upstream has refused the sender, or cannot be reached from there.
    Recheck,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ResolveTarget {
    Manifest(Reference),
    /// A blob: asks for its size, and whether it belongs to the repository.
    Blob(Digest),
}

impl ResolveTarget {
    /// The same kind of content, named by `digest`.
    #[must_use]
    pub fn by_digest(&self, digest: Digest) -> Self {
        match self {
            Self::Manifest(_) => Self::Manifest(Reference::Digest(digest)),
            Self::Blob(_) => Self::Blob(digest),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResolveReply {
    /// It exists and is public.
    Found(Resolved),
    /// Anonymous clients are refused.
    NotPublic,
    /// Anonymous clients are refused the target, but may read other content of the repository.
    TargetRefused,
    NotFound,
    /// Upstream gave no usable answer and there is no record.
    Unavailable {
        failure: LookupFailure,
        /// How long the registry told the node to back off.
        backoff: Duration,
        /// Set if upstream's last answer was a refusal.
        withdrawal: Option<Withdrawal>,
    },
}

/// Why a look-up has no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LookupFailure {
    pub cause: FailureCause,
    /// The error, for logs and jobs. It may come from another node.
    pub detail: String,
}

/// Why upstream gave no usable answer. Its text is for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FailureCause {
    /// The request goes on: a retry of the look-up joins it.
    #[error("the registry has not answered yet")]
    Pending,
    #[error("the registry cannot be reached")]
    Unreachable,
    #[error("the registry did not answer in time")]
    TimedOut,
    #[error("the registry is rate limiting requests (429)")]
    RateLimited,
    #[error("the registry answered with status {0}")]
    Status(u16),
    #[error("the registry has a manifest larger than 4 MiB, the most that is passed on")]
    TooLarge,
    #[error("the registry sent an invalid response")]
    InvalidResponse,
    #[error("the registry refuses access to public repositories")]
    RefusesAll,
    /// A 401 that stands for a failure: it has an empty challenge, or `assume_down` names the
    /// registry.
    #[error("the registry is down, and refuses requests")]
    RefusesWhileDown,
    /// Other nodes receive it as `NotContacted`, and so pass this node over.
    #[error("the registry refuses this node's address (403)")]
    RefusesNode,
    /// The node's settings or its policy on addresses rule the registry out. No failure has this
    /// cause.
    #[error("the mirror may not contact the registry without an [[upstream]] for it")]
    NotContacted,
    /// A fault of a node or its settings, or a cause that this version does not know.
    #[error("the registry cannot be asked (see the mirror's log)")]
    Other,
}

/// The failures of a registry during which the cluster serves the public images that it holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryOutage {
    /// No connection, a timeout, a server error, or a gateway without a route.
    Down,
    Limiting,
    RefusingEveryone,
}

impl FailureCause {
    /// A gateway answers 404 for every path. Any other 404 is an answer, and no failure.
    pub const NO_ROUTE: Self = Self::Status(404);

    /// `None` if the registry answers, however oddly, or has not been asked.
    pub fn outage(self) -> Option<RegistryOutage> {
        match self {
            Self::Unreachable
            | Self::TimedOut
            | Self::Status(404 | 408 | 500..)
            | Self::RefusesWhileDown => Some(RegistryOutage::Down),
            Self::RateLimited => Some(RegistryOutage::Limiting),
            Self::RefusesAll | Self::RefusesNode => Some(RegistryOutage::RefusingEveryone),
            Self::Status(_)
            | Self::Pending
            | Self::TooLarge
            | Self::InvalidResponse
            | Self::NotContacted
            | Self::Other => None,
        }
    }

    pub fn with_detail(self, detail: impl Into<String>) -> LookupFailure {
        LookupFailure {
            cause: self,
            detail: detail.into(),
        }
    }
}

impl From<FailureCause> for LookupFailure {
    fn from(cause: FailureCause) -> Self {
        cause.with_detail(cause.to_string())
    }
}

/// Upstream has refused what it may have served before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Withdrawal {
    /// Anonymous clients were refused the repository; otherwise only the target of the look-up is
    /// affected.
    pub whole_repository: bool,
    /// Milliseconds since upstream's response.
    pub age_ms: u64,
}

/// Public content, as the registry described it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    pub digest: Digest,
    /// The media type from the registry; empty for a blob.
    pub media_type: String,
    pub size: u64,
    /// Milliseconds since the registry said so.
    pub age_ms: u64,
    /// Milliseconds for which the repository still counts as public.
    pub public_ms: u64,
    /// Served after it expired, because upstream cannot be reached.
    pub stale: bool,
    /// The registry has answered without a challenge, so it tells every runtime the same.
    pub unchallenged: bool,
    /// The manifest itself, checked against the digest; empty for a blob.
    pub content: Vec<u8>,
}

fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

fn capped_backoff(ms: u32) -> Duration {
    Duration::from_millis(ms.into()).min(MAX_BACKOFF)
}

pub(crate) fn reader_wait(cause: Option<WaitCause>) -> wire::ReaderWait {
    match cause {
        None => wire::ReaderWait::Unspecified,
        Some(WaitCause::Registry) => wire::ReaderWait::Registry,
        Some(WaitCause::Limit) => wire::ReaderWait::Limit,
        Some(WaitCause::Peer | WaitCause::Disk | WaitCause::Client | WaitCause::Cpu) => {
            wire::ReaderWait::Other
        }
    }
}

/// To another node, a reader that waits for its disk or its children is a slow peer.
pub(crate) fn wait_cause(wait: wire::ReaderWait) -> Option<WaitCause> {
    match wait {
        wire::ReaderWait::Unspecified => None,
        wire::ReaderWait::Registry => Some(WaitCause::Registry),
        wire::ReaderWait::Limit => Some(WaitCause::Limit),
        wire::ReaderWait::Other => Some(WaitCause::Peer),
    }
}

impl From<&Availability> for wire::Availability {
    fn from(frame: &Availability) -> Self {
        let (cause, age) = frame.reader.wait.unzip();
        let age_ms = age.map_or(0, millis);
        Self {
            size: frame.size,
            piece_length: Geometry::of(frame.size).piece_length(),
            available: ranges_to_wire(&frame.available),
            runs: frame.runs.iter().map(Into::into).collect(),
            states: frame.states.iter().map(Into::into).collect(),
            complete: frame.complete,
            position: frame.position.map(Into::into),
            received_bytes: frame.received_bytes,
            reader_wait: reader_wait(cause).into(),
            reader_wait_age_ms: age_ms,
            last_byte_ms: frame.reader.last_byte.map(millis),
            found_unavailable: frame.reader.found_unavailable,
            rate_limited: frame.reader.is_rate_limited,
        }
    }
}

impl TryFrom<wire::Availability> for Availability {
    type Error = Invalid;

    fn try_from(frame: wire::Availability) -> Result<Self, Invalid> {
        let geometry = Geometry::of(frame.size);
        if frame.size > MAX_SIZE || frame.piece_length != geometry.piece_length() {
            return Err(Invalid::new("availability", "cuts the content differently"));
        }
        let age = |ms: u32| Duration::from_millis(ms.into());
        let reader = ReaderReport {
            wait: wait_cause(frame.reader_wait())
                .map(|cause| (cause, age(frame.reader_wait_age_ms))),
            last_byte: frame.last_byte_ms.map(age),
            found_unavailable: frame.found_unavailable,
            is_rate_limited: frame.rate_limited,
        };
        let runs = frame
            .runs
            .into_iter()
            .map(|run| PieceRun::from_wire(run, &geometry));
        // A download can do without states, so invalid ones do not end the stream.
        let states = frame
            .states
            .into_iter()
            .filter_map(|run| StateRun::from_wire(run, frame.size).ok());
        Ok(Self {
            states: states.collect(),
            available: PieceSet::from_wire(&frame.available, geometry.pieces())?.runs(),
            size: frame.size,
            runs: runs.collect::<Result<_, _>>()?,
            complete: frame.complete,
            position: frame.position.map(Into::into),
            received_bytes: frame.received_bytes,
            reader,
        })
    }
}

impl From<&ResolveRequest> for wire::ResolveRequest {
    fn from(request: &ResolveRequest) -> Self {
        use wire::resolve_request::Reference as Wire;
        let reference = match &request.target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => Wire::Tag(tag.to_string()),
            ResolveTarget::Manifest(Reference::Digest(digest)) => {
                Wire::Manifest(digest.to_wire().into())
            }
            ResolveTarget::Blob(digest) => Wire::Blob(digest.to_wire().into()),
        };
        Self {
            repository: Some((&request.repository).into()),
            reference: Some(reference),
            held_only: request.mode != ResolveMode::Owner,
            removed: matches!(request.mode, ResolveMode::Removed | ResolveMode::Recheck),
            learn: request.mode == ResolveMode::Recheck,
            quiet_ms: millis(request.backoff),
            attempts: request.attempts.map(u32::from),
        }
    }
}

impl TryFrom<wire::ResolveRequest> for ResolveRequest {
    type Error = Invalid;

    fn try_from(request: wire::ResolveRequest) -> Result<Self, Invalid> {
        use wire::resolve_request::Reference as Wire;
        let missing = |what| Invalid::new(what, "is missing");
        let target = match request.reference.ok_or_else(|| missing("reference"))? {
            Wire::Tag(tag) => ResolveTarget::Manifest(Reference::Tag(tag.parse()?)),
            Wire::Manifest(digest) => {
                ResolveTarget::Manifest(Reference::Digest(Digest::from_wire(&digest)?))
            }
            Wire::Blob(digest) => ResolveTarget::Blob(Digest::from_wire(&digest)?),
        };
        Ok(Self {
            repository: request
                .repository
                .ok_or_else(|| missing("repository"))?
                .try_into()?,
            target,
            mode: match (request.held_only, request.removed, request.learn) {
                (false, ..) => ResolveMode::Owner,
                (true, true, true) => ResolveMode::Recheck,
                (true, true, false) => ResolveMode::Removed,
                (true, false, _) => ResolveMode::Held,
            },
            attempts: request
                .attempts
                .map(|it| u8::try_from(it).unwrap_or(u8::MAX)),
            backoff: capped_backoff(request.quiet_ms),
        })
    }
}

fn with_failure(reply: wire::ResolveReply, cause: FailureCause) -> wire::ResolveReply {
    use wire::FailureCause as Wire;
    let (named, status) = match cause {
        FailureCause::Pending | FailureCause::Other => (Wire::Unspecified, 0),
        FailureCause::Unreachable => (Wire::Unreachable, 0),
        FailureCause::TimedOut => (Wire::TimedOut, 0),
        FailureCause::RateLimited => (Wire::RateLimited, 0),
        FailureCause::Status(status) => (Wire::Status, status),
        FailureCause::TooLarge => (Wire::TooLarge, 0),
        FailureCause::InvalidResponse => (Wire::InvalidResponse, 0),
        FailureCause::RefusesAll => (Wire::RefusesAll, 0),

        FailureCause::RefusesWhileDown => (Wire::RefusesAll, 401),
        FailureCause::NotContacted | FailureCause::RefusesNode => (Wire::NotContacted, 0),
    };
    wire::ResolveReply {
        pending: cause == FailureCause::Pending,
        cause: named.into(),
        status: status.into(),
        ..reply
    }
}

fn failure_of(reply: &wire::ResolveReply) -> Option<FailureCause> {
    use wire::FailureCause as Wire;
    Some(match reply.cause() {
        _ if reply.pending => FailureCause::Pending,
        Wire::Unspecified => return None,
        Wire::Unreachable => FailureCause::Unreachable,
        Wire::TimedOut => FailureCause::TimedOut,
        Wire::RateLimited => FailureCause::RateLimited,
        Wire::Status => FailureCause::Status(u16::try_from(reply.status).ok()?),
        Wire::TooLarge => FailureCause::TooLarge,
        Wire::InvalidResponse => FailureCause::InvalidResponse,
        Wire::RefusesAll if reply.status == 401 => FailureCause::RefusesWhileDown,
        Wire::RefusesAll => FailureCause::RefusesAll,
        Wire::NotContacted => FailureCause::NotContacted,
    })
}

impl From<&ResolveReply> for wire::ResolveReply {
    fn from(reply: &ResolveReply) -> Self {
        let outcome = |outcome: wire::ResolveOutcome| Self {
            outcome: outcome.into(),
            ..Self::default()
        };
        match reply {
            ResolveReply::Found(found) => Self {
                digest: found.digest.to_wire().into(),
                media_type: found.media_type.clone(),
                size: found.size,
                age_ms: found.age_ms,
                public_ms: found.public_ms,
                content: found.content.clone().into(),
                stale: found.stale,
                fresh_by_default: true,
                unchallenged: found.unchallenged,

                ..outcome(wire::ResolveOutcome::Found)
            },
            ResolveReply::NotPublic => outcome(wire::ResolveOutcome::NotPublic),
            ResolveReply::TargetRefused => Self {
                withdrawal: Some(wire::Withdrawal::default()),
                ..outcome(wire::ResolveOutcome::NotPublic)
            },
            ResolveReply::NotFound => outcome(wire::ResolveOutcome::NotFound),
            ResolveReply::Unavailable {
                failure,
                backoff,
                withdrawal,
            } => Self {
                detail: failure.detail.clone(),
                quiet_ms: millis(*backoff),
                withdrawal: withdrawal.map(|withdrawal| wire::Withdrawal {
                    whole_repository: withdrawal.whole_repository,
                    age_ms: withdrawal.age_ms,
                }),
                ..with_failure(outcome(wire::ResolveOutcome::Unavailable), failure.cause)
            },
        }
    }
}

impl TryFrom<wire::ResolveReply> for ResolveReply {
    type Error = Invalid;

    /// Fails if a manifest does not have the digest it came with.
    fn try_from(reply: wire::ResolveReply) -> Result<Self, Invalid> {
        match reply.outcome() {
            wire::ResolveOutcome::Found => {
                let digest = Digest::from_wire(&reply.digest)?;
                if !reply.content.is_empty() && !digest.matches(&reply.content) {
                    return Err(Invalid::new(
                        "manifest",
                        "does not have the digest it came with",
                    ));
                }
                if reply.size > MAX_SIZE {
                    return Err(Invalid::new("size", "is above 1 TiB"));
                }
                Ok(Self::Found(Resolved {
                    digest,

                    media_type: reply.media_type,
                    size: reply.size,
                    age_ms: reply.age_ms,
                    public_ms: reply.public_ms,
                    stale: reply.stale,

                    unchallenged: reply.unchallenged,
                    content: reply.content.to_vec(),
                }))
            }
            wire::ResolveOutcome::NotPublic => Ok(match reply.withdrawal {
                Some(withdrawal) if !withdrawal.whole_repository => Self::TargetRefused,
                _ => Self::NotPublic,
            }),
            wire::ResolveOutcome::NotFound => Ok(Self::NotFound),
            wire::ResolveOutcome::Unavailable => {
                let cause = failure_of(&reply).unwrap_or(FailureCause::Other);
                let withdrawal = reply.withdrawal.map(|withdrawal| Withdrawal {
                    whole_repository: withdrawal.whole_repository,
                    age_ms: withdrawal.age_ms,
                });
                Ok(Self::Unavailable {
                    failure: cause.with_detail(reply.detail),
                    backoff: capped_backoff(reply.quiet_ms),
                    withdrawal,
                })
            }
            wire::ResolveOutcome::Unspecified => Err(Invalid::new("outcome", "is missing")),
        }
    }
}
