//! The upstream registry of mirrors: a proxy in front of a real registry. It counts requests and
//! bytes, injects faults, and can be switched off.
//!
//! It has two listeners: the registry, and the other host to which [`InjectedFault::Redirect`] redirects.

mod body;
mod guard;
mod request_log;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use axum::body::Body;
use darner_mock::{InjectionRules, MockResponse};
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

pub use darner_mock::{InjectedFault, InjectionRule};
pub use guard::{TOKEN, TestUpstreamAuth};
pub use request_log::{ProxiedRequest, RequestLog};

use crate::image::{TestImage, TestImages};
use crate::machine;
use crate::registry::DistributionRegistry;
use crate::scene::Scene;
use body::ProxyLink;

/// The name that clients use for the registry. No such host exists, so requests that bypass the
/// mirror fail.
pub const NAME: &str = "registry.test";
/// Grants access to the target of a redirect, like the signed URLs of storage services.
pub const SIGNATURE: &str = "canary-signature-of-an-address";

/// A registry with a proxy in front of it.
#[derive(Debug)]
pub struct TestUpstream {
    pub images: TestImages,
    _registry: DistributionRegistry,
    state: Arc<ProxyState>,
    front: ProxyListener,
    other: ProxyListener,
}

#[derive(Debug)]
struct ProxyListener {
    address: SocketAddr,
    connections: JoinSet<()>,
}

#[derive(Debug)]
struct ProxyState {
    http: reqwest::Client,
    registry: SocketAddr,
    request_log: RequestLog,
    rules: Mutex<InjectionRules>,
    guard: Mutex<TestUpstreamAuth>,
    link: Arc<ProxyLink>,
    /// The addresses of the proxy's two hosts: the registry and the other one.
    front: SocketAddr,
    other: SocketAddr,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProxyHost {
    Front,
    Other,
}

impl TestUpstream {
    /// Checks that upstream has sent the image once, and at most a hundredth of it again.
    ///
    /// On a slow link a second node may try the reader's last pieces. If the link then becomes fast, upstream has sent those
    /// pieces before the reader can close its response. So an upstream that was throttled may send a twentieth again.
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

    /// Starts the registry with all images, and the proxy without faults.
    pub async fn start(scene: &Scene) -> Result<Self> {
        let storage = &scene.images().storage;
        let registry = DistributionRegistry::start(&scene.path(""), storage, true).await?;
        Self::in_front_of(scene, registry).await
    }

    /// As [`TestUpstream::start`], for a registry that has the same images already. It receives the
    /// credentials of requests, unless the proxy itself requires some.
    pub async fn in_front_of(scene: &Scene, registry: DistributionRegistry) -> Result<Self> {
        let images = scene.images().clone();
        // The port must be free again after the proxy was off.
        let front = machine::listener().await?;
        let other = machine::listener().await?;
        let state = Arc::new(ProxyState {
            http: reqwest::Client::builder().no_proxy().build()?,
            registry: registry.address(),
            request_log: RequestLog::default(),
            rules: Mutex::default(),
            guard: Mutex::default(),
            link: Arc::default(),
            front: front.local_addr()?,
            other: other.local_addr()?,
        });
        Ok(Self {
            images,
            _registry: registry,
            front: ProxyListener::on(front, ProxyHost::Front, &state)?,
            other: ProxyListener::on(other, ProxyHost::Other, &state)?,
            state,
        })
    }

    /// For `[[upstream]] url`.
    pub fn url(&self) -> String {
        format!("http://{}", self.front.address)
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

    /// A throttled upstream sends no byte of any body for this time.
    pub fn pause(&self, lasts: Duration) {
        self.state.link.pause(lasts);
    }

    /// Closes all connections and refuses new ones.
    pub fn off(&mut self) {
        self.front.connections.abort_all();
        self.other.connections.abort_all();
    }

    /// Accepts connections again, on the same ports.
    pub async fn on(&mut self) -> Result<()> {
        for (listening, host) in [
            (&mut self.front, ProxyHost::Front),
            (&mut self.other, ProxyHost::Other),
        ] {
            // The ports are free after the connections have ended.
            listening.connections.shutdown().await;
            let listener = TcpListener::bind(listening.address).await?;
            *listening = ProxyListener::on(listener, host, &self.state)?;
        }
        Ok(())
    }
}

impl ProxyListener {
    fn on(listener: TcpListener, host: ProxyHost, state: &Arc<ProxyState>) -> Result<Self> {
        let address = listener.local_addr()?;
        let mut connections = JoinSet::new();
        connections.spawn(accept(listener, host, state.clone()));
        Ok(Self {
            address,
            connections,
        })
    }
}

/// Accepts connections. They end with this future.
async fn accept(listener: TcpListener, host: ProxyHost, state: Arc<ProxyState>) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let Ok((stream, _)) = accepted else {
            continue;
        };
        let state = state.clone();
        connections.spawn(async move {
            let service = service_fn(move |request| {
                let state = state.clone();
                async move { Ok::<_, Infallible>(answer(&state, host, request).await) }
            });
            // Half of the faults end a connection early.
            let _ = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
    }
}

async fn answer(state: &ProxyState, host: ProxyHost, request: Request<Incoming>) -> Response<Body> {
    let logged = state.request_log.begin(&request, host == ProxyHost::Other);
    let answered = match host {
        ProxyHost::Front => front(state, &request, logged).await,
        ProxyHost::Other => forward(state, &request, logged, None).await,
    };
    let response = answered.unwrap_or_else(|error| {
        let mut response = Response::new(Body::from(format!("{error:#}")));
        *response.status_mut() = StatusCode::BAD_GATEWAY;
        response
    });
    state.request_log.answered(logged, response.status());
    response
}

/// The registry's host: first faults for all clients, then the check of credentials, then other
/// faults, then the registry's answer.
async fn front(
    state: &ProxyState,
    request: &Request<Incoming>,
    logged: usize,
) -> Result<Response<Body>> {
    let take = |early| {
        state
            .rules
            .lock()
            .take(request.method(), request.uri().path(), early)
    };
    let early = take(true);
    let guard = state.guard.lock().clone();
    if early.is_none()
        && let Some(refusal) = guard.answer(request, state.front)
    {
        return Ok(refusal);
    }
    let fault = early.or_else(|| take(false));
    match fault {
        Some(InjectedFault::Status(status)) => {
            let mut response = Response::new(Body::from(MockResponse::refusal(status).body));
            *response.status_mut() = StatusCode::from_u16(status)?;
            let json = HeaderValue::from_static("application/json");
            response.headers_mut().insert(header::CONTENT_TYPE, json);
            Ok(response)
        }
        Some(InjectedFault::Redirect) => {
            let separator = if request.uri().query().is_some() {
                '&'
            } else {
                '?'
            };
            let (other, requested) = (state.other, request.uri());
            let location = format!("http://{other}{requested}{separator}signature={SIGNATURE}");
            Ok(Response::builder()
                .status(StatusCode::TEMPORARY_REDIRECT)
                .header(header::LOCATION, location)
                .body(Body::empty())?)
        }
        Some(InjectedFault::Silent) => std::future::pending().await,
        Some(InjectedFault::Late(seconds)) => {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            forward(state, request, logged, None).await
        }
        fault => forward(state, request, logged, fault).await,
    }
}

async fn forward(
    state: &ProxyState,
    request: &Request<Incoming>,
    logged: usize,
    fault: Option<InjectedFault>,
) -> Result<Response<Body>> {
    let path = request.uri().path_and_query().context("no path")?;
    let url = format!("http://{}{path}", state.registry);
    let open = matches!(*state.guard.lock(), TestUpstreamAuth::Open);
    let mut requested = state.http.request(request.method().clone(), url);
    for (name, value) in request.headers() {
        let dropped = name == header::HOST
            || (name == header::AUTHORIZATION && !open)
            || (name == header::RANGE && fault == Some(InjectedFault::IgnoreRange));
        if !dropped {
            requested = requested.header(name, value);
        }
    }
    let answer = requested.send().await.context("the registry")?;
    let mut response = Response::builder().status(answer.status());
    for (name, value) in answer.headers() {
        if name != header::CONNECTION && name != header::TRANSFER_ENCODING {
            response = response.header(name, value);
        }
    }
    if let Some(InjectedFault::Quota(remaining)) = fault {
        let quota = format!("limit=100, remaining={remaining}, reset=3600");
        response = response.header("ratelimit", quota);
    }
    if request.method() == Method::HEAD {
        return Ok(response.body(Body::empty())?);
    }
    let counter = state.request_log.counter(logged);
    let body = body::send(answer, fault, state.link.clone(), counter);
    Ok(response.body(Body::from_stream(body))?)
}
