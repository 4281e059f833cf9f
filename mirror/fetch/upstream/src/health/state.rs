//! Decides whether a caller gets the last verdict, or waits for a probe. Pure.
//!
//! One probe runs at a time. "Down" stands for a moment. Any other verdict serves only the callers
//! that arrived before its probe began, since it may let a refusal withdraw an image.
//!
//! A pull asks a holder several times. So while callers ask about a registry that hangs or drops
//! packets, one probe follows another, and no caller waits for a new one.

use std::time::Duration;

use darner_proto::timeouts::HANGING_REGISTRY;
use tokio::time::Instant;

use super::verdict::{DownCause, PrivateOpening, RegistryHealth};

/// A rollout costs a failing registry one probe per node in this time.
const DOWN_FOR: Duration = Duration::from_secs(1);
/// For this long after a failed probe, requests are sent once. A pull in an outage probes more
/// often than that.
const NO_RETRIES_FOR: Duration = Duration::from_secs(5);
/// A probe that fails later than this has waited for a connection or a response.
const SLOW_FAILURE: Duration = Duration::from_secs(3);
/// For this long after a probe without a response, the next one need not be awaited to its end if
/// it hangs at the same step.
const SILENT_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct HealthState {
    last: Option<EndedProbe>,
    running_since: Option<Instant>,
    /// The verdict of the running probe, if its last request gets no further.
    if_stuck: Option<DownCause>,
    /// A further caller has arrived during the running probe.
    is_followed: bool,
}

#[derive(Debug, Clone, Copy)]
struct EndedProbe {
    health: RegistryHealth,
    began_at: Instant,
    ended_at: Instant,
}

impl EndedProbe {
    fn has_waited(&self) -> bool {
        self.health.is_silent()
            || self.health.is_down() && self.ended_at > self.began_at + SLOW_FAILURE
    }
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
            let uses_hang = last.has_waited() && arrived_at > last.ended_at;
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
            .filter(|it| it.has_waited() && began_at < it.ended_at + SILENT_FOR);
        match silent {
            Some(_) if now < began_at + HANGING_REGISTRY => {
                HealthStep::Wait(Some(began_at + HANGING_REGISTRY))
            }
            Some(last) if Some(last.health) == self.if_stuck.map(RegistryHealth::Down) => {
                HealthStep::Known(last.health)
            }
            _ => HealthStep::Wait(None),
        }
    }

    pub(super) fn probe_advanced(&mut self, if_stuck: DownCause) {
        self.if_stuck = Some(if_stuck);
    }

    /// Returns whether the verdict has changed.
    pub(super) fn probe_ended(&mut self, health: RegistryHealth, now: Instant) -> bool {
        let before = self.last();
        self.if_stuck = None;
        self.last = Some(EndedProbe {
            health,
            began_at: self.running_since.take().unwrap_or(now),
            ended_at: now,
        });
        health != before
    }

    /// Whether the task that has just ended a probe begins the next one.
    pub(super) fn probes_again(&mut self, now: Instant) -> bool {
        let again =
            std::mem::take(&mut self.is_followed) && self.last.is_some_and(|it| it.has_waited());
        self.running_since = again.then_some(now);
        again
    }

    /// The last probe, if it has found a failure and no content was served since.
    fn failure(&self, served_at: Option<Instant>) -> Option<EndedProbe> {
        self.last
            .filter(|it| it.health != RegistryHealth::Healthy && served_at < Some(it.ended_at))
    }

    pub(super) fn is_failing(&self, served_at: Option<Instant>) -> bool {
        self.failure(served_at).is_some()
    }

    /// Whether the running probe follows closely on one that has found the registry down.
    pub(super) fn continues_outage(&self, now: Instant) -> bool {
        self.last.is_some_and(|last| {
            last.health.is_down()
                && self.running_since.unwrap_or(now) < last.ended_at + NO_RETRIES_FOR
        })
    }

    pub(super) fn last(&self) -> RegistryHealth {
        self.last.map_or(RegistryHealth::Healthy, |it| it.health)
    }

    pub(super) fn has_just_failed(&self, served_at: Option<Instant>, now: Instant) -> bool {
        self.continues_outage(now)
            && self.failure(served_at).is_some_and(|last| {
                last.health.opens_private() == PrivateOpening::AfterAnyFailure && !last.has_waited()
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
        assert!(state.has_just_failed(None, ended + DOWN_FOR));
        assert!(!state.has_just_failed(None, ended + NO_RETRIES_FOR));
        assert!(!state.has_just_failed(Some(ended + MOMENT), ended + DOWN_FOR));
        state.probe_ended(Healthy, ended + DOWN_FOR);
        assert!(!state.has_just_failed(None, ended + DOWN_FOR));
    }

    #[test]
    fn a_failure_ends_with_an_answer_or_a_healthy_probe() {
        let (mut state, ended) = after(FAILS);
        assert!(state.is_failing(Some(ended - MOMENT)));
        assert!(!state.is_failing(Some(ended + MOMENT)));
        state.probe_ended(Healthy, ended);
        assert!(!state.is_failing(None));
    }

    #[test]
    fn a_wait_at_another_step_is_awaited() {
        use DownCause::{ManifestsSilent, NoConnection, Silence};
        let steps = [NoConnection, Silence, ManifestsSilent];
        for last in steps {
            let (mut state, first) = (HealthState::default(), Instant::now());
            let (health, ended) = (RegistryHealth::Down(last), first + SLOW_FAILURE + MOMENT);
            assert_eq!(state.next(first, first), Start);
            state.probe_ended(health, ended);
            let (began, later) = (ended + DOWN_FOR, ended + DOWN_FOR + HANGING_REGISTRY);
            assert_eq!(state.next(began, began), Start);
            for step in steps {
                state.probe_advanced(step);
                let expected = if step == last {
                    Known(health)
                } else {
                    Wait(None)
                };
                assert_eq!(state.next(began, later), expected);
            }
        }
    }

    #[test]
    fn a_slow_connection_after_a_refused_one_is_awaited() {
        let (mut state, ended) = after(FAILS);
        let began = ended + DOWN_FOR;
        assert_eq!(state.next(began, began), Start);
        state.probe_advanced(DownCause::NoConnection);
        assert_eq!(state.next(began, began + HANGING_REGISTRY), Wait(None));
    }

    #[test]
    fn probes_follow_each_other_only_while_callers_use_the_hang() {
        let (mut state, ended) = after(SILENT);
        assert!(!state.probes_again(ended));
        let (began, later) = (ended + MOMENT, ended + 2 * DOWN_FOR);
        assert_eq!(state.next(began, began), Start);
        state.probe_advanced(DownCause::Silence);
        assert_eq!(state.next(began, began), Known(SILENT));
        assert_eq!(state.next(later, later), Known(SILENT));
        state.probe_ended(SILENT, later);
        assert!(state.probes_again(later));
        state.probe_advanced(DownCause::Silence);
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
        state.probe_advanced(DownCause::Silence);
        assert_eq!(state.next(began, later), Known(SILENT));
        state.probe_ended(Healthy, later + MOMENT);
        assert_eq!(state.next(later, later + MOMENT), Start);
        assert_eq!(state.next(later, later + 2 * HANGING_REGISTRY), Wait(None));
    }
}
