//! Sends the requests of one pull to the mirror of a node, as a container runtime does.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use darner_e2e::clients::http::{ACCEPT, HttpAnswer};
use darner_e2e::data::image::TestImage;
use darner_proto::digest::Digest;
use darner_service::tcp::first_to_accept;
use http::{Method, Request, header};
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use url::Url;

use crate::event::{DrawnName, Login, REGISTRIES};
use crate::nodes::FRONT_END;
use crate::registry::Registries;
use crate::simulation::OutsideServers as _;

pub(super) struct MirrorClient {
    mirror: SocketAddr,
    registry: &'static str,
    /// For the token service.
    registries: Arc<Registries>,
    token: Option<String>,
}

impl MirrorClient {
    pub(super) fn new(
        mirror: SocketAddr,
        registry: &'static str,
        login: Login,
        registries: &Arc<Registries>,
    ) -> Self {
        Self {
            mirror,
            registry,
            registries: registries.clone(),
            token: login.token().map(str::to_owned),
        }
    }

    /// Sends `HEAD` for the manifest, and returns its digest.
    pub(super) async fn resolve(&mut self, name: DrawnName, image: &TestImage) -> Result<Digest> {
        let path = manifest_path(name, image);
        let head = self.request(Method::HEAD, &path).await?;
        ensure!(head.status == 200, "HEAD {path}: {}", head.status);
        Ok(head.header("docker-content-digest")?.parse()?)
    }

    /// Gets `path` below `/v2/`.
    pub(super) async fn get(&mut self, path: &str) -> Result<HttpAnswer> {
        self.request(Method::GET, path).await
    }

    /// A client without a token follows a challenge, and keeps the token.
    pub(super) async fn request(&mut self, method: Method, path: &str) -> Result<HttpAnswer> {
        let path = format!("/v2/{path}?ns={}", self.registry);
        let answer = self.send(method.clone(), &path).await?;
        let challenge = answer.header("www-authenticate").ok();
        let Some(challenge) = challenge.filter(|_| self.token.is_none()) else {
            return Ok(answer);
        };
        self.token = Some(self.fetch_token(challenge).await.context("no token")?);
        self.send(method, &path).await
    }

    async fn fetch_token(&self, challenge: &str) -> Result<String> {
        let parameter = |name: &str| {
            let (_, rest) = challenge.split_once(&format!("{name}=\""))?;
            rest.split('"').next()
        };
        let query = ["service", "scope"].map(|name| Some((name, parameter(name)?)));
        let realm = parameter("realm").context("no realm")?;
        let url = Url::parse_with_params(realm, query.into_iter().flatten())?;
        let body = if url.host_str().is_some_and(|it| REGISTRIES.contains(&it)) {
            let request = Request::get(url.as_str()).body(Bytes::new())?;
            self.registries.respond(request).await?.into_body()
        } else {
            let path = &url[url::Position::BeforePath..];
            self.send(Method::GET, path).await?.body
        };
        let reply: serde_json::Value = serde_json::from_slice(&body)?;
        let token = reply["token"].as_str();
        Ok(token.with_context(|| reply.to_string())?.to_owned())
    }

    async fn send(&self, method: Method, path: &str) -> Result<HttpAnswer> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, FRONT_END.to_string())
            .header(header::ACCEPT, ACCEPT);
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let (_, stream) = first_to_accept(&[self.mirror], Duration::from_secs(1)).await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let exchange = async move {
            let response = sender.send_request(request.body(Empty::<Bytes>::new())?);
            let (head, body) = response.await?.into_parts();
            Ok(HttpAnswer {
                status: head.status.as_u16(),
                headers: head.headers,
                body: body.collect().await?.to_bytes(),
            })
        };
        // The connection ends when its sender is dropped.
        tokio::join!(exchange, connection).0
    }
}

/// The path below `/v2/`.
pub(super) fn manifest_path(name: DrawnName, image: &TestImage) -> String {
    if name.is_digest {
        format!("{}/manifests/{}", image.repository, image.digest)
    } else {
        format!("{}/manifests/{}", image.repository, image.tag)
    }
}
