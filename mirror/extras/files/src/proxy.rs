//! The forward proxy of this machine (`HTTP_PROXY`, `HTTPS_PROXY`). It forwards requests only to
//! hosts that the operator's routes allow.
//!
//! ```text
//! GET http://…   content of a configured registry --> the registry front end
//!                anything else                     --> [`crate`], by its route
//! CONNECT host   permitted by the operator's CA    --> intercepted, and handled as above
//!                has a route, or is a registry     --> tunnelled without interception
//! ```
//!
//! Without a route, only the hosts of configured registries are allowed. Host names are resolved
//! here, and the connection goes to the same addresses that were checked.
//!
//! Redirects are passed on to the client, so a file is known by its final URL. Large files of
//! models are shared through the proxy only with `HF_HUB_DISABLE_XET=1`.
//!
//! Through the proxy, Docker 23 and later can share private images from any configured registry
//! within the CA's name constraints:
//!
//! 1. Put the CA certificate into the system's trust store.
//! 2. In `daemon.json`, set `proxies.http-proxy` and `proxies.https-proxy` to
//!    `http://127.0.0.1:7425`, and restart Docker.
//! 3. For Docker Hub, add a `straight` route for `production.cloudflare.docker.com`. List a plain
//!    HTTP registry in `insecure-registries`.
//!
//! Docker can then pull only from registries that are built in, or have an entry or a route.

mod intercept;
mod target;
mod tunnel;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{Method, Request, Response, StatusCode};
use axum::response::IntoResponse as _;
use axum::{Extension, Router};
use darner_mirror_limits::connections;
use darner_mirror_listeners::{BodyOutlet, HttpListener, HttpServer, KeptOpen};
use darner_mirror_middleware::layers::body::without_implied_length;
use darner_mirror_middleware::refusal::TextRefusal;
use darner_mirror_upstream::Upstreams;
use darner_mirror_upstream::files::FILE_HEADERS_TIMEOUT;
use darner_service::shutdown::ProcessShutdown;
use darner_service::tcp::TcpConnection;
use darner_service_settings::{ProxySettings, RouteTo};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;
use tower::ServiceExt as _;
use url::Url;

use crate::{FileFront, FileRequest};
use intercept::{InterceptError, Interceptor};

/// For the response to CONNECT, and for the TLS handshake after it.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct ProxyFront {
    files: FileFront,
    /// The registry front end.
    images: Router,
    upstreams: Upstreams,
    interceptor: Option<Interceptor>,
    shutdown: ProcessShutdown,
}

#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    #[error("cannot listen on {0}; set [proxy] listen to a free address")]
    Bind(SocketAddr, #[source] io::Error),
    #[error("https:// cannot be intercepted")]
    Intercept(#[from] InterceptError),
}

/// Checks the operator's certificate authority, if there is one.
pub fn check_authority(settings: &ProxySettings) -> Result<(), InterceptError> {
    let authority = settings.listen.and(settings.authority.as_ref());
    authority.map(Interceptor::new).transpose().map(drop)
}

pub async fn bind(
    listen: SocketAddr,
    settings: &ProxySettings,
    images: Router,
    files: FileFront,
    upstreams: &Upstreams,
    shutdown: &ProcessShutdown,
) -> Result<HttpListener, ProxyError> {
    let front = ProxyFront {
        interceptor: settings
            .authority
            .as_ref()
            .map(Interceptor::new)
            .transpose()?,
        files,
        images,
        upstreams: upstreams.clone(),
        shutdown: shutdown.clone(),
    };
    let routes = Router::new().fallback(serve).with_state(Arc::new(front));
    HttpServer::new("proxy", connections::PROXY, routes)
        .bind(listen)
        .await
        .map_err(|error| ProxyError::Bind(listen, error))
}

async fn serve(
    State(front): State<Arc<ProxyFront>>,
    Extension(outlet): Extension<BodyOutlet>,
    request: Request<Body>,
) -> Response<Body> {
    let answered = async {
        if request.method() == Method::CONNECT {
            return front.connect(request).await;
        }
        front
            .forward(target::absolute(request.uri())?, request, &outlet)
            .await
    };
    answered.await.unwrap_or_else(refused)
}

/// Serves a request within an intercepted connection to `base`.
async fn serve_within(
    State((front, base)): State<(Arc<ProxyFront>, Url)>,
    Extension(outlet): Extension<BodyOutlet>,
    request: Request<Body>,
) -> Response<Body> {
    let answered = async {
        front
            .forward(target::within(&base, request.uri())?, request, &outlet)
            .await
    };
    answered.await.unwrap_or_else(refused)
}

fn refused(refusal: TextRefusal) -> Response<Body> {
    tracing::warn!(status = %refusal.status, reason = refusal.message, "refused a request to the proxy");
    refusal.into_response()
}

impl ProxyFront {
    /// Handles a request with a full URL.
    async fn forward(
        &self,
        url: Url,
        request: Request<Body>,
        outlet: &BodyOutlet,
    ) -> Result<Response<Body>, TextRefusal> {
        let url = self.upstreams.own_url(&url).unwrap_or(url);
        self.check(&url)?;
        let reads = matches!(*request.method(), Method::GET | Method::HEAD);
        let registry = self.upstreams.registry_at(&url);
        if let Some(registry) = registry.filter(|_| reads && target::is_image_content(&url)) {
            let method = request.method().clone();
            let (mut parts, _) = request.into_parts();
            parts.uri = target::registry_front_uri(&url, &registry)?;
            let Ok(response) = self
                .images
                .clone()
                .oneshot(Request::from_parts(parts, Body::empty()))
                .await;
            return Ok(without_implied_length(&method, response));
        }
        let (parts, body) = request.into_parts();
        let has_body = !http_body::Body::is_end_stream(&body);
        let file_request = FileRequest {
            method: &parts.method,
            url: &url,
            headers: &parts.headers,
            digest: None,
            follows: false,
            deadline: Instant::now() + FILE_HEADERS_TIMEOUT,
        };
        let body = has_body.then_some(body);
        let response = self
            .files
            .answer(&file_request, RouteTo::Refuse, body, outlet)
            .await;
        Ok(without_implied_length(&parts.method, response))
    }

    async fn connect(
        self: &Arc<Self>,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, TextRefusal> {
        let url = target::authority(request.uri())?;
        let host = url.host_str().unwrap_or_default();
        let interceptor = self.interceptor.as_ref();
        let interceptor = interceptor.filter(|interceptor| interceptor.is_for(host));
        let own = self.upstreams.own_url(&url);
        self.check(
            own.as_ref()
                .filter(|_| interceptor.is_some())
                .unwrap_or(&url),
        )?;
        if let Some(interceptor) = interceptor {
            let acceptor = interceptor.acceptor(host).await.map_err(|error| {
                TextRefusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
            })?;
            self.serve_intercepted(acceptor, url, request);
            return Ok(Response::new(Body::empty()));
        }
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let stream = timeout_at(deadline, self.open(&url)).await;
        let stream = stream.map_err(|_| {
            let message = "the host did not answer in time";
            TextRefusal::new(StatusCode::GATEWAY_TIMEOUT, message)
        })??;
        // While this exists, the listener does not close the connection as idle.
        let kept_open = request.extensions_mut().remove::<KeptOpen>();
        let upgrade = hyper::upgrade::on(request);
        let shutdown = self.shutdown.clone();
        self.shutdown.spawn(async move {
            let _held = kept_open;
            tunnel::run(upgrade, stream, shutdown).await;
        });
        Ok(Response::new(Body::empty()))
    }

    /// Answers requests within the connection in place of its host.
    fn serve_intercepted(
        self: &Arc<Self>,
        acceptor: TlsAcceptor,
        base: Url,
        mut request: Request<Body>,
    ) {
        let kept_open = request.extensions_mut().remove::<KeptOpen>();
        let upgrade = hyper::upgrade::on(request);
        let (front, shutdown) = (self.clone(), self.shutdown.clone());
        self.shutdown.spawn(async move {
            let _held = kept_open;
            let Ok(client) = upgrade.await else { return };
            let handshake = acceptor.accept(TokioIo::new(client));
            match timeout(ANSWER_TIMEOUT, handshake).await {
                Ok(Ok(stream)) => {
                    let routes = Router::new()
                        .fallback(serve_within)
                        .with_state((front, base));
                    let within = Arc::new(HttpServer::new("proxy_tls", connections::PROXY, routes));
                    darner_mirror_listeners::serve_within(stream, within, shutdown).await;
                }
                Ok(Err(error)) => {
                    tracing::debug!(%error, "a client does not accept the proxy's certificate")
                }
                Err(_) => {}
            }
        });
    }

    /// Checks that the host is allowed.
    fn check(&self, url: &Url) -> Result<(), TextRefusal> {
        let hosts = self.files.hosts();
        let forbidden = |message: String| TextRefusal::new(StatusCode::FORBIDDEN, message);
        if matches!(hosts.route(url), None | Some(RouteTo::Refuse)) {
            let host = url.host_str().unwrap_or_default();
            return Err(forbidden(format!(
                "{host} is neither a configured registry nor the host of a [[route]] to the swarm or straight"
            )));
        }
        hosts
            .check(url)
            .map_err(|error| forbidden(error.to_string()))
    }

    async fn open(&self, url: &Url) -> Result<TcpConnection, TextRefusal> {
        let addresses = self.files.hosts().addresses(url).await;
        let addresses = addresses
            .map_err(|error| TextRefusal::new(StatusCode::FORBIDDEN, error.to_string()))?;
        tunnel::dial(&addresses).await.map_err(|error| {
            let host = url.host_str().unwrap_or_default();
            let message = format!("{host} cannot be reached: {error}");
            TextRefusal::new(StatusCode::BAD_GATEWAY, message)
        })
    }
}
