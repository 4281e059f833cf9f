//! Parent assignment.

use super::*;

fn with_pieces() -> Cluster {
    let mut cluster = Cluster::of(&["s-1"], &["m-1", "m-2", "m-3", "m-4"]);
    cluster.list("s-1", &[task()]);
    cluster.join("m-1", join(10, &[0..3]));
    cluster.join("m-2", join(10, &[3..6]));
    cluster.join("m-3", join(10, &[]));
    cluster.advance(1000);
    cluster
}

#[test]
fn two_half_complete_peers_are_each_others_parents() {
    let mut cluster = with_pieces();
    let sorted = |mut names: Vec<String>| {
        names.sort();
        names
    };
    let first = sorted(cluster.parents("m-1").expect("sent"));
    let second = sorted(cluster.parents("m-2").expect("sent"));
    assert_eq!(first, ["m-2", "m-3", "s-1"]);
    assert_eq!(second, ["m-1", "m-3", "s-1"]);
}

#[test]
fn a_reader_that_joins_becomes_a_parent_of_all_at_once() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1", "m-2"]);
    cluster.join("m-1", join(10, &[]));
    cluster.join("m-2", join(10, &[]));
    let lease = cluster.lease("s-1").expect("leased");
    cluster.received.clear();
    cluster.join("s-1", claim(10, &[], lease.lease, 0..10));
    assert_eq!(
        cluster.received.len(),
        3,
        "all are sent their parents without a delay"
    );
    for mirror in ["m-1", "m-2"] {
        assert!(
            cluster
                .parents(mirror)
                .expect("sent")
                .contains(&"s-1".to_owned())
        );
    }
}

#[test]
fn seeds_are_trusted_signers_and_mere_holders_are_not() {
    let signers = |cluster: &mut Cluster, name: &str| {
        let received = cluster.received(name);
        let signers = received
            .into_iter()
            .rev()
            .find_map(|message| match message {
                SchedulerMessage::Parents { signers, .. } => Some(signers),
                _ => None,
            });
        let signers = signers.expect("sent").into_iter();
        signers
            .map(|(host, _)| host.to_string())
            .collect::<Vec<_>>()
    };
    let mut cluster = Cluster::of(&["s-1", "s-2"], &["m-1", "m-2", "m-3"]);
    cluster.list("m-1", &[task()]);
    cluster.join("m-3", join(10, &[0..1]));
    cluster.join("m-2", join(10, &[]));
    assert_eq!(signers(&mut cluster, "m-2"), ["s-1", "s-2"]);
    let mut seedless = Cluster::of(&[], &["m-1", "m-2"]);
    seedless.join("m-1", join(10, &[]));
    seedless.join("m-2", join(10, &[]));
    assert_eq!(signers(&mut seedless, "m-2"), ["m-1", "m-2"]);
}

#[test]
fn a_child_is_told_if_no_seed_or_reader_has_a_part_in_the_content() {
    let is_left_to_mirrors = |holders: &[&str], later: &[&str]| {
        let mut cluster = Cluster::of(&["s-1"], &["m-1", "m-2"]);
        for holder in holders {
            cluster.list(holder, &[task()]);
        }
        cluster.join("m-2", join(10, &[]));
        for holder in later {
            cluster.list(holder, &[task()]);
        }
        cluster.flush();
        cluster.received("m-2").iter().any(|message| {
            matches!(
                message,
                SchedulerMessage::Parents {
                    mirrors_only: true,
                    ..
                }
            )
        })
    };
    assert!(is_left_to_mirrors(&["m-1"], &[]));
    assert!(!is_left_to_mirrors(&["m-1", "s-1"], &[]));
    assert!(!is_left_to_mirrors(&[], &["m-1"]));
}

#[test]
fn a_lost_parent_is_withdrawn() {
    let mut cluster = with_pieces();
    cluster.received.clear();
    cluster.disconnect("m-2");
    let parents = cluster.parents("m-1").expect("sent");
    assert!(!parents.contains(&"m-2".to_owned()), "{parents:?}");
    cluster.fail("m-1", "s-1", FailureKind::Unreachable);
    let parents = cluster.parents("m-1").expect("sent");
    assert_eq!(parents, ["m-3"]);
    cluster.advance(3000);
    let again = cluster.parents("m-1").unwrap_or_default();
    assert!(!again.contains(&"s-1".to_owned()), "{again:?}");
}

#[test]
fn one_node_cannot_ban_another_and_two_can() {
    let mut cluster = with_pieces();
    for _ in 0..5 {
        cluster.fail("m-1", "m-2", FailureKind::WrongBytes);
    }
    assert!(!cluster.counted.contains(&SchedulerMetricEvent::Banned));
    cluster.received.clear();
    cluster.fail("m-3", "m-2", FailureKind::WrongLength);
    assert!(cluster.counted.contains(&SchedulerMetricEvent::Banned));
    cluster.join("m-4", join(10, &[]));
    cluster.advance(2000);
    for mirror in ["m-1", "m-3", "m-4"] {
        let parents = cluster.parents(mirror).unwrap_or_default();
        assert!(
            !parents.contains(&"m-2".to_owned()),
            "{mirror}: {parents:?}"
        );
    }
    // The ban survives a reconnect and expires after an hour.
    cluster.connect_as("m-2", Role::Mirror);
    cluster.list("m-2", &[task()]);
    cluster.leave("m-4", Outcome::Failed);
    cluster.join("m-4", join(10, &[]));
    assert!(
        !cluster
            .parents("m-4")
            .expect("sent")
            .contains(&"m-2".to_owned())
    );
    cluster.leave("m-4", Outcome::Failed);
    cluster.now += Duration::from_secs(3601);
    cluster.apply(SchedulerEvent::Tick);
    cluster.join("m-4", join(10, &[]));
    assert!(
        cluster
            .parents("m-4")
            .expect("sent")
            .contains(&"m-2".to_owned())
    );
}

#[test]
fn reports_about_unassigned_parents_are_ignored() {
    let mut cluster = with_pieces();
    cluster.fail("m-1", "m-4", FailureKind::WrongBytes);
    cluster.fail("m-3", "m-4", FailureKind::WrongBytes);
    cluster.fail("m-4", "m-1", FailureKind::WrongBytes);
    assert!(!cluster.counted.contains(&SchedulerMetricEvent::Banned));
}

#[test]
fn bans_come_at_most_three_a_minute() {
    let mut cluster = Cluster::of(&[], &["m-1", "m-2", "m-3", "m-4", "m-5", "m-6"]);
    for n in 3..=6 {
        cluster.list(&format!("m-{n}"), &[task()]);
    }
    cluster.join("m-1", join(10, &[]));
    cluster.join("m-2", join(10, &[]));
    for n in 3..=6 {
        for accuser in ["m-1", "m-2"] {
            cluster.fail(accuser, &format!("m-{n}"), FailureKind::WrongBytes);
        }
    }
    let bans = cluster
        .counted
        .iter()
        .filter(|one| **one == SchedulerMetricEvent::Banned)
        .count();
    assert_eq!(bans, 3);
}

#[test]
fn a_slow_parent_is_better_than_none() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1"]);
    cluster.list("s-1", &[task()]);
    cluster.join("m-1", join(10, &[]));
    cluster.fail("m-1", "s-1", FailureKind::Slow);
    cluster.advance(1000);
    assert_eq!(cluster.parents("m-1").expect("sent"), ["s-1"]);
    assert_eq!(cluster.leases(), []);
}

#[test]
fn a_conflicting_size_is_refused_until_it_has_a_majority() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1", "m-2", "m-3"]);
    cluster.join("m-1", join(10, &[]));
    let none = SchedulerMessage::NoSource {
        task: task(),
        reason: ReturnReason::Refused,
    };
    cluster.join("m-2", join(11, &[]));
    assert_eq!(cluster.received("m-2").last(), Some(&none));
    cluster.received.clear();
    cluster.join("m-3", join(11, &[]));
    assert!(cluster.received("m-1").contains(&none));
    let lease = cluster.lease("s-1").expect("leased again");
    assert_eq!((lease.size, lease.ranges), (11 * PIECE, vec![0..11]));
}

#[test]
fn a_seed_is_a_parent_however_many_mirrors_hold_the_content() {
    let holders: Vec<_> = (0..200).map(|number| format!("m-{number}")).collect();
    let names: Vec<_> = holders
        .iter()
        .map(String::as_str)
        .chain(["child"])
        .collect();
    let mut cluster = Cluster::of(&["s-1"], &names);
    for holder in holders.iter().map(String::as_str).chain(["s-1"]) {
        cluster.list(holder, &[task()]);
    }
    cluster.join("child", join(10, &[]));
    assert!(
        cluster
            .parents("child")
            .expect("sent")
            .contains(&"s-1".to_owned())
    );
}
