//! The network address of a client. Behind a proxy it is the proxy's for all clients.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::request::Parts;
use axum::serve::IncomingStream;
use darner_service_identity::listener::client_network;

use super::listener::ApiListener;

/// The client's network, as far as one machine controls it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ApiClientAddress(pub IpAddr);

impl Connected<IncomingStream<'_, ApiListener>> for ApiClientAddress {
    fn connect_info(stream: IncomingStream<'_, ApiListener>) -> Self {
        Self(client_network(stream.remote_addr().ip()))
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
