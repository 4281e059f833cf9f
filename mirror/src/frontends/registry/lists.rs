//! Caches lists of tags and referrers, to serve while their registry is unreachable.
//!
//! Only responses to anonymous requests are cached. They are dropped as soon as an anonymous client
//! is refused the list, or content of the repository. A list that names a manifest which upstream
//! has withdrawn is not served.

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use darner_proto::name::{Reference, Repository};
use serde_json::Value;
use tokio::time::Instant;

use super::RegistryFront;
use super::refusal::RegistryRefusal;
use super::request::RequestedObject;
use super::serve::{RegistryCall, STALE};
use crate::cache::LazyCache;
use crate::frontends::respond::Reply;

/// Memory for all lists together.
const MAX_CACHED_BYTES: u64 = 32 << 20;
/// Longer lists are not cached.
const MAX_LIST: usize = 2 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct ListKey {
    repository: Repository,
    object: String,
    path: String,
    namespace: Option<String>,
    query: Option<String>,
}

#[derive(Debug, Clone)]
struct CachedList {
    headers: HeaderMap,
    list: Bytes,
    at: Instant,
}

#[derive(Debug)]
pub(super) struct PublicListCache(LazyCache<ListKey, CachedList>);

impl Default for PublicListCache {
    fn default() -> Self {
        let size = |key: &ListKey, cached: &CachedList| {
            let names = key.path.len() + key.query.as_ref().map_or(0, String::len);
            // The headers and the cache entry take about 1 KiB.
            1024 + names + cached.list.len()
        };
        Self(LazyCache::sized(MAX_CACHED_BYTES, size, None))
    }
}

impl PublicListCache {
    /// Drops the lists of a repository that is no longer public.
    pub(super) fn forget(&self, repository: &Repository) {
        let repository = repository.clone();
        self.0
            .invalidate_keys(move |key| key.repository == repository);
    }
}

impl RegistryFront {
    /// Upstream's list, or the cached one while upstream is unreachable.
    pub(super) async fn list(&self, call: &RegistryCall<'_>) -> Result<Reply, RegistryRefusal> {
        let key = ListKey {
            repository: call.request.repository.clone(),
            object: call.request.object.to_string(),
            path: call.path.to_owned(),
            namespace: call.request.namespace.clone(),
            query: call.request.query.clone(),
        };
        let upstream = self.upstreams.get(&key.repository.registry);
        let is_unreachable = upstream.is_some_and(|upstream| upstream.is_unreachable());
        if is_unreachable && let Some(held) = self.cached_list(call, &key).await {
            return Ok(held);
        }
        let listed = match &call.request.object {
            RequestedObject::Referrers(digest) => self.referrers(call, digest).await,
            _ => self.tags(call).await,
        };
        match listed {
            Ok(reply) if call.headers.contains_key(header::AUTHORIZATION) => Ok(reply),
            Ok(reply) => self.cache_list(call, key, reply).await,
            Err(refusal) => self.cached_list(call, &key).await.ok_or(refusal),
        }
    }

    async fn cached_list(&self, call: &RegistryCall<'_>, key: &ListKey) -> Option<Reply> {
        let max_age = self.upstreams.get(&key.repository.registry)?.tag_stale();
        let cached = self.last_lists.0.get(key).await?;
        if cached.at.elapsed() >= max_age || self.is_outdated(call, &cached.list) {
            return None;
        }
        let list = if call.is_head() {
            Bytes::new()
        } else {
            cached.list
        };
        let mut response = Response::new(Body::from(list));
        *response.headers_mut() = cached.headers;
        let stale = HeaderValue::from_static(STALE);
        response.headers_mut().insert(header::WARNING, stale);
        Some(Reply {
            response,
            source: None,
        })
    }

    /// Whether upstream has withdrawn the repository, the subject of the list, or one of its entries.
    fn is_outdated(&self, call: &RegistryCall<'_>, list: &[u8]) -> bool {
        let list: Value = serde_json::from_slice(list).unwrap_or_default();
        let entries = |name| {
            list.get(name)
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
        };
        let names = entries("tags").chain(entries("manifests").map(|entry| &entry["digest"]));
        let names = names.filter_map(|name| name.as_str()?.parse().ok());
        let subject = match call.request.object {
            RequestedObject::Referrers(digest) => Some(Reference::Digest(digest)),
            _ => None,
        };
        let mut all = names.chain(subject).map(Some).chain([None]);
        all.any(|manifest| {
            self.content
                .is_withdrawn(&call.request.repository, manifest)
        })
    }

    /// Caches the response to an anonymous request.
    async fn cache_list(
        &self,
        call: &RegistryCall<'_>,
        key: ListKey,
        reply: Reply,
    ) -> Result<Reply, RegistryRefusal> {
        let (head, body) = reply.response.into_parts();
        // The whole list is in memory already.
        let list = to_bytes(body, usize::MAX).await;
        let list = list.map_err(|_| call.unavailable("the registry did not send the list"))?;
        match (head.status, &call.request.object) {
            (StatusCode::OK, _) if call.is_head() || list.len() > MAX_LIST => {}
            (StatusCode::OK, _) => {
                let cached = CachedList {
                    headers: head.headers.clone(),
                    // A copy, since the response's buffer counts against the limit of lists in
                    // progress.
                    list: Bytes::copy_from_slice(&list),
                    at: Instant::now(),
                };
                self.last_lists.0.insert(key, cached).await;
            }
            (_, RequestedObject::Tags) => self.last_lists.forget(&key.repository),
            // Referrers may be cached under a tag, for which clients need a token.
            _ => {
                let subject = call.request.object.to_string();
                let is_same = move |other: &ListKey| {
                    other.repository == key.repository && other.object == subject
                };
                self.last_lists.0.invalidate_keys(is_same);
            }
        }
        Ok(Reply {
            response: Response::from_parts(head, Body::from(list)),
            source: reply.source,
        })
    }
}
