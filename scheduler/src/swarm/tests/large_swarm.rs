//! The overlay of a task with many nodes.

use std::collections::BTreeSet;

use super::super::overlay::NEIGHBOURS;
use super::*;

const LARGE_SWARM_SIZE: usize = 300;
const OTHER_ZONES: usize = 2;

type ParentsByChild = BTreeMap<String, Vec<String>>;

/// Connects mirrors `PREFIX-0` and so on, in three zones.
fn mirrors(cluster: &mut Cluster, prefix: &str, count: usize, held: &[Digest]) -> Vec<String> {
    let names: Vec<_> = (0..count).map(|n| format!("{prefix}-{n}")).collect();
    for name in &names {
        let mut host = host(name, Role::Mirror);
        host.labels
            .insert("zone".to_owned(), zone(name).to_string());
        cluster.connect(host);
        cluster.list(name, held);
    }
    names
}

fn zone(name: &str) -> usize {
    name[2..].parse::<usize>().expect("numbered") % 3
}

/// The parents of all children that were sent any since the last call.
fn sent(cluster: &mut Cluster) -> ParentsByChild {
    let names: Vec<_> = cluster.nodes.keys().cloned().collect();
    let parents = |name: String| Some((name.clone(), cluster.parents(&name)?));
    names.into_iter().filter_map(parents).collect()
}

/// A cold pull by `count` mirrors and the seed `s-0`.
fn cold_pull(count: usize) -> Cluster {
    cold_pull_of(10, count)
}

fn cold_pull_of(pieces: u32, count: usize) -> Cluster {
    let mut cluster = Cluster::of(&["s-0"], &[]);
    for name in mirrors(&mut cluster, "m", count, &[]) {
        cluster.join(&name, join(pieces, &[]));
    }
    cluster.join("s-0", claim(pieces, &[], FIRST_LEASE, 0..pieces));
    cluster
}

#[test]
fn links_in_a_zone_are_mutual_and_all_nodes_have_about_equally_many() {
    let all = sent(&mut cold_pull(LARGE_SWARM_SIZE));
    assert_eq!(all.len(), LARGE_SWARM_SIZE + 1);
    for (child, parents) in &all {
        assert!(
            (NEIGHBOURS - 4..=NEIGHBOURS + OTHER_ZONES).contains(&parents.len()),
            "{child}: {parents:?}"
        );
        let mut near = parents.iter().filter(|parent| zone(parent) == zone(child));
        // The seed has no zone, so it is near to all.
        assert!(near.all(|parent| parent == "s-0" || all[parent].contains(child)));
    }
}

#[test]
fn small_content_gets_fewer_parents() {
    for (pieces, most) in [(1, 4), (2, 4), (3, 6)] {
        let all = sent(&mut cold_pull_of(pieces, LARGE_SWARM_SIZE));
        assert_eq!(all.values().map(Vec::len).max(), Some(most + OTHER_ZONES));
        assert!(all.values().all(|parents| parents.len() >= 2));
    }
}

#[test]
fn in_a_small_swarm_all_nodes_are_linked() {
    let all = sent(&mut cold_pull(NEIGHBOURS));
    assert!(all.values().all(|parents| parents.len() == NEIGHBOURS));
}

#[test]
fn every_node_is_a_few_hops_from_the_seed() {
    let all = sent(&mut cold_pull(LARGE_SWARM_SIZE));
    let mut reached = BTreeSet::from(["s-0"]);
    for _ in 0..5 {
        let children: Vec<_> = reached.iter().flat_map(|one| &all[*one]).collect();
        reached.extend(children.into_iter().map(String::as_str));
    }
    assert_eq!(reached.len(), LARGE_SWARM_SIZE + 1);
}

#[test]
fn most_links_stay_in_their_zone_and_each_mirror_has_one_to_every_zone() {
    let all = sent(&mut cold_pull(LARGE_SWARM_SIZE));
    let links = all
        .iter()
        .flat_map(|(child, parents)| parents.iter().map(|parent| zone(parent) == zone(child)));
    let (near, far): (Vec<_>, Vec<_>) = links.partition(|near| *near);
    let percent = 100 * far.len() / (near.len() + far.len());
    assert!(percent < 22, "{percent}");
    for (child, parents) in all.iter().filter(|(child, _)| *child != "s-0") {
        let zones: BTreeSet<_> = parents.iter().map(|parent| zone(parent)).collect();
        assert_eq!(zones.len(), 3, "{child}: {parents:?}");
    }
}

#[test]
fn a_node_that_leaves_concerns_only_its_children() {
    let mut cluster = cold_pull(LARGE_SWARM_SIZE);
    let before = sent(&mut cluster);
    cluster.disconnect("m-7");
    let after = sent(&mut cluster);
    let is_child = |name: &&String| before[*name].iter().any(|parent| parent == "m-7");
    let children: BTreeSet<_> = before.keys().filter(is_child).collect();
    assert_eq!(after.keys().collect::<BTreeSet<_>>(), children);
    assert!(after.values().flatten().all(|parent| parent != "m-7"));
}

#[test]
fn a_node_that_finishes_stays_a_parent() {
    let mut cluster = cold_pull(LARGE_SWARM_SIZE);
    sent(&mut cluster);
    cluster.leave("m-7", Outcome::Complete);
    assert_eq!(sent(&mut cluster), ParentsByChild::new());
}

#[test]
fn a_failed_parent_is_replaced_and_a_slow_one_gets_help() {
    for (kind, stays) in [(FailureKind::Unreachable, false), (FailureKind::Slow, true)] {
        let mut cluster = cold_pull(LARGE_SWARM_SIZE);
        let before = cluster.parents("m-7").expect("sent");
        // The next node in one ring may already be a neighbour in another.
        for parent in &before[..3] {
            cluster.fail("m-7", parent, kind);
        }
        let after = cluster.parents("m-7").expect("sent");
        assert_eq!(after.contains(&before[0]), stays);
        assert!(after.iter().any(|parent| !before.contains(parent)));
    }
}

#[test]
fn changes_that_come_at_once_are_sent_in_one_message() {
    let mut cluster = cold_pull(LARGE_SWARM_SIZE);
    cluster.flush();
    let messages = cluster.received("m-0").into_iter();
    let parents = messages.filter(|message| matches!(message, SchedulerMessage::Parents { .. }));
    assert_eq!(
        parents.count(),
        2,
        "one for its join, and one for all others"
    );
}

#[test]
fn a_lone_child_gets_holders_of_its_zone_and_others_when_those_fail() {
    let mut cluster = Cluster::of(&[], &[]);
    mirrors(&mut cluster, "h", LARGE_SWARM_SIZE, &[task()]);
    mirrors(&mut cluster, "m", 1, &[]);
    cluster.join("m-0", join(10, &[]));
    let first = cluster.parents("m-0").expect("sent");
    assert_eq!(first.len(), NEIGHBOURS);
    assert!(first.iter().all(|parent| zone(parent) == 0), "{first:?}");
    assert_eq!(cluster.swarm.tasks[&task()].overlay.len(), NEIGHBOURS + 1);
    for parent in &first {
        cluster.fail("m-0", parent, FailureKind::Unreachable);
    }
    let next = cluster.parents("m-0").expect("sent");
    assert!(next.len() >= NEIGHBOURS / 2, "{next:?}");
    assert!(next.iter().all(|parent| !first.contains(parent)));
}
