//! Sends a client's request to upstream with the client's own credentials, and records what
//! upstream gives it.
//!
//! Each check is one request, of the method that the client would send without a mirror:
//! [`super::manifests`] and [`super::blobs`] say which. No other request stands for it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_store::LinkRecord;
use darner_mirror_upstream::{
    ForwardedResponse, RegistryRequest, RequestBudget, UpstreamError, UpstreamRefusal, Upstreams,
};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_service::clock::now_ms;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::time::Instant;

use super::grants::{GrantKey, OutageRequest};
use super::{PrivateAccess, grant_lifetime};
use crate::flights::Flights;
use crate::names::{MAX_STALE_AGE, digest_of};

/// The limit on remembered sizes. A blob without one costs a second request.
const MAX_LISTED: u64 = 20_000;
/// A lazy pull reads layers long after their manifest.
const LISTED_FOR: Duration = Duration::from_secs(24 * 3600);
/// How long the reason of a refusal may take after its status.
const REASON_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone)]
pub struct AccessRequest {
    pub repository: Repository,
    pub target: ResolveTarget,
    /// The client's `Accept` and `Authorization`; other headers are ignored.
    pub headers: HeaderMap,
    pub is_head: bool,
    /// The account from which the mirror has got that `Authorization`. Its grants for an outage
    /// outlast its tokens.
    pub account: Option<GrantKey>,
}

/// What is known about a content of a private repository.
#[derive(Debug, Clone)]
pub struct KnownContent {
    pub digest: Digest,
    /// What upstream said about it.
    pub link: LinkRecord,
}

/// What upstream tells one client.
#[derive(Debug, Clone)]
pub enum OwnAnswer {
    Granted(Box<GrantedContent>),
    /// Upstream has granted access, but has not described the content.
    Undescribed,
    Refused(UpstreamRefusal),
    Outage(FailureCause),
}

#[derive(Debug, Clone)]
pub struct GrantedContent {
    pub request: AccessRequest,
    pub known: KnownContent,
    /// Whether the private store had it for this repository before.
    pub was_linked: bool,
    /// Whether anonymous clients get another image under this name.
    pub hides_public: bool,
    /// When upstream was asked; `None` under an earlier grant, or once the answer is recorded.
    pub requested_ms: Option<u64>,
    /// The manifest, if upstream has just sent it.
    pub manifest: Option<Bytes>,
}

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct AccessChecker {
    access: Arc<PrivateAccess>,
    upstreams: Upstreams,
    /// The sizes that private manifests state. They only shape a check's request, since a manifest
    /// can list anything.
    pub(super) listed: Arc<LazyCache<(Repository, Digest), u64>>,
    /// A client and the prefetch for it share the check of a blob.
    pub(super) blob_checks: Arc<Flights<(GrantKey, Digest), OwnAnswer>>,
    shared_layers: Family<AnswerLabel, Counter>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AnswerLabel {
    answer: &'static str,
}

impl AccessRequest {
    pub fn credential(&self) -> Option<&HeaderValue> {
        self.headers.get(header::AUTHORIZATION)
    }

    /// The same request by `method`. The client's `Range` is left out, since it would change the
    /// size in the response.
    pub(super) fn to_forwarded(&self, method: Method) -> RegistryRequest {
        let mut request = RegistryRequest::get(&self.repository.name, (&self.target).into());
        request.is_head = method == Method::HEAD;
        request.headers = HeaderMap::from_iter(
            self.headers
                .get(header::ACCEPT)
                .map(|accept| (header::ACCEPT, accept.clone())),
        );
        request.authorized(self.credential().cloned(), None)
    }
}

impl GrantedContent {
    /// Content that needs no new record.
    pub(super) fn recorded(request: AccessRequest, known: KnownContent) -> Box<Self> {
        Box::new(Self {
            request,
            known,
            was_linked: true,
            hides_public: false,
            requested_ms: None,
            manifest: None,
        })
    }
}

impl AccessChecker {
    pub fn new(
        access: Arc<PrivateAccess>,
        upstreams: Upstreams,
        metrics: &MetricsRegistry,
        shutdown: &ProcessShutdown,
    ) -> Self {
        let shared_layers: Family<AnswerLabel, Counter> = metrics.add("private_shared_parts", "Requests in an outage for layers that are held for another private repository, by whether the client has a grant for that one");
        Self {
            access,
            upstreams,
            listed: Arc::new(LazyCache::recently_used(MAX_LISTED, |_| 1, LISTED_FOR)),
            blob_checks: Arc::new(Flights::new(shutdown)),
            shared_layers,
        }
    }

    pub fn access(&self) -> &Arc<PrivateAccess> {
        &self.access
    }

    /// Upstream's answer to the request, or that of an earlier one under a grant. It waits as long
    /// as upstream takes.
    pub fn ask<'a>(
        &'a self,
        request: AccessRequest,
        budget: &'a RequestBudget,
    ) -> BoxFuture<'a, OwnAnswer> {
        Box::pin(async move {
            if let Some(known) = self.under_grant(&request) {
                return OwnAnswer::Granted(GrantedContent::recorded(request, known));
            }
            let Some(upstream) = self.upstreams.get(&request.repository.registry) else {
                return OwnAnswer::Outage(FailureCause::Other);
            };
            match request.target {
                ResolveTarget::Manifest(_) => {
                    self.ask_for_manifest(&upstream.within(budget), request)
                        .await
                }
                ResolveTarget::Blob(digest) => {
                    self.ask_for_blob(&upstream, request, digest, budget).await
                }
            }
        })
    }

    /// What the client may have while upstream is unreachable. `is_public` says whether a
    /// repository has public content.
    pub fn in_outage(
        &self,
        request: AccessRequest,
        is_public: impl Fn(&Repository) -> bool,
    ) -> Option<Box<GrantedContent>> {
        let granted = |request: AccessRequest| {
            let known = self.known(&request.repository, &request.target)?;
            let wanted = OutageRequest {
                digest: known.digest,
                is_head: request.is_head,
                has_public_content: is_public(&request.repository),
            };
            let is_allowed = self.access.grants().allows_in_outage(
                self.access.now(),
                self.outage_key(&request)?,
                wanted,
            );
            if !is_allowed || self.is_withdrawn(&request, known.digest) {
                return None;
            }
            if let Some(credential) = request.credential() {
                self.access
                    .credentials()
                    .put(&request.repository, credential, Duration::ZERO);
            }
            Some(GrantedContent::recorded(request, known))
        };
        if let Some(own) = granted(request.clone()) {
            return Some(own);
        }
        // A runtime does not request what it has from another image, so only that image's
        // repository has a grant for it.
        let (repository, target) = (&request.repository, &request.target);
        let digest = self
            .known(repository, target)
            .map(|known| known.digest)
            .or(digest_of(target).copied())?;
        let links = self
            .access
            .store()
            .links_to(&digest)
            .into_iter()
            .map(|(other, _)| other);
        let others: Vec<_> = links
            .filter(|other| other.registry == repository.registry && other != repository)
            .collect();
        if others.is_empty()
            || self.is_withdrawn(&request, digest)
            || !self.access.grants().holds(self.outage_key(&request)?)
        {
            return None;
        }
        let elsewhere = others.into_iter().find_map(|repository| {
            granted(AccessRequest {
                repository,
                target: target.by_digest(digest),
                ..request.clone()
            })
        });
        let answer = if elsewhere.is_some() { "yes" } else { "no" };
        self.shared_layers
            .get_or_create(&AnswerLabel { answer })
            .inc();
        elsewhere
    }

    /// Records that upstream has [withdrawn](crate::judge) a name from an account, whether this
    /// node knows it or not. Other nodes may hold it, and must not give it out in an outage.
    pub async fn withdraw(
        &self,
        request: &AccessRequest,
        refusal: &UpstreamRefusal,
        requested_ms: u64,
    ) {
        let (repository, target, store) =
            (&request.repository, &request.target, self.access.store());
        let known = self.known(repository, target);
        if known.is_some() || matches!(target, ResolveTarget::Manifest(_)) {
            store.withdraw(repository, Some(target), requested_ms).await;
        }
        // A policy blocks the image under all its names.
        if let Some(known) = known.filter(|_| refusal.status != StatusCode::NOT_FOUND) {
            store
                .withdraw(
                    repository,
                    Some(&target.by_digest(known.digest)),
                    requested_ms,
                )
                .await;
        }
    }

    /// Ends the grants of a refused client. A refusal of unknown content ends none unless it is a
    /// 401: clients request signatures and tags that do not exist, and some registries answer these
    /// with 403.
    pub fn revoke(&self, request: &AccessRequest, status: StatusCode) {
        if status == StatusCode::UNAUTHORIZED
            || self.known(&request.repository, &request.target).is_some()
        {
            for key in self.keys(request) {
                self.access.grants().revoke(key);
            }
        }
        if let Some((key, credential)) = self.key(request).zip(request.credential())
            && !self.access.grants().holds(key)
        {
            self.access
                .credentials()
                .drop_refused(&request.repository, credential);
        }
    }

    /// Whether clients with credentials were given `target`, or a manifest that lists it.
    pub fn knows(&self, repository: &Repository, target: &ResolveTarget) -> bool {
        self.known(repository, target).is_some()
            || digest_of(target)
                .is_some_and(|digest| self.listed.contains_key(&(repository.clone(), *digest)))
    }

    /// The digest that a tag last meant for a client with credentials, unless that was the public
    /// one.
    pub fn tagged(&self, repository: &Repository, target: &ResolveTarget) -> Option<Digest> {
        let ResolveTarget::Manifest(Reference::Tag(tag)) = target else {
            return None;
        };
        Some(self.access.store().tag(repository, tag)?.digest)
    }

    pub(super) fn key(&self, request: &AccessRequest) -> Option<GrantKey> {
        Some(
            self.access
                .grant_key(&request.repository, request.credential()?.as_bytes()),
        )
    }

    pub(super) fn outage_key(&self, request: &AccessRequest) -> Option<GrantKey> {
        self.keys(request).last()
    }

    /// That of the header, and that of the account.
    fn keys(&self, request: &AccessRequest) -> impl Iterator<Item = GrantKey> + use<> {
        // No header contains a NUL.
        let of_account = request.account.map(|it| {
            self.access
                .grant_key(&request.repository, &[&[0][..], &it.0].concat())
        });
        self.key(request).into_iter().chain(of_account)
    }

    fn under_grant(&self, request: &AccessRequest) -> Option<KnownContent> {
        let (digest, key) = (digest_of(&request.target)?, self.key(request)?);
        let left = self.access.grants().left(self.access.now(), key, *digest)?;
        let known = self.known(&request.repository, &request.target)?;
        let (credentials, credential) = (self.access.credentials(), request.credential()?);
        // A download may have found the token expired. The client needs the registry's challenge to
        // resume with a new one.
        if !known.link.manifest
            && self.access.store().size_of(digest).is_none()
            && !credentials.get(&request.repository).contains(credential)
        {
            return None;
        }
        credentials.put(&request.repository, credential, left);
        (!self.is_withdrawn(request, known.digest)).then_some(known)
    }

    /// What upstream's earlier responses say about the content.
    pub(super) fn known(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<KnownContent> {
        let digest = match target {
            ResolveTarget::Manifest(Reference::Digest(digest)) | ResolveTarget::Blob(digest) => {
                *digest
            }
            ResolveTarget::Manifest(Reference::Tag(tag)) => {
                let record = self.access.store().tag(repository, tag)?;
                // If the clock was set back, the grant still limits how long the tag is served.
                let age = if record.is_demoted() {
                    0
                } else {
                    now_ms().saturating_sub(record.checked_ms)
                };
                let upstream = self.upstreams.get(&repository.registry)?;
                let limit = upstream
                    .tag_stale()
                    .unwrap_or(MAX_STALE_AGE)
                    .min(MAX_STALE_AGE);
                (u128::from(age) < limit.as_millis()).then_some(record.digest)?
            }
        };
        let link = self.access.links().get(repository, &digest)?;
        let manifest = matches!(target, ResolveTarget::Manifest(_));
        (link.manifest == manifest).then_some(KnownContent { digest, link })
    }

    /// Whether upstream has last reported the content as missing or blocked, to any client.
    fn is_withdrawn(&self, request: &AccessRequest, digest: Digest) -> bool {
        let names = [&request.target, &request.target.by_digest(digest)];
        let store = self.access.store();
        names.into_iter().any(|name| {
            store
                .withdrawn_at(&request.repository, Some(name))
                .is_some()
        })
    }

    /// Records a success of `requested_ms`. `was_sent` says whether upstream has answered a `GET`.
    pub(super) fn record_grant(
        &self,
        request: &AccessRequest,
        digest: Digest,
        was_sent: bool,
        requested_ms: u64,
    ) {
        let (repository, target) = (&request.repository, &request.target);
        for name in [target, &target.by_digest(digest)] {
            self.access
                .store()
                .reinstate(repository, Some(name), requested_ms);
        }
        if let Some(credential) = request.credential() {
            let life = grant_lifetime(Some(credential));
            for key in self.keys(request) {
                self.access
                    .grants()
                    .give(self.access.now(), key, (digest, was_sent), life);
            }
            self.access.credentials().put(repository, credential, life);
        }
    }

    /// The response if it is a success; else the answer that it amounts to.
    pub(super) async fn successful(
        &self,
        request: &AccessRequest,
        response: Result<ForwardedResponse, UpstreamError>,
    ) -> Result<ForwardedResponse, OwnAnswer> {
        let (cause, error) = match response {
            Ok(response) if response.status().is_success() => return Ok(response),
            Ok(response) if response.is_refusal() => {
                let refusal =
                    UpstreamRefusal::read(response, Instant::now() + REASON_TIMEOUT).await;
                return Err(OwnAnswer::Refused(refusal));
            }
            Ok(response) => (
                FailureCause::Status(response.status),
                format!("it answered {}", response.status),
            ),
            Err(error) => (error.failure_cause(), with_causes(&error)),
        };
        tracing::warn!(source = %request.repository, %error, "cannot ask upstream whether a client has access");
        Err(OwnAnswer::Outage(cause))
    }
}
