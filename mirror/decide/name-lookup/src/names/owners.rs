//! Decides which nodes a look-up asks, and which it trusts. Pure.
//!
//! Any node may answer for a digest, since the bytes can be verified. A tag cannot be verified, so
//! only seeds are asked for tags; without seeds each node asks upstream itself.
//!
//! A repository's owners are the first seeds in rendezvous order for it, or the first mirrors if
//! there are no seeds.

use darner_mirror_peer_client::MAX_OWNERS;
use darner_proto::id::{Host, HostId, Role, repository_key};
use darner_proto::name::Repository;
use darner_proto::peer::ResolveTarget;
use darner_proto::rendezvous;

use super::answer::digest_of;

/// Holders of records that are asked while upstream is out of reach.
const MAX_HOLDERS: usize = 8;

/// The `hosts` that are trusted to resolve `target`.
pub(super) fn trusted(target: &ResolveTarget, mut hosts: Vec<Host>) -> Vec<Host> {
    hosts.retain(|host| digest_of(target).is_some() || host.role == Role::Seed);
    hosts
}

/// The repository's owners among the `candidates`, in rendezvous order.
pub(super) fn all(repository: &Repository, candidates: &[Host]) -> Vec<Host> {
    let ordered = rendezvous::order_by_weight(&repository_key(repository), candidates, |host| host);
    ordered.into_iter().take(MAX_OWNERS).cloned().collect()
}

/// The repository's owners that come before this node.
pub(super) fn owners(repository: &Repository, candidates: &[Host], me: &HostId) -> Vec<Host> {
    let all = all(repository, candidates).into_iter();
    all.take_while(|host| host.id != *me).collect()
}

/// Other nodes to ask, deduplicated: holders of the content or the tag first, then holders of the
/// repository's records.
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
    use proptest::prelude::*;

    fn host(name: &str) -> Host {
        darner_mock::host(name, Role::Seed)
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
        let next = all(&repository("a"), &trusted(&tag(), hosts.clone())).remove(1);
        hosts.retain(|host| host.id != owner.id);
        assert_eq!(first(&hosts), next);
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
            ["b", "a", "c", "d", "e", "f", "g", "h", "i"]
                .map(host)
                .into(),
            &me.id,
        );
        let names: Vec<_> = tried.iter().map(|host| host.id.as_str()).collect();
        assert_eq!(names, ["a", "b", "c", "d", "e", "f", "g", "h"]);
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
