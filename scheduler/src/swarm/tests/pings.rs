//! Pings between nodes.

use darner_proto::scheduler::PingFailure;

use super::*;

fn cluster_of(names: &[&str]) -> Cluster {
    let mut cluster = Cluster::of(&[], names);
    for name in names {
        cluster.received(name);
    }
    cluster
}

/// The nodes that are ordered to ping `name` in this round.
fn pingers(cluster: &mut Cluster, name: &str, round: u32) -> Vec<String> {
    cluster.send(name, NodeMessage::PingMe { round });
    let order = SchedulerMessage::Ping(host(name, Role::Mirror));
    let mut names: Vec<_> = cluster.nodes.keys().cloned().collect();
    names.retain(|other| cluster.received(other).contains(&order));
    names
}

#[test]
fn each_round_has_the_next_two_nodes() {
    let mut cluster = cluster_of(&["a", "b", "c", "d"]);
    for (round, expected) in [(0, ["a", "d"]), (1, ["b", "d"]), (u32::MAX, ["a", "d"])] {
        assert_eq!(pingers(&mut cluster, "c", round), expected);
        assert!(pingers(&mut cluster, "c", round).is_empty(), "too soon");
        cluster.advance(1000);
    }
    assert!(pingers(&mut cluster_of(&["a"]), "a", 7).is_empty());
    assert_eq!(pingers(&mut cluster_of(&["a", "b"]), "a", 7), ["b"]);
}

#[test]
fn only_ordered_results_are_passed_on() {
    let mut cluster = cluster_of(&["a", "b", "c", "d"]);
    pingers(&mut cluster, "a", 0);
    let failure = Some(PingFailure::Silent);
    for name in ["b", "b", "d"] {
        let host = id("a");
        cluster.send(name, NodeMessage::Pinged { host, failure });
    }
    let by = id("b");
    let expected = SchedulerMessage::Pinged { by, failure };
    assert_eq!(cluster.received("a"), [expected]);
}

#[test]
fn nodes_with_one_address_are_named_and_large_clusters_ping_rarely() {
    let ordered = |cluster: &mut Cluster, name: &str| {
        cluster.received(name);
        cluster.send(name, NodeMessage::PingMe { round: 0 });
        match cluster.received(name).remove(0) {
            SchedulerMessage::PingsOrdered {
                same_address,
                interval,
            } => (same_address, interval.as_secs()),
            other => panic!("{other:?}"),
        }
    };
    let mut cluster = cluster_of(&["a", "b"]);
    cluster.connect(Host {
        address: "b:7421".to_owned(),
        ..host("clone", Role::Mirror)
    });
    assert_eq!(ordered(&mut cluster, "a"), (Vec::new(), 10));
    assert_eq!(ordered(&mut cluster, "b"), (vec![id("b"), id("clone")], 10));
    cluster.connect_as("seed", Role::Seed);
    for number in 4..5000 {
        cluster.connect_as(&format!("m-{number}"), Role::Mirror);
    }
    assert_eq!(ordered(&mut cluster, "seed"), (Vec::new(), 100));
}
