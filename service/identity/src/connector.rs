//! The connector of HTTP clients to other processes. It accepts only peers of the given roles;
//! which peer answered is in the extensions of the response ([`super::PeerCaller`]).

use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use darner_proto::id::HostId;
use darner_proto::timeouts;
use darner_service::tcp;
use http::Uri;
use http::uri::Authority;
use hyper_util::rt::TokioIo;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::metrics::PeerRefusal;
use super::peer::PeerRole;
use super::read_ahead::ReadAhead;
use super::stream::PeerStream;
use super::tls::Protocol;
use super::{ProcessIdentity, session_name};

/// Clones share the identity.
#[derive(Debug, Clone)]
pub struct Connector {
    identity: ProcessIdentity,
    protocol: Protocol,
    roles: &'static [PeerRole],
    /// The only host to accept, if it is known beforehand.
    only: Option<HostId>,
    connect_timeout: Duration,
    local_ip: Option<watch::Sender<Option<IpAddr>>>,
}

#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The address has no host or port.
    #[error("the address is not a URL of a host and port")]
    Address,
    #[error("this process has no certificate")]
    NoCertificate,
    #[error("no connection")]
    Tcp(#[source] io::Error),
    /// The peer does not speak TLS, or its certificate is expired or of another cluster.
    #[error("the peer has no valid certificate of this cluster")]
    Tls(#[source] io::Error),
    /// Connecting or the handshake timed out.
    #[error("the connection timed out")]
    Timeout,
    /// The certificate names another host.
    #[error("the peer at this address is {0}")]
    Another(HostId),
    /// The peer is of a version that speaks only HTTP/1.1.
    #[error("the peer does not speak HTTP/2")]
    NoHttp2,
    /// The peer has another role, or is revoked.
    #[error("the peer was refused: {0}")]
    Refused(PeerRefusal),
}

impl ConnectError {
    /// Whether the peer has a certificate that no authority known here has signed.
    pub(super) fn has_untrusted_certificate(&self) -> bool {
        let Self::Tls(error) = self else { return false };
        let error = error.get_ref().and_then(|error| error.downcast_ref());
        matches!(error, Some(rustls::Error::InvalidCertificate(_)))
    }
}

impl Connector {
    pub(super) fn new(
        identity: ProcessIdentity,
        protocol: Protocol,
        roles: &'static [PeerRole],
    ) -> Self {
        Self {
            identity,
            protocol,
            roles,
            only: None,
            connect_timeout: timeouts::CONNECT,
            local_ip: None,
        }
    }

    /// Accepts only the host `id`.
    pub fn only(self, id: HostId) -> Self {
        Self {
            only: Some(id),
            ..self
        }
    }

    /// For a host outside the cluster, which may take longer to accept a connection.
    pub fn waiting(self, connect_timeout: Duration) -> Self {
        Self {
            connect_timeout,
            ..self
        }
    }

    /// Sets `local_ip` to the local end of each new connection, before anything is sent on it.
    pub fn reporting_local_ip(self, local_ip: watch::Sender<Option<IpAddr>>) -> Self {
        Self {
            local_ip: Some(local_ip),
            ..self
        }
    }

    /// A connector that fails with [`ConnectError::NoHttp2`] unless the peer chooses HTTP/2; `None`
    /// in plain text.
    pub fn multiplexed(&self) -> Option<Self> {
        self.identity.is_secure().then(|| Self {
            protocol: Protocol::AnyHttp,
            ..self.clone()
        })
    }

    /// Connects to `address`, a host and port.
    ///
    /// # Errors
    /// Why there is no connection, or why the peer was not accepted.
    pub async fn open(&self, address: &str) -> Result<PeerStream, ConnectError> {
        let authority = Authority::try_from(address).map_err(|_| ConnectError::Address)?;
        self.connect(&authority).await
    }

    async fn connect(&self, authority: &Authority) -> Result<PeerStream, ConnectError> {
        let host = authority.host().trim_matches(['[', ']']);
        let port = authority.port_u16().ok_or(ConnectError::Address)?;
        let inner = self.identity.inner.as_ref();
        let secured = inner.map(|it| Ok((it, it.active().ok_or(ConnectError::NoCertificate)?)));
        let secured = secured.transpose()?;
        let tcp = tcp::connect(host, port, self.connect_timeout).await;
        let tcp = tcp.map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => ConnectError::Timeout,
            _ => ConnectError::Tcp(error),
        })?;
        if let Some(local_ip) = &self.local_ip {
            local_ip.send_replace(tcp.local_addr().ok().map(|it| it.ip().to_canonical()));
        }
        if let Err(error) = tcp.set_nodelay(true) {
            tracing::debug!(%error, "small messages may be late on a connection");
        }
        let Some((inner, current)) = secured else {
            return Ok(PeerStream::Plain(tcp));
        };
        let config = match self.protocol {
            Protocol::Grpc => &current.client_grpc,
            Protocol::Http1 => &current.client_http1,
            Protocol::AnyHttp => &current.client_any_http,
        };
        let name = session_name(authority.as_str());
        let handshake = TlsConnector::from(config.clone()).connect(name, ReadAhead::new(tcp));
        let tls = timeout(timeouts::HANDSHAKE, handshake)
            .await
            .map_err(|_| ConnectError::Timeout)?
            .map_err(ConnectError::Tls)?;
        let refused = |refused| {
            inner.metrics.refused(refused);
            ConnectError::Refused(refused)
        };
        let certificate = tls.get_ref().1.peer_certificates();
        let certificate = certificate.and_then(|chain| chain.first()).cloned();
        let certificate = certificate.ok_or_else(|| refused(PeerRefusal::Handshake))?;
        let (peer, entry) = inner.authorize(&certificate, self.roles).map_err(refused)?;
        if self.only.as_ref().is_some_and(|only| *only != peer.id) {
            return Err(ConnectError::Another(peer.id));
        }
        let stream = PeerStream::secured(tls.into(), Some(peer), Some(entry));
        if self.protocol == Protocol::AnyHttp && !stream.is_http2() {
            Err(ConnectError::NoHttp2)
        } else {
            Ok(stream)
        }
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<PeerStream>;
    type Error = ConnectError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, ConnectError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let authority = uri.authority().ok_or(ConnectError::Address)?;
            connector.connect(authority).await.map(TokioIo::new)
        })
    }
}
