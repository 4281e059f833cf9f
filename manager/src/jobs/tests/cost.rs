//! A benchmark: `cargo test --workspace --lib cost_of_keep_alives -- --ignored --nocapture`.

use tokio::time::Instant;

use super::*;

/// Each node sends two keep-alives, the second with reports. The time for one should not grow with
/// the job.
#[test]
#[ignore = "a measurement"]
fn cost_of_keep_alives() {
    for count in [50, 500, 5000] {
        let nodes: Vec<_> = (0..count).map(|number| format!("node-{number}")).collect();
        let mut job = job(&[]);
        job.limits.at_once = Some(1000);
        job.images = (0..4).map(|number| format!("r.test/a:{number}")).collect();
        for image in 0..4 {
            job.items.extend(
                nodes
                    .iter()
                    .map(|node| JobItem::new(image, node.clone(), false)),
            );
        }
        let (mut board, began) = (board(job), Instant::now());
        for node in &nodes {
            let orders = send_keep_alive(&mut board, 0, node, Vec::new());
            assert_eq!(orders.len(), 4);
            let done = orders.iter().map(|id| report(id, 10, OrderOutcome::Done));
            send_keep_alive(&mut board, 0, node, done.collect());
        }
        assert!(board.get("1a").unwrap().is_ended());
        println!(
            "{count} nodes: {:?} for each keep-alive",
            began.elapsed() / (2 * count)
        );
    }
}
