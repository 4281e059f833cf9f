//! How a lease is read: in order, with as many parallel requests as raise the throughput.

use super::*;

#[test]
fn a_reader_waits_for_its_children_but_not_for_ever() {
    let mut download = download(200);
    download.apply(at(0), lease(1, vec![0..200]));
    download.apply(at(0), DownloadEvent::Followed { has_children: true });
    let ranged = true;
    download.apply(at(0), DownloadEvent::ReadAnswered { read: 1, ranged });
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
    assert_eq!(reads(&download.apply(at(0), cursor(390))), []);
    let started = reads(&download.apply(at(0), lease(1, vec![0..400])));
    assert_eq!(started, [(1, 390..400)]);
    let ranged = true;
    let started = reads(&download.apply(at(1), DownloadEvent::ReadAnswered { read: 1, ranged }));
    assert_eq!(started, [(2, 0..64)], "the rest in order");
    for index in 390..400 {
        download.apply(at(2), DownloadEvent::ReadPiece { index });
    }
    let started = reads(&download.apply(at(3), cursor(200)));
    assert!(started.contains(&(3, 200..264)), "{started:?}");
    let started = reads(&download.apply(at(4), cursor(300)));
    assert_eq!(started, [], "one at a time");
}

/// Leases everything, and delivers ranged bytes until a second read is tried.
fn reads_a_second(download: &mut DownloadState) -> Vec<(u64, Range<u32>)> {
    download.apply(at(0), lease(1, vec![0..200]));
    let mut started = download.apply(
        at(1),
        DownloadEvent::ReadAnswered {
            read: 1,
            ranged: true,
        },
    );
    for ms in (10..1000).step_by(10) {
        let node = NodeUpstreamTotals {
            bytes: ms << 10,
            reads: 1,
        };
        let bytes = 10 << 10;
        started.extend(download.apply(at(ms), DownloadEvent::ReadBytes { bytes, node }));
    }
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
    let bytes = |ms: u64| {
        let node = NodeUpstreamTotals {
            bytes: ms << 10,
            reads: 1,
        };
        let bytes = 10 << 10;
        DownloadEvent::ReadBytes { bytes, node }
    };
    for ms in (1010..20_000).step_by(10) {
        let more = reads(&download.apply(at(ms), bytes(ms)));
        assert_eq!(more, [], "asked for again after {} ms", ms - 1000);
    }
    let ended = download.apply(at(20_000), refused(1));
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
    download.apply(at(10), DownloadEvent::ReadAnswered { read, ranged });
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
    download.apply(at(1), DownloadEvent::ReadAnswered { read, ranged });
    let piece = || DownloadEvent::ReadBytes {
        bytes: PIECE,
        node: NodeUpstreamTotals::default(),
    };
    assert_eq!(download.apply(at(2), piece()), []);
    let actions = download.apply(at(3), piece());
    assert!(
        matches!(&actions[..], [DownloadAction::CancelRead(1), DownloadAction::Report(SessionInput::Gained(progress))] if progress.upstream_bytes == 2 * PIECE),
        "{actions:?}"
    );
}

/// Delivers upstream bytes every 10 ms, as the driver would, at a rate that depends on the number of reads. Returns
/// each read with its start time in milliseconds.
fn read_all(pieces: u32, rate: impl Fn(usize) -> u64) -> Vec<(u64, Range<u32>)> {
    let mut download = download(u64::from(pieces));
    let mut began = Vec::new();
    let mut open: BTreeMap<u64, (Range<u32>, u64)> = BTreeMap::new();
    let mut actions = download.apply(at(0), lease(1, vec![0..pieces]));
    let mut node = NodeUpstreamTotals::default();
    for ms in (0u64..).step_by(10) {
        let mut answered = Vec::new();
        for (read, pieces) in reads(&actions) {
            began.push((ms, pieces.clone()));
            open.insert(read, (pieces, 0));
            let ranged = true;
            answered.extend(download.apply(at(ms), DownloadEvent::ReadAnswered { read, ranged }));
        }
        actions = answered;
        assert!(open.len() <= 4, "{open:?}");
        let bytes = rate(open.len()) / 100 / open.len().max(1) as u64;
        node.reads = u32::try_from(open.len()).expect("few");
        for read in open.keys().copied().collect::<Vec<_>>() {
            node.bytes += bytes;
            actions.extend(download.apply(at(ms), DownloadEvent::ReadBytes { bytes, node }));
            let (pieces, got) = open.get_mut(&read).expect("open");
            *got += bytes;
            while *got >= PIECE && pieces.start < pieces.end {
                *got -= PIECE;
                let index = pieces.start;
                pieces.start += 1;
                actions.extend(download.apply(at(ms), DownloadEvent::ReadPiece { index }));
            }
            if pieces.start == pieces.end {
                open.remove(&read);
                let result = Ok(());
                actions.extend(download.apply(at(ms), DownloadEvent::ReadEnded { read, result }));
            }
        }
        if download.held().is_full() {
            return began;
        }
        assert!(ms < 600_000, "it does not end: {open:?}");
    }
    began
}

#[test]
fn a_blob_is_read_in_order_where_the_link_is_the_limit() {
    let began = read_all(256, |_| 125_000_000);
    let firsts: Vec<_> = began.iter().map(|(_, pieces)| pieces.start).collect();
    assert!(firsts.is_sorted(), "{began:?}");
    // Trying parallel reads adds no requests.
    assert!(began.len() <= 256 / 16 + 2, "{began:?}");
    // The next one is asked for before the one before is over: there are no gaps.
    let took = began.last().map(|(ms, _)| *ms).expect("reads");
    assert!(took < 2200, "{began:?}");
}

#[test]
fn several_are_read_at_once_where_each_connection_is_limited() {
    let began = read_all(256, |open| 10_000_000 * open as u64);
    let took = began.last().map(|(ms, _)| *ms).expect("reads");
    assert!(took < 256 * 1000 / 38 + 1500, "{began:?}");
    // The last ones are short, so that a client that reads in order has all but the end.
    let last = began.iter().map(|(_, pieces)| pieces.len()).rev().take(3);
    assert!(last.max() <= Some(4), "{began:?}");
}

#[test]
fn a_large_blob_is_read_by_one_request_until_ranges_are_known() {
    let mut download = download(200);
    let started = reads(&download.apply(at(0), lease(1, vec![0..200])));
    assert_eq!(started, [(1, 0..64)]);
    for index in 0..63 {
        assert_eq!(
            reads(&download.apply(at(1), DownloadEvent::ReadPiece { index })),
            []
        );
    }
    let ranged = true;
    let started = DownloadEvent::ReadAnswered { read: 1, ranged };
    assert_eq!(reads(&download.apply(at(2), started)), [(2, 64..128)]);
}

#[test]
fn an_upstream_without_ranges_is_read_in_one_stream() {
    let mut download = download(100);
    download.apply(at(0), lease(1, vec![0..100]));
    let actions = download.apply(
        at(1),
        DownloadEvent::ReadAnswered {
            read: 1,
            ranged: false,
        },
    );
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
    let answered = |read, ranged| DownloadEvent::ReadAnswered { read, ranged };
    let mut download = download(200);
    download.apply(at(0), lease(1, vec![0..200]));
    download.apply(at(1), answered(1, true));
    for index in 0..60 {
        download.apply(at(2), DownloadEvent::ReadPiece { index });
    }
    for read in 2..10 {
        let actions = download.apply(at(3), answered(read, false));
        assert!(actions.contains(&DownloadAction::CancelRead(read)));
        assert!(!actions.contains(&DownloadAction::CancelRead(1)));
        let again = reads(&actions);
        assert_eq!((again[0].0, again[0].1.start), (read + 1, 64));
    }
    let actions = download.apply(at(4), answered(10, false));
    assert!(actions.contains(&DownloadAction::CancelRead(1)));
    assert_eq!(reads(&actions), []);
}

#[test]
fn a_lease_that_shrinks_stops_what_is_outside_it() {
    let mut download = download(200);
    download.apply(at(0), lease(1, vec![0..200]));
    let ranged = true;
    download.apply(at(1), DownloadEvent::ReadAnswered { read: 1, ranged });
    for index in 0..60 {
        download.apply(at(2), DownloadEvent::ReadPiece { index });
    }
    let actions = download.apply(at(3), lease(1, vec![0..64]));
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
