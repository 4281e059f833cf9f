//! The program that asks for content, and why it may get none.

use std::time::Duration;

use darner_mirror_name_lookup::access::logins::ClientLogin;
use darner_mirror_upstream::{RequestBudget, UpstreamRefusal};
use darner_proto::peer::{FailureCause, LookupFailure};
use http::{HeaderMap, StatusCode, header};
use tokio::time::Instant;

use super::HeldTags;

/// No client waits for the operator's requests, so registries get more time.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(30);

/// The program that asks for content.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "its headers hold credentials")]
pub struct Caller {
    pub kind: CallerKind,
    /// Whether it has sent `HEAD`, which a registry may answer differently from `GET`.
    pub is_head: bool,
    /// Its `Accept` and `Authorization` for upstream.
    pub headers: HeaderMap,
    /// What it has shown the mirror's token service, in place of `Authorization`.
    pub login: Option<ClientLogin>,
    /// Whether a challenge would send it to the mirror's token service.
    pub issues_tokens: bool,
    /// Whether it gets public content without a challenge, since it may be unable to follow one.
    pub avoids_challenges: bool,
    /// Whether it may use a password: its connection cannot be read by other machines.
    pub may_send_passwords: bool,
    /// Whether it is a client of this node's own registry listener or proxy. Only those get private
    /// images in an outage.
    pub is_own_client: bool,
    pub budget: RequestBudget,
    pub held_tags: HeldTags,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerKind {
    Anonymous,
    /// A client that gets only the registry's answer to anonymous clients: no challenge, import or
    /// open repository.
    PublicOnly,
    /// A client that sends credentials. Upstream may have content for it that anonymous clients do
    /// not find.
    WithCredentials,
    /// A client of a repository that the operator has opened. It counts as a client with the
    /// operator's credentials, so grants, links and the private store apply unchanged.
    OfOpenRepository,
    /// This node on the operator's order, with the operator's credentials. It needs the current
    /// meaning of a tag.
    Operator,
}

#[derive(Debug, Clone)]
pub enum ResolveError {
    Blocked,
    /// Upstream answers "not found" to anonymous clients, as another node reports.
    NotFound,
    /// Anonymous clients are refused, and there are no credentials or no store for private content.
    NotPublic,
    /// Upstream's own refusal of this caller, or its challenge.
    Refused(UpstreamRefusal),
    /// Upstream granted access, but did not describe the content.
    Undescribed,
    /// Upstream cannot say now whether the caller has access.
    AccessUnknown(Option<FailureCause>),
    /// Upstream cannot be asked, and nothing is held.
    Unavailable(LookupFailure),
    /// The registry has failed, and this caller [may not get](HeldTags) the tag that the cluster
    /// holds.
    Withheld {
        cause: FailureCause,
        is_private: bool,
    },
}

/// How the registry has failed a request.
#[derive(Debug, Clone)]
pub struct RegistryFailure {
    pub(crate) lookup: LookupFailure,
    pub(crate) at: Instant,
    /// The request for the content itself has failed, and not only a login.
    pub(crate) is_at_content: bool,
    /// What the client gets if nothing is held, in place of an error: a challenge that it may be
    /// able to follow, or a 401 or 403.
    pub(crate) refusal: Option<UpstreamRefusal>,
}

impl RegistryFailure {
    pub(crate) fn new(lookup: impl Into<LookupFailure>, is_at_content: bool) -> Self {
        Self {
            lookup: lookup.into(),
            at: Instant::now(),
            is_at_content,
            refusal: None,
        }
    }

    /// Whether the registry has accepted the connection, and has not responded.
    pub(crate) fn is_hang(&self) -> bool {
        self.lookup.cause == FailureCause::TimedOut
    }

    pub(crate) fn cause(&self) -> FailureCause {
        self.lookup.cause
    }
}

impl ResolveError {
    /// Whether the registry has failed the request, or has not answered it within the client's
    /// time.
    pub(super) fn is_outage(&self) -> bool {
        match self {
            Self::Unavailable(LookupFailure { cause, .. }) | Self::AccessUnknown(Some(cause)) => {
                cause.outage().is_some() || *cause == FailureCause::Pending
            }
            _ => false,
        }
    }

    /// Whether other credentials may succeed.
    pub fn is_about_credentials(&self) -> bool {
        match self {
            Self::Refused(refusal) => matches!(
                refusal.status,
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
            ),
            error => matches!(error, Self::NotPublic),
        }
    }
}

impl CallerKind {
    /// The kind of a client that sends these headers.
    pub fn of_client(headers: &HeaderMap) -> Self {
        if headers.contains_key(header::AUTHORIZATION) {
            Self::WithCredentials
        } else {
            Self::Anonymous
        }
    }
}

impl Caller {
    pub fn anonymous(deadline: Instant) -> Self {
        Self {
            kind: CallerKind::Anonymous,
            is_head: false,
            headers: HeaderMap::new(),
            login: None,
            issues_tokens: false,
            avoids_challenges: false,
            may_send_passwords: false,
            is_own_client: false,
            budget: RequestBudget::until(deadline),
            held_tags: HeldTags::InOutage,
        }
    }

    /// Private images go to the store for private content, and clients get them only if they may
    /// read them.
    pub fn operator() -> Self {
        Self {
            kind: CallerKind::Operator,
            ..Self::anonymous(Instant::now() + OPERATOR_TIMEOUT)
        }
    }
}
