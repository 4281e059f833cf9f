//! Joins what nodes report about their reads from one registry. Pure.
//!
//! Reports of different nodes come in no useful order, so they are judged together at each step.
//! The registry works if it works for any node: a mirror may have no route to it by design. Such a
//! mirror's report may also come some steps after the seed's.

use std::collections::HashMap;

use darner_proto::id::HostId;
use darner_proto_reports::figures::UpstreamFigures;
use darner_proto_reports::figures::failed_reads::{FailedReads, MIN_FAILED_READS};

use super::{grow, more};

/// The longest time from a read until it is counted here.
pub const REPORT_LAG_MS: u64 = 15_000;

#[derive(Debug, Default)]
pub(super) struct RegistryReads {
    pub(super) succeeded_ms: Option<u64>,
    since_step: HashMap<HostId, NodeReads>,
    pub(super) failed: FailedReads,
}

/// A node's reads in some span of time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct NodeReads {
    has_succeeded: bool,
    /// Also before this span.
    has_ever_succeeded: bool,
    /// After the last success.
    failures: u64,
}

impl NodeReads {
    fn between(before: Option<&UpstreamFigures>, now: &UpstreamFigures) -> Self {
        let increment = |of: fn(&UpstreamFigures) -> u64| more(before.map(of), of(now));
        Self {
            has_succeeded: increment(|it| it.successes) > 0,
            has_ever_succeeded: now.successes > 0,
            failures: increment(|it| it.errors).min(now.errors_in_a_row),
        }
    }
}

impl RegistryReads {
    /// `before` is the previous report of the same process.
    pub(super) fn report(
        &mut self,
        node: &HostId,
        before: Option<&UpstreamFigures>,
        now: &UpstreamFigures,
    ) {
        let new = NodeReads::between(before, now);
        if new.has_succeeded {
            self.since_step.insert(node.clone(), new);
        } else if new.failures > 0 {
            let reads = self.since_step.entry(node.clone()).or_default();
            reads.has_ever_succeeded = new.has_ever_succeeded;
            grow(&mut reads.failures, new.failures);
        }
    }

    pub(super) fn step(&mut self, now_ms: u64) {
        let mut nodes = std::mem::take(&mut self.since_step);
        if nodes.values().any(|it| it.has_succeeded) {
            (self.failed, self.succeeded_ms) = (FailedReads::default(), Some(now_ms));
        } else if self
            .succeeded_ms
            .is_some_and(|at| now_ms < at + REPORT_LAG_MS)
        {
            nodes.retain(|_, it| it.has_ever_succeeded);
        }
        let works = |it: &NodeReads| it.has_succeeded && it.failures < MIN_FAILED_READS;
        if !nodes.values().any(works) {
            let failures = nodes.values().map(|it| it.failures);
            self.failed
                .add(failures.fold(0, u64::saturating_add), now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each report is a node with its successes, its errors, and those of them since the last
    /// success.
    fn fails(reports: &[(&str, [u64; 3])]) -> bool {
        let (mut reads, mut last) = (RegistryReads::default(), HashMap::new());
        for &(node, [successes, errors, errors_in_a_row]) in reports {
            let figures = UpstreamFigures {
                successes,
                errors,
                errors_in_a_row,
                // The token service answers.
                bytes: 100 * errors,
                ..UpstreamFigures::new("r.test".parse().unwrap())
            };
            reads.report(&node.parse().unwrap(), last.get(node), &figures);
            last.insert(node, figures);
        }
        reads.step(0);
        reads.failed.is_failing()
    }

    #[test]
    fn a_mirror_without_a_route_may_report_after_the_seed() {
        let figures = |successes, errors| UpstreamFigures {
            successes,
            errors,
            errors_in_a_row: errors,
            ..UpstreamFigures::new("r.test".parse().unwrap())
        };
        let (mut reads, mirror) = (RegistryReads::default(), "mirror".parse().unwrap());
        reads.report(&"seed".parse().unwrap(), None, &figures(1, 0));
        reads.step(1000);
        reads.report(&mirror, None, &figures(0, 4));
        reads.step(6000);
        assert!(!reads.failed.is_failing());
        reads.report(&mirror, Some(&figures(0, 4)), &figures(0, 8));
        reads.step(1000 + REPORT_LAG_MS);
        assert!(reads.failed.is_failing());
    }

    #[test]
    fn a_registry_fails_if_the_last_reads_of_all_nodes_have_failed() {
        assert!(fails(&[("a", [1, 2, 2])]));
        assert!(fails(&[("a", [1, 0, 0]), ("a", [1, 2, 2])]));
        assert!(fails(&[("a", [0, 1, 1]), ("b", [0, 1, 1])]));
        assert!(!fails(&[("a", [0, 5, 5]), ("a", [1, 6, 1])]));
        assert!(!fails(&[("seed", [1, 0, 0]), ("a", [0, 5, 5])]));
    }
}
