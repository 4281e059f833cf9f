//! Exchanges the credentials that clients give the mirror for the registries' own credentials.
//!
//! The mirror signs in when the client itself would have: once for each token that the client
//! fetches. So a changed password or permission counts as soon as it would without a mirror. A
//! login is kept only for [renewal](super::renewal).
//!
//! The registry's token is kept for its life, by login and repository, or until the registry
//! answers 401.
//!
//! Registries lock an account after a few failed logins, and one pull shows the mirror its login up
//! to four times: at two entries, for the manifest and as a blob. So a refusal is remembered for
//! the rest of that pull.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_upstream::{LoginFailure, RegistryAccount, RequestBudget, Upstream};
use darner_proto::name::Repository;
use darner_proto::timeouts;
use darner_service::shutdown::ProcessShutdown;
use futures_util::FutureExt as _;
use http::{HeaderValue, StatusCode};

use tokio::time::{Instant, timeout_at};

use super::grants::{GrantKey, OUTAGE_GRANT_LIFETIME};
use crate::flights::Flights;
use crate::lifetimes::GRANT_LIFETIME;

const MAX_SESSION_BYTES: u64 = 16 << 20;
const MAX_REPOSITORIES: u64 = 10_000;
/// containerd fetches a second token this soon after the one with which it has resolved the name.
/// One sign-in serves both.
const SECOND_TOKEN_WITHIN: Duration = Duration::from_secs(2);
const REFUSAL_TTL: Duration = Duration::from_secs(3);
const MAX_REFUSALS: u64 = 10_000;

type SessionKey = (Repository, GrantKey);
/// `None` if the client would send the registry no credential.
pub type LoginOutcome = Result<Option<HeaderValue>, LoginFailure>;

/// What a client has shown the mirror's token service.
#[derive(Debug, Clone)]
pub struct ClientLogin {
    /// `None` if the client has no login.
    account: Option<RegistryAccount>,
    fingerprint: GrantKey,
    /// When the client fetched its token; `None` if the request does not tell.
    given_at: Option<Instant>,
}

#[derive(Debug)]
pub struct ClientLogins {
    sessions: Arc<LazyCache<SessionKey, LoginSession>>,
    with_accounts: Arc<LazyCache<Repository, ()>>,
    refusals: Arc<LazyCache<SessionKey, StatusCode>>,
    sign_ins: Flights<SessionKey, LoginOutcome>,
}

/// The result of one sign-in.
#[derive(Clone)]
struct LoginSession {
    header: Option<HeaderValue>,
    began_at: Instant,
    life: Duration,
}

impl ClientLogin {
    pub const ANONYMOUS: Self = Self {
        account: None,
        fingerprint: GrantKey([0; 32]),
        given_at: None,
    };

    /// `fingerprint` is an HMAC of the account.
    pub fn new(account: RegistryAccount, fingerprint: [u8; 32], given_at: Option<Instant>) -> Self {
        Self {
            account: Some(account),
            fingerprint: GrantKey(fingerprint),
            given_at,
        }
    }

    pub fn account(&self) -> Option<&RegistryAccount> {
        self.account.as_ref()
    }

    pub fn fingerprint(&self) -> GrantKey {
        self.fingerprint
    }

    fn key(&self, repository: &Repository) -> SessionKey {
        (repository.clone(), self.fingerprint)
    }
}

impl LoginSession {
    fn serves(&self, now: Instant, given_at: Option<Instant>, resolves_name: bool) -> bool {
        now < self.began_at + self.life
            && match given_at {
                Some(given_at) if resolves_name => given_at <= self.began_at,
                Some(given_at) => given_at <= self.began_at + SECOND_TOKEN_WITHIN,
                None => !resolves_name && now < self.began_at + GRANT_LIFETIME,
            }
    }
}

impl ClientLogins {
    pub fn new(shutdown: &ProcessShutdown) -> Self {
        // The key and the cache entry take about 512 bytes.
        let size =
            |session: &LoginSession| 512 + session.header.as_ref().map_or(0, HeaderValue::len);
        Self {
            sessions: Arc::new(LazyCache::recently_used(
                MAX_SESSION_BYTES,
                size,
                OUTAGE_GRANT_LIFETIME,
            )),
            with_accounts: Arc::new(LazyCache::expiring(MAX_REPOSITORIES, OUTAGE_GRANT_LIFETIME)),
            refusals: Arc::new(LazyCache::expiring(MAX_REFUSALS, REFUSAL_TTL)),
            sign_ins: Flights::new(shutdown),
        }
    }

    /// The `Authorization` header for the registry. A slow sign-in goes on after the deadline, and
    /// costs a pull one wait.
    pub async fn authorization(
        &self,
        upstream: &Upstream,
        (repository, login): (&Repository, &ClientLogin),
        resolves_name: bool,
        budget: &RequestBudget,
    ) -> LoginOutcome {
        let (key, now) = (login.key(repository), Instant::now());
        if let Some(session) = self.sessions.get(&key).await
            && session.serves(now, login.given_at, resolves_name)
        {
            return Ok(session.header);
        }
        if let Some(status) = self.refusals.get(&key).await {
            return Err(LoginFailure::Refused(status));
        }
        let running = self
            .sign_ins
            .running_before(&key, now)
            .filter(|_| !resolves_name);
        let waited = running.map_or(Duration::ZERO, |(began_at, _)| now - began_at);
        let sign_in = self.sign_in(
            upstream.within(budget),
            login.key(repository),
            login.account.clone(),
        );
        // An old sign-in may hang on a connection that an outage has cut, so a new pull does not
        // wait for it.
        let since = now
            .checked_sub(timeouts::SLOW_REGISTRY)
            .filter(|_| resolves_name);
        let flight = self
            .sign_ins
            .join(key, since, Duration::ZERO, sign_in.boxed());
        let outcome = timeout_at(budget.deadline() - waited, flight).await;
        outcome.unwrap_or(Err(LoginFailure::Slow))
    }

    fn sign_in(
        &self,
        upstream: Upstream,
        key: SessionKey,
        account: Option<RegistryAccount>,
    ) -> impl Future<Output = LoginOutcome> + Send + 'static {
        let (sessions, with_accounts) = (self.sessions.clone(), self.with_accounts.clone());
        let refusals = self.refusals.clone();
        async move {
            let signed_in = upstream.sign_in(Some(&key.0.name), account.as_ref()).await;
            if let Err(LoginFailure::Refused(status)) = signed_in {
                sessions.invalidate(&key).await;
                if account.is_some() {
                    refusals.insert(key.clone(), status).await;
                }
            }
            let (header, life) = signed_in?.map(|it| (it.header, it.life)).unzip();
            if account.is_some() {
                with_accounts.insert(key.0.clone(), ()).await;
            }
            let session = LoginSession {
                header: header.clone(),
                began_at: Instant::now(),
                life: life.unwrap_or(GRANT_LIFETIME),
            };
            sessions.insert(key, session).await;
            Ok(header)
        }
    }

    /// Whether any account may have a grant for an outage in the repository.
    pub fn has_any(&self, repository: &Repository) -> bool {
        self.with_accounts.contains_key(repository)
    }

    /// The registry has answered 401, perhaps because its token has expired early.
    pub async fn forget(&self, repository: &Repository, login: &ClientLogin) {
        self.sessions.invalidate(&login.key(repository)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sign_in_serves_its_own_token_and_the_rest_of_its_pull() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let session = LoginSession {
            header: None,
            began_at: at(10),
            life: Duration::from_secs(1000),
        };
        for (now, given_at, for_names, for_digests) in [
            (500, Some(9), true, true),
            (500, Some(11), false, true),
            (500, Some(13), false, false),
            (1010, Some(9), false, false),
            (11, None, false, true),
            (500, None, false, false),
        ] {
            let served = [true, false].map(|name| session.serves(at(now), given_at.map(at), name));
            assert_eq!(served, [for_names, for_digests], "{now} {given_at:?}");
        }
    }
}
