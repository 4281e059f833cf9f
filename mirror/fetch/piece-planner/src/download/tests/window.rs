//! Downloads into a window.

use super::*;

const WINDOW: u32 = 16;

fn plan(pieces: Range<u32>, parents: &[&str]) -> WindowPlan {
    let parents = parents.iter().map(|name| Parent {
        host: host(name, Role::Mirror),
        complete: true,
    });
    WindowPlan {
        role: WindowRole::Guest,
        length: WINDOW,
        pieces,
        parents: parents.collect(),
        owners: Vec::new(),
        can_store: false,
    }
}

fn closed(parent: &str, failure: Option<FailureKind>) -> DownloadEvent {
    DownloadEvent::LinkClosed {
        parent: parent.parse().unwrap(),
        failure,
    }
}

/// Passes 400 pieces from holders to a client, which each take the given milliseconds for a piece.
/// Returns the time, and the pieces that each holder has sent.
fn pass(holders: &[u64], client: u64) -> (u64, Vec<usize>) {
    let names = &["0", "1", "2", "3"][..holders.len()];
    let mut download = download(400);
    let answers = |actions: &[DownloadAction]| -> Vec<DownloadEvent> {
        let parents = actions.iter().filter_map(|action| match action {
            DownloadAction::Subscribe(parent) => Some(parent.id.as_str()),
            _ => None,
        });
        parents
            .flat_map(|name| [offer(name, 0..400, true), closed(name, None)])
            .collect()
    };
    let mut due = BTreeMap::from([(0, answers(&download.start_in_window(plan(0..400, names))))]);
    let mut sent = vec![0; holders.len()];
    let mut free_at = vec![0; holders.len()];
    let mut cursor = 0;
    for now in 0..60_000 {
        let mut events = due.remove(&now).unwrap_or_default();
        events.extend((now % 100 == 0).then_some(DownloadEvent::Tick));
        if now % client == 0 && download.held().contains(cursor) {
            cursor += 1;
            events.push(DownloadEvent::Cursor {
                reader: DownloadState::WINDOW_READER,
                piece: Some(cursor),
            });
        }
        let actions: Vec<_> = events
            .into_iter()
            .flat_map(|event| download.apply(at(now), event))
            .collect();
        assert!(reads(&actions).is_empty());
        assert!(
            !actions
                .iter()
                .any(|action| matches!(action, DownloadAction::Report(_)))
        );
        if actions.contains(&DownloadAction::Complete) {
            return (now, sent);
        }
        due.entry(now + 1).or_default().extend(answers(&actions));
        for (request, parent, wanted) in fetches(&actions) {
            assert!(wanted.iter().all(|index| *index < cursor + WINDOW));
            let holder: usize = parent.parse().unwrap();
            let run = wanted
                .chunk_by(|one, next| one + 1 == *next)
                .next()
                .unwrap();
            let pieces = run[0]..run[0] + run.len() as u32;
            sent[holder] += run.len();
            due.entry(now + 1).or_default().push(DownloadEvent::Chosen {
                request,
                pieces: pieces.clone(),
            });
            for index in pieces {
                free_at[holder] = free_at[holder].max(now) + holders[holder];
                due.entry(free_at[holder])
                    .or_default()
                    .push(DownloadEvent::Arrived { index });
            }
            due.entry(free_at[holder])
                .or_default()
                .push(DownloadEvent::RequestEnded {
                    request,
                    end: RequestEnd::Done,
                });
        }
    }
    panic!("the client is at piece {cursor}");
}

#[test]
fn slow_holders_hardly_delay_a_window() {
    let (alone, _) = pass(&[4], 1);
    for slow in [8, 15, 30, 100, 240, 1000, 20_000] {
        for holders in [&[slow, 4][..], &[slow, slow, slow, 4], &[4, slow]] {
            let (took, sent) = pass(holders, 1);
            assert!(
                took <= alone + 500,
                "{holders:?}: {took} ms for {alone}, {sent:?}"
            );
        }
    }
}

#[test]
fn equal_holders_share_a_window_however_fast_its_client_is() {
    for client in [1, 50] {
        let (_, sent) = pass(&[10; 4], client);
        assert!(
            sent.iter().all(|pieces| (70..130).contains(pieces)),
            "{sent:?}"
        );
        assert_eq!(sent.iter().sum::<usize>(), 400);
    }
    assert!(pass(&[10; 4], 1).0 * 3 < pass(&[10], 1).0);
}

#[test]
fn a_client_that_pauses_is_no_failure_of_the_cluster() {
    let mut download = download(100);
    download.start_in_window(plan(0..100, &["a"]));
    download.apply(at(0), offer("a", 0..100, true));
    for index in 0..WINDOW {
        download.apply(at(1), DownloadEvent::Arrived { index });
    }
    for second in 1..1000 {
        assert_eq!(download.apply(at(second * 1000), DownloadEvent::Tick), []);
    }
}

#[test]
fn a_window_reads_its_range_upstream_instead_of_using_untrusted_hashes() {
    let mut download = download(100);
    download.start_in_window(plan(10..90, &["a", "b"]));
    assert_eq!(download.apply(at(1), offer("a", 0..100, false)), []);
    assert_eq!(download.apply(at(2000), DownloadEvent::Tick), []);
    download.apply(at(2001), closed("a", None));
    let read = reads(&download.apply(at(2002), closed("b", Some(FailureKind::NotHeld))));
    assert_eq!(read, [(1, 10..90)]);
    let refused = DownloadEvent::ReadEnded {
        read: 1,
        result: Err(ReturnReason::Refused),
    };
    let failure = SourceFailure::NoSource(ReturnReason::Refused);
    assert!(
        download
            .apply(at(2003), refused)
            .contains(&DownloadAction::Fail(failure))
    );
}

#[test]
fn two_owners_are_asked_in_turn_after_the_holders() {
    let mut download = download(100);
    let mut actions = download.start_in_window(WindowPlan {
        owners: ["me", "x", "y", "z"]
            .map(|name| host(name, Role::Seed))
            .into(),

        ..plan(0..100, &["a"])
    });
    let mut asked = Vec::new();
    while let [DownloadAction::Subscribe(parent)] = &actions[..] {
        asked.push(parent.role);
        actions = download.apply(
            at(1),
            closed(parent.id.as_str(), Some(FailureKind::NotHeld)),
        );
    }
    assert_eq!(asked, [Role::Mirror, Role::Seed, Role::Seed]);
    assert_eq!(reads(&actions), [(1, 0..100)]);
}

fn member(can_store: bool) -> DownloadState {
    let mut download = download(100);
    download.start_in_window(WindowPlan {
        role: WindowRole::Member,
        owners: vec![host("seed", Role::Seed)],
        can_store,
        ..plan(0..100, &[])
    });
    download.apply(at(0), parents(&[("a", Role::Mirror)]));
    download
}

#[test]
fn untrusted_hashes_send_a_member_to_its_store_or_else_to_a_seed_and_then_upstream() {
    let [(_, with_room), (mut full, without)] = [true, false].map(|can_store| {
        let mut download = member(can_store);
        assert_eq!(download.apply(at(1), offer("a", 0..100, false)), []);
        let actions = download.apply(at(2000), DownloadEvent::Tick);
        (download, actions)
    });
    assert!(with_room.contains(&DownloadAction::Fail(SourceFailure::NeedsStore)));
    assert!(without.contains(&DownloadAction::Subscribe(host("seed", Role::Seed))));
    let mut waiting = full.apply(at(2100), offer("seed", 0..100, false));
    waiting.extend(full.apply(at(4000), DownloadEvent::Tick));
    assert!(fetches(&waiting).is_empty() && reads(&waiting).is_empty());
    full.apply(at(4001), closed("seed", None));
    assert_eq!(reads(&full.apply(at(4100), DownloadEvent::Tick)).len(), 1);
}

/// The scheduler may grant no lease for the dropped pieces.
#[test]
fn a_member_that_is_left_behind_reports_that_and_later_reads_without_a_lease() {
    let mut download = member(false);
    let position = darner_proto::position::DownloadPosition {
        is_window: true,
        first_kept: 30,
        first_missing: 40,
        end: 46,
        has_slow_client: false,
    };
    download.apply(
        at(1),
        DownloadEvent::ParentMoved {
            parent: "a".parse().unwrap(),
            position,
        },
    );
    let report = download.apply(at(100), DownloadEvent::Tick);
    assert!(
        matches!(&report[..], [DownloadAction::Report(SessionInput::Gained(progress))] if progress.stuck_at == Some(0))
    );
    let reads_at = (1..20).find(|second| {
        download.apply(at(second * 1000), reader_waits("a", Some(0)));
        !reads(&download.apply(at(second * 1000), DownloadEvent::Tick)).is_empty()
    });
    assert!(matches!(reads_at, Some(5..=7)), "{reads_at:?}");
}

#[test]
fn a_window_that_stays_short_of_memory_counts_as_slow() {
    for (length, is_slow) in [(WINDOW, false), (WindowPlan::MIN_LENGTH, true)] {
        let mut download = member(false);
        download.apply(at(0), DownloadEvent::WindowLength(length));
        download.apply(at(500), DownloadEvent::Tick);
        assert_eq!(download.window().unwrap().position.has_slow_client, is_slow);
    }
}
