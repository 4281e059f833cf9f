//! The registry of an environment, its token service and the company's cache: one mock behind TLS,
//! which tells them apart by the `Host` header.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use darner_mock::{BLOB, MANIFEST, MockRegistry, MockRequest, MockResponse};
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::{Environment, LoginKind};
use crate::network::authority::TestAuthority;
use crate::registry::comparison::image::{SimulatedImage, layer};
use crate::registry::quirks::network::forward;

pub const LOGIN: (&str, &str) = ("robot", "password-that-no-log-may-show");
/// The repository that the cache refuses.
pub const UNAPPROVED: &str = "team/unapproved";
pub(super) const CACHE_HOST: &str = "cache.corp.example";
/// Of the registry, and of a token service that is elsewhere.
pub(super) const PORTS: [u16; 2] = [443, 8443];
const ANONYMOUS_TOKEN: &str = "anonymous-token";
const ROBOTS_TOKEN: &str = "token-of-the-robot";

#[derive(Debug)]
pub struct CompanyRegistry {
    pub mock: MockRegistry,
    /// The bytes of blobs that were sent, by path.
    sent: Arc<Mutex<HashMap<String, usize>>>,
    name: &'static str,
    next_layer: AtomicU64,
    _listeners: JoinSet<Result<()>>,
}

#[derive(Debug)]
pub struct PushedImage {
    pub repository: String,
    /// With the registry and the tag.
    pub reference: String,
    pub content: Arc<SimulatedImage>,
}

impl CompanyRegistry {
    /// Listens on all addresses of the caller's network namespace.
    pub(super) async fn start(environment: Environment, authority: &TestAuthority) -> Result<Self> {
        let sent = Arc::<Mutex<HashMap<String, usize>>>::default();
        let counted = sent.clone();
        let mock = MockRegistry::with_quirk(move |request, normal| {
            let response = guard(environment, request).unwrap_or(normal);
            if request.is_blob() && !request.is_head() && response.status < 300 {
                *counted.lock().entry(request.path.clone()).or_default() += response.body.len();
            }
            response
        });
        let pair = authority.certify("registry", &[environment.registry.host(), CACHE_HOST])?;
        let mut listeners = JoinSet::new();
        for port in PORTS {
            let listener = TcpListener::bind(("0.0.0.0", port)).await?;
            let (tls, address) = (
                TlsAcceptor::from(pair.server_config()?),
                mock.server.address(),
            );
            listeners.spawn(async move {
                let mut connections = JoinSet::new();
                loop {
                    let (client, _) = listener.accept().await?;
                    connections.spawn(forward(client, tls.clone(), Duration::ZERO, address));
                }
            });
        }
        Ok(Self {
            mock,
            sent,
            name: environment.registry.name(),
            next_layer: AtomicU64::new(1),
            _listeners: listeners,
        })
    }

    /// Adds an image with new layers of these sizes, under the tag `v1`.
    pub fn push(&self, repository: &str, sizes: &[usize]) -> PushedImage {
        let new_layer =
            |size: &usize| layer(self.next_layer.fetch_add(1, Ordering::Relaxed), *size);
        let content =
            SimulatedImage::new(repository, &sizes.iter().map(new_layer).collect::<Vec<_>>());
        for (digest, bytes) in &content.contents {
            let is_manifest = *digest == content.digest;
            self.mock
                .put(repository, if is_manifest { MANIFEST } else { BLOB }, bytes);
        }
        self.mock.tag(repository, "v1", content.digest);
        PushedImage {
            repository: repository.to_owned(),
            reference: format!("{}/{repository}:v1", self.name),
            content,
        }
    }

    /// The copies of the layer that the registry and the cache have sent most often.
    pub fn copies(&self, image: &PushedImage) -> f64 {
        let sent = self.sent.lock();
        let copies = image.content.layers.iter().map(|digest| {
            let bytes = sent.get(&format!("/v2/{}/blobs/{digest}", image.repository));
            bytes.copied().unwrap_or(0) as f64 / image.content.contents[digest].len() as f64
        });
        copies.fold(0.0, f64::max)
    }

    pub fn requests_past_the_cache(&self) -> usize {
        self.mock
            .server
            .seen()
            .iter()
            .filter(|request| !is_for_cache(request))
            .count()
    }
}

fn is_for_cache(request: &MockRequest) -> bool {
    request.header("host").starts_with(CACHE_HOST)
}

fn basic(user: &str, password: &str) -> String {
    format!(
        "Basic {}",
        BASE64_STANDARD.encode(format!("{user}:{password}"))
    )
}

/// The response to a request that does not get as far as the content.
fn guard(environment: Environment, request: &MockRequest) -> Option<MockResponse> {
    if request.path == "/token" {
        return Some(issue_token(request));
    }
    let path = request.path.strip_prefix("/v2/")?;
    let repository = path.rsplitn(3, '/').nth(2);
    if is_for_cache(request) && repository == Some(UNAPPROVED) {
        return Some(MockResponse::refusal(403));
    }
    let challenge = |text: &str| MockResponse::refusal(401).with("www-authenticate", text);
    let (shown, host) = (request.header("authorization"), request.header("host"));
    let service = match environment.login {
        LoginKind::Open => return None,
        LoginKind::Passwords => {
            let is_refused = environment.is_private && shown != basic(LOGIN.0, LOGIN.1);
            return is_refused.then(|| challenge(r#"Basic realm="registry""#));
        }
        LoginKind::Tokens => host.to_owned(),
        LoginKind::TokensElsewhere => format!("{host}:{}", PORTS[1]),
    };
    // As Distribution answers.
    let error = match shown.strip_prefix("Bearer ") {
        Some(ANONYMOUS_TOKEN) if environment.is_private && repository.is_some() => {
            r#",error="insufficient_scope""#
        }
        Some(ANONYMOUS_TOKEN | ROBOTS_TOKEN) => return None,
        Some(_) => r#",error="invalid_token""#,
        None => "",
    };
    let scope = repository.map(|name| format!(r#",scope="repository:{name}:pull""#));
    let scope = scope.unwrap_or_default();
    Some(challenge(&format!(
        r#"Bearer realm="https://{service}/token",service="registry"{scope}{error}"#
    )))
}

/// Takes a login from the header of a `GET`, or from the form of a `POST`.
fn issue_token(request: &MockRequest) -> MockResponse {
    let form = request.field("username").zip(request.field("password"));
    let form = form.map(|(user, password)| basic(&user, &password));
    let token = match form.as_deref().unwrap_or(request.header("authorization")) {
        "" => ANONYMOUS_TOKEN,
        login if login == basic(LOGIN.0, LOGIN.1) => ROBOTS_TOKEN,
        _ => return MockResponse::refusal(401),
    };
    let body = json!({"token": token, "access_token": token, "expires_in": 300});
    MockResponse::typed(200, "application/json", body.to_string())
}
