use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn chain(name: char) -> Digest {
    Digest::sha256(&[name as u8])
}

/// Each letter is a layer. A capital one is ten times as large.
fn layers(names: &str) -> Vec<MissingLayer> {
    let layer = |name: char| MissingLayer {
        chain_id: chain(name),
        size: if name.is_uppercase() { 100 } else { 10 },
    };
    names.chars().map(layer).collect()
}

fn apply(board: &mut JobBoard, now: Instant, id: JobId, names: &str) -> Admission {
    board.apply(now, id, &layers(names), &HashSet::new(), 3)
}

fn claims(board: &JobBoard, id: JobId) -> String {
    ('A'..='z')
        .filter(|name| board.has_claim(id, chain(*name)))
        .collect()
}

#[test]
fn the_large_image_is_unpacked_wherever_it_comes_among_small_ones() {
    for position in 0..10 {
        let (mut board, now) = (JobBoard::default(), Instant::now());
        for (id, name) in (0..10).zip('a'..) {
            let name = if id == position { 'L' } else { name };
            if apply(&mut board, now, id, &name.to_string()) != Admission::Start {
                board.end(id);
            }
        }
        let staying = Vec::from_iter(
            board
                .jobs
                .keys()
                .filter(|id| !board.must_yield(now + SHORT_GRACE, **id)),
        );
        assert!(
            staying.len() == 2 && staying.contains(&&position),
            "{position}: {staying:?}"
        );
    }
}

#[test]
fn a_displaced_job_gets_longer_if_it_is_half_done_and_stays_if_a_place_becomes_free() {
    let (mut board, now) = (JobBoard::default(), Instant::now());
    for (id, names) in [(1, "a"), (2, "bc"), (3, "L")] {
        assert_eq!(apply(&mut board, now, id, names), Admission::Start);
    }
    let yields =
        |board: &JobBoard| [1, 2, 20].map(|seconds| board.must_yield(now + seconds * SECOND, 1));
    assert_eq!(yields(&board), [false, true, true]);
    board.half_done(1);
    assert_eq!(yields(&board), [false, false, true]);
    board.end(2);
    assert_eq!(yields(&board), [false; 3]);
}

#[test]
fn places_follow_the_download_slots_up_to_a_bound() {
    for (slots, places) in [(2, 1), (3, 2), (6, 5), (usize::MAX, MAX_PLACES)] {
        let (mut board, now) = (JobBoard::default(), Instant::now());
        let started = (0..20).zip('a'..).filter(|(id, name)| {
            board.apply(now, *id, &layers(&name.to_string()), &HashSet::new(), slots)
                == Admission::Start
        });
        assert_eq!(started.count(), places);
    }
}

#[test]
fn a_third_pull_waits_for_a_shared_base_and_then_containerd_gets_all_of_that_base() {
    let (mut board, now) = (JobBoard::default(), Instant::now());
    assert_eq!(
        [(1, "ABx"), (2, "ABy"), (3, "ABz")].map(|(id, names)| apply(&mut board, now, id, names)),
        [Admission::Start, Admission::Start, Admission::Wait]
    );
    assert_eq!([1, 2, 3].map(|id| claims(&board, id)), ["ABx", "y", ""]);
    assert!(board.is_awaited(1, chain('A')) && !board.is_awaited(1, chain('x')));
    assert_eq!(apply(&mut board, now + SECOND, 3, "ABz"), Admission::Wait);
    assert_eq!(
        apply(&mut board, now + SHORT_GRACE, 3, "ABz"),
        Admission::NoPlace
    );
    board.end(3);
    // The third pull may have been cancelled.
    assert_eq!(claims(&board, 1), "ABx");
    board.containerd_unpacks(&[chain('A')].into());
    assert_eq!([1, 2].map(|id| claims(&board, id)), ["x", "y"]);
}

#[test]
fn a_new_job_leaves_to_containerd_what_that_has_begun() {
    let (mut board, now) = (JobBoard::default(), Instant::now());
    apply(&mut board, now, 1, "abc");
    board.end(1);
    let at_base = HashSet::from([chain('a')]);
    assert_eq!(
        board.apply(now, 2, &layers("ab"), &at_base, 3),
        Admission::NothingToDo
    );
    assert_eq!(
        board.apply(now, 3, &layers("abL"), &at_base, 3),
        Admission::Start
    );
    assert_eq!(claims(&board, 3), "L");
}
