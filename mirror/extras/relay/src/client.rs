//! A site's client for its relay.
//!
//! When one download has given the relay up, the node *bypasses* it until it answers a ping, and
//! announces that to its scheduler. Other nodes then give up at their first failure. So later pulls
//! do not wait again.

mod connections;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_peer_client::{Prover, SwarmKey};
use darner_proto::name::Repository;
use darner_service::backoff::Pauses;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_service_identity::TlsSessionId;
use darner_service_identity::relay::RelayKeys;
use http::{Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::request::{BASES, MAX_MESSAGE, PATH, PING_PATH, PatchOffer, RelayRequest};
use connections::RelayConnections;

const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A ping costs about 3 KB, and shows the relay that the site is alive.
const PING_INTERVAL: Duration = Duration::from_secs(3600);
const PING_BACKOFF: Pauses = Pauses::new(Duration::from_secs(5), Duration::from_secs(60));
const MIN_PING_INTERVAL: Duration = Duration::from_millis(200);
const REFUSAL_REPORTED_FOR: Duration = Duration::from_secs(3600);

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct RelayClient(Arc<RelayClientInner>);

#[derive(Debug)]
struct RelayClientInner {
    connections: RelayConnections,
    is_bypassed: watch::Sender<bool>,
    wants_ping: Notify,
    /// The last failure, unless the relay has answered since.
    failure: Mutex<Option<String>>,
    /// The last blob that the relay did not deliver, unless it has delivered one of that repository
    /// since.
    refusal: Mutex<Option<(Repository, Instant, String)>>,
    received: Counter,
    failures: Counter,
}

#[derive(Debug)]
pub struct RelayResponse {
    response: Response<Incoming>,
    received: Counter,
}

#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    /// The relay works, and other blobs may come through it.
    #[error("it has refused the layer (status {}); `darner status` at the relay says why", .0.as_u16())]
    Refused(StatusCode),
    #[error(
        "it lacks this site's key, or a proxy inspects TLS; compare [relay] key_file at both ends"
    )]
    Key,
    #[error("no connection to [relay] address")]
    Connect(#[source] std::io::Error),
    #[error("the connection has broken")]
    Broken(#[from] hyper::Error),
    #[error("it does not answer")]
    Silent,
    #[error("it has sent wrong bytes")]
    Wrong,
}

impl RelayClient {
    /// Pings the relay until the process drains.
    pub fn start(
        address: String,
        keys: RelayKeys,
        metrics: &MetricsRegistry,
        shutdown: &ProcessShutdown,
    ) -> Self {
        let received: Counter = metrics.add(
            "relay_received_bytes",
            "Bytes of layers and patches received from the relay",
        );
        let failures: Counter = metrics.add(
            "relay_failures",
            "Requests to the relay for layers that failed or were refused",
        );
        let client = Self(Arc::new(RelayClientInner {
            connections: RelayConnections::new(address, keys),
            is_bypassed: watch::Sender::new(false),
            wants_ping: Notify::new(),
            failure: Mutex::default(),
            refusal: Mutex::default(),
            received,
            failures,
        }));
        let (pinging, ending) = (client.clone(), shutdown.clone());
        shutdown.spawn(async move {
            tokio::select! {
                () = pinging.keep_pinging() => {}
                () = ending.draining() => {}
            }
        });
        client
    }

    pub fn address(&self) -> &str {
        &self.0.connections.address
    }

    pub fn problem(&self) -> Option<String> {
        let relay = self.address();
        if let Some(error) = &*self.0.failure.lock() {
            return Some(format!(
                "the relay at {relay} fails, so layers come whole from the registries: {error}"
            ));
        }
        let (repository, at, error) = self.0.refusal.lock().clone()?;
        let registry = repository.registry;
        (at.elapsed() < REFUSAL_REPORTED_FOR).then(|| {
            format!("a layer came whole from {registry}, past the relay at {relay}: {error}")
        })
    }

    pub(crate) fn is_bypassed(&self) -> bool {
        *self.0.is_bypassed.borrow()
    }

    /// Returns whether the relay was in use until now.
    pub(crate) fn bypass(&self) -> bool {
        let was_in_use = !self.0.is_bypassed.send_replace(true);
        if was_in_use {
            tracing::warn!(
                relay = self.address(),
                "reading the registries until the relay answers"
            );
        }
        was_in_use
    }

    /// Returns when the relay is not bypassed.
    pub(crate) async fn until_in_use(&self) {
        // `self` owns the sender, so waiting cannot fail.
        let _ = self.0.is_bypassed.subscribe().wait_for(|it| !it).await;
    }

    /// Like [`Self::until_in_use`], and the relay is pinged often meanwhile.
    pub(crate) async fn until_back(self) {
        while self.is_bypassed() {
            self.0.wants_ping.notify_one();
            let _ = timeout(PING_BACKOFF.first, self.until_in_use()).await;
        }
    }

    /// Pings the relay.
    pub async fn check(&self) -> Result<(), String> {
        let response = self.0.connections.post(PING_PATH, &|_| Vec::new()).await;
        response.map_err(|error| self.record_failure(&error))?;
        self.0.is_bypassed.send_replace(false);
        *self.0.failure.lock() = None;
        Ok(())
    }

    async fn keep_pinging(&self) {
        let mut backoff = PING_BACKOFF.first;
        loop {
            let pause;
            (pause, backoff) = match self.check().await {
                Ok(()) => (PING_INTERVAL, PING_BACKOFF.first),
                Err(_) => (backoff, PING_BACKOFF.after(backoff)),
            };
            sleep(MIN_PING_INTERVAL).await;
            let _ = timeout(pause, self.0.wants_ping.notified()).await;
        }
    }

    /// Sends a request, with the proofs of `keys`.
    pub async fn send(
        &self,
        request: &RelayRequest,
        keys: &[SwarmKey],
    ) -> Result<RelayResponse, RelayError> {
        let body = |session: &TlsSessionId| {
            let proofs = keys
                .iter()
                .map(|key| key.proof(Prover::Site, session))
                .collect();
            RelayRequest {
                proofs,
                ..request.clone()
            }
            .to_json()
        };
        let response = self.0.connections.post(PATH, &body).await?;
        *self.0.failure.lock() = None;
        match response.status() {
            StatusCode::OK => {}
            // The link was cut within the request.
            StatusCode::REQUEST_TIMEOUT => return Err(RelayError::Silent),
            status => return Err(RelayError::Refused(status)),
        }
        let received = self.0.received.clone();
        Ok(RelayResponse { response, received })
    }

    /// A request has failed, and may be retried.
    pub(crate) fn failed(&self, error: &RelayError) {
        self.0.failures.inc();
        self.record_failure(error);
        self.0.wants_ping.notify_one();
    }

    /// A blob of the repository is left to the registry.
    pub(crate) fn not_delivered(&self, repository: &Repository, error: &RelayError) {
        let error = with_causes(error);
        tracing::warn!(source = %repository, error, "the relay leaves a blob to the registry");
        self.0.failures.inc();
        *self.0.refusal.lock() = Some((repository.clone(), Instant::now(), error));
    }

    pub(crate) fn delivers(&self, repository: &Repository) {
        self.0.refusal.lock().take_if(|it| it.0 == *repository);
    }

    fn record_failure(&self, error: &RelayError) -> String {
        let error = with_causes(error);
        if self.0.failure.lock().replace(error.clone()).is_none() {
            tracing::warn!(relay = self.address(), error, "the relay fails");
        }
        error
    }
}

impl RelayResponse {
    /// The next bytes of the body; `None` at its end.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, RelayError> {
        let frame = timeout(STALL_TIMEOUT, self.response.body_mut().frame()).await;
        let frame = frame.map_err(|_| RelayError::Silent)?.transpose()?;
        let bytes = frame.and_then(|frame| frame.into_data().ok());
        Ok(bytes.inspect(|bytes| _ = self.received.inc_by(bytes.len() as u64)))
    }

    /// See [`BASES`]; `None` unless the body is a patch.
    pub(crate) fn bases(&self) -> Option<Vec<usize>> {
        serde_json::from_slice(self.response.headers().get(BASES)?.as_bytes()).ok()
    }

    pub(crate) async fn offer(mut self) -> Result<PatchOffer, RelayError> {
        let mut json = Vec::new();
        while json.len() <= MAX_MESSAGE
            && let Some(bytes) = self.next().await?
        {
            json.extend_from_slice(&bytes);
        }
        Ok(serde_json::from_slice(&json).unwrap_or(PatchOffer::Never))
    }
}
