//! Participants that drop their pieces.

use darner_proto::position::DownloadPosition;

use super::*;

fn position(kept: Range<u32>) -> DownloadPosition {
    DownloadPosition {
        is_window: true,
        first_kept: kept.start,
        first_missing: kept.end,
        end: kept.end + 4,
        has_slow_client: false,
    }
}

/// The first of them has the lease.
fn windows(names: &[&str]) -> Cluster {
    let mut cluster = Cluster::of(&[], names);
    for name in names {
        cluster.join(
            name,
            Join {
                window: Some(position(0..0)),
                ..join(100, &[])
            },
        );
    }
    assert_eq!(cluster.lease(names[0]).unwrap().ranges, [0..100]);
    cluster
}

fn report(cluster: &mut Cluster, name: &str, window: DownloadPosition, is_stuck: bool) {
    let NodeMessage::Progress(progress) = gained(&[0..window.first_missing.min(100)]) else {
        unreachable!()
    };
    cluster.send(
        name,
        NodeMessage::Progress(Progress {
            window: Some(window),
            stuck_at: is_stuck.then_some(window.first_missing),
            ..progress
        }),
    );
}

#[test]
fn nodes_that_fall_behind_share_one_lease_that_grows() {
    let mut cluster = windows(&["a", "b", "c"]);
    report(&mut cluster, "a", position(30..40), false);
    report(&mut cluster, "b", position(2..10), false);
    assert_eq!(
        cluster.leases(),
        [],
        "the reports of the others may only be late"
    );
    report(&mut cluster, "b", position(2..10), true);
    report(&mut cluster, "c", position(2..10), true);
    assert_eq!(cluster.lease("b").unwrap().ranges, [10..30]);
    report(&mut cluster, "a", position(60..70), false);
    report(&mut cluster, "b", position(12..20), false);
    assert_eq!(cluster.lease("b").unwrap().ranges, [10..60]);
    assert_eq!(cluster.leases(), []);
}

#[test]
fn a_node_with_room_reads_the_dropped_pieces() {
    let mut cluster = windows(&["a", "b", "c"]);
    report(&mut cluster, "a", position(30..40), false);
    cluster.join("c", join(100, &[]));
    report(&mut cluster, "b", position(0..0), true);
    assert_eq!(cluster.lease("c").unwrap().ranges, [0..30]);
    assert_eq!(cluster.leases(), []);
}

#[test]
fn a_reader_with_a_slow_client_loses_its_lease_to_a_waiting_node() {
    let mut cluster = windows(&["a", "b"]);
    for has_slow_client in [false, true] {
        report(
            &mut cluster,
            "a",
            DownloadPosition {
                has_slow_client,
                ..position(0..20)
            },
            false,
        );
        report(&mut cluster, "b", position(10..20), true);
        assert_eq!(
            cluster.lease("b").map(|lease| lease.ranges),
            has_slow_client.then(|| vec![20..100])
        );
    }
}

#[test]
fn stuck_nodes_of_a_large_swarm_get_the_second_reader_as_a_parent() {
    let names: Vec<_> = (0..60).map(|number| format!("m-{number}")).collect();
    let mut cluster = windows(&Vec::from_iter(names.iter().map(String::as_str)));
    report(&mut cluster, "m-0", position(30..40), false);
    for name in &names[1..] {
        report(&mut cluster, name, position(0..0), true);
    }
    for name in &names[2..] {
        assert!(cluster.parents(name).unwrap().contains(&names[1]), "{name}");
    }
}

#[test]
fn a_position_beyond_the_content_keeps_no_node_from_a_lease() {
    let mut cluster = windows(&["a", "liar", "b"]);
    let beyond = DownloadPosition {
        first_kept: u32::MAX,
        first_missing: u32::MAX,
        end: u32::MAX,
        ..position(0..0)
    };
    report(&mut cluster, "liar", beyond, true);
    cluster.leave("a", Outcome::Failed);
    report(&mut cluster, "b", position(0..0), true);
    assert_eq!(cluster.lease("b").unwrap().ranges, [0..100]);
}
