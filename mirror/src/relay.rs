//! A site's client for its relay: a mirror near the registries, which sends layers whole or as patches.
//!
//! The relay gets only names of blobs, never a client's credentials. For a private blob the site proves the same key as to
//! its peers. Names are resolved at the registry as ever, and the digest confirms all that the relay sends.

mod choice;
mod request;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_swarm::{Prover, SwarmKey};
use darner_proto::id::Role;
use darner_service::backoff::{Backoff, Pauses};
use darner_service::health::HealthPart;
use darner_service::identity::{
    ConnectError, Connector, PeerRole, ProcessIdentity, Protocol, TlsSessionId,
};
use darner_service::metrics::MetricsRegistry;
use darner_service::telemetry::with_causes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::rt::Executor as _;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

pub(crate) use choice::{LinkSpeeds, MAX_PATCH_WAIT};
pub(crate) use request::{MAX_MESSAGE, PATH, PatchOffer, RelayRequest, RelayRequestKind};

const RELAYS: &[PeerRole] = &[PeerRole::Member(Role::Seed)];
/// A full link queues packets for seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The relay answers within this time, whatever its registry does.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(8);
const RESPONSE_TIMEOUT: Duration = ANSWER_WITHIN.saturating_add(CONNECT_TIMEOUT);
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const BACKOFF_RANGE: Pauses = Pauses::new(Duration::from_secs(5), Duration::from_secs(60));
const MAX_CONNECTIONS_KEPT: usize = 16;
/// Routers that translate addresses forget an idle connection without a word.
const REUSE_WITHIN: Duration = Duration::from_secs(10);
/// Each takes a processor, and up to 30 MiB of memory.
const MAX_REBUILDS: usize = 2;

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct RelayClient(Arc<RelayClientInner>);

#[derive(Debug)]
struct RelayClientInner {
    address: String,
    connector: Connector,
    connections: Mutex<Vec<RelayConnection>>,
    backoff: Mutex<Backoff>,
    speeds: Mutex<LinkSpeeds>,
    rebuilds: Semaphore,
    health: HealthPart,
    received: Counter,
    failures: Counter,
}

#[derive(Debug)]
struct RelayConnection {
    sender: SendRequest<Full<Bytes>>,
    session: TlsSessionId,
    used_at: Instant,
}

/// The body of a response.
#[derive(Debug)]
pub(crate) struct RelayBody {
    body: Incoming,
    relay: RelayClient,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RelayError {
    /// The relay works, and other blobs may come through it.
    #[error("it does not send this blob (status {0})")]
    Refused(u16),
    #[error("TLS fails; both ends need the same [relay] key_file, and the right time")]
    Key(#[source] std::io::Error),
    #[error(transparent)]
    Connect(ConnectError),
    #[error("the connection has broken")]
    Broken(#[from] hyper::Error),
    #[error("it does not answer")]
    Silent,
    #[error("it has sent wrong bytes")]
    Wrong,
}

impl RelayClient {
    pub(crate) fn new(
        address: String,
        identity: &ProcessIdentity,
        health: HealthPart,
        metrics: &MetricsRegistry,
    ) -> Self {
        let (received, failures) = (Counter::default(), Counter::default());
        metrics.register(|registry| {
            registry.register(
                "relay_received_bytes",
                "Bytes of layers and patches received from the relay",
                received.clone(),
            );
            registry.register(
                "relay_failures",
                "Requests to the relay that failed, so that the registry was read instead",
                failures.clone(),
            );
        });
        health.ready();
        let connector = identity.connector(Protocol::Http1, RELAYS);
        Self(Arc::new(RelayClientInner {
            address,
            connector: connector.waiting(CONNECT_TIMEOUT),
            connections: Mutex::default(),
            backoff: Mutex::default(),
            speeds: Mutex::default(),
            rebuilds: Semaphore::new(MAX_REBUILDS),
            health,
            received,
            failures,
        }))
    }

    /// False for a while after a failure.
    pub(crate) fn may_ask(&self) -> bool {
        self.0.backoff.lock().is_over(Instant::now())
    }

    pub(crate) fn speeds(&self) -> MutexGuard<'_, LinkSpeeds> {
        self.0.speeds.lock()
    }

    /// The right to rebuild one segment of a layer.
    pub(crate) async fn rebuild_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.0.rebuilds.acquire().await.ok()
    }

    /// Sends a request, with the proofs of `keys`.
    pub(crate) async fn send(
        &self,
        request: &RelayRequest,
        keys: &[SwarmKey],
    ) -> Result<RelayBody, RelayError> {
        let sent = async {
            if let Some(used) = self.idle_connection() {
                // The relay may have closed it.
                match self.exchange(used, request, keys).await {
                    Err(RelayError::Broken(_)) => {}
                    sent => return sent,
                }
            }
            self.exchange(self.connect().await?, request, keys).await
        };
        sent.await.inspect_err(|error| self.failed(error))
    }

    /// Has the site read the registries for a while, unless the relay has only refused a blob.
    pub(crate) fn failed(&self, error: &RelayError) {
        if matches!(error, RelayError::Refused(_)) {
            return;
        }
        let (relay, error) = (&self.0.address, with_causes(error));
        tracing::warn!(relay, error, "the relay fails; reading the registry");
        self.0.failures.inc();
        self.0.backoff.lock().failed(Instant::now(), BACKOFF_RANGE);
        self.0.health.degraded(format!(
            "the relay at {relay} has failed, so layers come whole from the registries: {error}"
        ));
    }

    fn idle_connection(&self) -> Option<RelayConnection> {
        let mut connections = self.0.connections.lock();
        connections.retain(|it| !it.sender.is_closed() && it.used_at.elapsed() < REUSE_WITHIN);
        let idle = connections.iter().position(|it| it.sender.is_ready())?;
        Some(connections.swap_remove(idle))
    }

    async fn connect(&self) -> Result<RelayConnection, RelayError> {
        let stream = self.0.connector.open(&self.0.address).await;
        let stream = stream.map_err(|error| match error {
            ConnectError::Tls(error) => RelayError::Key(error),
            error => RelayError::Connect(error),
        })?;
        let session = stream.session().ok_or(RelayError::Silent)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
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
        request: &RelayRequest,
        keys: &[SwarmKey],
    ) -> Result<RelayBody, RelayError> {
        let prove = |key: &SwarmKey| key.proof(Prover::Site, &connection.session);
        let proved = RelayRequest {
            proofs: keys.iter().map(prove).collect(),
            ..request.clone()
        };
        let request = Request::post(PATH).header(header::HOST, "relay");
        let request = request.body(Full::from(proved.to_json()));
        let request = request.map_err(|_| RelayError::Wrong)?;
        let response = timeout(RESPONSE_TIMEOUT, connection.sender.send_request(request));
        let response = response.await.map_err(|_| RelayError::Silent)??;
        connection.used_at = Instant::now();
        let mut connections = self.0.connections.lock();
        if connections.len() < MAX_CONNECTIONS_KEPT {
            connections.push(connection);
        }
        match response.status() {
            StatusCode::OK => Ok(RelayBody {
                body: response.into_body(),
                relay: self.clone(),
            }),
            status => Err(RelayError::Refused(status.as_u16())),
        }
    }
}

impl RelayBody {
    /// The next bytes; `None` at the end, and after a failure.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        let relay = &self.relay.0;
        let error = match timeout(STALL_TIMEOUT, self.body.frame()).await {
            Ok(Some(Ok(frame))) => {
                let bytes = frame.into_data().ok()?;
                relay.received.inc_by(bytes.len() as u64);
                return Some(bytes);
            }
            Ok(None) => {
                *relay.backoff.lock() = Backoff::default();
                relay.health.ready();
                return None;
            }
            Ok(Some(Err(error))) => error.into(),
            Err(_) => RelayError::Silent,
        };
        self.relay.failed(&error);
        None
    }

    pub(crate) async fn offer(mut self) -> Option<PatchOffer> {
        let mut json = Vec::new();
        while json.len() <= MAX_MESSAGE
            && let Some(bytes) = self.next().await
        {
            json.extend_from_slice(&bytes);
        }
        serde_json::from_slice(&json).ok()
    }
}
