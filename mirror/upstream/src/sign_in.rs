//! Turns a client's or the operator's credentials into an `Authorization` header for a registry: the password itself
//! for Basic authentication, else a token from its token service. A client's login goes to the token service that the registry
//! names, as it would without a mirror. The operator's goes only to one that belongs to the registry ([`super::origin`]).

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darner_proto::name::RepositoryName;
use darner_proto::peer::FailureCause;
use darner_service::secret::Secret;
use darner_service::telemetry::with_causes;
use http::header::WWW_AUTHENTICATE;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use tokio::time::timeout;
use url::Url;

use super::challenge::Challenge;
use super::contact::HostRole;
use super::credentials::RegistryCredential;
use super::error::{UpstreamError, UpstreamFault};
use super::metrics::UpstreamRequestKind;
use super::requester::{
    OutgoingRegistryRequest, RegistryRequester, RequestCredentials, UpstreamResponse,
};
use super::timeouts::UpstreamRetryPolicy;
use super::token::BASIC_LIFE;
use super::{Access, Upstream};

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

    fn to_credential(&self) -> RegistryCredential {
        let (username, password) = (self.username.clone(), self.secret.clone());
        if username.is_empty() {
            RegistryCredential::Identity(password)
        } else {
            RegistryCredential::Password { username, password }
        }
    }
}

/// What a sign-in requests access to.
#[derive(Debug, Clone, Copy)]
pub(super) enum SignInScope<'a> {
    /// No repository: only checks the account.
    Nothing,
    /// A repository, to read.
    Repository(&'a str),
}

impl Upstream {
    /// Signs in as a client would, with its account or anonymously, to read `repository`. Without a repository it only checks the
    /// account. `None` if that client would send the registry no credential.
    pub async fn sign_in(
        &self,
        repository: Option<&RepositoryName>,
        account: Option<&RegistryAccount>,
    ) -> Result<Option<SignedIn>, LoginFailure> {
        let (registry, requester) = (&self.inner.registry, &self.inner.registry.requester);
        let repository = repository.map(|name| requester.transport.origin.repository(name));
        let scope = repository
            .as_deref()
            .map_or(SignInScope::Nothing, SignInScope::Repository);
        let (signed_in, is_of_registry) = match requester.challenge_for(scope).await {
            Ok(None) => return Ok(None),
            Ok(Some(challenge)) => {
                let limit = UpstreamRetryPolicy::LAST.headers;
                let signed_in = timeout(limit, requester.sign_in(scope, &challenge, account)).await;
                let signed_in = signed_in.unwrap_or(Err(UpstreamFault::TimedOut(limit)));
                let host = signed_in
                    .as_ref()
                    .err()
                    .and_then(UpstreamFault::unconnected);
                (signed_in, host == Some(HostRole::Registry))
            }
            Err(fault) => (Err(fault), true),
        };
        if is_of_registry {
            registry.record_result(&signed_in);
        }
        let fault = match signed_in {
            Ok(signed_in) => return Ok(signed_in),
            Err(UpstreamFault::Status(status)) if matches!(status.as_u16(), 400 | 401 | 403) => {
                return Err(LoginFailure::Refused(status));
            }
            Err(fault) => fault,
        };
        if let Some(repository) = &repository {
            // The token service may have moved.
            requester.challenges.forget(repository).await;
        }
        let error = self.inner.to_error(fault);
        tracing::warn!(error = %with_causes(&error), "cannot sign in for a client");
        Err(if is_of_registry {
            LoginFailure::Registry(error.failure_cause())
        } else {
            LoginFailure::TokenService(error.failure_cause())
        })
    }

    /// The `Authorization` header for `repository` from the operator's credentials; `None` if this node has none.
    pub async fn own_credential(
        &self,
        repository: &RepositoryName,
    ) -> Result<Option<HeaderValue>, UpstreamError> {
        let requester = &self.inner.registry.requester;
        let repository = requester.transport.origin.repository(repository);
        let credential = requester.own_credential(&repository).await;
        credential.map_err(|fault| self.inner.to_error(fault))
    }

    /// The registry's `/v2/` URL.
    pub fn api(&self) -> Url {
        self.inner.registry.requester.transport.origin.ping()
    }

    /// The status of an anonymous request to `/v2/`.
    pub async fn ping(&self) -> Result<StatusCode, UpstreamError> {
        let result_status = self.inner.registry.requester.ping().await;
        result_status.map_err(|fault| self.inner.to_error(fault))
    }
}

impl RegistryRequester {
    /// The registry's challenge; `None` if it requires no authentication.
    pub(super) async fn challenge_for(
        &self,
        scope: SignInScope<'_>,
    ) -> Result<Option<Challenge>, UpstreamFault> {
        if let SignInScope::Repository(name) = scope
            && let Some(known) = self.known_challenge(name).await
        {
            return Ok(Some(known));
        }
        let mut answer = self.ask(&self.sign_in_request(scope, None)).await?;
        // A registry that hides repositories from anonymous clients, or refuses `HEAD`, sends its challenge only at `/v2/`.
        if !answer.headers.contains_key(WWW_AUTHENTICATE)
            && matches!(scope, SignInScope::Repository(_))
        {
            drop(answer);
            answer = self
                .ask(&self.sign_in_request(SignInScope::Nothing, None))
                .await?;
        }
        match answer.status {
            status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
                let challenge = Challenge::of(&self.transport.origin, &answer.headers)?;
                challenge.map(Some).ok_or(UpstreamFault::Status(status))
            }
            _ => Ok(None),
        }
    }

    async fn sign_in(
        &self,
        scope: SignInScope<'_>,
        challenge: &Challenge,
        account: Option<&RegistryAccount>,
    ) -> Result<Option<SignedIn>, UpstreamFault> {
        if let Challenge::Bearer(service) = challenge {
            let repository = match scope {
                SignInScope::Nothing => None,
                SignInScope::Repository(name) => Some(name),
            };
            let token = self
                .token(
                    repository,
                    service,
                    account.map(RegistryAccount::to_credential),
                )
                .await?;
            return Ok(Some(token));
        }
        let Some(account) = account else {
            return Ok(None);
        };
        let header = self.transport.basic(&account.username, &account.secret)?;
        if let SignInScope::Nothing = scope {
            let request = self.sign_in_request(scope, Some(header.clone()));
            let answer = self.ask(&request).await?;
            if !answer.status.is_success() {
                return Err(UpstreamFault::Status(answer.status));
            }
        }
        Ok(Some(SignedIn {
            header,
            life: BASIC_LIFE,
        }))
    }

    /// The header for a repository from the operator's credentials; `None` if there are none, or none are required.
    pub(super) async fn own_credential(
        &self,
        repository: &str,
    ) -> Result<Option<HeaderValue>, UpstreamFault> {
        if !self.has_credentials() {
            return Ok(None);
        }
        let key = self.tokens.key(repository, Access::Configured);
        if let Some(known) = self.tokens.current(&self.transport, &key).await? {
            return Ok(Some(known));
        }
        // A registry that refuses `HEAD`, or hides repositories, sends its challenge only at `/v2/`.
        for scope in [SignInScope::Repository(repository), SignInScope::Nothing] {
            let headers = self.ask(&self.sign_in_request(scope, None)).await?.headers;
            if let Some(challenge) = Challenge::of(&self.transport.origin, &headers)? {
                let answered = self
                    .tokens
                    .answer_challenge(&self.transport, &key, &challenge);
                return answered.await;
            }
        }
        Ok(None)
    }

    /// The status of an anonymous request to `/v2/`.
    pub(super) async fn ping(&self) -> Result<StatusCode, UpstreamFault> {
        let answer = self
            .ask(&self.sign_in_request(SignInScope::Nothing, None))
            .await?;
        Ok(answer.status)
    }

    /// The status of an anonymous request for a repository. It uses a new token, because a cached one may still work
    /// after the registry has stopped issuing them.
    pub(super) async fn probe(&self, repository: &str) -> Result<StatusCode, UpstreamFault> {
        let scope = SignInScope::Repository(repository);
        let UpstreamResponse {
            status, headers, ..
        } = self.ask(&self.sign_in_request(scope, None)).await?;
        let challenge = match status {
            StatusCode::UNAUTHORIZED => Challenge::of(&self.transport.origin, &headers)?,
            _ => None,
        };
        let Some(Challenge::Bearer(service)) = challenge else {
            return Ok(status);
        };
        let token = self.token(Some(repository), &service, None).await?;
        let request = self.sign_in_request(scope, Some(token.header));
        Ok(self.ask(&request).await?.status)
    }

    fn sign_in_request(
        &self,
        scope: SignInScope<'_>,
        credential: Option<HeaderValue>,
    ) -> OutgoingRegistryRequest {
        let origin = &self.transport.origin;
        // The tag need not exist: the registry checks authentication first.
        let (method, url) = match scope {
            SignInScope::Nothing => (Method::GET, origin.ping()),
            SignInScope::Repository(name) => {
                (Method::HEAD, origin.url(name, "manifests/latest", None))
            }
        };
        OutgoingRegistryRequest {
            method,
            url,
            headers: HeaderMap::new(),
            kind: UpstreamRequestKind::Manifest,
            identity: RequestCredentials::Client(credential),
            download: None,
            retry_policy: UpstreamRetryPolicy::LAST,
        }
    }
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
