//! A TCP listener with a limited number of connections ([`slots`]). For gRPC it also does the TLS
//! handshake and accepts only authorised peers ([`crate`]).

mod slots;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::map_request;
use darner_service::shutdown::ProcessShutdown;
use darner_service::tcp::{TcpConnection, TcpPort};
use futures_util::future::BoxFuture;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketType};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::server::{Connected, Server};

use crate::{AcceptedCallers, PeerRole, PeerStream, ProcessIdentity, Protocol};
pub use slots::{ConnectionSlot, SlotInUse, SlotUsage, client_network};
use slots::{ConnectionSlots, FileBudget};

/// Accepted connections that wait for the server.
const ACCEPT_QUEUE: usize = 64;
/// Pause after `accept` fails, mostly for want of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The host and port in the URL of a gRPC request.
#[derive(Debug, Clone)]
pub struct RequestAuthority(pub http::uri::Authority);

/// A TCP listener with a limited number of connections.
#[derive(Debug)]
pub struct Listener {
    tcp: TcpPort,
    slots: Arc<ConnectionSlots>,
    address: SocketAddr,
}

/// A connection in its slot. Reads and writes fail once the slot was given to another connection.
#[derive(Debug)]
pub struct ListenerConnection<S = TcpConnection> {
    io: S,
    slot: ConnectionSlot,
}

/// Why a client got no connection.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    /// The connection was closed at once, so that its client tries another server.
    #[error("all connections are in use")]
    Full,
    #[error(transparent)]
    System(#[from] io::Error),
}

/// Which peers a gRPC listener accepts.
#[derive(Debug, Clone)]
pub struct AcceptPolicy {
    pub identity: ProcessIdentity,
    /// Whether clients need a certificate.
    pub callers: AcceptedCallers,
    /// The roles that are accepted.
    pub roles: &'static [PeerRole],
}

/// Binds `listen`. `[::]` means all addresses of the machine, including IPv4, also if the kernel
/// has no IPv6.
///
/// # Errors
/// The error of the operating system.
pub async fn bind(listen: SocketAddr) -> io::Result<TcpPort> {
    match TcpPort::bind(listen).await {
        Err(error) if listen.ip() == Ipv6Addr::UNSPECIFIED && has_no_ipv6(&error) => {
            TcpPort::bind((Ipv4Addr::UNSPECIFIED, listen.port()).into()).await
        }
        bound => bound,
    }
}

/// Checks that `listen` can be bound, without listening on it.
///
/// # Errors
/// The error that [`bind`] would fail with.
pub fn try_bind(listen: SocketAddr) -> io::Result<()> {
    let family = match listen {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let bound = net::socket(family, SocketType::STREAM, None).and_then(|socket| {
        // As servers do, so that connections which have just ended do not block the address.
        net::sockopt::set_socket_reuseaddr(&socket, true)?;
        net::bind(&socket, &listen)
    });
    match bound.map_err(io::Error::from) {
        Err(error) if listen.ip() == Ipv6Addr::UNSPECIFIED && has_no_ipv6(&error) => {
            try_bind((Ipv4Addr::UNSPECIFIED, listen.port()).into())
        }
        bound => bound,
    }
}

fn has_no_ipv6(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::AFNOSUPPORT.raw_os_error())
}

impl Listener {
    /// Binds `listen`, for at most `connections` connections.
    ///
    /// # Errors
    /// The error of the operating system.
    pub async fn bind(listen: SocketAddr, connections: usize) -> io::Result<Self> {
        Self::new(bind(listen).await?, connections)
    }

    /// Takes a bound socket, for at most `connections` connections.
    ///
    /// # Errors
    /// The error of the operating system.
    pub fn new(tcp: TcpPort, connections: usize) -> io::Result<Self> {
        Ok(Self {
            address: tcp.local_addr()?,
            tcp,
            slots: ConnectionSlots::new(connections, FileBudget::of_process()),
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Accepts a connection, and returns its slot and the address of the client. The caller closes
    /// the connection when the slot is replaced.
    ///
    /// # Errors
    /// One attempt failed. The next may follow at once.
    pub async fn accept(&self) -> Result<(TcpConnection, ConnectionSlot, SocketAddr), AcceptError> {
        self.slots.until_closed().await;
        let (tcp, from) = match self.tcp.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                let errno = Errno::from_io_error(&error);
                if matches!(errno, Some(Errno::MFILE | Errno::NFILE)) {
                    self.slots.free_files();
                }
                if !matches!(errno, Some(Errno::CONNABORTED | Errno::CONNRESET)) {
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
                return Err(error.into());
            }
        };
        // A socket on `[::]` reports IPv4 clients with IPv6-mapped addresses.
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        let slot = self.slots.take(from.ip()).ok_or(AcceptError::Full)?;
        Ok((tcp, slot, from))
    }

    /// Accepts the next connection, and returns the address of the client. Meanwhile closes
    /// connections that have been idle for too long.
    pub async fn next(&self) -> (ListenerConnection, SocketAddr) {
        loop {
            tokio::select! {
                accepted = self.accept() => match accepted {
                    Ok((tcp, slot, from)) => return (ListenerConnection::new(tcp, slot), from),
                    Err(error) => tracing::warn!(address = %self.address, %error, "accepting a connection failed"),
                },
                () = self.slots.until_check() => self.slots.close_idle(),
            }
        }
    }

    /// Serves gRPC to the peers that `policy` allows, until the process drains and running calls
    /// are done. The future is boxed, so that the server is compiled here once instead of in each
    /// caller.
    pub fn serve_grpc(
        self,
        mut server: Server,
        routes: Routes,
        policy: AcceptPolicy,
        shutdown: &ProcessShutdown,
    ) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
        let connections = self.into_stream(policy, shutdown);
        let shutdown = shutdown.clone();
        let draining = async move { shutdown.draining().await };
        let routes = routes.into_axum_router().layer(map_request(keep_authority));
        let router = server.add_routes(routes.into());
        Box::pin(router.serve_with_incoming_shutdown(connections, draining))
    }

    /// Accepts connections that `policy` allows, until the process drains. Then the port is closed,
    /// so that new clients are refused at once.
    fn into_stream(
        self,
        policy: AcceptPolicy,
        shutdown: &ProcessShutdown,
    ) -> ReceiverStream<io::Result<ListenerConnection<PeerStream>>> {
        let (accepted, taken) = mpsc::channel(ACCEPT_QUEUE);
        let task_shutdown = shutdown.clone();
        shutdown.spawn(async move {
            tokio::select! {
                () = task_shutdown.draining() => {}
                () = self.accept_for(&policy, accepted, &task_shutdown) => {}
            }
        });
        ReceiverStream::new(taken)
    }

    /// Handshakes run concurrently, so that a slow client does not delay others.
    async fn accept_for(
        &self,
        policy: &AcceptPolicy,
        server: mpsc::Sender<io::Result<ListenerConnection<PeerStream>>>,
        shutdown: &ProcessShutdown,
    ) {
        loop {
            let (connection, _) = self.next().await;
            if server.is_closed() {
                return;
            }
            let (policy, server) = (policy.clone(), server.clone());
            shutdown.spawn(async move {
                if let Some(connection) = connection.authorize(&policy).await {
                    // This fails only if the server has stopped.
                    let _ = server.send(Ok(connection)).await;
                }
            });
        }
    }
}

/// tonic gives a service the extensions of a request, but not its URL.
async fn keep_authority(mut request: Request) -> Request {
    if let Some(authority) = request.uri().authority().cloned() {
        request.extensions_mut().insert(RequestAuthority(authority));
    }
    request
}

impl ListenerConnection {
    fn new(io: TcpConnection, slot: ConnectionSlot) -> Self {
        if let Err(error) = io.set_nodelay(true) {
            tracing::debug!(%error, "small messages may be late on a connection");
        }
        Self { io, slot }
    }

    /// Does the handshake; `None` if `policy` does not allow the peer.
    async fn authorize(self, policy: &AcceptPolicy) -> Option<ListenerConnection<PeerStream>> {
        let Self { io, mut slot } = self;
        let accepted = policy
            .identity
            .accept(io, Protocol::Grpc, policy.callers, policy.roles);
        let io = tokio::select! {
            accepted = accepted => accepted.ok()?,
            () = slot.replaced() => return None,
        };
        slot.set_caller(&io.caller());
        Some(ListenerConnection { io, slot })
    }
}

impl<S> ListenerConnection<S> {
    /// Returns `done` if it is ready; otherwise waits, and fails if the slot is given to another
    /// connection.
    fn unless_replaced<T>(
        &mut self,
        context: &mut Context<'_>,
        done: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if done.is_ready() {
            return done;
        }
        ready!(self.slot.poll_replaced(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    fn written(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(1..)) = written {
            self.slot.sent();
        }
        self.unless_replaced(context, written)
    }
}

impl<S: Connected> Connected for ListenerConnection<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> S::ConnectInfo {
        self.io.connect_info()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ListenerConnection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let read = Pin::new(&mut self.io).poll_read(context, into);
        self.slot.received(into.filled().len() - before);
        self.unless_replaced(context, read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ListenerConnection<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(context, bytes);
        self.written(context, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(context, bytes);
        self.written(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    async fn bind() -> Listener {
        let anywhere = SocketAddr::from(([127, 0, 0, 1], 0));
        Listener::bind(anywhere, 1).await.unwrap()
    }

    fn policy(callers: AcceptedCallers) -> AcceptPolicy {
        AcceptPolicy {
            identity: ProcessIdentity::insecure(&crate::IdentityMetrics::default()),
            callers,
            roles: &[],
        }
    }

    #[tokio::test]
    async fn the_ipv6_wildcard_accepts_ipv4_clients() {
        let everywhere = SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0));
        let listener = Listener::bind(everywhere, 1).await.unwrap();
        let here = (Ipv4Addr::LOCALHOST, listener.address().port());
        let client = TcpStream::connect(here).await.unwrap();
        let (_, from) = listener.next().await;
        assert_eq!(from, client.local_addr().unwrap());
    }

    #[tokio::test]
    async fn a_connection_above_the_limit_replaces_an_idle_one() {
        let listener = bind().await;
        let _first = TcpStream::connect(listener.address()).await.unwrap();
        let (mut idle, _) = listener.next().await;
        let second = TcpStream::connect(listener.address()).await.unwrap();
        let (_, from) = listener.next().await;
        assert_eq!(from, second.local_addr().unwrap());
        let error = idle.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn sending_counts_as_use() {
        let listener = bind().await;
        let _client = TcpStream::connect(listener.address()).await.unwrap();
        let (mut used, _) = listener.next().await;
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(used.write(b"x").await.unwrap(), 1);
        assert_eq!(used.slot.silent_for(), Duration::ZERO);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(used.slot.silent_for(), Duration::from_secs(1));
        let slices = [io::IoSlice::new(b"x")];
        assert_eq!(used.write_vectored(&slices).await.unwrap(), 1);
        assert_eq!(used.slot.silent_for(), Duration::ZERO);
    }

    #[tokio::test]
    async fn a_connection_above_a_limit_reached_by_members_is_closed_at_once() {
        let listener = bind().await;
        let mut first = TcpStream::connect(listener.address()).await.unwrap();
        let (held, _) = listener.next().await;
        let mut held = held
            .authorize(&policy(AcceptedCallers::Known))
            .await
            .unwrap();
        first
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .await
            .unwrap();
        held.read_exact(&mut [0; 24]).await.unwrap();
        let mut second = TcpStream::connect(listener.address()).await.unwrap();
        let mut rest = Vec::new();
        tokio::select! {
            _ = listener.next() => panic!("there was no free slot"),
            read = second.read_to_end(&mut rest) => assert_eq!(read.unwrap(), 0),
        }
        drop(held);
        let third = TcpStream::connect(listener.address()).await.unwrap();
        let (_, from) = listener.next().await;
        assert_eq!(from, third.local_addr().unwrap());
    }

    #[tokio::test]
    async fn nothing_listens_while_the_process_drains() {
        let shutdown = ProcessShutdown::default();
        let listener = bind().await;
        let address = listener.address();
        let stream = listener.into_stream(policy(AcceptedCallers::Known), &shutdown);
        assert!(shutdown.finish(Duration::from_secs(10)).await);
        TcpStream::connect(address).await.unwrap_err();
        drop(stream);
    }
}
