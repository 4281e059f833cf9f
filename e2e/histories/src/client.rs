//! Sends the requests of one pull as containerd and Docker do (`core/remotes/docker`), with the
//! settings that Darner writes.
//!
//! Each request goes to the mirror's first entry, then to the registry, and then to the plain
//! address if the settings list it, until one succeeds. The runtime reaches the registry by a route
//! of its own. As before containerd 2.3, it waits for a response for ever.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use darner_e2e::clients::http::{ACCEPT, HttpAnswer};
use darner_proto::digest::Digest;
use darner_service::tcp::first_to_accept;
use http::request::Builder;
use http::{Method, Request, Response, header};
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use url::{Position, Url};

use crate::event::Login;
use crate::nodes::FRONT_END;
use crate::registry::Registries;
use crate::simulation::OutsideServers as _;

const MAX_ATTEMPTS: usize = 5;
pub(super) const CONTAINERD_AGENT: &str = "containerd/v2.1.9";
pub(super) const DOCKER_AGENT: &str =
    "docker/28.5.2 go/go1.25.1 containerd-client/2.1.4 storage-driver/overlayfs";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum RegistryHost {
    FirstEntry,
    Registry,
    PlainAddress,
}

/// A runtime reads its settings at the start of each pull.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClientSettings {
    pub(super) mirror: SocketAddr,
    pub(super) agent: &'static str,
    pub(super) lists_plain_address: bool,
}

pub(super) struct RuntimeClient {
    settings: ClientSettings,
    registries: Arc<Registries>,
    registry: &'static str,
    repository: String,
    login: Login,
    tokens: HashMap<RegistryHost, String>,
    /// The registry has sent the last response itself.
    pub(super) has_bypassed_mirror: bool,
}

impl RuntimeClient {
    pub(super) fn new(
        settings: ClientSettings,
        registries: &Arc<Registries>,
        (registry, repository): (&'static str, String),
        login: Login,
    ) -> Self {
        Self {
            settings,
            registries: registries.clone(),
            registry,
            repository,
            login,
            tokens: HashMap::new(),
            has_bypassed_mirror: false,
        }
    }

    pub(super) async fn resolve(&mut self, reference: &str) -> Result<Digest> {
        let path = format!("manifests/{reference}");
        let head = self.try_hosts(Method::HEAD, &path).await?;
        // The pull gets new tokens for its content.
        self.tokens.clear();
        Ok(head.header("docker-content-digest")?.parse()?)
    }

    /// Gets `path` below the repository.
    pub(super) async fn fetch(&mut self, path: &str) -> Result<Bytes> {
        Ok(self.try_hosts(Method::GET, path).await?.body)
    }

    async fn try_hosts(&mut self, method: Method, path: &str) -> Result<HttpAnswer> {
        let mut failures = Vec::new();
        let last = self
            .settings
            .lists_plain_address
            .then_some(RegistryHost::PlainAddress);
        for host in [RegistryHost::FirstEntry, RegistryHost::Registry]
            .into_iter()
            .chain(last)
        {
            failures.push(match self.request(host, &method, path).await {
                Ok(answer) if answer.status == 200 => return Ok(answer),
                Ok(it) => format!("{} {}", it.status, String::from_utf8_lossy(&it.body)),
                Err(error) => format!("{error:#}"),
            });
        }
        bail!("{method} {path}: {}", failures.join("; "))
    }

    /// Follows challenges, and repeats a request after 429.
    pub(super) async fn request(
        &mut self,
        host: RegistryHost,
        method: &Method,
        path: &str,
    ) -> Result<HttpAnswer> {
        let (registry, path) = (self.registry, format!("v2/{}/{path}", self.repository));
        let url = Url::parse(&match host {
            RegistryHost::FirstEntry => format!("http://{FRONT_END}/first/{path}?ns={registry}"),
            RegistryHost::Registry => format!("https://{registry}/{path}"),
            RegistryHost::PlainAddress => format!("http://{FRONT_END}/{path}?ns={registry}"),
        })?;
        self.has_bypassed_mirror = host == RegistryHost::Registry;
        let mut attempts = 0;
        loop {
            let authorization = self.tokens.get(&host).map(|it| format!("Bearer {it}"));
            let answer = self.send(method, &url, authorization).await?;
            attempts += 1;
            let challenge = answer.header("www-authenticate").unwrap_or_default();
            let has_error = challenge.contains("error=");
            let is_challenged = answer.status == 401
                && challenge.starts_with("Bearer")
                && !(has_error && attempts > 1);
            if attempts == MAX_ATTEMPTS || !is_challenged && answer.status != 429 {
                return Ok(answer);
            }
            if is_challenged && (has_error || !self.tokens.contains_key(&host)) {
                let token = self.fetch_token(challenge).await.context("no token")?;
                self.tokens.insert(host, token);
            }
        }
    }

    async fn fetch_token(&self, challenge: &str) -> Result<String> {
        let parameter = |name: &str| {
            let (_, rest) = challenge.split_once(&format!("{name}=\""))?;
            rest.split('"').next()
        };
        let query = ["service", "scope"].map(|name| Some((name, parameter(name)?)));
        let realm = parameter("realm").context("no realm")?;
        let url = Url::parse_with_params(realm, query.into_iter().flatten())?;
        let credentials = self.login.credentials();
        let answer = self.send(&Method::GET, &url, credentials).await?;
        ensure!(answer.status == 200, "{}", answer.status);
        let reply: serde_json::Value = serde_json::from_slice(&answer.body)?;
        let token = reply["token"].as_str();
        Ok(token.with_context(|| reply.to_string())?.to_owned())
    }

    async fn send(
        &self,
        method: &Method,
        url: &Url,
        authorization: Option<String>,
    ) -> Result<HttpAnswer> {
        let mut request = Request::builder()
            .method(method)
            .header(header::USER_AGENT, self.settings.agent)
            .header(header::ACCEPT, ACCEPT);
        if let Some(authorization) = authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let (head, body) = if url.authority() == FRONT_END.to_string() {
            let request = request.uri(&url[Position::BeforePath..]);
            send_to_mirror(self.settings.mirror, request).await?
        } else {
            let request = request.uri(url.as_str()).body(Bytes::new())?;
            self.registries.respond(request).await?
        }
        .into_parts();
        tracing::debug!(%method, %url, status = head.status.as_u16(), "{:?} at {}", self.login, self.settings.mirror.ip());
        Ok(HttpAnswer {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
        })
    }
}

/// Sends a request over loopback, on a connection of its own.
pub(super) async fn send_to_mirror(
    mirror: SocketAddr,
    request: Builder,
) -> Result<Response<Bytes>> {
    let request = request.header(header::HOST, FRONT_END.to_string());
    let request = request.body(Empty::<Bytes>::new())?;
    let (_, stream) = first_to_accept(&[mirror], Duration::from_secs(1)).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        anyhow::Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
    };
    // The connection ends when its sender is dropped.
    tokio::join!(exchange, connection).0
}
