//! Answers the challenge of a refused request, as containerd does: with a token for the service and
//! scope that it names.

use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::{HeaderValue, StatusCode};

use super::auth_steps;
use crate::challenge::{Challenge, TokenService};
use crate::endpoint::Endpoint;
use crate::error::{UpstreamErrorKind, UpstreamFault};
use crate::health::has_empty_challenge;
use crate::metrics::UpstreamRequestKind;
use crate::request::{RegistryRequest, RequestAccount};
use crate::token::RegistryToken;
use crate::tower_stack::auth_steps::{AuthResponseSummary, RegistryAuthStep, SentCredential};
use crate::tower_stack::redirects::HostAuthHeaders;
use crate::tower_stack::{RegistryResult, RegistryService};
use crate::{Access, token_request};

struct Authentication {
    endpoint: Arc<Endpoint>,
    request: RegistryRequest,
    /// The repository's name at this endpoint.
    repository: String,
    next: RegistryService,
}

pub(super) async fn send(
    endpoint: Arc<Endpoint>,
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    let repository = endpoint.transport.origin.repository(&request.repository);
    let mut header = request.headers.get(AUTHORIZATION).cloned();
    header
        .iter_mut()
        .for_each(|header| header.set_sensitive(true));
    let it = Authentication {
        endpoint,
        request,
        repository,
        next,
    };
    let response = match (&it.request.account, header) {
        (RequestAccount::Node(access), _) => Box::pin(it.as_node(*access)).await?,
        (_, Some(header)) => Box::pin(it.with_header(header)).await?,
        (_, None) if it.request.kind() == UpstreamRequestKind::List => {
            Box::pin(it.anonymous_list()).await?
        }
        (_, None) => it.send(None, Some(Access::Anonymous)).await?,
    };
    // The storage knows nothing about the client, so its denial is no refusal.
    let has_failed = response.status.is_server_error()
        || response.status == StatusCode::REQUEST_TIMEOUT
        || response.is_denied() && response.storage.is_some();
    if has_failed && !it.request.is_verbatim {
        response.successful()
    } else {
        Ok(response)
    }
}

impl Authentication {
    /// Sends the request once, and learns the registry's challenge from the response.
    async fn send(&self, home: Option<HeaderValue>, account: Option<Access>) -> RegistryResult {
        let Endpoint {
            transport, tokens, ..
        } = &*self.endpoint;
        let is_own = matches!(self.request.account, RequestAccount::Node(_))
            || self.request.kind() == UpstreamRequestKind::List;
        let guest = if is_own {
            tokens.guest(&self.repository).await
        } else {
            None
        };
        let mut request = RegistryRequest {
            authorization: HostAuthHeaders {
                home,
                guest,
                account,
            },
            ..self.request.clone()
        };
        if let Some(budget) = request.counted_at(&self.endpoint) {
            budget.attempts().spend();
        }
        let response = self.next.send(request.clone()).await?;
        let Some(url) = &response.storage else {
            if request.kind() == UpstreamRequestKind::Manifest {
                let had_credentials = request.authorization.home.is_some();
                self.endpoint
                    .record_challenge(
                        &self.repository,
                        had_credentials,
                        response.status,
                        &response.headers,
                    )
                    .await;
            }
            return Ok(response);
        };
        // The registry has redirected to another one, which gets an anonymous token of its own.
        match Challenge::of_guest(&transport.origin, &response.headers) {
            Some(service) if is_own && response.status == StatusCode::UNAUTHORIZED => {
                request.authorization.guest = Some(
                    Box::pin(tokens.fetch_guest(transport, &self.repository, url, &service))
                        .await?,
                );
                self.next.send(request).await
            }
            _ => Ok(response),
        }
    }

    async fn with_header(&self, header: HeaderValue) -> RegistryResult {
        let Endpoint {
            transport, tokens, ..
        } = &*self.endpoint;
        let response = self.send(Some(header.clone()), None).await?;
        if !response.is_denied() || response.storage.is_some() {
            return Ok(response);
        }
        if let RequestAccount::SignedIn(account) = &self.request.account
            && let Ok(Some(Challenge::Bearer(service))) =
                Challenge::of(&transport.origin, &response.headers)
            && !self.is_usual_scope(&service).await
        {
            let (login, access) = match account {
                Some(account) => (Some(account.to_credential()), None),
                None => (
                    tokens.operator_login(transport, &self.repository).await?,
                    Some(Access::Configured),
                ),
            };
            return match token_request::fetch(
                transport,
                Some(&self.repository),
                access,
                &service,
                login,
            )
            .await
            {
                Ok(signed_in) => self.send(Some(signed_in.header), None).await,
                Err(fault) if fault.is_refusal() => Ok(response),
                Err(fault) => Err(UpstreamFault::Token(Arc::new(fault))),
            };
        }
        // For preheating and open repositories the client is the operator.
        if tokens.has_credentials()
            && tokens
                .forget(&self.repository, Access::Configured, &header)
                .await
        {
            tracing::warn!(registry = %transport.registry(), repository = self.repository, "a registry refused a request with its configured credentials; check that the account may read the repository");
        }
        Ok(response)
    }

    /// Whether a sign-in for the repository asks for this scope.
    async fn is_usual_scope(&self, service: &TokenService) -> bool {
        let usual = match self.endpoint.known_challenge(&self.repository).await {
            Some(Challenge::Bearer(known)) => known.scope,
            _ => None,
        };
        let usual = usual.unwrap_or_else(|| token_request::pull_scope(&self.repository));
        service.scope.as_ref().is_none_or(|scope| *scope == usual)
    }

    /// Tries an anonymous token. If that is denied, the client gets the registry's challenge.
    async fn anonymous_list(&self) -> RegistryResult {
        match self.as_node(Access::Anonymous).await {
            Ok(response) if !response.is_denied() => return Ok(response),
            Ok(_) | Err(UpstreamFault::Token(_)) => {}
            Err(fault) => return Err(fault),
        }
        self.send(None, Some(Access::Anonymous)).await
    }

    /// Tries one credential after another, in the order of [`auth_steps`].
    async fn as_node(&self, access: Access) -> RegistryResult {
        let (
            Endpoint {
                transport, tokens, ..
            },
            repository,
        ) = (&*self.endpoint, self.repository.as_str());
        let access = if tokens.has_credentials() {
            access
        } else {
            Access::Anonymous
        };
        let mut token = self.first_token(access).await?;
        let (mut challenge, mut is_first) = (None, true);
        // Why the operator's credentials failed.
        let mut rejection = None;
        loop {
            let account = token.as_ref().map_or(access, |token| token.access);
            let response = self
                .send(
                    token.as_ref().map(|token| token.header.clone()),
                    Some(account),
                )
                .await?;
            if response.storage.is_some()
                || !response.is_denied() && response.status != StatusCode::BAD_REQUEST
            {
                token.inspect(|token| token.record_accepted());
                return Ok(response);
            }
            // No other token would help, and the operator's account is not at fault.
            if token.is_some() && has_empty_challenge(response.status, &response.headers) {
                return Ok(response);
            }
            if response.is_denied() {
                challenge = Challenge::of(&transport.origin, &response.headers)?.or(challenge);
            }
            let sent = match &token {
                None => SentCredential::Nothing,
                Some(token) if is_first && !token.is_new_for(challenge.as_ref()) => {
                    SentCredential::Cached
                }
                Some(token) => SentCredential::Fresh(token.access),
            };
            is_first = false;
            let status = response.status;
            let step = auth_steps::next(
                access,
                sent,
                AuthResponseSummary {
                    status,
                    has_challenge: challenge.is_some(),
                },
            );
            if let Some(token) = token.take() {
                if sent == SentCredential::Fresh(Access::Configured) && response.is_denied() {
                    tokens
                        .reject(
                            transport,
                            repository,
                            token.login,
                            &UpstreamFault::Status(status),
                        )
                        .await;
                    rejection = Some(UpstreamFault::Refused);
                }
                tokens.forget(repository, token.access, &token.header).await;
            }
            let next_access = match step {
                RegistryAuthStep::Accept => return rejection.map_or(Ok(response), Err),
                RegistryAuthStep::RetryWithoutCredentials => {
                    challenge = None;
                    continue;
                }
                RegistryAuthStep::Ping => {
                    let ping = transport.ping(None).await.ok();
                    challenge = ping
                        .and_then(|ping| Challenge::of(&transport.origin, ping.headers()).ok()?);
                    access
                }
                RegistryAuthStep::RetryWith(access) => access,
            };
            if let Some(challenge) = &challenge {
                token = Box::pin(self.answer(challenge, next_access, &mut rejection)).await?;
            }
            if token.is_none() {
                return rejection.map_or(Ok(response), Err);
            }
        }
    }

    /// The cached token, or an anonymous one for the repository's known challenge. Both save a
    /// request without credentials.
    async fn first_token(
        &self,
        access: Access,
    ) -> Result<Option<Arc<RegistryToken>>, UpstreamFault> {
        let Endpoint {
            transport,
            tokens,
            challenges,
            ..
        } = &*self.endpoint;
        let cached = tokens.usable(&self.repository, access).await;
        if cached.is_some() || access != Access::Anonymous {
            return Ok(cached);
        }
        let Some(known) = self.endpoint.known_challenge(&self.repository).await else {
            return Ok(None);
        };
        let token = Box::pin(tokens.answer(transport, &self.repository, access, &known)).await;
        if token
            .as_ref()
            .is_err_and(|fault| fault.kind() != UpstreamErrorKind::Denied)
        {
            // The token service may have moved.
            challenges.forget(&self.repository).await;
        }
        token
    }

    /// Answers with the credentials of `access`. If those fail, sets `rejection` and falls back to
    /// an anonymous token.
    async fn answer(
        &self,
        challenge: &Challenge,
        access: Access,
        rejection: &mut Option<UpstreamFault>,
    ) -> Result<Option<Arc<RegistryToken>>, UpstreamFault> {
        let Endpoint {
            transport, tokens, ..
        } = &*self.endpoint;
        if access == Access::Configured {
            match tokens
                .answer(transport, &self.repository, access, challenge)
                .await
            {
                Ok(None) => {}
                Err(fault) if !fault.is_outage() => *rejection = Some(fault),
                answer => return answer,
            }
        }
        match tokens
            .answer(transport, &self.repository, Access::Anonymous, challenge)
            .await
        {
            Err(fault) if fault.is_refusal() => Err(rejection.take().unwrap_or(fault)),
            answer => answer,
        }
    }
}
