//! Chooses between the registry's list of referrers and the one that the cluster holds.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, HeaderValue, Response, header};
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_middleware::respond::Reply;
use darner_mirror_upstream::STALE_WARNING;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::Manifest;
use futures_util::FutureExt as _;
use tokio::time::Instant;

use super::is_first_page;
use crate::RegistryFront;
use crate::call::RegistryCall;
use crate::lists::{is_stale, list_or_held};
use crate::refusal::RegistryRefusal;

const MAX_SEEN: u64 = 10_000;
/// An unchanged list is read again for the cluster after this time, so that its record does not
/// expire.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
/// The longest time that a client waits for that, or for other nodes in an outage.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

/// By subject and query.
#[derive(Debug)]
pub(crate) struct SeenReferrers(LazyCache<(Repository, Digest, Digest), Digest>);

impl Default for SeenReferrers {
    fn default() -> Self {
        Self(LazyCache::expiring(MAX_SEEN, REFRESH_INTERVAL))
    }
}

impl RegistryFront {
    pub(crate) async fn referrers_list(
        &self,
        call: &RegistryCall<'_>,
        subject: &Digest,
    ) -> Result<Reply, RegistryRefusal> {
        let repository = &call.request.repository;
        let imported = self
            .content
            .imported_referrers(repository, subject, call.deadline());
        if let Some(imported) = imported.await {
            let lost = |_| call.unavailable("no node has delivered an imported referrer");
            return call.list(imported.map_err(lost)?, HeaderMap::new(), None);
        }
        let list = self.referrers(call, subject).boxed();
        match list_or_held(list, self.held_referrers(call, subject)).await {
            Ok(reply) if is_stale(&reply) => Ok(reply),
            Ok(reply) => self.learn_from(call, subject, reply).await,
            Err(refusal) if refusal.status.is_client_error() => Err(refusal),
            Err(refusal) => self.held_referrers(call, subject).await.ok_or(refusal),
        }
    }

    /// `None` also if the registry has withdrawn the subject or an entry since.
    pub(super) async fn held_referrers(
        &self,
        call: &RegistryCall<'_>,
        subject: &Digest,
    ) -> Option<Reply> {
        let repository = &call.request.repository;
        if !is_first_page(call) {
            return None;
        }
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        let list = self
            .content
            .last_referrers(repository, subject, deadline)
            .await?;
        let entries = Manifest::parse(&list).ok()?.entries;
        let mut named = entries.iter().map(|entry| entry.digest).chain([*subject]);
        if named.any(|it| {
            self.content
                .is_withdrawn(repository, Some(Reference::Digest(it)))
        }) {
            return None;
        }
        let stale = (header::WARNING, HeaderValue::from_static(STALE_WARNING));
        call.list(list, HeaderMap::from_iter([stale]), None).ok()
    }

    /// The client's answer may depend on its credentials or filter. So it only shows that the
    /// public list may have changed.
    async fn learn_from(
        &self,
        call: &RegistryCall<'_>,
        subject: &Digest,
        reply: Reply,
    ) -> Result<Reply, RegistryRefusal> {
        // A runtime gets a challenge before each list.
        if call.is_head()
            || reply
                .response
                .headers()
                .contains_key(header::WWW_AUTHENTICATE)
        {
            return Ok(reply);
        }
        let (head, body) = reply.response.into_parts();
        // The whole list is in memory already.
        let list = to_bytes(body, usize::MAX).await;
        let list = list.map_err(|_| call.unavailable("the registry did not send the list"))?;
        let (repository, query) = (&call.request.repository, &call.request.query);
        let query = Digest::sha256(query.as_deref().unwrap_or_default().as_bytes());
        let (key, seen) = ((repository.clone(), *subject, query), Digest::sha256(&list));
        let deadline = call.deadline().min(Instant::now() + CLUSTER_TIMEOUT);
        let is_anonymous = !call.headers.contains_key(header::AUTHORIZATION);
        if self.seen_referrers.0.get(&key).await != Some(seen)
            && self
                .content
                .learn_referrers(repository, subject, is_anonymous, deadline)
                .await
        {
            self.seen_referrers.0.insert(key, seen).await;
        }
        Ok(Reply {
            response: Response::from_parts(head, Body::from(list)),
            source: reply.source,
        })
    }
}
