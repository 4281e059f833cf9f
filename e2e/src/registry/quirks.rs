//! The mock registry with one quirk: behaviour that was seen in real registries, or in caches and
//! balancers in front of them.
//!
//! [`LIST`] has all quirks. Each is a function from a request and the normal answer to the answer
//! that is sent. A registry can turn private; [`GATES`] has the ways in which it then refuses
//! strangers.

mod busy_time;
pub mod cluster;
mod content;
mod gates;
mod list;
pub mod network;
mod request;
mod timing;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use darner_mock::{MockRequest, MockResponse, MockServer, RegistryContent};
use darner_proto::digest::Digest;
use parking_lot::Mutex;

pub use busy_time::with_busy_time;
pub use gates::{ACCOUNT, ACCOUNT_TOKEN, GATES};
pub use list::LIST;
pub use request::QuirkRequest;
pub use timing::{PullTimes, RecordedWaits, time_of};

use crate::data::image::TestImage;

#[derive(Debug, Clone, Copy)]
pub struct Quirk {
    /// Letters, digits and hyphens, since it is part of the registry's name.
    pub name: &'static str,
    pub change: fn(&QuirkRequest, MockResponse) -> MockResponse,
    /// Turns the normal answer into that for a stranger, once the registry is private.
    pub gate: fn(&QuirkRequest, MockResponse) -> MockResponse,
    /// The size of the largest layer in bytes.
    pub layer: usize,
    /// Whether a pull takes more than ten seconds.
    pub is_slow: bool,
}

/// A running registry.
#[derive(Debug)]
pub struct QuirkyRegistry {
    pub quirk: Quirk,
    /// The first has the tags [`FIRST`]; the second is to be pulled after
    /// [`QuirkyRegistry::expire_tokens`].
    pub images: [TestImage; 2],
    /// The registry, and the other host to which it may redirect.
    hosts: [MockServer; 2],
    state: Arc<QuirkState>,
}

/// The tags of the first image.
pub const FIRST: [&str; 2] = ["v1", "latest"];
/// A path below which the registry has no content, for requests that bypass the mirror.
pub const NOWHERE: &str = "nowhere";

#[derive(Debug)]
struct QuirkState {
    quirk: Quirk,
    content: RegistryContent,
    /// The URLs of both hosts.
    urls: OnceLock<[String; 2]>,
    /// Method, path and user agent of each request.
    seen: Mutex<HashSet<String>>,
    /// The number of requests for ranges, by path.
    ranges: Mutex<HashMap<String, usize>>,
    tokens_expired: AtomicBool,
    is_private: AtomicBool,
    is_limiting: AtomicBool,
}

impl QuirkyRegistry {
    /// Starts a registry with two images that no other registry has.
    pub fn start(quirk: Quirk) -> Result<Self> {
        let content = RegistryContent::default();
        let images = [
            content::image(&content, quirk.name, &[1000, quirk.layer], FIRST[0]),
            content::image(&content, quirk.name, &[1000, quirk.layer / 2], "v2"),
        ];
        content.tag(content::REPOSITORY, FIRST[1], images[0].digest);
        let state = Arc::new(QuirkState {
            quirk,
            content,
            urls: OnceLock::new(),
            seen: Mutex::default(),
            ranges: Mutex::default(),
            tokens_expired: AtomicBool::default(),
            is_private: AtomicBool::default(),
            is_limiting: AtomicBool::default(),
        });
        let hosts = [false, true].map(|is_other| {
            let state = state.clone();
            MockServer::start(move |request| state.respond(request, is_other))
        });
        state
            .urls
            .get_or_init(|| hosts.each_ref().map(MockServer::url));
        Ok(Self {
            quirk,
            images,
            hosts,
            state,
        })
    }

    /// The name that clients use.
    pub fn name(&self) -> String {
        format!("{}.test", self.quirk.name)
    }

    /// `host:port`
    pub fn address(&self) -> SocketAddr {
        self.hosts[0].address()
    }

    /// For `[[upstream]] url`.
    pub fn url(&self) -> String {
        self.hosts[0].url()
    }

    pub fn request_count(&self) -> usize {
        self.hosts.iter().map(|host| host.seen().len()).sum()
    }

    /// The bytes of a blob or manifest.
    pub fn content(&self, digest: &Digest) -> Result<Bytes> {
        let content = self.state.content.get(content::REPOSITORY, digest);
        content.context("no such content")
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

impl QuirkState {
    /// Returns the count before this request.
    fn count_range(&self, request: &MockRequest) -> usize {
        let mut ranges = self.ranges.lock();
        let count = ranges.entry(request.path.clone()).or_default();
        std::mem::replace(count, *count + usize::from(request.range().is_some()))
    }

    fn respond(&self, received: &MockRequest, is_other: bool) -> MockResponse {
        let user_agent = received.header("user-agent");
        let key = format!("{} {} {user_agent}", received.method, received.path);
        let mut request = QuirkRequest {
            received: received.clone(),
            is_repeated: !self.seen.lock().insert(key),
            earlier_ranges: self.count_range(received),
            content: self.content.clone(),
            tokens_expired: self.tokens_expired.load(Ordering::Relaxed),
            is_other,
            hosts: self.urls.get().cloned().unwrap_or_default(),
        };
        if self.is_limiting.load(Ordering::Relaxed) {
            return MockResponse::refusal(429).with("retry-after", "60");
        }
        let mut normal = content::plain(&self.content, &request);
        if self.is_private.load(Ordering::Relaxed) && request.query != gates::SIGNATURE {
            if let Some(token) = gates::account_token(&request) {
                return token;
            }
            normal = gates::guard(&self.quirk, &mut request, normal);
        }
        if request.path.contains(NOWHERE) {
            normal
        } else {
            (self.quirk.change)(&request, normal)
        }
    }
}
