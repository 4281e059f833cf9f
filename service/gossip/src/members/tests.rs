//! Simulations of clusters with up to thousands of members.

mod network;

use super::*;
use network::{MemberExit, Network, member};

/// The share of members that leave or fail, and are replaced, in a minute.
const CHURN_PER_MINUTE: f64 = 0.1;

fn converged(network: &Network) -> bool {
    let live = network.live();
    live.iter().all(|name| network.sees(*name) == live)
}

#[test]
fn members_that_come_one_after_another_know_each_other_within_seconds() {
    let mut network = Network::new(1);
    for name in 0..60 {
        network.join(name);
        network.run(Duration::from_millis(20));
    }
    let took = network.until(Duration::from_secs(10), converged);
    assert!(took < Duration::from_secs(8), "{took:?}");
    let keepers = network.keepers(0);
    assert_eq!(keepers.len(), KEEPERS);
    assert!((1..60).all(|name| network.keepers(name) == keepers));
}

#[test]
fn a_joining_member_is_known_to_all_within_three_seconds() {
    for members in [2, 6, 30, 90] {
        let mut network = Network::settled(2, members);
        network.run(Duration::from_secs(3));
        network.join(members);
        let took = network.until(Duration::from_secs(5), converged);
        assert!(took <= Duration::from_secs(3), "{members}: {took:?}");
    }
}

#[test]
fn all_members_learn_the_new_address_of_a_member() {
    let mut network = Network::settled(1, 8);
    network.apply(1, GossipEvent::Moved("10.7.7.7:7421".to_owned()));
    let moved = network.record(1);
    assert_eq!(moved.host().unwrap().address, "10.7.7.7:7421");
    network.run(Duration::from_secs(5));
    assert!((0..8).all(|name| network.knows(name, &moved)) && converged(&network));
}

/// How many random seeds to try: large clusters take long.
fn seeds(members: u32) -> u64 {
    if members < 50 { 5 } else { 2 }
}

#[test]
fn members_that_leave_or_are_killed_are_detected_within_five_seconds() {
    for members in [3, 6, 30, 100] {
        for exit in [MemberExit::Leaves, MemberExit::Killed] {
            for seed in 0..seeds(members) {
                let mut network = Network::settled(seed, members);
                network.run(Duration::from_secs(3));
                network.end(1, exit);
                let took = network.until(Duration::from_secs(8), converged);
                let limit = Duration::from_secs(5);
                assert!(
                    took <= limit,
                    "{exit:?} of {members}, seed {seed}: {took:?}"
                );
            }
        }
    }
}

#[test]
fn members_that_fall_silent_are_detected_within_five_seconds() {
    for members in [3, 6, 30, 100] {
        for seed in 0..seeds(members) {
            let mut network = Network::settled(seed, members);
            network.run(Duration::from_secs(3));
            network.end(1, MemberExit::Silent);
            let took = network.until(Duration::from_secs(12), converged);
            assert!(
                took <= Duration::from_secs(5),
                "{members}, seed {seed}: {took:?}"
            );
        }
    }
}

#[test]
fn lost_packets_do_not_make_members_go_down() {
    let mut network = Network::settled(7, 60);
    network.lose(0.05);
    for _ in 0..120 {
        network.run(Duration::from_millis(500));
        assert!(converged(&network));
    }
}

#[test]
fn overloaded_members_do_not_go_down() {
    for (members, seed) in [(6, 1), (6, 2), (30, 3)] {
        let mut network = Network::settled(seed, members);
        for round in 0..10 {
            // Two members at once, and another that may suspect them.
            for name in [round, round + 1, round + 3] {
                network.stall(name % members, Duration::from_secs(4));
            }
            for _ in 0..60 {
                network.run(Duration::from_millis(100));
                assert!(converged(&network), "{members} members, round {round}");
            }
        }
    }
}

#[test]
fn late_responses_cause_less_than_five_times_the_idle_traffic() {
    for seed in 0..3 {
        let mut network = Network::settled(seed, 30);
        let [idle, busy] = [0, 600].map(|delay| {
            network.delay(Duration::from_millis(delay));
            network.reset_traffic();
            network.run(Duration::from_secs(30));
            network.bytes_per_second()
        });
        assert!(
            busy < 5.0 * idle,
            "seed {seed}: {busy} against {idle} bytes/s"
        );
        assert!(converged(&network), "seed {seed}");
    }
}

#[test]
fn a_third_of_the_members_failing_at_once_is_detected_within_forty_seconds() {
    for exit in [MemberExit::Killed, MemberExit::Silent] {
        for seed in 0..seeds(30) {
            let mut network = Network::settled(seed, 30);
            for _ in 0..10 {
                let name = network.random_member();
                network.end(name, exit);
            }
            // Mostly within seconds. But updates that are sent to dead members are lost.
            network.until(Duration::from_secs(40), converged);
            assert!(converged(&network), "{exit:?}, seed {seed}");
        }
    }
}

#[test]
fn a_hung_member_is_detected_within_twenty_seconds() {
    for members in [3, 6, 30] {
        for seed in 0..seeds(members) {
            let mut network = Network::settled(seed, members);
            network.stall(0, Duration::from_secs(60));
            network.run(Duration::from_secs(20));
            let is_listed = (1..members).any(|name| network.sees(name).contains(&0));
            assert!(!is_listed, "{members} members, seed {seed}");
        }
    }
}

#[test]
fn failures_in_a_large_cluster_are_detected_within_twenty_seconds() {
    for (exit, seed) in [
        (MemberExit::Leaves, 1),
        (MemberExit::Killed, 2),
        (MemberExit::Silent, 3),
    ] {
        let mut network = Network::settled(seed, 300);
        network.run(Duration::from_secs(5));
        network.end(1, exit);
        let took = network.until(Duration::from_secs(30), converged);
        assert!(took <= Duration::from_secs(20), "{exit:?}: {took:?}");
    }
}

#[test]
fn a_member_that_was_cut_off_rejoins_without_affecting_others() {
    let mut network = Network::settled(3, 40);
    network.cut_off(5, true);
    network.run(Duration::from_secs(30));
    assert!(!network.sees(0).contains(&5));
    network.cut_off(5, false);
    let took = network.until(Duration::from_secs(40), converged);
    assert!(took <= Duration::from_secs(30), "{took:?}");
    // No other member started a new generation.
    assert!(
        (0..40)
            .filter(|name| *name != 5)
            .all(|name| network.generations_of(name) == 1)
    );
}

#[test]
fn a_restarted_member_replaces_its_earlier_generation() {
    let mut network = Network::settled(4, 20);
    network.end(2, MemberExit::Killed);
    network.run(Duration::from_millis(300));
    network.join(2);
    let took = network.until(Duration::from_secs(5), converged);
    assert!(took < Duration::from_secs(5), "{took:?}");
    network.run(Duration::from_secs(10));
    assert!(converged(&network));
}

/// Clock errors in milliseconds: a machine that boots in 1970, one that was suspended or uses the
/// wrong time zone, and two that are ahead.
const CLOCK_ERRORS: [i64; 4] = [
    -(network::EPOCH as i64),
    -2 * 3_600_000,
    2 * 3_600_000,
    400 * 24 * 3_600_000,
];

/// Lets members without others request member lists, as processes do, until all views agree.
/// Returns how long that took.
fn time_to_rejoin(network: &mut Network, names: std::ops::Range<u32>) -> Duration {
    let mut took = Duration::ZERO;
    while took < Duration::from_secs(300) && !converged(network) {
        for name in names.clone() {
            if network.sees(name).len() == 1 {
                network.ask(name);
            }
        }
        took += network.until(Duration::from_secs(5), converged);
    }
    took
}

#[test]
fn a_member_started_with_a_wrong_clock_rejoins_within_a_minute_of_the_fix() {
    for wrong in CLOCK_ERRORS {
        let mut network = Network::settled(11, 20);
        network.set_clock(50, wrong);
        network.join(50);
        network.run(Duration::from_secs(90));
        assert!(!converged(&network), "{wrong}");
        network.set_clock(50, 0);
        let took = time_to_rejoin(&mut network, 50..51);
        assert!(took <= Duration::from_secs(60), "{wrong}: {took:?}");
        network.run(Duration::from_secs(10));
        assert!(converged(&network), "{wrong}");
        assert!((0..20).all(|name| network.generations_of(name) == 1));
    }
}

#[test]
fn a_member_with_a_temporarily_wrong_clock_rejoins_within_a_minute_of_the_fix() {
    for wrong in CLOCK_ERRORS {
        let mut network = Network::settled(13, 20);
        network.set_clock(3, wrong);
        network.run(Duration::from_secs(90));
        network.set_clock(3, 0);
        let took = time_to_rejoin(&mut network, 3..4);
        assert!(took <= Duration::from_secs(60), "{wrong}: {took:?}");
        let others = (0..20).filter(|name| *name != 3);
        assert!(
            others
                .into_iter()
                .all(|name| network.generations_of(name) == 1)
        );
    }
}

#[test]
fn members_with_the_same_clock_error_rejoin_as_each_is_fixed() {
    for wrong in CLOCK_ERRORS {
        let mut network = Network::settled(12, 10);
        for name in 50..60 {
            network.set_clock(name, wrong);
            network.join(name);
        }
        network.run(Duration::from_secs(60));
        for name in 50..60 {
            network.set_clock(name, 0);
            network.run(Duration::from_secs(7));
        }
        let took = time_to_rejoin(&mut network, 50..60);
        assert!(took <= Duration::from_secs(60), "{wrong}: {took:?}");
    }
}

/// Replaces a tenth of the members per minute, which leave in all three ways. Returns the bytes per
/// second that a member sent.
fn churn(members: u32, minutes: f64) -> f64 {
    let mut network = Network::settled(5, members);
    // Until the connections along the ring are open, and all members are known.
    network.run(Duration::from_secs(5));
    network.reset_traffic();
    let changes = (f64::from(members) * CHURN_PER_MINUTE * minutes) as u32;
    let pause = Duration::from_secs_f64(60.0 * minutes / f64::from(changes));
    for change in 0..changes {
        let exit =
            [MemberExit::Leaves, MemberExit::Killed, MemberExit::Silent][change as usize % 3];
        let goes = network.random_member();
        network.end(goes, exit);
        network.join(members + change);
        network.run(pause);
    }
    let bytes = network.bytes_per_second();
    let (wrong, entries) = (network.differences(), network.live().len().pow(2));
    println!(
        "{members} members: each sent {bytes:.0} bytes/s; {wrong} of {entries} entries differ"
    );
    // Time to detect the last failure.
    network.run(Duration::from_secs(10));
    let wrong = network.differences();
    assert!(wrong * 100 < entries, "{wrong} of {entries} entries differ");
    bytes
}

#[test]
fn replacing_a_tenth_of_300_members_per_minute_keeps_views_correct_and_cheap() {
    let bytes = churn(300, 1.0);
    assert!(bytes < 5000.0, "{bytes} bytes/s");
}

#[test]
#[ignore = "./test extended: slow"]
fn replacing_a_tenth_of_2000_members_per_minute_keeps_views_correct_and_cheap() {
    let bytes = churn(2000, 0.2);
    assert!(bytes < 5000.0, "{bytes} bytes/s");
}

mod hostile {
    use super::*;
    use darner_proto::wire;
    use proptest::prelude::*;
    use prost::Message as _;

    fn packet(from: u32, to: u32, kind: wire::GossipKind, updates: &[wire::GossipUpdate]) -> Bytes {
        let head = wire::GossipHead {
            from: Some((&member(from, 1)).into()),
            incarnation: 0,
            to: Some((&member(to, 1)).into()),
            kind: kind.into(),
            ..wire::GossipHead::default()
        };
        let mut packet = head.encode_length_delimited_to_vec();
        packet.extend(u16::try_from(updates.len()).expect("few").to_be_bytes());
        for update in updates {
            packet.extend(update.encode_length_delimited_to_vec());
        }
        packet.into()
    }

    fn update(member: &Member, state: wire::GossipState) -> wire::GossipUpdate {
        wire::GossipUpdate {
            member: Some(member.into()),
            incarnation: 0,
            state: state.into(),
        }
    }

    #[test]
    fn packets_with_a_false_sender_are_refused() {
        let mut members = SwimMembers::new(Duration::ZERO, member(0, 1), network::EPOCH, 1);
        let hello = packet(1, 0, wire::GossipKind::Gossip, &[]);
        let liar = Some(member(2, 1).id);
        members.apply(
            Duration::ZERO,
            GossipEvent::Packet {
                from: liar,
                packet: hello.clone(),
            },
        );
        assert_eq!((members.count(), members.refused()), (1, 1));
        let itself = Some(member(1, 1).id);
        members.apply(
            Duration::ZERO,
            GossipEvent::Packet {
                from: itself,
                packet: hello,
            },
        );
        assert_eq!((members.count(), members.refused()), (2, 1));
    }

    #[test]
    fn a_member_that_reports_all_others_as_down_is_refuted() {
        let mut network = Network::settled(8, 30);
        for _ in 0..1 {
            let dead: Vec<_> = (0..29)
                .map(|name| update(&network.record(name), wire::GossipState::Down))
                .collect();
            for to in 0..29 {
                network.inject(29, to, packet(29, to, wire::GossipKind::Gossip, &dead));
            }
            for _ in 0..20 {
                network.run(Duration::from_millis(500));
                assert!(converged(&network));
            }
        }
        assert!((0..30).all(|name| network.generations_of(name) == 1));
    }

    #[test]
    fn a_member_supersedes_a_false_generation_of_itself() {
        let mut network = Network::settled(9, 12);
        let mut false_generation = network.record(3);
        false_generation.generation += 1000;
        false_generation.details.as_mut().expect("has one").address = "10.9.9.9:1".to_owned();
        let reported = [update(&false_generation, wire::GossipState::Alive)];
        for to in 0..11 {
            network.inject(11, to, packet(11, to, wire::GossipKind::Gossip, &reported));
        }
        let right = |network: &Network| {
            let here = network.record(3);
            converged(network) && (0..12).all(|name| network.knows(name, &here))
        };
        let took = network.until(Duration::from_secs(10), right);
        assert!(took < Duration::from_secs(10));
    }

    #[test]
    fn generations_in_the_future_and_too_many_members_are_refused() {
        let mut members = SwimMembers::new(Duration::ZERO, member(0, 1), network::EPOCH, 1);
        let mut future = member(1, 1);
        future.generation = network::EPOCH + 2 * 3_600_000;
        let reported = [update(&future, wire::GossipState::Alive)];
        let lie = packet(2, 0, wire::GossipKind::Gossip, &reported);
        members.apply(
            Duration::ZERO,
            GossipEvent::Packet {
                from: None,
                packet: lie,
            },
        );
        assert_eq!(members.count(), 2, "the liar itself");
        let mut named = 100;
        while named < 12_000 {
            let reported: Vec<_> = (named..named + 80)
                .map(|name| update(&member(name, 1), wire::GossipState::Alive))
                .collect();
            let flood = packet(2, 0, wire::GossipKind::Gossip, &reported);
            members.apply(
                Duration::ZERO,
                GossipEvent::Packet {
                    from: None,
                    packet: flood,
                },
            );
            named += 80;
        }
        assert_eq!(members.count(), MAX_MEMBERS + 1);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_handled_safely(bytes in prop::collection::vec(any::<u8>(), 0..400), flips in prop::collection::vec((0usize..200, any::<u8>()), 0..4)) {
            let mut members = SwimMembers::new(Duration::ZERO, member(0, 1), network::EPOCH, 1);
            members.apply(Duration::ZERO, GossipEvent::Packet { from: None, packet: bytes.into() });
            let reported = [update(&member(5, 1), wire::GossipState::Alive)];
            let mut mutated = packet(1, 0, wire::GossipKind::Ping, &reported).to_vec();
            for (at, with) in flips {
                if let Some(byte) = mutated.get_mut(at) {
                    *byte = with;
                }
            }
            members.apply(Duration::ZERO, GossipEvent::Packet { from: None, packet: mutated.into() });
            prop_assert!(members.count() <= 3);
        }
    }
}
