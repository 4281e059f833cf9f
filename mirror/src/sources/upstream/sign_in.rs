//! Turns a client's or the operator's credentials into an `Authorization` header for a registry: the password itself
//! for Basic authentication, else a token from its token service. The token service is vetted as usual
//! ([`super::origin`]).

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darner_proto::name::RepositoryName;
use darner_service::secret::Secret;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use url::Url;

use super::challenge::Challenge;
use super::credentials::RegistryCredential;
use super::error::{UpstreamError, UpstreamFault};
use super::metrics::UpstreamRequestKind;
use super::requester::{
    OutgoingRegistryRequest, RegistryRequester, RequestCredentials, UpstreamResponse,
};
use super::timeouts::UpstreamRetryPolicy;
use super::token::BASIC_LIFE;
use super::{Access, Upstream};

/// A user's name and password. Its `Debug` does not show the password.
#[derive(Debug, Clone)]
pub struct RegistryAccount {
    username: String,
    password: Secret,
}

/// The result of signing in at a registry.
#[derive(Debug, Clone)]
pub struct SignedIn {
    pub header: HeaderValue,
    /// How long the header is valid, unless the registry rejects it.
    pub life: Duration,
}

impl RegistryAccount {
    /// Parses a Basic `Authorization` header. `None` if the user name is empty, as anonymous clients send it.
    pub fn of_basic(authorization: &HeaderValue) -> Option<Self> {
        let (scheme, encoded) = authorization.to_str().ok()?.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }
        let text = String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()?;
        let (username, password) = text.split_once(':')?;
        (!username.is_empty()).then(|| Self {
            username: username.to_owned(),
            password: Secret::new(password),
        })
    }

    pub(super) fn password(&self) -> &Secret {
        &self.password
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
    /// Signs in with a client's account to read `repository`; without a repository, only checks the account. `None` if
    /// the registry requires no authentication.
    pub async fn sign_in(
        &self,
        repository: Option<&RepositoryName>,
        account: &RegistryAccount,
    ) -> Result<Option<SignedIn>, UpstreamError> {
        let requester = &self.inner.registry.requester;
        let repository = repository.map(|name| requester.transport.origin.repository(name));
        let scope = repository
            .as_deref()
            .map_or(SignInScope::Nothing, SignInScope::Repository);
        let signed_in = requester.sign_in(scope, account).await;
        signed_in.map_err(|fault| self.inner.to_error(fault))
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
    /// Signs in with `account`; `None` if the registry requires no authentication.
    pub(super) async fn sign_in(
        &self,
        scope: SignInScope<'_>,
        account: &RegistryAccount,
    ) -> Result<Option<SignedIn>, UpstreamFault> {
        let mut answer = self.ask(&self.sign_in_request(scope, None)).await?;
        // A registry that hides repositories from anonymous clients sends its challenge only at `/v2/`.
        if answer.status == StatusCode::NOT_FOUND && matches!(scope, SignInScope::Repository(_)) {
            drop(answer);
            answer = self
                .ask(&self.sign_in_request(SignInScope::Nothing, None))
                .await?;
        }
        let challenge = Challenge::of(&self.transport.origin, &answer.headers)?;
        let refused = answer.status == StatusCode::UNAUTHORIZED;
        let Some(challenge) = challenge.filter(|_| refused) else {
            return if refused || answer.status == StatusCode::FORBIDDEN {
                Err(UpstreamFault::Status(answer.status))
            } else {
                Ok(None)
            };
        };
        // Release the connection slot for the next request.
        drop(answer);
        let login = || RegistryCredential::Password {
            username: account.username.clone(),
            password: account.password.clone(),
        };
        if let Challenge::Bearer(service) = &challenge {
            let repository = match scope {
                SignInScope::Nothing => None,
                SignInScope::Repository(name) => Some(name),
            };
            let token = self.token(repository, service, Some(login())).await?;
            return Ok(Some(token));
        }
        let header = self.transport.basic(&account.username, &account.password)?;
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
        assert_eq!(account.password.reveal(), "canary:with:colons");
        assert!(!format!("{account:?}").contains("canary"));
        for text in [
            "Basic Og==",
            "Bearer abc",
            "Basic",
            "Basic !!!",
            &encoded("nocolon"),
            &encoded(":password"),
        ] {
            assert!(of(text).is_none(), "{text}");
        }
        assert!(of(&encoded("alice:").replace("Basic", "basic")).is_some());
    }
}
