//! Stalled downloads.

use super::*;

/// A download with a waiting client that has just detected a stall.
fn stuck() -> DownloadState {
    let mut download = download(256);
    download.apply(at(0), parents(&[("a", Role::Mirror)]));
    let reader = DownloadEvent::Cursor {
        reader: 1,
        piece: Some(0),
    };
    download.apply(at(0), reader);
    let actions = download.apply(at(5000), DownloadEvent::Tick);
    assert_eq!(reads(&actions), [(1, 0..64)]);
    download
}

#[test]
fn a_stuck_task_stops_reading_once_a_parent_delivers() {
    let mut download = stuck();
    // Parents are still asked for the pieces that are not being read.
    let requests = fetches(&download.apply(at(5100), offer("a", 0..256, true)));
    assert!(!requests.is_empty());
    assert!(
        requests
            .iter()
            .all(|(_, _, want)| want.iter().all(|index| *index >= 64)),
        "{requests:?}"
    );
    download.apply(at(5200), DownloadEvent::Arrived { index: 80 });
    for index in 0..64 {
        download.apply(at(5300), DownloadEvent::ReadPiece { index });
    }
    let ended = DownloadEvent::ReadEnded {
        read: 1,
        result: Ok(()),
    };
    assert_eq!(reads(&download.apply(at(5400), ended)), []);
    assert_eq!(reads(&download.apply(at(5500), DownloadEvent::Tick)), []);
}

#[test]
fn a_request_that_lasts_to_the_end_is_cancelled_once_a_parent_delivers() {
    let mut download = download(256);
    download.keep_requests_open();
    download.apply(at(0), parents(&[("a", Role::Mirror)]));
    let (reader, piece) = (1, Some(0));
    download.apply(at(0), DownloadEvent::Cursor { reader, piece });
    let actions = download.apply(at(5000), DownloadEvent::Tick);
    assert_eq!(reads(&actions), [(1, 0..256)]);
    assert!(!fetches(&download.apply(at(5100), offer("a", 0..256, true))).is_empty());
    let actions = download.apply(at(5200), DownloadEvent::Arrived { index: 80 });
    assert!(
        actions
            .iter()
            .any(|one| matches!(one, DownloadAction::CancelRead(1)))
    );
    assert_eq!(reads(&actions), []);
}

#[test]
fn a_stuck_task_keeps_reading_while_no_parent_delivers() {
    let mut download = stuck();
    for index in 0..64 {
        download.apply(at(5300), DownloadEvent::ReadPiece { index });
    }
    let ended = DownloadEvent::ReadEnded {
        read: 1,
        result: Ok(()),
    };
    assert_eq!(reads(&download.apply(at(5400), ended)).len(), 1);
}

#[test]
fn a_stuck_task_that_cannot_read_upstream_waits_for_others() {
    let mut download = stuck();
    let ended = DownloadEvent::ReadEnded {
        read: 1,
        result: Err(ReturnReason::Unavailable),
    };
    let actions = download.apply(at(5100), ended);
    assert!(
        !actions
            .iter()
            .any(|one| matches!(one, DownloadAction::Fail(_)))
    );
    assert!(!fetches(&download.apply(at(5200), offer("a", 0..256, true))).is_empty());
}

#[test]
fn a_stuck_task_that_can_never_read_upstream_fails_in_the_end() {
    let mut download = stuck();
    let mut tries = 1;
    for tenth in 51..=300 {
        // It answers, and sends nothing.
        let started = DownloadEvent::ReadAnswered {
            read: tries,
            ranged: true,
        };
        download.apply(at(tenth * 100), started);
        let ended = DownloadEvent::ReadEnded {
            read: tries,
            result: Err(ReturnReason::Unavailable),
        };
        download.apply(at(tenth * 100), ended);
        let actions = download.apply(at(tenth * 100), DownloadEvent::Tick);
        tries += reads(&actions).len() as u64;
        let failed = actions.contains(&DownloadAction::Fail(SourceFailure::Stalled));
        assert_eq!(failed, tenth == 300, "after {tenth} tenths of a second");
    }
    assert!(tries > 3, "{tries}");
}

#[test]
fn a_piece_that_comes_slowly_is_no_reason_to_read_upstream() {
    let mut download = download(4);
    let reader = DownloadEvent::Cursor {
        reader: 1,
        piece: Some(0),
    };
    download.apply(at(0), reader);
    for second in 1..20 {
        assert_eq!(
            reads(&download.apply(at(second * 1000), DownloadEvent::PartialPiece)),
            []
        );
        assert_eq!(
            reads(&download.apply(at(second * 1000 + 100), DownloadEvent::Tick)),
            []
        );
    }
}

#[test]
fn a_busy_parent_is_waited_for_and_not_forever() {
    let mut download = download(4);
    download.apply(at(0), parents(&[("a", Role::Seed)]));
    let reader = DownloadEvent::Cursor {
        reader: 1,
        piece: Some(0),
    };
    download.apply(at(0), reader);
    let mut requests = fetches(&download.apply(at(1), offer("a", 0..4, true)));
    for tenth in 1..400 {
        let now = at(tenth * 100);
        let mut actions = Vec::new();
        for (request, _, _) in std::mem::take(&mut requests) {
            let end = RequestEnd::Busy { again: None };
            actions.extend(download.apply(now, DownloadEvent::RequestEnded { request, end }));
        }
        actions.extend(download.apply(now, DownloadEvent::Tick));
        requests = fetches(&actions);
        if !reads(&actions).is_empty() {
            assert!(tenth > 300, "after {tenth} tenths of a second");
            return;
        }
    }
    panic!("a client waits forever");
}

#[test]
fn a_stuck_task_reads_upstream_itself_only_when_a_client_waits() {
    for waits in [true, false] {
        let mut download = download(4);
        if waits {
            download.apply(
                at(0),
                DownloadEvent::Cursor {
                    reader: 1,
                    piece: Some(0),
                },
            );
        }
        let actions = download.apply(at(5000), DownloadEvent::Tick);
        assert_eq!(!reads(&actions).is_empty(), waits);
    }
}
