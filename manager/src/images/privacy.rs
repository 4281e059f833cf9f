//! Which repositories are private. Pure.
//!
//! Records from the time when a repository was public have its name, and nodes may still hold its
//! public images. So the manager keeps two times for each repository: when a node last found it
//! private, and when the registry last served an anonymous request. Viewers do not see the name
//! while the first is the later one. Both times only grow, so the order of reports does not matter,
//! and several managers can merge what they know.

use std::collections::{BTreeSet, HashMap};

use darner_proto::name::Repository;
use darner_proto_reports::holdings::HoldingsReport;
use darner_proto_reports::outage::report::StandingKind;
use darner_proto_reports::pulls::{PullOutcome, PullRecord, display_name};

use crate::sort;

const MAX_REPOSITORIES: usize = 50_000;

/// Unix times in ms; 0 for never.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct PrivacyTimes {
    pub(super) private_ms: u64,
    pub(super) public_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct RepositoryPrivacy {
    /// It also has the repositories that were never private, since an older refusal may be reported
    /// later.
    times: HashMap<String, PrivacyTimes>,
    /// The names whose rows in the database are outdated.
    unsaved: BTreeSet<String>,
}

impl RepositoryPrivacy {
    pub(super) fn is_private(&self, repository: &Repository) -> bool {
        let times = self.times.get(without_revision(&name_of(repository)));
        times.is_some_and(|it| it.private_ms > it.public_ms)
    }

    pub(super) fn add_holdings(&mut self, report: &HoldingsReport, now_ms: u64) {
        let changes = report.outage_changes.iter().map(|it| &it.added);
        let standings = changes.chain(report.outage.as_deref());
        for standing in standings.flat_map(|it| &it.repositories) {
            if standing.kind == StandingKind::Public {
                self.found(&standing.repository, false, standing.public_ms, now_ms);
                self.found(&standing.repository, true, standing.refused_ms, now_ms);
            }
        }
        // Standings leave out models, and whatever does not fit into a report.
        for image in &report.held {
            for name in &image.names {
                let checked_ms = name.tags.iter().map(|tag| tag.checked_ms).max();
                let checked_ms = checked_ms.unwrap_or(0);
                self.found(&name.repository, image.key.private, checked_ms, now_ms);
            }
        }
    }

    /// A pull without an answer is marked private too, and a public one may have been served from a
    /// cache. Neither tells anything.
    pub(super) fn add_pull(&mut self, pull: &PullRecord, now_ms: u64) {
        let is_served = matches!(pull.outcome, PullOutcome::Complete | PullOutcome::Checked);
        if pull.private && is_served && pull.digest.is_some() && !pull.is_served_in_outage() {
            self.found(&pull.repository, true, pull.started_ms, now_ms);
        }
    }

    /// A node whose clock is ahead must neither reveal a name, nor hide it for long.
    fn found(&mut self, repository: &Repository, is_private: bool, at_ms: u64, now_ms: u64) {
        let (private_ms, public_ms) = match at_ms {
            0 => return,
            _ if is_private => (at_ms.min(now_ms), 0),
            _ if at_ms > now_ms => return,
            _ => (0, at_ms),
        };
        let found = PrivacyTimes {
            private_ms,
            public_ms,
        };
        self.merge(&name_of(repository), found, false);
    }

    pub(super) fn add_stored(&mut self, name: &str, times: PrivacyTimes) {
        self.merge(name, times, true);
    }

    fn merge(&mut self, name: &str, found: PrivacyTimes, is_stored: bool) {
        let name = without_revision(name);
        let times = self.times.entry(name.to_owned()).or_default();
        let saved = if is_stored { found } else { *times };
        times.private_ms = times.private_ms.max(found.private_ms);
        times.public_ms = times.public_ms.max(found.public_ms);
        if times.private_ms > 0 && *times != saved {
            self.unsaved.insert(name.to_owned());
        }
        if self.times.len() > MAX_REPOSITORIES {
            self.forget_a_tenth();
        }
    }

    /// Any client can have names refused that never existed. So the repositories that were both
    /// public and private stay longest.
    fn forget_a_tenth(&mut self) {
        let mut all = Vec::from_iter(self.times.drain());
        sort::by_key(&mut all, |(_, it)| {
            let was_both = it.private_ms > 0 && it.public_ms > 0;
            (was_both, it.private_ms.max(it.public_ms))
        });
        self.times.extend(all.drain(MAX_REPOSITORIES / 10..));
        let stored = all.into_iter().filter(|(_, it)| it.private_ms > 0);
        self.unsaved.extend(stored.map(|(name, _)| name));
        // While the database fails, the names to delete must not pile up.
        if self.unsaved.len() > 2 * MAX_REPOSITORIES {
            self.unsaved.retain(|name| self.times.contains_key(name));
        }
    }

    /// The rows to write; `None` for one to delete.
    pub(super) fn unsaved(&self) -> Vec<(String, Option<PrivacyTimes>)> {
        let row = |name: &String| (name.clone(), self.times.get(name).copied());
        self.unsaved.iter().map(row).collect()
    }

    /// Names that have changed since [`Self::unsaved`] stay unsaved.
    pub(super) fn saved(&mut self, rows: &[(String, Option<PrivacyTimes>)]) {
        for (name, times) in rows {
            if self.times.get(name) == times.as_ref() {
                self.unsaved.remove(name);
            }
        }
    }
}

fn name_of(repository: &Repository) -> String {
    display_name(repository, None, None)
}

/// Each revision of a model is a repository, but the hub makes the whole model private.
fn without_revision(name: &str) -> &str {
    name.split_once('@').map_or(name, |(model, _)| model)
}

#[cfg(test)]
mod tests {
    use darner_proto::oci::ImageName;

    use super::*;
    use crate::testing::images::repository;

    const NOW: u64 = 100;

    #[test]
    fn the_later_finding_decides_in_any_order_of_reports() {
        let name = repository("a/app");
        for (mut findings, expected) in [
            ([(false, 10), (true, 20)], true),
            ([(true, 10), (false, 20)], false),
            ([(true, 10), (false, NOW + 1)], true),
        ] {
            for _ in 0..2 {
                findings.reverse();
                let mut privacy = RepositoryPrivacy::default();
                for (is_private, at_ms) in findings {
                    privacy.found(&name, is_private, at_ms, NOW);
                }
                assert_eq!(privacy.is_private(&name), expected, "{findings:?}");
            }
        }
    }

    #[test]
    fn one_private_revision_hides_the_whole_model() {
        let [one, other] =
            ["hf://a/model@v1", "hf://a/model@v2"].map(|it| it.parse::<ImageName>().unwrap());
        let mut privacy = RepositoryPrivacy::default();
        privacy.found(&one.repository, true, 10, NOW);
        assert!(privacy.is_private(&other.repository));
    }

    #[test]
    fn a_flood_of_refused_names_reveals_no_repository() {
        let (name, mut privacy) = (repository("a/app"), RepositoryPrivacy::default());
        privacy.found(&name, false, 1, NOW);
        privacy.found(&name, true, 2, NOW);
        for number in 0..=MAX_REPOSITORIES {
            privacy.found(&repository(&format!("typo/{number}")), true, 3, NOW);
        }
        assert!(privacy.is_private(&name) && privacy.times.len() <= MAX_REPOSITORIES);
    }
}
