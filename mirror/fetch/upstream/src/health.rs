//! A registry's health: whether it is down for everyone, which lets a node serve more than after
//! one failed request.
//!
//! A client must not be able to cause that verdict, so only a probe gives it. A probe has no
//! credentials and no part of a client's request. It takes no slot, shares no connection, and uses
//! no memory of failures.
//!
//! | module | its job |
//! |---|---|
//! | [`probe`] | sends the requests |
//! | [`verdict`] | says what the responses mean, and what each verdict allows |
//! | [`traffic`] | decides whether this node's other requests contradict a failure |
//! | [`state`] | decides when a verdict stands, and when another probe is needed |
//! | [`recovery`] | ends the report of failed reads when the registry is back |
//! | [`answered`] | remembers which registries have ever answered this node |

mod answered;
mod probe;
mod recovery;
mod state;
mod traffic;
mod verdict;

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use darner_proto::name::RegistryName;
use darner_proto::timeouts::SLOW_REGISTRY;
use darner_proto_reports::outage::knowledge::KnownManifest;
use futures_util::future::BoxFuture;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::endpoint::Endpoint;
use crate::error::UpstreamFault;
use crate::{Upstream, Upstreams};
use answered::AnsweredRegistries;
pub(crate) use probe::has_empty_challenge;
use state::{HealthState, HealthStep};
use traffic::{ProbeFailure, RecentTraffic};
pub(crate) use traffic::{RequestClass, TrafficEvent};
pub use verdict::{DownCause, FailingCause, PrivateOpening, RegistryHealth};

/// A server that has just refused a request responds at once.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// A gateway rejects at once, while the requests that it has let pass take their time. A failed
/// probe waits this long for them.
const PENDING_WAIT: Duration = Duration::from_secs(1);
/// An outage may begin right after a response. So a contradicted probe is repeated, if that
/// response stops counting by this time.
const REPEATED_WITHIN: Duration = Duration::from_secs(3);

/// Where a probe finds manifests that exist.
pub trait ManifestKnowledge: fmt::Debug + Send + Sync {
    fn of_node(&self, registry: &RegistryName) -> Vec<KnownManifest>;
    /// With `may_hang`, a request for one of them may take its whole timeout, so slower holders get
    /// less time.
    fn of_holders<'a>(
        &'a self,
        registry: &'a RegistryName,
        may_hang: bool,
    ) -> BoxFuture<'a, Vec<KnownManifest>>;
}

/// What the registries of one node share.
#[derive(Debug, Default)]
pub(crate) struct HealthContext {
    assumed_down: Mutex<Vec<RegistryName>>,
    /// Weak, since its owner holds the registries.
    knowledge: OnceLock<Weak<dyn ManifestKnowledge>>,
    answered: AnsweredRegistries,
}

/// This node's requests to one endpoint, other than probes.
#[derive(Debug, Default)]
pub(crate) struct EndpointTraffic {
    recent: Mutex<RecentTraffic>,
    /// Each request without a response holds a receiver.
    pub(crate) pending: watch::Sender<()>,
    /// Each body that the registry's host is still sending holds a receiver.
    pub(crate) open_bodies: watch::Sender<()>,
}

impl EndpointTraffic {
    pub(crate) fn record(&self, event: TrafficEvent) {
        self.recent.lock().record(event, Instant::now());
    }

    pub(crate) fn record_response(
        &self,
        class: RequestClass,
        is_of_registry: bool,
        status: StatusCode,
        sent_at: Instant,
    ) {
        self.recent.lock().record_response(
            class,
            is_of_registry,
            status,
            (sent_at, Instant::now()),
        );
    }

    pub(crate) fn last(&self, event: TrafficEvent) -> Option<Instant> {
        self.recent.lock().last(event)
    }
}

/// The health of one registry.
#[derive(Debug)]
pub(crate) struct HealthOwner {
    registry: RegistryName,
    context: Arc<HealthContext>,
    state: Mutex<HealthState>,
    probe_advanced: Notify,
    /// The task that watches for the registry's [`recovery`] holds the only permit.
    recovery: Arc<Semaphore>,
}

impl HealthOwner {
    pub(crate) fn new(registry: &RegistryName, context: &Arc<HealthContext>) -> Self {
        Self {
            registry: registry.clone(),
            context: context.clone(),
            state: Mutex::default(),
            probe_advanced: Notify::new(),
            recovery: Arc::new(Semaphore::new(1)),
        }
    }

    /// The last verdict, however old.
    pub(crate) fn last(&self) -> RegistryHealth {
        self.assumed().unwrap_or_else(|| self.state.lock().last())
    }

    pub(crate) fn is_failing(&self, served_at: Option<Instant>) -> bool {
        self.state.lock().is_failing(served_at)
    }

    pub(crate) fn has_answered(&self) -> bool {
        self.context.answered.contains(&self.registry)
    }

    pub(crate) fn record_answer(&self) {
        self.context.answered.add(&self.registry);
    }

    fn assumed(&self) -> Option<RegistryHealth> {
        let is_assumed = self.context.assumed_down.lock().contains(&self.registry);
        is_assumed.then_some(RegistryHealth::Down(DownCause::Assumed))
    }

    fn record_step(&self, if_stuck: DownCause) {
        self.state.lock().probe_advanced(if_stuck);
        self.probe_advanced.notify_waiters();
    }

    /// Returns whether another probe follows at once.
    fn record(&self, health: RegistryHealth) -> bool {
        let (now, mut state) = (Instant::now(), self.state.lock());
        if state.probe_ended(health, now) {
            tracing::info!(registry = %self.registry, %health, "the registry's health has changed");
        }
        self.probe_advanced.notify_waiters();
        state.probes_again(now)
    }
}

impl Endpoint {
    /// Whether a probe has just failed, so that a retry would only add to the registry's load.
    pub(crate) fn has_just_failed(&self) -> bool {
        let served_at = self.transport.traffic.last(TrafficEvent::ContentServed);
        self.health
            .state
            .lock()
            .has_just_failed(served_at, Instant::now())
    }

    /// Concurrent callers share one probe.
    pub(crate) async fn probe(self: &Arc<Self>) -> RegistryHealth {
        self.probe_since(Instant::now()).await
    }

    /// The verdict of a probe that has begun after `arrived_at`.
    async fn probe_since(self: &Arc<Self>, arrived_at: Instant) -> RegistryHealth {
        loop {
            let advanced = self.health.probe_advanced.notified();
            match self.step(arrived_at) {
                HealthStep::Known(health) => return health,
                HealthStep::Start => {}
                HealthStep::Wait(Some(until)) => drop(timeout_at(until, advanced).await),
                HealthStep::Wait(None) => advanced.await,
            }
        }
    }

    fn step(self: &Arc<Self>, arrived_at: Instant) -> HealthStep {
        if let Some(assumed) = self.health.assumed() {
            return HealthStep::Known(assumed);
        }
        let step = self.health.state.lock().next(arrived_at, Instant::now());
        if step == HealthStep::Start {
            let endpoint = self.clone();
            #[allow(
                clippy::disallowed_methods,
                reason = "a stopping process must not wait for it, and it ends by itself"
            )]
            tokio::spawn(
                async move { while endpoint.health.record(endpoint.find_verdict().await) {} },
            );
        }
        step
    }

    /// Probes until this node's other requests no longer contradict a failure.
    async fn find_verdict(&self) -> RegistryHealth {
        let (transport, first_at) = (&self.transport, Instant::now());
        loop {
            let began_at = Instant::now();
            let findings = probe::run(self).await;
            let cause = match findings.verdict() {
                RegistryHealth::Down(cause) => cause,
                health => return health,
            };
            let _ = timeout_at(began_at + PENDING_WAIT, transport.traffic.pending.closed()).await;
            let now = Instant::now();
            let failure = ProbeFailure {
                cause,
                is_at_entry: findings.entry.down().is_some(),
                continues_outage: self.health.state.lock().continues_outage(now),
                has_open_body: !transport.traffic.open_bodies.is_closed(),
            };
            let doubted_until = transport.traffic.recent.lock().contradicts(failure, now);
            match doubted_until {
                Some(until) if until < first_at + REPEATED_WITHIN => sleep_until(until).await,
                Some(_) => return RegistryHealth::Failing(FailingCause::Intermittent),
                None => {
                    // The requests that hang may go on for minutes, which operators should not have
                    // to wait for.
                    if cause == DownCause::Silence {
                        transport
                            .counts
                            .unanswered(transport.registry(), SLOW_REGISTRY);
                        self.watch_recovery();
                    }
                    return RegistryHealth::Down(cause);
                }
            }
        }
    }

    async fn probe_entry(&self) -> RegistryHealth {
        if self.is_cache || self.transport.hub.is_some() {
            return RegistryHealth::Healthy;
        }
        let entry = timeout(ENTRY_TIMEOUT, Box::pin(probe::entry(self, &|_| ()))).await;
        let health = entry
            .ok()
            .and_then(|(response, _)| verdict::of_entry(response));
        health.unwrap_or(RegistryHealth::Healthy)
    }

    /// Fails if `/v2/` gets 404 too, so that an earlier 404 says nothing about its name.
    pub(crate) async fn check_route(&self) -> Result<(), UpstreamFault> {
        match self.probe_entry().await {
            RegistryHealth::Down(DownCause::NoRoute) => Err(UpstreamFault::Unrouted),
            _ => Ok(()),
        }
    }
}

impl Upstream {
    /// The registry's health now. [`Upstream::status`] has the last verdict.
    pub async fn probe(&self) -> RegistryHealth {
        self.inner.registry.probe().await
    }

    /// The verdict on `/v2/` alone, which is enough to doubt a 403 or a 404. It opens nothing: no
    /// other request is weighed against it. Caches, the hub, and a registry without a response in
    /// two seconds count as healthy.
    pub async fn probe_entry(&self) -> RegistryHealth {
        self.inner.registry.probe_entry().await
    }

    /// Starts a probe without waiting for it. If it fails, this node's next requests are not
    /// retried.
    pub fn start_probe(&self) {
        self.inner.registry.step(Instant::now());
    }

    /// Counts content that a holder has given out in an outage as an answer of the registry.
    pub fn record_answer_of_holder(&self) {
        self.inner.registry.health.record_answer();
    }
}

impl Upstreams {
    /// From now on, exactly these registries count as down without a probe.
    pub fn assume_down(&self, registries: &[RegistryName]) {
        *self.factory.health.assumed_down.lock() = registries.to_vec();
    }

    pub fn probe_manifests_of(&self, knowledge: Weak<dyn ManifestKnowledge>) {
        self.factory.health.knowledge.get_or_init(|| knowledge);
    }

    /// Keeps the registries that have answered in `file`. If there is none yet, those of `recorded`
    /// count. Blocks.
    pub fn keep_answers_in(
        &self,
        file: PathBuf,
        recorded: impl FnOnce() -> Vec<RegistryName>,
    ) -> io::Result<()> {
        self.factory.health.answered.open(file, recorded)
    }
}
