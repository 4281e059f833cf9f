//! Pins.

use super::unpacking::refused;
use super::*;
use crate::database::named::NamedChange;
use crate::jobs::kubelet::KubeletOutcome;
use crate::jobs::pins::board::{BoardPin, REFRESH_MS};
use crate::jobs::pins::{ConfiguredPins, Pins};

const INTERVAL: u64 = 10_000;

struct PinnedCluster {
    board: PinBoard,
    /// What the tag resolves to.
    pushed: Digest,
    /// Only kubelets can read the image.
    is_private: bool,
    kubelets_fail: bool,
}

impl PinnedCluster {
    fn new(is_private: bool) -> Self {
        let request = JobRequest {
            unpack: true,
            ..job_request("nodes")
        };
        let mut board = PinBoard::default();
        board.use_kubelets();
        board.set([("pin1".to_owned(), BoardPin::new(request, INTERVAL))].into());
        Self {
            board,
            pushed: Digest::sha256(b"one"),
            is_private,
            kubelets_fail: false,
        }
    }

    /// Each node does all that it is told. Returns the numbers of orders and of pods.
    fn round(&mut self, now: u64, nodes: usize) -> (usize, usize) {
        let (mut orders, mut pods) = (0, 0);
        for node in (0..nodes).map(|number| key(Role::Mirror, &format!("m{number}"))) {
            for order in self.board.keep_alive(now, &node, |_| true, vec![]) {
                let mut report = report(&order.id, 10, OrderOutcome::Done);
                report.progress.stage = OrderStage::NoUnpacker;
                if self.is_private {
                    report.outcome = refused()
                } else {
                    report.progress.manifest = Some(self.pushed);
                    report.progress.platform_manifest = Some(Digest::sha256(b"amd64"));
                }
                assert_eq!(
                    self.board.keep_alive(now, &node, |_| true, vec![report]),
                    []
                );
                orders += 1;
            }
            for pull in self.board.kubelet_pulls() {
                let outcome = if self.kubelets_fail {
                    KubeletOutcome::Failed {
                        why: "disk pressure".to_owned(),
                        permanent: true,
                    }
                } else {
                    KubeletOutcome::Unpacked {
                        digest: Some(self.pushed.to_string()),
                    }
                };
                self.board.kubelet_ended(now, &pull, &outcome);
                pods += 1;
            }
        }
        (orders, pods)
    }
}

#[test]
fn one_node_checks_a_tag_and_all_follow_it() {
    for is_private in [false, true] {
        let mut cluster = PinnedCluster::new(is_private);
        assert_eq!(cluster.round(0, 3), (3, 3));
        assert_eq!(cluster.round(1, 4), (1, 1), "a node joins");
        assert_eq!(cluster.round(INTERVAL, 4), (1, usize::from(is_private)));
        cluster.pushed = Digest::sha256(b"two");
        assert_eq!(cluster.round(2 * INTERVAL, 4), (4, 4));
        assert_eq!(cluster.round(2 * INTERVAL + 1, 4), (0, 0));
        cluster.board.forget(&key(Role::Mirror, "m1"));
        assert_eq!(
            cluster.round(2 * INTERVAL + 2, 4),
            (1, 1),
            "a node restarts"
        );
        assert_eq!(cluster.round(2 * REFRESH_MS, 4), (4, 4));
        cluster.board.forget_absent(2 * REFRESH_MS + ABSENT_MS);
        assert_eq!(cluster.board.items("pin1").count(), 0);
    }
}

#[test]
fn a_node_loads_a_pinned_image_again_only_after_the_removal_of_that_image() {
    let mut cluster = PinnedCluster::new(false);
    assert_eq!(cluster.round(0, 2), (2, 2));
    for (now, removed, orders) in [(1000, "unrelated", 0), (2000, "one", 1), (3000, "amd64", 1)] {
        let (node, removed) = (key(Role::Mirror, "m1"), Digest::sha256(removed.as_bytes()));
        cluster.board.forget_image(now, &node, removed);
        let items = cluster.board.items("pin1");
        assert_eq!(
            items.filter(|it| it.state != ItemState::Done).count(),
            orders
        );
        assert_eq!(cluster.round(now, 2).0, orders);
    }
}

#[test]
fn a_failed_node_tries_again_after_the_interval() {
    let mut cluster = PinnedCluster::new(false);
    cluster.kubelets_fail = true;
    assert_eq!(cluster.round(0, 2), (2, 2));
    assert_eq!(cluster.round(INTERVAL - 1, 2), (0, 0));
    cluster.kubelets_fail = false;
    assert_eq!(cluster.round(INTERVAL, 2), (2, 2));
    assert!(
        cluster
            .board
            .items("pin1")
            .all(|item| item.state == ItemState::Done)
    );
}

#[tokio::test]
async fn a_database_from_before_pins_takes_them_and_other_managers_follow() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let old = Jobs::new(database.clone(), members())
            .create(job_request("seeds"), ANN)
            .await
            .unwrap()
            .job();
        let mut tx = database.begin().await.unwrap();
        for sql in [
            "DROP TABLE pin",
            "DELETE FROM _sqlx_migrations WHERE version = 45",
        ] {
            sqlx::query(sql).execute(&mut *tx).await.unwrap();
        }
        tx.commit().await.unwrap();
        database.close().await;

        let database = test_db.open().await;
        let manager = || {
            let jobs = Jobs::new(database.clone(), members());
            (
                Pins::new(database.clone(), jobs.clone(), ConfiguredPins::default()),
                jobs,
            )
        };
        let ((one, _), (other, jobs)) = (manager(), manager());
        assert_eq!(jobs.get(&old.id).await.unwrap(), Some(old));
        let change = NamedChange {
            actor: "ann",
            name: &"base".parse().unwrap(),
            expected: None,
        };
        let plan = |to: &str| {
            serde_json::from_value(serde_json::json!({ "job": { "images": ["a"], "to": to } }))
                .unwrap()
        };
        let of_m1 = async || {
            other.reload().await.unwrap();
            let node = key(Role::Mirror, "m1");
            (
                jobs.keep_alive(&node, vec![]).await.len(),
                jobs.pins_of(&node).len(),
            )
        };
        one.create(change, &plan("zone=z")).await.unwrap();
        let why = one.get(change.name).await.unwrap().unwrap().why;
        assert!(why.unwrap().contains("no node has the label zone=z"));
        one.change(change, &plan("zone=b")).await.unwrap();

        assert_eq!(of_m1().await, (0, 0));
        one.change(change, &plan("zone=a")).await.unwrap();
        assert_eq!(of_m1().await, (1, 1));
        one.remove(change).await.unwrap();
        assert_eq!(of_m1().await, (0, 0));
    }
}
