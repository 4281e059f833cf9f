//! Limits the wait for the registry's response.
//!
//! If the client can get no held content, it gets an error at its own deadline, and goes to the
//! registry. Otherwise an error would cost it the held image, and the held image may be old. So it
//! waits for [`HELD_NAME`](timeouts::HELD_NAME).
//!
//! Once such a wait has run out in silence, later requests stop early, until the registry responds
//! again.

mod limits;

use std::future::pending;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_upstream::{DownCause, RegistryHealth, serves_models};
use darner_proto::name::RegistryName;
use darner_proto::peer::FailureCause;
use darner_proto::timeouts;
use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::RegistryFailure;
use super::call::ResolveCall;
use super::request::{LookupPurpose, RegistryResponse};
use super::view::ClientView;
use limits::{WaitFacts, WaitOutcome};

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
    /// The failure is `Pending` if the registry has not had its time, so that nothing may stand in
    /// for its response.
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
        let facts = WaitFacts {
            continues_hang: self.continues_hang().await,
            resolves_name: self.facts.resolves_name,
            is_tag: self.is_tag(),
            is_listed: self.is_listed(),
            is_model: serves_models(&self.repository.registry),
        };
        sleep(facts.head_start()).await;
        if !self.may_be_held().await
            && let Some(end) = self.wait_without_held().await
        {
            return end;
        }
        if self.has_lost_route(facts).await {
            return Err(RegistryFailure::new(FailureCause::Unreachable, false));
        }
        Err(self.wait_with_held(facts).await)
    }

    async fn may_be_held(&self) -> bool {
        // Holders show no listed image until their probes fail, and those may end later than this
        // node's.
        let may_be_hidden =
            self.is_listed() && self.facts.resolves_name && !self.status().health.is_down();
        self.is_held().await || may_be_hidden
    }

    /// Lasts until the client's deadline; `None` if a holder turns up after all.
    async fn wait_without_held(&self) -> Option<Result<RegistryResponse, RegistryFailure>> {
        let deadline = self.caller.budget.deadline();
        sleep_until(deadline.min(self.began_at + timeouts::SLOW_REGISTRY)).await;
        if let Some((request, size)) = self.unchecked_blob().await {
            return Some(Ok(RegistryResponse::Unchecked(request, size)));
        }
        // A busy holder may have missed the first search, and an error would send the runtime into
        // the hang.
        if timeout_at(deadline, self.is_held()).await == Ok(true) {
            return None;
        }
        sleep_until(deadline).await;
        Some(Err(RegistryFailure::new(FailureCause::Pending, false)))
    }

    /// A request on an old connection does not notice that packets are dropped, and the runtime may
    /// still have a route.
    async fn has_lost_route(&self, facts: WaitFacts) -> bool {
        let had_route = self.status().responded_at.is_some();
        had_route
            && (facts.is_tag || !facts.continues_hang)
            && self.probe().await == RegistryHealth::Down(DownCause::NoConnection)
    }

    async fn wait_with_held(&self, facts: WaitFacts) -> RegistryFailure {
        let full_wait = match facts.for_held() {
            Some(wait) => wait,
            None => facts.for_held_after_probe(self.probe().await),
        };
        let (is_served, full_end) = (self.is_served_after_hang(), self.began_at + full_wait);
        let end = if is_served {
            full_end
        } else {
            full_end.min(self.caller.budget.deadline())
        };
        // The failure of one account is no outage, so the anonymous request must have had the same
        // time.
        if self.facts.may_have_account()
            && self.facts.may_be_public()
            && !self.facts.looks_up_first()
        {
            self.look_up(LookupPurpose::BesideOwn, end).await;
        }
        sleep_until(end).await;
        let has_responded_late = self.status().responded_late_at > Some(self.began_at);
        match facts.outcome(full_wait, has_responded_late) {
            WaitOutcome::OnlySlow => return RegistryFailure::new(FailureCause::Pending, false),
            WaitOutcome::Hang if is_served => {
                let registry = self.repository.registry.clone();
                self.service
                    .0
                    .hangs
                    .0
                    .insert(registry, Instant::now())
                    .await;
            }
            WaitOutcome::Hang | WaitOutcome::TimedOut => {}
        }
        let is_anonymous = matches!(
            self.facts.view,
            ClientView::Anonymous | ClientView::WithoutLogin | ClientView::BeforeChallenge
        );
        RegistryFailure::new(
            FailureCause::TimedOut,
            is_anonymous || self.sent.get().is_some(),
        )
    }

    async fn is_held(&self) -> bool {
        // Whether the request will get past its login is not known yet.
        self.find_held(&RegistryFailure::new(FailureCause::TimedOut, true))
            .await
            .is_ok()
    }

    /// Whether a wait has run out, and the registry has not responded since. If only one repository
    /// hangs, the pull that has begun there need not wait again.
    async fn continues_hang(&self) -> bool {
        // The registry may have worked since, unless probes have followed the outage.
        if self.needs_outage()
            && !self.service.has_stayed_down(&self.repository.registry)
            && !self.service.is_assumed_down(&self.upstream)
        {
            return false;
        }
        let ran_out_at = self.service.0.hangs.0.get(&self.repository.registry).await;
        ran_out_at.is_some_and(|at| {
            let status = self.status();
            status.served_at < Some(at) || !self.facts.resolves_name && status.is_silent
        })
    }

    pub(super) async fn probe(&self) -> RegistryHealth {
        self.service
            .0
            .resolver
            .health(self.repository)
            .boxed()
            .await
    }
}
