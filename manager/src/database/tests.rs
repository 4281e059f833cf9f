use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use darner_proto::id::{Host, Role, SigningKey};
use darner_service::health::ProcessHealth;
use darner_service::shutdown::ProcessShutdown;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{ConnectOptions as _, Connection as _};
use tokio_util::sync::CancellationToken;

use super::backup::backup;
use super::members::{MemberChanges, StoredMembers};
use super::members_writer::MembersWriter;
use super::poll::poll_every;
use super::testing::{ProxiedDatabase, TestDatabase, wait_for_blocked_statement};
use super::*;
use crate::members::Members;
use crate::membership::{MemberKey, MemberRecord, MembershipSnapshot, RemoteMembers, Timing};
use crate::metrics::ManagerMetrics;
use crate::time::now;

fn record(id: &str, role: Role, last_seen: u64) -> (MemberKey, MemberRecord) {
    let host = Host {
        id: id.parse().unwrap(),
        address: format!("{id}.example:7421"),
        role,
        labels: [("zone".to_owned(), "ä \" '); DROP TABLE host".to_owned())].into(),
        signing_key: (role != Role::Scheduler).then_some(SigningKey([7; 32])),
        upload_slots: 16,
    };
    let key = MemberKey::of(&host);
    let host = std::sync::Arc::new(host);
    (key, MemberRecord { host, last_seen })
}

fn snapshot(version: u64, hosts: &[(MemberKey, MemberRecord)]) -> MembershipSnapshot {
    MembershipSnapshot {
        version,
        hosts: hosts.iter().cloned().collect(),
    }
}

fn path(test_db: &TestDatabase) -> &Path {
    match &test_db.location {
        DatabaseLocation::File(path) => path,
        DatabaseLocation::Postgres(_) => panic!("not a file"),
    }
}

async fn open(path: &Path) -> Result<ManagerDatabase, DatabaseError> {
    ManagerDatabase::open(DatabaseLocation::File(path.to_owned()), Counter::default()).await
}

async fn stored(database: &ManagerDatabase) -> MembershipSnapshot {
    StoredMembers::read(database).await.unwrap().1
}

async fn write(database: &ManagerDatabase, wanted: &MembershipSnapshot) {
    let (mut stored_members, _) = StoredMembers::read(database).await.unwrap();
    stored_members.write(database, wanted).await.unwrap();
}

async fn execute(path: &Path, sql: &'static str) {
    let options = SqliteConnectOptions::new().filename(path);
    let mut connection = options.connect().await.unwrap();
    sqlx::raw_sql(sql).execute(&mut connection).await.unwrap();
    connection.close().await.unwrap();
}

#[tokio::test]
async fn written_members_are_read_back() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let (mut stored_members, empty) = StoredMembers::read(&database).await.unwrap();
        assert_eq!(empty, MembershipSnapshot::default());
        let hosts = [
            record("node", Role::Mirror, 5),
            record("node", Role::Seed, 6),
            record("s", Role::Scheduler, 7),
        ];
        let first = snapshot(1_800_000_000_000, &hosts);
        stored_members.write(&database, &first).await.unwrap();
        // Not closed, as after a crash.
        let database = test_db.open().await;
        assert_eq!(stored(&database).await, first);

        let moved = record("node", Role::Mirror, 60_005);
        let second = snapshot(1_800_000_000_001, &[moved, hosts[2].clone()]);
        stored_members.write(&database, &second).await.unwrap();
        database.close().await;
        let database = test_db.open().await;
        assert_eq!(stored(&database).await, second);
    }
}

#[tokio::test]
async fn an_uncommitted_transaction_is_rolled_back() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let sql = "UPDATE configuration SET version = 7";
        let mut tx = database.begin().await.unwrap();
        sqlx::query(sql).execute(&mut *tx).await.unwrap();
        drop(tx);
        assert_eq!(stored(&database).await.version, 0);
        let mut tx = database.begin().await.unwrap();
        sqlx::query(sql).execute(&mut *tx).await.unwrap();
        tx.commit().await.unwrap();
        assert_eq!(stored(&database).await.version, 7);
    }
}

#[tokio::test]
async fn a_write_waits_for_a_slow_earlier_one() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let slow = database.begin().await.unwrap();
    let end_slow = async {
        tokio::time::sleep(sqlite::LOCK_TIMEOUT + Duration::from_secs(1)).await;
        slow.commit().await.unwrap();
    };
    let wanted = snapshot(7, &[record("node", Role::Mirror, 5)]);
    tokio::join!(end_slow, write(&database, &wanted));
    assert_eq!(stored(&database).await, wanted);
}

#[tokio::test]
async fn a_write_behind_a_stuck_one_is_refused() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let _stuck = database.begin().await.unwrap();
    tokio::time::pause();
    let refused = database.begin().await.unwrap_err();
    assert!(matches!(refused, DatabaseError::Busy { .. }), "{refused:?}");
}

#[tokio::test]
async fn concurrent_opens_of_a_new_database_all_find_the_full_schema() {
    for test_db in TestDatabase::each() {
        let opened = futures_util::future::join_all((0..8).map(|_| test_db.open())).await;
        for database in opened {
            assert_eq!(stored(&database).await.version, 0);
        }
    }
}

#[tokio::test]
async fn several_managers_see_each_others_hosts() {
    let Some(test_db) = TestDatabase::postgres() else {
        return;
    };
    let (one, other) = (test_db.open().await, test_db.open().await);
    let (mut at_one, _) = StoredMembers::read(&one).await.unwrap();
    let (mut at_other, _) = StoredMembers::read(&other).await.unwrap();
    let (a, b) = (record("a", Role::Seed, 5), record("b", Role::Seed, 6));
    let seen = |hosts: &RemoteMembers| hosts.hosts.keys().cloned().collect::<Vec<_>>();

    let remote = at_one
        .write(&one, &snapshot(100, std::slice::from_ref(&a)))
        .await;
    assert_eq!(seen(&remote.unwrap().unwrap()), []);
    let remote = at_other
        .write(&other, &snapshot(90, std::slice::from_ref(&b)))
        .await;
    let remote = remote.unwrap().unwrap();
    assert_eq!((seen(&remote), remote.version), (vec![a.0.clone()], 100));

    // The host moves to another manager, which owns it from then on.
    let moved = record("a", Role::Seed, 9);
    let at = snapshot(101, &[b.clone(), moved.clone()]);
    at_other.write(&other, &at).await.unwrap();
    let remote = at_one
        .write(&one, &snapshot(100, std::slice::from_ref(&a)))
        .await;
    assert_eq!(
        seen(&remote.unwrap().unwrap()),
        [moved.0.clone(), b.0.clone()]
    );
    at_one.write(&one, &snapshot(100, &[])).await.unwrap();
    let all = stored(&one).await;
    assert_eq!(all.hosts.keys().collect::<Vec<_>>(), [&moved.0, &b.0]);
    assert_eq!(all.version, 101);
}

/// A host that moves between managers stays in the database from then on, whatever their clocks
/// say.
#[tokio::test]
async fn a_host_that_moves_between_managers_with_other_clocks_is_not_lost() {
    for (early, late) in [(3600, 0), (0, 3600)] {
        let Some(test_db) = TestDatabase::postgres() else {
            return;
        };
        let (one, other) = (test_db.open().await, test_db.open().await);
        let (mut at_one, _) = StoredMembers::read(&one).await.unwrap();
        let (mut at_other, _) = StoredMembers::read(&other).await.unwrap();
        let clock = |ahead: u32| match ahead {
            0 => now,
            _ => || now() + 3_600_000,
        };
        (at_one.clock, at_other.clock) = (clock(early), clock(late));
        let seen = |ahead: u32, later: u64| {
            let at = clock(ahead)().unsigned_abs() + later;
            snapshot(0, &[record("a", Role::Seed, at)])
        };
        at_one.write(&one, &seen(early, 0)).await.unwrap();
        at_other.write(&other, &seen(late, 3000)).await.unwrap();
        let none = MembershipSnapshot::default();
        let remote = at_one.write(&one, &none).await.unwrap().unwrap();
        assert_eq!(remote.hosts.len(), 1);
        assert_eq!(stored(&one).await.hosts.len(), 1);
    }
}

#[tokio::test]
async fn a_host_that_comes_back_to_its_manager_is_not_lost() {
    let Some(test_db) = TestDatabase::postgres() else {
        return;
    };
    let (one, other) = (test_db.open().await, test_db.open().await);
    let (mut at_one, _) = StoredMembers::read(&one).await.unwrap();
    let (mut at_other, _) = StoredMembers::read(&other).await.unwrap();
    let seen = |last_seen| snapshot(0, &[record("a", Role::Seed, last_seen)]);
    at_one.write(&one, &seen(1000)).await.unwrap();
    at_other.write(&other, &seen(2000)).await.unwrap();
    // It is still a member here and need not register again.
    at_one.write(&one, &seen(3000)).await.unwrap();
    let remote = at_one.write(&one, &seen(4000)).await.unwrap().unwrap();
    assert_eq!(remote.hosts.len(), 0, "it is heard here");
    at_other
        .write(&other, &MembershipSnapshot::default())
        .await
        .unwrap();
    assert_eq!(stored(&one).await.hosts.len(), 1);
}

/// The slower writer continues when the other one has released the lock.
#[tokio::test]
async fn a_host_with_a_newer_row_at_another_manager_is_written_once_that_row_is_dropped() {
    let Some(test_db) = TestDatabase::postgres() else {
        return;
    };
    let (one, other) = (test_db.open().await, test_db.open().await);
    let (mut at_one, _) = StoredMembers::read(&one).await.unwrap();
    let (mut at_other, _) = StoredMembers::read(&other).await.unwrap();
    let seen = |last_seen| snapshot(0, &[record("a", Role::Seed, last_seen)]);
    at_one.write(&one, &seen(2000)).await.unwrap();
    at_other.write(&other, &seen(1000)).await.unwrap();
    at_one
        .write(&one, &MembershipSnapshot::default())
        .await
        .unwrap();
    at_other.write(&other, &seen(1000)).await.unwrap();
    assert_eq!(stored(&one).await.hosts.len(), 1);
}

#[tokio::test]
async fn only_its_owner_can_read_it() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    write(&database, &snapshot(1, &[record("node", Role::Mirror, 5)])).await;
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let directory = path(&test_db).parent().unwrap();
    assert_eq!(mode(directory), 0o700);
    for file in ["manager.db", "manager.db-wal", "manager.db-shm"] {
        assert_eq!(mode(&directory.join(file)), 0o600, "{file}");
    }
}

#[tokio::test]
async fn a_crash_leaves_what_was_committed() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let before = snapshot(7, &[record("node", Role::Mirror, 5)]);
    write(&database, &before).await;
    // Its log has committed changes and a part of an uncommitted one that exceeds the cache.
    let mut tx = database.begin().await.unwrap();
    let sql = "PRAGMA cache_size = 1; UPDATE configuration SET version = 8;
        CREATE TABLE much (bytes); INSERT INTO much VALUES (zeroblob(1000000))";
    sqlx::raw_sql(sql).execute(&mut *tx).await.unwrap();
    let crashed = tempfile::tempdir().unwrap();
    for name in ["manager.db", "manager.db-wal"] {
        let from = path(&test_db).with_file_name(name);
        std::fs::copy(from, crashed.path().join(name)).unwrap();
    }
    let log = std::fs::metadata(crashed.path().join("manager.db-wal"));
    assert!(log.unwrap().len() > 500_000);
    let database = open(&crashed.path().join("manager.db")).await.unwrap();
    assert_eq!(stored(&database).await, before);
}

/// Databases of earlier versions have a rollback journal, and some file systems support nothing
/// else.
#[tokio::test]
async fn a_crash_with_a_rollback_journal_leaves_what_was_there_before() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let before = snapshot(7, &[record("node", Role::Mirror, 5)]);
    write(&database, &before).await;
    database.close().await;

    let options = SqliteConnectOptions::new().filename(path(&test_db));
    let options = options.journal_mode(SqliteJournalMode::Delete);
    let mut writer = options.connect().await.unwrap();
    let mut write = writer.begin_with("BEGIN IMMEDIATE").await.unwrap();
    let sql = "PRAGMA cache_size = 1; UPDATE configuration SET version = 8;
        CREATE TABLE much (bytes); INSERT INTO much VALUES (zeroblob(1000000))";
    sqlx::raw_sql(sql).execute(&mut *write).await.unwrap();
    let crashed = tempfile::tempdir().unwrap();
    for name in ["manager.db", "manager.db-journal"] {
        let from = path(&test_db).with_file_name(name);
        std::fs::copy(from, crashed.path().join(name)).unwrap();
    }
    write.rollback().await.unwrap();
    let database = open(&crashed.path().join("manager.db")).await.unwrap();
    assert_eq!(stored(&database).await, before);
}

#[tokio::test]
async fn keep_alives_are_written_once_a_minute() {
    let stored = snapshot(1, &[record("node", Role::Mirror, 100_000)]);
    let seen = |last_seen| snapshot(1, &[record("node", Role::Mirror, last_seen)]);
    assert!(MemberChanges::between(&stored, &seen(159_999)).is_empty());
    assert!(!MemberChanges::between(&stored, &seen(160_000)).is_empty());
}

#[tokio::test]
async fn a_database_of_a_later_version_is_left_as_it_is() {
    let test_db = TestDatabase::file();
    test_db.open().await.close().await;
    execute(
        path(&test_db),
        "PRAGMA journal_mode = DELETE;
         INSERT INTO _sqlx_migrations (version, description, success, checksum, execution_time)
         VALUES (900, 'later', 1, x'00', 1);
         ALTER TABLE host RENAME TO member;",
    )
    .await;
    let before = std::fs::read(path(&test_db)).unwrap();
    let refused = open(path(&test_db)).await.unwrap_err();
    assert!(
        matches!(refused, DatabaseError::Newer { found: 900, .. }),
        "{refused:?}"
    );
    assert_eq!(std::fs::read(path(&test_db)).unwrap(), before);

    let Some(test_db) = TestDatabase::postgres() else {
        return;
    };
    let database = test_db.open().await;
    let sql =
        "INSERT INTO _sqlx_migrations (version, description, success, checksum, execution_time)
        VALUES (900, 'later', true, ''::bytea, 1)";
    let mut tx = database.begin().await.unwrap();
    sqlx::query(sql).execute(&mut *tx).await.unwrap();
    tx.commit().await.unwrap();
    let refused = ManagerDatabase::open(test_db.location.clone(), Counter::default()).await;
    let refused = refused.unwrap_err();
    assert!(
        matches!(refused, DatabaseError::Newer { found: 900, .. }),
        "{refused:?}"
    );
}

#[tokio::test]
async fn a_database_of_0_4_0_gets_the_additions_and_can_be_rolled_back() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let members = snapshot(7, &[record("a", Role::Mirror, 5)]);
        write(&database, &members).await;
        let before = stored(&database).await;
        let mut tx = database.begin().await.unwrap();
        for sql in [
            "DROP TABLE pod_wait",
            "DROP TABLE traffic_total",
            "DROP TABLE traffic_start",
            "DROP TABLE interrupted_pull",
            "DROP TABLE repository_privacy",
            "DROP TABLE _darner_additions",
        ] {
            sqlx::query(sql).execute(&mut *tx).await.unwrap();
        }
        tx.commit().await.unwrap();
        database.close().await;

        let database = test_db.open().await;
        assert_eq!(stored(&database).await, before);
        let sql = "SELECT max(version) + (SELECT count(*) FROM pod_wait) FROM _sqlx_migrations";
        let mut connection = database.read().await.unwrap();
        let version: i64 = sqlx::query_scalar(sql)
            .fetch_one(&mut *connection)
            .await
            .unwrap();
        assert_eq!(version, 49, "0.4.0 would refuse the database");
    }
}

#[tokio::test]
async fn the_waits_of_0_5_0_are_kept_and_that_version_can_add_more() {
    const INSERT: &str = "INSERT INTO pod_wait
        (id, node, ready_at_ms, repository, digest, is_private, lacked, namespace, pod, ready_ms, queued_ms, download_ms)
        VALUES ($1, 'a', 5, 'registry.example/app', '', 0, 'pre_pull', 'team', 'pod', 900, 0, 400)";
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let mut tx = database.begin().await.unwrap();
        for sql in [
            "ALTER TABLE pod_wait DROP COLUMN unpacking",
            "ALTER TABLE pod_wait DROP COLUMN pulled_bytes",
            "DELETE FROM _darner_additions WHERE version = 2",
        ] {
            sqlx::query(sql).execute(&mut *tx).await.unwrap();
        }
        sqlx::query(INSERT)
            .bind(1_i64)
            .execute(&mut *tx)
            .await
            .unwrap();
        tx.commit().await.unwrap();
        database.close().await;

        let database = test_db.open().await;
        let mut tx = database.begin().await.unwrap();
        sqlx::query(INSERT)
            .bind(2_i64)
            .execute(&mut *tx)
            .await
            .unwrap();
        let sql = "SELECT count(*) FROM pod_wait WHERE ready_ms = 900 AND unpacking = '' AND pulled_bytes = 0";
        let kept: i64 = sqlx::query_scalar(sql).fetch_one(&mut *tx).await.unwrap();
        assert_eq!(kept, 2);
    }
}

#[tokio::test]
async fn stored_rules_lose_the_setting_for_passwords_and_nothing_else() {
    const RULES: &str = r#"{"rules":{"upstreams":[{"registry":"r.example","keep_private_on_node":true,"seeds_see_passwords":true}]}}"#;
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let mut tx = database.begin().await.unwrap();
        sqlx::query("DELETE FROM _darner_additions WHERE version = 3")
            .execute(&mut *tx)
            .await
            .unwrap();
        sqlx::query("UPDATE cluster SET document = $1")
            .bind(RULES)
            .execute(&mut *tx)
            .await
            .unwrap();
        tx.commit().await.unwrap();
        database.close().await;

        let database = test_db.open().await;
        let mut connection = database.read().await.unwrap();
        let document: String = sqlx::query_scalar("SELECT document FROM cluster")
            .fetch_one(&mut *connection)
            .await
            .unwrap();
        let settings: darner_api::clusters::ClusterSettings =
            serde_json::from_str(&document).unwrap();
        assert!(settings.rules.upstreams[0].keep_private_on_node);
    }
}

/// Both kinds have the same schema.
#[test]
fn both_schemas_have_the_same_migrations() {
    let steps = |migrations: &'static Migrator| {
        let steps = migrations.iter();
        steps
            .map(|migration| (migration.version, migration.description.clone()))
            .collect::<Vec<_>>()
    };
    assert_eq!(steps(&sqlite::MIGRATIONS), steps(&postgres::MIGRATIONS));
}

#[tokio::test]
async fn a_file_that_is_no_database_is_refused_and_left_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("manager.db");
    let text = "not a database ".repeat(1000);
    std::fs::write(&path, &text).unwrap();
    let refused = open(&path).await.unwrap_err();
    assert!(matches!(refused, DatabaseError::Open { .. }), "{refused:?}");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
}

#[tokio::test]
async fn an_unreachable_server_is_named_without_its_password() {
    let url = Secret::new("postgres://darner:hunter2@127.0.0.1:1/darner");
    let refused = ManagerDatabase::open(DatabaseLocation::Postgres(url), Counter::default()).await;
    let message = format!("{:?} {}", refused, refused.as_ref().unwrap_err());
    assert!(
        message.contains("127.0.0.1:1, darner cannot be opened"),
        "{message}"
    );
    assert!(!message.contains("hunter2"), "{message}");
}

/// Connections to a dead host stay open, so a running statement would wait for minutes.
#[tokio::test]
async fn members_are_written_again_after_a_connection_is_lost_mid_write() {
    let Some(test_db) = ProxiedDatabase::new().await else {
        return;
    };
    let (direct, proxied) = (test_db.direct.open().await, test_db.proxied.open().await);
    let (stored_members, known) = StoredMembers::read(&proxied).await.unwrap();
    let members = Members::new(known, true, Timing::default(), ManagerMetrics::default());
    let (_, seed) = record("seed", Role::Seed, 5);
    members.register(Host::clone(&seed.host)).unwrap();

    let mut others = direct.begin().await.unwrap();
    let sql = "UPDATE configuration SET version = 1";
    sqlx::query(sql).execute(&mut *others).await.unwrap();
    let health = ProcessHealth::default();
    let writer = MembersWriter::new(proxied, stored_members, health.part("database"));
    let (served, shutdown) = (CancellationToken::new(), ProcessShutdown::default());
    shutdown.spawn(writer.run(members, served, shutdown.clone()));
    wait_for_blocked_statement(&mut direct.read().await.unwrap()).await;
    test_db.black_hole();
    tokio::time::pause();
    let is_lost = |(_, why): &(_, String)| why.contains("has not answered for");
    while !health.degraded().iter().any(is_lost) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    tokio::time::resume();
    drop(others);
    while stored(&direct).await.hosts.is_empty() {}
}

#[tokio::test]
async fn dead_connections_do_not_exhaust_the_pool() {
    let Some(test_db) = ProxiedDatabase::new().await else {
        return;
    };
    let database = test_db.proxied.open().await;
    let mut transactions = Vec::new();
    for _ in 0..CONNECTIONS {
        transactions.push(database.begin().await.unwrap());
    }
    test_db.black_hole();
    drop(transactions);
    tokio::time::pause();
    tokio::time::sleep(QUERY_TIMEOUT).await;
    tokio::time::resume();
    assert_eq!(stored(&database).await, MembershipSnapshot::default());
}

#[tokio::test]
async fn polling_is_not_blocked_by_one_stuck_poll() {
    let database = TestDatabase::file().open().await;
    let shutdown = ProcessShutdown::default();
    let polls = std::cell::Cell::new(0);
    let poll = async || {
        polls.set(polls.get() + 1);
        match polls.get() {
            1 => std::future::pending().await,
            _ => shutdown.drain(),
        }
        Ok::<_, DatabaseError>(())
    };
    tokio::time::pause();
    poll_every(
        &database,
        Duration::from_secs(1),
        &shutdown,
        "it rains",
        poll,
    )
    .await;
    assert_eq!(polls.get(), 2);
}

#[tokio::test]
async fn a_deleted_file_is_noticed_and_recreated() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let wanted = snapshot(3, &[record("node", Role::Mirror, 5)]);
    let (mut stored_members, _) = StoredMembers::read(&database).await.unwrap();
    stored_members.write(&database, &wanted).await.unwrap();
    std::fs::remove_file(path(&test_db)).unwrap();
    assert_eq!(stored(&database).await, MembershipSnapshot::default());
    assert_eq!(database.generation(), 1);
    stored_members.write(&database, &wanted).await.unwrap();
    assert_eq!(stored(&database).await, wanted);
}

#[tokio::test]
async fn an_invalid_row_is_skipped() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let hosts = [record("a", Role::Seed, 5), record("b", Role::Seed, 5)];
        write(&database, &snapshot(9, &hosts)).await;
        let mut tx = database.begin().await.unwrap();
        let sql = "UPDATE host SET address = 'nowhere' WHERE id = 'a'";
        sqlx::query(sql).execute(&mut *tx).await.unwrap();
        tx.commit().await.unwrap();
        assert_eq!(stored(&database).await, snapshot(9, &hosts[1..]));
    }
}

#[tokio::test]
async fn writes_succeed_again_after_the_disk_was_full() {
    let database = TestDatabase::file().open().await;
    for _ in 0..2 * CONNECTIONS {
        let mut tx = database.begin().await.unwrap();
        // SQLite rolls back by itself when the disk is full.
        sqlx::raw_sql("ROLLBACK").execute(&mut *tx).await.unwrap();
    }
}

#[tokio::test]
async fn a_backup_is_whole_and_private_and_overwrites_nothing() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let wanted = snapshot(3, &[record("node", Role::Mirror, 5)]);
    write(&database, &wanted).await;
    let dir = tempfile::tempdir().unwrap();
    let to = dir.path().join("it's a copy.db");
    // Another task is writing at the same time.
    let tx = database.begin().await.unwrap();
    let size = backup(&test_db.location, &to).await.unwrap();
    drop(tx);
    let file = std::fs::metadata(&to).unwrap();
    assert_eq!(
        (file.len(), file.permissions().mode() & 0o777),
        (size, 0o600)
    );
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);

    let refused = backup(&test_db.location, &to)
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains("File exists"), "{refused}");
    assert_eq!(std::fs::metadata(&to).unwrap().len(), size);
    let copy = open(&to).await.unwrap();
    assert_eq!(stored(&copy).await, wanted);

    let nowhere = DatabaseLocation::File(dir.path().join("nowhere.db"));
    let refused = backup(&nowhere, &dir.path().join("b")).await.unwrap_err();
    assert!(refused.to_string().contains("there is no database"));
    assert!(!dir.path().join("nowhere.db").exists());
    assert!(!dir.path().join("b").exists());
}

#[tokio::test]
async fn a_read_only_connection_reads_and_is_not_kept() {
    let Some(test_db) = TestDatabase::postgres() else {
        return;
    };
    let mut operator = test_db.open().await.read().await.unwrap().detach();
    let database = test_db.open().await;
    let mut set_read_only = async |value: &str| {
        let sql = format!(
            "DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET default_transaction_read_only = {value}',
                current_database()); END $$"
        );
        let done = sqlx::raw_sql(sqlx::AssertSqlSafe(sql)).execute(&mut operator);
        done.await.unwrap();
    };
    set_read_only("on").await;
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(database.read().await.unwrap());
    }
    for mut connection in connections {
        let read = sqlx::query("SELECT version FROM configuration");
        read.fetch_one(&mut *connection).await.unwrap();
        connection.return_to_pool().await;
    }
    set_read_only("off").await;
    for _ in 0..CONNECTIONS {
        database.probe_write().await.unwrap();
    }
}
