//! Work that no client waits for gives way to the pieces that clients wait for.

use super::*;

#[test]
fn one_parent_is_asked_at_a_time() {
    let mut download = download(64);
    download.apply(at(0), DownloadEvent::Leeway(Leeway::OneTransfer));
    download.apply(at(0), parents(&[("a", Role::Seed), ("b", Role::Seed)]));
    let mut requests = fetches(&download.apply(at(1), offer("a", 0..64, true)));
    requests.extend(fetches(&download.apply(at(2), offer("b", 0..64, true))));
    let [(request, _, wanted)] = &requests[..] else {
        panic!("{requests:?}");
    };
    let first = wanted[0];
    let pieces = first..first + 1;
    let request = *request;
    download.apply(at(3), DownloadEvent::Chosen { request, pieces });
    assert!(fetches(&download.apply(at(4), DownloadEvent::Arrived { index: first })).is_empty());
    let end = RequestEnd::Done;
    let next = fetches(&download.apply(at(5), DownloadEvent::RequestEnded { request, end }));
    assert_eq!(next.len(), 1, "{next:?}");

    // No other download has priority any more.
    let more = fetches(&download.apply(at(100), DownloadEvent::Leeway(Leeway::Full)));
    assert!(more.len() > 1, "{more:?}");
}

#[test]
fn one_range_of_upstream_is_read_at_a_time() {
    let mut download = download(256);
    download.apply(at(0), DownloadEvent::Leeway(Leeway::OneTransfer));
    let all = 0..256;
    let started = reads(&download.apply(at(0), lease(1, vec![all])));
    let [(read, _)] = started[..] else {
        panic!("{started:?}");
    };
    let started = answered(read, true);
    assert!(reads(&download.apply(at(1), started)).is_empty());
    for index in 0..63 {
        assert!(reads(&download.apply(at(2), DownloadEvent::ReadPiece { index })).is_empty());
    }
    // Once the download stops yielding, the next read may overlap this one.
    assert_eq!(
        reads(&download.apply(at(100), DownloadEvent::Leeway(Leeway::Full))).len(),
        1
    );
}

#[test]
fn clients_here_or_at_a_child_make_a_download_awaited() {
    let mut download = download(4);
    assert_eq!(download.need(), Priority::Background);
    let (reader, piece) = (1, Some(0));
    download.apply(at(0), DownloadEvent::Cursor { reader, piece });
    assert_eq!(download.need(), Priority::Awaited);
    let piece = None;
    download.apply(at(1), DownloadEvent::Cursor { reader, piece });
    // The child's download may be a preheat too.
    download.apply(at(2), DownloadEvent::Followed { has_children: true });
    assert_eq!(download.need(), Priority::Background);
    download.apply(at(3), DownloadEvent::Wanted);
    download.apply(at(1000), DownloadEvent::Tick);
    assert_eq!(download.need(), Priority::Awaited);
    download.apply(at(2003), DownloadEvent::Tick);
    assert_eq!(download.need(), Priority::Background);
}

const PAUSED: DownloadEvent = DownloadEvent::Leeway(Leeway::Paused);

fn range(reader: u64, pieces: Range<u32>) -> DownloadEvent {
    let pieces = vec![pieces];
    DownloadEvent::Ranges { reader, pieces }
}

fn urgent(pieces: Range<u32>) -> AwaitedPieces {
    AwaitedPieces {
        all: vec![pieces.clone()],
        urgent: vec![pieces],
    }
}

/// The pieces of each request, and how the parent is to queue it.
fn requests(actions: &[DownloadAction]) -> Vec<(Vec<u32>, Priority)> {
    let request = |action: &DownloadAction| match action {
        DownloadAction::Fetch { want, priority, .. } => {
            Some((want.iter().map(|(index, _)| *index).collect(), *priority))
        }
        _ => None,
    };
    actions.iter().filter_map(request).collect()
}

fn told(actions: &[DownloadAction]) -> Vec<AwaitedPieces> {
    let told = |action: &DownloadAction| match action {
        DownloadAction::TellAwaited { pieces, .. } => Some(pieces.clone()),
        _ => None,
    };
    actions.iter().filter_map(told).collect()
}

#[test]
fn a_range_at_the_end_is_all_that_a_parent_is_asked_for() {
    let mut download = download(240);
    download.apply(at(0), range(1, 236..240));
    download.apply(at(0), parents(&[("seed", Role::Seed)]));
    let asked = requests(&download.apply(at(1), offer("seed", 0..240, true)));
    let expected = [vec![236, 237], vec![238, 239]];
    assert_eq!(asked, expected.map(|pieces| (pieces, Priority::Urgent)));
}

#[test]
fn a_range_does_not_wait_for_the_requests_of_a_whole_pull() {
    let mut download = download(240);
    let (reader, piece) = (1, Some(0));
    download.apply(at(0), DownloadEvent::Cursor { reader, piece });
    download.apply(at(0), parents(&[("seed", Role::Seed)]));
    let whole = requests(&download.apply(at(1), offer("seed", 0..240, true)));
    assert_eq!(whole.len(), 2);
    // A queued request names this piece, but the parent may choose any other.
    let named = whole[1].0[5];
    let asked = requests(&download.apply(at(2), range(2, named..named + 1)));
    assert_eq!(asked, [(vec![named], Priority::Urgent)]);
}

#[test]
fn an_only_parent_has_no_choice_but_the_next_pieces() {
    let mut download = download(240);
    let (reader, piece) = (1, Some(0));
    download.apply(at(0), DownloadEvent::Cursor { reader, piece });
    download.apply(at(0), parents(&[("seed", Role::Seed)]));
    for index in 1..16 {
        download.apply(at(0), DownloadEvent::Arrived { index });
    }
    let asked = requests(&download.apply(at(1), offer("seed", 0..240, true)));
    assert_eq!(asked[0], (vec![0], Priority::Awaited));
}

#[test]
fn a_client_that_reads_in_order_gets_pieces_ahead_and_is_not_urgent() {
    let mut download = download(400);
    for (reader, start) in [(1, 0), (2, 32), (3, 64)] {
        download.apply(at(0), range(reader, start..start + 32));
    }
    for index in 0..64 {
        download.apply(at(1), DownloadEvent::Arrived { index });
    }
    assert_eq!(download.need(), Priority::Awaited);
    download.apply(at(2), parents(&[("seed", Role::Seed)]));
    let told = told(&download.apply(at(3), offer("seed", 0..1, true)));
    let (all, urgent) = (vec![64..160], Vec::new());
    assert_eq!(told, [AwaitedPieces { all, urgent }]);
}

#[test]
fn a_parent_that_lacks_a_range_is_told_until_it_has_it() {
    let mut download = download(240);
    download.apply(at(0), range(1, 200..202));
    download.apply(at(0), parents(&[("seed", Role::Seed)]));
    let mut apply = |ms, event| told(&download.apply(at(ms), event));
    assert_eq!(apply(1, offer("seed", 0..1, true)), [urgent(200..202)]);
    assert_eq!(apply(500, DownloadEvent::Tick), []);
    assert_eq!(apply(1001, DownloadEvent::Tick), [urgent(200..202)]);
    apply(1002, offer("seed", 200..202, true));
    assert_eq!(apply(2100, DownloadEvent::Tick), []);
}

#[test]
fn a_client_that_joins_a_prefetch_is_announced_to_the_parent() {
    let mut download = download(4);
    download.apply(at(0), parents(&[("seed", Role::Seed)]));
    assert_eq!(told(&download.apply(at(1), offer("seed", 0..1, true))), []);
    let (reader, piece) = (1, Some(0));
    let told = told(&download.apply(at(2), DownloadEvent::Cursor { reader, piece }));
    let (all, urgent) = (vec![1..4], Vec::new());
    assert_eq!(told, [AwaitedPieces { all, urgent }]);
}

#[test]
fn a_lease_holder_reads_a_childs_range_and_then_goes_on_in_small_steps() {
    let mut download = download(240);
    download.apply(at(0), PAUSED);
    assert_eq!(reads(&download.apply(at(0), lease(1, vec![0..240]))), []);
    let started = download.apply(at(1), DownloadEvent::Awaited(urgent(100..102)));
    assert_eq!(reads(&started), [(1, 100..102)]);
    assert_eq!(reads(&download.apply(at(2), answered(1, true))), []);
    for index in 100..102 {
        download.apply(at(200), DownloadEvent::ReadPiece { index });
    }
    let (read, result) = (1, Ok(()));
    let ended = download.apply(at(200), DownloadEvent::ReadEnded { read, result });
    assert_eq!(reads(&ended), []);
    let rest = download.apply(at(2200), DownloadEvent::Leeway(Leeway::Full));
    assert_eq!(reads(&rest), [(2, 0..4)]);
}

#[test]
fn a_range_deep_in_a_running_read_replaces_that_read() {
    let mut download = download(240);
    download.set_later_requests(LaterRequests::Doubtful);
    let (reader, piece) = (1, Some(0));
    download.apply(at(0), DownloadEvent::Cursor { reader, piece });
    download.apply(at(0), lease(1, vec![0..240]));
    download.apply(at(1), answered(1, true));
    assert_eq!(download.apply(at(2), range(2, 50..51)), []);
    let actions = download.apply(at(252), DownloadEvent::Tick);
    assert!(actions.contains(&DownloadAction::CancelRead(1)));
    assert_eq!(reads(&actions)[..2], [(2, 50..51), (3, 0..50)]);
}

#[test]
fn a_pause_cancels_a_long_read_and_is_no_stall() {
    let mut download = download(240);
    download.apply(at(0), lease(1, vec![0..240]));
    download.apply(at(1), answered(1, true));
    assert_eq!(download.apply(at(2), PAUSED), []);
    let actions = download.apply(at(252), DownloadEvent::Tick);
    assert!(actions.contains(&DownloadAction::CancelRead(1)));
    for second in 1..60 {
        let actions = download.apply(at(second * 1000), DownloadEvent::Tick);
        let keeps_lease = matches!(
            &actions[..],
            [DownloadAction::Report(SessionInput::Gained(progress))] if progress.queued
        );
        assert!(keeps_lease, "after {second} s: {actions:?}");
    }
}

#[test]
fn a_pause_spares_the_read_of_a_registry_without_ranges() {
    let mut download = download(240);
    download.apply(at(0), lease(1, vec![0..240]));
    let (read, ranged) = (1, false);
    download.apply(at(1), answered(read, ranged));
    download.apply(at(2), PAUSED);
    let actions = download.apply(at(1000), DownloadEvent::Tick);
    assert!(!actions.contains(&DownloadAction::CancelRead(1)));
}
