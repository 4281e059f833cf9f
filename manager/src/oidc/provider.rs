//! The client of the identity provider: its metadata (OpenID Connect Discovery 1.0), its signing
//! keys, a token for a code (RFC 6749, with RFC 7636), and further claims of a user (UserInfo).
//! Redirects are not followed, and the size of responses is limited.

use std::time::Duration;

use darner_service::secret::Secret;
use jsonwebtoken::jwk::JwkSet;
use parking_lot::Mutex;
use reqwest::header::ACCEPT;
use reqwest::{Client, RequestBuilder, redirect};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;
use url::Url;

/// Timeout of a request: a user is waiting for the page.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE: usize = 1 << 20;
/// How long metadata and keys are cached.
const CACHE_TIME: Duration = Duration::from_secs(600);
/// A token with an unknown key reloads the keys, but no more often than this.
const MIN_RELOAD_PAUSE: Duration = Duration::from_secs(30);

/// The provider, with its cached metadata.
#[derive(Debug)]
pub(super) struct Provider {
    http: Client,
    issuer: String,
    client_id: String,
    client_secret: Option<Secret>,
    known: Mutex<Option<CachedProvider>>,
}

#[derive(Debug, Clone)]
struct CachedProvider {
    when: Instant,
    endpoints: ProviderEndpoints,
    keys: JwkSet,
}

#[derive(Debug, Clone)]
struct ProviderEndpoints {
    authorization_endpoint: Url,
    token_endpoint: Url,
    jwks_uri: Url,
    userinfo_endpoint: Option<Url>,
    /// Whether the client secret is sent in the form and not in a header.
    secret_in_form: bool,
}

#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    #[serde(default)]
    token_endpoint_auth_methods_supported: Vec<String>,
}

/// The tokens for a code.
#[derive(Deserialize)]
pub(super) struct TokenResponse {
    pub(super) id_token: String,
    /// Authorizes requests to the UserInfo endpoint.
    access_token: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum ProviderError {
    /// The HTTP client cannot be created.
    #[error("the HTTP client cannot be created")]
    Http(#[source] reqwest::Error),
    #[error("the provider does not answer at {0}")]
    Unreachable(&'static str, #[source] reqwest::Error),
    /// It responds with an error.
    #[error("the provider responded with {status} at {what}")]
    Refused {
        /// The requested endpoint.
        what: &'static str,
        status: u16,
    },
    #[error("the provider's response at {what} is invalid: {why}")]
    Invalid {
        /// The requested endpoint.
        what: &'static str,
        why: String,
    },
}

impl Provider {
    pub(super) fn new(
        issuer: String,
        client_id: String,
        client_secret: Option<Secret>,
    ) -> Result<Self, ProviderError> {
        let http = Client::builder()
            .timeout(RESPONSE_TIMEOUT)
            .redirect(redirect::Policy::none())
            .build()
            .map_err(ProviderError::Http)?;
        Ok(Self {
            http,
            issuer,
            client_id,
            client_secret,
            known: Mutex::default(),
        })
    }

    /// The URL where users log in.
    pub(super) async fn authorization_endpoint(&self) -> Result<Url, ProviderError> {
        Ok(self
            .known(CACHE_TIME)
            .await?
            .endpoints
            .authorization_endpoint)
    }

    /// The cached signing keys.
    pub(super) async fn keys(&self) -> Result<JwkSet, ProviderError> {
        Ok(self.known(CACHE_TIME).await?.keys)
    }

    /// The signing keys, reloaded if they are not fresh: for a key that is not in the cache.
    pub(super) async fn newer_keys(&self) -> Result<JwkSet, ProviderError> {
        Ok(self.known(MIN_RELOAD_PAUSE).await?.keys)
    }

    /// The claims at the UserInfo endpoint; `None` if the provider has none.
    pub(super) async fn user_info(
        &self,
        tokens: &TokenResponse,
    ) -> Result<Option<Value>, ProviderError> {
        let endpoints = self.known(CACHE_TIME).await?.endpoints;
        let (Some(url), Some(token)) = (endpoints.userinfo_endpoint, &tokens.access_token) else {
            return Ok(None);
        };
        let request = self.http.get(url).bearer_auth(token);
        fetch_json("its UserInfo endpoint", request).await.map(Some)
    }

    /// Exchanges a code for tokens.
    pub(super) async fn redeem(
        &self,
        code: &str,
        verifier: &str,
        redirect: &str,
    ) -> Result<TokenResponse, ProviderError> {
        let endpoints = self.known(CACHE_TIME).await?.endpoints;
        let mut request = self.http.post(endpoints.token_endpoint);
        let mut fields = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", redirect),
            ("code_verifier", verifier),
            ("client_id", &self.client_id),
        ];
        if let Some(secret) = &self.client_secret {
            if endpoints.secret_in_form {
                fields.push(("client_secret", secret.reveal()))
            } else {
                // Both parts are form-encoded first (RFC 6749, section 2.3.1).
                let (id, secret) = (encoded(&self.client_id), encoded(secret.reveal()));
                request = request.basic_auth(id, Some(secret));
            }
        }
        let kind = "application/x-www-form-urlencoded";
        let request = request.header("content-type", kind).body(form(&fields));
        fetch_json("its token endpoint", request).await
    }

    async fn known(&self, max_age: Duration) -> Result<CachedProvider, ProviderError> {
        let known = self.known.lock().clone();
        if let Some(known) = known.filter(|known| known.when.elapsed() < max_age) {
            return Ok(known);
        }
        let endpoints = self.endpoints().await?;
        let keys = self.http.get(endpoints.jwks_uri.clone());
        let known = CachedProvider {
            when: Instant::now(),
            keys: fetch_json("its keys", keys).await?,
            endpoints,
        };
        *self.known.lock() = Some(known.clone());
        Ok(known)
    }

    async fn endpoints(&self) -> Result<ProviderEndpoints, ProviderError> {
        let what = "/.well-known/openid-configuration";
        let url = format!("{}{what}", self.issuer.trim_end_matches('/'));
        let document: DiscoveryDocument = fetch_json(what, self.http.get(url)).await?;
        let invalid = |why: String| ProviderError::Invalid { what, why };
        if document.issuer != self.issuer {
            let issuer = &document.issuer;
            let why = format!("its issuer is {issuer:?}, not what [oidc] issuer says");
            return Err(invalid(why));
        }
        // If the issuer uses TLS, so must the endpoints.
        let secure = self.issuer.starts_with("https:");
        let parse_url = |text: &str| match Url::parse(text) {
            Ok(url) if url.scheme() == "https" || !secure => Ok(url),
            _ => Err(invalid(format!("{text:?} is no https URL"))),
        };
        let methods = &document.token_endpoint_auth_methods_supported;
        let supports = |wanted: &str| methods.iter().any(|method| method == wanted);
        Ok(ProviderEndpoints {
            authorization_endpoint: parse_url(&document.authorization_endpoint)?,
            token_endpoint: parse_url(&document.token_endpoint)?,
            jwks_uri: parse_url(&document.jwks_uri)?,
            userinfo_endpoint: document
                .userinfo_endpoint
                .as_deref()
                .map(parse_url)
                .transpose()?,
            secret_in_form: supports("client_secret_post") && !supports("client_secret_basic"),
        })
    }
}

fn form(fields: &[(&str, &str)]) -> String {
    let mut form = url::form_urlencoded::Serializer::new(String::new());
    form.extend_pairs(fields);
    form.finish()
}

fn encoded(text: &str) -> String {
    url::form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

async fn fetch_json<T: DeserializeOwned>(
    what: &'static str,
    request: RequestBuilder,
) -> Result<T, ProviderError> {
    // The URL may contain a secret.
    let unreachable = |error: reqwest::Error| ProviderError::Unreachable(what, error.without_url());
    let mut response = request
        .header(ACCEPT, "application/json")
        .send()
        .await
        .map_err(unreachable)?;
    let status = response.status();
    if !status.is_success() {
        let status = status.as_u16();
        return Err(ProviderError::Refused { what, status });
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(unreachable)? {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_RESPONSE {
            let why = format!("it is longer than {MAX_RESPONSE} bytes");
            return Err(ProviderError::Invalid { what, why });
        }
    }
    serde_json::from_slice(&body).map_err(|error| ProviderError::Invalid {
        what,
        why: error.to_string(),
    })
}
