//! How a lease is read, request by request.

use super::*;

#[test]
fn a_reader_waits_for_its_children_but_not_for_ever() {
    let mut download = download(200);
    download.apply(at(0), lease(1, vec![0..200]));
    download.apply(at(0), DownloadEvent::Followed { has_children: true });
    download.apply(at(0), answered(1, true));
    for index in 0..128 {
        download.apply(at(2), DownloadEvent::ReadPiece { index });
        if index % 64 == 63 {
            let (read, result) = (u64::from(index / 64) + 1, Ok(()));
            download.apply(at(2), DownloadEvent::ReadEnded { read, result });
        }
    }
    assert_eq!(reads(&download.apply(at(3), DownloadEvent::Tick)), []);
    let copied = |pieces| DownloadEvent::Copied { pieces };
    assert_eq!(reads(&download.apply(at(4), copied(0..64))), []);
    let some = reads(&download.apply(at(5), copied(64..65)));
    assert_eq!(some, [(3, 128..192)]);
    assert_eq!(reads(&download.apply(at(1006), DownloadEvent::Tick)), []);
}

/// As readers of archives and tables do: the end first, and then something in the middle.
#[test]
fn pieces_at_a_client_position_are_read_first() {
    let cursor = |piece| DownloadEvent::Cursor {
        reader: 7,
        piece: Some(piece),
    };
    let mut download = download(400);
    assert_eq!(reads(&download.apply(at(0), cursor(392))), []);
    let started = reads(&download.apply(at(0), lease(1, vec![0..400])));
    assert_eq!(started, [(1, 392..400)]);
    download.apply(at(1), answered(1, true));
    let pieces =
        (392..400).flat_map(|index| download.apply(at(2), DownloadEvent::ReadPiece { index }));
    assert_eq!(
        reads(&pieces.collect::<Vec<_>>()),
        [(2, 0..16)],
        "the rest in order"
    );
    assert_eq!(reads(&download.apply(at(3), cursor(200))), [(3, 200..224)]);
    let started = reads(&download.apply(at(4), cursor(300)));
    assert_eq!(started, [], "one at a time");
}

fn two_are_allowed() -> DownloadEvent {
    let width = ReadWidth {
        reads: 2,
        of_node: 2,
        ..ReadWidth::FIRST
    };
    DownloadEvent::ReadBytes {
        read: 1,
        bytes: 1,
        width,
    }
}

/// Leases everything, and has a second read begin.
fn reads_a_second(download: &mut DownloadState) -> Vec<(u64, Range<u32>)> {
    download.apply(at(0), lease(1, vec![0..200]));
    let mut started = download.apply(at(1), answered(1, true));
    started.extend(download.apply(at(10), two_are_allowed()));
    reads(&started)
}

#[test]
fn a_second_read_that_finds_no_room_costs_nothing() {
    let mut download = download(200);
    let second = reads_a_second(&mut download);
    assert_eq!(second.len(), 1);
    let read = second[0].0;
    let actions = download.apply(at(1000), DownloadEvent::NoRoom { read });
    assert_eq!(actions, [], "neither the first read nor the lease ends");
    let ended = |read| DownloadEvent::ReadEnded {
        read,
        result: Ok(()),
    };
    for index in 0..64 {
        download.apply(at(1001), DownloadEvent::ReadPiece { index });
    }
    let next = download.apply(at(1002), ended(1));
    let waits = matches!(
        &next[..],
        [
            DownloadAction::Read {
                is_additional: false,
                ..
            },
            ..
        ]
    );
    assert!(waits, "the next read waits for room: {next:?}");
}

/// Registries and their proxies may count connections.
#[test]
fn a_second_read_that_is_refused_does_not_end_the_first() {
    let mut download = download(200);
    let second = reads_a_second(&mut download);
    let refused = |read| DownloadEvent::ReadEnded {
        read,
        result: Err(ReturnReason::Unavailable),
    };
    assert_eq!(download.apply(at(1000), refused(second[0].0)), []);
    let retried_after = |download: &mut DownloadState, from: u64| {
        let mut tries = (from..)
            .step_by(100)
            .map(|ms| (ms - from, reads(&download.apply(at(ms), two_are_allowed()))));
        tries
            .find_map(|(waited, started)| Some((waited, started.first()?.0)))
            .unwrap()
    };
    assert_eq!(retried_after(&mut download, 1000), (2000, 3));
    download.apply(at(3000), refused(3));
    assert_eq!(retried_after(&mut download, 3000), (30_000, 4));
    download.apply(at(33_000), refused(1));
    let next = reads(&download.apply(at(33_000), refused(4)));
    assert_eq!(next, [(5, 0..8)], "one read waits out the outage");
    let ended = download.apply(at(40_000), refused(5));
    let returned = |action: &DownloadAction| {
        matches!(
            action,
            DownloadAction::Report(SessionInput::LeaseReturn(..))
        )
    };
    assert!(ended.iter().any(returned), "the last read ends the lease");
}

/// A node that takes over from a dead lease holder has no pieces yet.
#[test]
fn new_parent_delays_the_fallback() {
    let mut download = download(200);
    download.apply(at(0), parents(&[("dead", Role::Seed)]));
    let (reader, piece) = (1, Some(0));
    download.apply(at(0), DownloadEvent::Cursor { reader, piece });
    download.apply(at(4500), parents(&[("next", Role::Seed)]));
    let reads_at = (4600..).step_by(100).find(|ms| {
        let actions = download.apply(at(*ms), DownloadEvent::Tick);
        !reads(&actions).is_empty()
    });
    assert_eq!(reads_at, Some(7000));
}

#[test]
fn repeated_new_parents_delay_the_fallback_only_once() {
    let mut download = download(200);
    let (reader, piece) = (1, Some(0));
    download.apply(at(0), DownloadEvent::Cursor { reader, piece });
    let reads_at = (0..30).find(|second| {
        let name = format!("seed-{second}");
        let mut actions = download.apply(at(second * 1000), parents(&[(&name, Role::Seed)]));
        actions.extend(download.apply(at(second * 1000), DownloadEvent::Tick));
        !reads(&actions).is_empty()
    });
    assert_eq!(reads_at, Some(7));
}

#[test]
fn a_read_queued_at_the_registry_is_not_stalled() {
    let mut download = download(200);
    download.apply(at(0), lease(1, vec![0..200]));
    let mut reported = 0;
    for second in 1..120 {
        let now = at(second * 1000);
        let actions = download.apply(now, DownloadEvent::Tick);
        let queued = |action: &DownloadAction| matches!(action, DownloadAction::Report(SessionInput::Gained(reported)) if reported.queued);
        reported += actions.iter().filter(|action| queued(action)).count();
        let ended = actions
            .iter()
            .any(|action| matches!(action, DownloadAction::Fail(_)));
        assert!(!ended, "after {second} s");
    }
    assert!(reported >= 100, "the scheduler hears of it: {reported}");
}

#[test]
fn a_slow_child_does_not_pause_a_reader_with_a_client() {
    let mut download = download(200);
    let (reader, piece) = (1, Some(0));
    download.apply(at(0), DownloadEvent::Cursor { reader, piece });
    download.apply(at(0), lease(1, vec![0..200]));
    download.apply(at(0), DownloadEvent::Followed { has_children: true });
    for index in 0..64 {
        download.apply(at(2), DownloadEvent::ReadPiece { index });
    }
    let (read, result) = (1, Ok(()));
    let actions = download.apply(at(3), DownloadEvent::ReadEnded { read, result });
    assert_eq!(reads(&actions), [(2, 64..128)]);
}

#[test]
fn a_request_goes_on_to_the_end_of_a_lease_that_has_shrunk() {
    let mut download = download(20);
    download.apply(at(0), lease(1, vec![0..20]));
    let (read, ranged) = (1, true);
    download.apply(at(10), answered(read, ranged));
    assert_eq!(download.apply(at(20), lease(1, vec![0..16])), []);
    let cancelled_after = (0..20).find(|index| {
        let index = *index;
        let actions = download.apply(
            at(1000 * u64::from(index + 1)),
            DownloadEvent::ReadPiece { index },
        );
        actions.contains(&DownloadAction::CancelRead(1))
    });
    assert_eq!(cancelled_after, Some(15));
}

#[test]
fn a_trial_without_ranges_ends_after_its_bytes_and_is_reported_at_once() {
    let mut download = download(20);
    let DownloadEvent::Scheduler(TaskEvent::Lease(lease)) = lease(1, vec![18..20]) else {
        panic!("no lease");
    };
    let trial = Lease {
        trial_bytes: Some(2 * PIECE),
        ..lease
    };
    download.apply(at(0), DownloadEvent::Scheduler(TaskEvent::Lease(trial)));
    let (read, ranged) = (1, false);
    download.apply(at(1), answered(read, ranged));
    let piece = || DownloadEvent::ReadBytes {
        read,
        bytes: PIECE,
        width: ReadWidth::FIRST,
    };
    assert_eq!(download.apply(at(2), piece()), []);
    let actions = download.apply(at(3), piece());
    assert!(
        matches!(&actions[..], [DownloadAction::CancelRead(1), DownloadAction::Report(SessionInput::Gained(progress))] if progress.upstream_bytes == 2 * PIECE),
        "{actions:?}"
    );
}

#[test]
fn a_large_blob_is_read_by_one_request_until_ranges_are_known() {
    let mut download = download(200);
    let started = reads(&download.apply(at(0), lease(1, vec![0..200])));
    assert_eq!(started, [(1, 0..8)]);
    assert_eq!(reads(&download.apply(at(1), two_are_allowed())), []);
    let started = answered(1, true);
    assert_eq!(reads(&download.apply(at(2), started)), [(2, 8..16)]);
}

#[test]
fn an_upstream_without_ranges_is_read_in_one_stream() {
    let mut download = download(100);
    download.apply(at(0), lease(1, vec![0..100]));
    let actions = download.apply(at(1), answered(1, false));
    assert_eq!(reads(&actions), []);
    for index in 0..100 {
        assert_eq!(
            reads(&download.apply(at(2), DownloadEvent::ReadPiece { index })),
            []
        );
    }
    assert!(download.held().is_full());
}

#[test]
fn an_ignored_range_is_requested_again_until_upstream_ignores_all() {
    let mut download = download(200);
    download.apply(at(0), lease(1, vec![0..200]));
    download.apply(at(1), answered(1, true));
    download.apply(at(2), two_are_allowed());
    for read in 2..10 {
        let actions = download.apply(at(3), answered(read, false));
        assert!(actions.contains(&DownloadAction::CancelRead(read)));
        assert!(!actions.contains(&DownloadAction::CancelRead(1)));
        let again = reads(&actions);
        assert_eq!((again[0].0, again[0].1.start), (read + 1, 8));
    }
    let actions = download.apply(at(4), answered(10, false));
    assert!(actions.contains(&DownloadAction::CancelRead(1)));
    assert_eq!(reads(&actions), []);
}

#[test]
fn a_lease_that_shrinks_stops_what_is_outside_it() {
    let mut download = download(200);
    download.apply(at(0), lease(1, vec![0..200]));
    download.apply(at(1), answered(1, true));
    download.apply(at(2), two_are_allowed());
    let actions = download.apply(at(3), lease(1, vec![0..8]));
    assert!(
        actions.contains(&DownloadAction::CancelRead(2)),
        "{actions:?}"
    );
    assert!(
        !actions.contains(&DownloadAction::CancelRead(1)),
        "{actions:?}"
    );
}

#[test]
fn a_read_stops_at_the_end_of_its_lease_although_the_node_holds_the_rest() {
    let mut download = download(17);
    download.apply(at(0), lease(1, vec![0..16]));
    download.apply(at(1), lease(1, vec![0..8]));
    for index in 8..16 {
        download.apply(at(2), DownloadEvent::Arrived { index });
    }
    for index in 0..8 {
        let actions = download.apply(at(3), DownloadEvent::ReadPiece { index });
        let is_cancelled = actions.contains(&DownloadAction::CancelRead(1));
        assert_eq!(is_cancelled, index == 7, "{index}: {actions:?}");
    }
}

#[test]
fn a_reader_of_all_pieces_follows_parents_only_when_its_lease_ends_or_shrinks() {
    let subscribed = |actions: Vec<DownloadAction>| -> Vec<String> {
        let parents = actions.into_iter().filter_map(|action| match action {
            DownloadAction::Subscribe(parent) => Some(parent.id.to_string()),
            _ => None,
        });
        parents.collect()
    };
    let failed = DownloadEvent::ReadEnded {
        read: 1,
        result: Err(ReturnReason::Unavailable),
    };
    let revoked = DownloadEvent::Scheduler(TaskEvent::LeaseRevoked(1));
    for change in [failed, revoked, lease(2, vec![0..4])] {
        let mut download = download(8);
        download.apply(at(0), lease(1, vec![0..8]));
        for name in ["earlier", "newest"] {
            let actions = download.apply(at(1), parents(&[(name, Role::Mirror)]));
            assert!(subscribed(actions).is_empty());
        }
        assert_eq!(subscribed(download.apply(at(2), change)), ["newest"]);
    }
}

#[test]
fn a_read_whose_rest_may_be_in_flight_stops_when_the_new_reader_is_ahead() {
    let mut download = download(8);
    download.apply(at(0), lease(1, vec![0..8]));
    let (read, ranged) = (1, true);
    download.apply(at(1000), answered(read, ranged));
    download.apply(at(1000), lease(1, vec![0..1]));
    let actions = download.apply(at(1010), DownloadEvent::ReadPiece { index: 0 });
    assert!(!actions.contains(&DownloadAction::CancelRead(read)));
    let actions = download.apply(at(1011), DownloadEvent::Arrived { index: 1 });
    assert!(actions.contains(&DownloadAction::CancelRead(read)));
}

#[test]
fn a_reader_without_clients_fetches_only_the_pieces_beyond_its_lease() {
    let mut download = download(12);
    download.apply(at(0), lease(1, vec![4..11]));
    download.apply(at(1), parents(&[("a", Role::Mirror)]));
    let actions = download.apply(at(2), offer("a", 0..12, true));
    let wanted = fetches(&actions).into_iter().flat_map(|(.., want)| want);
    assert_eq!(Vec::from_iter(wanted), [11]);
}
