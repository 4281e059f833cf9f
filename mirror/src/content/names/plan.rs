//! Decides where a look-up asks, in which order, and which nodes it trusts. Pure.
//!
//! Any node may answer for a digest, since the bytes can be verified. A tag cannot be verified, so only seeds are asked
//! for tags; without seeds each node asks upstream itself.

use std::collections::VecDeque;

use darner_proto::id::{Host, HostId, Role, repository_key};
use darner_proto::name::Repository;
use darner_proto::peer::{FailureCause, LookupFailure, ResolveTarget};
use darner_proto::rendezvous;

use super::answer::digest_of;

/// Owners that are tried before this node asks upstream itself. The second covers the time in which the first has
/// failed and is still listed.
const MAX_OWNERS: usize = 2;
/// Holders of records that are asked while upstream is out of reach.
const MAX_HOLDERS: usize = 4;

/// Where an answer may come from.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum LookupStep {
    /// An owner of the repository, which asks upstream for all nodes.
    Owner(Host),
    /// Upstream, asked by this node.
    Upstream,
    /// The last known answer, from this node or another.
    LastKnown,
}

/// The sources that a look-up has not tried yet.
#[derive(Debug)]
pub(super) struct LookupPlan {
    steps: VecDeque<LookupStep>,
    /// Why there is no answer.
    pub(super) failure: LookupFailure,
}

impl LookupPlan {
    /// Tries `owners`, then upstream, then the last known answer.
    pub(super) fn new(owners: Vec<Host>) -> Self {
        let owners = owners.into_iter().map(LookupStep::Owner);
        Self {
            steps: owners
                .chain([LookupStep::Upstream, LookupStep::LastKnown])
                .collect(),
            failure: FailureCause::Other.with_detail("no node answers"),
        }
    }

    /// The source to try now. The last known answer comes before a registry that was just unreachable: a pull makes
    /// half a dozen look-ups, and each would wait.
    pub(super) fn next(&mut self, all_endpoints_down: bool) -> Option<LookupStep> {
        if all_endpoints_down && self.steps.front() == Some(&LookupStep::Upstream) {
            self.prefer_last_known();
        }
        self.steps.pop_front()
    }

    /// `step` has no answer from upstream, so a stale answer is tried next. A step that still waits for a slow registry
    /// is repeated after that. Otherwise the other owners are skipped, as they would fail too; this node may not.
    pub(super) fn failed(&mut self, step: LookupStep, failure: LookupFailure) {
        if failure.cause == FailureCause::Pending {
            self.steps.push_front(step);
        } else {
            self.failure = failure;
            self.steps
                .retain(|step| !matches!(step, LookupStep::Owner(_)));
        }
        self.prefer_last_known();
    }

    fn prefer_last_known(&mut self) {
        if self.steps.contains(&LookupStep::LastKnown) {
            self.steps.retain(|step| *step != LookupStep::LastKnown);
            self.steps.push_front(LookupStep::LastKnown);
        }
    }
}

/// The `hosts` that are trusted to resolve `target`.
pub(super) fn trusted(target: &ResolveTarget, mut hosts: Vec<Host>) -> Vec<Host> {
    hosts.retain(|host| digest_of(target).is_some() || host.role == Role::Seed);
    hosts
}

/// The repository's owners that come before this node, in rendezvous order.
pub(super) fn owners(repository: &Repository, owners: &[Host], me: &HostId) -> Vec<Host> {
    let key = repository_key(repository);
    rendezvous::order_by_weight(&key, owners, |host| host)
        .into_iter()
        .take(MAX_OWNERS)
        .take_while(|host| host.id != *me)
        .cloned()
        .collect()
}

/// The seed that is asked for the repository's tags when this one is gone.
pub(super) fn next_seed(repository: &Repository, owners: &[Host], me: &HostId) -> Option<Host> {
    let key = repository_key(repository);
    let seeds = owners.iter().filter(|host| host.role == Role::Seed);
    let mut seeds = rendezvous::order_by_weight(&key, seeds, |host| host).into_iter();
    seeds.find(|host| host.id != *me).cloned()
}

/// Other nodes to ask, deduplicated: holders of the content first, then holders of the repository's records.
pub(super) fn holders(of_content: Vec<Host>, of_records: Vec<Host>, me: &HostId) -> Vec<Host> {
    let mut chosen: Vec<Host> = Vec::new();
    for host in of_content.into_iter().chain(of_records) {
        if chosen.len() == MAX_HOLDERS {
            break;
        }
        if host.id != *me && chosen.iter().all(|known| known.id != host.id) {
            chosen.push(host);
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sources::swarm::testing;
    use proptest::prelude::*;

    fn host(name: &str) -> Host {
        testing::host(name, Role::Seed)
    }

    fn tag() -> ResolveTarget {
        ResolveTarget::Manifest("v1".parse().unwrap())
    }

    fn repository(name: &str) -> Repository {
        Repository {
            registry: "docker.io".parse().unwrap(),
            name: name.parse().unwrap(),
        }
    }

    /// The sources that a look-up tries, given their answers in `replies`.
    fn tried(owners: &[&str], all_endpoints_down: bool, replies: &[&str]) -> String {
        let mut search = LookupPlan::new(owners.iter().map(|name| host(name)).collect());
        let (mut tried, mut replies) = (Vec::new(), replies.iter());
        while let Some(step) = search.next(all_endpoints_down) {
            tried.push(match &step {
                LookupStep::Owner(host) => host.id.to_string(),
                LookupStep::Upstream => "upstream".to_owned(),
                LookupStep::LastKnown => "last known".to_owned(),
            });
            match replies.next() {
                Some(&"silent") => {}
                Some(&"pending") => search.failed(step, FailureCause::Pending.into()),
                Some(&"unavailable") => search.failed(step, FailureCause::Unreachable.into()),
                _ => break,
            }
        }
        tried.join(", ")
    }

    #[test]
    fn sources_are_tried_in_order() {
        let (silent, pending, unavailable) = ("silent", "pending", "unavailable");
        for (owners, all_endpoints_down, replies, expected) in [
            (&[][..], false, &[][..], "upstream"),
            (&["a", "b"], false, &[], "a"),
            (&["a", "b"], false, &[silent], "a, b"),
            (
                &["a", "b"],
                false,
                &[silent, silent, unavailable, silent],
                "a, b, upstream, last known",
            ),
            // An owner that cannot ask the registry.
            (
                &["a", "b"],
                false,
                &[unavailable, silent],
                "a, last known, upstream",
            ),
            // A slow registry: the same owner goes on asking it for all.
            (
                &["a", "b"],
                false,
                &[pending, silent, pending, pending],
                "a, last known, a, a, a",
            ),
            (
                &[],
                false,
                &[pending, silent, pending],
                "upstream, last known, upstream, upstream",
            ),
            // A registry that was out of reach a moment ago.
            (&[], true, &[silent], "last known, upstream"),
            (&["a"], true, &[silent, silent], "a, last known, upstream"),
            (&[], true, &[silent, unavailable], "last known, upstream"),
        ] {
            assert_eq!(
                tried(owners, all_endpoints_down, replies),
                expected,
                "{replies:?}"
            );
        }
    }

    #[test]
    fn the_next_seed_is_asked_when_this_one_is_gone() {
        let mut hosts: Vec<_> = (0..5).map(|n| host(&format!("seed-{n}"))).collect();
        hosts[4].role = Role::Mirror;
        let first = |hosts: &[Host]| {
            owners(
                &repository("a"),
                &trusted(&tag(), hosts.to_vec()),
                &host("me").id,
            )[0]
            .clone()
        };
        let owner = first(&hosts);
        let next = next_seed(&repository("a"), &hosts, &owner.id).unwrap();
        hosts.retain(|host| host.id != owner.id);
        assert_eq!(first(&hosts), next);
        assert_eq!(
            next_seed(&repository("a"), std::slice::from_ref(&owner), &owner.id),
            None
        );
    }

    #[test]
    fn mirrors_are_not_trusted_with_tags() {
        let mut mirror = host("a");
        mirror.role = Role::Mirror;
        let hosts = vec![mirror, host("b")];
        assert_eq!(trusted(&tag(), hosts.clone()), hosts[1..]);
        let blob = ResolveTarget::Blob(darner_proto::digest::Digest::sha256(b""));
        assert_eq!(trusted(&blob, hosts.clone()), hosts);
    }

    #[test]
    fn holders_are_asked_once_and_content_first() {
        let me = host("me");
        let tried = holders(
            vec![host("a"), me.clone()],
            vec![host("b"), host("a"), host("c"), host("d"), host("e")],
            &me.id,
        );
        let names: Vec<_> = tried.iter().map(|host| host.id.as_str()).collect();
        assert_eq!(names, ["a", "b", "c", "d"]);
    }

    proptest! {
        #[test]
        fn every_node_names_the_same_owner(name in "[a-z]{1,12}", count in 1usize..7) {
            let seeds: Vec<_> = (0..count).map(|n| host(&format!("seed-{n}"))).collect();
            let first = |me: &Host| match owners(&repository(&name), &seeds, &me.id).first() {
                Some(owner) => owner.id.clone(),
                None => me.id.clone(),
            };
            let owner = first(&host("mirror"));
            for seed in &seeds {
                prop_assert_eq!(first(seed), owner.clone());
            }
        }

        #[test]
        fn an_owner_never_asks_those_behind_it(name in "[a-z]{1,12}") {
            let seeds: Vec<_> = (0..5).map(|n| host(&format!("seed-{n}"))).collect();
            let all = owners(&repository(&name), &seeds, &host("mirror").id);
            prop_assert_eq!(all.len(), MAX_OWNERS);
            let its = owners(&repository(&name), &seeds, &all[1].id);
            prop_assert_eq!(&its[..], &all[..1]);
        }
    }
}
