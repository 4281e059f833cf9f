use proptest::prelude::*;

use super::*;

/// A wall clock reading far above the versions the tests count by hand.
const NOW_MS: u64 = 1_800_000_000_000;

fn at(seconds: f64) -> EventTime {
    let up = Duration::from_secs_f64(seconds);
    EventTime {
        up,
        unix_ms: NOW_MS + up.as_millis() as u64,
    }
}

pub(crate) fn host(id: &str, role: Role) -> Host {
    Host {
        id: id.parse().unwrap(),
        address: "10.0.0.1:7422".into(),
        role,
        labels: BTreeMap::new(),
        signing_key: None,
        upload_slots: 4,
    }
}

fn key(id: &str, role: Role) -> MemberKey {
    let id = id.parse().unwrap();
    MemberKey { role, id }
}

fn stored(version: u64, hosts: &[Host]) -> MembershipSnapshot {
    let record = |host: &Host| MemberRecord {
        host: Arc::new(host.clone()),
        last_seen: 1,
    };
    MembershipSnapshot {
        version,
        hosts: hosts
            .iter()
            .map(|host| (MemberKey::of(host), record(host)))
            .collect(),
    }
}

fn started(snapshot: MembershipSnapshot) -> MembershipState {
    MembershipState::new(snapshot, false, Timing::default(), at(0.0))
}

fn published(actions: &[MembershipAction]) -> Option<Arc<Configuration>> {
    actions.iter().find_map(|action| match action {
        MembershipAction::Publish(configuration) => Some(configuration.clone()),
        _ => None,
    })
}

fn ids(hosts: &[Host]) -> Vec<&str> {
    hosts.iter().map(|host| host.id.as_str()).collect()
}

#[test]
fn a_restored_node_is_new_until_it_has_had_time_to_report() {
    let hosts = ["back", "gone"].map(|id| host(id, Role::Mirror));
    for is_shared in [false, true] {
        let mut members =
            MembershipState::new(stored(1, &hosts), is_shared, Timing::default(), at(0.0));
        let mut new = Vec::new();
        members.apply(at(0.0), MembershipEvent::Register(hosts[0].clone()));
        for second in 1..=60 {
            let now = at(second.into());
            members.apply(now, MembershipEvent::KeepAlive(key("back", Role::Mirror)));
            members.apply(now, MembershipEvent::Tick);
            new.push(members.new_nodes().len());
        }
        assert_eq!([new[8], new[9], new[58], new[59]], [2, 1, 1, 0]);
    }
}

#[test]
fn a_change_is_published_once_with_the_clock_as_version() {
    let mut members = started(MembershipSnapshot::default());
    let seed = host("seed", Role::Seed);
    let config =
        published(&members.apply(at(1.0), MembershipEvent::Register(seed.clone()))).unwrap();
    assert_eq!(config.version, NOW_MS + 1000);
    assert_eq!(ids(&config.seeds), ["seed"]);

    let again = members.apply(at(2.0), MembershipEvent::Register(seed.clone()));
    assert_eq!(again, [MembershipAction::Store], "nothing is new");
    let mirror = members.apply(at(2.0), MembershipEvent::Register(host("m", Role::Mirror)));
    assert_eq!(
        mirror,
        [MembershipAction::Store],
        "mirrors are not in the lists"
    );
    let alive = members.apply(at(3.0), MembershipEvent::KeepAlive(key("seed", Role::Seed)));
    assert_eq!(alive, []);

    let moved = Host {
        address: "10.0.0.9:7422".into(),
        ..seed
    };
    let config = published(&members.apply(at(3.0), MembershipEvent::Register(moved))).unwrap();
    assert_eq!(config.seeds[0].address, "10.0.0.9:7422", "the later counts");
    assert_eq!(config.seeds.len(), 1);
}

#[test]
fn one_id_in_two_roles_is_two_members() {
    let mut members = started(MembershipSnapshot::default());
    members.apply(at(0.0), MembershipEvent::Register(host("node", Role::Seed)));
    members.apply(
        at(0.0),
        MembershipEvent::Register(host("node", Role::Scheduler)),
    );
    let gone = members.apply(
        at(0.1),
        MembershipEvent::Deregister(key("node", Role::Seed)),
    );
    let config = published(&gone).unwrap();
    assert_eq!(ids(&config.schedulers), ["node"]);
    assert!(config.seeds.is_empty());
}

#[test]
fn a_host_is_dropped_after_three_missed_keep_alives() {
    let mut members = started(MembershipSnapshot::default());
    members.apply(
        at(0.0),
        MembershipEvent::Register(host("s", Role::Scheduler)),
    );
    members.apply(at(1.0), MembershipEvent::Tick);
    members.apply(
        at(2.0),
        MembershipEvent::KeepAlive(key("s", Role::Scheduler)),
    );
    for second in [2.5, 4.0, 5.0, 6.0, 7.0, 7.9] {
        assert_eq!(
            members.apply(at(second), MembershipEvent::Tick),
            [],
            "at {second}"
        );
    }
    let config = published(&members.apply(at(8.0), MembershipEvent::Tick)).unwrap();
    assert!(config.schedulers.is_empty());
    let late = members.apply(
        at(8.1),
        MembershipEvent::KeepAlive(key("s", Role::Scheduler)),
    );
    assert_eq!(late, [MembershipAction::Unknown]);
    let late = members.apply(
        at(8.1),
        MembershipEvent::Deregister(key("s", Role::Scheduler)),
    );
    assert_eq!(late, [], "gone already");
}

/// An event for hosts connected to other managers.
fn remote_members_event(hosts: &[Host]) -> MembershipEvent {
    MembershipEvent::RemoteMembers(RemoteMembers {
        version: 0,
        hosts: Arc::new(stored(0, hosts).hosts),
    })
}

#[test]
fn a_host_that_moved_to_another_manager_is_not_dropped() {
    let mut members = started(MembershipSnapshot::default());
    let seed = host("seed", Role::Seed);
    members.apply(at(0.0), MembershipEvent::Register(seed.clone()));
    let config = members.published().clone();
    for second in 1..30 {
        members.apply(
            at(f64::from(second)),
            remote_members_event(std::slice::from_ref(&seed)),
        );
        members.apply(at(f64::from(second)), MembershipEvent::Tick);
        assert_eq!(members.published(), &config, "at {second}");
    }
    assert_eq!(members.snapshot().hosts.len(), 0, "it is the other's");
    let alive = members.apply(
        at(30.0),
        MembershipEvent::KeepAlive(key("seed", Role::Seed)),
    );
    assert_eq!(
        alive,
        [MembershipAction::Unknown],
        "and registers when it comes back"
    );
    for second in 30..42 {
        members.apply(at(f64::from(second)), remote_members_event(&[]));
        members.apply(at(f64::from(second)), MembershipEvent::Tick);
    }
    assert_eq!(
        members.count(Role::Seed),
        0,
        "no manager receives its keep-alives"
    );
}

#[test]
fn remote_members_stay_while_the_database_is_unavailable() {
    let mut members = started(MembershipSnapshot::default());
    let seed = host("seed", Role::Seed);
    members.apply(at(0.0), remote_members_event(std::slice::from_ref(&seed)));
    let mut tick_until = |from: u32, to: u32| {
        for second in from..to {
            members.apply(at(f64::from(second)), MembershipEvent::Tick);
        }
        members.count(Role::Seed)
    };
    assert_eq!(tick_until(1, 100), 1);
    // It is back here, and the other manager's report has not arrived yet.
    members.apply(at(100.0), remote_members_event(&[]));
    for second in 100..109 {
        members.apply(at(f64::from(second)), remote_members_event(&[]));
        members.apply(at(f64::from(second)), MembershipEvent::Tick);
    }
    assert_eq!(members.count(Role::Seed), 1);
    for second in 109..112 {
        members.apply(at(f64::from(second)), remote_members_event(&[]));
        members.apply(at(f64::from(second)), MembershipEvent::Tick);
    }
    assert_eq!(members.count(Role::Seed), 0);
}

#[test]
fn a_suspended_manager_does_not_drop_its_members() {
    let mut members = started(MembershipSnapshot::default());
    members.apply(
        at(0.0),
        MembershipEvent::Register(host("s", Role::Scheduler)),
    );
    members.apply(at(1.0), MembershipEvent::Tick);
    assert_eq!(members.apply(at(600.0), MembershipEvent::Tick), []);
    assert_eq!(members.count(Role::Scheduler), 1);
    for second in 601..604 {
        assert_eq!(
            members.apply(at(f64::from(second)), MembershipEvent::Tick),
            []
        );
    }
    members.apply(at(605.0), MembershipEvent::Tick);
    members.apply(at(606.0), MembershipEvent::Tick);
    assert_eq!(members.count(Role::Scheduler), 0, "its own silence counts");
}

#[test]
fn after_a_restart_the_remembered_members_have_time_to_report() {
    let old = [host("seed-1", Role::Seed), host("seed-2", Role::Seed)];
    let mut members = started(stored(77, &old));
    let answer = members.apply(at(0.1), MembershipEvent::Watch { known_version: 77 });
    assert_eq!(answer, [], "answered at once");
    assert_eq!(members.published().version, 77);
    assert_eq!(ids(&members.published().seeds), ["seed-1", "seed-2"]);

    let again = members.apply(at(8.0), MembershipEvent::Register(old[0].clone()));
    assert_eq!(again, [MembershipAction::Store]);
    for second in 1..10 {
        assert_eq!(
            members.apply(at(f64::from(second)), MembershipEvent::Tick),
            []
        );
    }
    let actions = members.apply(at(10.0), MembershipEvent::Tick);
    let config = published(&actions).unwrap();
    assert_eq!(ids(&config.seeds), ["seed-1"], "the other did not report");
    assert_eq!(actions.last(), Some(&MembershipAction::Settled));
}

#[test]
fn after_a_database_loss_members_with_newer_versions_wait() {
    // Empty, or a backup older than the member's configuration.
    for stored in [MembershipSnapshot::default(), stored(50, &[])] {
        let mut members = started(stored);
        let watch = MembershipEvent::Watch { known_version: 60 };
        assert_eq!(
            members.apply(at(0.1), watch.clone()),
            [MembershipAction::Wait]
        );
        let first = members.apply(
            at(0.2),
            MembershipEvent::Register(host("seed-1", Role::Seed)),
        );
        let first = published(&first).unwrap();
        assert!(first.version > 60);
        // A second member holds the same old version, which is below the published one by now.
        assert_eq!(members.apply(at(0.3), watch), [MembershipAction::Wait]);
        // A member that has a version of this process is answered at once.
        let known_version = first.version;
        assert_eq!(
            members.apply(at(0.3), MembershipEvent::Watch { known_version }),
            [],
            "published by this process"
        );
        members.apply(
            at(9.0),
            MembershipEvent::Register(host("seed-2", Role::Seed)),
        );
        members.apply(
            at(9.0),
            MembershipEvent::Register(host("seed-1", Role::Seed)),
        );
        for second in 1..10 {
            members.apply(at(f64::from(second)), MembershipEvent::Tick);
        }
        let actions = members.apply(at(10.0), MembershipEvent::Tick);
        assert_eq!(
            actions,
            [MembershipAction::Settled],
            "the published version is higher already"
        );
        assert_eq!(ids(&members.published().seeds), ["seed-1", "seed-2"]);
    }
}

#[test]
fn a_clock_set_back_does_not_take_versions_back() {
    let ahead = NOW_MS + 1_000_000_000;
    let mut members = started(MembershipSnapshot::default());
    members.apply(at(0.0), MembershipEvent::Register(host("seed", Role::Seed)));
    let known_version = ahead;
    let waits = members.apply(at(0.1), MembershipEvent::Watch { known_version });
    assert_eq!(waits, [MembershipAction::Wait]);
    for second in 1..10 {
        members.apply(
            at(f64::from(second)),
            MembershipEvent::KeepAlive(key("seed", Role::Seed)),
        );
        members.apply(at(f64::from(second)), MembershipEvent::Tick);
    }
    let actions = members.apply(at(10.0), MembershipEvent::Tick);
    assert_eq!(published(&actions).unwrap().version, ahead + 1);
    assert_eq!(actions.last(), Some(&MembershipAction::Settled));

    // Later, a member with a higher version no longer has to wait.
    let known_version = ahead + 10;
    let actions = members.apply(at(11.0), MembershipEvent::Watch { known_version });
    assert_eq!(published(&actions).unwrap().version, ahead + 11);
    assert!(!actions.contains(&MembershipAction::Wait));
}

#[test]
fn an_impossible_version_is_refused() {
    let mut members = started(MembershipSnapshot::default());
    for known_version in [MAX_VERSION, u64::MAX] {
        assert_eq!(
            members.apply(at(0.0), MembershipEvent::Watch { known_version }),
            [MembershipAction::Refuse(MembershipRefusal::Version(
                known_version
            ))]
        );
    }
    let config = members.apply(at(0.0), MembershipEvent::Register(host("seed", Role::Seed)));
    assert_eq!(published(&config).unwrap().version, NOW_MS);
}

#[test]
fn a_full_role_refuses_new_hosts_but_lets_members_register_again() {
    let mut members = started(MembershipSnapshot::default());
    for number in 0..MAX_SCHEDULERS {
        let host = host(&format!("s{number}"), Role::Scheduler);
        assert!(published(&members.apply(at(0.0), MembershipEvent::Register(host))).is_some());
    }
    let more = members.apply(
        at(0.0),
        MembershipEvent::Register(host("more", Role::Scheduler)),
    );
    let max = MAX_SCHEDULERS;
    let role = Role::Scheduler;
    assert_eq!(
        more,
        [MembershipAction::Refuse(MembershipRefusal::Full {
            role,
            max
        })]
    );
    let again = members.apply(
        at(0.0),
        MembershipEvent::Register(host("s7", Role::Scheduler)),
    );
    assert_eq!(again, [MembershipAction::Store]);
}

#[derive(Debug, Clone)]
enum MembershipTestStep {
    MembershipEvent(MembershipEvent),
    Wait(u64),
    Restart,
    ClockBack(u64),
}

fn steps() -> impl Strategy<Value = Vec<MembershipTestStep>> {
    let role = prop_oneof![Just(Role::Mirror), Just(Role::Seed), Just(Role::Scheduler)];
    let host = (0..4u8, role).prop_map(|(id, role)| host(&format!("h{id}"), role));
    let step = prop_oneof![
        host.clone()
            .prop_map(|host| MembershipTestStep::MembershipEvent(MembershipEvent::Register(host))),
        host.clone()
            .prop_map(
                |host| MembershipTestStep::MembershipEvent(MembershipEvent::KeepAlive(
                    MemberKey::of(&host)
                ))
            ),
        host.prop_map(
            |host| MembershipTestStep::MembershipEvent(MembershipEvent::Deregister(MemberKey::of(
                &host
            )))
        ),
        (0..NOW_MS * 2).prop_map(|known_version| MembershipTestStep::MembershipEvent(
            MembershipEvent::Watch { known_version }
        )),
        (0..4000u64).prop_map(MembershipTestStep::Wait),
        Just(MembershipTestStep::Restart),
        (0..NOW_MS).prop_map(MembershipTestStep::ClockBack),
    ];
    proptest::collection::vec(step, 1..60)
}

proptest! {
    #[test]
    fn versions_only_grow_and_differ_only_with_the_lists(steps in steps()) {
        let mut time = at(0.0);
        let mut members = started(MembershipSnapshot::default());
        let mut max_known_version = 0;
        for step in steps {
            let before = members.published().clone();
            let actions = match step {
                MembershipTestStep::MembershipEvent(event) => {
                    if let MembershipEvent::Watch { known_version } = &event {
                        max_known_version = max_known_version.max(*known_version);
                    }
                    members.apply(time, event)
                }
                MembershipTestStep::Wait(ms) => {
                    time.up += Duration::from_millis(ms);
                    time.unix_ms += ms;
                    members.apply(time, MembershipEvent::Tick)
                }
                MembershipTestStep::Restart => {
                    members = MembershipState::new(members.snapshot(), false, Timing::default(), time);
                    max_known_version = 0;
                    prop_assert_eq!(&before, members.published(), "a restart publishes the same");
                    continue;
                }
                MembershipTestStep::ClockBack(to) => {
                    time.unix_ms = to;
                    Vec::new()
                }
            };
            let config = members.published();
            match published(&actions) {
                Some(new) => {
                    prop_assert!(new.version > before.version);
                    prop_assert!(new.version > max_known_version, "above what anybody holds");
                    prop_assert_eq!(&new, config);
                }
                None => prop_assert_eq!(&before, config),
            }
            if actions.contains(&MembershipAction::Settled) {
                prop_assert!(config.version >= max_known_version);
            }
            let lists = members.configuration(config.version);
            prop_assert_eq!(&lists, &**config, "the published lists match the members");
        }
    }
}

#[test]
fn in_a_large_cluster_only_mirrors_get_longer_deadlines() {
    let mut membership = started(MembershipSnapshot::default());
    for number in 0..5000 {
        let host = host(&format!("m-{number}"), Role::Mirror);
        membership.apply(at(0.0), MembershipEvent::Register(host));
    }
    for number in 0..5000 {
        let key = key(&format!("m-{number}"), Role::Mirror);
        membership.apply(at(0.0), MembershipEvent::KeepAlive(key));
    }
    membership.apply(at(1.0), MembershipEvent::Register(host("seed", Role::Seed)));
    let alive = key("m-7", Role::Mirror);
    membership.apply(at(1.0), MembershipEvent::KeepAlive(alive.clone()));
    let mut tick_until = |from: u32, to: u32| {
        for second in from..to {
            membership.apply(at(f64::from(second)), MembershipEvent::Tick);
        }
        let seed = membership.has(&key("seed", Role::Seed));
        (membership.has(&alive), seed, membership.count(Role::Mirror))
    };
    assert_eq!(tick_until(2, 7), (true, true, 5000));
    assert!(!tick_until(7, 12).1, "six seconds after it was heard");
    assert_eq!(
        tick_until(12, 13),
        (true, false, 1),
        "twelve after most were"
    );
    assert_eq!(tick_until(13, 14), (false, false, 0));
}

/// The presence of all nodes, by id, after a tick in each of these seconds.
fn presence_after(
    members: &mut MembershipState,
    seconds: std::ops::Range<u32>,
) -> Vec<NodePresence> {
    for second in seconds {
        members.apply(at(second.into()), MembershipEvent::Tick);
    }
    members.nodes().map(|(_, presence)| presence).collect()
}

#[test]
fn nodes_count_until_they_leave_and_a_restart_is_no_failure() {
    use NodePresence::{Away, Down, Up};
    let mut members = started(stored(1, &[host("unheard", Role::Mirror)]));
    for (id, role) in [
        ("killed", Role::Mirror),
        ("stopped", Role::Seed),
        ("s", Role::Scheduler),
    ] {
        members.apply(at(0.0), MembershipEvent::Register(host(id, role)));
    }
    members.apply(
        at(0.0),
        MembershipEvent::Deregister(key("stopped", Role::Seed)),
    );
    assert_eq!(presence_after(&mut members, 0..299), [Down, Away, Away]);
    assert_eq!(presence_after(&mut members, 299..4000), [Down; 3]);

    let revoked = [
        ("unheard".parse().unwrap(), NOW_MS / 1000),
        ("stopped".parse().unwrap(), 1),
    ];
    let trust = Trust {
        revoked: revoked.into(),
        ..Trust::default()
    };
    members.apply(at(4000.0), MembershipEvent::Trust(trust));
    members.apply(
        at(4000.0),
        MembershipEvent::Leave("killed".parse().unwrap()),
    );
    assert_eq!(presence_after(&mut members, 4000..8000), [Down]);
    assert_eq!(
        members.left_nodes().count(),
        0,
        "their records have expired"
    );
    members.apply(
        at(8000.0),
        MembershipEvent::Register(host("stopped", Role::Mirror)),
    );
    assert_eq!(presence_after(&mut members, 8000..8001), [Up]);
}

#[test]
fn absent_nodes_are_bounded() {
    let mut members = started(MembershipSnapshot::default());
    for id in (0..=MAX_MIRRORS).map(|number| number.to_string()) {
        members.apply(at(0.0), MembershipEvent::Register(host(&id, Role::Mirror)));
        members.apply(at(0.0), MembershipEvent::Deregister(key(&id, Role::Mirror)));
    }
    assert_eq!(presence_after(&mut members, 0..1).len(), MAX_MIRRORS);
}
