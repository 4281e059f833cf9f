//! A small registry with one quirk: behaviour that was seen in real registries, or in caches and
//! balancers in front of them.
//!
//! [`LIST`] has all quirks. Each is a function from a request and the normal answer to the answer
//! that is sent. A registry can turn private; [`GATES`] has the ways in which it then refuses strangers.

mod answer;
mod content;
mod gates;
mod list;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Context as _, Result};
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use darner_proto::digest::Digest;
use http::header::USER_AGENT;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

pub use answer::{QuirkAnswer, QuirkRequest};
use content::QuirkContent;
pub use gates::{ACCOUNT, ACCOUNT_TOKEN, GATES};
pub use list::LIST;

use crate::image::TestImage;

#[derive(Debug, Clone, Copy)]
pub struct Quirk {
    /// Letters, digits and hyphens, since it is part of the registry's name.
    pub name: &'static str,
    pub change: fn(&QuirkRequest, QuirkAnswer) -> QuirkAnswer,
    /// Turns the normal answer into that for a stranger, once the registry is private.
    pub gate: fn(&QuirkRequest, QuirkAnswer) -> QuirkAnswer,
    /// The size of the largest layer in bytes.
    pub layer: usize,
    /// Whether a pull takes more than ten seconds.
    pub is_slow: bool,
}

/// A running registry. Ends when dropped.
#[derive(Debug)]
pub struct QuirkyRegistry {
    pub quirk: Quirk,
    /// The first has the tags [`FIRST`]; the second is to be pulled after [`QuirkyRegistry::expire_tokens`].
    pub images: [TestImage; 2],
    address: SocketAddr,
    state: Arc<QuirkState>,
    _listeners: JoinSet<std::io::Result<()>>,
}

/// The tags of the first image.
pub const FIRST: [&str; 2] = ["v1", "latest"];
/// A path below which the registry has no content, for requests that bypass the mirror.
pub const NOWHERE: &str = "nowhere";

#[derive(Debug)]
struct QuirkState {
    quirk: Quirk,
    content: HashMap<String, QuirkContent>,
    /// The registry, and the other host to which it may redirect.
    hosts: [SocketAddr; 2],
    request_count: AtomicUsize,
    /// Method, path and user agent of each request.
    seen: Mutex<HashSet<String>>,
    tokens_expired: AtomicBool,
    is_private: AtomicBool,
    is_limiting: AtomicBool,
}

/// One of the two hosts.
#[derive(Debug, Clone)]
struct QuirkHost {
    served: Arc<QuirkState>,
    is_other: bool,
}

impl QuirkyRegistry {
    /// Starts a registry with two images that no other registry has.
    pub async fn start(quirk: Quirk) -> Result<Self> {
        let mut content = HashMap::new();
        let first = content::image(&mut content, quirk.name, quirk.layer, &FIRST);
        let second = content::image(&mut content, quirk.name, quirk.layer / 2, &["v2"]);
        let listeners = [
            TcpListener::bind("127.0.0.1:0").await?,
            TcpListener::bind("127.0.0.1:0").await?,
        ];
        let hosts = [listeners[0].local_addr()?, listeners[1].local_addr()?];
        let state = Arc::new(QuirkState {
            quirk,
            content,
            hosts,
            request_count: AtomicUsize::default(),
            seen: Mutex::default(),
            tokens_expired: AtomicBool::default(),
            is_private: AtomicBool::default(),
            is_limiting: AtomicBool::default(),
        });
        let mut tasks = JoinSet::new();
        for (listener, is_other) in listeners.into_iter().zip([false, true]) {
            let host = QuirkHost {
                served: state.clone(),
                is_other,
            };
            let routes = axum::Router::new().fallback(answer).with_state(host);
            tasks.spawn(async move { axum::serve(listener, routes).await });
        }
        Ok(Self {
            quirk,
            images: [first?, second?],
            address: hosts[0],
            state,
            _listeners: tasks,
        })
    }

    /// The name that clients use.
    pub fn name(&self) -> String {
        format!("{}.test", self.quirk.name)
    }

    /// `host:port`
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// For `[[upstream]] url`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn request_count(&self) -> usize {
        self.state.request_count.load(Ordering::Relaxed)
    }

    /// The bytes of a blob or manifest.
    pub fn content(&self, digest: &Digest) -> Result<Bytes> {
        let content = self.state.content.get(&digest.to_string());
        Ok(content.context("no such content")?.bytes.clone())
    }

    /// From now on only [`ACCOUNT`] has access.
    pub fn turn_private(&self) {
        self.state.is_private.store(true, Ordering::Relaxed);
    }

    /// From now on every request gets 429, for longer than a download waits.
    pub fn limit(&self) {
        self.state.is_limiting.store(true, Ordering::Relaxed);
    }

    /// Makes tokens expire.
    pub fn expire_tokens(&self) {
        self.state.tokens_expired.store(true, Ordering::Relaxed);
    }
}

async fn answer(State(host): State<QuirkHost>, request: Request) -> Response {
    let QuirkHost { served, is_other } = host;
    let (parts, _) = request.into_parts();
    let user_agent = parts.headers.get(USER_AGENT);
    let request_key = format!("{} {} {user_agent:?}", parts.method, parts.uri.path());
    let is_new = {
        let mut seen = served.seen.lock();
        seen.insert(request_key)
    };
    let mut quirk_request = QuirkRequest {
        is_repeated: !is_new,
        method: parts.method,
        path: parts.uri.path().to_owned(),
        headers: parts.headers,
        before: served.request_count.fetch_add(1, Ordering::Relaxed),
        tokens_expired: served.tokens_expired.load(Ordering::Relaxed),
        is_other,
        hosts: served.hosts.map(|host| format!("http://{host}")),
    };
    if served.is_limiting.load(Ordering::Relaxed) {
        return QuirkAnswer::refusal(429)
            .with("retry-after", "60")
            .send()
            .await;
    }
    let mut normal = content::plain(&served.content, &quirk_request);
    let is_signed = parts.uri.query() == Some(gates::SIGNATURE);
    if served.is_private.load(Ordering::Relaxed) && !is_signed {
        if let Some(token) = gates::account_token(&quirk_request) {
            return token.send().await;
        }
        normal = gates::guard(&served.quirk, &mut quirk_request, normal);
    }
    if quirk_request.path.contains(NOWHERE) {
        return normal.send().await;
    }
    (served.quirk.change)(&quirk_request, normal).send().await
}
