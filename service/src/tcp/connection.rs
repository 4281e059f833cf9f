//! A TCP connection and a bound port. They are the kernel's, except on a [simulated
//! host](crate::simulation).

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};

use crate::simulation::{self, SimulatedPort, SimulatedStream};

#[derive(Debug)]
pub enum TcpConnection {
    Kernel(TcpStream),
    Simulated(Box<dyn SimulatedStream>),
}

#[derive(Debug)]
pub enum TcpPort {
    Kernel(TcpListener),
    Simulated(Box<dyn SimulatedPort>),
}

impl From<TcpStream> for TcpConnection {
    fn from(socket: TcpStream) -> Self {
        Self::Kernel(socket)
    }
}

impl From<TcpListener> for TcpPort {
    fn from(socket: TcpListener) -> Self {
        Self::Kernel(socket)
    }
}

impl TcpPort {
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        match simulation::host() {
            Some(host) => host.bind(address).map(Self::Simulated),
            None => TcpListener::bind(address).await.map(Self::Kernel),
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Kernel(socket) => socket.local_addr(),
            Self::Simulated(port) => Ok(port.address()),
        }
    }

    pub async fn accept(&self) -> io::Result<(TcpConnection, SocketAddr)> {
        match self {
            Self::Kernel(socket) => {
                let (socket, from) = socket.accept().await?;
                Ok((socket.into(), from))
            }
            Self::Simulated(port) => {
                let stream = port.accept().await;
                let from = stream.peer_address();
                Ok((TcpConnection::Simulated(stream), from))
            }
        }
    }
}

impl TcpConnection {
    pub(super) async fn open(address: SocketAddr) -> io::Result<Self> {
        match simulation::host() {
            Some(host) => host.connect(address).await.map(Self::Simulated),
            None => TcpStream::connect(address).await.map(Self::Kernel),
        }
    }

    /// For the options that only tune a connection.
    pub fn socket(&self) -> Option<&TcpStream> {
        match self {
            Self::Kernel(socket) => Some(socket),
            Self::Simulated(_) => None,
        }
    }

    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        self.socket().map_or(Ok(()), |it| it.set_nodelay(nodelay))
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Kernel(socket) => socket.local_addr(),
            Self::Simulated(stream) => Ok(stream.local_address()),
        }
    }

    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Kernel(socket) => socket.peer_addr(),
            Self::Simulated(stream) => Ok(stream.peer_address()),
        }
    }

    /// The next byte, which stays unread; `None` at the end.
    pub async fn peek(&self) -> io::Result<Option<u8>> {
        match self {
            Self::Kernel(socket) => {
                let mut next = [0];
                Ok((socket.peek(&mut next).await? > 0).then_some(next[0]))
            }
            Self::Simulated(stream) => Ok(poll_fn(|context| stream.poll_peek(context)).await),
        }
    }

    pub fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Kernel(socket) => socket.poll_read_ready(context),
            Self::Simulated(stream) => stream.poll_peek(context).map(|_| Ok(())),
        }
    }
}

impl AsyncRead for TcpConnection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Kernel(socket) => Pin::new(socket).poll_read(context, buffer),
            Self::Simulated(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for TcpConnection {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Kernel(socket) => Pin::new(socket).poll_write(context, bytes),
            Self::Simulated(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Kernel(socket) => Pin::new(socket).poll_write_vectored(context, slices),
            Self::Simulated(stream) => Pin::new(stream).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// TCP has no buffer in the process.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Kernel(socket) => Pin::new(socket).poll_shutdown(context),
            Self::Simulated(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
