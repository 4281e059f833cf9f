use darner_api::pulls::query::{PeriodQuery, PullQuery};
use darner_api::pulls::views::bar_of;
use darner_api::users::UserRole;
use darner_proto::amounts::{ByteSource, SourceBytes};
use darner_proto_reports::pulls::{
    DiskUsage, HOUR_MS, ProblemTotal, PullProblem, PullRecord, TrafficTotal,
};
use serde_json::{Value, from_value, json};

use super::writer::{MemberReport, PullReportWriter};
use super::*;
use crate::database::audit;
use crate::database::conditions::fetch;
use crate::database::testing::TestDatabase;
use crate::testing::api::ApiFixture;
use crate::testing::pulls::*;

mod bounds;
mod traffic;

const DAY_MS: u64 = 24 * HOUR_MS;

fn manager(database: &ManagerDatabase) -> (PullReportWriter, PullHistory) {
    (
        PullReportWriter::new(database.clone(), Default::default(), Default::default()),
        PullHistory::new(database.clone(), Default::default()),
    )
}

fn period(query: Value, now_ms: u64) -> TotalsPeriod {
    from_value::<PeriodQuery>(query)
        .unwrap()
        .period(now_ms)
        .unwrap()
}

async fn savings(history: &PullHistory) -> Savings {
    history
        .savings(Visibility::All, period(json!({}), now_ms()), 10)
        .await
        .unwrap()
}

fn ids(pulls: &[PullView]) -> Vec<u64> {
    pulls.iter().map(|pull| pull.record.id.get()).collect()
}

#[tokio::test]
async fn a_report_counts_once_whichever_manager_gets_it() {
    for test_db in TestDatabase::each() {
        let (mut one, at_one) = manager(&test_db.open().await);
        let (mut other, at_other) = manager(&test_db.open().await);
        let numbered = |sequence| report("a", sequence, vec![record(sequence, "r.test/app")]);
        let twice = [numbered(1), numbered(1)];
        let (first, second) =
            tokio::join!(one.store(&twice, now_ms()), other.store(&twice, now_ms()));
        first.or(second).unwrap();
        assert_eq!(savings(&at_one).await.total.pulls, 1);

        let (mut restarted, _) = manager(&test_db.open().await);
        restarted
            .store(&[numbered(1), numbered(2), numbered(1)], now_ms())
            .await
            .unwrap();
        let mut new_process = report("a", 1, vec![record(3, "r.test/app")]);
        new_process.1.run = 7;
        one.store(&[new_process], now_ms()).await.unwrap();
        // Requests of the old process that were delayed.
        for sequence in [1, 2] {
            other.store(&[numbered(sequence)], now_ms()).await.unwrap();
        }
        for history in [at_one, at_other] {
            assert_eq!(
                savings(&history).await.total.counts(),
                [3, 24 * MIB, 0, 0, 0]
            );
            let pulls = history
                .list(Visibility::All, &PullFilter::default(), 10)
                .await;
            assert_eq!(ids(&pulls.unwrap()), [3, 2, 1]);
        }
        let needs_disk = other
            .store(&[report("a", 3, vec![]), report("b", 1, vec![])], now_ms())
            .await;
        assert_eq!(needs_disk.unwrap(), [false, true]);
    }
}

#[tokio::test]
async fn a_report_that_fails_half_way_counts_when_it_is_repeated() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let (mut writer, history) = manager(&database);
        let numbered = |sequence| [report("a", sequence, vec![record(sequence, "r.test/app")])];
        writer.store(&numbered(1), now_ms()).await.unwrap();
        for (sql, pulls) in [
            ("ALTER TABLE node_disk RENAME TO away", 1),
            ("ALTER TABLE away RENAME TO node_disk", 2),
        ] {
            let mut tx = database.begin().await.unwrap();
            fetch(&mut tx, sql, vec![]).await.unwrap();
            tx.commit().await.unwrap();
            assert_eq!(
                writer.store(&numbered(2), now_ms()).await.is_ok(),
                pulls == 2
            );
            assert_eq!(savings(&history).await.total.pulls, pulls);
        }
    }
}

#[tokio::test]
async fn the_database_and_a_lone_node_filter_sort_and_page_alike() {
    let now = now_ms();
    let mut records = [
        record(1, "docker.io/library/redis"),
        record(2, "r.test/my_app"),
        record(3, "r.test/my-app"),
    ];
    records[0].started_ms = now - 2 * HOUR_MS;
    records[0].duration_ms = 9000;
    records[1].bytes.store = 1;
    records[2].outcome = PullOutcome::Cancelled;
    let on_nodes = || ["a", "a2", "b"].into_iter().zip(records.clone());
    for test_db in TestDatabase::each() {
        let (mut writer, history) = manager(&test_db.open().await);
        let reports: Vec<_> = on_nodes()
            .map(|(node, it)| report(node, 1, vec![it]))
            .collect();
        writer.store(&reports, now_ms()).await.unwrap();
        for (query, expected) in [
            (json!({}), &[3, 2, 1][..]),
            (json!({ "sort": "duration" }), &[1, 3, 2]),
            (json!({ "sort": "size" }), &[2, 3, 1]),
            (json!({ "name": "docker.io/redis:v1" }), &[1]),
            (json!({ "name": "MY_" }), &[2]),
            (json!({ "name": "%" }), &[]),
            (json!({ "node": "a" }), &[1]),
            (json!({ "outcome": "complete", "since": "1h" }), &[2]),
            (json!({ "until": "1h" }), &[1]),
        ] {
            let mut query: PullQuery = from_value(query).unwrap();
            for skipped in 0..=expected.len() {
                let filter = query.filter(now).unwrap();
                let found = history.list(Visibility::All, &filter, 10).await.unwrap();
                assert_eq!(ids(&found), expected[skipped..], "{query:?}");
                let mut local = on_nodes()
                    .map(|(node, it)| PullView::new(node.into(), it).without_layers())
                    .collect();
                filter.apply(&mut local);
                assert_eq!(local, found);
                query.after = found.first().map(|pull| filter.cursor(&pull.record));
            }
        }
    }
}

#[tokio::test]
async fn checks_of_tags_are_left_out_on_request() {
    let without_bytes = |id, outcome, duration_ms| PullRecord {
        outcome,
        duration_ms,
        bytes: SourceBytes::default(),
        ..record(id, "r.test/app")
    };
    let records = vec![
        without_bytes(1, PullOutcome::Failed, 5),
        without_bytes(2, PullOutcome::Checked, 5000),
        without_bytes(3, PullOutcome::Running, 5),
        without_bytes(4, PullOutcome::Running, 5000),
        PullRecord {
            bytes: SourceBytes::of(ByteSource::Seed, 1),
            ..without_bytes(5, PullOutcome::Running, 5)
        },
    ];
    for test_db in TestDatabase::each() {
        let (mut writer, history) = manager(&test_db.open().await);
        // Running pulls stay fresh however slow this test is.
        let at = now_ms() + HOUR_MS;
        writer
            .store(&[report("a", 1, records.clone())], at)
            .await
            .unwrap();
        for (query, expected) in [
            (json!({}), &[5, 4, 3, 2, 1][..]),
            (json!({ "checks": false }), &[5, 4, 1]),
            (json!({ "checks": false, "outcome": "checked" }), &[2]),
        ] {
            let filter = from_value::<PullQuery>(query).unwrap().filter(at).unwrap();
            let found = history.list(Visibility::All, &filter, 10).await.unwrap();
            let local = records
                .iter()
                .map(|it| PullView::new("a".into(), it.clone()));
            let mut local = local.collect();
            filter.apply(&mut local);
            assert_eq!([ids(&found), ids(&local)], [expected; 2], "{filter:?}");
        }
    }
}

#[tokio::test]
async fn a_pull_runs_until_it_ends_or_its_node_falls_silent() {
    let test_db = TestDatabase::file();
    let (mut writer, history) = manager(&test_db.open().await);
    // The second one stays fresh however slow this test is.
    for (id, node, at) in [
        (1, "dead", now_ms() - record_rows::RUNNING_EXPIRY_MS),
        (2, "a", now_ms() + HOUR_MS),
    ] {
        let mut running = report(node, 1, vec![]);
        running.1.running = vec![PullRecord {
            outcome: PullOutcome::Running,
            ..record(id, "r.test/app")
        }];
        writer.store(&[running], at).await.unwrap();
    }
    assert_eq!(ids(&history.running(Visibility::All).await.unwrap()), [2]);
    let with = async |outcome| {
        let filter = PullFilter {
            outcome: Some(outcome),
            ..PullFilter::default()
        };
        history.list(Visibility::All, &filter, 9).await.unwrap()
    };
    assert_eq!(with(PullOutcome::Failed).await, []);
    let unknown = with(PullOutcome::Unknown).await;
    assert_eq!(ids(&unknown), [1]);
    assert!(unknown[0].summary.starts_with("The outcome is unknown"));

    writer
        .store(&[report("a", 2, vec![record(2, "r.test/app")])], now_ms())
        .await
        .unwrap();
    assert_eq!(history.running(Visibility::All).await.unwrap(), []);
    let pull = history
        .get(Visibility::All, PullId::new(2))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        pull.summary,
        "Took 4.0 s, 4.0 s of it waiting for the registry; 8.0 MiB came from seeds."
    );
    assert_eq!(
        bar_of(&pull.record.layers[7], pull.record.duration_ms, 80),
        (70, 10)
    );
}

#[tokio::test]
async fn savings_deduct_every_upstream_read_and_belong_to_their_period() {
    /// 2026-07-31 12:30 UTC
    const NOW: u64 = 1_785_501_000_000;
    for test_db in TestDatabase::each() {
        let (mut writer, history) = manager(&test_db.open().await);
        let traffic = [
            (20, "r.test/old", 5, ByteSource::Store, 0),
            (1, "r.test/app", 0, ByteSource::Registry, 10),
            (1, "r.test/app", 30, ByteSource::SameZone, 30),
            (0, "r.test/app", 10, ByteSource::SeedOtherZone, 10),
            (0, "r.test/preheated", 0, ByteSource::Registry, 4),
        ];
        for (sequence, (days_ago, name, served, source, fetched)) in (1..).zip(traffic) {
            let at = NOW - days_ago * DAY_MS;
            let mut report = report("a", sequence, vec![record(sequence, name)]);
            let total = &mut report.1.traffic[0];
            total.hour = at / HOUR_MS;
            total.served = SourceBytes::of(source, served * MIB);
            total.fetched = SourceBytes::of(source, fetched * MIB);
            writer.store(&[report], at).await.unwrap();
        }
        let of = async |query| {
            history
                .savings(Visibility::All, period(query, NOW), 10)
                .await
                .unwrap()
        };
        let week = of(json!({})).await;
        assert_eq!(
            week.summary,
            "Saved 26.0 MiB (65.0 %) since 2026-07-24 12:00 UTC: clients got 40.0 MiB, mirrors read 14.0 MiB from registries; \
             10.0 MiB crossed zones between nodes."
        );
        let items: Vec<_> = week
            .items
            .iter()
            .map(|it| (&*it.name, it.sums.saved_bytes >> 20))
            .collect();
        assert_eq!(items, [("r.test/app", 30), ("r.test/preheated", -4)]);
        let days: Vec<_> = week
            .steps
            .iter()
            .map(|it| it.sums.saved_bytes >> 20)
            .collect();
        assert_eq!(days, [0, 0, 0, 0, 0, 0, 20, 6]);
        for (query, saved) in [
            (json!({ "since": "2h" }), 6),
            (json!({ "since": "30d" }), 31),
            (json!({ "since": "2026-07-01", "until": "2026-07-30" }), 5),
            (
                json!({ "since": "2026-07-30T12:00", "until": "2026-07-30T13:00" }),
                20,
            ),
        ] {
            assert_eq!(
                of(query.clone()).await.total.saved_bytes >> 20,
                saved,
                "{query}"
            );
        }
    }
    for since in ["7", "1785501000", "soon", "", "2027-01-01"] {
        let query: PeriodQuery = from_value(json!({ "since": since })).unwrap();
        assert!(
            query.period(NOW).unwrap_err().starts_with("since: "),
            "{since}"
        );
    }
}

#[tokio::test]
async fn viewers_lose_the_name_of_a_repository_that_has_become_private() {
    use crate::testing::images::{facts, full_report, held, node};
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let images = ImageCatalogHandle::default();
        let history = PullHistory::new(database.clone(), images.clone());
        let records = [
            (1, "r.test/app"),
            (2, "docker.io/a/canary"),
            (3, "docker.io/a/canary"),
        ];
        let reports = [report(
            "a",
            1,
            records.map(|(id, name)| record(id, name)).into(),
        )];
        manager(&database)
            .0
            .store(&reports, now_ms())
            .await
            .unwrap();
        let seen = async |visibility| {
            let pulls = history
                .list(visibility, &PullFilter::default(), 1)
                .await
                .unwrap();
            let savings = history
                .savings(visibility, period(json!({}), now_ms()), 10)
                .await;
            (
                ids(&pulls),
                json!(savings.unwrap()).to_string().contains("canary"),
            )
        };
        assert_eq!(seen(Visibility::Public).await, (vec![3], true));
        images.report(
            &node("a"),
            full_report(
                vec![held("mine", "a/canary", true, &[])],
                vec![facts("mine")],
            ),
        );
        assert_eq!(seen(Visibility::Public).await, (vec![1], false));
        assert_eq!(seen(Visibility::All).await, (vec![3], true));
    }
}

#[tokio::test]
async fn sums_name_the_nodes_that_send_no_reports() {
    let fixture = ApiFixture::with(&[("a", Role::Mirror), ("old", Role::Seed)]).await;
    let (mut writer, _) = manager(&fixture.api.database);
    let reports = [report("a", 1, vec![record(1, "r.test/app")])];
    writer.store(&reports, now_ms()).await.unwrap();
    for uri in ["/api/v1/savings", "/api/v1/bypasses"] {
        let (_, sums) = fixture
            .request_as(UserRole::Viewer, "GET", uri, Value::Null)
            .await;
        assert!(
            sums["summary"]
                .as_str()
                .unwrap()
                .ends_with("starting (old)."),
            "{sums}"
        );
    }
}

#[tokio::test]
async fn preheats_are_summed_apart_also_beyond_the_limit_of_names() {
    const PREHEATS: u64 = total_rows::MAX_REPOSITORIES + 12;
    for test_db in TestDatabase::each() {
        let (mut writer, history) = manager(&test_db.open().await);
        let mut report = report("a", 1, vec![record(1, "r.test/app")]);
        let traffic = &mut report.1.traffic;
        let bytes = SourceBytes {
            registry: 2 * MIB,
            seed: 4 * MIB,
            ..SourceBytes::default()
        };
        traffic[0].fetched = bytes;
        let hour = traffic[0].hour;
        traffic.extend((0..PREHEATS).map(|number| TrafficTotal {
            hour,
            repository: Some(record(1, &format!("r.test/new-{number}")).repository),
            fetched: bytes,
            preheated: bytes,
            ..TrafficTotal::default()
        }));
        writer.store(&[report], now_ms()).await.unwrap();
        let Savings {
            summary,
            total,
            items,
            others,
            ..
        } = savings(&history).await;
        assert!(summary.starts_with("Saved 6.0 MiB (75.0 %)"), "{summary}");
        assert!(
            summary.contains("3.0 GiB to nodes and read 1.0 GiB"),
            "{summary}"
        );
        assert_eq!(total.saved_bytes >> 20, 6);
        assert_eq!(items[0].sums.preheated_bytes, 0);
        assert_eq!(items[1].sums.preheated_bytes, 6 * MIB);
        assert_eq!(others.preheated_bytes, (PREHEATS - 9) * 6 * MIB);
    }
}

#[tokio::test]
async fn totals_from_before_patches_are_kept() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let (mut tx, hour) = (database.begin().await.unwrap(), now_ms() / HOUR_MS);
        for sql in [
            "ALTER TABLE pull_total DROP COLUMN patched_bytes".to_owned(),
            "DELETE FROM _sqlx_migrations WHERE version = 49".to_owned(),
            format!(
                "INSERT INTO pull_total VALUES ('traffic', 1, {hour}, 'r.test/app', 0, 1, 2, 3, 4)"
            ),
        ] {
            fetch(&mut tx, sql, vec![]).await.unwrap();
        }
        tx.commit().await.unwrap();
        database.close().await;
        let history = PullHistory::new(test_db.open().await, Default::default());
        assert_eq!(savings(&history).await.total.counts(), [1, 2, 3, 4, 0]);
    }
}

#[tokio::test]
async fn a_database_from_before_pulls_keeps_its_rows_and_takes_reports() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let mut tx = database.begin().await.unwrap();
        audit::add(&mut tx, "ann", "user.create", "bob", "")
            .await
            .unwrap();
        for table in [
            "pull",
            "pull_ring",
            "pull_reporter",
            "pull_total",
            "node_disk",
        ] {
            fetch(&mut tx, format!("DROP TABLE {table}"), vec![])
                .await
                .unwrap();
        }
        fetch(
            &mut tx,
            "DELETE FROM _sqlx_migrations WHERE version IN (46, 49)",
            vec![],
        )
        .await
        .unwrap();
        tx.commit().await.unwrap();
        database.close().await;

        let database = test_db.open().await;
        let lines = audit::read(&database, Default::default(), None, 10)
            .await
            .unwrap();
        assert_eq!(lines[0].object, "bob");
        let (mut writer, history) = manager(&database);
        assert!(savings(&history).await.summary.starts_with("Saved nothing"));
        writer
            .store(&[report("a", 1, vec![record(1, "r.test/app")])], now_ms())
            .await
            .unwrap();
        assert_eq!(savings(&history).await.total.pulls, 1);
    }
}

#[tokio::test]
async fn a_repository_that_turned_private_under_0_7_0_is_hidden_after_the_upgrade() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let pull = |id, name, private, hours_ago: u64| PullRecord {
            private,
            started_ms: now_ms() - hours_ago * HOUR_MS,
            ..record(id, name)
        };
        let pulls = vec![
            pull(1, "r.test/closed", false, 3),
            pull(2, "r.test/closed", true, 2),
            pull(3, "r.test/opened", true, 3),
            pull(4, "r.test/opened", false, 2),
        ];
        let (mut writer, _) = manager(&database);
        writer
            .store(&[report("a", 1, pulls)], now_ms())
            .await
            .unwrap();
        let mut tx = database.begin().await.unwrap();
        for sql in [
            "DROP TABLE repository_privacy",
            "DELETE FROM _darner_additions WHERE version = 5",
        ] {
            tx.run(sqlx::query(sql)).await.unwrap();
        }
        tx.commit().await.unwrap();
        database.close().await;

        let database = test_db.open().await;
        let shown = async || {
            let images = ImageCatalogHandle::default();
            images.load_privacy(&database).await.unwrap();
            let (history, all) = (
                PullHistory::new(database.clone(), images),
                PullFilter::default(),
            );
            ids(&history.list(Visibility::Public, &all, 9).await.unwrap())
        };
        assert_eq!(shown().await, [4]);

        // Another manager knows no row yet. Its finding is merged with the stored one.
        let other = ImageCatalogHandle::default();
        other.report_pulls(&[pull(5, "r.test/opened", true, 1)]);
        other.save_privacy(&database).await.unwrap();
        assert!(shown().await.is_empty());
    }
}

#[tokio::test]
async fn a_silent_pull_that_0_7_0_has_listed_as_failed_keeps_that_outcome() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let mut silent = report("a", 1, Vec::new());
        silent.1.running = Vec::from_iter((1..=2).map(|id| PullRecord {
            outcome: PullOutcome::Running,
            ..record(id, "r.test/app")
        }));
        let (mut writer, _) = manager(&database);
        writer.store(&[silent], now_ms() - HOUR_MS).await.unwrap();
        let mut tx = database.begin().await.unwrap();
        for sql in [
            "INSERT INTO interrupted_pull SELECT id, node, record FROM pull WHERE id = 1",
            "DELETE FROM _darner_additions WHERE version = 6",
        ] {
            tx.run(sqlx::query(sql)).await.unwrap();
        }
        tx.commit().await.unwrap();
        database.close().await;

        let (_, history) = manager(&test_db.open().await);
        for (id, outcome) in [(1, PullOutcome::Failed), (2, PullOutcome::Unknown)] {
            let filter = PullFilter {
                outcome: Some(outcome),
                ..PullFilter::default()
            };
            let found = history.list(Visibility::All, &filter, 9).await.unwrap();
            assert_eq!((ids(&found), found[0].record.outcome), (vec![id], outcome));
        }
    }
}
