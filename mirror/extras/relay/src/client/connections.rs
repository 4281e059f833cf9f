//! A site's connections to its relay. A request's body depends on its TLS session, which a
//! library's pool would hide.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_upstream::connect_outside;
use darner_service_identity::TlsSessionId;
use darner_service_identity::relay::{RelayKeys, is_other_key};
use http::{Request, Response, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::rt::Executor as _;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::RelayError;
use crate::request::ANSWER_WITHIN;

/// With a proxy and TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(12);
/// A full link queues packets for seconds.
const RESPONSE_TIMEOUT: Duration = ANSWER_WITHIN.saturating_add(Duration::from_secs(7));
const MAX_CONNECTIONS_KEPT: usize = 16;
/// Routers that translate addresses forget an idle connection without a word.
const REUSE_WITHIN: Duration = Duration::from_secs(10);

type BodyForSession<'a> = &'a (dyn Fn(&TlsSessionId) -> Vec<u8> + Sync);

#[derive(Debug)]
pub(super) struct RelayConnections {
    pub(super) address: String,
    keys: RelayKeys,
    kept: Mutex<Vec<RelayConnection>>,
}

#[derive(Debug)]
struct RelayConnection {
    sender: SendRequest<Full<Bytes>>,
    session: TlsSessionId,
    used_at: Instant,
}

impl RelayConnections {
    pub(super) fn new(address: String, keys: RelayKeys) -> Self {
        Self {
            address,
            keys,
            kept: Mutex::default(),
        }
    }

    pub(super) async fn post(
        &self,
        path: &str,
        body: BodyForSession<'_>,
    ) -> Result<Response<Incoming>, RelayError> {
        if let Some(used) = self.idle_connection() {
            // The relay may have closed it.
            match self.exchange(used, path, body).await {
                Err(RelayError::Broken(_)) => {}
                sent => return sent,
            }
        }
        let connected = timeout(CONNECT_TIMEOUT, Box::pin(self.connect())).await;
        let connection =
            connected.map_err(|_| RelayError::Connect(io::ErrorKind::TimedOut.into()))??;
        self.exchange(connection, path, body).await
    }

    fn idle_connection(&self) -> Option<RelayConnection> {
        let mut kept = self.kept.lock();
        kept.retain(|it| !it.sender.is_closed() && it.used_at.elapsed() < REUSE_WITHIN);
        let idle = kept.iter().position(|it| it.sender.is_ready())?;
        Some(kept.swap_remove(idle))
    }

    async fn connect(&self) -> Result<RelayConnection, RelayError> {
        let stream = connect_outside(&self.address)
            .await
            .map_err(RelayError::Connect)?;
        let (tls, session) = match self.keys.connect(stream).await {
            Err(error) if is_other_key(&error) => return Err(RelayError::Key),
            connected => connected.map_err(RelayError::Connect)?,
        };
        let (sender, connection) = http1::handshake(TokioIo::new(tls)).await?;
        // It ends with its sender and its last response.
        TokioExecutor::new().execute(connection);
        Ok(RelayConnection {
            sender,
            session,
            used_at: Instant::now(),
        })
    }

    async fn exchange(
        &self,
        mut connection: RelayConnection,
        path: &str,
        body: BodyForSession<'_>,
    ) -> Result<Response<Incoming>, RelayError> {
        let request = Request::post(path).header(header::HOST, "relay");
        let request = request.body(Full::from(body(&connection.session)));
        let request = request.map_err(|error| RelayError::Connect(io::Error::other(error)))?;
        let response = timeout(RESPONSE_TIMEOUT, connection.sender.send_request(request));
        let response = response.await.map_err(|_| RelayError::Silent)??;
        connection.used_at = Instant::now();
        let mut kept = self.kept.lock();
        if kept.len() < MAX_CONNECTIONS_KEPT {
            kept.push(connection);
        }
        Ok(response)
    }
}
