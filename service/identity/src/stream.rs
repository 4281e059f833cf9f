//! A connection between processes, plain or under TLS. A TLS connection fails once the certificate
//! of its peer is revoked or expired ([`super::connections`]).

use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BufMut;
use darner_service::tcp::TcpConnection;
use futures_util::FutureExt as _;
use hyper_util::client::legacy::connect;
use nix::sys::socket::setsockopt;
use nix::{libc, setsockopt_impl, sockopt_impl};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::transport::server::Connected;

use super::connections::ConnectionEntry;
use super::peer::Peer;
use super::read_ahead::ReadAhead;

/// How much is encrypted before one write to the socket: a system call for each record would cost
/// more than it moves.
const WRITE: usize = 256 << 10;
/// The most that one record carries (RFC 8446, section 5.1).
const RECORD: usize = 16 << 10;
/// The most bytes that a bulk read waits for. The kernel enlarges the socket's buffer to hold them.
const BULK: usize = 256 << 10;
/// How long a bulk read waits for them, so that a slow sender still shows progress.
const BULK_TIMEOUT: Duration = Duration::from_millis(200);
/// The label of a [`TlsSessionId`].
pub(super) const CHANNEL_BINDING: &[u8] = b"EXPORTER-Channel-Binding";

sockopt_impl!(
    /// The kernel wakes a reader only when it has this many bytes, or the connection has ended.
    ReceiveLowWater,
    SetOnly,
    libc::SOL_SOCKET,
    libc::SO_RCVLOWAT,
    usize
);

#[derive(Debug)]
pub enum PeerStream {
    /// Without encryption: `[identity] insecure`.
    Plain(TcpConnection),
    Secured(Box<TlsConnection>),
}

/// A TLS connection, which fails once its peer is no longer trusted.
#[derive(Debug)]
pub struct TlsConnection {
    tls: TlsStream<ReadAhead>,
    peer: Option<Peer>,
    session: Option<TlsSessionId>,
    entry: Option<ConnectionEntry>,
    closing: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

/// A value that both ends of one TLS session share, and no other session has: its channel binding
/// (RFC 9266).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TlsSessionId(pub [u8; 32]);

/// The peer that a request or connection comes from.
#[derive(Debug, Clone)]
pub enum PeerCaller {
    /// Not authenticated, in plain text: the sender named in the message is trusted.
    PlainText,
    /// A TLS client without a certificate, which may only join.
    Anonymous,
    /// Authenticated by its certificate.
    Known(Peer),
}

impl PeerStream {
    pub(super) fn secured(
        mut tls: TlsStream<ReadAhead>,
        peer: Option<Peer>,
        entry: Option<ConnectionEntry>,
    ) -> Self {
        match &mut tls {
            TlsStream::Client(tls) => tls.get_mut().1.set_buffer_limit(Some(WRITE)),
            TlsStream::Server(tls) => tls.get_mut().1.set_buffer_limit(Some(WRITE)),
        }
        let label = CHANNEL_BINDING;
        let session = match &tls {
            TlsStream::Client(tls) => tls.get_ref().1.export_keying_material([0; 32], label, None),
            TlsStream::Server(tls) => tls.get_ref().1.export_keying_material([0; 32], label, None),
        };
        let closing = entry.as_ref().map(|entry| Box::pin(entry.closed()));
        Self::Secured(Box::new(TlsConnection {
            tls,
            session: peer.as_ref().and(session.ok()).map(TlsSessionId),
            peer,
            entry,
            closing,
        }))
    }

    /// Reads at least one byte, when the peer is known to send enough to fill `room`. The process
    /// sleeps until most of that has arrived: on a link of 100 Mbit/s, waking for every packet
    /// costs more than decrypting and hashing. A connection whose read was cancelled must not be
    /// used again.
    ///
    /// # Errors
    /// The connection breaks.
    pub async fn read_bulk(&mut self, room: &mut impl BufMut) -> io::Result<usize> {
        // TLS may hold an incomplete record, whose bytes do not pass the socket again.
        let expected = room.remaining_mut().saturating_sub(RECORD + 256).min(BULK);
        if expected > RECORD {
            if let Some(read) = self.read_buf(room).now_or_never() {
                return read;
            }
            // Sandboxes that lack the option only wake more often.
            if self.wake_at(expected).is_ok() {
                let read = tokio::time::timeout(BULK_TIMEOUT, self.read_buf(room)).await;
                self.wake_at(1)?;
                if let Ok(read) = read {
                    return read;
                }
            }
        }
        self.read_buf(room).await
    }

    fn wake_at(&self, bytes: usize) -> io::Result<()> {
        let tcp = match self {
            Self::Plain(tcp) => tcp,
            Self::Secured(secured) => secured.tls.get_ref().0.connection(),
        };
        let socket = tcp.socket().ok_or(io::ErrorKind::Unsupported)?;
        Ok(setsockopt(socket, ReceiveLowWater, &bytes)?)
    }

    /// Whether the TLS handshake chose HTTP/2.
    pub fn is_http2(&self) -> bool {
        matches!(self, Self::Secured(secured) if secured.tls.get_ref().1.alpn_protocol() == Some(b"h2"))
    }

    /// `None` unless the peer is authenticated.
    pub fn session(&self) -> Option<TlsSessionId> {
        match self {
            Self::Plain(_) => None,
            Self::Secured(secured) => secured.session,
        }
    }

    /// The peer, as far as it is authenticated.
    pub fn caller(&self) -> PeerCaller {
        match self {
            Self::Plain(_) => PeerCaller::PlainText,
            Self::Secured(secured) => match &secured.peer {
                Some(peer) => PeerCaller::Known(peer.clone()),
                None => PeerCaller::Anonymous,
            },
        }
    }
}

impl TlsConnection {
    fn is_closed(&self) -> bool {
        self.entry.as_ref().is_some_and(ConnectionEntry::is_closed)
    }

    /// Reads one TLS record, and the following ones that were received already and fit.
    fn poll_records(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_at_start = buffer.filled().len();
        loop {
            let before = buffer.filled().len();
            let read = Pin::new(&mut self.tls).poll_read(context, buffer);
            match read {
                Poll::Ready(Ok(())) if buffer.filled().len() > before => {}
                // Bytes read so far are returned first; the next read meets the end or error again.
                _ if before > filled_at_start => return Poll::Ready(Ok(())),
                read => return read,
            }
            if buffer.remaining() < RECORD || !self.tls.get_ref().0.has_waiting() {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

fn closed() -> io::Error {
    io::Error::new(
        io::ErrorKind::PermissionDenied,
        "a certificate of this connection has expired, was revoked or was replaced",
    )
}

impl AsyncRead for PeerStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_read(context, buffer),
            Self::Secured(secured) => {
                let closing = secured.closing.as_mut();
                if closing.is_some_and(|closing| closing.as_mut().poll(context).is_ready()) {
                    secured.closing = None;
                }
                if secured.is_closed() {
                    return Poll::Ready(Err(closed()));
                }
                secured.poll_records(context, buffer)
            }
        }
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_write(context, bytes),
            Self::Secured(secured) if secured.is_closed() => Poll::Ready(Err(closed())),
            Self::Secured(secured) => Pin::new(&mut secured.tls).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_write_vectored(context, slices),
            Self::Secured(secured) if secured.is_closed() => Poll::Ready(Err(closed())),
            Self::Secured(secured) => {
                Pin::new(&mut secured.tls).poll_write_vectored(context, slices)
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_flush(context),
            Self::Secured(secured) => Pin::new(&mut secured.tls).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_shutdown(context),
            Self::Secured(secured) => Pin::new(&mut secured.tls).poll_shutdown(context),
        }
    }
}

impl Connected for PeerStream {
    type ConnectInfo = PeerCaller;

    fn connect_info(&self) -> PeerCaller {
        self.caller()
    }
}

impl connect::Connection for PeerStream {
    fn connected(&self) -> connect::Connected {
        let connected = connect::Connected::new().extra(self.caller());
        connected.extra(self.session())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// What one bulk read of 200 KB returns if the peer sends `parts` a few milliseconds apart.
    async fn first_read(parts: &[usize]) -> (usize, TcpStream, PeerStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connecting = TcpStream::connect(listener.local_addr().unwrap());
        let (sender, receiver) = tokio::join!(connecting, listener.accept());
        let (mut sender, mut stream) = (
            sender.unwrap(),
            PeerStream::Plain(receiver.unwrap().0.into()),
        );
        sender.set_nodelay(true).unwrap();
        let sending = async {
            for part in parts {
                std::thread::sleep(Duration::from_millis(1));
                sender.write_all(&vec![7; *part]).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        let mut room = Vec::with_capacity(200_000).limit(200_000);
        let (read, ()) = tokio::join!(biased; stream.read_bulk(&mut room), sending);
        (read.unwrap(), sender, stream)
    }

    #[tokio::test]
    async fn a_bulk_read_does_not_wake_for_each_packet() {
        let (read, ..) = first_read(&[1000; 10]).await;
        assert!(read > 1000, "{read}");
    }

    #[tokio::test]
    async fn a_slow_sender_is_read_after_a_timeout_and_later_reads_do_not_wait() {
        let (read, mut sender, mut stream) = first_read(&[5]).await;
        assert_eq!(read, 5);
        sender.write_u8(9).await.unwrap();
        let next = tokio::time::timeout(Duration::from_secs(10), stream.read_u8());
        assert_eq!(next.await.unwrap().unwrap(), 9);
    }
}
