//! Counts the pulls that the judge excuses, and fails a run in which an exception has become more
//! common.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Result, ensure};

/// The pulls of one shape of nodes from which the shares were measured.
const MEASURED_PULLS: f64 = 1000.0;
/// A history that needs an exception often needs it again. That multiplies the variance of a count
/// by about this much.
const CLUSTERING: f64 = 4.0;
/// The share that an exception may have although the measurement missed it.
const UNSEEN_SHARE: f64 = 3.0 / MEASURED_PULLS;

/// A difference from the direct pull that the docs allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RuleException {
    /// A client with an account was not challenged, and got the response for anonymous clients.
    AnonymousView,
    /// Refused content was served, because it was public a short while ago.
    FormerlyPublic,
    /// Refused content was served, because the same credential got it a short while ago.
    Grant,
    /// The same in an outage, for other content of the repository.
    OutageGrant,
    /// A `HEAD` got the refusal that the registry has for a `GET`.
    RefusalOfGet,
    StaleTagInOutage,
    /// The registry answered the direct pull, but a node had met a failure.
    StaleTagInBackoff,
    ErrorInBackoff,
    /// Both pulls failed, with different statuses.
    OtherErrorInOutage,
    /// A held public image was not served, because its name also has a private one.
    WithheldInOutage,
    /// The pulls differ too much to compare their requests.
    UncountedRequests,
    RepeatsAfter401,
    AnonymousChecks,
    Learning,
}

impl RuleException {
    /// The pulls in a thousand that need it with `DARNER_RANDOM_RUNS=144`, for the shape of nodes
    /// with the most.
    fn measured_share(self) -> u32 {
        match self {
            Self::AnonymousView => 15,
            Self::FormerlyPublic => 14,
            Self::Grant => 2,
            Self::OutageGrant => 0,
            Self::RefusalOfGet => 0,
            Self::StaleTagInOutage => 23,
            Self::StaleTagInBackoff => 5,
            Self::ErrorInBackoff => 5,
            Self::OtherErrorInOutage => 122,
            Self::WithheldInOutage => 0,
            Self::UncountedRequests => 470,
            Self::RepeatsAfter401 => 4,
            Self::AnonymousChecks => 29,
            Self::Learning => 70,
        }
    }

    /// The most uses in this many pulls: the measured share, and four standard deviations of this
    /// run and the measurement.
    fn bound(self, pulls: u32) -> u32 {
        let pulls = f64::from(pulls);
        let share = f64::from(self.measured_share()) / 1000.0;
        let variance_per_pull = CLUSTERING * (share + UNSEEN_SHARE) * (1.0 - share);
        let variance = variance_per_pull * pulls * (1.0 + pulls / MEASURED_PULLS);
        (share * pulls + 4.0 * variance.sqrt()).ceil() as u32
    }
}

#[derive(Debug, Default)]
pub(super) struct ExceptionCounts {
    pulls: u32,
    uses: BTreeMap<RuleException, u32>,
}

impl ExceptionCounts {
    pub(super) fn add_pull(&mut self, exceptions: &BTreeSet<RuleException>) {
        self.pulls += 1;
        for exception in exceptions {
            *self.uses.entry(*exception).or_default() += 1;
        }
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.pulls += other.pulls;
        for (exception, uses) in &other.uses {
            *self.uses.entry(*exception).or_default() += uses;
        }
    }

    pub(super) fn pulls(&self) -> u32 {
        self.pulls
    }

    pub(super) fn uses(&self, exception: RuleException) -> u32 {
        self.uses.get(&exception).copied().unwrap_or_default()
    }

    pub(super) fn check(&self) -> Result<()> {
        let is_above =
            |exception: &&RuleException| self.uses(**exception) > exception.bound(self.pulls);
        let above: Vec<_> = self.uses.keys().filter(is_above).collect();
        ensure!(above.is_empty(), "too many pulls need {above:?}: {self}");
        Ok(())
    }
}

impl fmt::Display for ExceptionCounts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "exceptions in {} pulls", self.pulls)?;
        for (exception, uses) in &self.uses {
            let bound = exception.bound(self.pulls);
            writeln!(out, "{uses:>6} of at most {bound:<5} {exception:?}")?;
        }
        Ok(())
    }
}

#[test]
fn a_share_that_triples_fails_a_long_run() {
    let exception = RuleException::Learning;
    let run_with = |share| {
        let mut counts = ExceptionCounts::default();
        for pull in 0..7000 {
            counts.add_pull(
                &(pull % 1000 < share)
                    .then_some(exception)
                    .into_iter()
                    .collect(),
            );
        }
        counts.check()
    };
    assert!(run_with(exception.measured_share()).is_ok());
    assert!(run_with(exception.measured_share() * 3).is_err());
}
