//! A client that sends the requests of a container runtime: first without credentials, then as the
//! challenge demands, and after an error to the next host. Its retries are those of containerd 1.6
//! and 1.7 (`remotes/docker`).

use std::fmt;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use darner_proto::digest::Digest;
use http::{Method, header};
use serde_json::Value;
use tokio::time::Instant;

use super::registry::{SENDER, SimulatedRegistry, basic, is_outage, password};
use super::state::{ContentRequest, Wanted};
use crate::clients::http::ACCEPT;
use crate::darner::Darner;
use crate::wait::WAIT_LIMIT;

/// The sender of a runtime that has no mirror.
pub const DIRECT: &str = "direct";
/// The sender of a runtime that has a mirror, for its tokens and its second tries.
pub const RUNTIME: &str = "runtime";
/// containerd sends a request this often while the answer is 401 or 429.
const TRIES: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuntimeStyle {
    /// Resolves the name by `HEAD`. Then starts again without credentials, so the first `GET` gets
    /// a challenge of its own.
    Containerd,
    /// The same with one credential for the whole pull, as Docker does.
    KeepsCredential,
    /// Resolves the name by `GET`, as Podman does.
    GetsName,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostAnswer {
    Content(Digest),
    /// A 4xx other than 429, also from the token service.
    Refusal(u16),
    /// 429, 5xx or no answer, also from the token service.
    Outage(String),
    /// A success with another body than its digest says.
    WrongBytes,
}

/// The last response of one host to a request.
#[derive(Debug, Clone)]
pub struct HostReply {
    pub answer: HostAnswer,
    pub has_warning: bool,
    /// The credential that the runtime sent.
    pub authorization: Option<String>,
    pub body: Bytes,
    /// Of all responses, in order.
    pub statuses: Vec<u16>,
}

impl HostReply {
    pub fn says(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.body).contains(text)
    }
}

impl fmt::Display for HostReply {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?} ", self.statuses)?;
        let body = String::from_utf8_lossy(&self.body);
        match &self.answer {
            HostAnswer::Content(digest) => write!(out, "{digest}")?,
            HostAnswer::Refusal(status) => write!(out, "refusal {status} {body}")?,
            HostAnswer::Outage(what) => write!(out, "outage ({what}) {body}")?,
            HostAnswer::WrongBytes => write!(out, "wrong bytes")?,
        }
        if self.has_warning {
            write!(out, " with a Warning")?;
        }
        Ok(())
    }
}

#[derive(Debug, Clone)]
pub struct RuntimeStep {
    pub request: ContentRequest,
    /// From the mirror, if the runtime has one.
    pub reply: HostReply,
    pub replied_at: Instant,
    /// From the registry, after an error of the mirror.
    pub fallback: Option<HostReply>,
}

impl RuntimeStep {
    pub fn last(&self) -> &HostReply {
        self.fallback.as_ref().unwrap_or(&self.reply)
    }

    pub fn digest(&self) -> Option<Digest> {
        match self.last().answer {
            HostAnswer::Content(digest) => Some(digest),
            _ => None,
        }
    }
}

impl fmt::Display for RuntimeStep {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.request, self.reply)?;
        match &self.fallback {
            Some(fallback) => write!(out, "; then at the registry: {fallback}"),
            None => Ok(()),
        }
    }
}

/// The steps of a pull, up to the first that failed.
#[derive(Debug, Clone)]
pub struct RuntimePull {
    pub steps: Vec<RuntimeStep>,
}

impl RuntimePull {
    /// The digest of the image, if the pull succeeded.
    pub fn image(&self) -> Option<Digest> {
        self.steps.last()?.digest()?;
        self.steps.first()?.digest()
    }

    pub fn has_fallen_back(&self) -> bool {
        self.steps.iter().any(|step| step.fallback.is_some())
    }
}

impl fmt::Display for RuntimePull {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut steps = self.steps.iter();
        steps.try_for_each(|step| writeln!(out, "      {step}"))
    }
}

#[derive(Debug)]
struct RuntimeHost {
    url: String,
    query: String,
    /// None for a mirror, which must not pass the header on.
    sender: Option<&'static str>,
    authorization: Option<String>,
}

#[derive(Debug)]
pub struct SimulatedRuntime {
    http: reqwest::Client,
    account: Option<&'static str>,
    style: RuntimeStyle,
    sender: &'static str,
    /// The mirror, if there is one, and the registry.
    hosts: Vec<RuntimeHost>,
}

impl SimulatedRuntime {
    /// A containerd without a mirror.
    pub fn direct(registry: &SimulatedRegistry, account: Option<&'static str>) -> Result<Self> {
        Self::of_registry(registry, account, DIRECT)
    }

    /// A containerd that asks `mirror` first.
    pub fn through(
        mirror: &Darner,
        registry: &SimulatedRegistry,
        account: Option<&'static str>,
    ) -> Result<Self> {
        let mut runtime = Self::of_registry(registry, account, RUNTIME)?;
        let host = RuntimeHost {
            url: mirror.url("registry")?,
            query: format!("?ns={}", registry.name),
            sender: None,
            authorization: None,
        };
        runtime.hosts.insert(0, host);
        Ok(runtime)
    }

    fn of_registry(
        registry: &SimulatedRegistry,
        account: Option<&'static str>,
        sender: &'static str,
    ) -> Result<Self> {
        // Without authorities: reading the system's takes longer than a pull.
        let http = reqwest::Client::builder().no_proxy().tls_certs_only([]);
        Ok(Self {
            http: http.timeout(WAIT_LIMIT).build()?,
            account,
            style: RuntimeStyle::Containerd,
            sender,
            hosts: vec![RuntimeHost {
                url: registry.url(sender),
                query: String::new(),
                sender: Some(sender),
                authorization: None,
            }],
        })
    }

    pub fn with_style(self, style: RuntimeStyle) -> Self {
        Self { style, ..self }
    }

    /// The first request of a pull, which is all that a runtime sends if it has the image.
    pub async fn resolve(&mut self, repository: &str, name: &Wanted) -> RuntimeStep {
        let method = match self.style {
            RuntimeStyle::GetsName => Method::GET,
            RuntimeStyle::Containerd | RuntimeStyle::KeepsCredential => Method::HEAD,
        };
        let request = ContentRequest::new(method, repository, name.clone());
        let step = self.ask(&request).await;
        if self.style == RuntimeStyle::Containerd {
            self.forget_credentials();
        }
        step
    }

    pub async fn pull(&mut self, repository: &str, name: &Wanted) -> Result<RuntimePull> {
        let get = |wanted| ContentRequest::new(Method::GET, repository, wanted);
        let mut steps = vec![self.resolve(repository, name).await];
        if let Some(digest) = steps[0].digest()
            && steps[0].request.method == Method::HEAD
        {
            steps.push(self.ask(&get(Wanted::Manifest(digest))).await);
        }
        let blobs = match steps.last().filter(|step| step.digest().is_some()) {
            Some(manifest) => listed_blobs(&manifest.last().body)?,
            None => Vec::new(),
        };
        for blob in blobs {
            let step = self.ask(&get(Wanted::Blob(blob))).await;
            let has_failed = step.digest().is_none();
            steps.push(step);
            if has_failed {
                break;
            }
        }
        if self.style == RuntimeStyle::Containerd {
            self.forget_credentials();
        }
        Ok(RuntimePull { steps })
    }

    fn forget_credentials(&mut self) {
        for host in &mut self.hosts {
            host.authorization = None;
        }
    }

    pub async fn ask(&mut self, request: &ContentRequest) -> RuntimeStep {
        let reply = self.ask_host(0, request).await;
        let replied_at = Instant::now();
        let is_error = matches!(reply.answer, HostAnswer::Refusal(_) | HostAnswer::Outage(_));
        let mut fallback = None;
        if is_error && self.hosts.len() > 1 {
            fallback = Some(self.ask_host(1, request).await);
        }
        RuntimeStep {
            request: request.clone(),
            reply,
            replied_at,
            fallback,
        }
    }

    async fn ask_host(&mut self, host: usize, request: &ContentRequest) -> HostReply {
        let mut reply = HostReply {
            answer: HostAnswer::Outage(String::new()),
            has_warning: false,
            authorization: None,
            body: Bytes::new(),
            statuses: Vec::new(),
        };
        if let Err(error) = self.exchange(host, request, &mut reply).await {
            reply.answer = HostAnswer::Outage(error.root_cause().to_string());
        }
        reply
    }

    /// Sends the request until there is no reason to repeat it. `reply` has the last response.
    async fn exchange(
        &mut self,
        host: usize,
        request: &ContentRequest,
        reply: &mut HostReply,
    ) -> Result<()> {
        let is_get_style = self.style == RuntimeStyle::GetsName;
        let tries = if is_get_style { 2 } else { TRIES };
        loop {
            let response = self.send(&self.hosts[host], request).await?;
            let status = response.status().as_u16();
            let text = |name| Some(response.headers().get(name)?.to_str().ok()?.to_owned());
            let (challenge, named) = (text("www-authenticate"), text("docker-content-digest"));
            reply.has_warning = text("warning").is_some();
            reply.authorization = self.hosts[host].authorization.clone();
            reply.statuses.push(status);
            reply.body = response.bytes().await?;
            reply.answer = match status {
                200 => content(request, named, &reply.body),
                _ => failure(status),
            };
            let challenge = match (status, challenge) {
                _ if reply.statuses.len() == tries => return Ok(()),
                (429, _) => continue,
                (401, Some(challenge)) if !challenge.is_empty() => challenge,
                _ => return Ok(()),
            };
            if challenge.starts_with("Basic") {
                let Some(account) = self.account else {
                    return Ok(());
                };
                self.hosts[host].authorization = Some(basic(account));
            } else if challenge.contains("error=") && reply.statuses.len() > 1 {
                return Ok(());
            } else if challenge.contains("error=") || reply.authorization.is_none() {
                match self.token(&challenge, &request.repository).await? {
                    Ok(token) => self.hosts[host].authorization = Some(token),
                    Err(status) => {
                        reply.answer = failure(status);
                        reply.body = "(from the token service)".into();
                        return Ok(());
                    }
                }
            }
        }
    }

    async fn send(
        &self,
        host: &RuntimeHost,
        request: &ContentRequest,
    ) -> Result<reqwest::Response> {
        let (repository, wanted) = (&request.repository, &request.wanted);
        let url = format!("{}/v2/{repository}/{wanted}{}", host.url, host.query);
        let mut builder = self.http.request(request.method.clone(), url);
        if let Some(sender) = host.sender {
            builder = builder.header(SENDER, sender);
        }
        if let Some(authorization) = &host.authorization {
            builder = builder.header(header::AUTHORIZATION, authorization);
        }
        Ok(builder.header(header::ACCEPT, ACCEPT).send().await?)
    }

    /// The `Authorization` header with a new token, or the status of the token service.
    async fn token(&self, challenge: &str, repository: &str) -> Result<Result<String, u16>> {
        let realm = challenge.split("realm=\"").nth(1);
        let realm = realm.and_then(|rest| rest.split('"').next());
        let realm = realm.with_context(|| format!("no realm in {challenge}"))?;
        let fields = format!("service=simulated&scope=repository:{repository}:pull");
        let response = match self.post_for_token(realm, &fields).await? {
            Some(response) => response,
            None => {
                let mut builder = self.http.get(format!("{realm}?{fields}"));
                if let Some(account) = self.account {
                    builder = builder.header(header::AUTHORIZATION, basic(account));
                }
                builder.header(SENDER, self.sender).send().await?
            }
        };
        if response.status() != 200 {
            return Ok(Err(response.status().as_u16()));
        }
        let body: Value = serde_json::from_slice(&response.bytes().await?)?;
        let token = body["token"].as_str().context("no token")?;
        Ok(Ok(format!("Bearer {token}")))
    }

    /// containerd first posts its password, as in OAuth 2. None if the runtime uses `GET` instead,
    /// or falls back to it.
    async fn post_for_token(&self, realm: &str, fields: &str) -> Result<Option<reqwest::Response>> {
        let (Some(account), RuntimeStyle::Containerd) = (self.account, self.style) else {
            return Ok(None);
        };
        let password = password(account);
        let form = format!("{fields}&grant_type=password&username={account}&password={password}");
        let builder = self.http.post(realm).header(SENDER, self.sender);
        let builder = builder.header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let response = builder.body(form).send().await?;
        let falls_back = matches!(response.status().as_u16(), 400 | 401 | 404 | 405);
        Ok((!falls_back).then_some(response))
    }
}

fn failure(status: u16) -> HostAnswer {
    if is_outage(status) {
        return HostAnswer::Outage(status.to_string());
    }
    HostAnswer::Refusal(status)
}

fn content(request: &ContentRequest, named: Option<String>, body: &[u8]) -> HostAnswer {
    let named = named.and_then(|digest| digest.parse().ok());
    match request.wanted.digest().or(named) {
        Some(digest) if request.method == Method::HEAD || digest.matches(body) => {
            HostAnswer::Content(digest)
        }
        _ => HostAnswer::WrongBytes,
    }
}

/// The configuration and the layers of a manifest.
fn listed_blobs(manifest: &[u8]) -> Result<Vec<Digest>> {
    let manifest: Value = serde_json::from_slice(manifest)?;
    let layers = manifest["layers"].as_array().context("no layers")?;
    let descriptors = std::iter::once(&manifest["config"]).chain(layers);
    descriptors
        .map(|descriptor| {
            Ok(descriptor["digest"]
                .as_str()
                .context("no digest")?
                .parse()?)
        })
        .collect()
}
