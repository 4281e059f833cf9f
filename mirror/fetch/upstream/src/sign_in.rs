//! Turns a client's or the operator's credentials into an `Authorization` header for a registry:
//! the password itself for Basic authentication, else a token from its token service. A client's
//! login goes to the token service that the registry names, as it would without a mirror. The
//! operator's goes only to one that belongs to the registry ([`super::origin`]).

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darner_proto::name::RepositoryName;
use darner_proto::peer::FailureCause;
use darner_proto::timeouts::SLOW_REGISTRY;
use darner_service::secret::Secret;
use darner_service::telemetry::with_causes;
use futures_util::future::BoxFuture;
use http::header::WWW_AUTHENTICATE;
use http::{HeaderMap, HeaderValue, StatusCode};
use tokio::time::{sleep, timeout};

use super::challenge::Challenge;
use super::contact::HostRole;
use super::credentials::RegistryCredential;
use super::error::{UpstreamFault, is_failure};
use super::timeouts::UpstreamRetryPolicy;
use super::{Access, Upstream};
use crate::request::{RegistryRequest, RequestedObject};
use crate::token_request;
use crate::token_request::MAX_LIFE;
use crate::tower_stack::retry::RetryPauses;
use crate::transport::RegistryTransport;

/// A user's name and password, or an identity token. Its `Debug` shows neither secret.
#[derive(Debug, Clone)]
pub struct RegistryAccount {
    /// Empty for an identity token, as in containerd.
    username: String,
    secret: Secret,
}

/// Why a client's login has brought no credential for the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoginFailure {
    Refused(StatusCode),
    /// The registry itself does not answer.
    Registry(FailureCause),
    TokenService(FailureCause),
    /// The sign-in goes on, but the client's time is up.
    Slow,
}

/// The result of signing in at a registry.
#[derive(Debug, Clone)]
pub struct SignedIn {
    pub header: HeaderValue,
    /// How long the header is valid, unless the registry rejects it.
    pub life: Duration,
}

impl RegistryAccount {
    /// `None` if both are empty, as anonymous clients send them.
    pub fn new(username: &str, secret: &str) -> Option<Self> {
        (!username.is_empty() || !secret.is_empty()).then(|| Self {
            username: username.to_owned(),
            secret: Secret::new(secret),
        })
    }

    /// Parses a Basic `Authorization` header.
    pub fn of_basic(authorization: &HeaderValue) -> Option<Self> {
        let (scheme, encoded) = authorization.to_str().ok()?.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }
        let text = String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()?;
        let (username, password) = text.split_once(':')?;
        Self::new(username, password)
    }

    pub fn username(&self) -> &str {
        &self.username
    }

    pub fn secret(&self) -> &Secret {
        &self.secret
    }

    pub(super) fn to_credential(&self) -> RegistryCredential {
        let (username, password) = (self.username.clone(), self.secret.clone());
        if username.is_empty() {
            RegistryCredential::Identity(password)
        } else {
            RegistryCredential::Password { username, password }
        }
    }
}

impl Upstream {
    /// Signs in as a client would, with its account or anonymously, to read `repository`. Without a
    /// repository it only checks the account. `None` if that client would send the registry no
    /// credential.
    pub fn sign_in<'a>(
        &'a self,
        repository: Option<&'a RepositoryName>,
        account: Option<&'a RegistryAccount>,
    ) -> BoxFuture<'a, Result<Option<SignedIn>, LoginFailure>> {
        Box::pin(async move {
            let registry = &self.inner.registry;
            let name = repository.map(|name| registry.transport.origin.repository(name));
            let (fault, is_of_registry) = match self.challenge_for(repository).await {
                Ok(None) => return Ok(None),
                Ok(Some(challenge)) => {
                    match retried(|| {
                        answer(&registry.transport, name.as_deref(), &challenge, account)
                    })
                    .await
                    {
                        Ok(signed_in) => return Ok(signed_in),
                        // The token service may stand behind the registry's gateway.
                        Err(fault) if fault.is_missing() => match registry.check_route().await {
                            Ok(()) => (fault, false),
                            Err(unrouted) => (unrouted, true),
                        },
                        Err(fault) => {
                            let is_of_registry = fault.unconnected() == Some(HostRole::Registry);
                            (fault, is_of_registry)
                        }
                    }
                }
                Err(fault) => (fault, true),
            };
            if let UpstreamFault::Status(status) = fault
                && matches!(status.as_u16(), 400 | 401 | 403)
            {
                return Err(LoginFailure::Refused(status));
            }
            if let Some(name) = name.filter(|_| !is_of_registry) {
                // The token service may have moved.
                registry.challenges.forget(&name).await;
            }
            let error = self.inner.to_error(fault);
            tracing::warn!(error = %with_causes(&error), "cannot sign in for a client");
            Err(if is_of_registry {
                LoginFailure::Registry(error.failure_cause())
            } else {
                LoginFailure::TokenService(error.failure_cause())
            })
        })
    }

    /// Whether a request without credentials gets a server error. A registry that still checks
    /// access sends a challenge.
    pub async fn fails_before_challenge(&self, repository: &RepositoryName) -> bool {
        let Ok(request) = any_manifest(repository) else {
            return false;
        };
        let response = timeout(SLOW_REGISTRY, self.inner.service.send(request.verbatim())).await;
        matches!(response, Ok(Ok(response)) if is_failure(response.status))
    }

    /// The registry's challenge; `None` if it requires no authentication.
    pub(super) async fn challenge_for(
        &self,
        repository: Option<&RepositoryName>,
    ) -> Result<Option<Challenge>, UpstreamFault> {
        let (registry, transport) = (&self.inner.registry, &self.inner.registry.transport);
        let named = |status, headers: &HeaderMap| match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                Challenge::of(&transport.origin, headers)?
                    .map(Some)
                    .ok_or(UpstreamFault::Status(status))
            }
            _ => Ok(None),
        };
        if let Some(repository) = repository {
            if let Some(known) = registry
                .known_challenge(&transport.origin.repository(repository))
                .await
            {
                return Ok(Some(known));
            }
            let response = self.send(any_manifest(repository)?).await?;
            if response.headers.contains_key(WWW_AUTHENTICATE) {
                return named(response.status, &response.headers);
            }
        }
        // A registry that hides repositories from anonymous clients sends its challenge only at
        // `/v2/`.
        let ping = retried(|| transport.ping(None)).await?;
        named(ping.status(), ping.headers())
    }
}

/// The tag need not exist: the registry checks authentication first.
fn any_manifest(repository: &RepositoryName) -> Result<RegistryRequest, UpstreamFault> {
    Ok(RegistryRequest::get(repository, RequestedObject::Manifest("latest".parse()?)).head())
}

/// Gives a request outside any repository the timeout and the quick retry that the service gives
/// the others.
async fn retried<T, F: Future<Output = Result<T, UpstreamFault>>>(
    send: impl Fn() -> F,
) -> Result<T, UpstreamFault> {
    let (mut pauses, limit) = (RetryPauses::default(), UpstreamRetryPolicy::LAST.headers);
    loop {
        match timeout(limit, send())
            .await
            .map_err(|_| UpstreamFault::TimedOut(limit))?
        {
            Ok(answer) => return Ok(answer),
            Err(fault) => sleep(pauses.of_sign_in(&fault).ok_or(fault)?).await,
        }
    }
}

async fn answer(
    transport: &RegistryTransport,
    repository: Option<&str>,
    challenge: &Challenge,
    account: Option<&RegistryAccount>,
) -> Result<Option<SignedIn>, UpstreamFault> {
    let header = match (challenge, account) {
        (Challenge::Bearer(service), _) => {
            let (access, login) = (
                account.is_none().then_some(Access::Anonymous),
                account.map(RegistryAccount::to_credential),
            );
            return token_request::fetch(transport, repository, access, service, login)
                .await
                .map(Some);
        }
        (Challenge::Basic, None) => return Ok(None),
        (Challenge::Basic, Some(account)) => transport.basic(&account.username, &account.secret)?,
    };
    if repository.is_none() {
        let status = transport.ping(Some(header.clone())).await?.status();
        if !status.is_success() {
            return Err(UpstreamFault::Status(status));
        }
    }
    Ok(Some(SignedIn {
        header,
        life: MAX_LIFE,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_are_read_as_they_are_sent_and_not_shown() {
        let of = |text: &str| RegistryAccount::of_basic(&HeaderValue::from_str(text).unwrap());
        let encoded = |text: &str| format!("Basic {}", STANDARD.encode(text));
        let account = of(&encoded("alice:canary:with:colons")).unwrap();
        assert_eq!(account.username, "alice");
        assert_eq!(account.secret.reveal(), "canary:with:colons");
        assert!(!format!("{account:?}").contains("canary"));
        for text in [
            "Basic Og==",
            "Bearer abc",
            "Basic",
            "Basic !!!",
            &encoded("nocolon"),
        ] {
            assert!(of(text).is_none(), "{text}");
        }
        let identity = of(&encoded(":token")).unwrap().to_credential();
        assert!(matches!(identity, RegistryCredential::Identity(_)));
        assert!(of(&encoded("alice:").replace("Basic", "basic")).is_some());
    }
}
