//! The queue and the tables stay within their bounds, and the sums stay exact.

use darner_proto_reports::pulls::MAX_DISK_ITEMS;
use darner_service::shutdown::ProcessShutdown;
use futures_util::FutureExt as _;

use super::*;
use crate::pulls::record_rows::MAX_RECORD_BYTES;
use crate::pulls::total_rows::MAX_REPOSITORIES;
use crate::pulls::writer::MAX_QUEUED_BYTES;

const NODES: u64 = 5000;
const BATCH: u64 = 250;

async fn number(database: &ManagerDatabase, sql: &'static str) -> u64 {
    let mut connection = database.read().await.unwrap();
    let number: i64 = sqlx::query_scalar(sql)
        .fetch_one(&mut *connection)
        .await
        .unwrap();
    number.unsigned_abs()
}

async fn size(database: &ManagerDatabase) -> u64 {
    let sql = if database.is_shared() {
        "SELECT pg_database_size(current_database())"
    } else {
        "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
    };
    number(database, sql).await
}

/// Every node pulls an image with a new name. The first round also reports disks.
async fn pull_everywhere(writer: &mut PullReportWriter, round: u64, disk_items: usize, now: u64) {
    let pull = |node: u64| {
        let number = round * NODES + node;
        let id = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let record = PullRecord {
            started_ms: now,
            ..record(id, &format!("registry.example/team/app-{number}"))
        };
        let mut report = report(&format!("node-{node}"), round, vec![record]);
        report.1.disk = report.1.disk.filter(|_| round == 1).map(|disk| DiskUsage {
            items: vec![disk.items[0].clone(); disk_items],
            ..disk
        });
        report
    };
    for batch in 0..NODES / BATCH {
        let reports: Vec<_> = (batch * BATCH..(batch + 1) * BATCH).map(pull).collect();
        writer.store(&reports, now).await.unwrap();
    }
}

#[tokio::test]
async fn the_database_stops_growing_with_five_thousand_nodes() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let (mut writer, history) = manager(&database);
    writer.max_record_bytes = MIB;
    let (now, mut sizes) = (now_ms(), Vec::new());
    for round in 1..=2 {
        pull_everywhere(&mut writer, round, 1, now).await;
        sizes.push(size(&database).await);
    }
    // The records of one round take 4 MiB.
    assert!(
        sizes[1] < 4 * MIB && sizes[1] < sizes[0] + MIB / 4,
        "{sizes:?}"
    );
    let totals = number(&database, "SELECT COUNT(*) FROM pull_total").await;
    assert_eq!(totals, 2 * (MAX_REPOSITORIES + 1));
    let savings = savings(&history).await;
    assert_eq!(
        savings.total.counts(),
        [2 * NODES, 2 * NODES * 8 * MIB, 0, 0, 0]
    );
    assert_eq!(savings.others.pulls, 2 * NODES - 10);
}

/// PostgreSQL's files stop growing only after autovacuum has run, which is once a minute.
#[tokio::test]
#[ignore = "./test all: prints the sizes at the real limits, which takes minutes"]
async fn size_of_a_full_database() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let (mut writer, _) = manager(&database);
        for round in 1..=20 {
            pull_everywhere(&mut writer, round, MAX_DISK_ITEMS, now_ms()).await;
            let kept = number(&database, "SELECT COUNT(*) FROM pull").await;
            println!(
                "{} pulls, {kept} kept, {} MiB",
                round * NODES,
                size(&database).await / MIB
            );
        }
        assert!(size(&database).await < 2 * MAX_RECORD_BYTES);
    }
}

#[tokio::test]
async fn a_flood_of_bypasses_pushes_out_no_pull_and_old_rows_expire() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let (mut writer, history) = manager(&database);
        writer.max_record_bytes = 120_000;
        let (now, problem) = (now_ms(), PullProblem::NotMirrored);
        let mut flood = report("a", 1, vec![record(0, "r.test/app")]);
        for id in 1..=60 {
            let record = PullRecord {
                outcome: problem.outcome(),
                ..record(id, &format!("r{id}.test/app"))
            };
            let registry = Some(record.repository.registry.clone());
            // By a wrong clock.
            flood.1.problems.push(ProblemTotal {
                hour: id,
                registry,
                problem,
                pulls: id,
            });
            flood.1.ended.push(record);
        }
        writer.store(&[flood], now).await.unwrap();
        let kept = ids(&history
            .list(Visibility::All, &PullFilter::default(), 100)
            .await
            .unwrap());
        assert!(
            kept.len() < 20 && kept.contains(&0) && kept.contains(&60),
            "{kept:?}"
        );
        let bypasses = history.bypasses(period(json!({}), now), 100).await.unwrap();
        assert_eq!((bypasses.pulls, bypasses.items.len()), (1830, 26));
        assert!(
            bypasses
                .summary
                .contains("60 of them to r60.test: the mirror does not"),
            "{bypasses:?}"
        );

        let mut later = report("a", 2, vec![]);
        later.1.dropped = 1;
        let needs_disk = writer.store(&[later], now + 402 * DAY_MS).await.unwrap();
        assert_eq!(needs_disk, [true]);
        let rows = "SELECT (SELECT COUNT(*) FROM pull) + (SELECT COUNT(*) FROM pull_total)";
        assert_eq!(number(&database, rows).await, 0);
    }
}

#[tokio::test]
async fn reports_beyond_the_queue_are_deferred_while_the_database_stalls() {
    const BYTES: usize = 1 << 20;
    let test_db = TestDatabase::file();
    let (writer, history) = manager(&test_db.open().await);
    let (queue, record) = (writer.queue(), record(1, "r.test/app"));
    let submit = |node| {
        queue.submit(
            report(&format!("node-{node}"), 1, vec![record.clone()]),
            BYTES,
        )
    };
    // Each request times out. The writer is not running yet.
    let queued = (0..NODES)
        .filter(|node| submit(*node).now_or_never().is_none())
        .count();
    assert_eq!(queued, MAX_QUEUED_BYTES / BYTES);
    let shutdown = ProcessShutdown::default();
    shutdown.spawn(writer.run(shutdown.cancellation()));
    while submit(0).await.is_none() {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert_eq!(savings(&history).await.total.pulls, queued as u64);
}
