//! Serves a [`RegistryState`] with its token service, and records each request with its sender.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use darner_mock::{BLOB, MockLink, MockRequest, MockResponse, MockServer};
use darner_proto::digest::Digest;
use http::Method;
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::harbor;
use super::image::{MANIFEST_TYPE, SimulatedImage, is_layer};
use super::state::{AuthScheme, ContentRequest, RegistryOutage, RegistryState, Requester, Wanted};

/// The accounts of every simulated registry.
pub const ACCOUNTS: [&str; 3] = ["alice", "bob", "carol"];
/// Names the sender of a request. Without it the first path element does, which is another for each
/// node.
pub(super) const SENDER: &str = "x-test-sender";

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
    /// Of each response, so that a client which hangs up is sent little.
    pub bytes_per_second: Option<u64>,
    /// Answers each sender's first `GET` of a layer with 429.
    pub throttles_once: bool,
    /// Reads up to the offset of a range at this rate before it responds, as Nexus does on S3.
    /// Those bytes count as sent.
    pub skips_per_second: Option<u64>,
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
    blob_bytes: Arc<AtomicU64>,
}

#[derive(Debug)]
pub struct SimulatedRegistry {
    /// As in the names of images.
    pub name: String,
    /// The value of `public_registry` for the nodes; None for its default.
    pub public_registry: Option<bool>,
    server: MockServer,
    shared: Arc<SharedRegistry>,
}

impl SimulatedRegistry {
    pub async fn start(name: &str, state: RegistryState) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let shared = Arc::new(SharedRegistry {
            state: Mutex::new(state),
            ..SharedRegistry::default()
        });
        let served = shared.clone();
        let script = move |request| std::future::ready(served.answer(&request));
        Ok(Self {
            name: name.to_owned(),
            public_registry: None,
            server: MockServer::serve(listener, script),
            shared,
        })
    }

    /// The URL at which requests are recorded as those of `sender`.
    pub fn url(&self, sender: &str) -> String {
        format!("{}/{sender}", self.server.url())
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

    /// Waits until no request and no byte was added for `pause`, so that a count includes what
    /// nodes do in the background.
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

fn error(status: u16, code: &str, reason: &str) -> MockResponse {
    let body = json!({"errors": [{"code": code, "message": reason}]});
    let response = MockResponse::typed(status, "application/json", body.to_string());
    match status {
        429 => response.with("retry-after", "1"),
        _ => response,
    }
}

impl SharedRegistry {
    fn answer(&self, received: &MockRequest) -> MockResponse {
        let header = |name| Some(received.headers.get(name)?.to_str().ok()?.to_owned());
        let field = |name| received.parameter(name).or_else(|| received.field(name));
        let path = received.path.trim_start_matches('/');
        let (prefix, path) = path.split_once('/').unwrap_or((path, ""));
        let request = parse_request(&received.method, path);
        let repository = match &request {
            Some(request) => Some(request.repository.clone()),
            None => field("scope").and_then(|scope| scope.split(':').nth(1).map(str::to_owned)),
        };
        let mut entry = RegistryLogEntry {
            time: Instant::now(),
            sender: header(SENDER).unwrap_or_else(|| prefix.to_owned()),
            repository: repository.unwrap_or_default(),
            request,
            is_for_token: path == "token",
            requester: Requester::NoCredential,
            authorization: header("authorization"),
            range: header("range"),
            status: None,
            digest: None,
            is_public: false,
            is_layer: false,
        };
        // containerd posts its password to the token service.
        if let Some((user, secret)) = field("username").zip(field("password")) {
            let pair = BASE64_STANDARD.encode(format!("{user}:{secret}"));
            entry.authorization = Some(format!("Basic {pair}"));
        }
        let realm = format!("http://{}/{prefix}/token", received.header("host"));
        let mut response = self.respond(received, &mut entry, &realm);
        entry.status = (!response.disconnects).then_some(response.status);
        self.log.lock().push(entry);
        if received.is_blob() {
            response.after += self.delivery.lock().latency;
        }
        response
    }

    fn identify(&self, state: &RegistryState, entry: &RegistryLogEntry) -> Requester {
        let has_accounts = state.scheme != AuthScheme::None;
        let Some(shown) = entry.authorization.as_ref().filter(|_| has_accounts) else {
            return Requester::NoCredential;
        };
        let is_password = match state.scheme {
            AuthScheme::Harbor => shown.starts_with("Basic "),
            scheme => scheme == AuthScheme::Passwords || entry.is_for_token,
        };
        let account = if is_password {
            ACCOUNTS.into_iter().find(|one| basic(one) == *shown)
        } else {
            match self.tokens.lock().get(shown) {
                Some((None, scope)) if *scope == entry.repository => {
                    return Requester::AnonymousToken;
                }
                Some((account, scope)) if *scope == entry.repository => *account,
                Some(_) => return Requester::Invalid,
                None => None,
            }
        };
        let account = account.filter(|account| !state.revoked.contains(account));
        account.map_or(state.unverified_requester(), Requester::Account)
    }

    fn respond(
        &self,
        received: &MockRequest,
        entry: &mut RegistryLogEntry,
        realm: &str,
    ) -> MockResponse {
        let state = self.state.lock();
        entry.requester = self.identify(&state, entry);
        match state.outage {
            Some(RegistryOutage::Disconnects) => {
                return MockResponse {
                    disconnects: true,
                    ..MockResponse::refusal(502)
                };
            }
            Some(RegistryOutage::Status(status)) => {
                return error(status, "UNAVAILABLE", "the registry is down");
            }
            Some(RegistryOutage::TokenService) if entry.is_for_token => {
                return error(503, "UNAVAILABLE", "the token service is down");
            }
            _ => {}
        }
        let is_harbor = state.scheme == AuthScheme::Harbor;
        if entry.is_for_token {
            let refusal = harbor::token_refusal(&received.method, entry).filter(|_| is_harbor);
            return refusal.unwrap_or_else(|| self.issue_token(entry));
        }
        let Some(request) = entry.request.clone() else {
            let is_accepted = match state.scheme {
                AuthScheme::None => true,
                AuthScheme::Harbor => harbor::is_authenticated(entry.requester),
                _ => entry.requester != Requester::NoCredential,
            };
            if is_accepted {
                return MockResponse::new(200, "{}");
            }
            let challenge = challenge(&state, entry, realm);
            return MockResponse::new(401, "").with("www-authenticate", challenge);
        };
        if state.is_throttled(entry.requester, &request) {
            return error(429, "TOOMANYREQUESTS", "the quota is used up");
        }
        let (digest, bytes) = match state.verdict(entry.requester, &request) {
            Ok(content) => content,
            Err(refusal) => {
                let code = if is_harbor {
                    harbor::error_code(refusal)
                } else {
                    refusal.code
                };
                let response = error(refusal.status, code, refusal.reason);
                return match refusal.status {
                    401 => response.with("www-authenticate", challenge(&state, entry, realm)),
                    _ => response,
                };
            }
        };
        match state.outage {
            Some(RegistryOutage::Repository(name)) if name == request.repository => {
                return error(502, "UNKNOWN", "the repository is down");
            }
            Some(RegistryOutage::Account(name)) if entry.requester == Requester::Account(name) => {
                return error(503, "UNAVAILABLE", "the account is down");
            }
            Some(RegistryOutage::Storage)
                if request.wanted.is_blob() && request.method == Method::GET =>
            {
                return error(503, "UNAVAILABLE", "the storage is down");
            }
            _ => {}
        }
        let delivery = *self.delivery.lock();
        entry.is_layer = is_layer(&bytes);
        if delivery.throttles_once
            && entry.is_layer
            && request.method == Method::GET
            && self.throttled_senders.lock().insert(entry.sender.clone())
        {
            return error(429, "TOOMANYREQUESTS", "the registry is busy");
        }
        entry.digest = Some(digest);
        entry.is_public = state.is_public(&request.repository, &request.wanted, digest);
        let response = if request.wanted.is_blob() {
            self.send_blob(received, bytes, delivery)
        } else {
            MockResponse::typed(200, MANIFEST_TYPE, bytes)
        };
        response.with("docker-content-digest", digest.to_string())
    }

    fn issue_token(&self, entry: &RegistryLogEntry) -> MockResponse {
        let account = match entry.requester {
            Requester::Account(account) => Some(account),
            Requester::Invalid => {
                return error(401, "UNAUTHORIZED", "the credential is not valid");
            }
            Requester::NoCredential | Requester::AnonymousToken => None,
        };
        let mut tokens = self.tokens.lock();
        let token = format!("token-number-{}", tokens.len());
        let scope = entry.repository.clone();
        tokens.insert(format!("Bearer {token}"), (account, scope));
        let body = json!({"token": token, "access_token": token, "expires_in": 300});
        MockResponse::typed(200, "application/json", body.to_string())
    }

    fn send_blob(
        &self,
        received: &MockRequest,
        bytes: Bytes,
        delivery: BlobDelivery,
    ) -> MockResponse {
        let mut response = MockResponse::typed(200, BLOB, bytes);
        if !delivery.ignores_range {
            response = response.ranged(received).with("accept-ranges", "bytes");
        }
        let range = received.header("range").strip_prefix("bytes=");
        let offset = range.and_then(|range| range.split('-').next()?.parse::<u64>().ok());
        if let (Some(rate), Some(offset), 206) =
            (delivery.skips_per_second, offset, response.status)
        {
            self.blob_bytes.fetch_add(offset, Ordering::Relaxed);
            response.after = Duration::from_millis(offset * 1000 / rate);
        }
        let link = MockLink::default();
        link.throttle(delivery.bytes_per_second);
        response.link = Some((link, self.blob_bytes.clone()));
        response.is_chunked = delivery.omits_length;
        response
    }
}

fn challenge(state: &RegistryState, entry: &RegistryLogEntry, realm: &str) -> String {
    if state.scheme == AuthScheme::Passwords {
        return "Basic realm=\"simulated\"".to_owned();
    }
    if state.scheme == AuthScheme::Harbor && entry.authorization.is_some() {
        return harbor::challenge(state, &entry.repository).to_owned();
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
