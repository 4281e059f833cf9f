//! Leases: which node reads upstream, and when.

use darner_proto::position::DownloadPosition;

use super::*;

fn refused() -> SchedulerMessage {
    SchedulerMessage::NoSource {
        task: task(),
        reason: ReturnReason::Refused,
    }
}

impl Cluster {
    /// Upstream refuses the current lease holder.
    fn refuse(&mut self) -> String {
        let (reader, lease) = self.leases().remove(0);
        self.return_lease(&reader, lease.lease, ReturnReason::Refused);
        reader
    }
}

#[test]
fn a_cold_task_is_leased_to_exactly_one_seed() {
    let mut cluster = Cluster::of(&["s-1", "s-2", "s-3"], &["m-1", "m-2", "m-3"]);
    for mirror in ["m-1", "m-2", "m-3"] {
        cluster.join(mirror, join(10, &[]));
    }
    cluster.advance(1000);
    let leases = cluster.leases();
    assert_eq!(leases.len(), 1, "{leases:?}");
    let (reader, lease) = &leases[0];
    assert!(reader.starts_with("s-"));
    let seeds = [id("s-1"), id("s-2"), id("s-3")];
    let first = darner_proto::rendezvous::order(&task(), &seeds, |seed| seed)[0];
    assert_eq!(reader, first.as_str());
    assert_eq!(
        lease,
        &Lease {
            task: task(),
            size: 10 * PIECE,
            lease: FIRST_LEASE,
            ranges: vec![0..10],
            expires_ms: 4000,
            trial_bytes: None,
            repositories: vec![repository_named("library/debian")],
        }
    );
}

#[test]
fn a_second_seed_copies_popular_content_once_a_mirror_has_it_or_lacks_room_for_it() {
    let (task, outcome) = (task(), Outcome::Complete);
    let window = Some(DownloadPosition {
        is_window: true,
        ..DownloadPosition::of_file(&held(10, &[]))
    });
    for cause in [
        NodeMessage::Leave { task, outcome },
        NodeMessage::Join(Join {
            window,
            ..join(10, &[])
        }),
    ] {
        let names: Vec<_> = (0..130).map(|number| format!("m-{number}")).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        let mut cluster = Cluster::of(&["s-1", "s-2", "s-3"], &names);
        for name in &names {
            cluster.join(name, join(10, &[]));
        }
        let [(reader, lease)] = cluster.leases().try_into().unwrap();
        cluster.join(&reader, claim(10, &[], lease.lease, 0..10));
        cluster.send(&reader, gained(&[0..10]));
        cluster.leave(&reader, Outcome::Complete);
        cluster.leave("m-0", Outcome::Abandoned);
        assert_eq!(cluster.leases(), []);

        cluster.send("m-1", cause.clone());
        let [(second, invitation)] = cluster.leases().try_into().unwrap();
        assert!(second.starts_with("s-") && second != reader);
        assert_eq!(invitation.ranges, []);
        cluster.send("m-2", cause);
        assert_eq!(cluster.leases(), []);
    }
}

#[test]
fn when_a_seed_dies_another_reads_only_what_it_alone_held() {
    let mut cluster = Cluster::of(&["s-1", "s-2"], &["m-1"]);
    cluster.join("m-1", join(10, &[]));
    let (first, lease) = cluster.leases().remove(0);
    cluster.join(&first, claim(10, &[], lease.lease, 0..10));
    cluster.send(&first, gained(&[0..6]));
    cluster.send("m-1", gained(&[0..4]));
    cluster.disconnect(&first);
    cluster.advance(600);
    assert_eq!(cluster.leases(), []);
    cluster.advance(200);
    let (second, again) = cluster.leases().remove(0);
    assert_ne!(second, first);
    assert_eq!(again.ranges, [4..10]);
    assert!(again.lease > lease.lease);
}

#[test]
fn a_reader_whose_session_broke_goes_on_when_it_is_back_in_time() {
    let mut cluster = Cluster::of(&["s-1", "s-2"], &["m-1"]);
    cluster.join("m-1", join(10, &[]));
    let (reader, lease) = cluster.leases().remove(0);
    cluster.join(&reader, claim(10, &[], lease.lease, 0..10));
    cluster.disconnect(&reader);
    cluster.advance(200);
    cluster.connect_as(&reader, Role::Seed);
    cluster.list(&reader, &[]);
    cluster.join(&reader, claim(10, &[0..3], lease.lease, 0..10));
    cluster.advance(2000);
    assert_eq!(cluster.leases(), [(reader, lease)]);
}

#[test]
fn without_seeds_the_first_mirror_to_join_reads() {
    let mut cluster = Cluster::of(&[], &["m-1", "m-2", "m-3"]);
    cluster.join("m-2", join(10, &[]));
    cluster.join("m-1", join(10, &[]));
    cluster.join("m-3", join(10, &[]));
    cluster.advance(1000);
    let leases = cluster.leases();
    assert_eq!(leases.len(), 1, "{leases:?}");
    assert_eq!(
        (leases[0].0.as_str(), &leases[0].1.ranges),
        ("m-2", &vec![0..10])
    );
}

#[test]
fn held_content_is_not_read_upstream() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1", "m-2", "m-3"]);
    cluster.list("m-1", &[task()]);
    cluster.join("m-2", join(10, &[]));
    cluster.advance(2000);
    assert_eq!(cluster.leases(), []);
    // The holder evicts the content, so the missing pieces are leased.
    cluster.send("m-2", gained(&[0..2]));
    cluster.send("m-1", NodeMessage::Withdraw(vec![task()]));
    assert_eq!(cluster.lease("s-1").expect("leased").ranges, [2..10]);
}

/// As when the only seed is upgraded during a pull.
#[test]
fn leases_are_revoked_when_a_holder_reconnects() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1"]);
    cluster.list("s-1", &[task()]);
    cluster.join("m-1", join(10, &[0..2]));
    cluster.disconnect("s-1");
    cluster.advance(1000);
    let (reader, lease) = cluster.leases().remove(0);
    assert_eq!((reader.as_str(), &lease.ranges[..]), ("m-1", &[2..10][..]));
    cluster.connect_as("s-1", Role::Seed);
    cluster.list("s-1", &[task()]);
    let received = cluster.received("m-1");
    let revoked = SchedulerMessage::LeaseRevoked {
        task: task(),
        lease: lease.lease,
    };
    assert!(received.contains(&revoked), "{received:?}");
    cluster.advance(1000);
    assert_eq!(cluster.leases(), []);
}

#[test]
fn content_spread_over_participants_is_not_read_upstream() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1", "m-2"]);
    cluster.swarm.settled = Duration::from_secs(1);
    cluster.join("m-1", join(10, &[0..6]));
    cluster.join("m-2", join(10, &[5..10]));
    cluster.advance(3000);
    assert_eq!(cluster.leases(), []);
}

#[test]
fn a_lease_expires_only_without_progress() {
    let mut cluster = Cluster::of(&["s-1", "s-2"], &["m-1"]);
    cluster.join("m-1", join(10, &[]));
    let (first, lease) = cluster.leases().remove(0);
    cluster.join(&first, claim(10, &[], lease.lease, 0..10));
    for _ in 0..5 {
        cluster.advance(2000);
        cluster.send(&first, read(1, None));
    }
    assert_eq!(cluster.leases(), []);
    cluster.advance(4100);
    let received = cluster.received(&first);
    let revoked = SchedulerMessage::LeaseRevoked {
        task: task(),
        lease: lease.lease,
    };
    assert!(received.contains(&revoked), "{received:?}");
    assert!(
        cluster
            .counted
            .contains(&SchedulerMetricEvent::LeaseExpired)
    );
    let (second, again) = cluster.leases().remove(0);
    assert!(second != first && again.lease > lease.lease);
    // The old holder's return of the expired lease is ignored.
    cluster.return_lease(&first, lease.lease, ReturnReason::Refused);
    cluster.advance(500);
    assert_eq!(
        cluster
            .received("m-1")
            .iter()
            .filter(|one| matches!(one, SchedulerMessage::NoSource { .. }))
            .count(),
        0
    );
}

#[test]
fn a_returned_lease_goes_to_the_other_seed_then_to_a_mirror_then_there_is_no_source() {
    let mut cluster = Cluster::of(&["s-1", "s-2"], &["m-1"]);
    cluster.join("m-1", join(10, &[]));
    let (first, lease) = cluster.leases().remove(0);
    cluster.return_lease(&first, lease.lease, ReturnReason::Unavailable);
    assert_eq!(cluster.leases(), []);
    cluster.advance(600);
    let (second, lease) = cluster.leases().remove(0);
    assert!(second != first && second.starts_with("s-"));
    cluster.return_lease(&second, lease.lease, ReturnReason::Reader);
    let (third, lease) = cluster.leases().remove(0);
    assert_eq!(third, "m-1");
    cluster.return_lease("m-1", lease.lease, ReturnReason::Unavailable);
    cluster.advance(4000);
    let (fourth, lease) = cluster.leases().remove(0);
    assert_eq!(fourth, first);
    cluster.return_lease(&fourth, lease.lease, ReturnReason::Unavailable);
    cluster.advance(4100);
    let none = SchedulerMessage::NoSource {
        task: task(),
        reason: ReturnReason::Unavailable,
    };
    let received = cluster.received("m-1");
    assert_eq!(
        received.iter().filter(|one| **one == none).count(),
        1,
        "{received:?}"
    );
    cluster.leave("m-1", Outcome::Failed);
    cluster.advance(1000);
    assert_eq!(cluster.swarm.totals().tasks, 0);
    cluster.join("m-1", join(10, &[]));
    assert_eq!(cluster.leases().len(), 1);
}

#[test]
fn refusals_of_two_seeds_and_a_mirror_exhaust_the_task() {
    let mut cluster = Cluster::of(&["s-1", "s-2", "s-3"], &["m-1", "m-2", "m-3"]);
    cluster.join("m-1", join(10, &[]));
    cluster.join("m-2", join(10, &[]));
    let first = cluster.refuse();
    let second = cluster.refuse();
    assert!(first != second && second.starts_with("s-"), "{second}");
    assert_eq!(cluster.refuse(), "m-1");
    cluster.join("m-3", join(10, &[]));
    for mirror in ["m-1", "m-2", "m-3"] {
        assert!(cluster.received(mirror).contains(&refused()), "{mirror}");
    }
    assert_eq!(cluster.leases(), []);
}

#[test]
fn another_reader_is_tried_after_one_refusal() {
    for (seeds, next) in [(&["s-1", "s-2"][..], "s-"), (&["s-1"], "m-1")] {
        let mut cluster = Cluster::of(seeds, &["m-1"]);
        cluster.join("m-1", join(10, &[]));
        cluster.refuse();
        let (reader, lease) = cluster.leases().remove(0);
        assert!(reader.starts_with(next), "{reader}");
        cluster.join(&reader, claim(10, &[], lease.lease, 0..10));
        cluster.send(&reader, gained(&[0..10]));
        cluster.advance(2000);
        assert!(!cluster.received("m-1").contains(&refused()));
        assert_eq!(cluster.leases(), []);
    }
}

#[test]
fn no_source_is_repeated_to_remaining_participants() {
    let mut cluster = Cluster::of(&["s-1", "s-2"], &["m-1", "m-2"]);
    cluster.join("m-1", join(10, &[]));
    cluster.join("m-2", join(10, &[]));
    for _ in 0..3 {
        cluster.refuse();
    }
    for mirror in ["m-1", "m-2"] {
        assert!(cluster.received(mirror).contains(&refused()), "{mirror}");
    }
    cluster.leave("m-1", Outcome::Failed);
    cluster.advance(3500);
    let count_refusals =
        |received: Vec<SchedulerMessage>| received.iter().filter(|one| **one == refused()).count();
    assert_eq!(count_refusals(cluster.received("m-1")), 0);
    assert_eq!(count_refusals(cluster.received("m-2")), 3);
}

#[test]
fn another_source_is_tried_after_a_refusal() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1", "m-2"]);
    cluster.join("m-1", join(10, &[]));
    assert_eq!([cluster.refuse(), cluster.refuse()], ["s-1", "m-1"]);
    let mut other = join(10, &[]);
    other.repositories = vec![repository_named("mirror/debian")];
    cluster.join("m-2", other);
    let lease = cluster.lease("s-1").expect("leased again");
    assert_eq!(
        lease.repositories,
        [
            repository_named("library/debian"),
            repository_named("mirror/debian")
        ]
    );
}

#[test]
fn one_seed_reads_all_of_a_large_content() {
    for ranged in [true, false] {
        let mut cluster = Cluster::of(&["s-1", "s-2", "s-3"], &["m-1"]);
        cluster.join("m-1", join(512, &[]));
        let (first, lease) = cluster.leases().remove(0);
        assert_eq!(lease.ranges, [0..512]);
        cluster.join(&first, claim(512, &[], lease.lease, 0..512));
        cluster.send(&first, read(1, Some(ranged)));
        assert_eq!(cluster.leases(), []);
    }
}

#[test]
fn after_a_restart_a_running_reader_keeps_its_pieces_under_a_higher_number() {
    let mut cluster = Cluster::new(2000);
    for (name, role) in [
        ("s-1", Role::Seed),
        ("s-2", Role::Seed),
        ("m-1", Role::Mirror),
    ] {
        cluster.connect_as(name, role);
        cluster.list(name, &[]);
    }
    cluster.join("m-1", join(10, &[0..2]));
    cluster.join("s-2", claim(10, &[0..4], 5, 0..10));
    cluster.advance(3000);
    let leases = cluster.leases();
    assert_eq!(leases.len(), 1, "{leases:?}");
    assert_eq!(
        (leases[0].0.as_str(), &leases[0].1.ranges),
        ("s-2", &vec![0..10])
    );
    assert!(leases[0].1.lease >= FIRST_LEASE);
}

#[test]
fn a_claim_to_what_another_reads_is_revoked() {
    let mut cluster = Cluster::of(&["s-1", "s-2"], &["m-1"]);
    cluster.join("m-1", join(10, &[]));
    let (reader, _) = cluster.leases().remove(0);
    let other = if reader == "s-1" { "s-2" } else { "s-1" };
    cluster.join(other, claim(10, &[], 5, 0..10));
    let revoked = SchedulerMessage::LeaseRevoked {
        task: task(),
        lease: 5,
    };
    let received = cluster.received(other);
    assert!(received.contains(&revoked), "{received:?}");
    assert_eq!(cluster.swarm.totals().leases, 1);
}

#[test]
fn a_settling_scheduler_queries_all_nodes_and_grants_no_lease() {
    let mut cluster = Cluster::new(2000);
    cluster.connect_as("s-1", Role::Seed);
    cluster.connect_as("m-1", Role::Mirror);
    cluster.list("s-1", &[]);
    cluster.list("m-1", &[]);
    cluster.join("m-1", join(10, &[]));
    assert!(
        cluster
            .received("s-1")
            .contains(&SchedulerMessage::Ask(task()))
    );
    cluster.connect_as("m-2", Role::Mirror);
    assert!(
        cluster
            .received("m-2")
            .contains(&SchedulerMessage::Ask(task()))
    );
    cluster.list("m-2", &[]);
    cluster.advance(1900);
    assert_eq!(cluster.leases(), []);
    cluster.advance(100);
    assert_eq!(cluster.leases().len(), 1);
}

#[test]
fn a_holder_found_while_settling_prevents_an_upstream_read() {
    let mut cluster = Cluster::new(2000);
    cluster.connect_as("s-1", Role::Seed);
    cluster.list("s-1", &[]);
    cluster.connect_as("m-1", Role::Mirror);
    cluster.list("m-1", &[]);
    cluster.join("m-1", join(10, &[]));
    cluster.advance(1000);
    cluster.received("m-1");
    cluster.connect_as("m-2", Role::Mirror);
    cluster.list("m-2", &[task()]);
    assert_eq!(cluster.parents("m-1").expect("sent"), ["m-2"]);
    cluster.advance(5000);
    assert_eq!(cluster.leases(), []);
}

#[test]
fn a_node_that_is_still_listing_is_waited_for_a_second_and_not_longer() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1"]);
    cluster.connect_as("m-2", Role::Mirror);
    cluster.join("m-1", join(10, &[]));
    assert!(
        cluster
            .received("m-2")
            .contains(&SchedulerMessage::Ask(task()))
    );
    cluster.advance(900);
    assert_eq!(cluster.leases(), []);
    cluster.advance(200);
    assert_eq!(cluster.leases().len(), 1);
}

#[test]
fn the_lease_is_granted_once_all_inventories_are_complete() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1"]);
    cluster.connect_as("m-2", Role::Mirror);
    cluster.join("m-1", join(10, &[]));
    cluster.list("m-2", &[]);
    assert_eq!(cluster.leases().len(), 1);
}

#[test]
fn an_unreachable_seed_loses_its_lease() {
    let mut cluster = Cluster::of(&["s-1", "s-2"], &["m-1", "m-2"]);
    cluster.join("m-1", join(10, &[]));
    cluster.join("m-2", join(10, &[]));
    let (first, lease) = cluster.leases().remove(0);
    cluster.join(&first, claim(10, &[], lease.lease, 0..10));
    cluster.send(&first, gained(&[0..5]));
    cluster.fail("m-1", &first, FailureKind::Unreachable);
    assert_eq!(cluster.leases(), []);
    cluster.fail("m-2", &first, FailureKind::Unreachable);
    let (second, again) = cluster.leases().remove(0);
    assert_ne!(second, first);
    assert_eq!(again.ranges, [0..10]);
}

#[test]
fn an_unused_task_is_removed() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1"]);
    cluster.join("m-1", join(10, &[]));
    cluster.leave("m-1", Outcome::Abandoned);
    assert_eq!(cluster.swarm.totals().tasks, 1);
    cluster.join("s-1", claim(10, &[], FIRST_LEASE, 0..10));
    cluster.leave("s-1", Outcome::Complete);
    assert_eq!(cluster.swarm.totals().tasks, 0);
    cluster.join("m-1", join(10, &[]));
    assert_eq!(cluster.parents("m-1").expect("sent"), ["s-1"]);
}

#[test]
fn a_node_that_joins_what_it_announced_does_not_hold_it() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1"]);
    cluster.list("m-1", &[task()]);
    cluster.join("m-1", join(10, &[]));
    assert_eq!(cluster.lease("s-1").expect("leased").ranges, [0..10]);
}

#[test]
fn a_seed_reported_unreachable_gets_no_lease_after_reconnecting() {
    let mut cluster = Cluster::of(&["s-1", "s-2"], &["m-1"]);
    cluster.join("m-1", join(10, &[]));
    let (first, lease) = cluster.leases().remove(0);
    cluster.join(&first, claim(10, &[], lease.lease, 0..10));
    cluster.disconnect(&first);
    cluster.fail("m-1", &first, FailureKind::Unreachable);
    cluster.connect_as(&first, Role::Seed);
    cluster.list(&first, &[task()]);
    cluster.advance(1000);
    let (second, _) = cluster.leases().remove(0);
    assert_ne!(second, first);
}

#[test]
fn a_seed_gets_no_lease_for_content_above_its_limit() {
    use darner_proto::geometry::{COMMON_MAX_SIZE, MAX_SIZE};
    for (max_size, size, reader) in [
        (COMMON_MAX_SIZE, COMMON_MAX_SIZE, "s-1"),
        (COMMON_MAX_SIZE, COMMON_MAX_SIZE + 1, "m-1"),
        (MAX_SIZE, MAX_SIZE, "s-1"),
    ] {
        let mut cluster = Cluster::of(&[], &["m-1"]);
        cluster.nodes.insert("s-1".to_owned(), SessionId(99));
        let host = host("s-1", Role::Seed);
        cluster.send("s-1", NodeMessage::Hello { host, max_size });
        cluster.list("s-1", &[]);
        let pieces = Geometry::of(size).pieces();
        let held = PieceSet::empty(pieces);
        cluster.join(
            "m-1",
            Join {
                size,
                held,
                ..join(1, &[])
            },
        );
        let leases = cluster.leases().into_iter();
        let leases: Vec<_> = leases.map(|(node, lease)| (node, lease.ranges)).collect();
        assert_eq!(leases, [(reader.to_owned(), vec![0..pieces])]);
    }
}

#[test]
fn a_lease_that_may_reach_the_nodes_next_download_is_revoked() {
    for outcome in [Outcome::Failed, Outcome::Abandoned] {
        let mut cluster = Cluster::of(&[], &["m-1", "m-2"]);
        cluster.join("m-1", join(10, &[]));
        cluster.join("m-2", join(10, &[]));
        let (task, lease) = (task(), cluster.lease("m-1").expect("leased").lease);
        cluster.leave("m-1", outcome);
        cluster.join("m-1", join(10, &[]));
        let revoked = SchedulerMessage::LeaseRevoked { task, lease };
        assert!(cluster.received("m-1").contains(&revoked), "{outcome:?}");
    }
}
