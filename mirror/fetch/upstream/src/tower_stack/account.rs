//! Decides when the operator's account reads content that all clients will get.
//!
//! A blob is requested anonymously, so the read itself shows that it is public. The account is the
//! fallback where that is rate limited, and at a mirror of the registry that demands credentials.
//! It reads only a blob that the registry has offered anonymously. Other content of the repository
//! proves nothing: a manifest can list any blob, and a repository can turn private at any moment.
//!
//! An anonymous offer counts for ten minutes, or until the registry refuses that blob.
//!
//! In the same cases the account reads a manifest, by the digest that the registry has just named
//! for an anonymous `HEAD`.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RepositoryName};

use crate::endpoint::Endpoint;
use crate::error::{UpstreamErrorKind, UpstreamFault};
use crate::request::{
    EndpointChoice, RegistryRequest, RequestAccount, RequestedObject, UpstreamResponse,
};
use crate::timeouts::UpstreamRetryPolicy;
use crate::tower_stack::{RegistryResult, RegistryService};
use crate::{Access, validate};

/// How long a download can go on with the account before the registry is asked again.
const PUBLIC_FOR: Duration = Duration::from_secs(10 * 60);
const MAX_PUBLIC_BLOBS: u64 = 10_000;

/// Blobs that the registry has recently offered anonymously.
pub(super) struct PublicBlobs {
    offered: LazyCache<(RepositoryName, Digest), ()>,
    registry: RegistryService,
}

impl PublicBlobs {
    pub(super) fn new(registry: RegistryService) -> Self {
        Self {
            offered: LazyCache::expiring(MAX_PUBLIC_BLOBS, PUBLIC_FOR),
            registry,
        }
    }
}

pub(super) async fn send(
    (endpoint, public): (Arc<Endpoint>, Arc<PublicBlobs>),
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    let reads_for_all = request.route == EndpointChoice::CachesFirst
        && !request.is_head
        && matches!(request.account, RequestAccount::Node(Access::Anonymous));
    match request.object {
        _ if !reads_for_all || !endpoint.tokens.has_credentials() => next.send(request).await,
        RequestedObject::Blob(digest) => blob(&endpoint, &public, digest, request, next).await,
        _ if endpoint.is_cache => manifest_at_cache(&endpoint, &public, request, next).await,
        _ => manifest(request, next).await,
    }
}

async fn manifest(request: RegistryRequest, next: RegistryService) -> RegistryResult {
    let mut anonymous = request.clone();
    anonymous.policy.retries_limits = false;
    let limit = match next.send(anonymous).await {
        Err(fault) if fault.is_limit() => fault,
        result => return result,
    };
    // Registries limit `GET` and `HEAD` separately, so this is no repeat.
    if let Some(budget) = &request.budget {
        budget.attempts().record(request.sender(), None);
    }
    let object = offered_manifest(request.clone(), &next)
        .await
        .ok_or(limit)?;
    next.send(RegistryRequest { object, ..request }.by_node(Access::Configured))
        .await
}

async fn manifest_at_cache(
    cache: &Endpoint,
    public: &PublicBlobs,
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    let anonymous = manifest(request.clone(), next.clone()).await;
    let refusal = match anonymous.and_then(UpstreamResponse::successful) {
        Err(fault) if fault.is_about_credentials() => fault,
        result => return result,
    };
    if !cache.has_login(&request.repository).await {
        return Err(refusal);
    }
    // If this fails, the registry must still get the request itself, with its whole budget.
    let at_registry = RegistryRequest {
        route: EndpointChoice::Registry,
        policy: UpstreamRetryPolicy::FIRST,
        budget: None,
        ..request.clone()
    };
    let offered = offered_manifest(at_registry, &public.registry).await;
    let object = offered.ok_or(refusal)?;
    with_login(cache, RegistryRequest { object, ..request }, next).await
}

/// What anonymous clients get for the request. It is named by digest, since a tag may resolve to
/// another manifest for the account.
async fn offered_manifest(
    request: RegistryRequest,
    service: &RegistryService,
) -> Option<RequestedObject> {
    let RequestedObject::Manifest(reference) = request.object.clone() else {
        return None;
    };
    let head = service.send(request.head()).await.ok()?.successful().ok()?;
    let digest = validate::head(&reference, &head.headers)?.digest?;
    Some(RequestedObject::Manifest(Reference::Digest(digest)))
}

async fn with_login(
    endpoint: &Endpoint,
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    let repository = request.repository.clone();
    let result = next.send(request.by_node(Access::Configured)).await;
    let result = result.and_then(UpstreamResponse::successful);
    if let Err(fault) = &result
        && endpoint.is_cache
    {
        endpoint.record_refusal(&repository, fault, endpoint.has_login(&repository).await);
    }
    result
}

async fn blob(
    endpoint: &Endpoint,
    public: &PublicBlobs,
    digest: Digest,
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    let key = (request.repository.clone(), digest);
    let is_denied = |fault: &UpstreamFault| fault.kind() == UpstreamErrorKind::Denied;
    let fault = match next.send(request.clone()).await {
        Err(fault) if fault.is_limit() || is_denied(&fault) && endpoint.is_cache => fault,
        Ok(response) if !endpoint.is_cache => {
            public.offered.insert(key, ()).await;
            return Ok(response);
        }
        Err(fault) if is_denied(&fault) => {
            public.offered.invalidate(&key).await;
            return Err(fault);
        }
        result => return result,
    };
    if !public.offered.contains_key(&key) {
        let mut head = RegistryRequest::get(&request.repository, request.object.clone())
            .head()
            .anonymous();
        head.policy.retries_limits = false;
        let offer = public
            .registry
            .send(head)
            .await
            .and_then(UpstreamResponse::successful);
        match offer.map(|offer| offer.blob_size()) {
            Ok(size) if size == request.download.as_ref().map(|it| it.size) => {
                public.offered.insert(key, ()).await
            }
            Err(refusal) if is_denied(&refusal) => return Err(refusal),
            _ => return Err(fault),
        }
    }
    with_login(endpoint, request, next).await
}
