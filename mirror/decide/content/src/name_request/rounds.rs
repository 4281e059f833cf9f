//! Repeats a failed request: until the registry has stayed down, if a held tag would stand in, or
//! else to outlast a short rate limit.

use std::ops::Range;
use std::time::Duration;

use darner_mirror_upstream::{FailingCause, RegistryHealth, RequestBudget, serves_models};
use darner_proto::name::Reference;
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto::timeouts;
use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep_until};

use super::RegistryFailure;
use super::call::ResolveCall;
use super::describe::{Decision, Resolved};
use super::held_tag::{HeldTagFacts, HeldTagStep, HeldTags, is_attachment};
use crate::failure_count::{FailedAttempt, FailureCount};
use crate::held_answers::HeldUse;
use crate::{ResolutionReason, ResolveError};

/// The last round of requests under a rate limit begins in this span after the first.
const LAST_ROUND: Range<Duration> = Duration::from_millis(3500)..Duration::from_millis(4500);
/// Follows the quick retries of the registry client.
const RATE_LIMIT_PAUSE: Duration = Duration::from_millis(800);
/// The requests for manifests in each further round before a held tag: one by an owner, and one by
/// this node.
const ATTEMPTS_WHILE_WAITING: u8 = 2;

impl ResolveCall<'_> {
    /// The decision of the last round, with the registry's failure if there was one.
    pub(super) async fn decide_in_rounds(&mut self) -> (Decision, Option<RegistryFailure>) {
        let mut own_count = None;
        // Quick retries are for a brief failure, and would only add to the load in an outage.
        if self.needs_outage() && self.service.has_stayed_down(&self.repository.registry) {
            let deadline = self.caller.budget.deadline();
            self.begin_within(RequestBudget::of_share(deadline, ATTEMPTS_WHILE_WAITING));
        }
        loop {
            (self.shared, self.sent) = Default::default();
            let asked_at = Instant::now();
            let (decision, failure) = match self.decide().await {
                (decision, Some(failure)) => (decision, failure),
                answered => return answered,
            };
            // A busy holder may miss one of the searches, which must not end the wait.
            let is_waiting = own_count.is_some() && failure.cause() != FailureCause::Pending;
            let is_held = !matches!(decision.0, Resolved::Failed(_));
            if !(self.needs_outage() && (is_held || is_waiting)) {
                match self.rate_limit_ends_at(&decision, &failure) {
                    Some(at) => sleep_until(at).await,
                    None => return (decision, Some(failure)),
                }
                continue;
            }
            let count = self.count_failure(&failure, asked_at, &mut own_count);
            let has_stayed_down = count.is_some_and(|it| it.is_outage_at(failure.at));
            match (
                self.step_for_held_tag(&failure, has_stayed_down).await,
                count,
            ) {
                (HeldTagStep::Serve, _) => {
                    let rechecked = self.recheck_at_mirrors(&failure).boxed().await;
                    return (rechecked.unwrap_or(decision), Some(failure));
                }
                (HeldTagStep::AskAgain, Some(count)) => {
                    sleep_until(count.next_attempt_at(asked_at)).await;
                    self.begin_again().boxed().await;
                }
                _ => return (self.withhold(decision, &failure), Some(failure)),
            }
        }
    }

    /// Whether held content stands in only once the registry has stayed down. Content by digest
    /// cannot be outdated, and the Hub's clients give up after ten seconds.
    pub(super) fn needs_outage(&self) -> bool {
        matches!(self.target, ResolveTarget::Manifest(Reference::Tag(tag)) if !is_attachment(tag))
            && !serves_models(&self.repository.registry)
    }

    /// Whether this client would get held content if the registry went on hanging.
    pub(super) fn is_served_after_hang(&self) -> bool {
        !self.needs_outage() || self.held_tag_facts(true, true).step() == HeldTagStep::Serve
    }

    /// The longer of two counts: this request's own, and that of all requests to the registry. If
    /// only one repository fails, healthy probes keep ending the second.
    fn count_failure(
        &self,
        failure: &RegistryFailure,
        asked_at: Instant,
        own_count: &mut Option<FailureCount>,
    ) -> Option<FailureCount> {
        // That wait has ended at the client's deadline, so the registry may only be slow.
        if failure.is_hang() && !self.is_served_after_hang() {
            return None;
        }
        let attempt = FailedAttempt {
            asked_at,
            failed_at: failure.at,
            is_hang: failure.is_hang(),
        };
        let own = own_count.insert(FailureCount::after(*own_count, attempt));
        Some(
            self.service
                .count_failure(self.repository, attempt)
                .or_longer(*own),
        )
    }

    async fn step_for_held_tag(
        &self,
        failure: &RegistryFailure,
        has_stayed_down: bool,
    ) -> HeldTagStep {
        // Other invalid responses may be the mirror's own problem, such as a redirect that it may
        // not follow.
        let is_web_page = self.caller.held_tags == HeldTags::IfStranded
            && failure.cause() == FailureCause::InvalidResponse
            && self.probe().await == RegistryHealth::Failing(FailingCause::WebPage);
        self.held_tag_facts(failure.is_hang() || is_web_page, has_stayed_down)
            .step()
    }

    fn held_tag_facts(&self, strands_runtime: bool, has_stayed_down: bool) -> HeldTagFacts {
        HeldTagFacts {
            client: self.caller.held_tags,
            is_assumed_down: self.service.is_assumed_down(&self.upstream),
            strands_runtime,
            is_asked_directly: self.upstream.is_asked_directly(),
            has_stayed_down,
        }
    }

    /// Without seeds, no other node has asked the registry, which may fail for this one alone and
    /// have deleted the tag. `None` if the held tag stands without that. After a failed connection,
    /// [`ResolveCall::cover`] has asked already.
    async fn recheck_at_mirrors(&self, failure: &RegistryFailure) -> Option<Decision> {
        let resolver = &self.service.0.resolver;
        let is_needed = self.caller.held_tags == HeldTags::InOutage
            && failure.cause() != FailureCause::Unreachable
            && self.facts.may_be_public()
            && !resolver.has_seeds(self.repository)
            && !self.service.is_assumed_down(&self.upstream);
        if !is_needed {
            return None;
        }
        resolver
            .have_mirrors_look_up(self.repository, self.target)
            .await;
        Some(self.cover(failure).await)
    }

    fn withhold(&self, held: Decision, failure: &RegistryFailure) -> Decision {
        let is_private = match held.0 {
            Resolved::Failed(_) => return held,
            Resolved::Public(_) | Resolved::Removed(_) => false,
            Resolved::Private(_) | Resolved::Opened(_) | Resolved::Unchecked(..) => true,
        };
        let used = match self.caller.held_tags {
            HeldTags::OnlyIfAssumedDown => HeldUse::TagNeedsSetting,
            _ => HeldUse::Other,
        };
        self.service.record_held_use(self.repository, used);
        let error = ResolveError::Withheld {
            cause: failure.cause(),
            is_private,
        };
        (Resolved::Failed(error), ResolutionReason::SentToRegistry)
    }

    /// The client's deadline and attempts are for the first round, so each further one gets its
    /// own.
    async fn begin_again(&mut self) {
        let deadline = Instant::now() + timeouts::SLOW_REGISTRY;
        self.begin_within(RequestBudget::of_share(deadline, ATTEMPTS_WHILE_WAITING));
        self.facts = self.collect_facts().await;
    }

    /// A short rate limit on a manifest is outlasted only if nothing else serves the client, since
    /// containerd would fail on it.
    fn rate_limit_ends_at(
        &self,
        decision: &Decision,
        failure: &RegistryFailure,
    ) -> Option<Instant> {
        let is_unserved = matches!(&decision.0, Resolved::Failed(error) if error.is_outage());
        let is_limited = failure.cause() == FailureCause::RateLimited;
        let is_manifest = matches!(self.target, ResolveTarget::Manifest(_));
        if !(is_unserved && is_limited && is_manifest && self.upstream.clients_fall_back()) {
            return None;
        }
        let mut at = Instant::now() + self.status().limited_for.max(RATE_LIMIT_PAUSE);
        if self.budget.next_round()? {
            at = at.max(self.began_at + LAST_ROUND.start);
        }
        let latest = self
            .caller
            .budget
            .deadline()
            .min(self.began_at + LAST_ROUND.end);
        (at < latest).then_some(at)
    }
}
