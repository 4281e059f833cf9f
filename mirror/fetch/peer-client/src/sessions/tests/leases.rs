//! Leases for running and unknown tasks, from the task's own scheduler or from another.

use super::*;

#[test]
fn a_lease_for_an_unknown_task_begins_one() {
    let mut sessions = two_schedulers();
    up(&mut sessions, "s-1");
    let task = Digest::sha256(b"new");
    let lease = lease_of(task);
    let out = sessions.apply(SessionInput::Received(
        id("s-1"),
        SchedulerMessage::Lease(lease.clone()),
    ));
    assert_eq!(out, [SessionOutput::Begin(id("s-1"), lease.clone())]);
    let out = sessions.apply(SessionInput::Declined(id("s-1"), lease));
    let returned = NodeMessage::LeaseReturn {
        task,
        lease: 9,
        reason: ReturnReason::Reader,
    };
    assert_eq!(out, [SessionOutput::Send(id("s-1"), returned)]);
}

#[test]
fn a_lease_from_another_scheduler_gets_progress_but_no_second_read() {
    let mut sessions = two_schedulers();
    up(&mut sessions, "s-1");
    up(&mut sessions, "s-2");
    let join = owned_by_second();
    let task = join.task;
    sessions.apply(SessionInput::Join(join));
    let lease = lease_of(task);
    let out = sessions.apply(SessionInput::Received(
        id("s-1"),
        SchedulerMessage::Lease(lease),
    ));
    let (to, sent) = joined_at(&out).expect("tells it of its part");
    assert_eq!((to, sent.lease.map(|one| one.lease)), (id("s-1"), Some(9)));
    assert!(
        !out.iter()
            .any(|output| matches!(output, SessionOutput::Notify(..)))
    );
    let progress = Progress {
        task,
        gained: vec![0..1],
        upstream_bytes: 0,
        upstream_ranges: None,
        queued: false,
        wait: None,
        is_complaint: false,
        window: None,
        stuck_at: None,
    };
    let out = sessions.apply(SessionInput::Gained(progress));
    let sent: BTreeSet<_> = out
        .iter()
        .filter_map(|output| match output {
            SessionOutput::Send(to, NodeMessage::Progress(_)) => Some(to.clone()),
            _ => None,
        })
        .collect();
    assert_eq!(sent, [id("s-1"), id("s-2")].into());
    let none = SchedulerMessage::NoSource {
        task,
        reason: ReturnReason::Unavailable,
    };
    assert_eq!(sessions.apply(SessionInput::Received(id("s-1"), none)), []);
}

#[test]
fn a_task_started_by_another_schedulers_lease_joins_both() {
    let mut sessions = two_schedulers();
    up(&mut sessions, "s-1");
    up(&mut sessions, "s-2");
    let mut join = owned_by_second();
    let lease = lease_of(join.task);
    // Any number of leases whose tasks never start leave no state behind.
    for n in 0..2000u32 {
        let task = Digest::sha256(&n.to_le_bytes());
        let started = Lease {
            task,
            ..lease.clone()
        };
        sessions.apply(SessionInput::Received(
            id("s-1"),
            SchedulerMessage::Lease(started),
        ));
    }
    let leased = SessionInput::Received(id("s-1"), SchedulerMessage::Lease(lease.clone()));
    let out = sessions.apply(leased.clone());
    assert_eq!(out, [SessionOutput::Begin(id("s-1"), lease)]);
    join.lease = Some(LeaseClaim {
        lease: 9,
        ranges: vec![0..4],
    });
    let mut out = sessions.apply(SessionInput::Join(join));
    out.extend(sessions.apply(leased));
    let sent: BTreeSet<_> = out
        .iter()
        .filter_map(|output| match output {
            SessionOutput::Send(to, NodeMessage::Join(_)) => Some(to.clone()),
            _ => None,
        })
        .collect();
    assert_eq!(sent, [id("s-1"), id("s-2")].into());
}
