//! Which repositories the registry has challenged this node for, and how.
//!
//! A runtime sends credentials only after a challenge. So where there is none, all runtimes get the
//! same answers. Where there is one, repeating it from memory saves the request that would only
//! bring it again.
//!
//! A challenge is remembered for an hour. A success without credentials ends that early, and so
//! does a failure of the token service.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_proto::name::RepositoryName;
use futures_util::future::BoxFuture;
use http::header::WWW_AUTHENTICATE;
use http::{HeaderMap, HeaderValue, StatusCode};

use super::challenge::Challenge;
use super::error::UpstreamFault;
use super::metrics::UpstreamRequestKind;
use super::{Access, Upstream, UpstreamError, UpstreamRefusal};
use crate::endpoint::Endpoint;

/// After this time a request without credentials shows whether the challenge has changed.
const CHALLENGE_TTL: Duration = Duration::from_secs(3600);
const MAX_CHALLENGE_BYTES: u64 = 2 << 20;

/// The `WWW-Authenticate` headers of the last 401 for a manifest that was requested without
/// credentials, by repository.
#[derive(Debug)]
pub(super) struct KnownChallenges {
    by_repository: LazyCache<String, HeaderMap>,
    has_any: AtomicBool,
}

impl Default for KnownChallenges {
    fn default() -> Self {
        let size = |repository: &String, headers: &HeaderMap| {
            // The map and the cache entry take about 512 bytes.
            512 + repository.len() + headers.values().map(|value| value.len()).sum::<usize>()
        };
        Self {
            by_repository: LazyCache::sized(MAX_CHALLENGE_BYTES, size, Some(CHALLENGE_TTL)),
            has_any: AtomicBool::new(false),
        }
    }
}

impl KnownChallenges {
    /// Records the registry's response to a request without credentials.
    pub(super) async fn record(&self, repository: &str, status: StatusCode, headers: &HeaderMap) {
        if status == StatusCode::UNAUTHORIZED {
            let challenges = headers.get_all(WWW_AUTHENTICATE).iter();
            // A copy, since a header keeps the whole buffer of its response.
            let copies = challenges.filter_map(|value| value.as_bytes().try_into().ok());
            let headers = copies.map(|value| (WWW_AUTHENTICATE, value)).collect();
            self.has_any.store(true, Ordering::Relaxed);
            self.by_repository
                .insert(repository.to_owned(), headers)
                .await;
        } else if status.is_success() {
            self.forget(repository).await;
        }
    }

    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    pub(super) async fn get(&self, repository: &str) -> Option<HeaderMap> {
        // The cache of a registry without challenges is never created.
        if !self.has_any() {
            return None;
        }
        self.by_repository.get(&repository.to_owned()).await
    }

    pub(super) async fn forget(&self, repository: &str) {
        if self.has_any() {
            self.by_repository.invalidate(&repository.to_owned()).await;
        }
    }
}

impl Endpoint {
    /// Remembers whether the registry challenges a request for a manifest, until it names another
    /// token service. Harbor and Gitea refuse a token with a Basic challenge, although their token
    /// service stays the same.
    pub(super) async fn record_challenge(
        &self,
        repository: &str,
        had_credentials: bool,
        status: StatusCode,
        headers: &HeaderMap,
    ) {
        if !had_credentials {
            self.challenges.record(repository, status, headers).await;
        } else if let Ok(Some(named @ Challenge::Bearer(_))) =
            Challenge::of(&self.transport.origin, headers)
            && let Some(known @ Challenge::Bearer(_)) = self.known_challenge(repository).await
            && !known.has_service_of(&named)
        {
            self.challenges.forget(repository).await;
        }
    }

    pub(super) async fn known_challenge(&self, repository: &str) -> Option<Challenge> {
        let headers = self.challenges.get(repository).await?;
        Challenge::of(&self.transport.origin, &headers).ok()?
    }

    /// Checks that a client may see this `WWW-Authenticate` header.
    pub(super) fn vet(&self, value: &HeaderValue) -> Result<(), UpstreamFault> {
        let guard = self.transport.pool.guard();
        Challenge::vet(&self.transport.origin, value, |url| guard.check(url))
    }
}

impl Upstream {
    /// Whether the registry has challenged this node for any repository, and has no cache that is
    /// asked before it.
    pub fn usually_challenges(&self) -> bool {
        let known = &self.inner.registry.challenges;
        known.has_any() && self.inner.mirrors.is_empty()
    }

    /// Whether the registry has challenged this node for the repository.
    pub fn challenges<'a>(&'a self, repository: &'a RepositoryName) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let endpoint = &self.inner.registry;
            let repository = endpoint.transport.origin.repository(repository);

            // A token may outlive the challenge that it answered.
            endpoint.challenges.get(&repository).await.is_some()
                || endpoint
                    .tokens
                    .usable(&repository, Access::Anonymous)
                    .await
                    .is_some()
        })
    }

    /// Notes that another node has needed a token for the repository. Its challenge is learnt when
    /// this node needs one too.
    pub async fn expect_token_challenge(&self, repository: &RepositoryName) {
        let endpoint = &self.inner.registry;
        let (known, repository) = (
            &endpoint.challenges,
            endpoint.transport.origin.repository(repository),
        );
        if known.get(&repository).await.is_none() {
            let headers =
                HeaderMap::from_iter([(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))]);
            known
                .record(&repository, StatusCode::UNAUTHORIZED, &headers)
                .await;
        }
    }

    /// The registry's last 401 for the repository, with those of its challenges that a client may
    /// follow. The flag says whether it has demanded a token.
    pub async fn last_challenge(
        &self,
        repository: &RepositoryName,
    ) -> Option<(UpstreamRefusal, bool)> {
        let endpoint = &self.inner.registry;
        let repository = endpoint.transport.origin.repository(repository);
        let headers = endpoint.challenges.get(&repository).await?;
        let vetted = headers.values().filter(|value| endpoint.vet(value).is_ok());
        let refusal = UpstreamRefusal {
            challenges: vetted.cloned().collect(),
            ..UpstreamRefusal::of_status(StatusCode::UNAUTHORIZED)
        };
        Some((refusal, headers.values().any(Challenge::is_bearer)))
    }

    /// Whether a client must go itself to the token service that these headers of a 401 name,
    /// because this node cannot connect to it. For a service on another host that costs one
    /// anonymous token.
    pub async fn leaves_token_to_client(
        &self,
        repository: &RepositoryName,
        headers: &HeaderMap,
    ) -> bool {
        let endpoint = &self.inner.registry;
        let transport = &endpoint.transport;
        let Ok(Some(Challenge::Bearer(service))) = Challenge::of(&transport.origin, headers) else {
            return false;
        };
        let contact = transport
            .failures
            .hosts
            .of(&service.url, UpstreamRequestKind::Token);
        if !contact.is_in_doubt() {
            return false;
        }
        let (is_own, challenge) = (service.is_own, Challenge::Bearer(service));
        let name = transport.origin.repository(repository);
        let renewed = endpoint.tokens.renew(transport, &name, &challenge).await;
        // A client is not sent to a foreign address that this node must not contact.
        contact.is_in_doubt() && renewed.is_err_and(|fault| is_own || fault.unconnected().is_some())
    }

    /// Fails if the repository's token service has an outage for anonymous clients. The caller
    /// limits the wait. The new token serves the next look-up.
    pub async fn check_token_service(
        &self,
        repository: &RepositoryName,
    ) -> Result<(), UpstreamError> {
        let checked = match self.renew_anonymous_token(repository).await {
            Err(UpstreamFault::Token(fault)) if fault.is_missing() => {
                self.inner.registry.check_route().await
            }
            checked => checked,
        };
        match checked {
            Err(fault) if fault.is_unreachable() || fault.is_limit() => {
                Err(self.inner.to_error(fault))
            }
            _ => Ok(()),
        }
    }

    async fn renew_anonymous_token(
        &self,
        repository: &RepositoryName,
    ) -> Result<(), UpstreamFault> {
        let Endpoint {
            transport, tokens, ..
        } = &*self.inner.registry;
        if let Some(challenge) = self.challenge_for(Some(repository)).await? {
            let name = transport.origin.repository(repository);
            tokens.renew(transport, &name, &challenge).await?;
        }
        Ok(())
    }
}
