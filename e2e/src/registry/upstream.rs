//! The upstream registry of most tests: the mock registry with the scene's images, or a proxy for
//! the real one. It counts requests and bytes, injects faults, and can be switched off.
//!
//! It has two listeners: the registry, and the other host to which [`InjectedFault::Redirect`]
//! redirects.

mod guard;
mod request_log;

use std::net::SocketAddr;
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use darner_mock::{
    BodyEnd, InjectionRules, MockLink, MockRequest, MockResponse, MockServer, RegistryContent,
};
use http::header;
use parking_lot::Mutex;
use tokio::net::TcpListener;

pub use darner_mock::{InjectedFault, InjectionRule};
pub use guard::{TOKEN, TestUpstreamAuth};
pub use request_log::{ProxiedRequest, RequestLog};

use crate::data::image::{TestImage, TestImages};
use crate::registry::distribution::DistributionRegistry;
use crate::scene::Scene;
use crate::{machine, wait};

/// The name that clients use for the registry. No such host exists, so requests that bypass the
/// mirror fail.
pub const NAME: &str = "registry.test";
/// Grants access to the target of a redirect, like the signed URLs of storage services.
pub const SIGNATURE: &str = "canary-signature-of-an-address";

/// A running registry. It is switched off when dropped.
#[derive(Debug)]
pub struct TestUpstream {
    pub images: TestImages,
    state: Arc<UpstreamState>,
    /// The registry, and the other host.
    hosts: [MockServer; 2],
    _real: Option<DistributionRegistry>,
}

#[derive(Debug)]
struct UpstreamState {
    backend: UpstreamBackend,
    request_log: RequestLog,
    rules: Mutex<InjectionRules>,
    guard: Mutex<TestUpstreamAuth>,
    link: MockLink,
    /// The bytes per second of each body, which then does not use `link`.
    rate_of_each: Mutex<Option<u64>>,
    front: SocketAddr,
    other: SocketAddr,
}

#[derive(Debug)]
enum UpstreamBackend {
    Mock(RegistryContent),
    Real(reqwest::Client, SocketAddr),
}

impl UpstreamBackend {
    fn real(address: SocketAddr) -> Result<Self> {
        let http = reqwest::Client::builder().no_proxy().build()?;
        Ok(Self::Real(http, address))
    }
}

impl TestUpstream {
    /// Checks that upstream has sent the image once, and at most a hundredth of it again.
    ///
    /// On a slow link a second node may try the reader's last pieces. If the link then becomes
    /// fast, upstream has sent those pieces before the reader can close its response. So an
    /// upstream that was throttled may send a twentieth again.
    pub fn check_read_once(&self, image: &TestImage) -> Result<()> {
        let ratio = self.request_log().ratio(image);
        let limit = if self.state.link.was_throttled() {
            1.05
        } else {
            1.01
        };
        ensure!(
            ratio <= limit,
            "{ratio}:\n{}",
            self.request_log().describe()
        );
        Ok(())
    }

    /// Starts the mock registry with the scene's images.
    pub async fn start(scene: &Scene) -> Result<Self> {
        Self::serving(scene, &scene.images().content).await
    }

    /// Starts the mock registry with the test's own content, which may change meanwhile.
    pub async fn serving(scene: &Scene, content: &RegistryContent) -> Result<Self> {
        Self::of(scene, UpstreamBackend::Mock(content.clone()), None).await
    }

    /// Starts a proxy for the real registry. That receives the credentials of requests, unless the
    /// proxy itself requires some.
    pub async fn in_front_of(scene: &Scene, registry: DistributionRegistry) -> Result<Self> {
        Self::of(
            scene,
            UpstreamBackend::real(registry.address())?,
            Some(registry),
        )
        .await
    }

    /// As [`TestUpstream::in_front_of`], for a registry that the caller runs.
    pub(super) async fn proxy_for(scene: &Scene, address: SocketAddr) -> Result<Self> {
        Self::of(scene, UpstreamBackend::real(address)?, None).await
    }

    async fn of(
        scene: &Scene,
        backend: UpstreamBackend,
        real: Option<DistributionRegistry>,
    ) -> Result<Self> {
        // The ports must be free again after the registry was off.
        let front = machine::listener().await?;
        let other = machine::listener().await?;
        let state = Arc::new(UpstreamState {
            backend,
            request_log: RequestLog::default(),
            rules: Mutex::default(),
            guard: Mutex::default(),
            link: MockLink::default(),
            rate_of_each: Mutex::default(),
            front: front.local_addr()?,
            other: other.local_addr()?,
        });
        Ok(Self {
            images: scene.images().clone(),
            hosts: [
                state.clone().serve(front, false),
                state.clone().serve(other, true),
            ],
            state,
            _real: real,
        })
    }

    /// For `[[upstream]] url`.
    pub fn url(&self) -> String {
        self.hosts[0].url()
    }

    pub fn request_log(&self) -> &RequestLog {
        &self.state.request_log
    }

    /// Adds a rule. The first matching rule applies.
    pub fn rule(&self, rule: InjectionRule) {
        self.state.rules.lock().push(rule);
    }

    pub fn clear_rules(&self) {
        self.state.rules.lock().clear();
    }

    /// Requires credentials from now on.
    pub fn guard(&self, guard: TestUpstreamAuth) {
        *self.state.guard.lock() = guard;
    }

    /// The bandwidth of all bodies together; `None` is unlimited.
    pub fn throttle(&self, bytes_per_second: Option<u64>) {
        self.state.link.throttle(bytes_per_second);
    }

    /// Gives each later body a bandwidth of its own, as object storage does.
    pub fn throttle_each(&self, bytes_per_second: u64) {
        *self.state.rate_of_each.lock() = Some(bytes_per_second);
    }

    /// A throttled upstream sends no byte of any body for this time.
    pub fn pause(&self, lasts: Duration) {
        self.state.link.pause(lasts);
    }

    /// Closes all connections and refuses new ones.
    pub fn off(&mut self) {
        self.hosts.iter().for_each(MockServer::abort);
    }

    /// Accepts connections again, on the same ports.
    pub async fn on(&mut self) -> Result<()> {
        for (host, is_other) in self.hosts.iter_mut().zip([false, true]) {
            host.stop().await;
            // A program that another test is starting holds the old listener until it runs.
            let bind = async || TcpListener::bind(host.address()).await.ok();
            let listener = wait::until("the registry's port", bind).await?;
            *host = self.state.clone().serve(listener, is_other);
        }
        Ok(())
    }
}

impl Drop for TestUpstream {
    fn drop(&mut self) {
        self.off();
    }
}

impl UpstreamState {
    fn serve(self: Arc<Self>, listener: TcpListener, is_other: bool) -> MockServer {
        MockServer::serve(listener, move |request| {
            self.clone().respond(request, is_other)
        })
    }

    async fn respond(self: Arc<Self>, mut request: MockRequest, is_other: bool) -> MockResponse {
        let logged = self.request_log.begin(&request, is_other);
        let checked = if is_other {
            Continue(None)
        } else {
            self.check(&request)
        };
        let mut response = match checked {
            Break(response) => response,
            Continue(fault) => {
                if fault == Some(InjectedFault::IgnoreRange) {
                    request.headers.remove(header::RANGE);
                }
                let normal = self.normal_response(request).await;
                let mut normal =
                    normal.unwrap_or_else(|error| MockResponse::new(502, error.to_string()));
                normal.link = Some((self.link_for_body(), self.request_log.counter(logged)));
                normal.with_fault(fault)
            }
        };
        if !response.after.is_zero() {
            tokio::time::sleep(std::mem::take(&mut response.after)).await;
        }
        self.request_log.answered(logged, response.status);
        response
    }

    fn link_for_body(&self) -> MockLink {
        let Some(rate) = *self.rate_of_each.lock() else {
            return self.link.clone();
        };
        let own = MockLink::default();
        own.throttle(Some(rate));
        own
    }

    /// First faults for all clients, then the check of credentials, then other faults.
    fn check(&self, request: &MockRequest) -> ControlFlow<MockResponse, Option<InjectedFault>> {
        let MockRequest {
            method,
            path,
            query,
            ..
        } = request;
        let take = |early| self.rules.lock().take(method, path, early);
        let early = take(true);
        if early.is_none()
            && let Some(response) = self.guard.lock().answer(request, self.front)
        {
            return Break(response);
        }
        match early.or_else(|| take(false)) {
            Some(InjectedFault::Redirect) => {
                let separator = if query.is_empty() { "" } else { "&" };
                let location = format!(
                    "http://{}{path}?{query}{separator}signature={SIGNATURE}",
                    self.other
                );
                Break(MockResponse::new(307, "").with("location", location))
            }
            fault => Continue(fault),
        }
    }

    async fn normal_response(&self, mut request: MockRequest) -> reqwest::Result<MockResponse> {
        let (http, address) = match &self.backend {
            UpstreamBackend::Mock(content) => return Ok(content.respond(&request)),
            UpstreamBackend::Real(http, address) => (http, address),
        };
        request.headers.remove(header::HOST);
        if !matches!(*self.guard.lock(), TestUpstreamAuth::Open) {
            request.headers.remove(header::AUTHORIZATION);
        }
        let url = format!("http://{address}{}?{}", request.path, request.query);
        let mut response = http
            .request(request.method, url)
            .headers(request.headers)
            .body(request.body)
            .send()
            .await?;
        let mut headers = response.headers().clone();
        headers.remove(header::CONNECTION);
        headers.remove(header::TRANSFER_ENCODING);
        let mut body = Vec::new();
        let end = loop {
            match response.chunk().await {
                Ok(Some(chunk)) => body.extend_from_slice(&chunk),
                Ok(None) => break BodyEnd::Complete,
                // The registry's 416 announces the length of the blob, and has a shorter body.
                Err(_) => break BodyEnd::Cut(body.len()),
            }
        };
        Ok(MockResponse {
            headers,
            end,
            ..MockResponse::new(response.status().as_u16(), body)
        })
    }
}
