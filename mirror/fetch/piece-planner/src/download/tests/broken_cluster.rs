//! The cluster does not deliver, and upstream would.

use super::*;

const ALL: [(u64, Range<u32>); 1] = [(1, 0..4)];

fn awaited(condition: ClusterCondition) -> DownloadState {
    let mut download = download(4);
    download.set_cluster_condition(condition);
    let (reader, piece) = (1, Some(0));
    download.apply(at(0), DownloadEvent::Cursor { reader, piece });
    download
}

fn no_source() -> DownloadEvent {
    DownloadEvent::Scheduler(TaskEvent::NoSource(ReturnReason::Refused))
}

fn refused(read: u64) -> DownloadEvent {
    let result = Err(ReturnReason::Refused);
    DownloadEvent::ReadEnded { read, result }
}

fn has_failed(actions: &[DownloadAction]) -> bool {
    matches!(actions.last(), Some(DownloadAction::Fail(_)))
}

/// The time in ms at which the first read or probe starts, with these events before each tick.
fn first_request_at(
    download: &mut DownloadState,
    events: impl Fn(u64) -> Vec<DownloadEvent>,
) -> Option<(u64, DownloadAction)> {
    (100..25_000).step_by(100).find_map(|ms| {
        let all = events(ms).into_iter().chain([DownloadEvent::Tick]);
        let mut actions = all.flat_map(|event| download.apply(at(ms), event));
        let request = actions.find(|action| {
            matches!(
                action,
                DownloadAction::Read { .. } | DownloadAction::Probe { .. }
            )
        });
        Some((ms, request?))
    })
}

fn unanswered(_: u64) -> Vec<DownloadEvent> {
    vec![reader_waits("seed", None)]
}

#[test]
fn no_source_fails_a_download_only_after_its_own_read() {
    let mut download = download(4);
    assert_eq!(reads(&download.apply(at(1), no_source())), ALL);
    assert_eq!(download.apply(at(2), no_source()), []);
    assert!(has_failed(&download.apply(at(3), refused(1))));
}

#[test]
fn a_refused_lease_holder_does_not_read_again() {
    let mut download = download(4);
    download.apply(at(1), lease(1, vec![0..4]));
    assert!(!has_failed(&download.apply(at(2), refused(1))));
    assert!(has_failed(&download.apply(at(3), no_source())));
}

#[test]
fn new_parents_and_useless_leases_delay_the_fallback_by_two_seconds_at_most() {
    let new_parent = |ms| vec![parents(&[(&format!("p-{ms}"), Role::Seed)])];
    let empty_lease = |ms| vec![lease(ms, Vec::new())];
    let schedulers: [&dyn Fn(u64) -> Vec<DownloadEvent>; 2] = [&new_parent, &empty_lease];
    for scheduler in schedulers {
        let mut download = awaited(ClusterCondition::Working);
        assert_eq!(first_request_at(&mut download, scheduler).unwrap().0, 7000);
    }
}

#[test]
fn a_scheduler_cannot_stop_the_fallback() {
    let mut download = awaited(ClusterCondition::Working);
    assert_eq!(reads(&download.apply(at(5000), DownloadEvent::Tick)), ALL);
    assert_eq!(download.apply(at(5001), lease(1, vec![3..4])), []);
    let revoked = DownloadEvent::Scheduler(TaskEvent::LeaseRevoked(1));
    assert_eq!(download.apply(at(5002), revoked), []);
}

#[test]
fn a_fallback_that_delivers_spares_the_next_download_the_wait() {
    let mut first = awaited(ClusterCondition::Working);
    first.apply(at(5000), DownloadEvent::Tick);
    assert_eq!(first.take_cluster_finding(), None);
    first.apply(at(5100), DownloadEvent::ReadPiece { index: 0 });
    assert_eq!(first.take_cluster_finding(), Some(ClusterFinding::Fails));
    let mut next = awaited(ClusterCondition::Failing);
    assert_eq!(next.wake_at(), Some(at(50)));
    assert_eq!(reads(&next.apply(at(50), DownloadEvent::Tick)), ALL);
    assert_eq!(next.wake_at(), None);
    next.apply(at(60), DownloadEvent::ReadPiece { index: 0 });
    assert_eq!(next.take_cluster_finding(), None);
}

#[test]
fn an_outage_of_the_registry_is_not_blamed_on_the_cluster() {
    let mut download = awaited(ClusterCondition::Working);
    download.apply(at(5000), DownloadEvent::Tick);
    download.apply(at(5100), refused(1));
    download.set_cluster_condition(ClusterCondition::Failing);
    assert_eq!(reads(&download.apply(at(9900), DownloadEvent::Tick)), []);
    let retried = download.apply(at(10_000), DownloadEvent::Tick);
    assert_eq!(reads(&retried).len(), 1);
    download.apply(at(10_100), DownloadEvent::ReadPiece { index: 0 });
    assert_eq!(download.take_cluster_finding(), None);
}

#[test]
fn a_slow_swarm_is_waited_for_and_not_taken_for_a_broken_one() {
    let mut download = awaited(ClusterCondition::Failing);
    download.apply(at(1), parents(&[("seed", Role::Seed)]));
    download.apply(at(2), offer("seed", 0..4, true));
    let trickle = |ms| Vec::from_iter((ms % 1500 == 0).then_some(DownloadEvent::PartialPiece));
    assert!(first_request_at(&mut download, trickle).is_none());
    download.apply(at(25_000), DownloadEvent::Arrived { index: 0 });
    download.take_cluster_finding();
    assert!(!reads(&download.apply(at(30_000), DownloadEvent::Tick)).is_empty());
    download.apply(at(30_100), DownloadEvent::ReadPiece { index: 1 });
    assert_eq!(download.take_cluster_finding(), None);
}

#[test]
fn a_parent_that_delivers_restores_the_usual_wait() {
    let mut download = awaited(ClusterCondition::Failing);
    download.apply(at(1), parents(&[("seed", Role::Seed)]));
    download.apply(at(2), offer("seed", 0..4, true));
    assert_eq!(reads(&download.apply(at(200), DownloadEvent::Tick)), []);
    download.apply(at(210), DownloadEvent::Arrived { index: 0 });
    let finding = download.take_cluster_finding();
    assert_eq!(finding, Some(ClusterFinding::Delivers));
    assert_eq!(reads(&download.apply(at(5000), DownloadEvent::Tick)), []);
}

#[test]
fn a_silent_reader_is_overtaken_if_upstream_answers_the_probe() {
    let mut download = awaited(ClusterCondition::Working);
    let (ms, probe) = first_request_at(&mut download, unanswered).unwrap();
    assert!(matches!(probe, DownloadAction::Probe { .. }) && ms == 15_000);
    download.apply(at(15_010), DownloadEvent::ProbeAnswered);
    assert_eq!(reads(&download.apply(at(17_000), DownloadEvent::Tick)), []);
    assert_eq!(
        reads(&download.apply(at(17_100), DownloadEvent::Tick)),
        [(2, 0..4)]
    );
}

#[test]
fn a_probe_is_cancelled_when_the_reader_gets_bytes() {
    let mut download = awaited(ClusterCondition::Working);
    first_request_at(&mut download, unanswered).unwrap();
    download.apply(at(16_000), reader_waits("seed", Some(0)));
    let actions = download.apply(at(16_100), DownloadEvent::Tick);
    assert!(actions.contains(&DownloadAction::CancelRead(1)));
}

#[test]
fn a_waiting_client_causes_complaints_and_sooner_if_the_owners_have_failed() {
    for (condition, expected) in [
        (ClusterCondition::Working, 3000),
        (ClusterCondition::Doubtful, 500),
    ] {
        let mut download = awaited(condition);
        let is_complaint = |action: &DownloadAction| matches!(action, DownloadAction::Report(SessionInput::Gained(progress)) if progress.is_complaint);
        let mut ticks = (100..5000).step_by(100);
        let first = ticks.find(|ms| {
            download
                .apply(at(*ms), DownloadEvent::Tick)
                .iter()
                .any(is_complaint)
        });
        assert!(
            first.is_some_and(|ms| (expected..expected + 500).contains(&ms)),
            "{first:?}"
        );
    }
}

#[test]
fn a_parent_that_is_known_to_be_unreachable_is_reported_at_once() {
    let unreachable = DownloadEvent::ParentUnreachable("seed".parse().expect("valid"));
    let actions = download(4).apply(at(1), unreachable);
    assert!(reports_failure(&actions, FailureKind::Unreachable));
}
