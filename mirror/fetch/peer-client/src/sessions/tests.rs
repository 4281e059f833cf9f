use super::*;
use darner_proto::id::Role;
use darner_proto::piece_set::PieceSet;

mod leases;

/// Lease number 9, for all four pieces of a content.
fn lease_of(task: TaskId) -> Lease {
    Lease {
        task,
        size: 4 << 20,
        lease: 9,
        ranges: vec![0..4],
        expires_ms: 5000,
        trial_bytes: None,
        repositories: Vec::new(),
    }
}

fn id(name: &str) -> HostId {
    name.parse().expect("valid")
}

fn join(content: &[u8]) -> Join {
    Join {
        task: Digest::sha256(content),
        size: 4 << 20,
        repositories: Vec::new(),
        held: PieceSet::empty(4),
        lease: None,
        window: None,
    }
}

fn two_schedulers() -> Sessions {
    let mut sessions = Sessions::default();
    sessions.apply(SessionInput::Schedulers(vec![
        (id("s-1"), "http://s-1".to_owned()),
        (id("s-2"), "http://s-2".to_owned()),
    ]));
    sessions
}

fn alone() -> TaskEvent {
    TaskEvent::NoScheduler {
        owners: Vec::new(),
        expected: true,
    }
}

fn up(sessions: &mut Sessions, name: &str) -> Vec<SessionOutput> {
    sessions.apply(SessionInput::Up {
        scheduler: id(name),
        keys: Vec::new(),
    })
}

#[test]
fn each_scheduler_gets_every_round_of_pings() {
    let mut sessions = two_schedulers();
    assert_eq!(sessions.apply(SessionInput::PingMe { round: 0 }), []);
    up(&mut sessions, "s-1");
    up(&mut sessions, "s-2");
    let expected = [("s-1", 0), ("s-2", 0), ("s-1", 1), ("s-2", 1)];
    for (number, (scheduler, round)) in (0..).zip(expected) {
        let sent = SessionOutput::Send(id(scheduler), NodeMessage::PingMe { round });
        assert_eq!(
            sessions.apply(SessionInput::PingMe { round: number }),
            [sent]
        );
    }
}

fn joined_at(out: &[SessionOutput]) -> Option<(HostId, Join)> {
    out.iter().find_map(|output| match output {
        SessionOutput::Send(to, NodeMessage::Join(join)) => Some((to.clone(), join.clone())),
        _ => None,
    })
}

/// A content whose task belongs to s-2 when both schedulers are up.
fn owned_by_second() -> Join {
    (0u32..)
        .map(|n| join(&n.to_be_bytes()))
        .find(|join| {
            rendezvous::rank(&join.task, &id("s-2")) > rendezvous::rank(&join.task, &id("s-1"))
        })
        .expect("some content")
}

#[test]
fn a_task_without_a_scheduler_is_told_so_and_joins_when_one_comes() {
    let mut sessions = two_schedulers();
    let join = join(b"content");
    let out = sessions.apply(SessionInput::Join(join.clone()));
    assert_eq!(out, [SessionOutput::Notify(join.task, alone())]);
    assert_eq!(
        joined_at(&up(&mut sessions, "s-1")),
        Some((id("s-1"), join))
    );
}

#[test]
fn a_task_does_not_wait_for_a_scheduler_that_is_long_gone() {
    let mut sessions = two_schedulers();
    let expected = |sessions: &mut Sessions, content: &[u8]| {
        let out = sessions.apply(SessionInput::Join(join(content)));
        match &out[..] {
            [SessionOutput::Notify(_, TaskEvent::NoScheduler { expected, .. })] => *expected,
            _ => panic!("{out:?}"),
        }
    };
    for lost in [b"first", b"again"] {
        assert!(expected(&mut sessions, lost));
        for _ in 0..EXPECT_TICKS {
            assert!(sessions.waits());
            sessions.apply(SessionInput::Tick);
        }
        assert!(!sessions.waits());
        assert!(!expected(&mut sessions, &[lost[0], 1]));
        up(&mut sessions, "s-1");
        sessions.apply(SessionInput::Down(id("s-1")));
    }
}

#[test]
fn a_task_whose_scheduler_is_replaced_expects_the_new_one() {
    let mut sessions = two_schedulers();
    up(&mut sessions, "s-1");
    sessions.apply(SessionInput::Join(join(b"content")));
    let others = vec![(id("s-3"), "http://s-3".to_owned())];
    let out = sessions.apply(SessionInput::Schedulers(others));
    let sent = out.iter().find_map(|output| match output {
        SessionOutput::Notify(_, event) => Some(event.clone()),
        _ => None,
    });
    assert_eq!(sent, Some(alone()));
}

#[test]
fn the_managers_seeds_are_used_until_a_scheduler_sends_its_list() {
    let seed = |name: &str| Host {
        id: id(name),
        address: format!("{name}:7421"),
        role: Role::Seed,
        labels: BTreeMap::new(),
        signing_key: None,
        upload_slots: 1,
    };
    let mut sessions = Sessions::default();
    let helpers = |sessions: &mut Sessions, content: &[u8]| {
        let out = sessions.apply(SessionInput::Join(join(content)));
        match &out[..] {
            [SessionOutput::Notify(_, TaskEvent::NoScheduler { owners, .. })] => owners.clone(),
            _ => panic!("{out:?}"),
        }
    };
    sessions.set_initial_owners(&[seed("a")]);
    assert_eq!(helpers(&mut sessions, b"1"), [seed("a")]);
    let spoken = SchedulerMessage::Members(vec![seed("b")]);
    sessions.apply(SessionInput::Received(id("s-1"), spoken));
    sessions.set_initial_owners(&[seed("a")]);
    assert_eq!(helpers(&mut sessions, b"2"), [seed("b")]);
}

#[test]
fn a_reconnect_tells_everything_gained_and_the_lease() {
    let mut sessions = two_schedulers();
    up(&mut sessions, "s-1");
    let join = join(b"content");
    let task = join.task;
    sessions.apply(SessionInput::Join(join));
    let lease = lease_of(task);
    sessions.apply(SessionInput::Received(
        id("s-1"),
        SchedulerMessage::Lease(lease),
    ));
    sessions.apply(SessionInput::Gained(Progress {
        task,
        gained: vec![0..2],
        upstream_bytes: 9,
        upstream_ranges: None,
        queued: false,
        wait: None,
        is_complaint: false,
        window: None,
        stuck_at: None,
    }));
    let out = sessions.apply(SessionInput::Down(id("s-1")));
    assert!(out.contains(&SessionOutput::Notify(task, alone())));
    let (_, again) = joined_at(&up(&mut sessions, "s-1")).expect("joins again");
    assert_eq!(again.held.runs(), [0..2]);
    assert_eq!(
        again.lease,
        Some(LeaseClaim {
            lease: 9,
            ranges: vec![0..4]
        })
    );
}

#[test]
fn a_task_moves_to_its_owner_when_that_comes_up_and_away_when_it_goes() {
    let mut sessions = two_schedulers();
    up(&mut sessions, "s-1");
    let join = owned_by_second();
    let task = join.task;
    let out = sessions.apply(SessionInput::Join(join));
    assert_eq!(joined_at(&out).expect("joins").0, id("s-1"));
    let out = up(&mut sessions, "s-2");
    assert_eq!(joined_at(&out).expect("moves").0, id("s-2"));
    let left = NodeMessage::Leave {
        task,
        outcome: Outcome::Abandoned,
    };
    assert!(out.contains(&SessionOutput::Send(id("s-1"), left)));
    let out = sessions.apply(SessionInput::Down(id("s-2")));
    assert_eq!(joined_at(&out).expect("moves back").0, id("s-1"));
}

/// A scheduler accepts only a few thousand messages at once, and the send queue is bounded too.
#[test]
fn a_node_with_thousands_of_tasks_joins_a_new_scheduler_with_few_at_a_time() {
    let mut sessions = two_schedulers();
    let tasks: BTreeSet<_> = (0u32..3000)
        .map(|n| {
            let join = join(&n.to_be_bytes());
            let task = join.task;
            sessions.apply(SessionInput::Join(join));
            task
        })
        .collect();
    let mut joined = BTreeSet::new();
    let mut out = up(&mut sessions, "s-1");
    while !out.is_empty() {
        let joins = out.iter().filter_map(|output| match output {
            SessionOutput::Send(_, NodeMessage::Join(join)) => Some(join.task),
            _ => None,
        });
        let before = joined.len();
        joined.extend(joins);
        assert!(joined.len() - before <= MAX_JOINS_PER_TICK);
        out = if sessions.waits() {
            sessions.apply(SessionInput::Tick)
        } else {
            Vec::new()
        };
    }
    assert_eq!(joined, tasks);
}

#[test]
fn a_search_ends_when_its_scheduler_does() {
    let mut sessions = two_schedulers();
    up(&mut sessions, "s-1");
    sessions.apply(SessionInput::Find {
        request: 5,
        key: Digest::sha256(b"x"),
        wanted: darner_proto::scheduler::WantedNodes::Holders,
    });
    assert!(
        sessions
            .apply(SessionInput::Down(id("s-1")))
            .contains(&SessionOutput::Found(5, Vec::new()))
    );
    let out = sessions.apply(SessionInput::Find {
        request: 6,
        key: Digest::sha256(b"x"),
        wanted: darner_proto::scheduler::WantedNodes::Holders,
    });
    assert_eq!(out, [SessionOutput::Found(6, Vec::new())]);
}

/// The schedulers that a search is sent to.
fn asked(out: &[SessionOutput]) -> Vec<HostId> {
    let recipient = |output: &SessionOutput| match output {
        SessionOutput::Send(to, NodeMessage::Find { .. }) => Some(to.clone()),
        _ => None,
    };
    out.iter().filter_map(recipient).collect()
}

fn found(sessions: &mut Sessions, scheduler: &HostId, holders: &[Host]) -> Vec<SessionOutput> {
    let holders = holders.to_vec();
    let answer = SchedulerMessage::Found {
        request: 5,
        holders,
    };
    sessions.apply(SessionInput::Received(scheduler.clone(), answer))
}

fn holder() -> Host {
    Host {
        id: id("m-1"),
        address: "m-1:7421".to_owned(),
        role: darner_proto::id::Role::Mirror,
        labels: BTreeMap::new(),
        signing_key: None,
        upload_slots: 8,
    }
}

#[test]
fn a_search_falls_back_to_the_second_scheduler() {
    let join = owned_by_second();
    for case in ["knows nobody", "is gone", "is silent"] {
        let mut sessions = two_schedulers();
        up(&mut sessions, "s-1");
        up(&mut sessions, "s-2");
        let key = join.task;
        let out = sessions.apply(SessionInput::Find {
            request: 5,
            key,
            wanted: darner_proto::scheduler::WantedNodes::Holders,
        });
        assert_eq!(asked(&out), [id("s-2")]);
        let out = match case {
            "knows nobody" => found(&mut sessions, &id("s-2"), &[]),
            "is gone" => sessions.apply(SessionInput::Down(id("s-2"))),
            _ => (0..3)
                .flat_map(|_| sessions.apply(SessionInput::Tick))
                .collect(),
        };
        assert_eq!(asked(&out), [id("s-1")], "{case}");
        let out = found(&mut sessions, &id("s-1"), &[holder()]);
        assert_eq!(out, [SessionOutput::Found(5, vec![holder()])]);
        // A late answer is ignored.
        assert!(found(&mut sessions, &id("s-2"), &[holder()]).is_empty());
    }
}

#[test]
fn a_search_without_holders_ends_empty_and_ignores_unasked_schedulers() {
    let mut sessions = two_schedulers();
    up(&mut sessions, "s-1");
    up(&mut sessions, "s-2");
    let key = owned_by_second().task;
    sessions.apply(SessionInput::Find {
        request: 5,
        key,
        wanted: darner_proto::scheduler::WantedNodes::Holders,
    });
    // It was not asked.
    assert!(found(&mut sessions, &id("s-1"), &[holder()]).is_empty());
    assert_eq!(asked(&found(&mut sessions, &id("s-2"), &[])), [id("s-1")]);
    let out = found(&mut sessions, &id("s-1"), &[]);
    assert_eq!(out, [SessionOutput::Found(5, Vec::new())]);
}

#[test]
fn messages_about_a_task_from_other_schedulers_are_ignored() {
    let mut sessions = two_schedulers();
    up(&mut sessions, "s-1");
    up(&mut sessions, "s-2");
    let join = owned_by_second();
    let task = join.task;
    sessions.apply(SessionInput::Join(join));
    let notified = |out: Vec<SessionOutput>| {
        out.iter()
            .any(|output| matches!(output, SessionOutput::Notify(..)))
    };
    let lies = [
        SchedulerMessage::Parents {
            task,
            parents: Vec::new(),
            signers: Vec::new(),
            mirrors_only: false,
        },
        SchedulerMessage::Lease(lease_of(task)),
        SchedulerMessage::LeaseRevoked { task, lease: 9 },
        SchedulerMessage::NoSource {
            task,
            reason: ReturnReason::Refused,
        },
    ];
    for lie in lies {
        let out = sessions.apply(SessionInput::Received(id("s-1"), lie.clone()));
        assert!(!notified(out), "{lie:?}");
        let out = sessions.apply(SessionInput::Received(id("nobody"), lie.clone()));
        assert!(!notified(out), "{lie:?} of a scheduler that nobody named");
    }
    let parents = SchedulerMessage::Parents {
        task,
        parents: Vec::new(),
        signers: Vec::new(),
        mirrors_only: false,
    };
    let out = sessions.apply(SessionInput::Received(id("s-2"), parents));
    assert!(notified(out), "its own scheduler's word counts");
}

#[test]
fn other_schedulers_keep_their_keys_when_one_joins_and_leaves() {
    let names = ["s-1", "s-2", "s-3"];
    let mut sessions = Sessions::default();
    let schedulers = names.map(|name| (id(name), format!("http://{name}")));
    sessions.apply(SessionInput::Schedulers(schedulers.to_vec()));
    let keys: Vec<_> = (0u32..100)
        .map(|n| Digest::sha256(&n.to_be_bytes()))
        .collect();
    let come = |name| SessionInput::Up {
        scheduler: id(name),
        keys: keys.clone(),
    };
    let mut out = sessions.apply(come("s-1"));
    out.extend(sessions.apply(come("s-2")));
    out.extend(sessions.apply(come("s-3")));
    out.extend(sessions.apply(SessionInput::Down(id("s-3"))));
    for _ in 0..100 {
        out.extend(sessions.apply(SessionInput::Tick));
    }
    for name in ["s-1", "s-2"] {
        let mut known = std::collections::BTreeSet::new();
        for output in &out {
            match output {
                SessionOutput::Send(to, NodeMessage::Inventory { keys, .. }) if *to == id(name) => {
                    known.extend(keys.iter().copied());
                }
                SessionOutput::Send(to, NodeMessage::Withdraw(keys)) if *to == id(name) => {
                    known.retain(|key| !keys.contains(key));
                }
                _ => {}
            }
        }
        assert_eq!(known.len(), keys.len(), "{name}");
    }
}

#[test]
fn a_scheduler_that_leaves_the_set_is_disconnected() {
    let mut sessions = two_schedulers();
    let out = sessions.apply(SessionInput::Schedulers(vec![(
        id("s-1"),
        "http://s-1".to_owned(),
    )]));
    assert_eq!(out, [SessionOutput::Disconnect(id("s-2"))]);
    assert!(up(&mut sessions, "s-2").is_empty());
}

#[test]
fn a_scheduler_hears_nothing_of_a_task_above_its_limit() {
    let max_size = darner_proto::geometry::COMMON_MAX_SIZE;
    let join = Join {
        size: max_size + 1,
        ..owned_by_second()
    };
    let (mut sessions, task) = (two_schedulers(), join.task);
    let from = |name, message| SessionInput::Received(id(name), message);
    up(&mut sessions, "s-2");
    let scheduler = id("s-2");
    sessions.apply(from(
        "s-2",
        SchedulerMessage::Welcome {
            scheduler,
            max_size,
        },
    ));
    let alone = TaskEvent::NoScheduler {
        owners: Vec::new(),
        expected: false,
    };
    let out = sessions.apply(SessionInput::Join(join.clone()));
    assert_eq!(out, [SessionOutput::Notify(task, alone)]);
    let out = sessions.apply(from("s-2", SchedulerMessage::Ask(task)));
    assert_eq!(out, [SessionOutput::Check(id("s-2"), task)]);
    up(&mut sessions, "s-1");
    sessions.apply(from("s-1", SchedulerMessage::welcome(id("s-1"))));
    let out = sessions.apply(SessionInput::Tick);
    assert_eq!(joined_at(&out), Some((id("s-1"), join)));
}
