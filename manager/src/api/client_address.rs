//! The network address of a client. Behind a proxy it is the proxy's for all clients.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::request::Parts;
use axum::serve::IncomingStream;
use darner_service::listener::{Listener, client_network};

use super::tls::TlsListener;

/// The client's network, as far as one machine controls it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ApiClientAddress(pub(crate) IpAddr);

impl ApiClientAddress {
    fn at(address: SocketAddr) -> Self {
        Self(client_network(address.ip()))
    }
}

impl Connected<IncomingStream<'_, Listener>> for ApiClientAddress {
    fn connect_info(stream: IncomingStream<'_, Listener>) -> Self {
        Self::at(*stream.remote_addr())
    }
}

impl Connected<IncomingStream<'_, TlsListener>> for ApiClientAddress {
    fn connect_info(stream: IncomingStream<'_, TlsListener>) -> Self {
        Self::at(*stream.remote_addr())
    }
}

impl<S: Sync> FromRequestParts<S> for ApiClientAddress {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let visitor = parts.extensions.get::<ConnectInfo<Self>>();
        // A request without a connection comes from this process.
        let here = Self(Ipv4Addr::LOCALHOST.into());
        Ok(visitor.map_or(here, |ConnectInfo(visitor)| *visitor))
    }
}
