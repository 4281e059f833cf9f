//! Decides whether a caller gets the last verdict, or waits for a probe. Pure.
//!
//! One probe runs at a time. "Down" stands for a moment. Any other verdict serves only the callers that arrived before its probe
//! began, since it may let a refusal withdraw an image.
//!
//! A pull asks a holder several times. So while callers ask about a registry that hangs, one probe follows another, and no caller waits for a new one.

use std::time::Duration;

use darner_proto::timeouts::HANGING_REGISTRY;
use tokio::time::Instant;

use super::verdict::{DownCause, PrivateOpening, RegistryHealth};

/// A rollout costs a failing registry one probe per node in this time.
const DOWN_FOR: Duration = Duration::from_secs(1);
/// For this long after a failed probe, requests are sent once. A pull in an outage probes more often than that.
const NO_RETRIES_FOR: Duration = Duration::from_secs(5);
/// For this long after a probe without a response, the next one need not be awaited to its end if it hangs at the same step.
const SILENT_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct HealthState {
    last: Option<EndedProbe>,
    running_since: Option<Instant>,
    /// The running probe has got past `/v2/` and the token.
    is_at_manifests: bool,
    /// A further caller has arrived during the running probe.
    is_followed: bool,
    /// A request has succeeded since the last probe.
    has_served: bool,
    /// The last probe, or the last check of `/v2/` alone, has found a failure, and no request has succeeded since.
    is_failing: bool,
}

#[derive(Debug, Clone, Copy)]
struct EndedProbe {
    health: RegistryHealth,
    began_at: Instant,
    ended_at: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HealthStep {
    Known(RegistryHealth),
    /// The caller starts a probe.
    Start,
    /// For the next step of the running probe, or until this time.
    Wait(Option<Instant>),
}

impl HealthState {
    pub(super) fn next(&mut self, arrived_at: Instant, now: Instant) -> HealthStep {
        let stands = |last: &EndedProbe| {
            last.began_at >= arrived_at
                || last.health.is_down() && arrived_at < last.ended_at + DOWN_FOR
        };
        if let Some(last) = self.last.filter(stands) {
            let uses_hang = last.health.is_silent() && arrived_at > last.ended_at;
            if !uses_hang || self.running_since.is_some() {
                return HealthStep::Known(last.health);
            }
        }
        let Some(began_at) = self.running_since else {
            self.running_since = Some(now);
            return HealthStep::Start;
        };
        self.is_followed |= arrived_at > began_at;
        let silent = self
            .last
            .filter(|it| it.health.is_silent() && began_at < it.ended_at + SILENT_FOR);
        match silent {
            Some(_) if now < began_at + HANGING_REGISTRY => {
                HealthStep::Wait(Some(began_at + HANGING_REGISTRY))
            }
            Some(last) if last.health == self.if_silent() => HealthStep::Known(last.health),
            _ => HealthStep::Wait(None),
        }
    }

    /// The verdict of the running probe, if it gets no further response.
    fn if_silent(&self) -> RegistryHealth {
        RegistryHealth::Down(if self.is_at_manifests {
            DownCause::ManifestsSilent
        } else {
            DownCause::Silence
        })
    }

    pub(super) fn reached_manifests(&mut self) {
        self.is_at_manifests = true;
    }

    /// Returns whether the verdict has changed.
    pub(super) fn probe_ended(&mut self, health: RegistryHealth, now: Instant) -> bool {
        let before = self.last();
        (self.has_served, self.is_at_manifests) = (false, false);
        self.is_failing = health != RegistryHealth::Healthy;
        self.last = Some(EndedProbe {
            health,
            began_at: self.running_since.take().unwrap_or(now),
            ended_at: now,
        });
        health != before
    }

    /// Whether the task that has just ended a probe begins the next one.
    pub(super) fn probes_again(&mut self, now: Instant) -> bool {
        let again = std::mem::take(&mut self.is_followed) && self.last().is_silent();
        self.running_since = again.then_some(now);
        again
    }

    pub(super) fn request_succeeded(&mut self) {
        (self.has_served, self.is_failing) = (true, false);
    }

    pub(super) fn entry_failed(&mut self) {
        self.is_failing = true;
    }

    pub(super) fn is_failing(&self) -> bool {
        self.is_failing
    }

    pub(super) fn last(&self) -> RegistryHealth {
        self.last.map_or(RegistryHealth::Healthy, |it| it.health)
    }

    pub(super) fn has_just_failed(&self, now: Instant) -> bool {
        self.last.is_some_and(|last| {
            !self.has_served
                && last.health.opens_private() == PrivateOpening::AfterAnyFailure
                && !last.health.is_silent()
                && self.running_since.unwrap_or(now) < last.ended_at + NO_RETRIES_FOR
        })
    }
}

#[cfg(test)]
mod tests {
    use HealthStep::{Known, Start, Wait};
    use RegistryHealth::Healthy;

    use super::*;

    const FAILS: RegistryHealth = RegistryHealth::Down(DownCause::NoConnection);
    const SILENT: RegistryHealth = RegistryHealth::Down(DownCause::Silence);
    const MOMENT: Duration = Duration::from_millis(1);

    /// The state after a probe, with its end.
    fn after(health: RegistryHealth) -> (HealthState, Instant) {
        let (mut state, began) = (HealthState::default(), Instant::now());
        assert_eq!(state.next(began, began), Start);
        assert_eq!(state.next(began, began), Wait(None));
        let ended = began + 2 * MOMENT;
        assert_eq!(state.probe_ended(health, ended), health != Healthy);
        assert_eq!(state.next(began, ended), Known(health));
        (state, ended)
    }

    #[test]
    fn a_failure_stands_for_a_second_and_an_answer_not_at_all() {
        let (mut state, ended) = after(Healthy);
        assert_eq!(state.next(ended - MOMENT, ended), Start);
        let (mut state, ended) = after(FAILS);
        let last = ended + DOWN_FOR - MOMENT;
        assert_eq!(state.next(last, last), Known(FAILS));
        assert_eq!(state.next(last + MOMENT, last + MOMENT), Start);
    }

    #[test]
    fn retries_return_with_an_answer_or_after_five_seconds() {
        let (mut state, ended) = after(FAILS);
        assert!(state.has_just_failed(ended + DOWN_FOR));
        assert!(!state.has_just_failed(ended + NO_RETRIES_FOR));
        state.request_succeeded();
        assert!(!state.has_just_failed(ended + DOWN_FOR));
        state.probe_ended(Healthy, ended + DOWN_FOR);
        assert!(!state.has_just_failed(ended + DOWN_FOR));
    }

    #[test]
    fn a_failure_ends_with_an_answer_or_a_healthy_probe() {
        let (mut state, ended) = after(FAILS);
        assert!(state.is_failing());
        state.request_succeeded();
        assert!(!state.is_failing());
        state.entry_failed();
        assert!(state.is_failing());
        state.probe_ended(Healthy, ended);
        assert!(!state.is_failing());
    }

    #[test]
    fn a_hang_at_another_step_is_awaited() {
        let manifests = RegistryHealth::Down(DownCause::ManifestsSilent);
        for (last, before, at_manifests) in [
            (SILENT, Known(SILENT), Wait(None)),
            (manifests, Wait(None), Known(manifests)),
        ] {
            let (mut state, ended) = after(last);
            let (began, later) = (ended + DOWN_FOR, ended + DOWN_FOR + HANGING_REGISTRY);
            assert_eq!(state.next(began, began), Start);
            assert_eq!(state.next(began, later), before);
            state.reached_manifests();
            assert_eq!(state.next(began, later), at_manifests);
        }
    }

    #[test]
    fn probes_follow_each_other_only_while_callers_use_the_hang() {
        let (mut state, ended) = after(SILENT);
        assert!(!state.probes_again(ended));
        let (began, later) = (ended + MOMENT, ended + 2 * DOWN_FOR);
        assert_eq!(state.next(began, began), Start);
        assert_eq!(state.next(began, began), Known(SILENT));
        assert_eq!(state.next(later, later), Known(SILENT));
        state.probe_ended(SILENT, later);
        assert!(state.probes_again(later));
        let next = later + DOWN_FOR;
        assert_eq!(state.next(next, next), Known(SILENT));
        state.probe_ended(Healthy, next);
        assert!(!state.probes_again(next));
    }

    #[test]
    fn a_known_hang_is_not_awaited_again_and_ends_with_a_slow_answer() {
        let (mut state, ended) = after(SILENT);
        let (began, later) = (ended + DOWN_FOR, ended + DOWN_FOR + HANGING_REGISTRY);
        assert_eq!(state.next(began, began), Start);
        assert_eq!(state.next(began, began), Wait(Some(later)));
        assert_eq!(state.next(began, later), Known(SILENT));
        state.probe_ended(Healthy, later + MOMENT);
        assert_eq!(state.next(later, later + MOMENT), Start);
        assert_eq!(state.next(later, later + 2 * HANGING_REGISTRY), Wait(None));
    }
}
