//! The mirror as its clients' token service. So a client needs no way to the registry's own
//! service, and the mirror knows whether it has a login. Every client gets a token, and the
//! registry checks the login when that token is used.
//!
//! - `/token/<registry>` is the realm of the mirror's [challenges](crate::challenge) on a loopback
//!   listener.
//! - `/token` is for the registries of `[registry] logins`. Podman, CRI-O, Skopeo and Buildah look
//!   up credentials by the mirror's host, and send none before `/v2/` demands them. The registry is
//!   then that of the requested scope.

mod sealed;
mod token_request;

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use darner_mirror_content::{ClientLogin, RandomKeyError};
use darner_mirror_limits::requests::MAX_LOGIN_FORM;
use darner_mirror_upstream::{LoginFailure, RegistryAccount};
use darner_proto::name::RegistryName;
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use crate::refusal::{OciErrorCode, RegistryRefusal, json_response};
use crate::{RegistryFront, request};
use sealed::{ANONYMOUS_TOKEN, TOKEN_LIFE, TokenSeal, own_token};
use token_request::TokenRequest;

pub(crate) const TOKEN_PATH: &str = "/token";

#[derive(Debug)]
pub(crate) struct Logins {
    /// `[registry] logins`.
    stored_for: Vec<RegistryName>,
    seal: TokenSeal,
}

/// What a request's `Authorization` header amounts to.
#[derive(Debug)]
pub(crate) enum SentLogin {
    Nothing,
    /// The registry's own token, or a password that it has demanded.
    ForRegistry,
    ForMirror(ClientLogin),
    /// A token of the mirror that has expired, or is for another registry or process.
    Invalid,
}

impl Logins {
    pub(crate) fn new(stored_for: &[RegistryName]) -> Result<Self, RandomKeyError> {
        Ok(Self {
            stored_for: stored_for.to_vec(),
            seal: TokenSeal::new()?,
        })
    }

    pub(crate) fn takes_stored(&self) -> bool {
        !self.stored_for.is_empty()
    }

    pub(crate) fn is_stored_for(&self, registry: &RegistryName) -> bool {
        self.stored_for.contains(registry)
    }

    /// Reads the header of a request for `registry`, and removes it if it only says that the client
    /// has no login.
    pub(crate) fn take(&self, headers: &mut HeaderMap, registry: &RegistryName) -> SentLogin {
        let Some(authorization) = headers.get(header::AUTHORIZATION) else {
            return SentLogin::Nothing;
        };
        let login = match own_token(authorization) {
            Some(token) => self.seal.open(registry, token, Instant::now()),
            None if !self.stored_for.contains(registry) => return SentLogin::ForRegistry,
            None => match RegistryAccount::of_basic(authorization) {
                Some(account) => Some(self.seal.login(account, None)),
                None => return SentLogin::ForRegistry,
            },
        };
        if login.as_ref().and_then(ClientLogin::account).is_none() {
            headers.remove(header::AUTHORIZATION);
        }
        login.map_or(SentLogin::Invalid, SentLogin::ForMirror)
    }
}

impl SentLogin {
    pub(crate) fn login(&self) -> Option<&ClientLogin> {
        match self {
            Self::ForMirror(login) => Some(login),
            Self::Nothing | Self::ForRegistry | Self::Invalid => None,
        }
    }
}

pub(crate) async fn serve_token(
    State(front): State<Arc<RegistryFront>>,
    parts: Parts,
    body: Body,
) -> Response<Body> {
    let named = parts.uri.path().strip_prefix("/token/");
    let registry = match named.map(request::of_path) {
        None if front.logins.takes_stored() => None,
        Some(Some(registry)) if front.is_loopback_listener => Some(registry),
        _ => return front.refuse_path(&parts),
    };
    front
        .issue_token(registry, &parts, body, front.accounting.deadline())
        .await
        .unwrap_or_else(RegistryRefusal::into_response)
}

impl RegistryFront {
    async fn issue_token(
        &self,
        mut registry: Option<RegistryName>,
        parts: &Parts,
        body: Body,
        deadline: Instant,
    ) -> Result<Response<Body>, RegistryRefusal> {
        let TokenRequest { account, scopes } = read_request(parts, body, deadline).await?;
        if let (None, Some(account)) = (&registry, &account) {
            registry = self.registry_of_stored(account, &scopes, deadline).await?;
        }
        let token = match registry.zip(account) {
            Some((registry, account)) => {
                let sealed = self.logins.seal.seal(&registry, &account, Instant::now());
                sealed.ok_or_else(|| {
                    RegistryRefusal::unavailable(
                        OciErrorCode::Unauthorized,
                        "no token can be issued",
                    )
                })?
            }
            None => ANONYMOUS_TOKEN.to_owned(),
        };
        let body =
            json!({"token": token, "access_token": token, "expires_in": TOKEN_LIFE.as_secs()});
        let mut response = json_response(StatusCode::OK, body.to_string().into());
        let no_store = HeaderValue::from_static("no-store");
        response
            .headers_mut()
            .insert(header::CACHE_CONTROL, no_store);
        Ok(response)
    }

    /// The registry that gets an account which a client has stored for the mirror. A request
    /// without a scope is a `podman login`: its account is checked, if only one registry can be
    /// meant.
    async fn registry_of_stored(
        &self,
        account: &RegistryAccount,
        scopes: &[String],
        deadline: Instant,
    ) -> Result<Option<RegistryName>, RegistryRefusal> {
        let stored_for = &self.logins.stored_for;
        let ([], [registry]) = (scopes, &stored_for[..]) else {
            let mut named = scopes.iter().filter_map(|scope| {
                let (name, _actions) = scope.strip_prefix("repository:")?.rsplit_once(':')?;
                Some(
                    request::repository(name, None, self.registries())
                        .ok()?
                        .registry,
                )
            });
            return Ok(named.find(|registry| stored_for.contains(registry)));
        };
        let Some(upstream) = self.upstreams.get(registry) else {
            return Ok(None);
        };
        match timeout_at(deadline, upstream.sign_in(None, Some(account))).await {
            Ok(Ok(_)) => Ok(Some(registry.clone())),
            Ok(Err(LoginFailure::Refused(_))) => Err(RegistryRefusal::unauthorized(format!(
                "{registry} does not accept this user name and password"
            ))),
            _ => {
                let message = format!("{registry} cannot check this user name now");
                Err(RegistryRefusal::unavailable(
                    OciErrorCode::Unauthorized,
                    message,
                ))
            }
        }
    }
}

async fn read_request(
    parts: &Parts,
    body: Body,
    deadline: Instant,
) -> Result<TokenRequest, RegistryRefusal> {
    let refusal = |status, message: String| {
        RegistryRefusal::new(status, OciErrorCode::Unsupported, message).and_close()
    };
    let authorization = parts.headers.get(header::AUTHORIZATION);
    let parsed = match parts.method {
        Method::GET => TokenRequest::parse(
            authorization,
            parts.uri.query().unwrap_or_default().as_bytes(),
            false,
        ),
        Method::POST => {
            let Ok(Ok(form)) = timeout_at(deadline, to_bytes(body, MAX_LOGIN_FORM)).await else {
                let message = format!(
                    "the form is incomplete, or larger than {} KiB",
                    MAX_LOGIN_FORM >> 10
                );
                return Err(refusal(StatusCode::PAYLOAD_TOO_LARGE, message));
            };
            TokenRequest::parse(authorization, &form, true)
        }
        _ => {
            let message = "tokens are issued for GET and POST only".to_owned();
            return Err(refusal(StatusCode::METHOD_NOT_ALLOWED, message));
        }
    };
    parsed.map_err(|error| refusal(StatusCode::BAD_REQUEST, error.to_string()))
}
