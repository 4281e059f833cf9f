//! Joins what nodes report about their reads from one registry. Pure.
//!
//! Reports of different nodes come in no useful order, so they are judged together at each step. The registry works if it works
//! for any node: a mirror may have no way to it by design.

use std::collections::BTreeMap;

use darner_proto::figures::UpstreamFigures;
use darner_proto::figures::failed_reads::{FailedReads, MIN_FAILED_READS};
use darner_proto::id::HostId;

use super::{grow, more};

#[derive(Debug, Default)]
pub(super) struct RegistryReads {
    since_step: BTreeMap<HostId, NodeReads>,
    pub(super) failed: FailedReads,
}

/// A node's reads in some span of time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct NodeReads {
    has_succeeded: bool,
    /// After the last success.
    failures: u64,
}

impl NodeReads {
    fn between(before: Option<&UpstreamFigures>, now: &UpstreamFigures) -> Self {
        let increment = |of: fn(&UpstreamFigures) -> u64| more(before.map(of), of(now));
        let errors = increment(|it| it.errors);
        if now.successes.is_some() {
            return Self {
                has_succeeded: increment(|it| it.successes.unwrap_or(0)) > 0,
                failures: errors.min(now.errors_in_a_row),
            };
        }
        // Nodes up to 0.2.0 count no successes. An image that is missing gets more responses than the one read that fails.
        let responses =
            increment(|it| it.requests).saturating_sub(increment(|it| it.failed_requests));
        let has_succeeded = increment(|it| it.bytes) > 0 || responses > errors;
        Self {
            has_succeeded,
            failures: if has_succeeded { 0 } else { errors },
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
            grow(&mut reads.failures, new.failures);
        }
    }

    pub(super) fn step(&mut self, now_ms: u64) {
        let nodes = std::mem::take(&mut self.since_step);
        if nodes.values().any(|it| it.has_succeeded) {
            self.failed = FailedReads::default();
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

    /// Each report is a node with its successes, its errors, and those of them since the last success.
    fn fails(reports: &[(&str, [u64; 3])]) -> bool {
        let (mut reads, mut last) = (RegistryReads::default(), BTreeMap::new());
        for &(node, [successes, errors, errors_in_a_row]) in reports {
            let figures = UpstreamFigures {
                successes: Some(successes),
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
    fn a_registry_fails_if_the_last_reads_of_all_nodes_have_failed() {
        assert!(fails(&[("a", [1, 2, 2])]));
        assert!(fails(&[("a", [1, 0, 0]), ("a", [1, 2, 2])]));
        assert!(fails(&[("a", [0, 1, 1]), ("b", [0, 1, 1])]));
        assert!(!fails(&[("a", [0, 5, 5]), ("a", [1, 6, 1])]));
        assert!(!fails(&[("seed", [1, 0, 0]), ("a", [0, 5, 5])]));
    }
}
