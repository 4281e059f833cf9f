//! Reads open repositories at the registry's caches (`mirrors`), each with the operator's login for
//! its own host.
//!
//! Grants and downloads of private content know an account only by its `Authorization` header, and
//! each cache has another header. So one random value stands for all these logins. A request with
//! that value goes only to caches, and the value is never sent.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;

use bytes::Bytes;
use darner_proto::name::RepositoryName;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, StatusCode};

use crate::body::UpstreamBody;
use crate::request::{EndpointChoice, RegistryRequest, UpstreamResponse};
use crate::timeouts::UpstreamRetryPolicy;
use crate::tower_stack::RegistryResult;
use crate::{Access, RegistryClient, Upstream};

/// Clients' headers take the same path, so a client must not be able to guess it.
static CACHE_LOGINS: LazyLock<HeaderValue> = LazyLock::new(|| {
    let keyed = RandomState::new();
    let text = format!("Caches {:x}{:x}", keyed.hash_one(0), keyed.hash_one(1));
    let mut header = HeaderValue::try_from(text).expect("it is ASCII");
    header.set_sensitive(true);
    header
});

/// When the caches are asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheTurn {
    /// A cache that has failed a moment ago does not count.
    BeforeRegistry,
    AfterRegistry,
}

impl Upstream {
    /// The header that stands for the caches' logins; `None` unless the repository is open, and a
    /// cache has a login for it.
    pub async fn cache_logins(
        &self,
        repository: &RepositoryName,
        turn: CacheTurn,
    ) -> Option<HeaderValue> {
        for cache in &self.inner.mirrors {
            if self.opens(repository)
                && (turn == CacheTurn::AfterRegistry || cache.is_preferred())
                && cache.has_login(repository).await
            {
                return Some(CACHE_LOGINS.clone());
            }
        }
        None
    }

    /// Whether the operator has a login for the registry itself.
    pub async fn has_registry_login(&self, repository: &RepositoryName) -> bool {
        self.inner.registry.has_login(repository).await
    }
}

impl RegistryRequest {
    pub(crate) fn has_cache_logins(&self) -> bool {
        self.headers.get(AUTHORIZATION) == Some(&CACHE_LOGINS)
    }
}

impl RegistryClient {
    /// The response of the first cache that has the content, or else a 404: a cache's failure says
    /// nothing about the registry.
    pub(crate) async fn send_with_cache_logins(&self, request: RegistryRequest) -> RegistryResult {
        let request = request.by_node(Access::Configured);
        let mut caches = Vec::from_iter(self.mirrors.iter().enumerate());
        caches.sort_by_cached_key(|(_, cache)| !cache.is_preferred());
        for (index, cache) in caches {
            if !cache.has_login(&request.repository).await {
                continue;
            }
            // Tags come here after the registry, and a download after the cache has offered the
            // blob.
            let precedes_registry =
                cache.is_preferred() && !request.is_for_tag() && request.download.is_none();
            let at_cache = RegistryRequest {
                route: EndpointChoice::Cache(index),
                policy: if precedes_registry {
                    UpstreamRetryPolicy::FIRST
                } else {
                    UpstreamRetryPolicy::LAST
                },
                ..request.clone()
            };
            match self.service.send(at_cache).await {
                Ok(response) => return Ok(response),
                Err(fault) => cache.record_refusal(&request.repository, &fault, true),
            }
        }
        Ok(UpstreamResponse {
            status: StatusCode::NOT_FOUND,
            headers: HeaderMap::new(),
            body: UpstreamBody::here(Bytes::new()),
            manifest: None,
            endpoint: self.registry.clone(),
            storage: None,
        })
    }
}
