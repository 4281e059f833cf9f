//! Opens the connections to registries and to the servers of files. The name look-up, TCP and TLS
//! each have a timeout of their own, and the addresses of a host do not divide it.
//!
//! The HTTP library tries one address after another, and does not tell how far it has come. So when
//! a connection is late, plain TCP connections probe all addresses at once:
//!
//! - If none answers, the host is unreachable. The request fails early, so that another node can
//!   try.
//! - If another address answers first, the request starts again there, and later connections begin
//!   there too.
//! - Otherwise the link or the handshake is slow, and the connection goes on.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_limits::cache::LazyCache;
use darner_service::simulation::{self, SimulatedHost};
use darner_service::tcp::first_to_accept;
use futures_util::future::BoxFuture;
use hyper_util::client::proxy::matcher::Matcher;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Body, Client, ClientBuilder, Request, Response, ResponseBuilderExt as _};
use tokio::sync::SetOnce;
use tokio::time::sleep;
use tower::BoxError;
use tower::util::MapFutureLayer;
use url::{Host, Url};

use super::dial::DialGuard;
use super::error::caused_by;
use super::http_versions::may_need_http2;
use super::timeouts::HANDSHAKE;

/// A connection is late after this time.
const PROBE_AFTER: Duration = Duration::from_millis(500);
const MAX_PREFERRED: u64 = 1000;
const PREFERRED_FOR: Duration = Duration::from_secs(10 * 60);

// The library gives its connector and its resolver no means to know the request. Both run within
// the request's future.
tokio::task_local! {
    static ATTEMPT: ConnectAttempt;
    /// The addresses for the resolver to return, already checked and in order.
    static ADDRESSES: Vec<SocketAddr>;
}

/// Set when a request has opened a connection, with TLS and a proxy's tunnel. A pooled connection
/// does not set it.
pub(super) type ConnectSignal = Arc<SetOnce<()>>;

/// How the connections of one or several HTTP clients are opened.
#[derive(Debug)]
pub(super) struct Dialer {
    guard: DialGuard,
    /// The environment's proxies; `None` if they are bypassed.
    proxies: Option<Matcher>,
    tcp_timeout: Duration,
    /// By host name: the address that answered a probe first.
    preferred: LazyCache<String, IpAddr>,
}

/// An HTTP client whose connections a [`Dialer`] opens.
#[derive(Debug, Clone)]
pub(super) struct DialingClient {
    client: Client,
    /// Set if `client` speaks only HTTP/1.1.
    http2_fallback: Option<Client>,
    dialer: Arc<Dialer>,
    connected: ConnectSignal,
}

#[derive(Debug, Clone)]
struct ConnectAttempt {
    connected: ConnectSignal,
    dialer: Arc<Dialer>,
    url: Url,
    may_restart: bool,
    /// Why a simulated host has got no connection.
    simulated_failure: Option<(io::ErrorKind, Option<rustls::Error>)>,
}

#[derive(Debug, thiserror::Error)]
#[error("another address of the host answers sooner")]
struct OtherAddress;

#[derive(Debug, thiserror::Error)]
#[error("cannot resolve the host's name")]
pub(super) struct NameNotResolved(#[source] pub(super) BoxError);

struct CheckedAddresses;

impl Dialer {
    pub(super) fn new(guard: DialGuard, uses_proxy: bool, tcp_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            guard,
            proxies: uses_proxy.then(Matcher::from_env),
            tcp_timeout,
            preferred: LazyCache::expiring(MAX_PREFERRED, PREFERRED_FOR),
        })
    }

    pub(super) fn client(
        self: &Arc<Self>,
        builder: ClientBuilder,
    ) -> reqwest::Result<DialingClient> {
        let builder = match self.proxies {
            Some(_) => builder,
            None => builder.no_proxy(),
        };
        let builder = builder
            .tcp_nodelay(true)
            .dns_resolver(CheckedAddresses)
            .connector_layer(MapFutureLayer::new(supervised));
        Ok(DialingClient {
            client: builder.build()?,
            http2_fallback: None,
            dialer: self.clone(),
            connected: ConnectSignal::default(),
        })
    }

    /// The URL of the proxy that requests for `url` go to, if any.
    pub(super) fn proxy(&self, url: &Url) -> Option<Url> {
        let proxy = self
            .proxies
            .as_ref()?
            .intercept(&url.as_str().parse().ok()?)?;
        proxy.uri().to_string().parse().ok()
    }

    /// The addresses of a URL's host that may be dialled, the preferred one first.
    async fn addresses(&self, url: &Url) -> Result<Vec<SocketAddr>, BoxError> {
        let port = url.port_or_known_default().unwrap_or_default();
        let name = match url.host().ok_or("the URL has no host")? {
            Host::Ipv4(address) => return Ok(vec![(address, port).into()]),
            Host::Ipv6(address) => return Ok(vec![(address, port).into()]),
            Host::Domain(name) => name,
        };
        let mut addresses = self
            .guard
            .look_up(name, port)
            .await
            .map_err(NameNotResolved)?;
        if let Some(preferred) = self.preferred.get(&name.to_owned()).await {
            addresses.sort_by_key(|address| address.ip() != preferred);
        }
        Ok(addresses)
    }

    /// Returns the address that answers first, and remembers it.
    async fn probe(&self, url: &Url, addresses: &[SocketAddr]) -> io::Result<SocketAddr> {
        let accepted = first_to_accept(addresses, self.tcp_timeout).await;
        let (first, _) = accepted.map_err(|error| match error.kind() {
            kind @ io::ErrorKind::TimedOut => {
                io::Error::new(kind, format!("{error} (connect_timeout)"))
            }
            _ => error,
        })?;
        if let Some(name) = url.domain() {
            self.preferred.insert(name.to_owned(), first.ip()).await;
        }
        Ok(first)
    }
}

impl DialingClient {
    pub(super) fn with_http2_fallback(self, other: Self) -> Self {
        Self {
            http2_fallback: Some(other.client),
            ..self
        }
    }

    pub(super) fn reporting_to(self, connected: &ConnectSignal) -> Self {
        Self {
            connected: connected.clone(),
            ..self
        }
    }

    pub(super) fn execute(&self, request: Request) -> BoxFuture<'_, reqwest::Result<Response>> {
        Box::pin(async move {
            let fallback = self
                .http2_fallback
                .as_ref()
                .and_then(|client| Some((client, request.try_clone()?)));
            let answer = self.execute_with(&self.client, request).await;
            match fallback.filter(|_| may_need_http2(&answer)) {
                Some((client, again)) => Box::pin(self.execute_with(client, again)).await,
                None => answer,
            }
        })
    }

    async fn execute_with(&self, client: &Client, request: Request) -> reqwest::Result<Response> {
        let again = request.try_clone();
        match (self.attempt(client, request, again.is_some()).await, again) {
            (Err(error), Some(again)) if caused_by::<OtherAddress>(&error).is_some() => {
                self.attempt(client, again, false).await
            }
            (answer, _) => answer,
        }
    }

    async fn attempt(
        &self,
        client: &Client,
        request: Request,
        may_restart: bool,
    ) -> reqwest::Result<Response> {
        let mut attempt = ConnectAttempt {
            connected: self.connected.clone(),
            dialer: self.dialer.clone(),
            url: request.url().clone(),
            may_restart,
            simulated_failure: None,
        };
        if let Some(host) = simulation::host() {
            // A simulated request has a connection unless it fails.
            let _ = self.connected.set(());
            match Box::pin(send_simulated(&*host, &request)).await {
                Ok(response) => return Ok(response),
                // Only the library can make its errors, so it meets the failure while connecting.
                Err(error) => {
                    let of_tls = error.get_ref().and_then(|it| it.downcast_ref()).cloned();
                    attempt.simulated_failure = Some((error.kind(), of_tls));
                }
            }
        }
        ATTEMPT.scope(attempt, client.execute(request)).await
    }

    /// For building a request; [`DialingClient::execute`] sends it.
    pub(super) fn get(&self, url: Url) -> reqwest::RequestBuilder {
        self.client.get(url)
    }
}

async fn send_simulated(host: &dyn SimulatedHost, request: &Request) -> io::Result<Response> {
    let body = request.body().and_then(Body::as_bytes).unwrap_or_default();
    let mut sent = http::Request::new(Bytes::copy_from_slice(body));
    *sent.method_mut() = request.method().clone();
    *sent.uri_mut() = request.url().as_str().parse().map_err(io::Error::other)?;
    *sent.headers_mut() = request.headers().clone();
    let (head, body) = host.request(sent).await?.into_parts();
    let response = http::Response::builder().status(head.status);
    let response = response.url(request.url().clone()).body(body);
    let mut response = response.map_err(io::Error::other)?;
    *response.headers_mut() = head.headers;
    Ok(response.into())
}

/// Wraps the library's future for a new connection.
fn supervised<Connection>(
    connecting: impl Future<Output = Result<Connection, BoxError>>,
) -> impl Future<Output = Result<Connection, BoxError>> {
    let attempt = ATTEMPT.try_with(ConnectAttempt::clone);
    async move { attempt?.supervise(connecting).await }
}

impl ConnectAttempt {
    async fn supervise<Connection>(
        self,
        connecting: impl Future<Output = Result<Connection, BoxError>>,
    ) -> Result<Connection, BoxError> {
        if let Some((kind, of_tls)) = self.simulated_failure {
            return Err(of_tls.map_or(kind.into(), io::Error::other).into());
        }
        let dialer = &self.dialer;
        let proxy = dialer.proxy(&self.url);
        let url = proxy.as_ref().unwrap_or(&self.url);
        let mut addresses = dialer.addresses(url).await?;
        if !self.may_restart && addresses.len() > 1 {
            addresses = vec![dialer.probe(url, &addresses).await?];
        }
        tokio::select! {
            biased;
            connection = ADDRESSES.scope(addresses.clone(), connecting) => {
                connection.inspect(|_| self.connected.set(()).unwrap_or_default())
            }
            error = self.give_up(url, &addresses) => Err(error),
        }
    }

    /// Completes when the connection to `addresses` is no longer worth waiting for.
    async fn give_up(&self, url: &Url, addresses: &[SocketAddr]) -> BoxError {
        sleep(PROBE_AFTER).await;
        match self.dialer.probe(url, addresses).await {
            Ok(first) if Some(&first) != addresses.first() => return OtherAddress.into(),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return error.into(),
            // A server may refuse the probe because it allows only one connection.
            Ok(_) | Err(_) => sleep(HANDSHAKE).await,
        }
        let seconds = HANDSHAKE.as_secs();
        let why = format!("the handshake with the host or its proxy took more than {seconds} s");
        io::Error::new(io::ErrorKind::TimedOut, why).into()
    }
}

impl Resolve for CheckedAddresses {
    fn resolve(&self, _: Name) -> Resolving {
        let addresses = ADDRESSES.try_with(|addresses| addresses.clone().into_iter());
        Box::pin(async move { Ok(Box::new(addresses?) as Addrs) })
    }
}
