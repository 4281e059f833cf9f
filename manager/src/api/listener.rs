//! The API's port, with or without TLS. One type for both, so that the HTTP server is compiled once.

use std::io;
use std::net::SocketAddr;

use darner_service::listener::{Listener, ListenerConnection};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::tls::TlsListener;

pub(crate) enum ApiListener {
    Plain(Listener),
    Tls(TlsListener),
}

impl axum::serve::Listener for ApiListener {
    type Io = Either<ListenerConnection, Box<TlsStream<ListenerConnection>>>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        match self {
            Self::Plain(listener) => {
                let (connection, from) = listener.next().await;
                (Either::Left(connection), from)
            }
            Self::Tls(listener) => {
                let (connection, from) = listener.next().await;
                (Either::Right(Box::new(connection)), from)
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(match self {
            Self::Plain(listener) => listener.address(),
            Self::Tls(listener) => listener.address(),
        })
    }
}
