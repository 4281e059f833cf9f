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
    assert_eq!(reads(&actions), [(1, 0..8)]);
    download
}

#[test]
fn a_fallback_ends_when_a_parent_offers_its_pieces_or_the_reader_gets_bytes() {
    for news in [offer("a", 0..1, true), reader_waits("a", Some(50))] {
        let mut download = stuck();
        for old in [
            offer("a", 100..101, true),
            offer("a", 1..2, false),
            reader_waits("a", Some(200)),
        ] {
            assert!(
                !download
                    .apply(at(5100), old)
                    .contains(&DownloadAction::CancelRead(1))
            );
        }
        let actions = download.apply(at(5100), news);
        assert!(
            actions.contains(&DownloadAction::CancelRead(1)),
            "{actions:?}"
        );
        assert_eq!(reads(&actions), []);
    }
}

#[test]
fn a_second_fallback_ends_only_with_a_piece() {
    let mut download = stuck();
    download.apply(at(5100), reader_waits("a", Some(0)));
    let read = reads(&download.apply(at(20_000), DownloadEvent::Tick))[0].0;
    let actions = download.apply(at(20_100), offer("a", 0..256, true));
    assert!(!actions.contains(&DownloadAction::CancelRead(read)) && !fetches(&actions).is_empty());
    let actions = download.apply(at(20_200), DownloadEvent::Arrived { index: 80 });
    assert!(actions.contains(&DownloadAction::CancelRead(read)));
}

#[test]
fn a_fallback_begins_with_short_requests_while_a_parent_answers() {
    let mut download = download(256);
    download.apply(at(0), parents(&[("a", Role::Seed)]));
    let (reader, piece) = (1, Some(0));
    download.apply(at(0), DownloadEvent::Cursor { reader, piece });
    download.apply(at(0), reader_waits("a", None));
    let mut next = reads(&download.apply(at(5000), DownloadEvent::Tick));
    for expected in [0..1, 1..3, 3..7] {
        let (read, pieces) = next.remove(0);
        assert_eq!(pieces, expected);
        for index in pieces {
            download.apply(at(5100), DownloadEvent::ReadPiece { index });
        }
        let result = Ok(());
        next = reads(&download.apply(at(5100), DownloadEvent::ReadEnded { read, result }));
    }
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
        let started = answered(tries, true);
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
        if actions.iter().any(|action| {
            matches!(
                action,
                DownloadAction::Probe { .. } | DownloadAction::Read { .. }
            )
        }) {
            assert!(tenth >= 300, "after {tenth} tenths of a second");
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
