//! Lookups of holders.

use darner_proto::scheduler::WantedNodes;

use super::*;

fn found(cluster: &mut Cluster, name: &str) -> Option<(u64, Vec<String>)> {
    cluster
        .received(name)
        .into_iter()
        .find_map(|message| match message {
            SchedulerMessage::Found { request, holders } => {
                let holders = holders.iter().map(|host| host.id.to_string());
                Some((request, holders.collect()))
            }
            _ => None,
        })
}

fn find(request: u64) -> NodeMessage {
    NodeMessage::Find {
        request,
        key: task(),
        wanted: WantedNodes::Holders,
    }
}

#[test]
fn lookups_are_answered_at_once_when_all_inventories_are_complete() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1", "m-2"]);
    cluster.send("m-1", find(1));
    assert_eq!(found(&mut cluster, "m-1"), Some((1, vec![])));
    cluster.list("m-2", &[task()]);
    cluster.list("m-1", &[task()]);
    cluster.send("m-1", find(2));
    assert_eq!(
        found(&mut cluster, "m-1"),
        Some((2, vec!["m-2".to_owned()]))
    );
}

#[test]
fn a_node_with_an_incomplete_inventory_is_queried() {
    let mut cluster = Cluster::of(&[], &["m-1"]);
    cluster.connect_as("m-2", Role::Mirror);
    cluster.send("m-1", find(1));
    assert_eq!(found(&mut cluster, "m-1"), None);
    assert!(
        cluster
            .received("m-2")
            .contains(&SchedulerMessage::Ask(task()))
    );
    cluster.send(
        "m-2",
        NodeMessage::Inventory {
            keys: vec![task()],
            listed: false,
        },
    );
    assert_eq!(
        found(&mut cluster, "m-1"),
        Some((1, vec!["m-2".to_owned()]))
    );
}

#[test]
fn the_answer_comes_within_a_second_and_as_soon_as_all_have_listed() {
    let mut cluster = Cluster::of(&[], &["m-1"]);
    cluster.connect_as("m-2", Role::Mirror);
    cluster.send("m-1", find(1));
    cluster.advance(900);
    assert_eq!(found(&mut cluster, "m-1"), Some((1, vec![])));
    cluster.send("m-1", find(2));
    cluster.list("m-2", &[]);
    assert_eq!(found(&mut cluster, "m-1"), Some((2, vec![])));
}

#[test]
fn near_holders_come_first_and_at_most_eight() {
    let mut cluster = Cluster::new(0);
    for n in 0..20u64 {
        let mut one = host(&format!("m-{n}"), Role::Mirror);
        let zone = if n % 4 == 0 { "a" } else { "b" };
        one.labels.insert("zone".to_owned(), zone.to_owned());
        let session = SessionId(n + 1);
        cluster.nodes.insert(format!("m-{n}"), session);
        cluster.apply(SchedulerEvent::Message(session, NodeMessage::hello(one)));
        let keys = if n == 0 { vec![] } else { vec![task()] };
        cluster.list(&format!("m-{n}"), &keys);
    }
    cluster.send("m-0", find(1));
    let (_, holders) = found(&mut cluster, "m-0").expect("answered");
    assert_eq!(holders.len(), 8);
    let mut near = holders[..4].to_vec();
    near.sort();
    assert_eq!(near, ["m-12", "m-16", "m-4", "m-8"]);
}

#[test]
fn a_lookup_flood_starves_no_other_node_and_closes_the_session() {
    let mut cluster = Cluster::of(&[], &["m-1", "liar"]);
    // m-2 has not sent its inventory yet, so searches wait for it.
    cluster.connect_as("m-2", Role::Mirror);
    let key = |number: u64| Digest::sha256(&number.to_be_bytes());
    let lookup = |request| NodeMessage::Find {
        request,
        key: key(request),
        wanted: WantedNodes::Holders,
    };
    (0..500).for_each(|number| cluster.send("liar", lookup(number)));
    let answered = cluster.received("liar").len();
    assert!(
        answered >= 500 - 64,
        "{answered}: all but a few have had their answer"
    );
    let query_count = cluster.received("m-2").len();
    assert!(query_count <= 300, "{query_count} questions for one node");
    cluster.send("m-1", find(1));
    assert_eq!(found(&mut cluster, "m-1"), None);
    let keys = vec![task()];
    let listed = false;
    cluster.send("m-2", NodeMessage::Inventory { keys, listed });
    let holder = Some((1, vec!["m-2".to_owned()]));
    assert_eq!(found(&mut cluster, "m-1"), holder);
    let liar = cluster.nodes["liar"];
    (500..2000).for_each(|number| {
        if !cluster.closed.iter().any(|(session, _)| *session == liar) {
            cluster.send("liar", lookup(number));
        }
    });
    assert_eq!(cluster.closed, [(liar, CloseReason::Flooding)]);
}

#[test]
fn a_node_with_a_window_learns_of_holders_that_spare_it_a_copy() {
    let mut cluster = Cluster::of(&[], &["m-1", "m-2", "m-3"]);
    cluster.list("m-1", &[task()]);
    cluster.join("m-2", join(4, &[]));
    assert_eq!(
        ask_for(&mut cluster, "m-3", task(), WantedNodes::KnownHolders),
        ["m-1"]
    );
}

fn ask_for(cluster: &mut Cluster, node: &str, key: Digest, wanted: WantedNodes) -> Vec<String> {
    let request = 1;
    cluster.send(
        node,
        NodeMessage::Find {
            request,
            key,
            wanted,
        },
    );
    found(cluster, node).unwrap().1
}

#[test]
fn equal_holders_come_first_for_about_equally_many_layers() {
    let names = ["m-0", "m-1", "m-2", "m-3", "m-4"];
    let mut cluster = Cluster::of(&[], &names);
    let keys: Vec<_> = (0..100).map(|n| Digest::sha256(&[n])).collect();
    for holder in &names[1..] {
        cluster.list(holder, &keys);
    }
    let first = |key| ask_for(&mut cluster, "m-0", key, WantedNodes::KnownHolders).remove(0);
    let firsts: Vec<_> = keys.into_iter().map(first).collect();
    for holder in &names[1..] {
        let layers = firsts.iter().filter(|first| first == holder).count();
        assert!((15..=35).contains(&layers), "{holder}: {layers}");
    }
}
