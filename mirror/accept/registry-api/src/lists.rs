//! What lists of tags and referrers have in common, and the last lists of tags, which are served
//! while upstream is unreachable.
//!
//! Only responses to anonymous requests are cached. They are dropped as soon as an anonymous client
//! is refused the list, or the repository. A list that names a tag which upstream has withdrawn is
//! not served.

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_middleware::respond::Reply;
use darner_mirror_upstream::gzip::unpacked;
use darner_mirror_upstream::{
    ForwardedList, ForwardedResponse, RegistryRequest, STALE_WARNING, Upstream,
};
use darner_proto::name::Repository;
use darner_proto::timeouts::SLOW_REGISTRY;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};

use crate::call::RegistryCall;
use crate::refusal::RegistryRefusal;
use crate::{RegistryFront, link};

/// Memory for all lists together.
const MAX_CACHED_BYTES: u64 = 32 << 20;
/// Longer lists are not cached.
const MAX_LIST: usize = 2 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct ListKey {
    repository: Repository,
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
pub(crate) struct PublicListCache(LazyCache<ListKey, CachedList>);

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
    pub(crate) fn forget(&self, repository: &Repository) {
        let repository = repository.clone();
        self.0
            .invalidate_keys(move |key| key.repository == repository);
    }
}

impl ListKey {
    fn of(call: &RegistryCall<'_>) -> Self {
        Self {
            repository: call.request.repository.clone(),
            path: call.path.to_owned(),
            namespace: call.request.namespace.clone(),
            query: call.request.query.clone(),
        }
    }
}

impl RegistryCall<'_> {
    /// The whole body of a list of at most `limit` bytes.
    pub(crate) async fn read_list(
        &self,
        forwarded: ForwardedResponse,
        limit: usize,
    ) -> Result<Bytes, RegistryRefusal> {
        let too_large = || {
            let mebibytes = limit >> 20;
            self.unavailable(&format!(
                "the registry's list is larger than {mebibytes} MiB, the most that is passed on"
            ))
        };
        let (mut body, mut list) = (forwarded.body, Vec::new());
        loop {
            match timeout_at(self.deadline(), body.next()).await {
                Ok(Some(Ok(chunk))) if list.len() + chunk.len() > limit => return Err(too_large()),
                Ok(Some(Ok(chunk))) => list.extend_from_slice(&chunk),
                Ok(None) => return unpacked(list.into(), limit).ok_or_else(too_large),
                Ok(Some(Err(_))) | Err(_) => {
                    return Err(self.unavailable("the registry did not send the whole list"));
                }
            }
        }
    }

    /// The query parameters of upstream's next page; `None` on the last page.
    pub(crate) fn next_parameters(
        &self,
        forwarded: &ForwardedResponse,
    ) -> Result<Option<Vec<(String, String)>>, RegistryRefusal> {
        let links = forwarded.headers.get_all(header::LINK).iter();
        let mut next =
            links.map(|link| link::next_parameters(&String::from_utf8_lossy(link.as_bytes())));
        let next = next.find_map(Result::transpose).transpose();
        next.map_err(|_| self.unavailable("the registry's link to the next page has no query, so this mirror cannot follow it"))
    }

    /// The `Link` header for the page with these parameters.
    pub(crate) fn link_to(&self, parameters: &[(String, String)]) -> Option<HeaderValue> {
        let namespace = self.request.namespace.as_deref();
        HeaderValue::try_from(link::to_page(self.path, parameters, namespace)).ok()
    }
}

/// The registry's list, or the held one if the registry is slow.
pub(crate) async fn list_or_held(
    list: BoxFuture<'_, Result<Reply, RegistryRefusal>>,
    held: impl Future<Output = Option<Reply>>,
) -> Result<Reply, RegistryRefusal> {
    tokio::select! {
        biased;
        list = list => list,
        Some(held) = sleep(SLOW_REGISTRY).then(|()| held) => Ok(held),
    }
}

impl RegistryFront {
    /// The response of the registry or of one of its mirrors.
    pub(crate) async fn ask_for_list(
        &self,
        call: &RegistryCall<'_>,
        request: RegistryRequest,
    ) -> Result<ForwardedList, RegistryRefusal> {
        let deadline = call.deadline();
        let send = |upstream: Upstream, request| async move {
            upstream.forward_list(request, deadline).await
        };
        let list = self.ask_upstream(call, request.clone(), send).await;
        // Without the registry there is no sign-in, and its caches need none.
        if list.as_ref().is_err_and(|refusal| refusal.is_outage)
            && call
                .sent
                .login()
                .is_some_and(|login| login.account().is_some())
            && let Some(upstream) = self.upstreams.get(&call.request.repository.registry)
            && let Ok(Some(copy)) =
                timeout_at(deadline, Box::pin(upstream.list_of_mirrors(&request))).await
        {
            return Ok(copy);
        }
        list
    }

    /// Upstream's list of tags, or the cached one while upstream is unreachable.
    pub(crate) async fn registry_tag_list(
        &self,
        call: &RegistryCall<'_>,
    ) -> Result<Reply, RegistryRefusal> {
        match list_or_held(self.tags(call).boxed(), self.cached_list(call)).await {
            Ok(reply) if call.headers.contains_key(header::AUTHORIZATION) => Ok(reply),
            Ok(reply) if is_stale(&reply) => Ok(reply),
            Ok(reply) => self.cache_list(call, reply).await,
            Err(refusal) if refusal.status.is_client_error() => Err(refusal),
            Err(refusal) => self.cached_list(call).await.ok_or(refusal),
        }
    }

    pub(crate) async fn cached_list(&self, call: &RegistryCall<'_>) -> Option<Reply> {
        let key = &ListKey::of(call);
        let max_age = self
            .upstreams
            .get(&key.repository.registry)?
            .tag_stale()
            .unwrap_or(darner_mirror_content::MAX_STALE_AGE);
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
        let stale = HeaderValue::from_static(STALE_WARNING);
        response.headers_mut().insert(header::WARNING, stale);
        Some(Reply {
            response,
            source: None,
        })
    }

    /// Whether upstream has withdrawn the repository, or one of the tags.
    fn is_outdated(&self, call: &RegistryCall<'_>, list: &[u8]) -> bool {
        let list: Value = serde_json::from_slice(list).unwrap_or_default();
        let tags = list["tags"].as_array().into_iter().flatten();
        let tags = tags.filter_map(|name| name.as_str()?.parse().ok());
        let mut all = tags.map(Some).chain([None]);
        all.any(|manifest| {
            self.content
                .is_withdrawn(&call.request.repository, manifest)
        })
    }

    /// Caches the response to an anonymous request.
    async fn cache_list(
        &self,
        call: &RegistryCall<'_>,
        reply: Reply,
    ) -> Result<Reply, RegistryRefusal> {
        let key = ListKey::of(call);
        let (head, body) = reply.response.into_parts();
        // The whole list is in memory already.
        let list = to_bytes(body, usize::MAX).await;
        let list = list.map_err(|_| call.unavailable("the registry did not send the list"))?;
        match head.status {
            StatusCode::OK if call.is_head() || list.len() > MAX_LIST => {}
            StatusCode::OK => {
                let cached = CachedList {
                    headers: head.headers.clone(),
                    // A copy, since the response's buffer counts against the limit of lists in
                    // progress.
                    list: Bytes::copy_from_slice(&list),
                    at: Instant::now(),
                };
                self.last_lists.0.insert(key, cached).await;
            }
            _ => self.last_lists.forget(&key.repository),
        }
        Ok(Reply {
            response: Response::from_parts(head, Body::from(list)),
            source: reply.source,
        })
    }
}

pub(crate) fn is_stale(reply: &Reply) -> bool {
    let warning = reply.response.headers().get(header::WARNING);
    warning.is_some_and(|warning| warning == STALE_WARNING)
}
