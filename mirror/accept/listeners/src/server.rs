//! What one listener serves, to which clients, and within which limits.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use axum::Router;
use axum::extract::Request;
use darner_service::shutdown::ProcessShutdown;
use darner_service::tcp::TcpPort;
use darner_service_identity::local::LocalTlsServer;
use darner_service_identity::relay::RelayKeys;
use darner_service_identity::{ProcessIdentity, listener};
use futures_util::future::BoxFuture;

use crate::metrics::ListenMetrics;

pub struct HttpServer {
    /// The name in metrics and logs.
    pub name: &'static str,
    /// Each request has a [`BodyOutlet`](crate::BodyOutlet), a
    /// [`ClientAddress`](crate::ClientAddress), a `PeerCaller` and an `Option<TlsSessionId>` as
    /// extensions. A handler must itself limit the time for reading a request's body.
    pub routes: Router,
    pub security: ListenerSecurity,
    /// A further connection replaces an idle one. If none is idle it is closed, so that its client
    /// falls back to another source.
    pub max_connections: usize,
    /// A client that reads nothing for this long is disconnected.
    pub stall_timeout: Duration,
    /// Limit on unsent bytes in the socket buffer; `None` for the system's default.
    pub max_unsent_bytes: Option<u32>,
    /// Names a request's span, or returns `None` if it gets no span. Without this, all spans have
    /// the listener's name.
    pub operation: Option<fn(&Request) -> Option<&'static str>>,
    /// Completes when clients need no further request to finish what they have begun. A process
    /// that drains keeps the listener and its connections open until then.
    pub finished: Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
}

#[derive(Debug)]
pub enum ListenerSecurity {
    Plain,
    Tls(LocalTlsServer),
    TlsOrPlain(LocalTlsServer),
    /// Only members of this node's cluster can connect.
    Members(ProcessIdentity),
    /// Only sites with one of a relay's keys can connect.
    Sites(RelayKeys),
}

impl HttpServer {
    pub fn new(name: &'static str, max_connections: usize, routes: Router) -> Self {
        Self {
            name,
            routes,
            security: ListenerSecurity::Plain,
            max_connections,
            stall_timeout: Duration::from_secs(60),
            max_unsent_bytes: None,
            operation: None,
            finished: Box::new(|| Box::pin(async {})),
        }
    }

    pub async fn bind(self, listen: SocketAddr) -> io::Result<HttpListener> {
        let socket = listener::bind(listen).await?;
        Ok(HttpListener {
            address: socket.local_addr()?,
            socket,
            server: self,
        })
    }
}

impl fmt::Debug for HttpServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HttpServer").field(&self.name).finish()
    }
}

/// A bound server. Connections wait until [`HttpListener::serve`].
#[derive(Debug)]
pub struct HttpListener {
    pub socket: TcpPort,
    pub address: SocketAddr,
    pub server: HttpServer,
}

impl HttpListener {
    /// Serves as a task of `shutdown`.
    pub fn serve(self, metrics: &ListenMetrics, shutdown: &ProcessShutdown) {
        shutdown.spawn(crate::accept(
            self.socket,
            Arc::new(self.server),
            metrics.clone(),
            shutdown.clone(),
        ));
    }
}
