//! When this node has itself pinged, and what follows from the results. Pure.
//!
//! A fault is reported when two rounds in a row have found it, so that a node that restarts or is
//! replaced raises no alarm.

use std::time::Duration;

use darner_proto::id::HostId;
use darner_proto::scheduler::{PingFailure, SchedulerMessage};
use darner_proto::timeouts;

/// By then the node has a scheduler.
const FIRST_ROUND_AT: Duration = Duration::from_secs(1);
/// For the messages of a round, beside the pings themselves.
const MESSAGE_TIME: Duration = Duration::from_secs(1);
/// The limits on the interval that a scheduler names.
const MIN_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(600);
/// While there is a fault, rounds are this many times as frequent.
const FAULT_SPEEDUP: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct PingRounds {
    /// Selects the scheduler and the nodes that ping. It changes when a round has no result, as
    /// they may be of an earlier version.
    number: u32,
    began_at: Option<Duration>,
    /// The round that is waiting for results.
    open: Option<RoundResults>,
    last: RoundResults,
    before_last: RoundResults,
    interval: Duration,
}

#[derive(Debug, Default)]
struct RoundResults {
    is_reached: bool,
    failure: Option<PingFailure>,
    same_address: Vec<HostId>,
}

impl RoundResults {
    fn unreachable(&self) -> Option<PingFailure> {
        self.failure.filter(|_| !self.is_reached)
    }
}

impl PingRounds {
    pub(super) fn wake_at(&self) -> Duration {
        let Some(began_at) = self.began_at else {
            return FIRST_ROUND_AT;
        };
        let interval = self.interval.clamp(MIN_INTERVAL, MAX_INTERVAL);
        let has_fault = self.last.failure.is_some() || !self.last.same_address.is_empty();
        began_at
            + match (&self.open, has_fault) {
                (Some(_), _) => timeouts::PING + MESSAGE_TIME,
                (None, true) => interval / FAULT_SPEEDUP,
                (None, false) => interval,
            }
    }

    /// Ends the open round, or begins one and returns its number. Called at
    /// [`PingRounds::wake_at`].
    pub(super) fn tick(&mut self, now: Duration) -> Option<u32> {
        let Some(ended) = self.open.take() else {
            (self.began_at, self.open) = (Some(now), Some(RoundResults::default()));
            return Some(self.number);
        };
        if !ended.is_reached && ended.failure.is_none() {
            self.number = self.number.wrapping_add(1);
        }
        self.before_last = std::mem::replace(&mut self.last, ended);
        None
    }

    pub(super) fn received(&mut self, message: SchedulerMessage) {
        let Some(round) = &mut self.open else { return };
        match message {
            SchedulerMessage::PingsOrdered {
                same_address,
                interval,
            } => (round.same_address, self.interval) = (same_address, interval),
            SchedulerMessage::Pinged { failure, .. } => {
                round.is_reached |= failure.is_none();
                round.failure = round.failure.or(failure);
            }
            _ => {}
        }
    }

    /// The text is the same on all nodes with the same fault, so that the manager lists them
    /// together.
    pub(super) fn problem(&self, address: &str) -> Option<String> {
        if !self.last.same_address.is_empty() && !self.before_last.same_address.is_empty() {
            let ids: Vec<_> = self.last.same_address.iter().map(HostId::as_str).collect();
            return Some(format!(
                "several nodes advertise the same address, {address}; give each its own in [pieces] advertise: {}",
                ids.join(", ")
            ));
        }
        let failure = self
            .before_last
            .unreachable()
            .and(self.last.unreachable())?;
        let port = address.rsplit(':').next().unwrap_or_default();
        Some(format!(
            "cannot be reached by other nodes at port {port} ({failure}), so the registry is read more often; open the \
             port in firewalls and network policies, and check [pieces] advertise"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENT: Option<PingFailure> = Some(PingFailure::Silent);

    /// Runs a round with these results, and returns its number, its start in seconds and the
    /// problem after it.
    fn round(
        rounds: &mut PingRounds,
        same_address: &[&str],
        results: &[Option<PingFailure>],
    ) -> (u32, u64, Option<String>) {
        let began_at = rounds.wake_at();
        let number = rounds.tick(began_at).unwrap();
        rounds.received(SchedulerMessage::PingsOrdered {
            same_address: same_address.iter().map(|id| id.parse().unwrap()).collect(),
            interval: Duration::from_secs(30),
        });
        for &failure in results {
            let by = "other".parse().unwrap();
            rounds.received(SchedulerMessage::Pinged { by, failure });
        }
        assert_eq!(rounds.tick(rounds.wake_at()), None);
        (number, began_at.as_secs(), rounds.problem("[fd00::1]:7421"))
    }

    #[test]
    fn a_closed_port_is_reported_after_two_rounds_until_one_ping_arrives() {
        let rounds = &mut PingRounds::default();
        assert_eq!(round(rounds, &[], &[None, None]), (0, 1, None));
        assert_eq!(round(rounds, &[], &[SILENT, SILENT]), (0, 31, None));
        let (_, second, problem) = round(rounds, &[], &[SILENT]);
        assert_eq!(second, 41);
        assert!(problem.unwrap().contains("port 7421 (no answer)"));
        assert_eq!(round(rounds, &[], &[SILENT, None]), (0, 51, None));
    }

    #[test]
    fn nodes_that_send_no_result_cause_no_report_and_are_replaced() {
        let rounds = &mut PingRounds::default();
        for number in 0..3 {
            let expected = (number, u64::from(number) * 30 + 1, None);
            assert_eq!(round(rounds, &[], &[]), expected);
        }
    }

    #[test]
    fn an_address_is_reported_if_it_stays_shared() {
        let rounds = &mut PingRounds::default();
        assert_eq!(round(rounds, &["a", "b"], &[None]).2, None);
        let problem = round(rounds, &["a", "b"], &[None]).2.unwrap();
        assert!(problem.contains("[fd00::1]:7421") && problem.ends_with("a, b"));
        assert_eq!(round(rounds, &[], &[None]).2, None);
    }
}
