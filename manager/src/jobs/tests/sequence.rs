//! When seeds and mirrors begin, and the job's total meanwhile.

use super::*;

/// Whether the node has an order.
fn begins(board: &mut JobBoard, now: u64, node: &str) -> bool {
    !send_keep_alive(board, now, node, vec![]).is_empty()
}

fn send_report(board: &mut JobBoard, node: &str, outcome: OrderOutcome) {
    let given = send_keep_alive(board, 0, node, vec![]);
    let mut report = report(&given[0], 1, outcome);
    if matches!(report.outcome, OrderOutcome::Failed { .. }) {
        report.progress = OrderProgress::default();
    }
    send_keep_alive(board, 0, node, vec![report]);
    written(board);
}

#[test]
fn mirrors_begin_when_a_seed_has_resolved_the_image_and_the_total_stays() {
    let mut board = board(job(&[("a", true), ("b", true), ("mirror", false)]));
    let total = |board: &JobBoard| {
        let summary = board.get("1a").unwrap().summary();
        (summary.total_bytes, summary.total_is_partial)
    };
    assert!(begins(&mut board, 0, "a") && !begins(&mut board, 0, "mirror"));
    assert_eq!(total(&board), (0, true));
    for node in ["a", "mirror", "b"] {
        send_report(&mut board, node, OrderOutcome::Running);
        assert!(begins(&mut board, 0, "mirror"));
        assert_eq!(total(&board), (30, false));
    }
}

#[test]
fn mirrors_of_a_job_with_a_rate_limit_wait_for_the_whole_image() {
    let mut job = job(&[("seed", true), ("mirror", false)]);
    job.limits.bytes_per_second = Some(MIN_RATE);
    let mut board = board(job);
    send_report(&mut board, "seed", OrderOutcome::Running);
    assert!(!begins(&mut board, 0, "mirror"));
    send_report(&mut board, "seed", OrderOutcome::Done);
    assert!(begins(&mut board, 0, "mirror"));
}

#[test]
fn a_seed_that_cannot_resolve_an_image_retries_after_the_mirrors_have_tried() {
    let failure = OrderOutcome::Failed {
        why: "unknown CA".to_owned(),
        permanent: false,
    };
    for of_mirror in [OrderOutcome::Running, failure.clone()] {
        let mut board = board(job(&[("seed", true), ("mirror", false)]));
        send_report(&mut board, "seed", failure.clone());
        assert!(!begins(&mut board, BACKOFF_MS, "seed"));
        send_report(&mut board, "mirror", of_mirror);
        assert!(begins(&mut board, BACKOFF_MS, "seed"));
    }
}

#[test]
fn the_job_of_a_workload_opens_no_private_network_to_seeds() {
    for (by, by_operator) in [("ann", true), ("webhook/a", true), ("kubernetes/a", false)] {
        let mut board = board(Job {
            by: by.to_owned(),
            ..job(&[("seed", true)])
        });
        let actions = board.apply(
            0,
            BoardEvent::KeepAlive {
                node: "seed".to_owned(),
                reports: vec![],
            },
        );
        assert!(matches!(&actions[0], BoardAction::Order(it) if it[0].by_operator == by_operator));
    }
}
