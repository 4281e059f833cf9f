//! The week's traffic by registry and node.

use darner_proto_reports::figures::{Figures, UpstreamFigures};

use super::*;
use crate::figures::{MAX_REGISTRIES, NodeCounterTracker};
use crate::pulls::record_rows::RUNNING_EXPIRY_MS;

/// Pulls, and the MiB to clients and from registries, on which the savings, the registries and the
/// nodes must agree.
async fn counted(history: &PullHistory) -> [u64; 3] {
    let total = savings(history).await.total;
    for scope in [TrafficScope::Registries, TrafficScope::Nodes] {
        let week = history.week(scope).await.total();
        assert_eq!(
            (week.served.total(), week.upstream_bytes),
            (total.served_bytes, total.upstream_bytes),
            "{scope:?}"
        );
    }
    [
        total.pulls,
        total.served_bytes / MIB,
        total.upstream_bytes / MIB,
    ]
}

/// The node has downloaded `fetched` MiB, and its client has got `served` MiB. The pull is still
/// running.
fn running(fetched: u64, served: u64) -> MemberReport {
    let from_registry = |mib| SourceBytes::of(ByteSource::Registry, mib * MIB);
    let (key, mut report) = report("a", 1, vec![record(1, "r.test/app")]);
    let traffic = &mut report.traffic[0];
    (traffic.fetched, traffic.served) = (from_registry(fetched), from_registry(served));
    report.running = Vec::from_iter(report.ended.drain(..).map(|pull| PullRecord {
        outcome: PullOutcome::Running,
        bytes: from_registry(served),
        ..pull
    }));
    (key, report)
}

#[tokio::test]
async fn a_killed_pull_counts_once_with_what_its_client_got() {
    for test_db in TestDatabase::each() {
        let (mut writer, history) = manager(&test_db.open().await);
        writer.store(&[running(4, 3)], now_ms()).await.unwrap();
        for silent in [0, 2 * RUNNING_EXPIRY_MS] {
            writer.store(&[], now_ms() + silent).await.unwrap();
            assert_eq!(counted(&history).await, [1, 3, 4]);
        }
    }
}

#[tokio::test]
async fn the_savings_of_0_6_0_stay_as_they_are_and_the_week_begins_with_the_upgrade() {
    for test_db in TestDatabase::each() {
        let (database, before) = (test_db.open().await, now_ms() - DAY_MS);
        let (mut writer, _) = manager(&database);
        let killed = running(3, 0);
        writer.store(&[killed], before).await.unwrap();
        let mut tx = database.begin().await.unwrap();
        for sql in [
            "DROP TABLE traffic_total",
            "DROP TABLE traffic_start",
            "DROP TABLE interrupted_pull",
            "DELETE FROM _darner_additions WHERE version = 4",
        ] {
            tx.run(sqlx::query(sql)).await.unwrap();
        }
        tx.commit().await.unwrap();
        database.close().await;

        let upgraded_ms = now_ms() / 1000 * 1000;
        let (mut writer, history) = manager(&test_db.open().await);
        writer.store(&[], now_ms()).await.unwrap();
        let total = savings(&history).await.total;
        assert_eq!((total.served_bytes, total.upstream_bytes), (0, 3 * MIB));
        let pulled = report("a", 2, vec![record(2, "r.test/app")]);
        writer.store(&[pulled], now_ms()).await.unwrap();
        let registries = history.week(TrafficScope::Registries).await;
        assert_eq!(registries.total().upstream_bytes, 0);
        assert!((upgraded_ms..=now_ms()).contains(&registries.since_ms));
        assert_eq!(
            history.week(TrafficScope::Nodes).await.since_ms,
            registries.since_ms
        );
    }
}

#[tokio::test]
async fn the_week_names_its_start_and_has_the_period_of_the_savings() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let mut tx = database.begin().await.unwrap();
        tx.run(sqlx::query("UPDATE traffic_start SET since_ms = 0"))
            .await
            .unwrap();
        tx.commit().await.unwrap();
        let (mut writer, history) = manager(&database);
        let now = now_ms();
        let pull = |id, age_ms| PullRecord {
            started_ms: now - age_ms,
            ..record(id, "r.test/app")
        };
        let pulls = vec![pull(1, 7 * DAY_MS + HOUR_MS), pull(2, 6 * DAY_MS)];
        writer.store(&[report("a", 1, pulls)], now).await.unwrap();
        let week = history.week(TrafficScope::Registries).await;
        assert_eq!(week.since_ms, savings(&history).await.since_ms);
        assert_eq!(week.by_name["r.test"].served.seed, 8 * MIB);
        assert_eq!(savings(&history).await.total.served_bytes, 8 * MIB);
    }
}

#[tokio::test]
async fn registries_beyond_the_limit_count_without_a_name() {
    let test_db = TestDatabase::file();
    let (mut writer, history) = manager(&test_db.open().await);
    for sequence in [1, 2] {
        let pull = |at| record(sequence * 1000 + at, &format!("r{sequence}-{at}.test/app"));
        let report = report("a", sequence, (0..200).map(pull).collect());
        writer.store(&[report], now_ms()).await.unwrap();
    }
    let week = history.week(TrafficScope::Registries).await;
    assert_eq!(week.by_name.len(), MAX_REGISTRIES + 1);
    assert_eq!(counted(&history).await, [400, 3200, 0]);
}

#[tokio::test]
async fn requests_count_once_across_restarts_of_the_node_and_the_manager() {
    for test_db in TestDatabase::each() {
        let (database, (key, _)) = (test_db.open().await, report("a", 0, Vec::new()));
        let first = (NodeCounterTracker::default(), [(1, 4), (1, 10), (2, 3)]);
        let restored = NodeCounterTracker::new([key.clone()].into());
        for (counters, reports) in [first, (restored, [(2, 3), (2, 5), (3, 1)])] {
            for (run, requests) in reports {
                let upstream = UpstreamFigures::new("r.test".parse().unwrap());
                let figures = Figures {
                    run,
                    requests,
                    upstreams: vec![UpstreamFigures {
                        requests,
                        ..upstream
                    }],
                    ..Figures::default()
                };
                counters.report(key.clone(), figures);
            }
            let mut writer = PullReportWriter::new(database.clone(), counters, Default::default());
            writer.store(&[], now_ms()).await.unwrap();
        }
        let (_, history) = manager(&database);
        let node = history.week(TrafficScope::Node(&key)).await.of_node(&key);
        let registries = history.week(TrafficScope::Registries).await.by_name;
        assert_eq!(
            (node.requests, registries["r.test"].upstream_requests),
            (16, 16)
        );
    }
}
