//! Accepts credentials that clients store for the mirror's own address, if the operator enables
//! that with `[registry] logins`.
//!
//! Podman, CRI-O, Skopeo and Buildah put the registry's name into the path, look up credentials by
//! the mirror's host, and send none before `/v2/` demands them. So `/v2/` demands a token of this
//! process, and `/token` issues one to any client. If the client sends an account and requests
//! access to one of the configured registries, the encrypted token contains that account. The
//! account is used only for that registry.

use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hmac;
use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use darner_proto::id::parse_address;
use darner_proto::name::{RegistryName, Repository};
use darner_service::identity::PeerCaller;
use darner_service::telemetry::with_causes;
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::refusal::{OciErrorCode, RegistryRefusal, json_response};
use super::request;
use crate::cache::LazyCache;
use crate::content::access::{RandomKeyError, is_basic};
use crate::sources::upstream::{RegistryAccount, UpstreamErrorKind, Upstreams};

const PATH: &str = "/token";
const SERVICE: &str = "darner";
/// Distinguishes this process's tokens from those of registries.
const TOKEN_PREFIX: &str = "darner-";
/// The same as the lifetime of a grant.
const TOKEN_LIFE: Duration = Duration::from_secs(300);
/// Credentials that a registry accepted are used again after a short time. They are kept for longer
/// in case the token service is unreachable, like grants.
const GRANT_CACHE_TTL: Duration = Duration::from_secs(3600);

/// `Debug` shows neither keys nor credentials.
pub(super) struct Logins {
    registries: Vec<RegistryName>,
    default: RegistryName,
    upstreams: Upstreams,
    seal: RandomizedNonceKey,
    key: hmac::Key,
    started_at: Instant,
    opened: LazyCache<[u8; 32], RegistryGrant>,
}

/// The credentials with which a repository was read.
#[derive(Clone)]
struct RegistryGrant {
    header: Option<HeaderValue>,
    until: Instant,
}

#[derive(Debug, PartialEq, Eq)]
enum TokenHolder {
    Anonymous,
    /// The `Authorization` header that the client sent for this registry.
    Account(RegistryName, HeaderValue),
}

impl std::fmt::Debug for Logins {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Logins").field(&self.registries).finish()
    }
}

impl Logins {
    /// `None` without configured registries. `default` applies to requests that name no registry.
    pub(super) fn new(
        registries: &[RegistryName],
        default: &RegistryName,
        upstreams: &Upstreams,
    ) -> Result<Option<Self>, RandomKeyError> {
        if registries.is_empty() {
            return Ok(None);
        }
        let (mut seal, mut key) = ([0; 32], [0; 32]);
        let random = SystemRandom::new();
        let filled = random.fill(&mut seal).and_then(|()| random.fill(&mut key));
        let seal = filled.and_then(|()| RandomizedNonceKey::new(&AES_256_GCM, &seal));
        Ok(Some(Self {
            registries: registries.to_vec(),
            default: default.clone(),
            upstreams: upstreams.clone(),
            seal: seal.map_err(|Unspecified| RandomKeyError)?,
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
            started_at: Instant::now(),
            opened: LazyCache::expiring(10_000, GRANT_CACHE_TTL),
        }))
    }

    /// Answers requests for a token, and requests that need one and have none. For other requests
    /// it returns `None`, after replacing the token by the account that it contains.
    pub(super) async fn intercept(
        &self,
        parts: &mut Parts,
        deadline: Instant,
    ) -> Option<Response<Body>> {
        if parts.uri.path() == PATH {
            return Some(self.issue_token(parts, deadline).await);
        }
        let authorization = parts.headers.get(header::AUTHORIZATION);
        let token = authorization.and_then(own_token);
        let holder = token.map(|token| self.open(token, self.started_at.elapsed()));
        let is_ping = request::is_ping(parts.uri.path());
        match holder {
            // A registry's own token, or a password that a registry demanded.
            None if authorization.is_some() || !is_ping => {}
            None | Some(None) => return Some(challenge(parts)),
            Some(Some(TokenHolder::Anonymous)) => {
                parts.headers.remove(header::AUTHORIZATION);
            }
            Some(Some(TokenHolder::Account(registry, account))) => {
                parts.headers.insert(header::AUTHORIZATION, account);
                parts.extensions.insert(AccountRegistry(registry));
            }
        }
        None
    }

    /// Replaces an account that was stored for the mirror by the credentials that the registry
    /// issues for it, or by none.
    pub(super) async fn exchange(
        &self,
        repository: &Repository,
        headers: &mut HeaderMap,
        deadline: Instant,
    ) {
        let Some(authorization) = headers.get(header::AUTHORIZATION) else {
            return;
        };
        if !is_basic(authorization) || !self.registries.contains(&repository.registry) {
            return;
        }
        let opened = timeout_at(deadline, self.authorization_for(repository, authorization)).await;
        match opened.ok().flatten() {
            Some(mut header) => {
                header.set_sensitive(true);
                headers.insert(header::AUTHORIZATION, header);
            }
            None => {
                headers.remove(header::AUTHORIZATION);
            }
        }
    }

    async fn authorization_for(
        &self,
        repository: &Repository,
        authorization: &HeaderValue,
    ) -> Option<HeaderValue> {
        let key = self.key_of(repository, authorization);
        let known = self.opened.get(&key).await;
        if let Some(known) = known.as_ref().filter(|known| known.until > Instant::now()) {
            return known.header.clone();
        }
        let account = RegistryAccount::of_basic(authorization)?;
        let upstream = self.upstreams.get(&repository.registry)?;
        match upstream.sign_in(Some(&repository.name), &account).await {
            Ok(signed_in) => {
                let opened = RegistryGrant {
                    until: Instant::now() + signed_in.as_ref().map_or(TOKEN_LIFE, |had| had.life),
                    header: signed_in.map(|had| had.header),
                };
                self.opened.insert(key, opened.clone()).await;
                opened.header
            }
            Err(error) => {
                tracing::debug!(source = %repository, error = %with_causes(&error), "a registry does not accept the account that a client stored for this mirror");
                match error.kind() {
                    // The client may still have a grant from an earlier success.
                    UpstreamErrorKind::Unavailable => known?.header,
                    _ => {
                        self.opened.invalidate(&key).await;
                        None
                    }
                }
            }
        }
    }

    fn key_of(&self, repository: &Repository, authorization: &HeaderValue) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.key);
        for part in [repository.registry.as_str(), repository.name.as_str()] {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part.as_bytes());
        }
        context.update(authorization.as_bytes());
        let mut key = [0; 32];
        key.copy_from_slice(context.sign().as_ref());
        key
    }

    async fn issue_token(&self, parts: &Parts, deadline: Instant) -> Response<Body> {
        if parts.method != Method::GET {
            let message = "tokens are issued for GET only";
            let status = StatusCode::METHOD_NOT_ALLOWED;
            return RegistryRefusal::new(status, OciErrorCode::Unsupported, message)
                .into_response();
        }
        let authorization = parts.headers.get(header::AUTHORIZATION);
        let account = authorization
            .filter(|authorization| RegistryAccount::of_basic(authorization).is_some());
        let token_scope = self.token_scope(parts.uri.query().unwrap_or_default());
        let holder = match (account, token_scope) {
            (Some(account), TokenScope::Registry(registry)) => {
                TokenHolder::Account(registry, account.clone())
            }
            (Some(account), TokenScope::Nothing) => match self.checked(account, deadline).await {
                Ok(holder) => holder,
                Err(refusal) => return refusal.into_response(),
            },
            (None, _) | (_, TokenScope::OtherRegistry) => TokenHolder::Anonymous,
        };
        match self.seal(&holder, self.started_at.elapsed()) {
            Some(token) => {
                let seconds = TOKEN_LIFE.as_secs();
                let body = json!({"token": token, "access_token": token, "expires_in": seconds});
                let mut response = json_response(StatusCode::OK, body.to_string().into());
                let no_store = HeaderValue::from_static("no-store");
                response
                    .headers_mut()
                    .insert(header::CACHE_CONTROL, no_store);
                response
            }
            None => {
                RegistryRefusal::unavailable(OciErrorCode::Unauthorized, "no token can be issued")
                    .into_response()
            }
        }
    }

    /// Checks an account that was sent without a repository, as at a login. That is possible only
    /// if a single registry is configured.
    async fn checked(
        &self,
        account: &HeaderValue,
        deadline: Instant,
    ) -> Result<TokenHolder, RegistryRefusal> {
        let ([registry], Some(read)) = (&*self.registries, RegistryAccount::of_basic(account))
        else {
            return Ok(TokenHolder::Anonymous);
        };
        let Some(upstream) = self.upstreams.get(registry) else {
            return Ok(TokenHolder::Anonymous);
        };
        match timeout_at(deadline, upstream.sign_in(None, &read)).await {
            Ok(Ok(_)) => Ok(TokenHolder::Account(registry.clone(), account.clone())),
            Ok(Err(error)) if error.is_about_credentials() => {
                let message = format!("{registry} does not accept this user name and password");
                let status = StatusCode::UNAUTHORIZED;
                Err(RegistryRefusal::new(
                    status,
                    OciErrorCode::Unauthorized,
                    message,
                ))
            }
            _ => {
                let message = format!("{registry} cannot check this user name now");
                Err(RegistryRefusal::unavailable(
                    OciErrorCode::Unauthorized,
                    message,
                ))
            }
        }
    }

    fn token_scope(&self, query: &str) -> TokenScope {
        let scopes = url::form_urlencoded::parse(query.as_bytes())
            .filter(|(name, _)| name == "scope")
            .map(|(_, scope)| scope.into_owned());
        let mut token_scope = TokenScope::Nothing;
        for scope in scopes.filter(|scope| !scope.is_empty()) {
            let repository = scope.strip_prefix("repository:");
            let first = repository.and_then(|name| name.split_once('/'));
            let named = first.and_then(|(first, _)| request::of_path(first));
            let named = named.filter(|name| self.upstreams.is_named(name));
            let registry = named.unwrap_or_else(|| self.default.clone());
            if repository.is_some() && self.registries.contains(&registry) {
                return TokenScope::Registry(registry);
            } else {
                token_scope = TokenScope::OtherRegistry
            }
        }
        token_scope
    }

    fn seal(&self, holder: &TokenHolder, now: Duration) -> Option<String> {
        let ends = now + TOKEN_LIFE;
        let mut text = ends.as_secs().to_be_bytes().to_vec();
        if let TokenHolder::Account(registry, account) = holder {
            text.extend_from_slice(registry.as_str().as_bytes());
            text.push(b' ');
            text.extend_from_slice(account.as_bytes());
        }
        let nonce = self
            .seal
            .seal_in_place_append_tag(Aad::empty(), &mut text)
            .ok()?;
        let sealed = [nonce.as_ref().as_slice(), &text].concat();
        Some(format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(sealed)))
    }

    /// `None` if the token is expired or of another process.
    fn open(&self, token: &str, now: Duration) -> Option<TokenHolder> {
        let mut sealed = URL_SAFE_NO_PAD.decode(token).ok()?;
        let (nonce, text) = sealed.split_at_mut_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let text = self.seal.open_in_place(nonce, Aad::empty(), text).ok()?;
        let (ends, rest) = text.split_first_chunk()?;
        if u64::from_be_bytes(*ends) <= now.as_secs() {
            return None;
        }
        if rest.is_empty() {
            return Some(TokenHolder::Anonymous);
        }
        let (registry, account) = std::str::from_utf8(rest).ok()?.split_once(' ')?;
        let mut account = HeaderValue::try_from(account).ok()?;
        account.set_sensitive(true);
        Some(TokenHolder::Account(registry.parse().ok()?, account))
    }
}

/// A request extension: the registry for which the request's account was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
struct AccountRegistry(RegistryName);

/// Removes an account that was sent for another registry.
pub(super) fn drop_foreign_account(parts: &mut Parts, registry: &RegistryName) {
    let of = parts.extensions.get::<AccountRegistry>();
    if of.is_some_and(|AccountRegistry(of)| of != registry) {
        parts.headers.remove(header::AUTHORIZATION);
    }
}

/// The access that a token is requested for.
enum TokenScope {
    /// To a repository of a configured registry.
    Registry(RegistryName),
    /// To a repository of any other registry.
    OtherRegistry,
    Nothing,
}

/// This process's token in a header, without its prefix.
fn own_token(authorization: &HeaderValue) -> Option<&str> {
    let token = authorization.to_str().ok()?.strip_prefix("Bearer ")?;
    token.strip_prefix(TOKEN_PREFIX)
}

/// Demands a token from the host name by which the client reached this mirror.
fn challenge(parts: &Parts) -> Response<Body> {
    let message = "this mirror demands a token, which it issues to every client";
    let mut response = RegistryRefusal::new(
        StatusCode::UNAUTHORIZED,
        OciErrorCode::Unauthorized,
        message,
    )
    .into_response();
    let host = parts
        .headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    // The port may be missing.
    let fits = |host: &str| {
        [host, &format!("{host}:1")]
            .iter()
            .any(|text| is_address(text))
    };
    let host = host.filter(|host| fits(host));
    // The client used TLS without a certificate.
    let secured = matches!(
        parts.extensions.get::<PeerCaller>(),
        Some(PeerCaller::Anonymous)
    );
    let scheme = if secured { "https" } else { "http" };
    let value =
        host.map(|host| format!("Bearer realm=\"{scheme}://{host}{PATH}\",service=\"{SERVICE}\""));
    if let Some(value) = value.and_then(|value| HeaderValue::try_from(value).ok()) {
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, value);
    }
    response
}

fn is_address(text: &str) -> bool {
    parse_address(text.to_owned()).is_ok()
}

#[cfg(test)]
mod tests;
