//! The digests of a job's images.

use super::*;

#[test]
fn all_nodes_get_the_digest_that_the_first_node_resolved() {
    let mut board = board(job(&[("a", true), ("b", true), ("mirror", false)]));
    let digests = [b"first", b"later"].map(|content| Digest::sha256(content));
    let report_with_digest = |id: &OrderId, digest, outcome| {
        let mut report = report(id, 10, outcome);
        report.progress.manifest = Some(digest);
        report
    };
    let (a, b) = (
        send_keep_alive(&mut board, 0, "a", vec![]),
        send_keep_alive(&mut board, 0, "b", vec![]),
    );
    let running = report_with_digest(&a[0], digests[0], OrderOutcome::Running);
    send_keep_alive(&mut board, 1, "a", vec![running]);
    // The tag moved between the two nodes' requests.
    let done = report_with_digest(&b[0], digests[1], OrderOutcome::Done);
    send_keep_alive(&mut board, 1, "b", vec![done]);
    assert!(matches!(state(&board, 1), ItemState::Waiting { .. }));
    written(&mut board);
    let event = |node: &str, reports| BoardEvent::KeepAlive {
        node: node.to_owned(),
        reports,
    };
    let actions = board.apply(2 * BACKOFF_MS, event("b", vec![]));
    let Some(BoardAction::Order(orders)) = actions.first() else {
        panic!("{actions:?}");
    };
    assert_eq!(orders[0].id.attempt, 2);
    let expected = OrderTarget::Image {
        image: format!("r.test/a@{}", digests[0]).parse().unwrap(),
        platform: None,
        tag: Some("b".parse().unwrap()),
    };
    assert_eq!(orders[0].target, expected);
    let done = report_with_digest(&orders[0].id, digests[0], OrderOutcome::Done);
    send_keep_alive(&mut board, 2 * BACKOFF_MS, "b", vec![done]);
    assert_eq!(state(&board, 1), ItemState::Done);
    let digest = digests[0].to_string();
    assert_eq!(board.get("1a").unwrap().summary().digests, [Some(digest)]);
}
