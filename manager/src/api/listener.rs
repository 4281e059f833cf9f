//! The API's port, with or without TLS, and its local socket. One type for all, so that the HTTP
//! server is compiled once.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use darner_service_identity::listener::{Listener, ListenerConnection};
use tokio::net::UnixStream;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::local_socket::LocalSocket;
use super::tls::TlsListener;

/// Stands for both ends of the local socket.
const LOCAL: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

pub enum ApiListener {
    Plain(Listener),
    Tls(TlsListener),
    Local(LocalSocket),
}

impl axum::serve::Listener for ApiListener {
    type Io = Either<ListenerConnection, Either<Box<TlsStream<ListenerConnection>>, UnixStream>>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        match self {
            Self::Plain(listener) => {
                let (connection, from) = listener.next().await;
                (Either::Left(connection), from)
            }
            Self::Tls(listener) => {
                let (connection, from) = listener.next().await;
                (Either::Right(Either::Left(Box::new(connection))), from)
            }
            Self::Local(socket) => (Either::Right(Either::Right(socket.next().await)), LOCAL),
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(match self {
            Self::Plain(listener) => listener.address(),
            Self::Tls(listener) => listener.address(),
            Self::Local(_) => LOCAL,
        })
    }
}
