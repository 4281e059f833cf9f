//! The one cache of the `Authorization` headers with which this node answers a registry's
//! challenges.
//!
//! If the operator's credentials are wrong or expired, that is logged once, and public images are
//! read without them until they change.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_service::telemetry::with_causes;
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use url::Url;

use crate::challenge::{Challenge, TokenService};
use crate::credentials::{Keyring, RegistryCredential};
use crate::error::UpstreamFault;
use crate::sign_in::SignedIn;
use crate::token_request::MAX_LIFE;
use crate::transport::RegistryTransport;
use crate::{Access, token_request};

const MAX_TOKENS: u64 = 10_000;
/// As long as a grant lasts in an outage. Grants belong to a header, and an unreachable registry
/// issues no new one.
const KEPT_FOR: Duration = Duration::from_secs(60 * 60);
/// A token this young has not expired. The time is short because a token states the access at its
/// issue.
const NEW_FOR: Duration = Duration::from_secs(2);
/// How long a request waits for the token that another request fetches. That one may hang on a dead
/// connection.
const SHARED_FETCH_WAIT: Duration = Duration::from_secs(2);
/// Rejected credentials are retried after this time, or when they change. More attempts could lock
/// the account.
const REJECTED_RETRY_AFTER: Duration = Duration::from_secs(10 * 60);

#[derive(Debug)]
pub(super) struct Tokens {
    keyring: Keyring,
    by_repository: LazyCache<String, Arc<RepositoryTokens>>,
    fingerprint_hasher: RandomState,
}

#[derive(Default)]
struct RepositoryTokens {
    anonymous: TokenSlot,
    configured: TokenSlot,
    /// For the host that the registry has last redirected to. With its expiry.
    guest: Mutex<Option<((url::Origin, HeaderValue), Instant)>>,
    /// The fingerprint of the operator's credentials, and when the registry rejected them.
    rejected: Mutex<Option<(u64, Instant)>>,
}

#[derive(Default)]
struct TokenSlot {
    /// It may have expired.
    last: Mutex<Option<Arc<RegistryToken>>>,
    fetching: tokio::sync::Mutex<()>,
}

pub(super) struct RegistryToken {
    pub(super) header: HeaderValue,
    pub(super) access: Access,
    /// The fingerprint of the credentials that it was issued for.
    pub(super) login: u64,
    challenge: Challenge,
    issued_at: Instant,
    life: Duration,
    was_accepted: AtomicBool,
}

impl RegistryToken {
    pub(super) fn is_valid(&self) -> bool {
        self.issued_at.elapsed() < self.life
    }

    pub(super) fn record_accepted(&self) {
        self.was_accepted.store(true, Ordering::Relaxed);
    }

    /// Whether a refusal with this challenge is final, because the next anonymous token would be no
    /// different. A Basic challenge, with which Harbor and Gitea refuse a token, names no other
    /// token.
    pub(super) fn is_new_for(&self, challenge: Option<&Challenge>) -> bool {
        self.access == Access::Anonymous
            && !self.was_accepted.load(Ordering::Relaxed)
            && self.issued_at.elapsed() < NEW_FOR
            && challenge.is_none_or(|it| *it == Challenge::Basic || self.challenge.covers(it))
    }
}

impl RepositoryTokens {
    fn slot(&self, access: Access) -> &TokenSlot {
        match access {
            Access::Anonymous => &self.anonymous,
            Access::Configured => &self.configured,
        }
    }

    fn rejected_login(&self) -> Option<u64> {
        let (login, at) = (*self.rejected.lock())?;
        (at.elapsed() < REJECTED_RETRY_AFTER).then_some(login)
    }
}

impl Tokens {
    pub(super) fn new(keyring: Keyring) -> Self {
        Self {
            keyring,
            by_repository: LazyCache::recently_used(MAX_TOKENS, |_| 1, KEPT_FOR),
            fingerprint_hasher: RandomState::new(),
        }
    }

    /// Whether the operator has set any.
    pub(super) fn has_credentials(&self) -> bool {
        !self.keyring.is_empty()
    }

    pub(super) async fn operator_login(
        &self,
        transport: &RegistryTransport,
        repository: &str,
    ) -> Result<Option<RegistryCredential>, UpstreamFault> {
        Box::pin(self.keyring.login(transport, repository)).await
    }

    pub(super) async fn has_login(&self, transport: &RegistryTransport, repository: &str) -> bool {
        if !self.has_credentials() {
            return false;
        }
        // Reading the credentials may run a helper, which is too slow for every request.
        match self.last(repository, Access::Configured).await {
            Some(last) if last.is_valid() => last.login != self.fingerprint(None),
            _ => !matches!(self.operator_login(transport, repository).await, Ok(None)),
        }
    }

    /// The last token that the registry has not refused. It may have expired.
    pub(super) async fn last(
        &self,
        repository: &str,
        access: Access,
    ) -> Option<Arc<RegistryToken>> {
        self.known(repository)
            .await?
            .slot(access)
            .last
            .lock()
            .clone()
    }

    /// A valid token: the anonymous one if the operator's credentials were rejected.
    pub(super) async fn usable(
        &self,
        repository: &str,
        access: Access,
    ) -> Option<Arc<RegistryToken>> {
        let tokens = self.known(repository).await?;
        let valid = |access| {
            tokens
                .slot(access)
                .last
                .lock()
                .clone()
                .filter(|token| token.is_valid())
        };
        valid(access).or_else(|| {
            tokens
                .rejected_login()
                .and_then(|_| valid(Access::Anonymous))
        })
    }

    /// Evicts a header that the registry has refused. Returns whether it was cached.
    pub(super) async fn forget(
        &self,
        repository: &str,
        access: Access,
        header: &HeaderValue,
    ) -> bool {
        self.known(repository).await.is_some_and(|tokens| {
            tokens
                .slot(access)
                .last
                .lock()
                .take_if(|token| token.header == header)
                .is_some()
        })
    }

    /// Records that the registry has rejected the operator's credentials with this fingerprint.
    pub(super) async fn reject(
        &self,
        transport: &RegistryTransport,
        repository: &str,
        login: u64,
        fault: &UpstreamFault,
    ) {
        let tokens = self.entry(repository).await;
        if tokens.rejected_login() != Some(login) {
            tracing::warn!(registry = %transport.registry(), repository, error = %with_causes(fault), "a registry rejected its configured credentials; reading public content anonymously");
        }
        *tokens.rejected.lock() = Some((login, Instant::now()));
    }

    /// Answers a challenge with a token that is issued after this call has begun. Concurrent
    /// callers share it. If that fails, the cached token stays in use. `None` if the challenge
    /// needs credentials that are not configured.
    pub(super) async fn renew(
        &self,
        transport: &RegistryTransport,
        repository: &str,
        challenge: &Challenge,
    ) -> Result<Option<Arc<RegistryToken>>, UpstreamFault> {
        self.issued_since(
            transport,
            repository,
            Access::Anonymous,
            challenge,
            Some(Instant::now()),
        )
        .await
    }

    /// As [`Tokens::renew`], but any valid token for that challenge will do.
    pub(super) async fn answer(
        &self,
        transport: &RegistryTransport,
        repository: &str,
        access: Access,
        challenge: &Challenge,
    ) -> Result<Option<Arc<RegistryToken>>, UpstreamFault> {
        self.issued_since(transport, repository, access, challenge, None)
            .await
    }

    async fn issued_since(
        &self,
        transport: &RegistryTransport,
        repository: &str,
        access: Access,
        challenge: &Challenge,
        since: Option<Instant>,
    ) -> Result<Option<Arc<RegistryToken>>, UpstreamFault> {
        let tokens = self.entry(repository).await;
        let slot = tokens.slot(access);
        let _fetching = timeout(SHARED_FETCH_WAIT, slot.fetching.lock()).await;
        let last = slot
            .last
            .lock()
            .clone()
            .filter(|last| last.is_valid() && last.challenge.covers(challenge));
        if last
            .as_ref()
            .is_some_and(|last| Some(last.issued_at) > since)
        {
            return Ok(last);
        }
        let token = match Box::pin(self.fetch(transport, repository, access, challenge)).await {
            Ok(token) => Arc::new(token),
            Err(UpstreamFault::NoCredentials) => return Ok(None),
            Err(fault) => return Err(UpstreamFault::Token(Arc::new(fault))),
        };
        if last.is_some_and(|last| last.was_accepted.load(Ordering::Relaxed)) {
            token.record_accepted();
        }
        *slot.last.lock() = Some(token.clone());
        Ok(Some(token))
    }

    async fn fetch(
        &self,
        transport: &RegistryTransport,
        repository: &str,
        access: Access,
        challenge: &Challenge,
    ) -> Result<RegistryToken, UpstreamFault> {
        let credential = match access {
            Access::Configured => self.operator_login(transport, repository).await?,
            Access::Anonymous => None,
        };
        let (login, has_login) = (self.fingerprint(credential.as_ref()), credential.is_some());
        if has_login && self.entry(repository).await.rejected_login() == Some(login) {
            return Err(UpstreamFault::Refused);
        }
        let (header, life) = match (challenge, credential) {
            (_, Some(RegistryCredential::Bearer(token))) => {
                (token_request::bearer(token.reveal())?, MAX_LIFE)
            }
            (Challenge::Basic, Some(RegistryCredential::Password { username, password })) => {
                (transport.basic(&username, &password)?, MAX_LIFE)
            }
            (Challenge::Basic, _) => return Err(UpstreamFault::NoCredentials),
            (Challenge::Bearer(service), credential) => {
                let fetched = token_request::fetch(
                    transport,
                    Some(repository),
                    Some(access),
                    service,
                    credential,
                )
                .await;
                if let Err(fault) = &fetched
                    && has_login
                    && fault.is_refusal()
                {
                    self.reject(transport, repository, login, fault).await;
                }
                fetched.map(|signed_in| (signed_in.header, signed_in.life))?
            }
        };
        Ok(RegistryToken {
            header,
            access,
            login,
            challenge: challenge.clone(),
            issued_at: Instant::now(),
            life,
            was_accepted: AtomicBool::new(false),
        })
    }

    pub(super) async fn guest(&self, repository: &str) -> Option<(url::Origin, HeaderValue)> {
        let (guest, expires_at) = self.known(repository).await?.guest.lock().clone()?;
        (Instant::now() < expires_at).then_some(guest)
    }

    /// Fetches an anonymous token for the `url` at another host that the registry has redirected
    /// to.
    pub(super) async fn fetch_guest(
        &self,
        transport: &RegistryTransport,
        repository: &str,
        url: &Url,
        service: &TokenService,
    ) -> Result<(url::Origin, HeaderValue), UpstreamFault> {
        let fetched = token_request::fetch(
            transport,
            token_request::repository_at(url),
            Some(Access::Anonymous),
            service,
            None,
        )
        .await;
        let SignedIn { header, life } =
            fetched.map_err(|fault| UpstreamFault::Token(Arc::new(fault)))?;
        let guest = (url.origin(), header);
        *self.entry(repository).await.guest.lock() = Some((guest.clone(), Instant::now() + life));
        Ok(guest)
    }

    async fn known(&self, repository: &str) -> Option<Arc<RepositoryTokens>> {
        self.by_repository.get(&repository.to_owned()).await
    }

    async fn entry(&self, repository: &str) -> Arc<RepositoryTokens> {
        self.by_repository
            .get_or_default(repository.to_owned())
            .await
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
}
