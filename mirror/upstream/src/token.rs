//! Fetches and caches the `Authorization` headers that answer a registry's challenges. Concurrent fetches of one token
//! are coalesced.
//!
//! If the operator's credentials are wrong or expired, that is logged once, and public images are read without them
//! until they change.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_limits::upstream::MAX_REPLY;
use darner_service::telemetry::with_causes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Method};
use reqwest::Request;
use serde::Deserialize;
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use url::Url;

use super::Access;
use super::body::UpstreamBody;
use super::challenge::{Challenge, TokenService};
use super::credentials::{Keyring, RegistryCredential};
use super::error::UpstreamFault;
use super::metrics::UpstreamRequestKind;
use super::requester::RegistryRequester;
use super::sign_in::SignedIn;
use super::transport::{RedirectTargetToken, RegistryTransport};

/// Repositories of one registry whose tokens are kept.
const MAX_TOKENS: u64 = 10_000;
/// The token specification's own default and minimum.
const DEFAULT_LIFE: Duration = Duration::from_secs(60);
/// Caps a token's lifetime, because access can be revoked.
const MAX_LIFE: Duration = Duration::from_secs(3600);
/// A token is dropped up to this long before it expires, so that it does not expire in transit.
const MAX_MARGIN: Duration = Duration::from_secs(30);
/// A token this young has not expired. The time is short because a token states the access at its issue.
const NEW_FOR: Duration = Duration::from_secs(2);
/// A user name and password stay good until refused.
pub(super) const BASIC_LIFE: Duration = MAX_LIFE;
/// Rejected credentials are retried after this time, or when they change.
const REJECTED_RETRY_AFTER: Duration = Duration::from_secs(10 * 60);

/// What a token is good for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct TokenCacheKey {
    pub(super) repository: String,
    pub(super) access: Access,
}

/// An `Authorization` header that answered a challenge, with its lifetime.
#[derive(Debug, Clone)]
struct CachedAuthHeader {
    header: HeaderValue,
    life: Duration,
    /// Hash of the credentials that it was issued for; see [`Tokens::fingerprint`].
    login: u64,
}

/// The token cache of one registry.
#[derive(Debug)]
pub(super) struct Tokens {
    keyring: Keyring,
    cache: LazyCache<TokenCacheKey, CachedAuthHeader>,
    /// Coalesces [`Tokens::renew`]; it keeps nothing.
    renewals: LazyCache<TokenCacheKey, CachedAuthHeader>,
    /// New anonymous tokens that the registry has not accepted yet. Their refusal is final, where that of another token may
    /// mean that it has expired.
    unaccepted: LazyCache<TokenCacheKey, HeaderValue>,
    /// Anonymous tokens for redirect targets, by repository.
    guests: LazyCache<String, RedirectTargetToken>,
    /// Hashes of rejected credentials, by repository.
    refused: LazyCache<String, u64>,
    fingerprint_hasher: RandomState,
    stop: CancellationToken,
}

impl Tokens {
    pub(super) fn new(keyring: Keyring, stop: CancellationToken) -> Self {
        Self {
            keyring,
            cache: LazyCache::expiring_by(MAX_TOKENS, |grant: &CachedAuthHeader| grant.life),
            renewals: LazyCache::expiring(MAX_TOKENS, Duration::ZERO),
            unaccepted: LazyCache::expiring(MAX_TOKENS, NEW_FOR),
            guests: LazyCache::expiring(MAX_TOKENS, DEFAULT_LIFE),
            refused: LazyCache::expiring(MAX_TOKENS, REJECTED_RETRY_AFTER),
            fingerprint_hasher: RandomState::new(),
            stop,
        }
    }

    /// Whether the operator has set any.
    pub(super) fn has_credentials(&self) -> bool {
        !self.keyring.is_empty()
    }

    /// The cache key for `repository`. Without credentials every access is anonymous.
    pub(super) fn key(&self, repository: &str, access: Access) -> TokenCacheKey {
        let access = if self.keyring.is_empty() {
            Access::Anonymous
        } else {
            access
        };
        TokenCacheKey {
            repository: repository.to_owned(),
            access,
        }
    }

    /// The cached header and its access. Falls back to the anonymous token if the credentials were rejected.
    pub(super) async fn cached(&self, key: &TokenCacheKey) -> Option<(HeaderValue, Access)> {
        if let Some(grant) = self.cache.get(key).await {
            return Some((grant.header, key.access));
        }
        if key.access == Access::Anonymous || !self.refused.contains_key(&key.repository) {
            return None;
        }
        let anonymous_key = key.of(Access::Anonymous);
        let grant = self.cache.get(&anonymous_key).await?;
        Some((grant.header, Access::Anonymous))
    }

    pub(super) async fn unaccepted(&self, key: &TokenCacheKey) -> Option<HeaderValue> {
        self.unaccepted.get(key).await
    }

    pub(super) async fn record_accepted(&self, key: &TokenCacheKey) {
        self.unaccepted.invalidate(key).await;
    }

    /// The cached header, unless the operator's credentials have changed since it was issued.
    pub(super) async fn current(
        &self,
        transport: &RegistryTransport,
        key: &TokenCacheKey,
    ) -> Result<Option<HeaderValue>, UpstreamFault> {
        let Some(grant) = self.cache.get(key).await else {
            return Ok(None);
        };
        let login = self.keyring.login(transport, &key.repository).await?;
        if self.fingerprint(login.as_ref()) == grant.login {
            return Ok(Some(grant.header));
        }
        self.cache.invalidate(key).await;
        Ok(None)
    }

    /// Evicts a header that the registry has rejected.
    pub(super) async fn forget(&self, key: &TokenCacheKey, credential: &HeaderValue) {
        for access in [Access::Anonymous, Access::Configured] {
            let key = key.of(access);
            let grant = self.cache.get(&key).await;
            if grant.is_some_and(|grant| grant.header == credential) {
                self.cache.invalidate(&key).await;
            }
        }
    }

    /// Evicts the operator's header if it is `credential`, which the registry has rejected in a forwarded request for `url`.
    pub(super) async fn forget_forwarded(
        &self,
        transport: &RegistryTransport,
        url: &Url,
        credential: &HeaderValue,
    ) {
        let Some(repository) = repository_at(url).filter(|_| self.has_credentials()) else {
            return;
        };
        let key = self.key(repository, Access::Configured);
        let grant = self.cache.get(&key).await;
        if grant.is_some_and(|grant| grant.header == credential) {
            self.cache.invalidate(&key).await;
            tracing::warn!(registry = %transport.registry(), repository, "a registry refused a request with its configured credentials; check that the account may read the repository");
        }
    }

    /// Records that the registry has rejected the operator's credentials.
    pub(super) async fn refuse(
        &self,
        transport: &RegistryTransport,
        key: &TokenCacheKey,
        fault: &UpstreamFault,
    ) {
        if let Some(grant) = self.cache.remove(key).await {
            self.note_refused(transport, key, grant.login, fault).await;
        }
    }

    async fn note_refused(
        &self,
        transport: &RegistryTransport,
        key: &TokenCacheKey,
        login: u64,
        fault: &UpstreamFault,
    ) {
        let before = self.refused.get(&key.repository).await;
        self.refused.insert(key.repository.clone(), login).await;
        if before != Some(login) {
            tracing::warn!(registry = %transport.registry(), repository = key.repository, error = %with_causes(fault), "a registry rejected its configured credentials; reading public content anonymously");
        }
    }

    /// Hashes a login, to detect changes without keeping the secret.
    fn fingerprint(&self, login: Option<&RegistryCredential>) -> u64 {
        let text = match login {
            Some(RegistryCredential::Password { username, password }) => {
                (username.as_str(), password.reveal())
            }
            Some(RegistryCredential::Identity(token) | RegistryCredential::Bearer(token)) => {
                ("", token.reveal())
            }
            None => ("", ""),
        };
        self.fingerprint_hasher.hash_one(text)
    }

    /// Answers a challenge; `None` if it needs credentials that are not configured.
    pub(super) async fn answer_challenge(
        &self,
        transport: &RegistryTransport,
        key: &TokenCacheKey,
        challenge: &Challenge,
    ) -> Result<Option<HeaderValue>, UpstreamFault> {
        let grant = self.grant(transport, key, challenge);
        let granted = self.cache.try_get_with(key.clone(), grant).await;
        match granted {
            Ok(grant) => Ok(Some(grant.header)),
            Err(fault) if matches!(*fault, UpstreamFault::NoCredentials) => Ok(None),
            Err(fault) => Err(UpstreamFault::Token(fault)),
        }
    }

    /// Fetches a token although one is cached, which stays in use if that fails. Concurrent callers share the request.
    pub(super) async fn renew(
        &self,
        transport: &RegistryTransport,
        key: &TokenCacheKey,
        challenge: &Challenge,
    ) -> Result<(), UpstreamFault> {
        let was_accepted = self.cache.contains_key(key) && !self.unaccepted.contains_key(key);
        let grant = self.grant(transport, key, challenge);
        let renewed = self.renewals.try_get_with(key.clone(), grant).await;
        let grant = renewed.map_err(UpstreamFault::Token)?;
        self.cache.insert(key.clone(), grant).await;
        if was_accepted {
            self.record_accepted(key).await;
        }
        Ok(())
    }

    async fn grant(
        &self,
        transport: &RegistryTransport,
        key: &TokenCacheKey,
        challenge: &Challenge,
    ) -> Result<CachedAuthHeader, UpstreamFault> {
        let login = match key.access {
            Access::Configured => self.keyring.login(transport, &key.repository).await?,
            Access::Anonymous => None,
        };
        let fingerprint = self.fingerprint(login.as_ref());
        if login.is_some() && self.refused.get(&key.repository).await == Some(fingerprint) {
            return Err(UpstreamFault::Refused);
        }
        let is_own = login.is_some();
        let (header, life) = match (challenge, login) {
            (_, Some(RegistryCredential::Bearer(token))) => (bearer(token.reveal())?, MAX_LIFE),
            (Challenge::Basic, Some(RegistryCredential::Password { username, password })) => {
                (transport.basic(&username, &password)?, BASIC_LIFE)
            }
            (Challenge::Basic, _) => return Err(UpstreamFault::NoCredentials),
            (Challenge::Bearer(service), login) => {
                let fetched = self
                    .fetch(
                        transport,
                        Some(&*key.repository),
                        Some(key.access),
                        service,
                        login,
                    )
                    .await;
                if let Err(fault) = &fetched
                    && is_own
                    && fault.is_refusal()
                {
                    self.note_refused(transport, key, fingerprint, fault).await;
                }
                fetched?
            }
        };
        if key.access == Access::Anonymous {
            self.unaccepted.insert(key.clone(), header.clone()).await;
        }
        Ok(CachedAuthHeader {
            header,
            life,
            login: fingerprint,
        })
    }

    /// The cached token for the host that the registry last redirected this repository to.
    pub(super) async fn guest(&self, key: &TokenCacheKey) -> Option<RedirectTargetToken> {
        self.guests.get(&key.repository).await
    }

    /// Fetches and caches an anonymous token for a host that the registry redirected to.
    pub(super) async fn fetch_guest_token(
        &self,
        transport: &RegistryTransport,
        key: &TokenCacheKey,
        url: &Url,
        service: TokenService,
    ) -> Result<RedirectTargetToken, UpstreamFault> {
        let (there, access) = (repository_at(url), Some(Access::Anonymous));
        let fetched = self.fetch(transport, there, access, &service, None).await;
        let (header, _) = fetched.map_err(|fault| UpstreamFault::Token(Arc::new(fault)))?;
        let guest = RedirectTargetToken {
            at: url.origin(),
            header,
        };
        let repository = key.repository.clone();
        self.guests.insert(repository, guest.clone()).await;
        Ok(guest)
    }

    /// Fetches a token, for a repository if one is given. `account` selects the rate limit that applies.
    async fn fetch(
        &self,
        transport: &RegistryTransport,
        repository: Option<&str>,
        account: Option<Access>,
        service: &TokenService,
        login: Option<RegistryCredential>,
    ) -> Result<(HeaderValue, Duration), UpstreamFault> {
        // A client's login goes where the client itself would send it.
        if login.is_some() && account.is_some() && !self.keyring.is_of_user && !service.is_own {
            return Err(UpstreamFault::Realm(
                service.url.origin().ascii_serialization(),
            ));
        }
        let pull = || Some(format!("repository:{}:pull", repository?));
        let scope = service.scope.clone().or_else(pull);
        let mut parameters: Vec<_> = scope.map(|scope| ("scope", scope)).into_iter().collect();
        if let Some(name) = &service.service {
            parameters.push(("service", name.clone()));
        }
        let request = match &login {
            Some(RegistryCredential::Identity(token)) => post(
                &service.url,
                &parameters,
                "refresh_token",
                &[("refresh_token", token.reveal())],
            ),
            Some(RegistryCredential::Password { username, password }) => {
                let mut request = query(&service.url, &parameters);
                let header = transport.basic(username, password)?;
                request.headers_mut().insert(AUTHORIZATION, header);
                request
            }
            Some(RegistryCredential::Bearer(_)) | None => query(&service.url, &parameters),
        };
        let labels = (UpstreamRequestKind::Token, account);
        let mut response = transport.exchange(request, labels).await?;
        // containerd posts its passwords, so a service for it need not know `GET`.
        if let Some(RegistryCredential::Password { username, password }) = &login
            && matches!(response.status().as_u16(), 404 | 405)
        {
            let fields = [
                ("username", username.as_str()),
                ("password", password.reveal()),
            ];
            let request = post(&service.url, &parameters, "password", &fields);
            response = Box::pin(transport.exchange(request, labels)).await?;
        }
        if !response.status().is_success() {
            return Err(UpstreamFault::Status(response.status()));
        }
        let received = transport.counts.bytes(UpstreamRequestKind::Token);
        let body = UpstreamBody::new(response, received, self.stop.clone(), None);
        read(&body.document(MAX_REPLY).await?)
    }
}

impl TokenCacheKey {
    pub(super) fn of(&self, access: Access) -> Self {
        Self {
            repository: self.repository.clone(),
            access,
        }
    }
}

/// Which repository a URL is about.
pub(super) fn repository_at(url: &Url) -> Option<&str> {
    let (_, path) = url.path().split_once("/v2/")?;
    let parts = ["/manifests/", "/blobs/", "/tags/", "/referrers/"];
    parts
        .iter()
        .find_map(|part| Some(path.rsplit_once(part)?.0))
}

impl RegistryRequester {
    /// Fetches a token for a client's login, or an anonymous one.
    pub(super) async fn token(
        &self,
        repository: Option<&str>,
        service: &TokenService,
        login: Option<RegistryCredential>,
    ) -> Result<SignedIn, UpstreamFault> {
        let account = login.is_none().then_some(Access::Anonymous);
        let fetched = self
            .tokens
            .fetch(&self.transport, repository, account, service, login);
        let (header, life) = fetched.await?;
        Ok(SignedIn { header, life })
    }
}

/// A token request by the distribution token specification.
fn query(service_url: &Url, parameters: &[(&str, String)]) -> Request {
    let mut url = service_url.clone();
    url.query_pairs_mut().extend_pairs(parameters);
    Request::new(Method::GET, url)
}

/// An OAuth 2 token request.
fn post(
    service_url: &Url,
    parameters: &[(&str, String)],
    grant_type: &str,
    login: &[(&str, &str)],
) -> Request {
    let form = url::form_urlencoded::Serializer::new(String::new())
        .append_pair("grant_type", grant_type)
        .append_pair("client_id", "darner")
        .extend_pairs(login)
        .extend_pairs(parameters)
        .finish();
    let mut request = Request::new(Method::POST, service_url.clone());
    let kind = HeaderValue::from_static("application/x-www-form-urlencoded");
    request.headers_mut().insert(CONTENT_TYPE, kind);
    *request.body_mut() = Some(form.into());
    request
}

fn bearer(token: &str) -> Result<HeaderValue, UpstreamFault> {
    let header = HeaderValue::try_from(format!("Bearer {token}"));
    let mut header = header.map_err(|_| UpstreamFault::NoToken("its token fits into no header"))?;
    header.set_sensitive(true);
    Ok(header)
}

/// The token service's response. It has no `Debug`, so that the token cannot be logged.
#[derive(Deserialize)]
struct TokenServiceReply {
    token: Option<String>,
    access_token: Option<String>,
    expires_in: Option<Value>,
}

/// The token in a token service's answer, and for how long it is used.
fn read(json: &[u8]) -> Result<(HeaderValue, Duration), UpstreamFault> {
    // Drop the parser's error: it may quote the token.
    let reply: TokenServiceReply = serde_json::from_slice(json)
        .map_err(|_| UpstreamFault::NoToken("not the JSON of the token specification"))?;
    let token = reply.token.filter(|token| !token.is_empty());
    let token = token
        .or(reply.access_token)
        .ok_or(UpstreamFault::NoToken("it has no token in it"))?;
    let seconds = reply.expires_in.as_ref().and_then(seconds);
    // Like other clients, use the minimum if the lifetime is invalid or too short.
    let life = seconds
        .unwrap_or(DEFAULT_LIFE)
        .clamp(DEFAULT_LIFE, MAX_LIFE);
    Ok((bearer(&token)?, life - MAX_MARGIN.min(life / 4)))
}

/// Parses seconds from an integer, a float or a string: token services send all three.
fn seconds(written: &Value) -> Option<Duration> {
    let number = written.as_f64().or_else(|| written.as_str()?.parse().ok());
    Duration::try_from_secs_f64(number?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutated_tokens_are_not_quoted_in_errors() {
        let good = [
            &br#"{"token":"canary","expires_in":300,"issued_at":"2026-01-01T00:00:00Z"}"#[..],
            br#"{"access_token":"canary","refresh_token":"canary"}"#,
        ];
        darner_mutate::each("token-responses", &good, |bytes| match read(bytes) {
            Ok((header, life)) => assert!(life <= MAX_LIFE && header.is_sensitive()),
            Err(fault) => assert!(!format!("{fault} {fault:?}").contains("canary")),
        });
    }

    #[test]
    fn the_life_of_a_token_is_read_as_clients_read_it() {
        for (written, seconds) in [
            ("300", 270),
            ("\"300\"", 270),
            ("300.5", 270),
            ("7200", 3570),
            ("1e99", 45),
            ("0", 45),
            ("-1", 45),
            ("null", 45),
            ("\"soon\"", 45),
            ("[]", 45),
        ] {
            let reply = format!(r#"{{"token":"t","expires_in":{written}}}"#);
            let (_, life) = read(reply.as_bytes()).unwrap();
            assert_eq!(life.as_secs(), seconds, "{written}");
        }
    }

    #[test]
    fn a_url_says_which_repository_it_is_about() {
        for (url, repository) in [
            ("https://r.example/v2/a/b/manifests/v1", Some("a/b")),
            ("https://r.example/x/v2/a/blobs/sha256:0", Some("a")),
            ("https://r.example/v2/", None),
            ("https://r.example/bucket/x", None),
        ] {
            let url = url.parse().unwrap();
            assert_eq!(repository_at(&url), repository, "{url}");
        }
    }
}
