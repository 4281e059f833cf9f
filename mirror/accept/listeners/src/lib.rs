//! HTTP listeners: accept connections, and limit their number and duration. The axum
//! router of an [`HttpServer`] answers the requests; [`sendfile`] sends the contents of files.
//!
//! The listeners use hyper without `axum::serve`, because of `sendfile`. They use neither the
//! limits nor the timeouts of tower: those end with a response's headers, and a mirror's must last
//! until the body is sent.

mod buffered_body;
mod head_limits;
mod metrics;
mod multiplexed;
mod sendfile;
mod server;
#[cfg(test)]
mod tests;
mod timeouts;

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use darner_service::shutdown::ProcessShutdown;
use darner_service::tcp::{TcpConnection, TcpPort};
use darner_service::traces::{self, TraceSpan};
use darner_service_identity::listener::{
    AcceptError, ConnectionSlot, Listener, SlotInUse, SlotUsage,
};
use darner_service_identity::{
    AcceptedCallers, PeerCaller, PeerRole, PeerStream, Protocol, TlsSessionId,
};
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};
use tower::ServiceExt as _;

use metrics::ConnectionRefusal;
pub use metrics::ListenMetrics;
pub use sendfile::BodyOutlet;
use sendfile::PlainConnection;
pub use server::{HttpListener, HttpServer, ListenerSecurity};
use timeouts::{ConnectionActivity, HEAD_TIMEOUT, HeldResource, ResponseInProgress, TimedStream};

/// A saturated listener refuses connections all the time; the metrics count each.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The first byte of a TLS handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 0x16;
/// Clients that try TLS first recognise a plain HTTP port by the bytes `HTTP/`.
const NOT_TLS: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
/// The same text as other servers use, which users search for.
const NOT_PLAIN: &[u8] = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\
    Content-Type: text/plain\r\nContent-Length: 49\r\n\r\n\
    A plain HTTP request was sent to a port for TLS.\n";
/// The time for a refused client to disconnect before the server does.
const LINGER: Duration = Duration::from_millis(500);

/// The client's address; `None` for a connection within another.
#[derive(Debug, Clone, Copy)]
pub struct ClientAddress(pub Option<IpAddr>);

/// What the listener knows of a connection.
#[derive(Debug)]
struct ClientConnection {
    address: ClientAddress,
    /// `None` for a connection within another.
    slot: Option<ConnectionSlot>,
}

impl ClientConnection {
    fn activity(&self) -> ConnectionActivity {
        ConnectionActivity::new(self.slot.as_ref().map(|slot| slot.usage().clone()))
    }
}

async fn closing(server: &HttpServer, shutdown: &ProcessShutdown) {
    shutdown.draining().await;
    tokio::select! {
        () = (server.finished)() => {}
        () = shutdown.cancelled() => {}
    }
}

/// Accepts connections until the process drains and the server has finished. Open connections
/// continue as tasks of `shutdown`.
async fn accept(
    listener: TcpPort,
    server: Arc<HttpServer>,
    metrics: ListenMetrics,
    shutdown: ProcessShutdown,
) {
    let listener = match Listener::new(listener, server.max_connections) {
        Ok(listener) => listener,
        Err(error) => {
            return tracing::error!(listener = server.name, %error, "cannot accept connections");
        }
    };
    let copies = buffered_body::BufferPool::default();
    let mut next_warning = Instant::now();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = closing(&server, &shutdown) => return,
        };
        let (stream, slot, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                let refusal = match error {
                    AcceptError::Full => ConnectionRefusal::TooMany,
                    AcceptError::System(_) => ConnectionRefusal::Accept,
                };
                metrics.refused(server.name, refusal);
                if Instant::now() >= next_warning {
                    next_warning = Instant::now() + WARNING_INTERVAL;
                    tracing::warn!(listener = server.name, limit = server.max_connections, %error, "accepting a connection failed");
                }
                continue;
            }
        };
        let (server, metrics, ending) = (server.clone(), metrics.clone(), shutdown.clone());
        let copies = copies.clone();
        shutdown.spawn(async move {
            let replaced = slot.replaced();
            let client = ClientConnection {
                address: ClientAddress(Some(from.ip())),
                slot: Some(slot),
            };
            tokio::select! {
                () = connection(stream, client, server, copies, metrics, ending) => {}
                () = replaced => {}
            }
        });
    }
}

async fn connection(
    stream: TcpConnection,
    client: ClientConnection,
    server: Arc<HttpServer>,
    copies: buffered_body::BufferPool,
    metrics: ListenMetrics,
    shutdown: ProcessShutdown,
) {
    let _connected = metrics.connection(server.name);
    tune(&stream, client.address);
    if let Some(max_unsent) = server.max_unsent_bytes
        && let Some(socket) = stream.socket()
        && let Err(error) = SockRef::from(socket).set_tcp_notsent_lowat(max_unsent)
    {
        tracing::debug!(%error, "cannot limit unsent bytes in a socket buffer");
    }
    if let ListenerSecurity::Members(identity) = &server.security
        && identity.is_secure()
    {
        let accepted = tokio::select! {
            accepted = identity.accept(stream, Protocol::AnyHttp, AcceptedCallers::Known, PeerRole::NODES) => accepted,
            () = shutdown.draining() => return,
        };
        let Ok(stream) = accepted else { return };
        let outlet = BodyOutlet::of_bytes(copies);
        if stream.is_http2() {
            let serving = multiplexed::serve(stream, outlet, client, server, shutdown);
            // Boxed, so that other connections need no memory for its state.
            return Box::pin(serving).await;
        }
        let caller = ConnectedCaller::of(&stream);
        return serve(stream, outlet, caller, client, server, shutdown).await;
    }
    let peeked = tokio::select! {
        peeked = timeout(HEAD_TIMEOUT, stream.peek()) => peeked,
        () = closing(&server, &shutdown) => return,
    };
    match peeked {
        Ok(Ok(Some(TLS_HANDSHAKE))) => {
            let accepted = match &server.security {
                ListenerSecurity::Sites(keys) => Box::pin(keys.accept(stream)).await,
                ListenerSecurity::Tls(tls) | ListenerSecurity::TlsOrPlain(tls) => {
                    tls.accept(stream).await
                }
                ListenerSecurity::Plain | ListenerSecurity::Members(_) => {
                    metrics.refused(server.name, ConnectionRefusal::Tls);
                    return refuse(stream, NOT_TLS).await;
                }
            };
            match accepted {
                Ok(stream) => {
                    let caller = ConnectedCaller::of(&stream);
                    serve(
                        stream,
                        BodyOutlet::of_bytes(copies),
                        caller,
                        client,
                        server,
                        shutdown,
                    )
                    .await;
                }
                Err(error) => {
                    metrics.refused(server.name, ConnectionRefusal::Tls);
                    tracing::debug!(listener = server.name, %error, "a TLS handshake failed");
                }
            }
            return;
        }
        Ok(Ok(Some(_)))
            if matches!(
                server.security,
                ListenerSecurity::Sites(_) | ListenerSecurity::Tls(_)
            ) =>
        {
            metrics.refused(server.name, ConnectionRefusal::Plain);
            return refuse(stream, NOT_PLAIN).await;
        }
        Ok(Ok(Some(_))) => {}
        // Nothing was received, or not in time.
        Ok(_) | Err(_) => return,
    }
    let caller = ConnectedCaller::PLAIN;
    match stream {
        TcpConnection::Kernel(socket) => {
            let stream = PlainConnection::new(socket);
            let outlet = stream.outlet();
            serve(stream, outlet, caller, client, server, shutdown).await;
        }
        // Only a socket takes `sendfile`.
        other => {
            let (stream, outlet) = (PeerStream::Plain(other), BodyOutlet::of_bytes(copies));
            serve(stream, outlet, caller, client, server, shutdown).await;
        }
    }
}

/// What the handshake has established about the sender of a connection's requests.
#[derive(Debug, Clone)]
struct ConnectedCaller {
    identity: PeerCaller,
    session: Option<TlsSessionId>,
}

impl ConnectedCaller {
    const PLAIN: Self = Self {
        identity: PeerCaller::PlainText,
        session: None,
    };

    fn of(stream: &PeerStream) -> Self {
        Self {
            identity: stream.caller(),
            session: stream.session(),
        }
    }
}

/// Serves a connection that is tunnelled in another.
pub async fn serve_within(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    server: Arc<HttpServer>,
    shutdown: ProcessShutdown,
) {
    let outlet = BodyOutlet::of_bytes(buffered_body::BufferPool::default());
    let client = ClientConnection {
        address: ClientAddress(None),
        slot: None,
    };
    serve(
        stream,
        outlet,
        ConnectedCaller::PLAIN,
        client,
        server,
        shutdown,
    )
    .await;
}

async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    outlet: BodyOutlet,
    caller: ConnectedCaller,
    client: ClientConnection,
    server: Arc<HttpServer>,
    shutdown: ProcessShutdown,
) {
    let (activity, address) = (client.activity(), client.address);
    let stream = TimedStream::new(stream, activity.clone(), server.stall_timeout);
    let stream = TokioIo::new(stream.in_slot(client.slot));
    let answering = server.clone();
    let service = service_fn(move |request| {
        let caller = caller.clone();
        respond(
            answering.clone(),
            request,
            &outlet,
            caller,
            address,
            &activity,
        )
    });
    let serving = http1::Builder::new()
        .max_header_size(head_limits::PARSED_HEAD_BYTES)
        // `TimedStream` enforces it.
        .header_read_timeout(None)
        .serve_connection(stream, service)
        .with_upgrades();
    let mut serving = std::pin::pin!(serving);
    let served = tokio::select! {
        served = serving.as_mut() => served,
        () = closing(&server, &shutdown) => {
            serving.as_mut().graceful_shutdown();
            tokio::select! {
                served = serving => served,
                // The client sees a broken connection and falls back to another source.
                () = shutdown.cancelled() => return,
            }
        }
    };
    if let Err(error) = served {
        tracing::debug!(listener = server.name, %error, "a connection failed");
    }
}

/// Has `server` answer one request of a connection.
fn respond(
    server: Arc<HttpServer>,
    request: Request<Incoming>,
    outlet: &BodyOutlet,
    caller: ConnectedCaller,
    address: ClientAddress,
    activity: &ConnectionActivity,
) -> impl Future<Output = Result<Response<TrackedBody>, Infallible>> + Send + use<> {
    let mut request = request.map(Body::new);
    request.extensions_mut().insert(outlet.for_request());
    request.extensions_mut().insert(caller.identity);
    request.extensions_mut().insert(caller.session);
    request.extensions_mut().insert(address);
    let answering = Arc::new(activity.begin());
    request.extensions_mut().insert(KeptOpen(answering.clone()));
    let in_use = activity.slot().map(SlotUsage::begin);
    if let Some(slot) = activity
        .slot()
        .filter(|_| request.method() == http::Method::CONNECT)
    {
        slot.becomes_tunnel();
    }
    let activity = activity.clone();
    async move {
        let span = server_span(server.as_ref(), &request);
        let mut response = match head_limits::refusal(&request) {
            Some(refusal) => refusal,
            None => span.scope(server.routes.clone().oneshot(request)).await?,
        };
        span.status(response.status());
        let until_sent = response.extensions_mut().remove::<UntilSent>();
        Ok(response.map(|body| TrackedBody {
            _hold_until_sent: until_sent.map(|UntilSent(held)| HoldUntilSent { held, activity }),
            body,
            _answering: answering,
            _in_use: in_use,
            span,
        }))
    }
}

fn server_span(server: &HttpServer, request: &Request<Body>) -> TraceSpan {
    match traces::is_on()
        .then(|| {
            server
                .operation
                .map_or(Some(server.name), |name_of| name_of(request))
        })
        .flatten()
    {
        Some(operation) => TraceSpan::server(request.method(), operation, request.headers()),
        None => TraceSpan::default(),
    }
}

/// Disables Nagle's algorithm, so that small responses are sent immediately. Between processes of
/// one host, congestion control with pacing only costs time.
fn tune(stream: &TcpConnection, ClientAddress(client): ClientAddress) {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "cannot disable Nagle's algorithm on a connection");
    }
    if client.is_some_and(|client| client.is_loopback())
        && let Some(socket) = stream.socket()
    {
        // Not available in every kernel.
        let _ = rustix::net::sockopt::set_tcp_congestion(socket, "reno");
    }
}

/// Sends a refusal to a client that used the wrong protocol. Reads the client's data first, since
/// closing with unread data would reset the connection before the client has read the response.
async fn refuse(mut stream: TcpConnection, answer: &[u8]) {
    let exchange = async {
        let mut hello = [0; 4096];
        let _ = stream.read(&mut hello).await?;
        stream.write_all(answer).await?;
        stream.shutdown().await?;
        while stream.read(&mut hello).await? > 0 {}
        Ok::<_, io::Error>(())
    };
    // The connection is closed in any case.
    let _ = timeout(LINGER, exchange).await;
}

/// A response body that keeps its connection from counting as idle while it is sent.
struct TrackedBody {
    /// Before the body, so that it is dropped first: when the body is dropped, the connection
    /// already holds the resource.
    _hold_until_sent: Option<HoldUntilSent>,
    body: Body,
    _answering: Arc<ResponseInProgress>,
    _in_use: Option<SlotInUse>,
    /// The request's span, which ends with the body.
    span: TraceSpan,
}

/// A response extension: a resource that is held until the whole response was passed to the
/// operating system, or the connection has failed. That is later than the end of the body, since
/// the HTTP server and TLS buffer up to half a megabyte.
#[derive(Clone, Debug)]
pub struct UntilSent(HeldResource);

impl UntilSent {
    pub fn new(held: Arc<impl Send + Sync + 'static>) -> Self {
        Self(held)
    }
}

/// Passes the resource on to the connection when the body ends.
struct HoldUntilSent {
    held: HeldResource,
    activity: ConnectionActivity,
}

impl Drop for HoldUntilSent {
    fn drop(&mut self) {
        self.activity.hold(self.held.clone());
    }
}

/// A request extension: while it exists, the connection has no timeout for requests. For tunnels,
/// which a full listener may still replace.
#[derive(Debug, Clone)]
pub struct KeptOpen(#[expect(dead_code, reason = "held, never looked at")] Arc<ResponseInProgress>);

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if matches!(frame, Poll::Ready(Some(Err(_)))) {
            self.span.fail("ResponseCut");
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
