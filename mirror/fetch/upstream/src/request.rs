//! The one type of request to a registry, and its response.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use darner_mirror_limits::bandwidth::SharedPriority;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RepositoryName};
use darner_proto::peer::ResolveTarget;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use url::Url;

use crate::body::UpstreamBody;
use crate::budget::{RequestBudget, RequestSender};
use crate::content::FetchedManifest;
use crate::endpoint::Endpoint;
use crate::error::UpstreamFault;
use crate::limit::{DownloadRequest, SlotKind};
use crate::metrics::UpstreamRequestKind;
use crate::sign_in::RegistryAccount;
use crate::storage_url::StorageUrl;
use crate::timeouts::UpstreamRetryPolicy;
use crate::tower_stack::redirects::HostAuthHeaders;
use crate::{Access, validate};

/// Every form of a manifest that a client may want, so that upstream converts nothing.
pub const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json, \
    */*";
/// A range up to this length is a probe or a sample of a blob, which must not queue behind
/// downloads.
const SHORT_RANGE: u64 = 32 << 10;

#[derive(Debug, Clone)]
pub struct RegistryRequest {
    pub is_head: bool,
    pub repository: RepositoryName,
    pub object: RequestedObject,
    /// What follows `?`.
    pub query: Option<String>,
    /// Only `Accept`, `Range` and a client's `Authorization` are sent.
    pub headers: HeaderMap,
    pub(crate) account: RequestAccount,
    pub(crate) route: EndpointChoice,
    pub(crate) policy: UpstreamRetryPolicy,
    /// Set for downloads. They may queue for long, since their readers are told that they wait.
    pub(crate) download: Option<BlobDownload>,
    /// Whether a redirect to another host, a 429 and a 5xx are responses.
    pub(crate) is_verbatim: bool,
    /// Whether a failure would be answered with held content. Then even a host that has never
    /// answered is tried again.
    pub(crate) has_substitute: bool,
    /// `None` for work that no request of a client waits for, and for downloads.
    pub(crate) budget: Option<RequestBudget>,
    /// Whether `Range` is sent only after a redirect to another host.
    pub(crate) is_range_for_storage: bool,
    /// Whether the download has other reads, and so can do without this one.
    pub(crate) is_further_range: bool,
    /// Set by the layer for authentication.
    pub(crate) authorization: HostAuthHeaders,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestedObject {
    Manifest(Reference),
    Blob(Digest),
    Tags,
    Referrers(Digest),
}

/// Whose credentials a request is sent with.
#[derive(Debug, Clone)]
pub(crate) enum RequestAccount {
    /// This node's. It answers challenges itself.
    Node(Access),
    /// The request's own `Authorization` header, if it has one. Challenges are passed on.
    Header,
    /// The same, but this node has signed in for the header, and does so again if a challenge names
    /// another scope. `None` stands for the operator's account.
    SignedIn(Option<RegistryAccount>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EndpointChoice {
    CachesFirst,
    Registry,
    /// By its position in `mirrors`.
    Cache(usize),
}

/// The download that a request belongs to.
#[derive(Debug, Clone)]
pub(crate) struct BlobDownload {
    pub(crate) priority: SharedPriority,
    pub(crate) range: Range<u64>,
    /// The size of the whole blob.
    pub(crate) size: u64,
    pub(crate) storage: StorageUrl,
}

/// A response whose body has not been read yet. It holds a connection slot. It has no `Debug`,
/// since its URL may be signed.
pub(crate) struct UpstreamResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: UpstreamBody,
    /// The validated manifest, if one was read.
    pub(crate) manifest: Option<FetchedManifest>,
    pub(crate) endpoint: Arc<Endpoint>,
    /// Where it comes from, if a redirect has left the endpoint's host.
    pub(crate) storage: Option<Url>,
}

/// The form in a path.
impl fmt::Display for RequestedObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Manifest(reference) => write!(f, "manifests/{reference}"),
            Self::Blob(digest) => write!(f, "blobs/{digest}"),
            Self::Tags => f.write_str("tags/list"),
            Self::Referrers(digest) => write!(f, "referrers/{digest}"),
        }
    }
}

impl From<&ResolveTarget> for RequestedObject {
    fn from(target: &ResolveTarget) -> Self {
        match target {
            ResolveTarget::Manifest(reference) => Self::Manifest(reference.clone()),
            ResolveTarget::Blob(digest) => Self::Blob(*digest),
        }
    }
}

impl RegistryRequest {
    /// A client's `GET` without credentials, for the registry itself.
    pub fn get(repository: &RepositoryName, object: RequestedObject) -> Self {
        let accept = matches!(
            object,
            RequestedObject::Manifest(_) | RequestedObject::Referrers(_)
        )
        .then(|| (ACCEPT, HeaderValue::from_static(MANIFEST_TYPES)));
        Self {
            is_head: false,
            repository: repository.clone(),
            object,
            query: None,
            headers: HeaderMap::from_iter(accept),
            account: RequestAccount::Header,
            route: EndpointChoice::Registry,
            policy: UpstreamRetryPolicy::LAST,
            download: None,
            is_verbatim: false,
            has_substitute: false,
            budget: None,
            is_range_for_storage: false,
            is_further_range: false,
            authorization: HostAuthHeaders::default(),
        }
    }

    pub fn head(self) -> Self {
        Self {
            is_head: true,
            ..self
        }
    }

    /// Sends a client's `Authorization` header. `account` is the login from which this node has got
    /// it.
    pub fn authorized(
        mut self,
        header: Option<HeaderValue>,
        account: Option<&RegistryAccount>,
    ) -> Self {
        if let Some(mut header) = header {
            header.set_sensitive(true);
            self.headers.insert(AUTHORIZATION, header);
        }
        self.account = account.map_or(RequestAccount::Header, |it| {
            RequestAccount::SignedIn(Some(it.clone()))
        });
        self
    }

    /// Answers challenges with an anonymous token.
    pub fn anonymous(self) -> Self {
        self.by_node(Access::Anonymous)
    }

    /// Asks for the registry's first response as it is, for a client that retries and follows
    /// redirects itself.
    pub fn verbatim(self) -> Self {
        Self {
            is_verbatim: true,
            ..self
        }
    }

    pub fn method(&self) -> Method {
        if self.is_head {
            Method::HEAD
        } else {
            Method::GET
        }
    }

    pub(crate) fn by_node(mut self, access: Access) -> Self {
        self.headers.remove(AUTHORIZATION);
        Self {
            account: RequestAccount::Node(access),
            ..self
        }
    }

    pub(crate) fn kind(&self) -> UpstreamRequestKind {
        match self.object {
            RequestedObject::Manifest(_) => UpstreamRequestKind::Manifest,
            RequestedObject::Blob(_) => UpstreamRequestKind::Blob,
            RequestedObject::Tags | RequestedObject::Referrers(_) => UpstreamRequestKind::List,
        }
    }

    /// Whether an old answer to this request could start a pod with the wrong image.
    pub(crate) fn is_for_tag(&self) -> bool {
        matches!(
            self.object,
            RequestedObject::Manifest(Reference::Tag(_)) | RequestedObject::Tags
        )
    }

    /// The budget that this request counts against. Blobs keep their own waits, a cache has its own
    /// fallback, and one manifest of the hub takes many requests.
    pub(crate) fn counted_at(&self, endpoint: &Endpoint) -> Option<&RequestBudget> {
        self.budget.as_ref().filter(|_| {
            self.kind() == UpstreamRequestKind::Manifest
                && !endpoint.is_cache
                && endpoint.transport.hub.is_none()
        })
    }

    /// Fails if the registry has just failed such a request, and the budget allows no other.
    pub(crate) fn admit(&self, endpoint: &Endpoint) -> Result<(), UpstreamFault> {
        let admit = |budget: &RequestBudget| budget.attempts().admit(self.sender());
        let admitted = self.counted_at(endpoint).map_or(Ok(()), admit);
        admitted.map_err(UpstreamFault::NotRepeated)
    }

    pub(crate) fn sender(&self) -> RequestSender {
        match self.account {
            RequestAccount::Node(Access::Configured) => RequestSender::Account,
            _ if self.headers.contains_key(AUTHORIZATION) => RequestSender::Account,
            _ => RequestSender::Anonymous,
        }
    }

    pub(crate) fn reads_blob(&self) -> bool {
        self.kind() == UpstreamRequestKind::Blob && !self.is_head
    }

    pub(crate) fn is_background(&self) -> bool {
        self.download
            .as_ref()
            .is_some_and(|one| !one.priority.is_awaited())
    }

    /// `None` unless the response has the body of a blob.
    pub(crate) fn as_download(&self) -> Option<DownloadRequest> {
        let length = validate::requested_range(&self.headers).map(|range| range.end - range.start);
        let download = self.download.as_ref();
        let size = download.map(|one| one.size).or(length);
        let is_bulk = self.reads_blob() && length.is_none_or(|length| length > SHORT_RANGE);
        is_bulk.then(|| DownloadRequest {
            priority: download.map(|one| one.priority.clone()).unwrap_or_default(),
            kind: size.map_or(SlotKind::Large, SlotKind::of_size),
            account: match self.account {
                RequestAccount::Node(access) => Some(access),
                _ => (!self.headers.contains_key(AUTHORIZATION)).then_some(Access::Anonymous),
            },
        })
    }

    /// Whether the response has much of a large blob, and so needs a TCP connection to itself.
    pub(crate) fn is_large_download(&self) -> bool {
        self.download.is_some()
            && self
                .as_download()
                .is_some_and(|one| one.kind == SlotKind::Large)
    }
}

impl UpstreamResponse {
    /// Turns any status but 2xx into an error, which frees the slot.
    pub(crate) fn successful(self) -> Result<Self, UpstreamFault> {
        match self.storage {
            _ if self.status.is_success() => Ok(self),
            Some(_) => Err(UpstreamFault::Storage(self.status)),
            None => Err(UpstreamFault::Status(self.status)),
        }
    }

    pub(crate) fn is_denied(&self) -> bool {
        matches!(
            self.status,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
        )
    }

    /// A blob's size, from the response to a request for it or for a range of it.
    pub(crate) fn blob_size(&self) -> Option<u64> {
        if self.status != StatusCode::PARTIAL_CONTENT {
            return validate::content_length(&self.headers);
        }
        validate::content_range(self.headers.get(CONTENT_RANGE)?.to_str().ok()?)?.1
    }
}
