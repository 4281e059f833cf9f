//! Serves a [`RegistryState`] with its token service, and records each request with its sender.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use axum::body::Body;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use darner_proto::digest::Digest;
use futures_util::{StreamExt as _, stream};
use http::request::Parts;
use http::{Method, Request, Response, header, response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::image::{MANIFEST_TYPE, SimulatedImage, is_layer};
use super::state::{
    AuthScheme, ContentRequest, RegistryOutage, RegistryRefusal, RegistryState, Requester, Wanted,
};

/// The accounts of every simulated registry.
pub const ACCOUNTS: [&str; 3] = ["alice", "bob", "carol"];
/// Names the sender of a request. Without it the first path element does, which is another for each node.
pub(super) const SENDER: &str = "x-test-sender";
const CHUNK: usize = 64 << 10;

pub fn password(account: &str) -> String {
    format!("password-of-{account}")
}

pub(super) fn basic(account: &str) -> String {
    let pair = format!("{account}:{}", password(account));
    format!("Basic {}", BASE64_STANDARD.encode(pair))
}

/// How the registry sends layers.
#[derive(Debug, Clone, Copy, Default)]
pub struct BlobDelivery {
    pub ignores_range: bool,
    /// Sends chunks without `Content-Length`.
    pub omits_length: bool,
    /// Before the headers of each response for a blob.
    pub latency: Duration,
    /// Before each 64 KiB, so that a client which hangs up is sent little.
    pub pause: Duration,
    /// Answers each sender's first `GET` of a layer with 429.
    pub throttles_once: bool,
}

#[derive(Debug, Clone)]
pub struct RegistryLogEntry {
    pub time: Instant,
    pub sender: String,
    /// For the token service, the repository of the scope.
    pub repository: String,
    /// None for the token service and for `/v2/`.
    pub request: Option<ContentRequest>,
    pub is_for_token: bool,
    pub requester: Requester,
    pub authorization: Option<String>,
    pub range: Option<String>,
    /// None if the connection was closed instead.
    pub status: Option<u16>,
    /// The content that the response has or describes.
    pub digest: Option<Digest>,
    /// Whether anonymous clients could get that content under the same name.
    pub is_public: bool,
    /// Whether that content is a layer, and no manifest or configuration.
    pub is_layer: bool,
}

impl RegistryLogEntry {
    pub fn is_outage(&self) -> bool {
        self.status.is_none_or(is_outage)
    }

    pub fn is_challenge(&self) -> bool {
        self.status == Some(401) && self.requester == Requester::NoCredential
    }

    pub fn is_manifest_get(&self) -> bool {
        let request = self.request.as_ref();
        request.is_some_and(ContentRequest::is_manifest_get)
    }
}

pub(super) fn is_outage(status: u16) -> bool {
    status == 429 || status >= 500
}

impl fmt::Display for RegistryLogEntry {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:<9}", self.sender)?;
        match &self.request {
            Some(request) => write!(out, "{request}")?,
            None if self.is_for_token => write!(out, "token for {}", self.repository)?,
            None => write!(out, "/v2/")?,
        }
        if let Some(range) = &self.range {
            write!(out, " {range}")?;
        }
        write!(out, " as {:?}: ", self.requester)?;
        match (self.status, self.digest) {
            (Some(status), Some(digest)) => write!(out, "{status} {digest}"),
            (Some(status), None) => write!(out, "{status}"),
            (None, _) => write!(out, "connection closed"),
        }
    }
}

/// One line for each entry.
pub fn describe(entries: &[RegistryLogEntry]) -> String {
    let lines = entries.iter().map(|entry| format!("      {entry}\n"));
    lines.collect()
}

#[derive(Debug, Default)]
struct SharedRegistry {
    state: Mutex<RegistryState>,
    delivery: Mutex<BlobDelivery>,
    /// The account and repository of each token, by its `Authorization` header.
    tokens: Mutex<HashMap<String, (Option<&'static str>, String)>>,
    throttled_senders: Mutex<HashSet<String>>,
    log: Mutex<Vec<RegistryLogEntry>>,
    blob_bytes: AtomicUsize,
}

#[derive(Debug)]
pub struct SimulatedRegistry {
    /// As in the names of images.
    pub name: String,
    /// The value of `public_registry` for the nodes; None for its default.
    pub public_registry: Option<bool>,
    address: SocketAddr,
    shared: Arc<SharedRegistry>,
    _server: JoinSet<()>,
}

impl SimulatedRegistry {
    pub async fn start(name: &str, state: RegistryState) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let shared = Arc::new(SharedRegistry {
            state: Mutex::new(state),
            ..SharedRegistry::default()
        });
        let mut server = JoinSet::new();
        server.spawn(serve(listener, shared.clone()));
        Ok(Self {
            name: name.to_owned(),
            public_registry: None,
            address,
            shared,
            _server: server,
        })
    }

    /// The URL at which requests are recorded as those of `sender`.
    pub fn url(&self, sender: &str) -> String {
        format!("http://{}/{sender}", self.address)
    }

    pub fn state(&self) -> MutexGuard<'_, RegistryState> {
        self.shared.state.lock()
    }

    pub fn deliver(&self, delivery: BlobDelivery) {
        *self.shared.delivery.lock() = delivery;
    }

    pub fn request_count(&self) -> usize {
        self.shared.log.lock().len()
    }

    /// The requests after the first `count`.
    pub fn requests_after(&self, count: usize) -> Vec<RegistryLogEntry> {
        self.shared.log.lock()[count..].to_vec()
    }

    /// The bytes of all blobs that the registry has sent, in multiples of the blobs of `image`.
    pub fn copies(&self, image: &SimulatedImage) -> f64 {
        let size: usize = image.blobs().map(|blob| image.contents[&blob].len()).sum();
        self.shared.blob_bytes.load(Ordering::Relaxed) as f64 / size as f64
    }

    /// Waits until no request and no byte was added for `pause`, so that a count includes what nodes do in the background.
    pub async fn quiet(&self, pause: Duration) {
        let bytes = &self.shared.blob_bytes;
        let progress = || (self.request_count(), bytes.load(Ordering::Relaxed));
        loop {
            let before = progress();
            tokio::time::sleep(pause).await;
            if progress() == before {
                return;
            }
        }
    }
}

async fn serve(listener: TcpListener, shared: Arc<SharedRegistry>) {
    let mut connections = JoinSet::new();
    while let Ok((socket, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        // Fails only for a connection that is closed already.
        let _ = socket.set_nodelay(true);
        let shared = shared.clone();
        let service = service_fn(move |request| shared.clone().answer(request));
        connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
    }
}

fn header_text(parts: &Parts, name: &str) -> Option<String> {
    Some(parts.headers.get(name)?.to_str().ok()?.to_owned())
}

fn form_field(form: &str, name: &str) -> Option<String> {
    let mut pairs = form.split('&').filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.find(|(key, _)| *key == name)?;
    let value = percent_encoding::percent_decode_str(value);
    Some(value.decode_utf8_lossy().into_owned())
}

fn parse_request(method: &Method, path: &str) -> Option<ContentRequest> {
    let (rest, reference) = path.strip_prefix("v2/")?.rsplit_once('/')?;
    let (repository, kind) = rest.rsplit_once('/')?;
    let wanted = match (kind, reference.parse()) {
        ("blobs", Ok(digest)) => Wanted::Blob(digest),
        ("manifests", Ok(digest)) => Wanted::Manifest(digest),
        ("manifests", Err(_)) => Wanted::tag(reference),
        _ => return None,
    };
    Some(ContentRequest::new(method.clone(), repository, wanted))
}

/// The bytes of a `Range` header with one range that lies within `size`.
fn parse_range(range: &str, size: usize) -> Option<std::ops::Range<usize>> {
    let range = match range.strip_prefix("bytes=")?.split_once('-')? {
        ("", length) => size.saturating_sub(length.parse().ok()?)..size,
        (first, "") => first.parse().ok()?..size,
        (first, last) => first.parse().ok()?..size.min(last.parse::<usize>().ok()? + 1),
    };
    (!range.is_empty()).then_some(range)
}

fn error(builder: response::Builder, refusal: RegistryRefusal) -> Result<Response<Body>> {
    let body = json!({"errors": [{"code": refusal.code, "message": refusal.reason}]});
    let builder = builder.header(header::CONTENT_TYPE, "application/json");
    let builder = builder.status(refusal.status);
    Ok(builder.body(body.to_string().into())?)
}

fn plain_error(status: u16, code: &'static str, reason: &'static str) -> Result<Response<Body>> {
    let mut builder = Response::builder();
    if status == 429 {
        builder = builder.header(header::RETRY_AFTER, 1);
    }
    let refusal = RegistryRefusal {
        status,
        code,
        reason,
    };
    error(builder, refusal)
}

impl SharedRegistry {
    /// An error closes the connection.
    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Body>> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let path = parts.uri.path().trim_start_matches('/');
        let (prefix, path) = path.split_once('/').unwrap_or((path, ""));
        let query = parts.uri.query().unwrap_or_default();
        let form = format!("{query}&{}", String::from_utf8_lossy(&body));
        let request = parse_request(&parts.method, path);
        let repository = match &request {
            Some(request) => Some(request.repository.clone()),
            None => form_field(&form, "scope")
                .and_then(|scope| scope.split(':').nth(1).map(str::to_owned)),
        };
        let mut entry = RegistryLogEntry {
            time: Instant::now(),
            sender: header_text(&parts, SENDER).unwrap_or_else(|| prefix.to_owned()),
            repository: repository.unwrap_or_default(),
            request,
            is_for_token: path == "token",
            requester: Requester::NoCredential,
            authorization: header_text(&parts, "authorization"),
            range: header_text(&parts, "range"),
            status: None,
            digest: None,
            is_public: false,
            is_layer: false,
        };
        // containerd posts its password to the token service.
        if let Some((user, secret)) =
            form_field(&form, "username").zip(form_field(&form, "password"))
        {
            let pair = BASE64_STANDARD.encode(format!("{user}:{secret}"));
            entry.authorization = Some(format!("Basic {pair}"));
        }
        let host = header_text(&parts, "host").context("no Host header")?;
        let response = self.respond(&mut entry, &format!("http://{host}/{prefix}/token"));
        entry.status = response.as_ref().ok().map(|sent| sent.status().as_u16());
        let is_blob = entry.request.as_ref().map(|one| one.wanted.is_blob());
        self.log.lock().push(entry);
        let latency = self.delivery.lock().latency;
        if is_blob == Some(true) && !latency.is_zero() {
            tokio::time::sleep(latency).await;
        }
        response
    }

    fn identify(&self, state: &RegistryState, entry: &RegistryLogEntry) -> Requester {
        let has_accounts = state.scheme != AuthScheme::None;
        let Some(shown) = entry.authorization.as_ref().filter(|_| has_accounts) else {
            return Requester::NoCredential;
        };
        let account = if state.scheme == AuthScheme::Passwords || entry.is_for_token {
            ACCOUNTS.into_iter().find(|one| basic(one) == *shown)
        } else {
            match self.tokens.lock().get(shown) {
                Some((None, scope)) if *scope == entry.repository => {
                    return Requester::AnonymousToken;
                }
                Some((account, scope)) if *scope == entry.repository => *account,
                _ => None,
            }
        };
        let account = account.filter(|account| !state.revoked.contains(account));
        account.map_or(Requester::Invalid, Requester::Account)
    }

    fn respond(
        self: &Arc<Self>,
        entry: &mut RegistryLogEntry,
        realm: &str,
    ) -> Result<Response<Body>> {
        let state = self.state.lock();
        entry.requester = self.identify(&state, entry);
        match state.outage {
            Some(RegistryOutage::Disconnects) => bail!("the registry disconnects"),
            Some(RegistryOutage::Status(status)) => {
                return plain_error(status, "UNAVAILABLE", "the registry is down");
            }
            Some(RegistryOutage::TokenService) if entry.is_for_token => {
                return plain_error(503, "UNAVAILABLE", "the token service is down");
            }
            _ => {}
        }
        if entry.is_for_token {
            return self.issue_token(entry);
        }
        let Some(request) = entry.request.clone() else {
            if state.scheme == AuthScheme::None || entry.requester != Requester::NoCredential {
                return Ok(Response::new("{}".into()));
            }
            let builder = Response::builder().status(401);
            let challenge = challenge(state.scheme, entry, realm);
            let builder = builder.header(header::WWW_AUTHENTICATE, challenge);
            return Ok(builder.body(Body::empty())?);
        };
        if state.is_throttled(entry.requester, &request) {
            return plain_error(429, "TOOMANYREQUESTS", "the quota is used up");
        }
        let (digest, bytes) = match state.verdict(entry.requester, &request) {
            Ok(content) => content,
            Err(refusal) => {
                let mut builder = Response::builder();
                if refusal.status == 401 {
                    let challenge = challenge(state.scheme, entry, realm);
                    builder = builder.header(header::WWW_AUTHENTICATE, challenge);
                }
                return error(builder, refusal);
            }
        };
        let delivery = *self.delivery.lock();
        entry.is_layer = is_layer(&bytes);
        if delivery.throttles_once
            && entry.is_layer
            && request.method == Method::GET
            && self.throttled_senders.lock().insert(entry.sender.clone())
        {
            return plain_error(429, "TOOMANYREQUESTS", "the registry is busy");
        }
        entry.digest = Some(digest);
        entry.is_public = state.is_public(&request.repository, &request.wanted, digest);
        let builder = Response::builder().header("docker-content-digest", digest.to_string());
        if request.wanted.is_blob() {
            return self.send_blob(builder, entry.range.as_deref(), bytes, delivery);
        }
        let builder = builder.header(header::CONTENT_TYPE, MANIFEST_TYPE);
        let builder = builder.header(header::CONTENT_LENGTH, bytes.len());
        Ok(builder.body(bytes.into())?)
    }

    fn issue_token(&self, entry: &RegistryLogEntry) -> Result<Response<Body>> {
        let account = match entry.requester {
            Requester::Account(account) => Some(account),
            Requester::Invalid => {
                return plain_error(401, "UNAUTHORIZED", "the credential is not valid");
            }
            Requester::NoCredential | Requester::AnonymousToken => None,
        };
        let mut tokens = self.tokens.lock();
        let token = format!("token-number-{}", tokens.len());
        let scope = entry.repository.clone();
        tokens.insert(format!("Bearer {token}"), (account, scope));
        let body = json!({"token": token, "access_token": token, "expires_in": 300});
        let builder = Response::builder().header(header::CONTENT_TYPE, "application/json");
        Ok(builder.body(body.to_string().into())?)
    }

    fn send_blob(
        self: &Arc<Self>,
        builder: response::Builder,
        range: Option<&str>,
        mut bytes: Bytes,
        delivery: BlobDelivery,
    ) -> Result<Response<Body>> {
        let mut builder = builder.header(header::CONTENT_TYPE, "application/octet-stream");
        if !delivery.ignores_range {
            builder = builder.header(header::ACCEPT_RANGES, "bytes");
            if let Some(range) = range.and_then(|range| parse_range(range, bytes.len())) {
                let text = format!("bytes {}-{}/{}", range.start, range.end - 1, bytes.len());
                builder = builder.status(206).header(header::CONTENT_RANGE, text);
                bytes = bytes.slice(range);
            } else if range.is_some() {
                let text = format!("bytes */{}", bytes.len());
                builder = builder.status(416).header(header::CONTENT_RANGE, text);
                bytes = Bytes::new();
            }
        }
        if !delivery.omits_length {
            builder = builder.header(header::CONTENT_LENGTH, bytes.len());
        }
        let shared = self.clone();
        let chunks = stream::iter((0..bytes.len()).step_by(CHUNK)).then(move |start| {
            let chunk = bytes.slice(start..bytes.len().min(start + CHUNK));
            let shared = shared.clone();
            async move {
                if !delivery.pause.is_zero() {
                    tokio::time::sleep(delivery.pause).await;
                }
                shared.blob_bytes.fetch_add(chunk.len(), Ordering::Relaxed);
                Ok::<_, Infallible>(chunk)
            }
        });
        Ok(builder.body(Body::from_stream(chunks))?)
    }
}

fn challenge(scheme: AuthScheme, entry: &RegistryLogEntry, realm: &str) -> String {
    if scheme == AuthScheme::Passwords {
        return "Basic realm=\"simulated\"".to_owned();
    }
    let scope = match entry.repository.as_str() {
        "" => String::new(),
        repository => format!(",scope=\"repository:{repository}:pull\""),
    };
    let error = match entry.requester {
        Requester::NoCredential => "",
        Requester::Invalid => ",error=\"invalid_token\"",
        Requester::AnonymousToken | Requester::Account(_) => ",error=\"insufficient_scope\"",
    };
    format!("Bearer realm=\"{realm}\",service=\"simulated\"{scope}{error}")
}
