//! The job board.

use std::collections::BTreeSet;

use darner_api::jobs::{ATTEMPTS, BACKOFF_MS, ItemState, JobItem, JobLimits, MIN_RATE};
use darner_api::name::Name;
use darner_proto::digest::Digest;
use darner_proto::id::Host;
use darner_proto_reports::preheat::{
    BlobInTransfer, MAX_ORDERS, OrderId, OrderOutcome, OrderProgress, OrderStage, OrderTarget,
};
use proptest::prelude::*;

use super::board::{ABSENT_MS, DEFAULT_CONCURRENCY, SILENT_MS};
use super::*;
use crate::database::audit;
use crate::database::testing::{TestDatabase, wait_for_blocked_statement};
use crate::membership::{MembershipSnapshot, Timing};
use crate::metrics::ManagerMetrics;

mod cost;
mod digests;
mod earlier;
mod managers;
mod pins;
mod schedules;
mod sequence;
mod unpacking;

use managers::*;

fn job(nodes: &[(&str, bool)]) -> Job {
    let item = |(node, seed): &(&str, bool)| JobItem::new(0, (*node).to_owned(), *seed);
    Job {
        id: "1a".to_owned(),
        created_ms: 1,
        by: "ann".to_owned(),
        files: Vec::new(),
        images: vec!["r.test/a:b".to_owned()],
        digests: vec![None],
        manifests: Vec::new(),
        platform: None,
        to: "nodes".to_owned(),
        limits: JobLimits::default(),
        unpack: false,
        pod: Default::default(),
        items: nodes.iter().map(item).collect(),
    }
}

fn board(job: Job) -> JobBoard {
    let mut board = JobBoard::default();
    board.apply(0, BoardEvent::Take(job));
    board
}

fn send_keep_alive(
    board: &mut JobBoard,
    now: u64,
    node: &str,
    reports: Vec<OrderReport>,
) -> Vec<OrderId> {
    let node = node.to_owned();
    let actions = board.apply(now, BoardEvent::KeepAlive { node, reports });
    let orders = actions.into_iter().find_map(|action| match action {
        BoardAction::Order(orders) => Some(orders),
        BoardAction::Store(_) => None,
    });
    orders.unwrap().into_iter().map(|order| order.id).collect()
}

fn report(id: &OrderId, bytes: u64, outcome: OrderOutcome) -> OrderReport {
    let progress = OrderProgress {
        bytes,
        total_bytes: 10,
        blobs: 0,
        total_blobs: 1,
        in_transfer: vec![BlobInTransfer {
            digest: Digest::sha256(b"a"),
            bytes,
            total_bytes: 10,
        }],
        manifest: None,
        platform_manifest: None,
        stage: OrderStage::Download,
    };
    OrderReport {
        id: id.clone(),
        progress,
        outcome,
    }
}

fn failed(id: &OrderId, for_good: bool) -> OrderReport {
    let why = "it rains".to_owned();
    report(
        id,
        0,
        OrderOutcome::Failed {
            why,
            permanent: for_good,
        },
    )
}

/// Stores the board's state in the database.
fn written(board: &mut JobBoard) {
    let job = board.get("1a").unwrap().clone();
    board.apply(0, BoardEvent::Take(job));
}

fn state(board: &JobBoard, index: usize) -> ItemState {
    board.get("1a").unwrap().items[index].state.clone()
}

#[test]
fn seeds_go_first_and_an_order_is_repeated_until_it_ends() {
    let mut board = board(job(&[("seed", true), ("mirror", false)]));
    assert_eq!(send_keep_alive(&mut board, 0, "mirror", vec![]), []);
    let given = send_keep_alive(&mut board, 0, "seed", vec![]);
    assert_eq!(send_keep_alive(&mut board, 1, "seed", vec![]), given);
    let running = report(&given[0], 4, OrderOutcome::Running);
    assert_eq!(send_keep_alive(&mut board, 2, "seed", vec![running]), given);
    let less = report(&given[0], 3, OrderOutcome::Running);
    send_keep_alive(&mut board, 3, "seed", vec![less]);
    assert_eq!(board.get("1a").unwrap().items[0].held.bytes, 4);
    assert_eq!(board.get("1a").unwrap().items[0].coming[0].bytes, 4);
    let done = report(&given[0], 10, OrderOutcome::Done);
    assert_eq!(
        send_keep_alive(&mut board, 5, "seed", vec![done.clone()]),
        given
    );
    assert_eq!(
        send_keep_alive(&mut board, 5, "seed", vec![done.clone()]),
        given
    );
    written(&mut board);
    assert_eq!(send_keep_alive(&mut board, 5, "seed", vec![done]), []);
    let given = send_keep_alive(&mut board, 0, "mirror", vec![]);
    let done = report(&given[0], 10, OrderOutcome::Done);
    send_keep_alive(&mut board, 7, "mirror", vec![done]);
    assert_eq!(board.get("1a").unwrap().phase(), JobPhase::Done);
    board.forget_ended("1a");
    assert_eq!(board.count(), 0);
}

#[test]
fn a_failure_is_retried_a_few_times_and_then_reported() {
    let mut board = board(job(&[("mirror", false)]));
    let mut now = 0;
    for attempt in 1..=ATTEMPTS {
        let given = send_keep_alive(&mut board, now, "mirror", vec![]);
        assert_eq!(given[0].attempt, attempt);
        let failed = failed(&given[0], false);
        let repeated = send_keep_alive(&mut board, now, "mirror", vec![failed.clone()]);
        assert_eq!(repeated, given);
        let later = now + 2 * BACKOFF_MS;
        assert_eq!(
            send_keep_alive(&mut board, later, "mirror", vec![failed]),
            given
        );
        written(&mut board);
        // Reports on a finished attempt are ignored.
        let late = report(&given[0], 10, OrderOutcome::Done);
        assert_eq!(send_keep_alive(&mut board, now, "mirror", vec![late]), []);
        now += 2 * BACKOFF_MS;
    }
    let ItemState::Failed { why, .. } = state(&board, 0) else {
        panic!("{:?}", state(&board, 0));
    };
    assert_eq!(why, "it rains");
    let mut again = board.get("1a").unwrap().clone();
    again.retry();
    board.apply(now, BoardEvent::Take(again));
    let given = send_keep_alive(&mut board, now, "mirror", vec![]);
    assert_eq!(given[0].attempt, ATTEMPTS + 1);
}

#[test]
fn mirrors_get_no_order_for_an_image_that_failed_on_all_seeds() {
    let mut board = board(job(&[("a", true), ("b", true), ("mirror", false)]));
    let given = send_keep_alive(&mut board, 0, "a", vec![]);
    send_keep_alive(&mut board, 0, "a", vec![failed(&given[0], true)]);
    assert!(!state(&board, 2).is_ended(), "the other seed may have it");
    let given = send_keep_alive(&mut board, 0, "b", vec![]);
    send_keep_alive(&mut board, 0, "b", vec![failed(&given[0], true)]);
    let expected = ItemState::Failed {
        why: "it rains".to_owned(),
        for_good: true,
    };
    assert_eq!(state(&board, 2), expected);
    assert_eq!(board.get("1a").unwrap().phase(), JobPhase::Failed);
}

#[test]
fn items_of_an_absent_node_fail_after_a_timeout() {
    let mut board = board(job(&[("seed", true), ("mirror", false)]));
    send_keep_alive(&mut board, 0, "seed", vec![]);
    let present = BTreeSet::from(["mirror".to_owned()]);
    let tick = |board: &mut JobBoard, now| {
        let present = present.clone();
        let synced_ms = now;
        board.apply(now, BoardEvent::Tick { present, synced_ms })
    };
    assert_eq!(tick(&mut board, ABSENT_MS - 1), []);
    assert_eq!(
        tick(&mut board, ABSENT_MS),
        [BoardAction::Store("1a".to_owned())]
    );
    assert!(state(&board, 0).is_ended());
    assert_eq!(
        send_keep_alive(&mut board, ABSENT_MS, "mirror", vec![]).len(),
        1
    );
}

#[test]
fn concurrent_nodes_are_limited() {
    let names: Vec<_> = (0..DEFAULT_CONCURRENCY + 1)
        .map(|n| format!("m{n:03}"))
        .collect();
    let nodes: Vec<_> = names.iter().map(|name| (name.as_str(), false)).collect();
    let mut board = board(job(&nodes));
    for name in &names[..DEFAULT_CONCURRENCY] {
        assert_eq!(send_keep_alive(&mut board, 0, name, vec![]).len(), 1);
    }
    assert_eq!(
        send_keep_alive(&mut board, 0, &names[DEFAULT_CONCURRENCY], vec![]),
        []
    );
    let id = OrderId {
        job: "1a".to_owned(),
        image: 0,
        attempt: 1,
    };
    let done = report(&id, 10, OrderOutcome::Done);
    send_keep_alive(&mut board, 0, &names[0], vec![done]);
    assert_eq!(
        send_keep_alive(&mut board, 0, &names[DEFAULT_CONCURRENCY], vec![]).len(),
        1
    );
}

/// Two managers over one database; the first one can die at any moment.
#[test]
fn orders_of_a_dead_manager_continue_and_take_precedence() {
    let all: Vec<_> = (0..2 * MAX_ORDERS)
        .map(|number| Job {
            id: format!("{number:02}"),
            ..job(&[("seed", true)])
        })
        .collect();
    let (mut one, mut other) = (JobBoard::default(), JobBoard::default());
    // The first one learns of the latest jobs first.
    for job in all.iter().rev().take(MAX_ORDERS) {
        one.apply(0, BoardEvent::Take(job.clone()));
    }
    for job in &all {
        other.apply(0, BoardEvent::Take(job.clone()));
    }
    let given = send_keep_alive(&mut one, 0, "seed", vec![]);
    assert_eq!(given.len(), MAX_ORDERS);
    let mut reports: Vec<_> = given
        .iter()
        .map(|id| report(id, 1, OrderOutcome::Running))
        .collect();
    assert_eq!(
        send_keep_alive(&mut other, 1, "seed", reports.clone()),
        given
    );
    reports[0].outcome = OrderOutcome::Done;
    let mut next = send_keep_alive(&mut other, 2, "seed", reports.clone());
    next.sort();
    let mut same = given.clone();
    same.sort();
    assert_eq!(next, same, "its end is not known to the database");
    let job = other.get(&given[0].job).unwrap().clone();
    other.apply(2, BoardEvent::Take(job));
    let tick = BoardEvent::Tick {
        present: ["seed".to_owned()].into(),
        synced_ms: 2,
    };
    other.apply(2, tick);
    let next = send_keep_alive(&mut other, 2, "seed", reports);
    assert_eq!(next.len(), MAX_ORDERS);
    assert!(given[1..].iter().all(|id| next.contains(id)), "{next:?}");
    assert!(!next.contains(&given[0]));
}

/// A node's report is in the database before this manager has read it there.
#[test]
fn a_node_that_comes_from_another_manager_begins_nothing_before_its_jobs_were_read() {
    let mut board = board(job(&[("mirror", false)]));
    let tick = |synced_ms| BoardEvent::Tick {
        present: ["mirror".to_owned()].into(),
        synced_ms,
    };
    board.apply(10, tick(10));
    assert_eq!(send_keep_alive(&mut board, 20, "mirror", vec![]), []);
    board.apply(30, tick(19));
    assert_eq!(send_keep_alive(&mut board, 31, "mirror", vec![]), []);
    let mut done = board.get("1a").unwrap().clone();
    done.items[0].state = ItemState::Done;
    board.apply(40, BoardEvent::Take(done));
    board.apply(40, tick(32));
    assert_eq!(send_keep_alive(&mut board, 41, "mirror", vec![]), []);
    let other = Job {
        id: "2b".to_owned(),
        ..job(&[("mirror", false)])
    };
    board.apply(42, BoardEvent::Take(other));
    assert_eq!(send_keep_alive(&mut board, 43, "mirror", vec![]).len(), 1);
    // It has been with another manager in the meantime.
    let third = Job {
        id: "3c".to_owned(),
        ..job(&[("mirror", false)])
    };
    board.apply(44, BoardEvent::Take(third));
    assert_eq!(
        send_keep_alive(&mut board, 43 + SILENT_MS, "mirror", vec![]).len(),
        1
    );
    board.apply(44 + SILENT_MS, tick(44 + SILENT_MS));
    assert_eq!(
        send_keep_alive(&mut board, 45 + SILENT_MS, "mirror", vec![]).len(),
        2
    );
}

#[test]
fn a_clock_set_back_does_not_delay_jobs() {
    let mut board = board(job(&[("mirror", false)]));
    let tick = |synced_ms| BoardEvent::Tick {
        present: ["mirror".to_owned()].into(),
        synced_ms,
    };
    let hour = 3_600_000;
    board.apply(hour, tick(hour));
    assert_eq!(send_keep_alive(&mut board, hour + 1, "mirror", vec![]), []);
    board.apply(20, tick(20));
    assert_eq!(send_keep_alive(&mut board, 21, "mirror", vec![]), []);
    board.apply(30, tick(30));
    assert_eq!(send_keep_alive(&mut board, 31, "mirror", vec![]).len(), 1);
}

#[test]
fn a_job_limits_concurrency_and_bandwidth() {
    let mut limited = job(&[("a", false), ("b", false)]);
    limited.limits = JobLimits {
        at_once: Some(1),
        bytes_per_second: Some(MIN_RATE),
    };
    let mut board = board(limited);
    let event = BoardEvent::KeepAlive {
        node: "a".to_owned(),
        reports: vec![],
    };
    let actions = board.apply(0, event);
    let Some(BoardAction::Order(orders)) = actions.first() else {
        panic!("{actions:?}");
    };
    let rate = orders[0].bytes_per_second.unwrap();
    assert_eq!(rate.get(), MIN_RATE);
    let other = send_keep_alive(&mut board, 0, "b", vec![]);
    assert_eq!(other, []);
}

#[test]
fn the_label_prefix_is_optional() {
    let plain: TargetNodes = "zone=a".parse().unwrap();
    assert_eq!("label=zone=a".parse::<TargetNodes>().unwrap(), plain);
    let own: TargetNodes = "label=a".parse().unwrap();
    assert_eq!(
        own,
        TargetNodes::Labels(vec![("label".to_owned(), "a".to_owned())])
    );
    assert!("label".parse::<TargetNodes>().is_err());
}

fn item() -> impl Strategy<Value = JobItem> {
    let states = prop_oneof![
        Just(ItemState::Running),
        Just(ItemState::Done),
        Just(ItemState::Cancelled),
        Just(ItemState::Waiting {
            not_before_ms: 0,
            why: None
        }),
    ];
    (1u32..4, 0u64..4, states).prop_map(|(attempt, bytes, state)| {
        let mut item = JobItem::new(0, "n".to_owned(), false);
        item.attempt = attempt;
        item.held.bytes = bytes;
        item.state = state;
        item
    })
}

proptest! {
    /// The order in which managers learn does not matter.
    #[test]
    fn copies_of_a_job_merge_in_any_order(
        items in prop::collection::vec((item(), prop::option::of("[ab]")), 3)
    ) {
        let copies = items.into_iter().map(|(item, digest)| Job {
            items: vec![item],
manifests: vec![Vec::from_iter(digest.clone())],
            digests: vec![digest],
            ..job(&[])
        });
        let copies: Vec<_> = copies.collect();
        let merged = |order: [usize; 3]| {
            let mut all = copies[order[0]].clone();
            all.merge(&copies[order[1]]);
            all.merge(&copies[order[2]]);
            all
        };
        let one = merged([0, 1, 2]);
        prop_assert_eq!(&merged([2, 1, 0]), &one);
        prop_assert_eq!(&merged([1, 2, 0]), &one);
        prop_assert!(!one.clone().merge(&one));
    }
}
