//! Sends the requests of one pull as containerd does (`core/remotes/docker`), with the `hosts.toml` that `darner setup` writes.
//!
//! Each request goes to the mirror's first entry, then to its second, and then to the registry, until one succeeds. The runtime
//! reaches the registry by a route of its own. As before containerd 2.3, it waits for a response for ever.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use darner_e2e::clients::http::{ACCEPT, HttpAnswer};
use darner_proto::digest::Digest;
use darner_service::tcp::first_to_accept;
use http::{Method, Request, header};
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use url::{Position, Url};

use crate::event::Login;
use crate::nodes::FRONT_END;
use crate::registry::Registries;
use crate::simulation::OutsideServers as _;

const MAX_ATTEMPTS: usize = 5;
const MAX_REDIRECTS: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum RegistryHost {
    FirstEntry,
    SecondEntry,
    Registry,
}

pub(super) struct RuntimeClient {
    mirror: SocketAddr,
    registries: Arc<Registries>,
    registry: &'static str,
    repository: String,
    login: Login,
    /// Each entry of `hosts.toml` has its own tokens, one for each server that it leads to.
    tokens: HashMap<(RegistryHost, String), String>,
    /// The registry has sent the last response itself.
    pub(super) has_bypassed_mirror: bool,
}

impl RuntimeClient {
    pub(super) fn new(
        mirror: SocketAddr,
        registries: &Arc<Registries>,
        (registry, repository): (&'static str, String),
        login: Login,
    ) -> Self {
        Self {
            mirror,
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
        for host in [
            RegistryHost::FirstEntry,
            RegistryHost::SecondEntry,
            RegistryHost::Registry,
        ] {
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
            RegistryHost::FirstEntry => format!("http://{FRONT_END}/redirect/{path}?ns={registry}"),
            RegistryHost::SecondEntry => format!("http://{FRONT_END}/{path}?ns={registry}"),
            RegistryHost::Registry => format!("https://{registry}/{path}"),
        })?;
        let (mut attempts, mut earlier) = (0, None);
        loop {
            let (last, answer) = self.follow(host, method, url.clone()).await?;
            attempts += 1;
            let challenge = answer.header("www-authenticate").unwrap_or_default();
            let has_error = challenge.contains("error=");
            let is_challenged = answer.status == 401
                && challenge.starts_with("Bearer")
                && !(has_error && earlier.as_ref() == Some(&last));
            if attempts == MAX_ATTEMPTS || !is_challenged && answer.status != 429 {
                return Ok(answer);
            }
            let server = (host, last.authority().to_owned());
            if is_challenged && (has_error || !self.tokens.contains_key(&server)) {
                let token = self.fetch_token(challenge).await.context("no token")?;
                self.tokens.insert(server, token);
            }
            earlier = Some(last);
        }
    }

    /// Follows redirects, and returns the last URL with its response.
    async fn follow(
        &mut self,
        host: RegistryHost,
        method: &Method,
        mut url: Url,
    ) -> Result<(Url, HttpAnswer)> {
        for _ in 0..MAX_REDIRECTS {
            let token = self.tokens.get(&(host, url.authority().to_owned()));
            let authorization = token.map(|it| format!("Bearer {it}"));
            let answer = self.send(method, &url, authorization).await?;
            self.has_bypassed_mirror = !is_mirror(&url);
            if answer.status != 307 {
                return Ok((url, answer));
            }
            url = url.join(answer.header("location")?)?;
        }
        Err(anyhow!("too many redirects"))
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
            .header(header::HOST, url.authority())
            .header(header::USER_AGENT, "containerd/v2.1.9")
            .header(header::ACCEPT, ACCEPT);
        if let Some(authorization) = authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let (head, body) = if is_mirror(url) {
            let request = request.uri(&url[Position::BeforePath..]);
            let request = request.body(Empty::<Bytes>::new())?;
            let (_, stream) = first_to_accept(&[self.mirror], Duration::from_secs(1)).await?;
            let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
            let exchange = async move {
                let (head, body) = sender.send_request(request).await?.into_parts();
                anyhow::Ok((head, body.collect().await?.to_bytes()))
            };
            // The connection ends when its sender is dropped.
            tokio::join!(exchange, connection).0?
        } else {
            let request = request.uri(url.as_str()).body(Bytes::new())?;
            self.registries.respond(request).await?.into_parts()
        };
        tracing::debug!(%method, %url, status = head.status.as_u16(), "{:?} at {}", self.login, self.mirror.ip());
        Ok(HttpAnswer {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
        })
    }
}

fn is_mirror(url: &Url) -> bool {
    url.authority() == FRONT_END.to_string()
}
