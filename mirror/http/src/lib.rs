//! HTTP listeners: accept connections, and limit their number and duration. A [`Front`] answers
//! the requests; [`sendfile`] sends the contents of files.
//!
//! The listeners use hyper without `axum::serve`, because of `sendfile`. They use neither the limits nor the timeouts
//! of tower: those end with a response's headers, and a mirror's must last until the body is sent.

mod buffered_body;
mod head_limits;
mod metrics;
mod multiplexed;
mod sendfile;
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
use darner_service::identity::local::LocalTlsServer;
use darner_service::identity::relay::RelayKeys;
use darner_service::identity::{
    AcceptedCallers, PeerCaller, PeerRole, PeerStream, ProcessIdentity, Protocol, TlsSessionId,
};
use darner_service::listener::{AcceptError, ConnectionSlot, Listener, SlotInUse, SlotUsage};
use darner_service::shutdown::ProcessShutdown;
use darner_service::traces::{self, TraceSpan};
use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};

use metrics::ConnectionRefusal;
pub use metrics::ListenMetrics;
pub use sendfile::BodyOutlet;
use sendfile::PlainConnection;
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

/// The name and the limits of one listener.
#[derive(Debug, Clone, Copy)]
pub struct FrontOptions {
    /// The name in metrics and logs.
    pub name: &'static str,
    /// A further connection replaces an idle one. If none is idle it is closed, so that its client falls back to another
    /// source.
    pub max_connections: usize,
    /// A client that reads nothing for this long is disconnected.
    pub stall_timeout: Duration,
    /// Limit on unsent bytes in the socket buffer; `None` for the system's default.
    pub max_unsent_bytes: Option<u32>,
}

pub type PendingResponse = BoxFuture<'static, Response<Body>>;

/// Answers the requests of one listener. It is used as a trait object, so that the HTTP server is compiled once for all.
pub trait Front: Send + Sync + 'static {
    fn options(&self) -> FrontOptions;

    /// This node's identity, if only members of the cluster may connect.
    fn members(&self) -> Option<&ProcessIdentity> {
        None
    }

    /// A relay's keys, if only its sites may connect.
    fn sites(&self) -> Option<&RelayKeys> {
        None
    }

    /// The certificate for other clients, if they may use TLS.
    fn tls(&self) -> Option<&LocalTlsServer> {
        None
    }

    /// Whether clients without TLS are served.
    fn accepts_plain_http(&self) -> bool {
        true
    }

    /// The name of the request's span, after its method; `None` if it gets no span. Called only if traces are on.
    fn operation(&self, _request: &Request<Incoming>) -> Option<&'static str> {
        Some(self.options().name)
    }

    /// Completes when clients need no further request to finish what they have begun. A process that drains keeps the
    /// listener and its connections open until then.
    fn finished(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Answers one request, which has [`PeerCaller`], `Option<TlsSessionId>` and [`ClientAddress`] as extensions. Content from files
    /// goes to `outlet`. The front itself must limit the time for reading the request's body.
    fn answer(self: Arc<Self>, request: Request<Incoming>, outlet: BodyOutlet) -> PendingResponse;
}

async fn closing(front: &dyn Front, shutdown: &ProcessShutdown) {
    shutdown.draining().await;
    tokio::select! {
        () = front.finished() => {}
        () = shutdown.cancelled() => {}
    }
}

/// Accepts connections until the process drains and the front has finished. Open connections continue as tasks of `shutdown`.
pub async fn accept(
    listener: TcpListener,
    front: Arc<dyn Front>,
    metrics: ListenMetrics,
    shutdown: ProcessShutdown,
) {
    let options = front.options();
    let listener = match Listener::new(listener, options.max_connections) {
        Ok(listener) => listener,
        Err(error) => {
            return tracing::error!(listener = options.name, %error, "cannot accept connections");
        }
    };
    let copies = buffered_body::BufferPool::default();
    let mut next_warning = Instant::now();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = closing(&*front, &shutdown) => return,
        };
        let (stream, slot, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                let refusal = match error {
                    AcceptError::Full => ConnectionRefusal::TooMany,
                    AcceptError::System(_) => ConnectionRefusal::Accept,
                };
                metrics.refused(options.name, refusal);
                if Instant::now() >= next_warning {
                    next_warning = Instant::now() + WARNING_INTERVAL;
                    tracing::warn!(listener = options.name, limit = options.max_connections, %error, "accepting a connection failed");
                }
                continue;
            }
        };
        let (front, metrics, ending) = (front.clone(), metrics.clone(), shutdown.clone());
        let copies = copies.clone();
        shutdown.spawn(async move {
            let replaced = slot.replaced();
            let client = ClientConnection {
                address: ClientAddress(Some(from.ip())),
                slot: Some(slot),
            };
            tokio::select! {
                () = connection(stream, client, front, copies, metrics, ending) => {}
                () = replaced => {}
            }
        });
    }
}

async fn connection(
    stream: TcpStream,
    client: ClientConnection,
    front: Arc<dyn Front>,
    copies: buffered_body::BufferPool,
    metrics: ListenMetrics,
    shutdown: ProcessShutdown,
) {
    let options = front.options();
    let _connected = metrics.connection(options.name);
    tune(&stream, client.address);
    if let Some(max_unsent) = options.max_unsent_bytes
        && let Err(error) = SockRef::from(&stream).set_tcp_notsent_lowat(max_unsent)
    {
        tracing::debug!(%error, "cannot limit unsent bytes in a socket buffer");
    }
    if let Some(identity) = front.members().filter(|identity| identity.is_secure()) {
        let accepted = tokio::select! {
            accepted = identity.accept(stream, Protocol::AnyHttp, AcceptedCallers::Known, PeerRole::NODES) => accepted,
            () = shutdown.draining() => return,
        };
        let Ok(stream) = accepted else { return };
        let outlet = BodyOutlet::of_bytes(copies);
        if stream.is_http2() {
            let serving = multiplexed::serve(stream, outlet, client, front, shutdown);
            // Boxed, so that other connections need no memory for its state.
            return Box::pin(serving).await;
        }
        let caller = ConnectedCaller::of(&stream);
        return serve(stream, outlet, caller, client, front, shutdown).await;
    }
    let mut first = [0];
    let peeked = tokio::select! {
        peeked = timeout(HEAD_TIMEOUT, stream.peek(&mut first)) => peeked,
        () = closing(&*front, &shutdown) => return,
    };
    match peeked {
        Ok(Ok(1)) if first[0] == TLS_HANDSHAKE => {
            let accepted = match (front.sites(), front.tls()) {
                (Some(keys), _) => Box::pin(keys.accept(stream)).await,
                (None, Some(tls)) => tls.accept(stream).await,
                (None, None) => {
                    metrics.refused(options.name, ConnectionRefusal::Tls);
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
                        front,
                        shutdown,
                    )
                    .await;
                }
                Err(error) => {
                    metrics.refused(options.name, ConnectionRefusal::Tls);
                    tracing::debug!(listener = options.name, %error, "a TLS handshake failed");
                }
            }
            return;
        }
        Ok(Ok(1)) if !front.accepts_plain_http() => {
            metrics.refused(options.name, ConnectionRefusal::Plain);
            return refuse(stream, NOT_PLAIN).await;
        }
        Ok(Ok(1)) => {}
        // Nothing was received, or not in time.
        Ok(_) | Err(_) => return,
    }
    let stream = PlainConnection::new(stream);
    let outlet = stream.outlet();
    serve(
        stream,
        outlet,
        ConnectedCaller::PLAIN,
        client,
        front,
        shutdown,
    )
    .await;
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
    front: Arc<dyn Front>,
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
        front,
        shutdown,
    )
    .await;
}

async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    outlet: BodyOutlet,
    caller: ConnectedCaller,
    client: ClientConnection,
    front: Arc<dyn Front>,
    shutdown: ProcessShutdown,
) {
    let options = front.options();
    let (activity, address) = (client.activity(), client.address);
    let stream = TimedStream::new(stream, activity.clone(), options.stall_timeout);
    let stream = TokioIo::new(stream.in_slot(client.slot));
    let answering = front.clone();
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
        () = closing(&*front, &shutdown) => {
            serving.as_mut().graceful_shutdown();
            tokio::select! {
                served = serving => served,
                // The client sees a broken connection and falls back to another source.
                () = shutdown.cancelled() => return,
            }
        }
    };
    if let Err(error) = served {
        tracing::debug!(listener = options.name, %error, "a connection failed");
    }
}

/// Has `front` answer one request of a connection.
fn respond(
    front: Arc<dyn Front>,
    mut request: Request<Incoming>,
    outlet: &BodyOutlet,
    caller: ConnectedCaller,
    address: ClientAddress,
    activity: &ConnectionActivity,
) -> impl Future<Output = Result<Response<TrackedBody>, Infallible>> + Send + use<> {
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
    let (outlet, activity) = (outlet.for_request(), activity.clone());
    async move {
        let span = server_span(front.as_ref(), &request);
        let mut response = match head_limits::refusal(&request) {
            Some(refusal) => refusal,
            None => span.scope(front.answer(request, outlet)).await,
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

fn server_span(front: &dyn Front, request: &Request<Incoming>) -> TraceSpan {
    match traces::is_on().then(|| front.operation(request)).flatten() {
        Some(operation) => TraceSpan::server(request.method(), operation, request.headers()),
        None => TraceSpan::default(),
    }
}

/// Disables Nagle's algorithm, so that small responses are sent immediately. Between processes of
/// one host, congestion control with pacing only costs time.
fn tune(stream: &TcpStream, ClientAddress(client): ClientAddress) {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "cannot disable Nagle's algorithm on a connection");
    }
    if client.is_some_and(|client| client.is_loopback()) {
        // Not available in every kernel.
        let _ = rustix::net::sockopt::set_tcp_congestion(stream, "reno");
    }
}

/// Sends a refusal to a client that used the wrong protocol. Reads the client's data first, since
/// closing with unread data would reset the connection before the client has read the response.
async fn refuse(mut stream: TcpStream, answer: &[u8]) {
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

/// A request extension: while it exists, the connection has no timeout for requests. For tunnels, which a full listener
/// may still replace.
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
