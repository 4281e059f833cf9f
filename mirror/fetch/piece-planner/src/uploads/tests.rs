use std::ops::Range;

use darner_proto::digest::Digest;
use darner_proto::geometry::{Geometry, MIN_PIECE_LENGTH};
use darner_proto::piece_set::PieceSet;

use super::*;

pub(super) fn at(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub(super) fn task() -> TaskId {
    Digest::sha256(b"content")
}

fn geometry(pieces: u64) -> Geometry {
    Geometry::of(pieces * MIN_PIECE_LENGTH)
}

pub(super) fn holding(held: &PieceSet, source: bool) -> Holding<'_> {
    Holding {
        task: task(),
        geometry: geometry(u64::from(held.pieces())),
        held,
        source,
    }
}

#[test]
fn a_new_piece_of_a_source_goes_to_one_child_at_first() {
    let mut uploads = Uploads::new(16);
    let mut held = PieceSet::empty(4);
    for child in [1, 2] {
        uploads.apply(
            at(0),
            UploadEvent::Watched {
                is_window: false,
                child: UploadChildId(child),
                holding: holding(&held, true),
            },
        );
    }
    for piece in [0, 1] {
        held.insert(piece);
        uploads.apply(at(1), UploadEvent::Has(holding(&held, true)));
    }
    let of = |uploads: &Uploads, child, ms| {
        let withheld = uploads.withheld(at(ms), &task(), UploadChildId(child));
        withheld.map(|withheld| withheld.pieces.iter().collect::<Vec<_>>())
    };
    assert_eq!(of(&uploads, 1, 2), Some(vec![1]));
    assert_eq!(of(&uploads, 2, 2), Some(vec![0]));
    assert_eq!(of(&uploads, 1, 100), None);
}

#[test]
fn layers_of_one_piece_go_to_all_children_in_turn() {
    let mut uploads = Uploads::new(16);
    let (none, all) = (PieceSet::empty(1), PieceSet::full(1));
    let mut layers = [0; 4];
    for layer in 0..12u8 {
        let task = Digest::sha256(&[layer]);
        let of_layer = |held| Holding {
            task,
            ..holding(held, true)
        };
        for child in 0..4 {
            let (child, holding) = (UploadChildId(child), of_layer(&none));
            uploads.apply(
                at(0),
                UploadEvent::Watched {
                    is_window: false,
                    child,
                    holding,
                },
            );
        }
        uploads.apply(at(1), UploadEvent::Has(of_layer(&all)));
        let mut owners = (0..4).filter(|child| {
            uploads
                .withheld(at(2), &task, UploadChildId(*child))
                .is_none()
        });
        layers[owners.next().expect("one child has it") as usize] += 1;
        assert_eq!(owners.next(), None);
    }
    assert_eq!(layers, [3; 4]);
}

fn ask(
    uploads: &mut Uploads,
    ms: u64,
    request: u64,
    child: u64,
    want: Range<u32>,
) -> Vec<UploadAction> {
    ask_for(uploads, ms, request, child, want, true)
}

fn ask_for(
    uploads: &mut Uploads,
    ms: u64,
    request: u64,
    child: u64,
    want: Range<u32>,
    awaited: bool,
) -> Vec<UploadAction> {
    let held = PieceSet::full(4);
    uploads.apply(
        at(ms),
        UploadEvent::Asked {
            is_window: false,
            request,
            child: UploadChildId(child),
            priority: if awaited {
                Priority::Awaited
            } else {
                Priority::Background
            },
            holding: holding(&held, true),
            want: &[want],
        },
    )
}

/// Advances the time until the action, which must be the next one.
fn until_action(uploads: &mut Uploads, action: UploadAction) -> Duration {
    loop {
        let due = uploads.next().expect("a request is queued");
        let actions = uploads.apply(due, UploadEvent::Tick);
        if !actions.is_empty() {
            assert_eq!(actions, [action]);
            return due;
        }
    }
}

#[test]
fn a_second_copy_waits_while_the_first_is_passed_on() {
    let mut uploads = Uploads::new(16);
    let send = |request, piece| UploadAction::Send {
        request,
        pieces: piece..piece + 1,
    };
    assert_eq!(ask(&mut uploads, 0, 1, 1, 0..2), [send(1, 0)]);
    assert_eq!(ask(&mut uploads, 1, 2, 2, 0..2), [send(2, 1)]);
    assert_eq!(ask(&mut uploads, 2, 3, 3, 0..2), []);
    let again = Duration::ZERO;
    let busy = UploadAction::Busy { request: 3, again };
    let due = until_action(&mut uploads, busy);
    let later = due.as_millis() as u64 + 1;
    // The uplink is busy with pieces that no other node has.
    assert_eq!(ask(&mut uploads, later, 4, 3, 0..2), []);
    let sent = uploads.apply(at(later + 1), UploadEvent::Sent { request: 1 });
    assert_eq!(sent, [send(4, 0)]);
}

#[test]
fn a_child_may_queue_two_requests() {
    let mut uploads = Uploads::new(1);
    assert_eq!(ask(&mut uploads, 0, 1, 1, 0..1).len(), 1);
    assert_eq!(ask(&mut uploads, 0, 2, 2, 1..4), []);
    assert_eq!(ask(&mut uploads, 0, 3, 2, 1..4), []);
    let third = ask(&mut uploads, 0, 4, 2, 1..4);
    assert!(matches!(third[..], [UploadAction::Busy { request: 4, .. }]));
}

/// Completes uploads until none starts any more. Returns the order in which they started.
fn served(uploads: &mut Uploads, ms: u64, first: u64) -> Vec<u64> {
    let (mut order, mut request) = (vec![first], first);
    loop {
        let actions = uploads.apply(at(ms), UploadEvent::Sent { request });
        let started = actions.iter().find_map(|action| match action {
            UploadAction::Send { request, .. } => Some(*request),
            _ => None,
        });
        let Some(next) = started else { return order };
        request = next;
        order.push(next);
    }
}

#[test]
fn background_requests_are_served_last() {
    let mut uploads = Uploads::new(1);
    assert_eq!(ask(&mut uploads, 0, 1, 1, 0..1).len(), 1);
    for (request, awaited) in [(2, false), (3, false), (4, true), (5, true)] {
        let actions = ask_for(&mut uploads, 1, request, request, 0..4, awaited);
        assert_eq!(actions, []);
    }
    assert_eq!(served(&mut uploads, 2, 1), [1, 4, 5, 2, 3]);
}

#[test]
fn background_requests_do_not_starve() {
    let mut uploads = Uploads::new(1);
    assert_eq!(ask(&mut uploads, 0, 1, 1, 0..1).len(), 1);
    assert_eq!(ask_for(&mut uploads, 1, 2, 2, 0..4, false), []);
    let waited = 2 + MAX_DEFERRAL.as_millis() as u64;
    assert_eq!(ask(&mut uploads, waited, 3, 3, 0..4), []);
    assert_eq!(served(&mut uploads, waited, 1), [1, 2, 3]);
}

/// On an uplink that needs a third of a second per piece, a source repeats a piece only after it
/// has sent every waiting piece once, even if all requests have waited for more than a second.
#[test]
fn on_a_slow_link_too_a_source_sends_everything_once_before_anything_twice() {
    let mut uploads = Uploads::new(1);
    let (mut now, mut request) = (0, 100);
    let mut held = PieceSet::empty(16);
    let ask = |uploads: &mut Uploads, now, number, want: Range<u32>, held: &PieceSet| {
        let want = [want];
        let event = UploadEvent::Asked {
            is_window: false,
            request: number,
            child: UploadChildId(number),
            priority: Priority::Awaited,
            holding: holding(held, true),
            want: &want,
        };
        uploads.apply(at(now), event)
    };
    held.insert_range(0..8);
    // The source first measures its speed.
    for piece in 0..8 {
        ask(&mut uploads, now, request, piece..piece + 1, &held);
        now += 333;
        uploads.apply(at(now), UploadEvent::Sent { request });
        request += 1;
    }
    held.insert_range(8..16);
    // Request 2 is for a piece that was sent before, the others are for new ones.
    ask(&mut uploads, now, 1, 8..9, &held);
    ask(&mut uploads, now, 2, 0..1, &held);
    for number in 3..10 {
        let piece = 6 + number as u32;
        ask(&mut uploads, now, number, piece..piece + 1, &held);
    }
    let (mut order, mut request) = (vec![1], 1);
    for _ in 0..8 {
        now += 333;
        let actions = uploads.apply(at(now), UploadEvent::Sent { request });
        let started = actions.iter().find_map(|action| match action {
            UploadAction::Send { request, .. } => Some(*request),
            _ => None,
        });
        request = started.expect("a request is queued");
        order.push(request);
    }
    assert_eq!(order, [1, 3, 4, 5, 6, 7, 8, 9, 2]);
}

#[test]
fn a_full_queue_drops_background_requests() {
    let mut uploads = Uploads::new(1);
    ask(&mut uploads, 0, 1, 1, 0..1);
    let queue_capacity = uploads.queue_capacity() as u64;
    for request in 2..2 + queue_capacity {
        let awaited = request % 2 == 0;
        let queued = ask_for(&mut uploads, 0, request, request, 0..4, awaited);
        assert_eq!(queued, []);
    }
    let (last, next) = (1 + queue_capacity, 2 + queue_capacity);
    let last = if last % 2 == 1 { last } else { last - 1 };
    let busy = |actions: &[UploadAction]| match actions {
        [UploadAction::Busy { request, .. }] => *request,
        other => panic!("{other:?}"),
    };
    let background = ask_for(&mut uploads, 0, next, next, 0..4, false);
    assert_eq!(busy(&background), next);
    let awaited = ask(&mut uploads, 0, next + 1, next + 1, 0..4);
    assert_eq!(busy(&awaited), last);
    assert_eq!(uploads.waiting() as u64, queue_capacity);
}

/// A request to a seed that holds all of a large content.
fn ask_large(
    uploads: &mut Uploads,
    ms: u64,
    request: u64,
    priority: Priority,
    piece: u32,
) -> Vec<UploadAction> {
    let held = PieceSet::full(100);
    let event = UploadEvent::Asked {
        is_window: false,
        request,
        child: UploadChildId(request),
        priority,
        holding: holding(&held, true),
        want: &[piece..piece + 1],
    };
    uploads.apply(at(ms), event)
}

#[test]
fn an_urgent_request_passes_a_full_queue_even_for_a_second_copy() {
    let mut uploads = Uploads::new(3);
    ask_large(&mut uploads, 0, 0, Priority::Awaited, 99);
    uploads.apply(at(1), UploadEvent::Sent { request: 0 });
    for piece in 1..=30 {
        ask_large(&mut uploads, 5000, piece.into(), Priority::Awaited, piece);
    }
    let displaced = ask_large(&mut uploads, 5001, 31, Priority::Urgent, 99);
    assert!(matches!(
        displaced[..],
        [UploadAction::Busy { request: 30, .. }]
    ));
    let next = uploads.apply(at(5002), UploadEvent::Sent { request: 1 });
    let (request, pieces) = (31, 99..100);
    assert_eq!(next, [UploadAction::Send { request, pieces }]);
}

#[test]
fn background_uploads_take_turns_with_pauses_while_a_client_is_served() {
    let mut uploads = Uploads::new(8);
    ask_large(&mut uploads, 0, 1, Priority::Awaited, 1);
    assert_eq!(
        ask_large(&mut uploads, 0, 2, Priority::Background, 2).len(),
        1
    );
    for piece in 3..6 {
        assert_eq!(
            ask_large(&mut uploads, 0, piece.into(), Priority::Background, piece),
            []
        );
    }
    assert_eq!(uploads.apply(at(20), UploadEvent::Sent { request: 2 }), []);
    let (request, pieces) = (3, 3..4);
    let resumed_at = until_action(&mut uploads, UploadAction::Send { request, pieces });
    assert_eq!(resumed_at, at(100));
    uploads.apply(at(110), UploadEvent::Sent { request: 1 });
    assert_eq!(uploads.next(), Some(at(360)));
    assert_eq!(uploads.apply(at(360), UploadEvent::Tick).len(), 2);
}

#[test]
fn runs_are_longer_while_only_one_child_is_served() {
    let mut uploads = Uploads::new(16);
    // A piece takes 10 ms.
    for request in 0..32 {
        let piece = request as u32 % 4;
        ask(&mut uploads, request * 10, request, 1, piece..piece + 1);
        uploads.apply(at(request * 10 + 10), UploadEvent::Sent { request });
    }
    for (request, child, pieces) in [(100, 1, 0..4), (101, 2, 0..1)] {
        let actions = ask(&mut uploads, 1000, request, child, 0..4);
        assert_eq!(actions, [UploadAction::Send { request, pieces }]);
    }
}

/// A child with a window asks a complete source for one of 64 pieces.
fn ask_in_window(uploads: &mut Uploads, ms: u64, child: u64, piece: u32) -> Vec<UploadAction> {
    let held = PieceSet::full(64);
    let event = UploadEvent::Asked {
        request: child,
        child: UploadChildId(child),
        priority: Priority::Awaited,
        is_window: true,
        holding: holding(&held, true),
        want: &[piece..piece + 1],
    };
    uploads.apply(at(ms), event)
}

#[test]
fn three_windows_are_served_at_a_time_and_unsent_pieces_first() {
    let mut uploads = Uploads::new(16);
    let started = [(1, 0), (2, 0), (3, 0), (4, 0), (5, 9)]
        .map(|(child, piece)| ask_in_window(&mut uploads, 0, child, piece).len());
    assert_eq!(started, [1, 1, 1, 0, 0]);
    let next = uploads.apply(at(5), UploadEvent::Sent { request: 1 });
    assert_eq!(
        next,
        [UploadAction::Send {
            request: 5,
            pieces: 9..10
        }]
    );
    // The other children have stalled.
    assert_eq!(
        until_action(
            &mut uploads,
            UploadAction::Send {
                request: 4,
                pieces: 0..1
            }
        ),
        WINDOW_TURN
    );
}

#[test]
fn no_piece_is_reserved_for_a_window_or_withheld_from_it() {
    let mut uploads = Uploads::new(16);
    let (none, all) = (PieceSet::empty(4), PieceSet::full(4));
    for (child, is_window) in [(1, true), (2, false)] {
        let (child, holding) = (UploadChildId(child), holding(&none, true));
        uploads.apply(
            at(0),
            UploadEvent::Watched {
                child,
                is_window,
                holding,
            },
        );
    }
    uploads.apply(at(1), UploadEvent::Has(holding(&all, true)));
    assert_eq!(
        [1, 2].map(|child| uploads.withheld(at(2), &task(), UploadChildId(child))),
        [None, None]
    );
}
