//! A token server for registries, which issues JSON web tokens signed with ES256. It knows one
//! user.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use axum::extract::{RawQuery, State};
use axum::response::{IntoResponse as _, Response};
use axum::{Json, Router};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use darner_service::clock::now_seconds;
use http::{HeaderMap, StatusCode, header};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::registry::distribution::{ISSUER, RegistryAccess, SERVICE};

/// The lifetime of tokens in seconds.
const LIFETIME: u64 = 300;

#[derive(Debug)]
pub struct TokenServer {
    address: SocketAddr,
    certificate: PathBuf,
    _tasks: JoinSet<()>,
}

/// The user and the public repositories.
#[derive(Debug, Clone)]
pub struct TokenPolicy {
    /// The user that may read all repositories.
    pub user: String,
    pub password: String,
    /// Repositories that can be read without a login.
    pub public: Vec<String>,
}

struct TokenServerState {
    policy: TokenPolicy,
    key: EcdsaKeyPair,
    certificate: Vec<u8>,
}

impl TokenServer {
    /// Starts a token server, with its certificate in a file in `directory`.
    pub async fn start(directory: &Path, policy: TokenPolicy) -> Result<Self> {
        let key = darner_service_identity::new_key()?;
        let certificate = rcgen::CertificateParams::default().self_signed(&key)?;
        let file = directory.join("tokens.pem");
        std::fs::write(&file, certificate.pem())?;
        let pkcs8 = key.serialize_der();
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &pkcs8)
            .map_err(|error| anyhow!("the tokens' key: {error}"))?;
        let server = TokenServerState {
            policy,
            key,
            certificate: certificate.der().to_vec(),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let routes = Router::new().route("/token", axum::routing::get(get).post(post));
        let routes = routes.with_state(Arc::new(server));
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            // The server is aborted at the end of the test.
            let _ = axum::serve(listener, routes).await;
        });
        Ok(Self {
            address,
            certificate: file,
            _tasks: tasks,
        })
    }

    /// The settings of a registry that accepts these tokens.
    pub fn access(&self) -> RegistryAccess {
        RegistryAccess::Token {
            realm: format!("http://{}/token", self.address),
            certificate: self.certificate.clone(),
        }
    }
}

/// Requests of Docker and of podman's library.
async fn get(
    State(server): State<Arc<TokenServerState>>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Response {
    let login = headers.get(header::AUTHORIZATION).map(|value| {
        let encoded = value.to_str().ok()?.strip_prefix("Basic ")?;
        let login = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
        let (user, password) = login.split_once(':')?;
        Some((user.to_owned(), password.to_owned()))
    });
    // podman's library sends an empty user if it has no login.
    let login = login.filter(|login| login.as_ref().is_none_or(|(user, _)| !user.is_empty()));
    server.answer(login, &query.unwrap_or_default())
}

/// Requests of containerd, which follow OAuth 2.
async fn post(State(server): State<Arc<TokenServerState>>, body: String) -> Response {
    let login = field(&body, "username").map(|user| Some((user, field(&body, "password")?)));
    server.answer(login, &body)
}

fn field(form: &str, name: &str) -> Option<String> {
    fields(form, name).next()
}

fn fields(form: &str, name: &str) -> impl Iterator<Item = String> {
    let pairs = reqwest::Url::parse(&format!("http://x/?{form}"));
    let pairs: Vec<_> = pairs
        .map(|url| url.query_pairs().into_owned().collect())
        .unwrap_or_default();
    let mut found = Vec::new();
    for (key, value) in pairs {
        if key == name {
            found.push(value);
        }
    }
    found.into_iter()
}

impl TokenServerState {
    /// `login` is `None` without credentials, and `Some(None)` if they are malformed.
    fn answer(&self, login: Option<Option<(String, String)>>, form: &str) -> Response {
        let authenticated = match &login {
            None => false,
            Some(Some((user, password)))
                if *user == self.policy.user && *password == self.policy.password =>
            {
                true
            }
            Some(_) => return StatusCode::UNAUTHORIZED.into_response(),
        };
        match self.token(authenticated, form) {
            Ok(token) => {
                Json(json!({"token": token, "access_token": token, "expires_in": LIFETIME}))
                    .into_response()
            }
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")).into_response(),
        }
    }

    fn token(&self, authenticated: bool, form: &str) -> Result<String> {
        let scopes: Vec<_> = fields(form, "scope").collect();
        let scopes = scopes.iter().flat_map(|scopes| scopes.split(' '));
        let granted: Vec<Value> = scopes
            .filter_map(|scope| self.granted(authenticated, scope))
            .collect();
        let now = now_seconds();
        let head = json!({
            "typ": "JWT",
            "alg": "ES256",
            "x5c": [BASE64_STANDARD.encode(&self.certificate)],
        });
        let claims = json!({
            "iss": ISSUER, "aud": SERVICE, "sub": if authenticated { &self.policy.user } else { "" },
            "exp": now + LIFETIME, "nbf": now - 10, "iat": now, "jti": now.to_string(),
            "access": granted,
        });
        let part = |value: &Value| BASE64_URL_SAFE_NO_PAD.encode(value.to_string());
        let signed = format!("{}.{}", part(&head), part(&claims));
        let signature = self.key.sign(&SystemRandom::new(), signed.as_bytes());
        let signature = signature.ok().context("no signature")?;
        let signature = BASE64_URL_SAFE_NO_PAD.encode(signature);
        Ok(format!("{signed}.{signature}"))
    }

    /// For a scope like `repository:name:pull,push`. Only reading is granted.
    fn granted(&self, authenticated: bool, scope: &str) -> Option<Value> {
        let (kind, rest) = scope.split_once(':')?;
        let (name, _) = rest.rsplit_once(':')?;
        let allowed = authenticated || self.policy.public.iter().any(|public| public == name);
        allowed.then(|| json!({"type": kind, "name": name, "actions": ["pull"]}))
    }
}
