//! A registry's health: whether it is down for everyone, which lets a node serve more than after one failed request.
//!
//! A client must not be able to cause that verdict, so only a probe gives it. A probe has no credentials and no part of a client's
//! request. It takes no slot, and uses no memory of failures.
//!
//! | module | its job |
//! |---|---|
//! | [`probe`] | sends the requests |
//! | [`verdict`] | says what the responses mean, and what each verdict allows |
//! | [`state`] | decides when a verdict stands, and when another probe is needed |
//! | [`answered`] | remembers which registries have ever answered this node |

mod answered;
mod probe;
mod state;
mod verdict;

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use darner_proto::name::RegistryName;
use darner_proto::outage::knowledge::KnownManifest;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use crate::endpoint::Endpoint;
use crate::error::UpstreamFault;
use crate::{Upstream, UpstreamError, Upstreams};
use answered::AnsweredRegistries;
pub(crate) use probe::has_empty_challenge;
use state::{HealthState, HealthStep};
pub use verdict::{DownCause, FailingCause, PrivateOpening, RegistryHealth};

/// A server that has just refused a request responds at once.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// Where a probe finds manifests that exist.
pub trait ManifestKnowledge: fmt::Debug + Send + Sync {
    fn of_node(&self, registry: &RegistryName) -> Vec<KnownManifest>;
    /// With `may_hang`, a request for one of them may take its whole timeout, so slower holders get less time.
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

/// The health of one registry.
#[derive(Debug)]
pub(crate) struct HealthOwner {
    registry: RegistryName,
    context: Arc<HealthContext>,
    state: Mutex<HealthState>,
    probe_advanced: Notify,
}

impl HealthOwner {
    pub(crate) fn new(registry: &RegistryName, context: &Arc<HealthContext>) -> Self {
        Self {
            registry: registry.clone(),
            context: context.clone(),
            state: Mutex::default(),
            probe_advanced: Notify::new(),
        }
    }

    /// The last verdict, however old.
    pub(crate) fn last(&self) -> RegistryHealth {
        self.assumed().unwrap_or_else(|| self.state.lock().last())
    }

    /// Whether a probe has just failed, so that a retry would only add to the registry's load.
    pub(crate) fn has_just_failed(&self) -> bool {
        self.state.lock().has_just_failed(Instant::now())
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.state.lock().is_failing()
    }

    pub(crate) fn has_answered(&self) -> bool {
        self.context.answered.contains(&self.registry)
    }

    pub(crate) fn record_answer(&self) {
        self.context.answered.add(&self.registry);
    }

    pub(crate) fn record_success(&self) {
        self.state.lock().request_succeeded();
    }

    fn assumed(&self) -> Option<RegistryHealth> {
        let is_assumed = self.context.assumed_down.lock().contains(&self.registry);
        is_assumed.then_some(RegistryHealth::Down(DownCause::Assumed))
    }

    fn record_manifest_step(&self) {
        self.state.lock().reached_manifests();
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
    /// Concurrent callers share one probe.
    pub(crate) async fn probe(self: &Arc<Self>) -> RegistryHealth {
        let arrived_at = Instant::now();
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
                async move { while endpoint.health.record(probe::run(&endpoint).await) {} },
            );
        }
        step
    }

    /// The verdict of a probe's first request, which is enough to doubt a 403 or a 404.
    async fn probe_entry(&self) -> Option<RegistryHealth> {
        if self.is_cache || self.transport.hub.is_some() {
            return None;
        }
        let entry = timeout(ENTRY_TIMEOUT, Box::pin(probe::entry(self))).await;
        let health = verdict::of_entry(entry.ok()?.0)?;
        self.health.state.lock().entry_failed();
        Some(health)
    }

    pub(crate) async fn check_route(&self) -> Result<(), UpstreamFault> {
        let is_unrouted =
            self.probe_entry().await == Some(RegistryHealth::Down(DownCause::NoRoute));
        self.transport.failures.set_unrouted(is_unrouted);
        (!is_unrouted).then_some(()).ok_or(UpstreamFault::Unrouted)
    }
}

impl Upstream {
    /// The registry's health now. [`Upstream::status`] has the last verdict.
    pub async fn probe(&self) -> RegistryHealth {
        self.inner.registry.probe().await
    }

    /// Starts a probe without waiting for it. If it fails, this node's next requests are not retried.
    pub fn start_probe(&self) {
        self.inner.registry.step(Instant::now());
    }

    /// Fails if `/v2/` gets 404 too, so that an earlier 404 says nothing about its name.
    pub async fn check_route(&self) -> Result<(), UpstreamError> {
        let checked = self.inner.registry.check_route().await;
        checked.map_err(|fault| self.inner.to_error(fault))
    }

    /// Whether `/v2/` gets 403 too, so that an earlier 403 says nothing about its name.
    pub async fn refuses_node(&self) -> bool {
        self.inner.registry.probe_entry().await == Some(RegistryHealth::RefusingNode)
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

    /// Keeps the registries that have answered in `file`. If there is none yet, those of `recorded` count. Blocks.
    pub fn keep_answers_in(
        &self,
        file: PathBuf,
        recorded: impl FnOnce() -> Vec<RegistryName>,
    ) -> io::Result<()> {
        self.factory.health.answered.open(file, recorded)
    }
}
