//! The members that send no reports to this manager. It knows neither their images nor their
//! progress with pins and removals, and each response about those says so.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use darner_api::members::NodePresence;
use darner_proto::id::Host;

use super::{MemberKey, MembershipState, NODE_ROLES};
use crate::sort;

/// How many nodes in each state a summary names.
const MAX_NAMED: usize = 3;
/// The time that a node gets to scan its store and report its images after it has registered.
const FIRST_REPORT_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnheardCause {
    Down,
    Away,
    /// The node reports to another manager.
    Elsewhere,
}

/// A node, and why this manager does not hear it; `None` if it does.
pub type NodeContact = (Arc<Host>, Option<UnheardCause>);

impl fmt::Display for UnheardCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Down => "down",
            Self::Away => "away",
            Self::Elsewhere => "at another manager",
        })
    }
}

impl MembershipState {
    /// The nodes that report to other managers.
    pub fn nodes_elsewhere(&self) -> BTreeSet<MemberKey> {
        let roles = NODE_ROLES.iter().filter_map(|role| self.members.get(role));
        let remote = roles.flat_map(BTreeMap::values).filter(|it| it.remote);
        remote.map(|it| MemberKey::of(&it.record.host)).collect()
    }

    /// The nodes that have arrived so recently that their first reports may be outstanding. With a
    /// shared database, a restored node counts as another manager's until it registers here, which
    /// it does soon or not at all.
    pub fn new_nodes(&self) -> Vec<MemberKey> {
        let roles = NODE_ROLES.iter().filter_map(|role| self.members.get(role));
        let new = roles.flat_map(BTreeMap::values).filter(|it| {
            let time = if it.remote {
                self.timing.report
            } else {
                FIRST_REPORT_TIME
            };
            it.arrived
                .is_some_and(|arrived| self.ticked < arrived + time)
        });
        new.map(|it| MemberKey::of(&it.record.host)).collect()
    }

    /// All mirrors and seeds that the cluster should have.
    pub fn contacts(&self) -> Vec<NodeContact> {
        let elsewhere = self.nodes_elsewhere();
        let contacts = self.nodes().map(|(record, presence)| {
            let cause = match presence {
                NodePresence::Down => Some(UnheardCause::Down),
                NodePresence::Away => Some(UnheardCause::Away),
                NodePresence::Up => elsewhere
                    .contains(&MemberKey::of(&record.host))
                    .then_some(UnheardCause::Elsewhere),
            };
            (record.host.clone(), cause)
        });
        contacts.collect()
    }
}

/// Counts nodes by state, and names some: `1 down (a); 4 away (b, c, d, …)`. `None` without nodes.
pub fn summarise<'a, S: Ord + fmt::Display>(
    nodes: impl IntoIterator<Item = (S, &'a str)>,
) -> Option<String> {
    let groups = sort::groups(nodes).into_iter().map(|(state, mut names)| {
        let count = names.len();
        names.truncate(MAX_NAMED);
        names.extend((count > MAX_NAMED).then_some("…"));
        format!("{count} {state} ({})", names.join(", "))
    });
    groups.reduce(|all, next| format!("{all}; {next}"))
}
