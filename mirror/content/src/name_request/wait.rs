//! Limits the wait for the registry's response.
//!
//! If the cluster holds nothing under the name, the client gets an error at its own deadline, and goes to the registry. Otherwise
//! an error would cost it the held image, and the held image may be old. So it waits for [`timeouts::HELD_NAME`].
//!
//! Once such a wait has run out in silence, later requests stop early, until the registry responds again.

use std::future::pending;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_upstream::{DownCause, PrivateOpening, RegistryHealth, serves_models};
use darner_proto::name::RegistryName;
use darner_proto::peer::FailureCause;
use darner_proto::timeouts;
use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::RegistryFailure;
use super::call::ResolveCall;
use super::request::{LookupPurpose, RegistryResponse};
use super::view::ClientView;

/// The early stop for content by digest. It cannot be outdated, and a pull needs several in turn.
const HANGING_BY_DIGEST: Duration = Duration::from_millis(100);
const MAX_HANGS: u64 = 1000;
/// A hang is forgotten if no request has met it for this long.
const HANG_UNUSED_FOR: Duration = Duration::from_secs(3600);

/// When a wait has last run out at each registry.
#[derive(Debug)]
pub(crate) struct Hangs(pub(crate) LazyCache<RegistryName, Instant>);

impl Default for Hangs {
    fn default() -> Self {
        Self(LazyCache::recently_used(MAX_HANGS, |_| 1, HANG_UNUSED_FOR))
    }
}

impl ResolveCall<'_> {
    /// The failure is `Pending` if the registry has not had its time, so that nothing may stand in for its response.
    pub(super) async fn race_registry_and_time(&self) -> Result<RegistryResponse, RegistryFailure> {
        let asked = async {
            match self.ask_registry().await {
                // Other requests that hang have filled the queue for the registry, or a login.
                Err(failure)
                    if failure.cause() == FailureCause::Pending
                        && self.probe().await.is_silent() =>
                {
                    pending().await
                }
                response => response,
            }
        };
        tokio::select! {
            biased;
            response = asked => response,
            early = async { self.until_time_is_up().boxed().await } => early,
        }
    }

    async fn until_time_is_up(&self) -> Result<RegistryResponse, RegistryFailure> {
        let (deadline, stops_early) = (self.caller.budget.deadline(), self.continues_hang().await);
        sleep(match (stops_early, self.facts.resolves_name) {
            (false, _) => timeouts::PROBE_AFTER_WAIT,
            (true, true) => timeouts::HANGING_REGISTRY,
            (true, false) => HANGING_BY_DIGEST,
        })
        .await;
        // Holders show no listed image until their probes fail, and those may end later than this node's.
        let may_be_hidden =
            self.is_listed() && self.facts.resolves_name && !self.status().health.is_down();
        if !self.is_held().await && !may_be_hidden {
            sleep_until(deadline.min(self.began_at + timeouts::SLOW_REGISTRY)).await;
            if let Some((request, size)) = self.unchecked_blob().await {
                return Ok(RegistryResponse::Unchecked(request, size));
            }
            // A busy holder may have missed the first search, and an error would send the runtime into the hang.
            if timeout_at(deadline, self.is_held()).await != Ok(true) {
                sleep_until(deadline).await;
                return Err(RegistryFailure::new(FailureCause::Pending, false));
            }
        }
        // A request on an old connection does not notice that packets are dropped, and the runtime may still have a route.
        let has_route = self.status().responded_at.is_some();
        if has_route
            && (self.is_tag() || !stops_early)
            && self.probe().await == RegistryHealth::Down(DownCause::NoConnection)
        {
            return Err(RegistryFailure::new(FailureCause::Unreachable, false));
        }
        let end = self.began_at + self.wait_for_held(stops_early).await;
        // The failure of one account is no outage, so the anonymous request must have had the same time.
        if self.facts.may_have_account()
            && self.facts.may_be_public()
            && !self.facts.looks_up_first()
        {
            self.look_up(LookupPurpose::BesideOwn, end).await;
        }
        sleep_until(end).await;
        // A challenge, a token and a manifest can outlast the wait together, at a registry that responds to each. The runtime will get
        // its tag there.
        let is_only_slow = self.status().responded_late_at > Some(self.began_at);
        if is_only_slow && self.is_tag() && self.upstream.clients_fall_back() {
            return Err(RegistryFailure::new(FailureCause::Pending, false));
        }
        if !is_only_slow && (!stops_early || end > self.began_at + timeouts::SLOW_REGISTRY) {
            self.service
                .0
                .hangs
                .0
                .insert(self.repository.registry.clone(), Instant::now())
                .await;
        }
        let is_anonymous = matches!(
            self.facts.view,
            ClientView::Anonymous | ClientView::WithoutLogin | ClientView::BeforeChallenge
        );
        Err(RegistryFailure::new(
            FailureCause::TimedOut,
            is_anonymous || self.sent.get().is_some(),
        ))
    }

    async fn is_held(&self) -> bool {
        // Whether the request will get past its login is not known yet.
        self.find_held(&RegistryFailure::new(FailureCause::TimedOut, true))
            .await
            .is_ok()
    }

    async fn wait_for_held(&self, stops_early: bool) -> Duration {
        // The Hub's clients give up after ten seconds, and the Hub has no probe.
        if serves_models(&self.repository.registry) {
            return if stops_early {
                Duration::ZERO
            } else {
                timeouts::SLOW_REGISTRY
            };
        }
        if !stops_early {
            return timeouts::HELD_NAME;
        }
        if !self.facts.resolves_name && !self.is_listed() {
            return Duration::ZERO;
        }
        match self.probe().await {
            // A registry that still checks access gets time for that.
            verdict
                if self.is_listed()
                    && verdict.opens_private() == PrivateOpening::AfterFailedContent =>
            {
                timeouts::SLOW_REGISTRY
            }
            verdict if verdict.is_down() || !self.facts.resolves_name => Duration::ZERO,
            _ => timeouts::HELD_NAME,
        }
    }

    /// Whether a wait has run out, and the registry has not responded since. If only one repository hangs, the pull that has begun
    /// there need not wait again.
    async fn continues_hang(&self) -> bool {
        let ran_out_at = self.service.0.hangs.0.get(&self.repository.registry).await;
        ran_out_at.is_some_and(|at| {
            let status = self.status();
            status.served_at < Some(at) || !self.facts.resolves_name && status.is_silent
        })
    }

    async fn probe(&self) -> RegistryHealth {
        self.service
            .0
            .resolver
            .health(self.repository)
            .boxed()
            .await
    }
}
