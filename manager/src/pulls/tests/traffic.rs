//! The week's traffic by registry and node, and the bytes of interrupted pulls.

use darner_proto::figures::{Figures, UpstreamFigures};

use super::*;
use crate::figures::{MAX_REGISTRIES, NodeCounterTracker};
use crate::pulls::record_rows::RUNNING_EXPIRY_MS;

/// Pulls, and the MiB to clients and from registries, on which the savings, the registries and the nodes must agree.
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

/// The node has downloaded `fetched` MiB since its last report, and its client has `served` MiB.
fn running(sequence: u64, kind: PullKind, fetched: u64, served: u64) -> MemberReport {
    let mut pull = record(1, "r.test/app");
    pull.bytes = SourceBytes::of(ByteSource::Registry, fetched * MIB);
    let (key, mut report) = report("a", sequence, vec![pull]);
    (report.traffic[0].pulls, report.traffic[0].served) = (0, SourceBytes::default());
    report.running = Vec::from_iter(report.ended.drain(..).map(|pull| PullRecord {
        kind,
        outcome: PullOutcome::Running,
        bytes: SourceBytes::of(ByteSource::Registry, served * MIB),
        ..pull
    }));
    (key, report)
}

#[tokio::test]
async fn a_killed_pull_counts_once_with_what_its_client_got() {
    for test_db in TestDatabase::each() {
        let (mut writer, history) = manager(&test_db.open().await);
        let (mut other, _) = manager(&test_db.open().await);
        let (mut report, now) = (running(1, PullKind::Pull, 3, 3), now_ms());
        // Half of a fourth layer has passed through.
        let (pull, half) = (
            &mut report.1.running[0],
            SourceBytes::of(ByteSource::Registry, MIB / 2),
        );
        pull.layers[3].bytes = half;
        pull.bytes += half;
        report.1.traffic[0].fetched += half;
        writer.store(&[report], now).await.unwrap();
        for silent in [RUNNING_EXPIRY_MS, 2 * RUNNING_EXPIRY_MS] {
            writer.store(&[], now + silent).await.unwrap();
            other.store(&[], now + silent).await.unwrap();
            assert_eq!(counted(&history).await, [1, 3, 3]);
        }
        let sums = savings(&history).await.items[0].sums;
        assert_eq!(
            (sums.served_bytes, sums.saved_bytes),
            (3 * MIB + MIB / 2, 0)
        );
    }
}

#[tokio::test]
async fn a_pull_of_a_node_that_was_only_cut_off_counts_once() {
    for test_db in TestDatabase::each() {
        let (mut writer, history) = manager(&test_db.open().await);
        let (first, now) = (running(1, PullKind::Pull, 3, 3), now_ms());
        writer.store(&[first], now).await.unwrap();
        let later = now + RUNNING_EXPIRY_MS;
        writer.store(&[], later).await.unwrap();
        let continued = running(2, PullKind::Pull, 2, 5);
        writer.store(&[continued], later).await.unwrap();
        let ended = report("a", 3, vec![record(1, "r.test/app")]);
        writer.store(&[ended], later).await.unwrap();
        assert_eq!(counted(&history).await, [1, 8, 5]);
    }
}

#[tokio::test]
async fn the_savings_of_0_6_0_stay_as_they_are_and_the_week_begins_with_the_upgrade() {
    for test_db in TestDatabase::each() {
        let (database, before) = (test_db.open().await, now_ms() - DAY_MS);
        let (mut writer, _) = manager(&database);
        let killed = running(1, PullKind::Pull, 3, 3);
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
async fn a_killed_preheat_has_served_no_client() {
    let test_db = TestDatabase::file();
    let (mut writer, history) = manager(&test_db.open().await);
    let (report, now) = (running(1, PullKind::Preheat, 3, 3), now_ms());
    writer.store(&[report], now).await.unwrap();
    writer.store(&[], now + RUNNING_EXPIRY_MS).await.unwrap();
    assert_eq!(counted(&history).await, [0, 0, 3]);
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
