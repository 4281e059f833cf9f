//! Jobs that unpack.

use darner_api::jobs::UnpackStage;

use super::*;
use crate::jobs::kubelet::KubeletOutcome;

fn unpacking(nodes: &[(&str, bool)]) -> JobBoard {
    let mut job = Job {
        unpack: true,
        ..job(nodes)
    };
    job.pod.pull_secrets = vec!["login".to_owned()];
    for item in &mut job.items {
        item.unpack = Some(UnpackStage::Pending);
    }
    board(job)
}

/// The node takes its order and reports on it.
fn reports(board: &mut JobBoard, now: u64, node: &str, stage: OrderStage, outcome: OrderOutcome) {
    let given = send_keep_alive(board, now, node, vec![]);
    let mut report = report(&given[0], 10, outcome);
    (report.progress.stage, report.progress.blobs) = (stage, 1);
    send_keep_alive(board, now, node, vec![report]);
}

pub(super) fn refused() -> OrderOutcome {
    OrderOutcome::Failed {
        why: "no credentials".to_owned(),
        permanent: true,
    }
}

#[test]
fn progress_tells_downloaded_from_unpacked_and_mirrors_wait_only_for_downloads() {
    let mut board = unpacking(&[("seed", true), ("mirror", false)]);
    reports(
        &mut board,
        0,
        "seed",
        OrderStage::Unpack,
        OrderOutcome::Running,
    );
    reports(
        &mut board,
        0,
        "mirror",
        OrderStage::Unpack,
        OrderOutcome::Done,
    );
    let summary = board.get("1a").unwrap().summary();
    assert_eq!(
        (summary.downloaded, summary.unpacked, summary.phase),
        (Some(2), Some(1), JobPhase::Running)
    );
}

#[test]
fn a_node_that_cannot_unpack_says_why() {
    for (seed, stage, outcome, why) in [
        (
            false,
            OrderStage::NoUnpacker,
            OrderOutcome::Done,
            "has no unpacker",
        ),
        (
            true,
            OrderStage::NoUnpacker,
            OrderOutcome::Done,
            "has no unpacker",
        ),
        (false, OrderStage::Download, OrderOutcome::Done, "upgrade"),
        (false, OrderStage::NoUnpacker, refused(), "no credentials"),
    ] {
        let mut board = unpacking(&[("node", seed)]);
        reports(&mut board, 0, "node", stage, outcome);
        assert!(
            board
                .get("1a")
                .unwrap()
                .summary()
                .why
                .unwrap()
                .contains(why)
        );
    }
}

#[test]
fn the_kubelet_pulls_what_no_node_has_credentials_for() {
    let mut board = unpacking(&[("seed", true), ("mirror", false)]);
    board.use_kubelets();
    reports(&mut board, 0, "seed", OrderStage::NoUnpacker, refused());
    reports(&mut board, 0, "mirror", OrderStage::NoUnpacker, refused());
    assert_eq!(send_keep_alive(&mut board, 0, "mirror", vec![]), []);
    let [first] = board.kubelet_pulls(0).try_into().unwrap();
    assert_eq!(
        (&*first.node, &*first.image, &*first.pull_secrets[0]),
        ("mirror", "r.test/a:b", "login")
    );

    let mut other = super::board(board.get("1a").unwrap().clone());
    assert_eq!(other.kubelet_pulls(0), []);
    send_keep_alive(&mut other, 0, "mirror", vec![]);
    assert_eq!(
        other.kubelet_pulls(0),
        board.kubelet_pulls(0),
        "the node's next manager takes over"
    );

    let failed = KubeletOutcome::Failed {
        why: "timeout".to_owned(),
        permanent: false,
    };
    board.apply(0, BoardEvent::KubeletEnded(first.clone(), failed));
    assert_eq!(board.kubelet_pulls(0), []);
    // As a mirror of an earlier version reports.
    reports(
        &mut board,
        BACKOFF_MS,
        "mirror",
        OrderStage::Download,
        OrderOutcome::Done,
    );
    let unpacked = KubeletOutcome::Unpacked { digest: None };
    board.apply(0, BoardEvent::KubeletEnded(first, unpacked.clone()));
    let [second] = board.kubelet_pulls(0).try_into().unwrap();
    board.apply(0, BoardEvent::KubeletEnded(second, unpacked));
    assert_eq!(board.get("1a").unwrap().phase(), JobPhase::Done);
}

#[test]
fn the_kubelet_does_not_pull_what_is_blocked_or_missing() {
    let mut board = unpacking(&[("mirror", false)]);
    board.use_kubelets();
    reports(&mut board, 0, "mirror", OrderStage::Download, refused());
    assert_eq!(board.get("1a").unwrap().phase(), JobPhase::Failed);
}

#[tokio::test]
async fn selectors_see_node_objects_and_models_are_not_unpacked() {
    let jobs = Jobs::new(TestDatabase::file().open().await, members());
    let labels =
        [("gpu", "yes"), ("zone", "b")].map(|(key, value)| (key.to_owned(), value.to_owned()));
    jobs.set_node_labels("m1", Some(labels.clone().into()));
    jobs.set_node_labels("m2", Some(labels.into()));
    let mut request = JobRequest {
        unpack: true,
        ..job_request("zone=b,gpu=yes")
    };
    request.images.push("hf://team/model".parse().unwrap());
    let job = jobs.create(request, ANN).await.unwrap().job();
    let items: Vec<_> = job
        .items
        .iter()
        .map(|item| (&*item.node, item.unpack.is_some()))
        .collect();
    assert_eq!(
        items,
        [("m2", true), ("seed", true), ("m2", false), ("seed", false)]
    );
}
